"""The direct way of commands to the leader, which is several times as fast as a client.

Nobody confirms these entries. The peer notices that one has arrived when it applies it. A new leader gets all of them
again, and recognizes them by their request ids. If an entry is still not applied in time, it is sent through a client,
which also finds out what is wrong with it. On a busy machine, that would only add to the work, so an entry waits as
long as earlier ones are applied.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from zmqraft.replicated.node import AnyFuture, Node
    from zmqraft.replicated.runner import Task

__all__ = ["Proposals"]

#: How many entries can be under way, and the size of the largest one in bytes.
_COUNT_MAX: Final = 8192
_SIZE_MAX: Final = 16 * 1024
#: An entry is sent through a client if neither it nor an earlier one is applied for so many seconds, or if a later one
#: was. So are calls that have less time left.
_PATIENCE: Final = 1.0
#: How often to look for such entries, in seconds.
_INTERVAL: Final = 0.25


class _Proposal(NamedTuple):
    """An entry for the leader. ``began`` is monotonic."""

    data: bytes
    timeout: float | None
    future: AnyFuture
    began: float


class Proposals:
    """The entries of one peer that are on their way to the leader. Thread-safe."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._lock = threading.Lock()
        #: By request id, oldest first.
        self._under_way: dict[bytes, _Proposal] = {}
        #: The request ids of those that the peer's thread has not taken yet.
        self._unsent: list[bytes] = []
        #: When the call began whose entry was applied last.
        self._reached = -math.inf
        self._wake = node.runner.new_signal()
        self._task: Task | None = None

    def start(self) -> None:
        """Start the task that looks after the entries. Before that, `add` takes none."""
        self._task = self._node.runner.start(f"zmqraft {self._node.replica.id} repeats", self._run())

    def join(self) -> None:
        """Wait for the end of the task. The node must be closed."""
        self._wake.set()
        if self._task is not None:
            self._task.join()

    def add(self, data: bytes, request_id: bytes, timeout: float | None, future: AnyFuture) -> bool:
        """Send an entry to the leader, now or after the next election. Return False if that needs a client."""
        node = self._node
        if len(data) > _SIZE_MAX or (timeout is not None and timeout <= _PATIENCE):
            return False
        with self._lock:
            is_first = not self._unsent  # otherwise the peer will take this one together with the others
            if is_first and (self._task is None or not node.raft.accepts_proposals):
                return False
            if len(self._under_way) >= _COUNT_MAX or request_id in self._under_way:
                return False
            self._under_way[request_id] = _Proposal(data, timeout, future, node.now())
            self._unsent.append(request_id)
        if is_first:
            node.runner.after_ready(lambda: node.raft.propose(self._take_unsent()))
        return True

    def _take_unsent(self) -> Iterator[tuple[bytes, bytes]]:
        with self._lock:
            unsent, self._unsent = self._unsent, []
        for request_id in unsent:
            if (proposal := self._under_way.get(request_id)) is not None:
                yield request_id, proposal.data

    def applied(self, request_id: bytes) -> None:
        """Note that an entry is applied here."""
        if (proposal := self._under_way.pop(request_id, None)) is not None:
            self._reached = proposal.began

    def clear(self) -> None:
        """Forget all entries."""
        with self._lock:
            self._under_way.clear()

    def leader_changed(self) -> None:
        """Send all entries to the new leader, because the old one may have lost them."""
        # This goes through a copy, because results arrive in the meantime.
        under_way = [(request_id, proposal.data) for request_id, proposal in [*self._under_way.items()]]
        if under_way:
            self._node.raft.propose(under_way)

    async def _run(self) -> None:
        """Send entries through a client if they were not applied in time, or if there is no direct way any more."""
        node = self._node
        reached, reached_at = self._reached, -math.inf
        while not node.is_closed:
            await self._wake.wait(node.now() + _INTERVAL)
            node.fail_overdue()
            now = node.now()
            if self._reached != reached:
                reached, reached_at = self._reached, now
            for request_id, proposal in [*self._under_way.items()]:
                waited = now - proposal.began
                left_s = None if proposal.timeout is None else max(0.001, proposal.timeout - waited)
                is_next = proposal.began >= reached and now < reached_at + _PATIENCE
                is_early = waited < _PATIENCE or (is_next and (left_s is None or left_s > _PATIENCE))
                if not (is_early and node.raft.accepts_proposals) and self._under_way.pop(request_id, None) is not None:
                    node.send(proposal.data, request_id, left_s, proposal.future)
