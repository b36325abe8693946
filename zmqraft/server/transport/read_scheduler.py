"""Schedules the reads of clients with keys in the peer's thread, so that they delay neither writes nor heartbeats."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from zmqraft.constants import REQUEST_ENTRIES
from zmqraft.protocol.keys import Caller
from zmqraft.server.engine.clients.read_budget import FairQueue, ReadBudget, transfer_seconds
from zmqraft.server.engine.engine import Engine

#: Maximum number of waiting requests per key.
_COUNT_MAX: Final = 8192
#: Maximum total bytes of those requests per key.
_SIZE_MAX: Final = 32 * 1024 * 1024
#: The bytes of memory that a frame takes besides its contents.
_FRAME_OVERHEAD: Final = 48
#: Seconds after which an iteration starts no more reads.
_SLICE_SECONDS: Final = 0.005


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
        # The key, the frames and the size of each request.
        self._queue = FairQueue[tuple[str, Sequence[bytes], int]](self._budget)
        # The total size of the waiting requests, by key.
        self._sizes = Counter[str]()
        self._last_index = engine.log.last_index
        #: When `serve` is due.
        self.deadline = math.inf

    def add(self, key: str, frames: Sequence[bytes]) -> None:
        """Queue a request, or drop it if its key has too many."""
        if len(self._queue.by_key.get(key, ())) >= _COUNT_MAX or self._sizes[key] >= _SIZE_MAX:
            self._engine.dropped["too many waiting reads"] += 1
            # Even dropping takes time, so the connection is closed if this continues.
            self._engine.malformed[frames[0]] += 1
            return
        size = sum(map(len, frames)) + len(frames) * _FRAME_OVERHEAD
        self._queue.put(key, (key, frames, size))
        self._sizes[key] += size
        self.deadline = min(self.deadline, self._budget.ready_at(key))

    def serve(self) -> None:
        """Pass requests to the engine for one time slice, as far as their keys have budget."""
        engine = self._engine
        budget = self._budget
        now = self._now()
        if self._last_index != engine.log.last_index and engine.open_commands is None:
            # Only the leader of replicated objects knows whose writes these are.
            engine.written_at[""] = now
        self._last_index = engine.log.last_index
        end = now + _SLICE_SECONDS
        while now < end and (request := self._queue.take(now)) is not None:
            key, frames, size = request
            self._sizes[key] -= size
            caller = self._identify(key)
            if caller is None:
                engine.dropped["not allowed"] += 1
                continue
            started_at = now
            pending_size = engine.unread.pending_size
            self._handle(frames, now, caller)
            if REQUEST_ENTRIES in frames[2:3]:
                engine.clients.streams.report_deferred((frames[0], frames[1]), partial(self._charge_deferred, caller))
            now = self._now()
            reply_size = engine.unread.pending_size - pending_size
            budget.charge(caller, now - started_at + transfer_seconds(size + reply_size), now)
        self.deadline = self._queue.ready_at()

    def _charge_deferred(self, caller: Caller, size: int) -> None:
        self._budget.charge(caller, transfer_seconds(size), self._now())
