"""Runs the leader's `Executor` without threads, sockets or a log, to try application code on a copy of the data."""

from __future__ import annotations

import math
from random import Random
from typing import Any, Final, cast

from zmqraft.config.settings import ObjectLimits
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated import manifests
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.executor import Executor, ExecutorHost, PendingRequest, Proposal
from zmqraft.replicated.leader.invoker import Invoker
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.leader.worker import TimedCall
from zmqraft.replicated.messages import SKIPPED, Commands, Invocation, OpenSession, Operation, Status
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.records import Store
from zmqraft.server.host.interface import Shortage

_TERM: Final = 1
_ENTRY_SIZE_MAX: Final = 1024 * 1024
_CALLER: Final = Caller(key="", name="test", role=KeyRole.PEER)


class InlineLeader:
    """Drives an `Executor` in the calling thread, and commits each of its entries at once. Times are in seconds."""

    def __init__(self, peer_id: str, catalog: Catalog, limits: ObjectLimits, store: Store, wall_us: int) -> None:
        #: The committed state. It is built by applying the executor's entries, as a follower would do.
        self.store = store
        #: The virtual Unix time, in microseconds.
        self.wall_us = wall_us
        self._started_us = wall_us
        self._responses: dict[PendingRequest, tuple[Status, Any]] = {}
        self._session_id = b""
        self._batch_number = 0
        invoker = Invoker(peer_id, limits, self.now)
        manifest = manifests.encode(catalog)
        self.services = Services(
            peer_id,
            catalog,
            manifest,
            limits,
            invoker,
            random=Random(),
            now=self.now,
            wall_seconds=self.wall_seconds,
            entry_size_max=_ENTRY_SIZE_MAX,
        )
        self.clock = LeaderClock(store, self.now())
        self._start_executor(_TERM)

    def _start_executor(self, term: int) -> None:
        host = ExecutorHost(self.commit, refill=lambda _: False, shortage=self.shortage, spare_size=self.spare_size)
        self.executor = Executor(self.services, term, self.store, self.clock, host, members=(self.services.peer_id,))
        self._steps = self.executor.steps()

    def shortage(self) -> Shortage | None:
        """Return None, because there is no disk that could be low on space."""
        return None

    def spare_size(self) -> float:
        """Return the bytes that the disk can still take."""
        return math.inf

    def now(self) -> float:
        """Return the virtual monotonic time."""
        return (self.wall_us - self._started_us) / 1e6

    def wall_seconds(self) -> float:
        """Return the virtual Unix time."""
        # Callers truncate the result to microseconds. Add half a microsecond, so that a rounding error cannot lose one.
        return (self.wall_us + 0.5) / 1e6

    def commit(self, proposal: Proposal) -> None:
        """Apply an entry, and release its responses."""
        for payload in proposal.payloads:
            self.store = entries.apply(self.store, _TERM, payload)
        for request, status, value in proposal.responses:
            self._responses[request] = (status, value)
        self.executor.committed_cost += proposal.cost
        self.clock.committed_uptime_us = self.store.uptime_us

    def run(self) -> None:
        """Run the executor until it has nothing to do at the current virtual time."""
        outcome = None
        while True:
            # The executor yields either application code to call, or the time until which it is idle.
            step = self._steps.send(outcome)
            if isinstance(step, TimedCall):
                outcome = step.function()
            elif step <= self.now() or self.executor.has_backlog:
                outcome = None
            else:
                return

    def pass_time(self, seconds: float) -> None:
        """Advance the clocks, and run each timer at its due time."""
        end_us = self.wall_us + round(seconds * 1e6)
        while self.wall_us < end_us:
            # Stop only for timers, and not for the executor's periodic cleanup, so that a year passes quickly.
            stop_us = min(end_us, self.executor.next_timer_us)
            self.wall_us = max(int(stop_us), self.wall_us + 1)
            self.run()

    def request(self, operation: Operation, caller: Caller = _CALLER) -> tuple[Status, Any]:
        """Return the response to a write request."""
        request = PendingRequest(operation, caller, route=None, reply=lambda _: None, size=0)
        self.executor.inbox.append(request)
        self.run()
        return self._responses.pop(request)

    def call(self, invocation: Invocation) -> bytes:
        """Run a command, and return its encoded result."""
        while True:
            self._batch_number += 1
            batch = Commands(self._session_id, self._batch_number, member_id=None, calls=[invocation])
            status, results = self.request(batch)
            if status is not Status.OK:
                # There is no client session yet, or it has expired.
                _, self._session_id = self.request(OpenSession())
                self._batch_number = 0
            elif results[0] != SKIPPED:
                return cast(bytes, results[0])
