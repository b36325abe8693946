"""Runs an executor without threads, sockets or a log, to try code on a copy of the data."""

from __future__ import annotations

import math
from random import Random
from typing import Any, Final, cast

from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated import manifests
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.executor import Executor, ExecutorHost, PendingRequest, Proposal
from zmqraft.replicated.leader.invoker import Invoker
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.leader.worker import TimedCall
from zmqraft.replicated.messages import Commands, Invocation, OpenSession, Operation, Status
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.records import Store
from zmqraft.server.config.settings import ObjectLimits

_TERM: Final = 1
_ENTRY_SIZE_MAX: Final = 1024 * 1024
_CALLER: Final = Caller("", "test", KeyRole.PEER)


class InlineLeader:
    """Drives an `Executor` in the calling thread, and commits each of its entries at once. Times are in seconds."""

    def __init__(self, peer_id: str, catalog: Catalog, limits: ObjectLimits, store: Store, wall_us: int) -> None:
        #: The committed state. As on a follower, it results from applying the entries.
        self.store = store
        #: The virtual Unix time, in microseconds.
        self.wall_us = wall_us
        self._started_us = wall_us
        self._responses: dict[PendingRequest, tuple[Status, Any]] = {}
        self._session_id = b""
        self._batch_number = 0
        invoker = Invoker(peer_id, limits, self.now)
        manifest = manifests.encode(catalog)
        clocks = (self.now, self.wall_seconds)
        self.services = Services(peer_id, catalog, manifest, limits, invoker, Random(), *clocks, _ENTRY_SIZE_MAX)
        self.clock = LeaderClock(store, self.now())
        self._start_executor(_TERM)

    def _start_executor(self, term: int) -> None:
        host = ExecutorHost(self.commit, refill=lambda _: False, shortage=self.shortage, spare_size=self.spare_size)
        self.executor = Executor(self.services, term, self.store, self.clock, host, (self.services.peer_id,))
        self._steps = self.executor.steps()

    def shortage(self) -> str | None:
        """Return why the disk is low on space. There is no disk, so it never is."""
        return None

    def spare_size(self) -> float:
        """Return the bytes that the disk can still take."""
        return math.inf

    def now(self) -> float:
        """Return the virtual monotonic time."""
        return (self.wall_us - self._started_us) / 1e6

    def wall_seconds(self) -> float:
        """Return the virtual Unix time."""
        # Readers truncate to microseconds, so a rounding error must not make it smaller.
        return (self.wall_us + 0.5) / 1e6

    def commit(self, proposal: Proposal) -> None:
        """Apply an entry, and release its responses."""
        for payload in proposal.payloads:
            self.store = entries.apply(self.store, _TERM, payload)
        self._responses.update((request, (status, value)) for request, status, value in proposal.responses)
        self.executor.committed_cost += proposal.cost
        self.clock.committed_uptime_us = self.store.uptime_us

    def run(self) -> None:
        """Do everything that is due."""
        outcome = None
        while True:
            step = self._steps.send(outcome)
            if isinstance(step, TimedCall):
                outcome = step.function()
            elif step <= self.now() or self.executor.has_backlog:
                outcome = None
            else:
                return

    def pass_time(self, seconds: float) -> None:
        """Advance the clocks, and stop at each timer."""
        end_us = self.wall_us + round(seconds * 1e6)
        while self.wall_us < end_us:
            # Skip the sweeps in between, so that a year passes as fast as a minute.
            stop_us = min(end_us, self.executor.next_timer_us)
            self.wall_us = max(int(stop_us), self.wall_us + 1)
            self.run()

    def request(self, operation: Operation, caller: Caller = _CALLER) -> tuple[Status, Any]:
        """Return the response to a write request."""
        request = PendingRequest(operation, caller, None, lambda _: None, 0)
        self.executor.inbox.append(request)
        self.run()
        return self._responses.pop(request)

    def call(self, invocation: Invocation) -> bytes:
        """Run a command, and return its encoded result."""
        while True:
            self._batch_number += 1
            status, results = self.request(Commands(self._session_id, self._batch_number, None, [invocation]))
            if status is Status.OK:
                return cast(bytes, results[0])
            _, self._session_id = self.request(OpenSession())
            self._batch_number = 0
