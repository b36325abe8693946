"""Schedules the reads of clients with keys in the peer's thread, so that they delay neither writes nor heartbeats."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from zmqraft.constants import REQUEST_ENTRIES
from zmqraft.protocol.keys import Caller
from zmqraft.server.engine.clients.read_budget import ReadBudget, transfer_seconds
from zmqraft.server.engine.engine import Engine

#: The limits for the waiting requests of one key, and for their bytes.
_COUNT_MAX: Final = 8192
_SIZE_MAX: Final = 32 * 1024 * 1024
#: The bytes of memory that a frame takes besides its contents.
_FRAME_OVERHEAD: Final = 48
#: Seconds after which an iteration starts no more reads.
_SLICE_SECONDS: Final = 0.005


@dataclass(slots=True)
class _Backlog:
    #: The frames of each request, and its size.
    requests: deque[tuple[Sequence[bytes], int]] = field(default_factory=deque)
    size: int = 0


class ReadScheduler:
    """The requests that wait for their turn. Keys take turns, regardless of how many connections they have.

    Args:
        engine: The peer.
        identify: Returns the current holder of a key, or None if it is revoked.
        handle: Passes a request to the engine, with the time and its sender.
        now: Returns the monotonic time in seconds.
    """

    def __init__(
        self,
        engine: Engine,
        identify: Callable[[str], Caller | None],
        handle: Callable[[Sequence[bytes], float, Caller], None],
        now: Callable[[], float],
    ) -> None:
        self._engine = engine
        self._identify = identify
        self._handle = handle
        self._now = now
        self._budget = ReadBudget(engine.written_at)
        self._backlogs: dict[str, _Backlog] = {}
        self._last_index = engine.log.last_index
        #: When `serve` is due.
        self.deadline = math.inf

    def add(self, key: str, frames: Sequence[bytes]) -> None:
        """Queue a request, or drop it if its key has too many."""
        backlog = self._backlogs.get(key) or self._backlogs.setdefault(key, _Backlog())
        if len(backlog.requests) >= _COUNT_MAX or backlog.size >= _SIZE_MAX:
            self._engine.dropped["too many waiting reads"] += 1
            # Even dropping takes time, so the connection is closed if this continues.
            self._engine.malformed[frames[0]] += 1
            return
        size = sum(map(len, frames)) + len(frames) * _FRAME_OVERHEAD
        backlog.requests.append((frames, size))
        backlog.size += size
        self.deadline = min(self.deadline, self._budget.ready_at(key))

    def serve(self) -> None:
        """Pass requests to the engine for one time slice, as far as their keys have budget."""
        engine, budget, backlogs, now = self._engine, self._budget, self._backlogs, self._now()
        if self._last_index != engine.log.last_index and engine.open_commands is None:
            # Only the leader of replicated objects knows whose writes these are.
            engine.written_at[""] = now
        self._last_index, end = engine.log.last_index, now + _SLICE_SECONDS
        while now < end and (key := next((each for each in backlogs if budget.ready_at(each) <= now), None)):
            backlog = backlogs.pop(key)
            if (caller := self._identify(key)) is None:
                engine.dropped["not allowed"] += len(backlog.requests)
                continue
            frames, size = backlog.requests.popleft()
            backlog.size -= size
            if backlog.requests:
                backlogs[key] = backlog
            started_at, pending_size = now, engine.unread.pending_size
            self._handle(frames, now, caller)
            if REQUEST_ENTRIES in frames[2:3]:
                engine.clients.streams.report_deferred((frames[0], frames[1]), partial(self._charge_deferred, caller))
            now, size = self._now(), size + engine.unread.pending_size - pending_size
            budget.charge(caller, now - started_at + transfer_seconds(size), now)
        self.deadline = min(map(budget.ready_at, backlogs), default=math.inf)

    def _charge_deferred(self, caller: Caller, size: int) -> None:
        self._budget.charge(caller, transfer_seconds(size), self._now())
