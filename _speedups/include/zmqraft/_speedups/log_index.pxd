# The memory layout of entry batches, and functions for other compiled modules.

from libc.stdint cimport uint64_t

from zmqraft._speedups.frames cimport ENTRY_HEADER_SIZE, ENTRY_TERM_OFFSET, ENTRY_TYPE_MAX, ENTRY_TYPE_OFFSET

# The result of validating an entry.
cdef enum EntryFault:
    ENTRY_GOOD = 0
    ENTRY_TOO_SHORT = 1
    ENTRY_BAD_TYPE = 2
    ENTRY_BAD_TERM = 3
    ENTRY_TERM_GOES_BACK = 4

cdef inline uint64_t entry_term(const unsigned char *entry) noexcept nogil:
    """Return the 7-byte term in the header of an entry.

    This also reads the type byte before the term and shifts it out, so that compilers emit a single load of 8 bytes.
    """
    return (
        <uint64_t> entry[12] | <uint64_t> entry[13] << 8 | <uint64_t> entry[14] << 16 | <uint64_t> entry[15] << 24
        | <uint64_t> entry[16] << 32 | <uint64_t> entry[17] << 40 | <uint64_t> entry[18] << 48
        | <uint64_t> entry[19] << 56
    ) >> 8

# Checks a single entry of that size, so it never returns ENTRY_TERM_GOES_BACK.
cdef EntryFault entry_fault(const unsigned char *entry, Py_ssize_t size) noexcept nogil

# Immutable. Entry k has the bytes from start + (offsets[k] - offsets[0]) to start + (offsets[k + 1] - offsets[0]).
cdef class EntryBatch:
    cdef readonly long long first_index
    cdef Py_ssize_t count
    cdef const unsigned char *start
    cdef const uint64_t *offsets  # count + 1 offsets, increasing
    cdef object owner  # keeps `start` and `offsets` alive
    cdef tuple scanned  # None until `scan`

    cdef tuple scan(self)
    # Returns `count` entries from a position on. They must exist.
    cdef EntryBatch part(self, Py_ssize_t position, Py_ssize_t count)

cdef inline Py_ssize_t batch_size(EntryBatch batch) noexcept:
    """Return the total size of all entries in bytes."""
    return <Py_ssize_t> (batch.offsets[batch.count] - batch.offsets[0])

# Returns a batch that points into the memory of `owner`, without copying. It does not check its arguments.
cdef EntryBatch new_batch(
    long long first_index, const unsigned char *start, const uint64_t *offsets, Py_ssize_t count, object owner
)

# Returns a batch with its own copy of `count` entries, which are laid out as in an EntryBatch.
cdef EntryBatch copy_batch(long long first_index, const unsigned char *start, const uint64_t *offsets, Py_ssize_t count)

cdef class BatchBuilder:
    cdef unsigned char *data
    cdef Py_ssize_t data_capacity
    cdef uint64_t *offsets  # NULL, or offsets_capacity (> count) offsets; the first is 0
    cdef Py_ssize_t offsets_capacity
    cdef Py_ssize_t count
    cdef uint64_t last_term

    cdef str term_goes_back(self, term)

    # Returns the total size of the entries so far, in bytes.
    cdef Py_ssize_t used(self) noexcept nogil
    # Reserves space for an entry of that size, and returns where to write it. The entry counts after `commit`. Raises
    # MemoryError.
    cdef unsigned char *reserve(self, Py_ssize_t size) except NULL nogil
    cdef void commit(self, Py_ssize_t size, uint64_t term) noexcept nogil
    # Adds an entry. If it is invalid, raises LocalProtocolError and adds nothing. `request_id` has 12 bytes.
    cdef int add(
        self, const unsigned char *request_id, unsigned char type, uint64_t term, const unsigned char *data,
        Py_ssize_t size
    ) except -1 nogil
    # Adds an entry, or returns its EntryFault. Raises MemoryError.
    cdef int add_frame(self, const unsigned char *frame, Py_ssize_t size) except -1 nogil
    # Adds `count` valid entries, which are laid out as in an EntryBatch. Raises MemoryError.
    cdef int extend(self, const unsigned char *start, const uint64_t *offsets, Py_ssize_t count) except -1 nogil
    # Returns the batch, like `finish`. `first_index` must be from 0 to INTEGER_MAX + 1.
    cdef EntryBatch take(self, long long first_index)
