"""Wakes the callers that wait for an item of a `Queue`: one per item, oldest first.

The leader holds their long polls, never their commands, which would occupy sessions and could outlive their callers. A
wakeup is only a hint to call again, so it needs no log entry, and a new leader starts without any state.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_left, insort
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple, TypeAlias

from zmqraft.replicated.leader.executor import PendingRequest
from zmqraft.replicated.messages import WATCH_WAIT, Wait
from zmqraft.replicated.store.records import QUEUE, TABLE, Store
from zmqraft.replicated.store.schema import record_of

#: Seconds after which the next caller is woken for an item, if the previous one has not reported back.
WAKEUP_TIMEOUT: Final = 0.5

#: The public key of a caller, and its `Wait.waiter_id`.
_Id: TypeAlias = tuple[str, int]


class _Poll(NamedTuple):
    """A pending `Wait` request. Its ticket is the caller's place in line, which it keeps from poll to poll."""

    request: PendingRequest
    queues: tuple[str, ...]
    ticket: bytes
    deadline: float


class _Wakeup(NamedTuple):
    """A caller that was told of an item in a queue, and has until the deadline to report back."""

    deadline: float
    queue: str


class Waiters:
    """The waiting callers of one term. Runs in the peer's thread, except where noted. Times are in seconds."""

    def __init__(self, term: int, respond: Callable[[PendingRequest, tuple[bool, bytes]], None]) -> None:
        self._respond = respond
        self._tickets = (term.to_bytes(8) + number.to_bytes(8) for number in itertools.count())
        # Both are ordered by deadline.
        self._polls: OrderedDict[_Id, _Poll] = OrderedDict()
        self._woken: OrderedDict[_Id, _Wakeup] = OrderedDict()
        # For each queue, the tickets and ids of the callers that wait for it, sorted.
        self._lines: dict[str, list[tuple[bytes, _Id]]] = {}
        # For each queue, the number of callers in _woken.
        self._woken_counts: Counter[str] = Counter()

    def has_items(self, store: Store) -> bool:
        """Return whether a queue that someone waits for has an item. Runs in any thread."""
        return bool(self._lines) and any(store.space(queue).length for queue in self._lines.copy())

    def add(self, request: PendingRequest, wait: Wait, store: Store, now: float) -> None:
        """Replace whatever is known about a caller. ``store`` must include the caller's last command."""
        waiter = (request.caller.key, wait.waiter_id)
        ticket = wait.ticket or next(self._tickets)
        self._end_poll(waiter, is_woken=False)
        self._end_wakeup(waiter)
        self._polls[waiter] = _Poll(request, wait.queues, ticket, now + WATCH_WAIT)
        for queue in wait.queues:
            insort(self._lines.setdefault(queue, []), (ticket, waiter))
        # After an upgrade has removed a queue, the command may use another one.
        if not wait.queues or any(record_of(store.spaces, queue) not in (QUEUE, TABLE) for queue in wait.queues):
            self._end_poll(waiter, is_woken=True)
        self.serve(store, now)

    def serve(self, store: Store, now: float) -> float:
        """Respond to the polls that have expired or have an item, and return the next deadline."""
        if not self._polls and not self._woken:
            return math.inf
        self._expire(now)
        for queue, line in [*self._lines.items()]:
            while line and self._woken_counts[queue] < store.space(queue).length:
                _, waiter = line[0]
                self._woken[waiter] = _Wakeup(now + WAKEUP_TIMEOUT, queue)
                self._woken_counts[queue] += 1
                self._end_poll(waiter, is_woken=True)
        return min(
            next((poll.deadline for poll in self._polls.values()), math.inf),
            next((wakeup.deadline for wakeup in self._woken.values()), math.inf),
        )

    def _expire(self, now: float) -> None:
        while self._woken:
            waiter, wakeup = next(iter(self._woken.items()))
            if wakeup.deadline > now:
                break
            self._end_wakeup(waiter)
        while self._polls:
            waiter, poll = next(iter(self._polls.items()))
            if poll.deadline > now:
                break
            self._end_poll(waiter, is_woken=False)

    def _end_poll(self, waiter: _Id, *, is_woken: bool) -> None:
        if (poll := self._polls.pop(waiter, None)) is None:
            return
        for queue in poll.queues:
            line = self._lines[queue]
            del line[bisect_left(line, (poll.ticket, waiter))]
            if not line:
                del self._lines[queue]
        self._respond(poll.request, (is_woken, poll.ticket))

    def _end_wakeup(self, waiter: _Id) -> None:
        if waiter in self._woken:
            wakeup = self._woken.pop(waiter)
            self._woken_counts[wakeup.queue] -= 1
