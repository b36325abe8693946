"""Decides which timers the leader runs next.

The timers of a top-level object run in the order of their due times. Any backlog that would hold them up has a queue of
its own: retries, ended leases, waiting timers, sweeps, and the timers of a command that keeps failing. The queues are
in the store (`zmqraft.replicated.store.timers`). This module has what only the current leader knows about them.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Mapping
from typing import Final, NamedTuple

from zmqraft.replicated.store import timers
from zmqraft.replicated.store.records import EMPTY, Space

#: Seconds after which the timers of a paused object are tried again.
_PAUSE_SECONDS: Final = 0.25
#: Seconds between reviews. A review tries each waiting timer once.
_REVIEW_INTERVAL: Final = 60.0
#: While a command's timers have this many more failures than successes, they do not hold up those of other commands.
_FAILURES_MAX: Final = 32


class TimerQueue(NamedTuple):
    """The timers of one top-level object in one index."""

    index_name: str
    object_name: str
    #: A sweep or a failing command, if these are only its timers. The queue without a command then omits them.
    command: str = ""


class Scheduler:
    """The state of the timer queues during one term. ``now`` is monotonic, in seconds."""

    def __init__(self, spaces: Mapping[str, Space], now: float) -> None:
        # By object under review: the last waiting timer that was tried.
        self._reviews: dict[str, timers.QueueItem | None] = {}
        self._start_reviews(spaces, now)
        # The objects in their first review. This leader may be able to run their waiting timers, which came first.
        self._catching_up = {*self._reviews}
        # By paused object: the command that could not run.
        self._paused: dict[str, str] = {}
        self._resume_at = math.inf
        # By command: its failures minus its successes. It stays between 0 and `_FAILURES_MAX`, so that one success
        # restores the order.
        self._failures: dict[str, int] = {}
        # By index: the space that was last searched, and the first item of each queue. Most rounds change no timer.
        self._heads: dict[str, tuple[Space, list[timers.QueueItem]]] = {}

    @property
    def poll_at(self) -> float:
        """The monotonic time at which paused or waiting timers are tried again."""
        return min(self._resume_at, self._review_at)

    def next_due_us(self, spaces: Mapping[str, Space]) -> float:
        """Return the cluster time at which the next queue is due, or infinity."""
        return min((due_us for due_us, _ in self._queues(spaces)), default=math.inf)

    def due_queues(
        self, spaces: Mapping[str, Space], time_us: int, now: float, ready: Container[str]
    ) -> list[TimerQueue]:
        """Return the queues that have a timer to run. ``ready`` has the commands that can certainly run."""
        if now >= self._resume_at:
            self._paused = {}
            self._resume_at = math.inf
        elif self._paused:
            self._paused = {name: command for name, command in self._paused.items() if command not in ready}
        if now >= self._review_at:
            self._start_reviews(spaces, now)
        return [*dict.fromkeys(queue for due_us, queue in self._queues(spaces) if due_us <= time_us)]

    def peek(self, queue: TimerQueue, spaces: Mapping[str, Space], time_us: int) -> timers.QueueItem | None:
        """Return the next due timer of a queue, or None. Call `advance` or `pause` after trying it."""
        index_name, name, _ = queue
        if name in self._paused:
            return None
        index = spaces.get(index_name, EMPTY)
        if index_name == timers.SCHEDULE:
            heads = timers.queue_heads(index, f"{name}.")
            item = min((each for each in heads if self._queue_of(index_name, each) == queue), default=None)
        elif index_name != timers.WAITING:
            item = timers.next_in_queue(index, name)
        else:
            item = timers.next_in_queue(index, name, self._reviews[name])
            if item is None:  # The review is complete.
                del self._reviews[name]
                self._catching_up.discard(name)
        if item is None or _due_us(index_name, item) > time_us:
            return None
        return item

    def advance(self, queue: TimerQueue, item: timers.QueueItem, command: str, has_failed: bool) -> None:
        """Move past a timer that was tried. Only a waiting one can still be in its queue."""
        failures = self._failures.get(command, 0)
        if not has_failed:
            self._failures[command] = max(failures - 1, 0)
        elif queue.index_name == timers.SCHEDULE:
            self._failures[command] = min(failures + 1, _FAILURES_MAX)
        if queue.index_name == timers.WAITING:
            self._reviews[queue.object_name] = item

    def pause(self, queue: TimerQueue, command: str, now: float) -> None:
        """Stop all queues of an object for a moment, so that its timers keep their order."""
        self._paused[queue.object_name] = command
        self._resume_at = min(self._resume_at, now + _PAUSE_SECONDS)

    def _start_reviews(self, spaces: Mapping[str, Space], now: float) -> None:
        self._review_at = now + _REVIEW_INTERVAL
        for item in timers.queue_heads(spaces.get(timers.WAITING, EMPTY)):
            self._reviews.setdefault(item.name, None)

    def _queues(self, spaces: Mapping[str, Space]) -> Iterator[tuple[int, TimerQueue]]:
        """Iterate over the queues that may run, with their due times."""
        for name in self._reviews:
            if name not in self._paused:
                yield 0, TimerQueue(timers.WAITING, name)
        for index_name in (timers.SCHEDULE, timers.ENDED, timers.RETRYING):
            if (index := spaces.get(index_name)) is None:
                continue
            searched, heads = self._heads.get(index_name, (None, []))
            if searched is not index:
                heads = [*timers.queue_heads(index)]
                self._heads[index_name] = (index, heads)
            for item in heads:
                queue = self._queue_of(index_name, item)
                must_wait = queue.object_name in self._catching_up and not queue.command.endswith(timers.SWEEP_SUFFIX)
                if queue.object_name not in self._paused and not must_wait:
                    yield _due_us(index_name, item), queue

    def _queue_of(self, index_name: str, item: timers.QueueItem) -> TimerQueue:
        is_failing = self._failures.get(item.name, 0) >= _FAILURES_MAX
        is_sweep = index_name == timers.SCHEDULE and item.name.endswith(timers.SWEEP_SUFFIX)
        object_name = item.name.partition(".")[0]
        if is_failing or is_sweep:
            return TimerQueue(index_name, object_name, item.name)
        return TimerQueue(index_name, object_name)


def _due_us(index_name: str, item: timers.QueueItem) -> int:
    return 0 if index_name in (timers.ENDED, timers.WAITING) else item.position
