"""Map request ids to log indexes for deduplication. Pure-Python fallback for _speedups/request_index.pyx.

A request id begins with the time at which the client created it. Old ids expire, so that the index stays small.

One invariant prevents duplicate writes, whatever the clocks do: every id ever added is either still indexed, or its
timestamp is at or below the watermark `RequestIndex.expired_until`, which never decreases. A leader accepts an
unknown id only if its timestamp is above the watermark.

A watermark in the future would make the leader reject every write. So an id expires only once it is old compared with
both the newest ids and the local clock. Neither a client nor a wrong local clock can push the watermark ahead alone.

Ids are kept as *runs*: consecutive ids at consecutive indexes, as a batch produces them. The ids of a run share their
*prefix*, which is all but the last byte. Only one run per prefix may be *long*, that is, have more than one id. So two
hash lookups find any id, whichever ids the clients choose.

Runs expire in log order, so one from a fast clock would hold up all later ones. When it is next in line, it is set
aside in a second *tier*, which is another index. Ids that are more than the time to live ahead move on to a third. Of
the first runs of the tiers, the oldest expires first, so the watermark does not rise early.

A single id takes about 170 bytes here, and at most 64 in the compiled module.
"""

from __future__ import annotations

import math
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from operator import index as to_index
from typing import Final, final

from zmqraft.constants import INTEGER_MAX, REQUEST_ID_NONE, REQUEST_ID_SIZE
from zmqraft.errors import shown
from zmqraft.protocol._log_index import EntryBatch
from zmqraft.protocol.log_entry import EntryType
from zmqraft.protocol.request_id import request_id_seconds

__all__ = ["RequestIndex", "unpack_runs"]

_SECONDS_MAX: Final = 2**32 - 1
_INDEX_SIZE: Final = 7
#: All but the last byte of an id. A literal slice would be built again for each lookup.
_PREFIX: Final = slice(-1)
#: Size of a `RequestIndex.packed` record: the first id, its little-endian index, and the number of further ids.
_RECORD_SIZE: Final = REQUEST_ID_SIZE + _INDEX_SIZE + 1
#: Memory used by one id and its index.
_ID_MEMORY_SIZE: Final = sys.getsizeof(REQUEST_ID_NONE) + sys.getsizeof(2**32)
#: Expiry runs once per this many entries. It compares old ids with this many of the newest ids, and uses the earliest
#: of their timestamps, so a few ids from a fast clock expire nothing.
_RECENT_COUNT: Final = 16
#: Maximum number of runs expired, or ids set aside, at a time. This bounds the pause.
_FORGOTTEN_MAX: Final = 65536
#: Minimum retention in seconds when there are more than ``count_max`` ids. Evicting younger ids would reject clients
#: whose clock is slightly behind.
_WINDOW_MIN: Final = 60
#: The seconds by which a timestamp may be ahead of the local clock without being set aside.
_SKEW_MAX: Final = 5


@dataclass(slots=True)
class _Run:
    """Consecutive request ids at consecutive log indexes."""

    first_id: bytes
    first_index: int
    count: int

    @property
    def indexes(self) -> range:
        return range(self.first_index, self.first_index + self.count)

    def id_at(self, index: int) -> bytes:
        return self.first_id[_PREFIX] + (self.first_id[-1] + index - self.first_index).to_bytes(1, "big")

    def packed(self, first_index: int, last_index: int) -> bytes:
        """Return the record for the ids in a range of indexes, or nothing if there are none."""
        first = max(first_index, self.first_index)
        last = min(last_index, self.indexes[-1])
        if first > last:
            return b""
        return self.id_at(first) + first.to_bytes(_INDEX_SIZE, "little") + bytes([last - first])


def unpack_runs(records: bytes) -> Iterator[tuple[bytes, int, int]]:
    """Yield the first id, first index and length of each run in the output of `RequestIndex.packed`."""
    for start in range(0, len(records), _RECORD_SIZE):
        record = records[start : start + _RECORD_SIZE]
        yield record[:REQUEST_ID_SIZE], int.from_bytes(record[REQUEST_ID_SIZE:-1], "little"), record[-1] + 1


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

    def __init__(
        self, ttl_s: float | None = None, count_max: int | None = None, clock: Callable[[], float] | None = None
    ) -> None:
        self.clock = clock or time.time
        # In whole seconds, like the times in the ids.
        if isinstance(ttl_s, float) and math.isfinite(ttl_s):
            ttl_s = math.ceil(ttl_s)
        self.ttl_s = _checked_limit(ttl_s, "the time to live of request ids")
        self.count_max = _checked_limit(count_max, "the number of request ids")
        # The first id of each run, and its log index.
        self._indexes: dict[bytes, int] = {}
        # The keys of _indexes in log order.
        self._order: deque[bytes] = deque()
        # By prefix.
        self._long_runs: dict[bytes, _Run] = {}
        # The first ids of the long runs.
        self._long_ids: set[bytes] = set()
        # The number of ids in this tier.
        self._count = 0
        # The first ids of the runs whose timestamp was ahead of the local clock when they were added.
        self._fast: set[bytes] = set()
        # A greater id was from a fast clock when the local clock was last read.
        self._fast_after = b""
        # The next tier.
        self._ahead: RequestIndex | None = None
        self._expired_until = 0

    def __len__(self) -> int:
        return self._count + (0 if self._ahead is None else len(self._ahead))

    @property
    def packed_size(self) -> int:
        """The bytes that `packed` returns for all ids."""
        return sum(len(tier._order) for tier in self._tiers()) * _RECORD_SIZE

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
        size += sys.getsizeof(self._long_runs) + len(self._long_runs) * _ID_MEMORY_SIZE
        return size + (0 if self._ahead is None else self._ahead.memory_size)

    def add(self, batch: EntryBatch) -> None:
        """Index the ids of newly appended entries and expire old ids. A duplicate id keeps its first index."""
        if not isinstance(batch, EntryBatch):
            raise TypeError(f"expected an EntryBatch, not {type(batch).__name__}")
        data = batch.data
        checkpoint = EntryType.CHECKPOINT
        start = 0
        for index, end in enumerate(batch.ends, batch.first_index):
            request_id = data[start : start + REQUEST_ID_SIZE].tobytes()
            if data[start + REQUEST_ID_SIZE] != checkpoint:
                self._insert(request_id, index)
            if index % _RECENT_COUNT == 0:
                self._expire()
            start = end

    def _insert(self, request_id: bytes, index: int) -> None:
        """Index an id unless it is a duplicate or all zeros."""
        if request_id == REQUEST_ID_NONE or request_id in self._indexes:
            return
        run = self._long_runs.get(request_id[_PREFIX]) if self._long_runs else None
        if run is not None and 0 <= request_id[-1] - run.first_id[-1] < run.count:
            return
        if self._ahead is not None and self._ahead.find(request_id) is not None:
            return
        self._count += 1
        order = self._order
        if run is not None:
            if run.first_id == order[-1] and request_id[-1] - run.first_id[-1] == index - run.first_index == run.count:
                run.count += 1
                return
        # One byte of the prefix rules out most unrelated ids, at less than the cost of a call.
        elif order and order[-1][-2] == request_id[-2] and self._maybe_start_long_run(request_id, index):
            return
        self._indexes[request_id] = index
        order.append(request_id)
        if self.ttl_s is not None and request_id > self._fast_after:
            self._read_clock()
            if request_id > self._fast_after:
                self._fast.add(request_id)

    def _read_clock(self) -> int:
        now = int(self.clock())
        seconds = max(0, min(now + _SKEW_MAX, _SECONDS_MAX))
        self._fast_after = seconds.to_bytes(4, "big").ljust(REQUEST_ID_SIZE, b"\xff")
        return now

    def _maybe_start_long_run(self, request_id: bytes, index: int) -> bool:
        """Add an id to the last run, if it is the second id of that run. No long run may have its prefix."""
        first_id = self._order[-1]
        prefix = request_id[_PREFIX]
        if not first_id.startswith(prefix):
            return False
        first_index = self._indexes[first_id]
        if not request_id[-1] - first_id[-1] == index - first_index == 1:
            return False
        self._long_runs[prefix] = _Run(first_id, first_index, 2)
        self._long_ids.add(first_id)
        return True

    def _length(self, first_id: bytes) -> int:
        """Return the number of ids in a run."""
        return self._long_runs[first_id[_PREFIX]].count if first_id in self._long_ids else 1

    def _run(self, first_id: bytes) -> _Run:
        return _Run(first_id, self._indexes[first_id], self._length(first_id))

    def _remove(self, first_id: bytes) -> None:
        """Remove a run that the caller has taken out of `_order`."""
        count = 1
        if first_id in self._long_ids:
            self._long_ids.remove(first_id)
            count = self._long_runs.pop(first_id[_PREFIX]).count
        del self._indexes[first_id]
        self._fast.discard(first_id)
        self._count -= count

    def _tiers(self) -> list[RequestIndex]:
        """Return the tiers that have ids, in log order."""
        earlier = [] if self._ahead is None else self._ahead._tiers()
        return [*earlier, self] if self._order else earlier

    def _oldest_seconds(self) -> int:
        return request_id_seconds(self._order[0])

    def _recent_seconds(self) -> tuple[int, int]:
        """Return the minimum and maximum timestamps of the newest ids. The index must not be empty."""
        newest = list(islice(reversed(self._order), _RECENT_COUNT))
        if not self._long_ids.isdisjoint(newest):
            count = 0
            for position, first_id in enumerate(newest, 1):
                count += self._length(first_id)
                if count >= _RECENT_COUNT:
                    newest = newest[:position]
                    break
        # Ids begin with a big-endian timestamp, so they sort by time.
        return request_id_seconds(min(newest)), request_id_seconds(max(newest))

    def _expire(self) -> None:
        """Remove the runs that have expired, and set aside those from fast clocks."""
        if self.ttl_s is None or self._count < _RECENT_COUNT:
            return
        earliest, latest = self._recent_seconds()
        earliest = min(earliest, self._read_clock())
        far_after = latest + self.ttl_s
        budget = _FORGOTTEN_MAX
        while budget > 0:
            first_id = self._order[0]
            seconds = request_id_seconds(first_id)
            is_fast = first_id in self._fast or seconds > far_after
            # The newest ids stay, because expiry is measured against them.
            if is_fast and self._count - self._length(first_id) >= _RECENT_COUNT:
                budget -= self._set_aside()
                continue
            oldest = self
            count = self._count
            if self._ahead is not None:
                if self._ahead._order and self._ahead._oldest_seconds() > far_after:
                    budget -= self._ahead._set_aside()
                    continue
                oldest = min(self._tiers(), key=RequestIndex._oldest_seconds)
                seconds = oldest._oldest_seconds()
                count = len(self)
            is_full = self.count_max is not None and count > self.count_max
            is_too_old = seconds + self.ttl_s < earliest
            is_evicted = is_full and seconds + _WINDOW_MIN < earliest
            if not (is_too_old or is_evicted):
                return
            if seconds >= self._expired_until:
                # At least 1, because 0 means that nothing has expired.
                self._expired_until = seconds or 1
            oldest._remove(oldest._order.popleft())
            budget -= 1

    def _set_aside(self) -> int:
        """Move the first run to the next tier, and return the number of its ids."""
        if self._ahead is None:
            self._ahead = RequestIndex()
        run = self._run(self._order[0])
        self._ahead._insert_run(run)
        self._remove(self._order.popleft())
        return run.count

    def packed(self, last_index: int, first_index: int = 0) -> bytes:
        """Serialize the ids from ``first_index`` to ``last_index``.

        Returns:
            One record per run, in the format of `SnapshotContext.request_ids`.
        """
        last_index = to_index(last_index)
        first_index = to_index(first_index)
        parts = []
        if self._ahead is not None:
            parts.append(self._ahead.packed(last_index, first_index))
        # A run that begins before this index cannot reach ``first_index``.
        start_min = first_index - 0xFF
        for first_id, index in self._indexes.items():
            if index > last_index:
                break
            if index < start_min:
                continue
            if first_id in self._long_ids:
                parts.append(self._run(first_id).packed(first_index, last_index))
            elif index >= first_index:
                parts.append(first_id + index.to_bytes(_INDEX_SIZE, "little") + b"\0")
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
        runs = list(unpack_runs(records))
        for first_id, index, count in runs:
            if not last < index <= INTEGER_MAX:
                raise ValueError(f"the request id of entry {index} does not follow that of entry {last}")
            last = index + count - 1
            if last > INTEGER_MAX or first_id[-1] + count - 1 > 0xFF:
                raise ValueError(f"the run of request ids at entry {index} is too long")
        for first_id, index, count in runs:
            if index > last_index:
                return
            if count == 1:
                self._insert(first_id, index)
            else:
                self._insert_run(_Run(first_id, index, min(count, last_index - index + 1)))

    def _insert_run(self, run: _Run) -> None:
        for index in run.indexes:
            self._insert(run.id_at(index), index)

    @property
    def _last_index(self) -> int:
        """The log index of the last indexed id, or 0."""
        if self._order:
            return self._indexes[self._order[-1]] + self._length(self._order[-1]) - 1
        return 0 if self._ahead is None else self._ahead._last_index

    def expire_until(self, seconds: int) -> None:
        """Advance `expired_until` to at least ``seconds``, for ids that expired elsewhere."""
        self._expired_until = max(self._expired_until, min(to_index(seconds), _SECONDS_MAX))

    def find(self, request_id: bytes) -> int | None:
        """Return the index of the first entry with this id, or None."""
        if not isinstance(request_id, bytes):
            raise TypeError(f"a request id must be bytes, not {type(request_id).__name__}")
        index = self._indexes.get(request_id)
        if index is not None:
            return index
        if self._long_runs and (run := self._long_runs.get(request_id[_PREFIX])):
            offset = request_id[-1] - run.first_id[-1]
            if 0 <= offset < run.count:
                return run.first_index + offset
        return None if self._ahead is None else self._ahead.find(request_id)

    def truncate_after(self, index: int) -> None:
        """Remove the ids of the entries after ``index``."""
        index = to_index(index)
        indexes = self._indexes
        order = self._order
        while order and indexes[order[-1]] > index:
            self._remove(order.pop())
        if order and (excess := self._last_index - index) > 0:
            prefix = order[-1][_PREFIX]
            self._count -= excess
            self._long_runs[prefix].count -= excess
            if self._long_runs[prefix].count == 1:
                del self._long_runs[prefix]
                self._long_ids.remove(order[-1])
        if self._ahead is not None:
            self._ahead.truncate_after(index)

    def prune_index(self, last_index: int) -> int:
        """Return the index before the first indexed entry, or ``last_index`` if there is none.

        Far-future ids are ignored, because they are stored in snapshots.

        Returns:
            The highest log index whose entry is no longer needed for deduplication.
        """
        for tier in (self._ahead, self):
            if tier is not None and tier._order:
                return tier._indexes[tier._order[0]] - 1
        return last_index
