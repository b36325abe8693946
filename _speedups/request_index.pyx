# cython: language_level=3, cdivision=True
"""Map request ids to log indexes for deduplication. See the pure-Python fallback, storage/_request_index.py.

Each run of ids has a *record*. The records are in log order, and the *slots* of two hash tables point to them.

A run takes 20 bytes for its record, plus 8 per slot of a hash table with a load factor of 1/4 to 3/4.
Import it through `zmqraft.storage.request_index`.
"""

import math
import os
import time

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.number cimport PyNumber_Index
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcmp, memcpy

from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import shown

cdef extern from "macros.h":
    void zr_prefetch(const void *address) noexcept nogil
    # The number of distinct tags; see `tag_of`. As a C constant, it needs no division instruction.
    const uint64_t TAG_COUNT "((uint64_t) 0xFFFFFFFF)"

cdef enum:
    _ID_SIZE = 12
    # The ids of a run differ only in the byte after this prefix.
    _PREFIX_SIZE = 11
    # The flag of a run whose timestamp was ahead of the local clock when it was added.
    _FAST = 0x80
    # `EntryType.CHECKPOINT`. In an entry, the type is the byte after the request id.
    _CHECKPOINT = 2
    # Size of a `RequestIndex.packed` record: the first id, its little-endian index, and the number of further ids.
    _RECORD_SIZE = 20
    _INDEX_SIZE = 7
    _RECORDS_IN_BLOCK = 512
    _SLOTS_MIN = 64
    _DIRECTORY_MIN = 8
    # The number of entries between two calls of `forget`, and the number of newest ids whose timestamps it uses. This
    # and the next three values are the same as in the fallback.
    _RECENT_COUNT = 16
    # The most runs that one call of `forget` removes, or ids that it sets aside, which bounds the pause.
    _FORGOTTEN_MAX = 65536
    # The seconds for which an id is kept even if there are more than ``count_max`` ids.
    _WINDOW_MIN = 60
    # The seconds by which a timestamp may be ahead of the local clock without being set aside.
    _SKEW_MAX = 5
    # Prefetch distance, in entries.
    _AHEAD_COUNT = 16

assert int(_SLOTS_MIN).bit_count() == int(_DIRECTORY_MIN).bit_count() == 1, "positions wrap around by a mask"

cdef unsigned char[12] _NO_ID = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
cdef object _far = 1 << 62
cdef uint64_t _INDEX_MAX = INTEGER_MAX

# Clients choose their ids, so the hash is keyed to prevent hash flooding.
cdef uint64_t _SECRET_1 = int.from_bytes(os.urandom(8), "little")
cdef uint64_t _SECRET_2 = int.from_bytes(os.urandom(8), "little")


cdef uint32_t hash_of(const unsigned char *request_id) noexcept nogil:
    return key_hash(request_id, False)


cdef inline uint32_t key_hash(const unsigned char *request_id, bint is_by_prefix) noexcept nogil:
    """Return the hash of an id, or of its prefix."""
    cdef uint64_t first, value
    cdef uint32_t last
    cdef int key_size = _PREFIX_SIZE if is_by_prefix else _ID_SIZE
    memcpy(&first, request_id, 8)
    memcpy(&last, request_id + key_size - 4, 4)
    value = (first ^ _SECRET_1) * <uint64_t> 0x9E3779B97F4A7C15
    value ^= value >> 32
    value = (value + last + _SECRET_2) * <uint64_t> 0xBF58476D1CE4E5B9
    value ^= value >> 29
    value *= <uint64_t> 0x94D049BB133111EB
    return <uint32_t> (value >> 32)


cdef inline uint64_t seconds_of(const unsigned char *request_id) noexcept:
    """Return the timestamp of an id, in seconds since the epoch."""
    return (
        <uint64_t> request_id[0] << 24 | <uint64_t> request_id[1] << 16 | <uint64_t> request_id[2] << 8 | request_id[3]
    )


cdef inline uint64_t unpack_index(const unsigned char *record) noexcept:
    """Return the log index in a record from `RequestIndex.packed`."""
    cdef uint64_t index = 0
    cdef int position
    for position in range(_INDEX_SIZE):
        index |= <uint64_t> record[_ID_SIZE + position] << (8 * position)
    return index


cdef inline uint32_t tag_of(uint64_t sequence) noexcept nogil:
    """Return the *tag* of a record: its sequence number, shortened to 32 bits. It is never 0, the empty slot."""
    return <uint32_t> (sequence % TAG_COUNT) + 1


cdef inline int64_t index_of(const IdRecord *record) noexcept nogil:
    return <int64_t> (record.index_high & ~_FAST) << 48 | <int64_t> record.index_middle << 32 | record.index_low


cdef inline int64_t last_index_of(const IdRecord *record) noexcept nogil:
    return index_of(record) + record.extra_count


cdef int resize(IdTable *table, uint64_t slot_count) noexcept nogil:
    """Move the slots to a table of another size, and return 0. Without memory, change nothing and return -1."""
    cdef uint64_t mask = slot_count - 1
    cdef uint64_t position, old
    cdef uint64_t *slots = <uint64_t *> calloc(slot_count, sizeof(uint64_t))
    if slots == NULL:
        return -1
    for old in range(table.slot_count):
        if table.slots[old]:
            position = (table.slots[old] >> 32) & mask
            while slots[position]:
                position = (position + 1) & mask
            slots[position] = table.slots[old]
    free(table.slots)
    table.slots = slots
    table.slot_count = slot_count
    return 0


cdef inline int reserve_slot(IdTable *table) except -1 nogil:
    """Make room for one more key, at a load factor of 3/4 or less."""
    if 4 * (table.used_count + 1) > 3 * table.slot_count:
        if resize(table, max(2 * table.slot_count, <uint64_t> _SLOTS_MIN)) < 0:
            with gil:
                raise MemoryError()
    return 0


cdef int64_t clipped(number) except? -1:
    """Clamp an int to the range -2**62 to 2**62, far beyond any timestamp or index."""
    number = PyNumber_Index(number)
    return max(-_far, min(number, _far))


cdef checked_limit(limit, str name):
    if limit is None:
        return None
    if not isinstance(limit, int) or isinstance(limit, bool) or limit < 1:
        raise ValueError(f"{name} must be 1 or more, or None, not {shown(limit)}")
    return limit


@cython.final
cdef class RequestIndex:
    """An index from 12-byte request ids to log indexes, covering STATE and CONFIG entries with a nonzero id.

    Args:
        ttl_s: An id expires when ids that are this many seconds newer are added. None disables expiry.
        count_max: Above this many ids, the oldest are evicted early. None means no limit.
        clock: Returns seconds since the epoch. Ids with timestamps ahead of this clock do not make other ids expire.
    """

    def __cinit__(self):
        # Start near the limit, so that every test exercises tag wraparound.
        self.head = TAG_COUNT - 700
        self.tail = self.head
        self.long_runs.is_by_prefix = True

    def __init__(self, ttl_s=None, count_max=None, clock=None):
        self.clock = clock or time.time
        if isinstance(ttl_s, float) and math.isfinite(ttl_s):
            ttl_s = math.ceil(ttl_s)  # The timestamps in the ids are whole seconds, too.
        self.ttl_s = checked_limit(ttl_s, "the time to live of request ids")
        self.count_max = checked_limit(count_max, "the number of request ids")
        # The C copies of both limits are clamped to TAG_COUNT, which is far beyond any realistic value.
        self.ttl = 0 if ttl_s is None else min(ttl_s, TAG_COUNT)
        self.bound = TAG_COUNT if count_max is None else min(count_max, TAG_COUNT)

    def __dealloc__(self):
        cdef uint64_t number
        for number in range(self.directory_size):
            free(self.blocks[number])
        free(self.blocks)
        free(self.first_ids.slots)
        free(self.long_runs.slots)

    def __len__(self):
        return self.total_count()

    cdef uint64_t total_count(self) noexcept:
        return self.id_count + (0 if self.ahead is None else self.ahead.total_count())

    @property
    def packed_size(self):
        """The bytes that `packed` returns for all ids."""
        return (self.tail - self.head) * _RECORD_SIZE + (0 if self.ahead is None else self.ahead.packed_size)

    @property
    def expired_until(self):
        """The expiry watermark: the latest timestamp of any expired id, in seconds since the epoch.

        It is 0 until an id expires, and never decreases.
        """
        return self.forgotten

    @property
    def newest_seconds(self):
        """The timestamp of the last indexed id, in seconds since the epoch, or None if the index is empty."""
        if self.tail > self.head:
            return seconds_of(self.record(self.tail - 1).request_id)
        if self.ahead is not None:
            return self.ahead.newest_seconds
        return None

    @property
    def memory_size(self):
        """Memory usage in bytes (an estimate in the pure-Python fallback)."""
        cdef uint64_t first_block = self.head // _RECORDS_IN_BLOCK
        cdef uint64_t end_block = (self.tail + _RECORDS_IN_BLOCK - 1) // _RECORDS_IN_BLOCK
        cdef uint64_t size = (
            (end_block - first_block) * _RECORDS_IN_BLOCK * sizeof(IdRecord)
            + self.directory_size * sizeof(IdRecord *)
            + (self.first_ids.slot_count + self.long_runs.slot_count) * sizeof(uint64_t)
        )
        if self.ahead is not None:
            size += self.ahead.memory_size
        return size

    def add(self, EntryBatch batch not None):
        """Index the ids of newly appended entries and expire old ids. A duplicate id keeps its first index."""
        cdef Py_ssize_t position
        cdef const unsigned char *entry
        for position in range(min(batch.count, <Py_ssize_t> _AHEAD_COUNT)):
            self.prefetch(batch.start + (batch.offsets[position] - batch.offsets[0]))
        for position in range(batch.count):
            if position + _AHEAD_COUNT < batch.count:
                self.prefetch(batch.start + (batch.offsets[position + _AHEAD_COUNT] - batch.offsets[0]))
            entry = batch.start + (batch.offsets[position] - batch.offsets[0])
            if entry[_ID_SIZE] != _CHECKPOINT:
                self.insert_and_mark(entry, batch.first_index + position)
            if (batch.first_index + position) % _RECENT_COUNT == 0:
                self.forget()

    cdef inline int insert_and_mark(self, const unsigned char *request_id, long long index) except -1:
        """Index an id. If it starts a run and comes from a fast clock, mark that run."""
        cdef uint64_t sequence = self.tail
        self.insert_c(request_id, index)
        if self.tail > sequence and self.ttl and seconds_of(request_id) > self.fast_after:
            self.fast_after = self.clock() + _SKEW_MAX
            if seconds_of(request_id) > self.fast_after:
                self.record(sequence).index_high |= _FAST
        return 0

    cdef Range recent_seconds(self) noexcept:
        """Return the minimum and maximum timestamps of the newest ids. The index must not be empty."""
        cdef uint64_t sequence = self.tail
        cdef uint64_t seconds
        cdef int count = 0
        cdef IdRecord *record
        cdef Range times
        times.earliest = seconds_of(self.record(self.tail - 1).request_id)
        times.latest = times.earliest
        while sequence > self.head and count < _RECENT_COUNT:
            sequence -= 1
            record = self.record(sequence)
            count += 1 + record.extra_count
            seconds = seconds_of(record.request_id)
            times.earliest = min(times.earliest, seconds)
            times.latest = max(times.latest, seconds)
        return times

    cdef uint64_t oldest_seconds(self) noexcept:
        """Return the timestamp of the first run of this tier, which must not be empty."""
        return seconds_of(self.record(self.head).request_id)

    cdef int forget(self) except -1:
        """Remove the runs that have expired, and set aside those from fast clocks.

        An id expires only if it is old relative to both the newest ids and the local clock.
        """
        cdef bint is_expired, is_evicted, is_fast
        cdef int budget = _FORGOTTEN_MAX
        cdef IdRecord *first
        cdef uint64_t seconds, far_after
        cdef Range recent
        cdef double now
        cdef RequestIndex oldest, tier
        if self.ttl == 0 or self.id_count < _RECENT_COUNT:
            return 0
        now = self.clock()
        self.fast_after = now + _SKEW_MAX
        recent = self.recent_seconds()
        if now < recent.earliest:
            recent.earliest = <uint64_t> max(now, 0.0)
        far_after = recent.latest + self.ttl
        while budget > 0:
            first = self.record(self.head)
            seconds = seconds_of(first.request_id)
            is_fast = first.index_high & _FAST or seconds > far_after
            # The newest ids stay, because expiry is measured against them.
            if is_fast and self.id_count - first.extra_count > _RECENT_COUNT:
                budget -= self.set_aside()
                continue
            oldest = self
            if self.ahead is not None:
                tier = self.ahead
                if tier.id_count and tier.oldest_seconds() > far_after:
                    budget -= tier.set_aside()
                    continue
                while tier is not None:
                    if tier.id_count and tier.oldest_seconds() <= seconds:
                        oldest = tier
                        seconds = tier.oldest_seconds()
                    tier = tier.ahead
            is_expired = seconds + self.ttl < recent.earliest
            is_evicted = seconds + _WINDOW_MIN < recent.earliest and self.total_count() > self.bound
            if not (is_expired or is_evicted):
                break
            # At least 1, because 0 means that nothing has expired.
            self.forgotten = max(self.forgotten, seconds, <uint64_t> 1)
            if oldest.tail - oldest.head > _AHEAD_COUNT:
                oldest.prefetch(oldest.record(oldest.head + _AHEAD_COUNT).request_id)
            oldest.forget_first()
            budget -= 1
        return 0

    cdef int set_aside(self) except -1:
        """Move the first run to the next tier, and return the number of its ids."""
        cdef IdRecord run = self.record(self.head)[0]
        cdef int offset
        if self.ahead is None:
            self.ahead = RequestIndex()
        for offset in range(1 + run.extra_count):
            self.ahead.insert_c(run.request_id, index_of(&run) + offset)
            run.request_id[_PREFIX_SIZE] += 1
        self.forget_first()
        return 1 + run.extra_count

    def packed(self, last_index, first_index=0):
        """Serialize the ids from ``first_index`` to ``last_index``.

        Returns:
            One record per run, in the format of `SnapshotContext.request_ids`.
        """
        cdef int64_t last = clipped(last_index)
        cdef int64_t first = clipped(first_index)
        cdef uint64_t low = self.first_above(first - 1)
        cdef uint64_t high = self.first_above(last)
        cdef uint64_t sequence
        cdef int64_t index
        cdef IdRecord *record
        cdef bytes packed
        cdef unsigned char *out
        cdef int position
        if first > last:
            return b""
        # The range may begin inside a run.
        if low > self.head and last_index_of(self.record(low - 1)) >= first:
            low -= 1
        packed = PyBytes_FromStringAndSize(NULL, (high - low) * _RECORD_SIZE)
        out = <unsigned char *> PyBytes_AS_STRING(packed)
        for sequence in range(low, high):
            record = self.record(sequence)
            index = max(index_of(record), first)
            memcpy(out, record.request_id, _ID_SIZE)
            out[_PREFIX_SIZE] += index - index_of(record)
            out[_RECORD_SIZE - 1] = min(last_index_of(record), last) - index
            for position in range(_INDEX_SIZE):
                out[_ID_SIZE + position] = <uint8_t> (index >> (8 * position))
            out += _RECORD_SIZE
        if self.ahead is None:
            return packed
        # The ids in `ahead` were moved there from the head, so they come first in the log.
        return self.ahead.packed(last_index, first_index) + packed

    cdef uint64_t first_above(self, int64_t index) noexcept:
        """Return the sequence number of the first record whose first entry is above ``index``."""
        cdef uint64_t low = self.head
        cdef uint64_t high = self.tail
        cdef uint64_t middle
        while low < high:
            middle = low + (high - low) // 2
            if index_of(self.record(middle)) > index:
                high = middle
            else:
                low = middle + 1
        return low

    def add_packed(self, records, last_index):
        """Index the output of `packed` up to ``last_index``, without expiring any ids.

        Raises:
            TypeError: ``records`` is not bytes.
            ValueError: The records are malformed or do not follow the indexed entries. Nothing is added.
        """
        cdef int64_t until
        cdef uint64_t last, index
        cdef int extra_count, offset
        cdef unsigned char[12] request_id
        cdef Py_ssize_t start, size
        cdef const unsigned char *data
        if not isinstance(records, bytes):
            raise TypeError(f"packed request ids must be bytes, not {type(records).__name__}")
        until = clipped(last_index)
        size = PyBytes_GET_SIZE(records)
        if size % _RECORD_SIZE:
            raise ValueError(f"packed request ids must have {_RECORD_SIZE} bytes each, not {size} in all")
        data = <const unsigned char *> PyBytes_AS_STRING(records)
        last = self.last_index()
        for start in range(0, size, _RECORD_SIZE):
            index = unpack_index(data + start)
            if not last < index <= _INDEX_MAX:
                raise ValueError(f"the request id of entry {index} does not follow that of entry {last}")
            extra_count = data[start + _RECORD_SIZE - 1]
            last = index + extra_count
            if last > _INDEX_MAX or data[start + _PREFIX_SIZE] + extra_count > 0xFF:
                raise ValueError(f"the run of request ids at entry {index} is too long")
        for start in range(0, size, _RECORD_SIZE):
            index = unpack_index(data + start)
            memcpy(request_id, data + start, _ID_SIZE)
            for offset in range(1 + data[start + _RECORD_SIZE - 1]):
                if <int64_t> index + offset > until:
                    return
                self.insert_and_mark(request_id, index + offset)
                request_id[_PREFIX_SIZE] += 1

    cdef uint64_t last_index(self) noexcept:
        """Return the log index of the last indexed id, or 0."""
        if self.tail > self.head:
            return <uint64_t> last_index_of(self.record(self.tail - 1))
        if self.ahead is not None:
            return self.ahead.last_index()
        return 0

    def expire_until(self, seconds):
        """Advance `expired_until` to at least ``seconds``, for ids that expired elsewhere."""
        cdef int64_t until = min(clipped(seconds), <int64_t> 0xFFFFFFFF)
        self.forgotten = max(<int64_t> self.forgotten, until)

    def find(self, request_id):
        """Return the index of the first entry with this id, or None."""
        if not isinstance(request_id, bytes):
            raise TypeError(f"a request id must be bytes, not {type(request_id).__name__}")
        if PyBytes_GET_SIZE(request_id) != _ID_SIZE:
            return None
        return self.find_c(<const unsigned char *> PyBytes_AS_STRING(request_id)) or None

    def truncate_after(self, index):
        """Remove the ids of the entries after ``index``."""
        cdef int64_t last = clipped(index)
        while self.tail > self.head and last_index_of(self.record(self.tail - 1)) > last:
            self.forget_last()
        if self.ahead is not None:
            self.ahead.truncate_after(index)

    def prune_index(self, last_index):
        """Return the index before the first indexed entry, or ``last_index`` if there is none.

        Far-future ids are ignored, because they are stored in snapshots.

        Returns:
            The highest log index whose entry is no longer needed for deduplication.
        """
        if self.ahead is not None and self.ahead.id_count:
            return index_of(self.ahead.record(self.ahead.head)) - 1
        if self.tail == self.head:
            return last_index
        return index_of(self.record(self.head)) - 1

    cdef void prefetch(self, const unsigned char *request_id) noexcept nogil:
        if self.first_ids.slot_count:
            zr_prefetch(&self.first_ids.slots[key_hash(request_id, False) & (self.first_ids.slot_count - 1)])
        if self.long_runs.used_count:
            zr_prefetch(&self.long_runs.slots[key_hash(request_id, True) & (self.long_runs.slot_count - 1)])

    cdef long long find_c(self, const unsigned char *request_id) noexcept nogil:
        cdef IdRecord *record = self.lookup(&self.first_ids, request_id)
        if record != NULL:
            return index_of(record)
        cdef long long index = self.find_in_long_run(request_id)
        if index == 0 and self.ahead is not None:
            return self.ahead.find_c(request_id)
        return index

    cdef inline long long find_in_long_run(self, const unsigned char *request_id) noexcept nogil:
        cdef IdRecord *record = self.lookup(&self.long_runs, request_id)
        if record == NULL:
            return 0
        cdef int offset = <int> request_id[_PREFIX_SIZE] - <int> record.request_id[_PREFIX_SIZE]
        return index_of(record) + offset if 0 <= offset <= record.extra_count else 0

    cdef int insert_c(self, const unsigned char *request_id, long long index) except -1 nogil:
        cdef uint32_t hash
        cdef uint64_t *slot
        cdef IdRecord *record
        if memcmp(request_id, _NO_ID, _ID_SIZE) == 0:
            return 0
        if self.ahead is not None and self.ahead.find_c(request_id):
            return 0
        reserve_slot(&self.first_ids)
        hash = key_hash(request_id, False)
        slot = self.slot_of(&self.first_ids, request_id, hash)
        if slot[0]:
            return 0
        if self.maybe_extend(request_id, index):
            return 1
        if self.find_in_long_run(request_id):
            return 0
        self.reserve()
        slot[0] = <uint64_t> hash << 32 | tag_of(self.tail)
        self.first_ids.used_count += 1
        record = self.record(self.tail)
        memcpy(record.request_id, request_id, _ID_SIZE)
        record.index_low = <uint32_t> index
        record.index_middle = <unsigned short> (index >> 32)
        record.index_high = <uint8_t> (index >> 48)
        record.extra_count = 0
        self.tail += 1
        self.id_count += 1
        return 1

    cdef inline int maybe_extend(self, const unsigned char *request_id, long long index) except -1 nogil:
        """Add an id to the last run and return 1, if it continues that run and no other long run has its prefix."""
        cdef uint32_t hash
        cdef uint64_t *slot
        if self.tail == self.head:
            return 0
        cdef IdRecord *last = self.record(self.tail - 1)
        if request_id[_PREFIX_SIZE] != last.request_id[_PREFIX_SIZE] + last.extra_count + 1:
            return 0
        if index != last_index_of(last) + 1 or memcmp(request_id, last.request_id, _PREFIX_SIZE):
            return 0
        if last.extra_count == 0:
            reserve_slot(&self.long_runs)
            hash = key_hash(request_id, True)
            slot = self.slot_of(&self.long_runs, request_id, hash)
            if slot[0]:
                return 0
            slot[0] = <uint64_t> hash << 32 | tag_of(self.tail - 1)
            self.long_runs.used_count += 1
        last.extra_count += 1
        self.id_count += 1
        return 1

    # --- records ----------------------------------------------------------------------------------------------------

    cdef IdRecord *record(self, uint64_t sequence) noexcept nogil:
        cdef IdRecord *block = self.directory_entry(sequence // _RECORDS_IN_BLOCK)[0]
        return &block[sequence % _RECORDS_IN_BLOCK]

    cdef IdRecord **directory_entry(self, uint64_t block_number) noexcept nogil:
        """Return the place in the directory that holds the address of a block."""
        return &self.blocks[block_number & (self.directory_size - 1)]

    cdef bint needs_block(self) noexcept nogil:
        """Return whether the block for the next record is missing."""
        cdef uint64_t number = self.tail // _RECORDS_IN_BLOCK
        if self.directory_size == 0 or self.directory_entry(number)[0] == NULL:
            return True
        # If the directory is full, the place for a new block still holds the oldest block.
        cdef bint is_directory_full = number - self.head // _RECORDS_IN_BLOCK >= self.directory_size
        return self.tail % _RECORDS_IN_BLOCK == 0 and is_directory_full

    cdef inline int reserve(self) except -1 nogil:
        """Reserve capacity for one more record."""
        if self.tail - self.head >= TAG_COUNT - 1:
            with gil:
                raise MemoryError()
        if self.needs_block():
            self.add_block()
        return 0

    cdef int add_block(self) except -1 nogil:
        """Add the block that contains `tail`."""
        cdef uint64_t first = self.head // _RECORDS_IN_BLOCK
        cdef uint64_t number = self.tail // _RECORDS_IN_BLOCK
        cdef uint64_t size, old
        cdef IdRecord **blocks
        if number - first >= self.directory_size:
            size = max(2 * self.directory_size, <uint64_t> _DIRECTORY_MIN)
            blocks = <IdRecord **> calloc(size, sizeof(IdRecord *))
            if blocks == NULL:
                with gil:
                    raise MemoryError()
            for old in range(first, number):
                blocks[old & (size - 1)] = self.directory_entry(old)[0]
            free(self.blocks)
            self.blocks = blocks
            self.directory_size = size
        cdef IdRecord *block = <IdRecord *> malloc(_RECORDS_IN_BLOCK * sizeof(IdRecord))
        self.directory_entry(number)[0] = block
        if block == NULL:
            with gil:
                raise MemoryError()
        return 0

    cdef void forget_first(self) noexcept:
        """Remove the first run."""
        cdef uint64_t number = self.head // _RECORDS_IN_BLOCK
        cdef IdRecord *record = self.record(self.head)
        self.remove_slot(&self.first_ids, record.request_id)
        if record.extra_count:
            self.remove_slot(&self.long_runs, record.request_id)
        self.id_count -= 1 + record.extra_count
        self.head += 1
        if self.head % _RECORDS_IN_BLOCK == 0:
            free(self.directory_entry(number)[0])
            self.directory_entry(number)[0] = NULL

    cdef void forget_last(self) noexcept:
        """Remove the last id."""
        cdef uint64_t number = (self.tail - 1) // _RECORDS_IN_BLOCK
        cdef IdRecord *record = self.record(self.tail - 1)
        self.id_count -= 1
        if record.extra_count:
            record.extra_count -= 1
            if record.extra_count == 0:
                self.remove_slot(&self.long_runs, record.request_id)
            return
        self.remove_slot(&self.first_ids, record.request_id)
        self.tail -= 1
        if self.tail % _RECORDS_IN_BLOCK == 0:
            free(self.directory_entry(number)[0])
            self.directory_entry(number)[0] = NULL

    # --- the hash table ---------------------------------------------------------------------------------------------

    cdef uint64_t sequence_of(self, uint32_t tag) noexcept nogil:
        """Return the sequence number of the record with a tag. There are fewer records than tags, so it is unique."""
        cdef uint64_t distance = (<uint64_t> tag - 1 + TAG_COUNT - self.head % TAG_COUNT) % TAG_COUNT
        return self.head + distance

    cdef inline uint64_t *slot_of(self, IdTable *table, const unsigned char *request_id, uint32_t hash) noexcept nogil:
        """Return the slot of an id, or the empty slot where it belongs."""
        cdef uint64_t mask = table.slot_count - 1
        cdef uint64_t position = hash & mask
        cdef uint64_t slot
        cdef IdRecord *record
        while True:
            slot = table.slots[position]
            if slot == 0:
                return &table.slots[position]
            if slot >> 32 == hash:
                record = self.record(self.sequence_of(<uint32_t> slot))
                if memcmp(record.request_id, request_id, _PREFIX_SIZE) == 0:
                    if table.is_by_prefix or record.request_id[_PREFIX_SIZE] == request_id[_PREFIX_SIZE]:
                        return &table.slots[position]
            position = (position + 1) & mask

    cdef inline IdRecord *lookup(self, IdTable *table, const unsigned char *request_id) noexcept nogil:
        """Return the record that a table has for an id, or NULL."""
        if table.used_count == 0:
            return NULL
        cdef uint64_t slot = self.slot_of(table, request_id, key_hash(request_id, table.is_by_prefix))[0]
        return self.record(self.sequence_of(<uint32_t> slot)) if slot else NULL

    cdef inline void remove_slot(self, IdTable *table, const unsigned char *request_id) noexcept:
        """Remove the slot of an indexed id, using backward-shift deletion."""
        cdef uint64_t mask = table.slot_count - 1
        cdef uint64_t hole = self.slot_of(table, request_id, key_hash(request_id, table.is_by_prefix)) - table.slots
        cdef uint64_t position = hole
        cdef uint64_t home
        while True:
            position = (position + 1) & mask
            if table.slots[position] == 0:
                break
            home = (table.slots[position] >> 32) & mask
            # A slot's home is where a search for it begins. Move the slot if the hole is between its home and itself.
            if ((position - home) & mask) >= ((position - hole) & mask):
                table.slots[hole] = table.slots[position]
                hole = position
        table.slots[hole] = 0
        table.used_count -= 1
        # If shrinking fails for lack of memory, the large table stays.
        if table.slot_count > _SLOTS_MIN and 4 * table.used_count < table.slot_count:
            resize(table, table.slot_count // 2)
