# cython: language_level=3
"""Map request ids to log indexes for deduplication. See the pure-Python fallback, storage/_request_index.py.

Each id has a *record*, which holds the id and its log index. The records are in log order, and a hash table of *slots*
points to them. An id begins with a timestamp, by which it expires.

An id takes at most 64 bytes: 20 for its record, plus 8 per slot of a hash table with a load factor of 1/4 to 3/4.
Import it through `zmqraft.storage.request_index`.
"""

import math
import os
import sys
import time

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.number cimport PyNumber_Index
from libc.stdint cimport int64_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcmp, memcpy

from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import shown

cdef extern from *:
    """
    #if defined(__GNUC__)
    #define zr_prefetch(address) __builtin_prefetch(address)
    #else
    #define zr_prefetch(address) ((void) 0)
    #endif
    """
    void zr_prefetch(const void *address) noexcept nogil

cdef enum:
    _ID_SIZE = 12
    # `EntryType.CHECKPOINT`. In an entry, the type is the byte after the request id.
    _CHECKPOINT = 2
    # Size of a `RequestIndex.packed` record: the id, then the little-endian index.
    _RECORD_SIZE = 20
    _RECORDS_IN_BLOCK = 512
    _SLOTS_MIN = 64
    _DIRECTORY_MIN = 8
    # The number of entries between two calls of `forget`, and the number of newest ids whose timestamps it uses. This
    # and the next two values are the same as in the fallback.
    _RECENT_COUNT = 16
    # The most ids that one call of `forget` removes, which bounds the pause.
    _FORGOTTEN_MAX = 65536
    # The seconds for which an id is kept even if there are more than ``count_max`` ids.
    _WINDOW_MIN = 60
    # Prefetch distance, in entries.
    _AHEAD_COUNT = 16

# The number of distinct tags; see `tag_of`.
cdef uint64_t TAG_COUNT = 0xFFFFFFFF
cdef unsigned char[12] _NO_ID = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
cdef object _far = 1 << 62
cdef uint64_t _INDEX_MAX = INTEGER_MAX
cdef bint _IS_LITTLE_ENDIAN = sys.byteorder == "little"

# Clients choose their ids, so the hash is keyed to prevent hash flooding.
cdef uint64_t _SECRET_1 = int.from_bytes(os.urandom(8), "little")
cdef uint64_t _SECRET_2 = int.from_bytes(os.urandom(8), "little")


cdef uint32_t hash_of(const unsigned char *request_id) noexcept nogil:
    cdef uint64_t first, value
    cdef uint32_t last
    memcpy(&first, request_id, 8)
    memcpy(&last, request_id + 8, 4)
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


cdef inline uint64_t packed_index(const unsigned char *record) noexcept:
    """Return the log index in a record from `RequestIndex.packed`."""
    cdef uint64_t index = 0
    cdef int position
    for position in range(8):
        index |= <uint64_t> record[_ID_SIZE + position] << (8 * position)
    return index


cdef inline uint32_t tag_of(uint64_t sequence) noexcept nogil:
    """Return the *tag* of a record: its sequence number, shortened to 32 bits. It is never 0, the empty slot."""
    return <uint32_t> (sequence % TAG_COUNT) + 1


cdef inline int64_t index_of(const IdRecord *record) noexcept nogil:
    return <int64_t> (<uint64_t> record.index_high << 32 | record.index_low)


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
        free(self.slots)

    def __len__(self):
        cdef uint64_t count = self.tail - self.head
        if self.ahead is not None:
            count += len(self.ahead)
        return count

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
            + self.slot_count * sizeof(uint64_t)
        )
        if self.ahead is not None:
            size += self.ahead.memory_size
        return size

    def add(self, EntryBatch batch not None):
        """Index the ids of newly appended entries and expire old ids. A duplicate id keeps its first index."""
        cdef Py_ssize_t position
        cdef const unsigned char *entry
        for position in range(batch.count):
            if position + _AHEAD_COUNT < batch.count:
                self.prefetch(batch.start + (batch.offsets[position + _AHEAD_COUNT] - batch.offsets[0]))
            entry = batch.start + (batch.offsets[position] - batch.offsets[0])
            if entry[_ID_SIZE] != _CHECKPOINT:
                self.insert_c(entry, batch.first_index + position)
            if (batch.first_index + position) % _RECENT_COUNT == 0:
                self.forget()

    cdef Range recent_seconds(self) noexcept:
        """Return the minimum and maximum timestamps of the newest ids. The index must not be empty."""
        cdef uint64_t sequence, seconds
        cdef Range times
        times.earliest = seconds_of(self.record(self.tail - 1).request_id)
        times.latest = times.earliest
        for sequence in range(max(self.head, self.tail - _RECENT_COUNT), self.tail):
            seconds = seconds_of(self.record(sequence).request_id)
            times.earliest = min(times.earliest, seconds)
            times.latest = max(times.latest, seconds)
        return times

    cdef int forget(self) except -1:
        """Remove the oldest ids for as long as they have expired, or are so far in the future that they go to `ahead`.

        An id expires only if it is old relative to both the newest ids and the local clock.
        """
        cdef bint is_expired, is_evicted
        cdef int count
        cdef IdRecord *oldest
        cdef uint64_t seconds
        cdef Range recent
        cdef double now
        if self.ttl == 0 or self.tail - self.head < _RECENT_COUNT:
            return 0
        now = self.clock()
        recent = self.recent_seconds()
        if now < recent.earliest:
            recent.earliest = <uint64_t> max(now, 0.0)
        for count in range(_FORGOTTEN_MAX):
            oldest = self.record(self.head)
            seconds = seconds_of(oldest.request_id)
            is_expired = seconds + self.ttl < recent.earliest
            is_evicted = self.tail - self.head > self.bound and seconds + _WINDOW_MIN < recent.earliest
            if is_expired or is_evicted:
                # At least 1, because 0 means that nothing has expired.
                self.forgotten = max(self.forgotten, seconds, <uint64_t> 1)
            elif seconds > recent.latest + self.ttl:
                if self.ahead is None:
                    self.ahead = RequestIndex()
                self.ahead.insert_c(oldest.request_id, index_of(oldest))
            else:
                return 0
            self.forget_first()
        return 0

    def latest_seconds(self, last_index):
        """Return the latest timestamp among the ids up to ``last_index``, or 0. Far-future ids are ignored."""
        cdef int64_t last = clipped(last_index)
        cdef uint64_t latest = 0
        cdef uint64_t sequence, seconds, end
        if self.tail == self.head:
            return 0
        # Timestamps after `end` are far in the future. Without expiry, no timestamp is.
        end = self.recent_seconds().latest + (self.ttl if self.ttl else TAG_COUNT)
        for sequence in range(self.head, self.tail):
            if index_of(self.record(sequence)) > last:
                break
            seconds = seconds_of(self.record(sequence).request_id)
            if latest < seconds <= end:
                latest = seconds
        return latest

    def packed(self, last_index, after_seconds=-1, first_index=0):
        """Serialize the ids from ``first_index`` to ``last_index`` whose timestamp is after ``after_seconds``.

        Returns:
            20-byte records in log order: the id, then its log index as 8 little-endian bytes.
        """
        cdef int64_t last = clipped(last_index)
        cdef int64_t after = clipped(after_seconds)
        cdef int64_t first = clipped(first_index)
        cdef uint64_t low = self.first_above(first - 1)
        cdef uint64_t high = self.first_above(last)
        cdef uint64_t count = 0
        cdef uint64_t sequence, index
        cdef bytes packed
        cdef unsigned char *out
        cdef int position
        for sequence in range(low, high):
            if <int64_t> seconds_of(self.record(sequence).request_id) > after:
                count += 1
        packed = PyBytes_FromStringAndSize(NULL, count * _RECORD_SIZE)
        out = <unsigned char *> PyBytes_AS_STRING(packed)
        for sequence in range(low, high):
            if <int64_t> seconds_of(self.record(sequence).request_id) <= after:
                continue
            # On a little-endian machine, an IdRecord already has the packed layout.
            memcpy(out, self.record(sequence), _RECORD_SIZE)
            if not _IS_LITTLE_ENDIAN:
                index = <uint64_t> index_of(self.record(sequence))
                for position in range(8):
                    out[_ID_SIZE + position] = <unsigned char> ((index >> (8 * position)) & 0xFF)
            out += _RECORD_SIZE
        if self.ahead is None:
            return packed
        # The ids in `ahead` were moved there from the head, so they come first in the log.
        return self.ahead.packed(last_index, after_seconds, first_index) + packed

    cdef uint64_t first_above(self, int64_t index) noexcept:
        """Return the sequence number of the first record whose entry is above ``index``."""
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
            index = packed_index(data + start)
            if not last < index <= _INDEX_MAX:
                raise ValueError(f"the request id of entry {index} does not follow that of entry {last}")
            last = index
        for start in range(0, size, _RECORD_SIZE):
            index = packed_index(data + start)
            if <int64_t> index > until:
                return
            self.insert_c(data + start, index)

    cdef uint64_t last_index(self) noexcept:
        """Return the log index of the last indexed id, or 0."""
        if self.tail > self.head:
            return <uint64_t> index_of(self.record(self.tail - 1))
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
        while self.tail > self.head and index_of(self.record(self.tail - 1)) > last:
            self.forget_last()
        if self.ahead is not None:
            self.ahead.truncate_after(index)

    def prune_index(self, last_index):
        """Return the index before the first indexed entry, or ``last_index`` if there is none.

        Far-future ids are ignored, because they are stored in snapshots.

        Returns:
            The highest log index whose entry is no longer needed for deduplication.
        """
        if self.tail == self.head:
            return last_index
        return index_of(self.record(self.head)) - 1

    cdef void prefetch(self, const unsigned char *request_id) noexcept nogil:
        if self.slot_count:
            zr_prefetch(&self.slots[hash_of(request_id) & (self.slot_count - 1)])

    cdef long long find_c(self, const unsigned char *request_id) noexcept nogil:
        cdef uint64_t *slot
        if self.slot_count:
            slot = self.slot_of(request_id, hash_of(request_id))
            if slot[0]:
                return index_of(self.record(self.sequence_of(<uint32_t> slot[0])))
        if self.ahead is not None:
            return self.ahead.find_c(request_id)
        return 0

    cdef int insert_c(self, const unsigned char *request_id, long long index) except -1 nogil:
        cdef uint32_t hash
        cdef uint64_t *slot
        cdef IdRecord *record
        if memcmp(request_id, _NO_ID, _ID_SIZE) == 0:
            return 0
        if self.ahead is not None and self.ahead.find_c(request_id):
            return 0
        self.reserve()
        hash = hash_of(request_id)
        slot = self.slot_of(request_id, hash)
        if slot[0]:
            return 0
        slot[0] = <uint64_t> hash << 32 | tag_of(self.tail)
        record = self.record(self.tail)
        memcpy(record.request_id, request_id, _ID_SIZE)
        record.index_low = <uint32_t> index
        record.index_high = <uint32_t> (<uint64_t> index >> 32)
        self.tail += 1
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

    cdef int reserve(self) except -1 nogil:
        """Reserve capacity for one more record and its slot."""
        if self.tail - self.head >= TAG_COUNT - 1:
            with gil:
                raise MemoryError()
        # Keep the load factor of the hash table at 3/4 or less.
        if 4 * (self.tail - self.head + 1) > 3 * self.slot_count:
            if self.resize(max(2 * self.slot_count, <uint64_t> _SLOTS_MIN)) < 0:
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
        cdef uint64_t number = self.head // _RECORDS_IN_BLOCK
        self.remove_slot(self.record(self.head).request_id)
        self.head += 1
        if self.head % _RECORDS_IN_BLOCK == 0:
            free(self.directory_entry(number)[0])
            self.directory_entry(number)[0] = NULL

    cdef void forget_last(self) noexcept:
        cdef uint64_t number = (self.tail - 1) // _RECORDS_IN_BLOCK
        self.remove_slot(self.record(self.tail - 1).request_id)
        self.tail -= 1
        if self.tail % _RECORDS_IN_BLOCK == 0:
            free(self.directory_entry(number)[0])
            self.directory_entry(number)[0] = NULL

    # --- the hash table ---------------------------------------------------------------------------------------------

    cdef uint64_t sequence_of(self, uint32_t tag) noexcept nogil:
        """Return the sequence number of the record with a tag. There are fewer records than tags, so it is unique."""
        cdef uint64_t distance = (<uint64_t> tag - 1 + TAG_COUNT - self.head % TAG_COUNT) % TAG_COUNT
        return self.head + distance

    cdef uint64_t *slot_of(self, const unsigned char *request_id, uint32_t hash) noexcept nogil:
        """Return the slot of an id, or the empty slot where it belongs."""
        cdef uint64_t mask = self.slot_count - 1
        cdef uint64_t position = hash & mask
        cdef uint64_t slot
        cdef IdRecord *record
        while True:
            slot = self.slots[position]
            if slot == 0:
                return &self.slots[position]
            if slot >> 32 == hash:
                record = self.record(self.sequence_of(<uint32_t> slot))
                if memcmp(record.request_id, request_id, _ID_SIZE) == 0:
                    return &self.slots[position]
            position = (position + 1) & mask

    cdef int resize(self, uint64_t slot_count) noexcept nogil:
        """Move the slots to a table of another size, and return 0. Without memory, change nothing and return -1."""
        cdef uint64_t mask = slot_count - 1
        cdef uint64_t position, old
        cdef uint64_t *slots = <uint64_t *> calloc(slot_count, sizeof(uint64_t))
        if slots == NULL:
            return -1
        for old in range(self.slot_count):
            if self.slots[old]:
                position = (self.slots[old] >> 32) & mask
                while slots[position]:
                    position = (position + 1) & mask
                slots[position] = self.slots[old]
        free(self.slots)
        self.slots = slots
        self.slot_count = slot_count
        return 0

    cdef void remove_slot(self, const unsigned char *request_id) noexcept:
        """Remove the slot of an indexed id, using backward-shift deletion."""
        cdef uint64_t mask = self.slot_count - 1
        cdef uint64_t hole = self.slot_of(request_id, hash_of(request_id)) - self.slots
        cdef uint64_t position = hole
        cdef uint64_t home
        while True:
            position = (position + 1) & mask
            if self.slots[position] == 0:
                break
            home = (self.slots[position] >> 32) & mask
            # A slot's home is where a search for it begins. Move the slot if the hole is between its home and itself.
            if ((position - home) & mask) >= ((position - hole) & mask):
                self.slots[hole] = self.slots[position]
                hole = position
        self.slots[hole] = 0
        # Shrink the table if it is less than a quarter full. The caller has not removed the record yet, hence the - 1.
        # If shrinking fails for lack of memory, the large table stays.
        if self.slot_count > _SLOTS_MIN and 4 * (self.tail - self.head - 1) < self.slot_count:
            self.resize(self.slot_count // 2)
