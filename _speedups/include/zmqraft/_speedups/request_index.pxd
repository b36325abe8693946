# The memory layout of the request-id index: records in the order of their entries, and a hash table to find them.

from libc.stdint cimport int64_t, uint32_t, uint64_t

from zmqraft._speedups.log_index cimport EntryBatch

# 20 bytes. The index is stored in two halves, so that no memory is lost to alignment.
cdef struct Record:
    unsigned char request_id[12]
    uint32_t index_low
    uint32_t index_high

# Times in ids, in seconds since the epoch.
cdef struct Range:
    uint64_t earliest
    uint64_t latest

cdef class RequestIndex:
    # Records have sequence numbers from head up to, but not including, tail. They are stored in blocks of
    # _RECORDS_IN_BLOCK. Block number b is blocks[b & (directory_size - 1)], for each b from the block of head to the
    # block of tail.
    cdef Record **blocks
    cdef uint64_t directory_size, head, tail
    # Open addressing with linear probing. A slot is 0, or the hash of an id (high half) and the tag of its record (low
    # half).
    cdef uint64_t *slots
    cdef uint64_t slot_count  # 0 or a power of two
    cdef readonly object ttl_ms, count_max
    cdef public object clock
    cdef uint64_t ttl  # in seconds, rounded up; 0: nothing is forgotten
    cdef uint64_t bound  # with more records than this, ids are forgotten early
    cdef uint64_t forgotten
    # Ids from far in the future, as in the pure twin, or None.
    cdef RequestIndex ahead

    # Begins to load the slot of an id (12 bytes) into the processor's cache. A large table does not fit there, and
    # waiting for each slot would take most of the time.
    cdef void prefetch(self, const unsigned char *request_id) noexcept
    # Returns the index of the first entry with this id (12 bytes), or 0.
    cdef long long find_c(self, const unsigned char *request_id) noexcept
    # Remembers an id. Its index must be above all others. Returns 1, or 0 if the id is known or all zero. Raises
    # MemoryError.
    cdef int insert_c(self, const unsigned char *request_id, long long index) except -1

    cdef Range recent_seconds(self) noexcept
    cdef int forget(self) except -1
    cdef uint64_t last_index(self) noexcept
    cdef uint64_t first_above(self, int64_t index) noexcept
    cdef Record *record(self, uint64_t sequence) noexcept
    cdef uint64_t sequence_of(self, uint32_t tag) noexcept
    cdef uint64_t *slot_of(self, const unsigned char *request_id, uint32_t hash) noexcept
    cdef int reserve(self) except -1
    cdef int resize(self, uint64_t slot_count) noexcept
    cdef int add_block(self) except -1
    cdef void remove_slot(self, const unsigned char *request_id) noexcept
    cdef void forget_first(self) noexcept
    cdef void forget_last(self) noexcept
