# cython: language_level=3
"""Finds the log entry that holds a request id. The compiled twin of storage/_request_index.py, which explains it.

An id costs at most 64 bytes: 20 for its record, and 8 for each slot of a hash table that is 1/4 to 3/4 full. Import
either twin through `zmqraft.storage.request_index`.
"""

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
    _CHECKPOINT = 2
    # The size of each record that `RequestIndex.packed` returns: the id, then the index, least significant byte first.
    _RECORD_SIZE = 20
    _RECORDS_IN_BLOCK = 512
    _SLOTS_MIN = 64
    _DIRECTORY_MIN = 8
    # As in the pure twin.
    _RECENT_COUNT = 16
    _FORGOTTEN_MAX = 65536
    _WINDOW_MIN = 60
    # How many entries ahead slots are fetched into the cache.
    _AHEAD_COUNT = 16

cdef uint64_t TAG_COUNT = 0xFFFFFFFF
cdef unsigned char[12] _NO_ID = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]
cdef object _far = 1 << 62
cdef uint64_t _INDEX_MAX = INTEGER_MAX
cdef bint _IS_LITTLE_ENDIAN = sys.byteorder == "little"

# Clients choose their ids. Without a secret in the hash, a client could choose ids that all collide.
cdef uint64_t _SECRET_1 = int.from_bytes(os.urandom(8), "little")
cdef uint64_t _SECRET_2 = int.from_bytes(os.urandom(8), "little")


cdef inline uint32_t hash_of(const unsigned char *request_id) noexcept:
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
    return (
        <uint64_t> request_id[0] << 24 | <uint64_t> request_id[1] << 16 | <uint64_t> request_id[2] << 8 | request_id[3]
    )


cdef inline uint64_t packed_index(const unsigned char *record) noexcept:
    cdef uint64_t index = 0
    cdef int position
    for position in range(8):
        index |= <uint64_t> record[_ID_SIZE + position] << (8 * position)
    return index


cdef inline uint32_t tag_of(uint64_t sequence) noexcept:
    """Return the tag of a record, which is never 0."""
    return <uint32_t> (sequence % TAG_COUNT) + 1


cdef inline int64_t index_of(const Record *record) noexcept:
    return <int64_t> (<uint64_t> record.index_high << 32 | record.index_low)


cdef int64_t clipped(number) except? -1:
    """Cut an int to the range from -2**62 to 2**62, which no time or index comes near."""
    number = PyNumber_Index(number)
    return max(-_far, min(number, _far))


cdef checked_limit(limit, str name):
    if limit is not None and (not isinstance(limit, int) or isinstance(limit, bool) or limit < 1):
        raise ValueError(f"{name} must be 1 or more, or None, not {shown(limit)}")
    return limit


@cython.final
cdef class RequestIndex:
    """Maps request ids (12 bytes) to log indexes, for STATE and CONFIG entries whose id is not all zeros.

    An id is forgotten when entries are added whose ids are ``ttl_ms`` younger, and earlier if there are more than
    ``count_max`` ids. If ``ttl_ms`` is None, ids are never forgotten. Times ahead of ``clock``, which returns seconds
    since the epoch, do not age other ids.
    """

    def __cinit__(self):
        # Not 0, so that the tags wrap around early, in every test, and not only after 2**32 ids.
        self.head = self.tail = TAG_COUNT - 700

    def __init__(self, ttl_ms=None, count_max=None, clock=None):
        self.clock = clock or time.time
        self.ttl_ms = checked_limit(ttl_ms, "the time to live of request ids")
        self.count_max = checked_limit(count_max, "the number of request ids")
        # Both are cut to a value that no time and no number of ids comes near.
        self.ttl = 0 if ttl_ms is None else min(-(-ttl_ms // 1000), TAG_COUNT)
        self.bound = TAG_COUNT if count_max is None else min(count_max, TAG_COUNT)

    def __dealloc__(self):
        cdef uint64_t number
        for number in range(self.directory_size):
            free(self.blocks[number])
        free(self.blocks)
        free(self.slots)

    def __len__(self):
        return self.tail - self.head + (0 if self.ahead is None else len(self.ahead))

    @property
    def forgotten_until(self):
        """The latest time in an id that may have been forgotten, in seconds since the epoch; 0 if none was.

        It never goes back.
        """
        return self.forgotten

    @property
    def newest_seconds(self):
        """The time in the id of the last remembered entry, in seconds since the epoch, or None if there is no entry."""
        if self.tail > self.head:
            return seconds_of(self.record(self.tail - 1).request_id)
        return None if self.ahead is None else self.ahead.newest_seconds

    @property
    def memory_size(self):
        """The memory in use, in bytes. The pure twin estimates it."""
        cdef uint64_t blocks = (self.tail + _RECORDS_IN_BLOCK - 1) // _RECORDS_IN_BLOCK - self.head // _RECORDS_IN_BLOCK
        return (
            blocks * _RECORDS_IN_BLOCK * sizeof(Record)
            + self.directory_size * sizeof(Record *)
            + self.slot_count * sizeof(uint64_t)
            + (0 if self.ahead is None else self.ahead.memory_size)
        )

    def add(self, EntryBatch batch not None):
        """Remember the ids of the next entries, and forget old ids. An id that is known keeps its index."""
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
        """Return the earliest and the latest time in the newest ids. There must be at least one id."""
        cdef uint64_t sequence, seconds
        cdef Range times
        times.earliest = times.latest = seconds_of(self.record(self.tail - 1).request_id)
        for sequence in range(max(self.head, self.tail - _RECENT_COUNT), self.tail):
            seconds = seconds_of(self.record(sequence).request_id)
            times.earliest = min(times.earliest, seconds)
            times.latest = max(times.latest, seconds)
        return times

    cdef int forget(self) except -1:
        """Forget old ids."""
        cdef int count
        cdef Record *oldest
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
            if seconds + self.ttl < recent.earliest or (
                self.tail - self.head > self.bound and seconds + _WINDOW_MIN < recent.earliest
            ):
                # Not 0, which means that none was forgotten.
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
        """Return the latest time in the ids of the entries up to ``last_index``, or 0 if there is none.

        Ids from far in the future do not count.
        """
        cdef int64_t last = clipped(last_index)
        cdef uint64_t sequence, seconds, end, latest = 0
        if self.tail == self.head:
            return 0
        end = self.recent_seconds().latest + (self.ttl if self.ttl else TAG_COUNT)
        for sequence in range(self.head, self.tail):
            if index_of(self.record(sequence)) > last:
                break
            seconds = seconds_of(self.record(sequence).request_id)
            if latest < seconds <= end:
                latest = seconds
        return latest

    def packed(self, last_index, after_seconds=-1, first_index=0):
        """Return the ids of the entries from ``first_index`` to ``last_index`` whose time is after ``after_seconds``.

        The oldest comes first. Each id has its 12 bytes and the index of its entry as 8 bytes, least significant byte
        first.
        """
        cdef int64_t last = clipped(last_index), after = clipped(after_seconds), first = clipped(first_index)
        cdef uint64_t low = self.first_above(first - 1), high = self.first_above(last), sequence, index, count = 0
        cdef bytes packed
        cdef unsigned char *out
        cdef int position
        for sequence in range(low, high):
            count += <int64_t> seconds_of(self.record(sequence).request_id) > after
        packed = PyBytes_FromStringAndSize(NULL, count * _RECORD_SIZE)
        out = <unsigned char *> PyBytes_AS_STRING(packed)
        for sequence in range(low, high):
            if <int64_t> seconds_of(self.record(sequence).request_id) <= after:
                continue
            # The index is stored in two halves. On a big-endian machine, it has to be written byte by byte.
            memcpy(out, self.record(sequence), _RECORD_SIZE)
            if not _IS_LITTLE_ENDIAN:
                index = <uint64_t> index_of(self.record(sequence))
                for position in range(8):
                    out[_ID_SIZE + position] = <unsigned char> (index >> (8 * position) & 0xFF)
            out += _RECORD_SIZE
        return packed if self.ahead is None else self.ahead.packed(last_index, after_seconds, first_index) + packed

    cdef uint64_t first_above(self, int64_t index) noexcept:
        """Return the sequence number of the first record whose entry is above ``index``."""
        cdef uint64_t low = self.head, high = self.tail, middle
        while low < high:
            middle = low + (high - low) // 2
            if index_of(self.record(middle)) > index:
                high = middle
            else:
                low = middle + 1
        return low

    def add_packed(self, records, last_index):
        """Remember ids from `packed`, up to ``last_index``. Their entries must follow the known ones. Forgets no ids.

        Raises ValueError, and adds nothing, if ``records`` is malformed.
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
        """Return the index of the last entry whose id is remembered, or 0."""
        if self.tail > self.head:
            return <uint64_t> index_of(self.record(self.tail - 1))
        return 0 if self.ahead is None else self.ahead.last_index()

    def refuse_until(self, seconds):
        """Raise `forgotten_until` to at least ``seconds``, because ids up to that time were forgotten elsewhere."""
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
        """Remove the ids of the entries above ``index``."""
        cdef int64_t last = clipped(index)
        while self.tail > self.head and index_of(self.record(self.tail - 1)) > last:
            self.forget_last()
        if self.ahead is not None:
            self.ahead.truncate_after(index)

    def prune_index(self, last_index):
        """Return the index just below the first remembered entry, or ``last_index`` if there is none.

        Ids from far in the future do not count, because snapshots carry them.
        """
        return last_index if self.tail == self.head else index_of(self.record(self.head)) - 1

    cdef void prefetch(self, const unsigned char *request_id) noexcept:
        if self.slot_count:
            zr_prefetch(&self.slots[hash_of(request_id) & (self.slot_count - 1)])

    cdef long long find_c(self, const unsigned char *request_id) noexcept:
        cdef uint64_t *slot
        if self.slot_count:
            slot = self.slot_of(request_id, hash_of(request_id))
            if slot[0]:
                return index_of(self.record(self.sequence_of(<uint32_t> slot[0])))
        return 0 if self.ahead is None else self.ahead.find_c(request_id)

    cdef int insert_c(self, const unsigned char *request_id, long long index) except -1:
        cdef uint32_t hash
        cdef uint64_t *slot
        cdef Record *record
        if memcmp(request_id, _NO_ID, _ID_SIZE) == 0 or (
            self.ahead is not None and self.ahead.find_c(request_id)
        ):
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

    cdef Record *record(self, uint64_t sequence) noexcept:
        cdef uint64_t number = sequence // _RECORDS_IN_BLOCK
        return &self.blocks[number & (self.directory_size - 1)][sequence % _RECORDS_IN_BLOCK]

    cdef int reserve(self) except -1:
        """Make room for one more record and its slot."""
        if self.tail - self.head >= TAG_COUNT - 1:
            raise MemoryError()
        if 4 * (self.tail - self.head + 1) > 3 * self.slot_count:
            if self.resize(max(2 * self.slot_count, <uint64_t> _SLOTS_MIN)) < 0:
                raise MemoryError()
        if self.directory_size == 0 or self.blocks[
            (self.tail // _RECORDS_IN_BLOCK) & (self.directory_size - 1)
        ] == NULL or (
            self.tail % _RECORDS_IN_BLOCK == 0
            and self.tail // _RECORDS_IN_BLOCK - self.head // _RECORDS_IN_BLOCK >= self.directory_size
        ):
            self.add_block()
        return 0

    cdef int add_block(self) except -1:
        """Add the block that contains `tail`."""
        cdef uint64_t first = self.head // _RECORDS_IN_BLOCK, number = self.tail // _RECORDS_IN_BLOCK
        cdef uint64_t size, old
        cdef Record **blocks
        if number - first >= self.directory_size:
            size = max(2 * self.directory_size, <uint64_t> _DIRECTORY_MIN)
            blocks = <Record **> calloc(size, sizeof(Record *))
            if blocks == NULL:
                raise MemoryError()
            for old in range(first, number):
                blocks[old & (size - 1)] = self.blocks[old & (self.directory_size - 1)]
            free(self.blocks)
            self.blocks = blocks
            self.directory_size = size
        self.blocks[number & (self.directory_size - 1)] = <Record *> malloc(
            _RECORDS_IN_BLOCK * sizeof(Record)
        )
        if self.blocks[number & (self.directory_size - 1)] == NULL:
            raise MemoryError()
        return 0

    cdef void forget_first(self) noexcept:
        cdef uint64_t number = self.head // _RECORDS_IN_BLOCK
        self.remove_slot(self.record(self.head).request_id)
        self.head += 1
        if self.head % _RECORDS_IN_BLOCK == 0:
            free(self.blocks[number & (self.directory_size - 1)])
            self.blocks[number & (self.directory_size - 1)] = NULL

    cdef void forget_last(self) noexcept:
        cdef uint64_t number = (self.tail - 1) // _RECORDS_IN_BLOCK
        self.remove_slot(self.record(self.tail - 1).request_id)
        self.tail -= 1
        if self.tail % _RECORDS_IN_BLOCK == 0:
            free(self.blocks[number & (self.directory_size - 1)])
            self.blocks[number & (self.directory_size - 1)] = NULL

    # --- the hash table ---------------------------------------------------------------------------------------------

    cdef uint64_t sequence_of(self, uint32_t tag) noexcept:
        """Return the sequence number of the record with a tag. There are fewer records than tags, so it is unique."""
        cdef uint64_t ahead = (<uint64_t> tag - 1 + TAG_COUNT - self.head % TAG_COUNT) % TAG_COUNT
        return self.head + ahead

    cdef uint64_t *slot_of(self, const unsigned char *request_id, uint32_t hash) noexcept:
        """Return the slot of an id, or the empty slot where it belongs."""
        cdef uint64_t mask = self.slot_count - 1, position = hash & mask, slot
        while True:
            slot = self.slots[position]
            if slot == 0 or (
                slot >> 32 == hash
                and memcmp(self.record(self.sequence_of(<uint32_t> slot)).request_id, request_id, _ID_SIZE) == 0
            ):
                return &self.slots[position]
            position = (position + 1) & mask

    cdef int resize(self, uint64_t slot_count) noexcept:
        """Return 0, or -1 without any change if there is not enough memory."""
        cdef uint64_t mask = slot_count - 1, position, old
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
        """Remove the slot of a known id, and move back the slots that it had displaced."""
        cdef uint64_t mask = self.slot_count - 1
        cdef uint64_t hole = self.slot_of(request_id, hash_of(request_id)) - self.slots
        cdef uint64_t position = hole, home
        while True:
            position = (position + 1) & mask
            if self.slots[position] == 0:
                break
            home = (self.slots[position] >> 32) & mask
            # Whether the hole is between the slot's home and its present place.
            if ((position - home) & mask) >= ((position - hole) & mask):
                self.slots[hole] = self.slots[position]
                hole = position
        self.slots[hole] = 0
        # The record still exists here, so one less remains. Without memory for a smaller table, the large one stays.
        if self.slot_count > _SLOTS_MIN and 4 * (self.tail - self.head - 1) < self.slot_count:
            self.resize(self.slot_count // 2)
