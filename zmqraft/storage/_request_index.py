"""Finds the log entry that holds a request id. The pure twin of _speedups/request_index.pyx.

No update is applied twice because of one invariant: every id that was ever added is either remembered, or its seconds
are at or below `RequestIndex.forgotten_until`, which never goes back. A leader takes an unknown id only if its seconds
are above that. No clock can break this.

Ids are forgotten as entries are added, once they are old by both the newest ids and the local clock. So neither a
writer nor a wrong clock alone can move `forgotten_until` into the future, where it would refuse every update.

An id costs about 170 bytes here, and at most 64 in the compiled twin.
"""

from __future__ import annotations

import sys
import time
from collections import deque
from collections.abc import Callable
from itertools import islice, takewhile
from operator import index as to_index
from typing import Final, final

from zmqraft.constants import INTEGER_MAX, REQUEST_ID_NONE, REQUEST_ID_SIZE
from zmqraft.errors import shown
from zmqraft.protocol._log_index import EntryBatch
from zmqraft.protocol.log_entry import EntryType
from zmqraft.protocol.request_id import request_id_seconds

__all__ = ["RequestIndex"]

_SECONDS_MAX: Final = 2**32 - 1
#: The size of each record that `RequestIndex.packed` returns: the id, then the index, least significant byte first.
_RECORD_SIZE: Final = REQUEST_ID_SIZE + 8
#: The memory for an id, its index, and their places in the dict's order.
_ID_MEMORY_SIZE: Final = sys.getsizeof(REQUEST_ID_NONE) + sys.getsizeof(2**32)
#: Ids are forgotten after each entry whose index is a multiple of this, by the times in as many of the newest ids. All
#: of them must agree, so a few entries whose time is far off do no harm.
_RECENT_COUNT: Final = 16
#: At most this many ids are forgotten at once, which takes some milliseconds.
_FORGOTTEN_MAX: Final = 65536
#: If there are more than ``count_max`` ids, those that are this many seconds older than the newest ones are forgotten.
#: Younger ones stay, whatever the load: forgetting them would refuse clients whose clock is a little behind.
_WINDOW_MIN: Final = 60


def _checked_limit(limit: object, name: str) -> int | None:
    if limit is not None and (not isinstance(limit, int) or isinstance(limit, bool) or limit < 1):
        raise ValueError(f"{name} must be 1 or more, or None, not {shown(limit)}")
    return limit


@final
class RequestIndex:
    """Maps request ids (12 bytes) to log indexes, for STATE and CONFIG entries whose id is not all zeros.

    An id is forgotten when entries are added whose ids are ``ttl_ms`` younger, and earlier if there are more than
    ``count_max`` ids. If ``ttl_ms`` is None, ids are never forgotten. Times ahead of ``clock``, which returns seconds
    since the epoch, do not age other ids.
    """

    __slots__ = ("_ahead", "_forgotten_until", "_indexes", "_order", "_ttl", "clock", "count_max", "ttl_ms")

    def __init__(
        self, ttl_ms: int | None = None, count_max: int | None = None, clock: Callable[[], float] | None = None
    ) -> None:
        self.clock = clock or time.time
        self.ttl_ms = _checked_limit(ttl_ms, "the time to live of request ids")
        self.count_max = _checked_limit(count_max, "the number of request ids")
        # In whole seconds, rounded up, like the times in the ids.
        self._ttl = None if ttl_ms is None else -(-ttl_ms // 1000)
        self._indexes: dict[bytes, int] = {}
        # The keys of _indexes in the order of their entries, oldest first.
        self._order: deque[bytes] = deque()
        # Ids from far in the future, which come from a wrong clock. They are set aside once they are the oldest. If
        # they were forgotten, every update until that time would be refused. If they stayed in line, no other could go.
        self._ahead: RequestIndex | None = None
        self._forgotten_until = 0

    def __len__(self) -> int:
        return len(self._order) + (0 if self._ahead is None else len(self._ahead))

    @property
    def forgotten_until(self) -> int:
        """The latest time in an id that may have been forgotten, in seconds since the epoch; 0 if none was.

        It never goes back.
        """
        return self._forgotten_until

    @property
    def newest_seconds(self) -> int | None:
        """The time in the id of the last remembered entry, in seconds since the epoch, or None if there is no entry."""
        if self._order:
            return request_id_seconds(self._order[-1])
        return None if self._ahead is None else self._ahead.newest_seconds

    @property
    def memory_size(self) -> int:
        """The memory in use, in bytes. The pure twin estimates it."""
        size = sys.getsizeof(self._indexes) + sys.getsizeof(self._order) + len(self._order) * _ID_MEMORY_SIZE
        return size + (0 if self._ahead is None else self._ahead.memory_size)

    def add(self, batch: EntryBatch) -> None:
        """Remember the ids of the next entries, and forget old ids. An id that is known keeps its index."""
        if not isinstance(batch, EntryBatch):
            raise TypeError(f"expected an EntryBatch, not {type(batch).__name__}")
        data = batch.data
        start = 0
        for index, end in enumerate(batch.ends, batch.first_index):
            request_id = bytes(data[start : start + REQUEST_ID_SIZE])
            if data[start + REQUEST_ID_SIZE] != EntryType.CHECKPOINT:
                self._insert(request_id, index)
            if index % _RECENT_COUNT == 0:
                self._forget()
            start = end

    def _insert(self, request_id: bytes, index: int) -> None:
        """Remember an id, unless it is known or all zero."""
        if request_id != REQUEST_ID_NONE and self.find(request_id) is None:
            self._indexes[request_id] = index
            self._order.append(request_id)

    def _recent_seconds(self) -> tuple[int, int]:
        """Return the earliest and the latest time in the newest ids. There must be at least one id."""
        newest = list(islice(reversed(self._order), _RECENT_COUNT))
        return request_id_seconds(min(newest)), request_id_seconds(max(newest))

    def _forget(self) -> None:
        """Forget old ids."""
        order = self._order
        if self._ttl is None or len(order) < _RECENT_COUNT:
            return
        earliest, latest = self._recent_seconds()
        earliest = min(earliest, int(self.clock()))
        for _ in range(_FORGOTTEN_MAX):
            oldest = order[0]
            seconds = request_id_seconds(oldest)
            is_full = self.count_max is not None and len(order) > self.count_max
            if seconds + self._ttl < earliest or (is_full and seconds + _WINDOW_MIN < earliest):
                # Not 0, which means that none was forgotten.
                self._forgotten_until = max(self._forgotten_until, seconds, 1)
                del self._indexes[order.popleft()]
            elif seconds > latest + self._ttl:
                if self._ahead is None:
                    self._ahead = RequestIndex()
                self._ahead._insert(order.popleft(), self._indexes.pop(oldest))
            else:
                return

    def latest_seconds(self, last_index: int) -> int:
        """Return the latest time in the ids of the entries up to ``last_index``, or 0 if there is none.

        Ids from far in the future do not count.
        """
        last_index = to_index(last_index)
        if not self._order:
            return 0
        end = self._recent_seconds()[1] + (_SECONDS_MAX if self._ttl is None else self._ttl)
        known = takewhile(lambda request_id: self._indexes[request_id] <= last_index, self._order)
        return max((seconds for seconds in map(request_id_seconds, known) if seconds <= end), default=0)

    def packed(self, last_index: int, after_seconds: int = -1, first_index: int = 0) -> bytes:
        """Return the ids of the entries from ``first_index`` to ``last_index`` whose time is after ``after_seconds``.

        The oldest comes first. Each id has its 12 bytes and the index of its entry as 8 bytes, least significant byte
        first.
        """
        last_index, after_seconds, first_index = to_index(last_index), to_index(after_seconds), to_index(first_index)
        parts = [] if self._ahead is None else [self._ahead.packed(last_index, after_seconds, first_index)]
        for request_id in self._order:
            index = self._indexes[request_id]
            if index > last_index:
                break
            if index >= first_index and request_id_seconds(request_id) > after_seconds:
                parts.append(request_id + index.to_bytes(8, "little"))
        return b"".join(parts)

    def add_packed(self, records: bytes, last_index: int) -> None:
        """Remember ids from `packed`, up to ``last_index``. Their entries must follow the known ones. Forgets no ids.

        Raises ValueError, and adds nothing, if ``records`` is malformed.
        """
        if not isinstance(records, bytes):
            raise TypeError(f"packed request ids must be bytes, not {type(records).__name__}")
        last_index = to_index(last_index)
        if len(records) % _RECORD_SIZE:
            raise ValueError(f"packed request ids must have {_RECORD_SIZE} bytes each, not {len(records)} in all")
        last = self._last_index
        found = []
        for start in range(0, len(records), _RECORD_SIZE):
            request_id = records[start : start + REQUEST_ID_SIZE]
            index = int.from_bytes(records[start + REQUEST_ID_SIZE : start + _RECORD_SIZE], "little")
            if not last < index <= INTEGER_MAX:
                raise ValueError(f"the request id of entry {index} does not follow that of entry {last}")
            last = index
            found.append((request_id, index))
        for request_id, index in found:
            if index > last_index:
                return
            self._insert(request_id, index)

    @property
    def _last_index(self) -> int:
        """The index of the last entry whose id is remembered, or 0."""
        if self._order:
            return self._indexes[self._order[-1]]
        return 0 if self._ahead is None else self._ahead._last_index

    def refuse_until(self, seconds: int) -> None:
        """Raise `forgotten_until` to at least ``seconds``, because ids up to that time were forgotten elsewhere."""
        self._forgotten_until = max(self._forgotten_until, min(to_index(seconds), _SECONDS_MAX))

    def find(self, request_id: bytes) -> int | None:
        """Return the index of the first entry with this id, or None."""
        if not isinstance(request_id, bytes):
            raise TypeError(f"a request id must be bytes, not {type(request_id).__name__}")
        index = self._indexes.get(request_id)
        return self._ahead.find(request_id) if index is None and self._ahead is not None else index

    def truncate_after(self, index: int) -> None:
        """Remove the ids of the entries above ``index``."""
        index = to_index(index)
        indexes, order = self._indexes, self._order
        while order and indexes[order[-1]] > index:
            del indexes[order.pop()]
        if self._ahead is not None:
            self._ahead.truncate_after(index)

    def prune_index(self, last_index: int) -> int:
        """Return the index just below the first remembered entry, or ``last_index`` if there is none.

        Ids from far in the future do not count, because snapshots carry them.
        """
        return self._indexes[self._order[0]] - 1 if self._order else last_index
