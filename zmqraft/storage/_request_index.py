"""Map request ids to log indexes for deduplication. Pure-Python fallback for _speedups/request_index.pyx.

A request id begins with the time at which the client created it. Old ids expire, so that the index stays small.

One invariant prevents duplicate writes, whatever the clocks do: every id ever added is either still indexed, or its
timestamp is at or below the watermark `RequestIndex.expired_until`, which never decreases. A leader accepts an
unknown id only if its timestamp is above the watermark.

A watermark in the future would make the leader reject every write. So an id expires only once it is old compared with
both the newest ids and the local clock. Neither a client nor a wrong local clock can push the watermark ahead alone.

An id takes about 170 bytes here, and at most 64 in the compiled module.
"""

from __future__ import annotations

import math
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
#: Size of a `RequestIndex.packed` record: the id, then the little-endian index.
_RECORD_SIZE: Final = REQUEST_ID_SIZE + 8
#: Memory used by one id and its index.
_ID_MEMORY_SIZE: Final = sys.getsizeof(REQUEST_ID_NONE) + sys.getsizeof(2**32)
#: Expiry runs once per this many entries. It compares old ids with this many of the newest ids, and uses the earliest
#: of their timestamps, so a few ids from a fast clock expire nothing.
_RECENT_COUNT: Final = 16
#: Maximum number of ids expired per run, which bounds the pause to a few milliseconds.
_EXPIRED_PER_RUN_MAX: Final = 65536
#: Minimum retention in seconds when there are more than ``count_max`` ids. Evicting younger ids would reject clients
#: whose clock is slightly behind.
_WINDOW_MIN: Final = 60


def _checked_limit(limit: object, name: str) -> int | None:
    if limit is None:
        return None
    if not isinstance(limit, int) or isinstance(limit, bool) or limit < 1:
        raise ValueError(f"{name} must be 1 or more, or None, not {shown(limit)}")
    return limit


@final
class RequestIndex:
    """An index from 12-byte request ids to log indexes, covering STATE and CONFIG entries with a nonzero id.

    Args:
        ttl_s: An id expires when ids that are this many seconds newer are added. None disables expiry.
        count_max: Above this many ids, the oldest are evicted early. None means no limit.
        clock: Returns seconds since the epoch. Ids with timestamps ahead of this clock do not make other ids expire.
    """

    __slots__ = ("_ahead", "_expired_until", "_indexes", "_order", "clock", "count_max", "ttl_s")

    def __init__(
        self, ttl_s: float | None = None, count_max: int | None = None, clock: Callable[[], float] | None = None
    ) -> None:
        self.clock = clock or time.time
        # In whole seconds, like the times in the ids.
        if isinstance(ttl_s, float) and math.isfinite(ttl_s):
            ttl_s = math.ceil(ttl_s)
        self.ttl_s = _checked_limit(ttl_s, "the time to live of request ids")
        self.count_max = _checked_limit(count_max, "the number of request ids")
        self._indexes: dict[bytes, int] = {}
        # The keys of _indexes in log order.
        self._order: deque[bytes] = deque()
        # A separate index for ids whose timestamp is far in the future, because a client's clock was wrong. Such an id
        # moves here when it reaches the head of `_order`, where it would block the expiry of all other ids. It must not
        # expire either, because the watermark would then reject every write until that timestamp.
        self._ahead: RequestIndex | None = None
        self._expired_until = 0

    def __len__(self) -> int:
        return len(self._order) + (0 if self._ahead is None else len(self._ahead))

    @property
    def expired_until(self) -> int:
        """The expiry watermark: the latest timestamp of any expired id, in seconds since the epoch.

        It is 0 until an id expires, and never decreases.
        """
        return self._expired_until

    @property
    def newest_seconds(self) -> int | None:
        """The timestamp of the last indexed id, in seconds since the epoch, or None if the index is empty."""
        if self._order:
            return request_id_seconds(self._order[-1])
        return None if self._ahead is None else self._ahead.newest_seconds

    @property
    def memory_size(self) -> int:
        """Memory usage in bytes (an estimate in the pure-Python fallback)."""
        size = sys.getsizeof(self._indexes) + sys.getsizeof(self._order) + len(self._order) * _ID_MEMORY_SIZE
        return size + (0 if self._ahead is None else self._ahead.memory_size)

    def add(self, batch: EntryBatch) -> None:
        """Index the ids of newly appended entries and expire old ids. A duplicate id keeps its first index."""
        if not isinstance(batch, EntryBatch):
            raise TypeError(f"expected an EntryBatch, not {type(batch).__name__}")
        data = batch.data
        start = 0
        for index, end in enumerate(batch.ends, batch.first_index):
            request_id = bytes(data[start : start + REQUEST_ID_SIZE])
            if data[start + REQUEST_ID_SIZE] != EntryType.CHECKPOINT:
                self._insert(request_id, index)
            if index % _RECENT_COUNT == 0:
                self._expire()
            start = end

    def _insert(self, request_id: bytes, index: int) -> None:
        """Index an id unless it is a duplicate or all zeros."""
        if request_id != REQUEST_ID_NONE and self.find(request_id) is None:
            self._indexes[request_id] = index
            self._order.append(request_id)

    def _recent_seconds(self) -> tuple[int, int]:
        """Return the minimum and maximum timestamps of the newest ids. The index must not be empty."""
        # Ids begin with a big-endian timestamp, so they sort by time.
        newest = list(islice(reversed(self._order), _RECENT_COUNT))
        return request_id_seconds(min(newest)), request_id_seconds(max(newest))

    def _expire(self) -> None:
        """Expire old ids."""
        order = self._order
        if self.ttl_s is None or len(order) < _RECENT_COUNT:
            return
        earliest, latest = self._recent_seconds()
        earliest = min(earliest, int(self.clock()))
        for _ in range(_EXPIRED_PER_RUN_MAX):
            oldest = order[0]
            seconds = request_id_seconds(oldest)
            is_full = self.count_max is not None and len(order) > self.count_max
            is_too_old = seconds + self.ttl_s < earliest
            is_evicted = is_full and seconds + _WINDOW_MIN < earliest
            if is_too_old or is_evicted:
                # At least 1, because 0 means that nothing has expired.
                self._expired_until = max(self._expired_until, seconds, 1)
                del self._indexes[order.popleft()]
            elif seconds > latest + self.ttl_s:
                if self._ahead is None:
                    self._ahead = RequestIndex()
                order.popleft()
                index = self._indexes.pop(oldest)
                self._ahead._insert(oldest, index)
            else:
                return

    def latest_seconds(self, last_index: int) -> int:
        """Return the latest timestamp among the ids up to ``last_index``, or 0. Far-future ids are ignored."""
        last_index = to_index(last_index)
        if not self._order:
            return 0
        _, latest = self._recent_seconds()
        # Timestamps above this limit are far in the future.
        limit = latest + (_SECONDS_MAX if self.ttl_s is None else self.ttl_s)
        known = takewhile(lambda request_id: self._indexes[request_id] <= last_index, self._order)
        timestamps = map(request_id_seconds, known)
        return max((seconds for seconds in timestamps if seconds <= limit), default=0)

    def packed(self, last_index: int, after_seconds: int = -1, first_index: int = 0) -> bytes:
        """Serialize the ids from ``first_index`` to ``last_index`` whose timestamp is after ``after_seconds``.

        Returns:
            20-byte records in log order: the id, then its log index as 8 little-endian bytes.
        """
        last_index = to_index(last_index)
        after_seconds = to_index(after_seconds)
        first_index = to_index(first_index)
        parts = []
        if self._ahead is not None:
            parts.append(self._ahead.packed(last_index, after_seconds, first_index))
        for request_id in self._order:
            index = self._indexes[request_id]
            if index > last_index:
                break
            if index >= first_index and request_id_seconds(request_id) > after_seconds:
                parts.append(request_id + index.to_bytes(8, "little"))
        return b"".join(parts)

    def add_packed(self, records: bytes, last_index: int) -> None:
        """Index the output of `packed` up to ``last_index``, without expiring any ids.

        Raises:
            TypeError: ``records`` is not bytes.
            ValueError: The records are malformed or do not follow the indexed entries. Nothing is added.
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
        """The log index of the last indexed id, or 0."""
        if self._order:
            return self._indexes[self._order[-1]]
        return 0 if self._ahead is None else self._ahead._last_index

    def expire_until(self, seconds: int) -> None:
        """Advance `expired_until` to at least ``seconds``, for ids that expired elsewhere."""
        self._expired_until = max(self._expired_until, min(to_index(seconds), _SECONDS_MAX))

    def find(self, request_id: bytes) -> int | None:
        """Return the index of the first entry with this id, or None."""
        if not isinstance(request_id, bytes):
            raise TypeError(f"a request id must be bytes, not {type(request_id).__name__}")
        index = self._indexes.get(request_id)
        if index is None and self._ahead is not None:
            return self._ahead.find(request_id)
        return index

    def truncate_after(self, index: int) -> None:
        """Remove the ids of the entries after ``index``."""
        index = to_index(index)
        indexes = self._indexes
        order = self._order
        while order and indexes[order[-1]] > index:
            del indexes[order.pop()]
        if self._ahead is not None:
            self._ahead.truncate_after(index)

    def prune_index(self, last_index: int) -> int:
        """Return the index before the first indexed entry, or ``last_index`` if there is none.

        Far-future ids are ignored, because they are stored in snapshots.

        Returns:
            The highest log index whose entry is no longer needed for deduplication.
        """
        return self._indexes[self._order[0]] - 1 if self._order else last_index
