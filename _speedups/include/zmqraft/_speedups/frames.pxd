# The layout of log entries, the kinds of frames (docs/protocol.md, "Frames"), and functions for other compiled modules.

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from libc.stdint cimport int64_t, uint8_t, uint64_t
from libc.string cimport memcmp

cdef enum:
    REQUEST_ID_SIZE = 12
    ENTRY_TYPE_OFFSET = 12
    ENTRY_TERM_OFFSET = 13
    ENTRY_TERM_SIZE = 7
    ENTRY_HEADER_SIZE = 20
    ENTRY_TYPE_MAX = 2
    UINT_SIZE_MAX = 8

# The value of each kind is the ASCII code of its letter in `MessageCodec.kinds`.
cdef enum FrameKind:
    KIND_BYTES = 98  # b
    KIND_ENTRY = 101  # e
    KIND_JSON = 106  # j
    KIND_NUINT = 110  # n
    KIND_REQUEST_ID = 114  # r
    KIND_STRING = 115  # s
    KIND_BOOL = 116  # t
    KIND_UINT = 117  # u

# Returns whether a value is bytes, a bytearray, or a contiguous memoryview of bytes.
cdef bint is_frame(object value)

# These read and write a little-endian integer of at most 8 bytes.
cdef uint64_t load_uint(const uint8_t *source, Py_ssize_t size) noexcept nogil
cdef void store_uint(uint8_t *target, uint64_t value, Py_ssize_t size) noexcept nogil

# A borrowed range of bytes, such as a frame. It is valid only while the owner of the bytes keeps them alive.
cdef struct Span:
    const uint8_t *start
    Py_ssize_t size

cdef inline Span span_of(bytes data) except *:
    if data is None:
        raise TypeError("expected bytes, not None")
    return Span(<uint8_t *> PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))

cdef inline bytes bytes_of(Span span):
    return PyBytes_FromStringAndSize(<const char *> span.start, span.size)

cdef inline bint is_equal(Span first, Span second) noexcept nogil:
    return first.size == second.size and (first.size == 0 or memcmp(first.start, second.start, first.size) == 0)

cdef inline bint is_secret(Span secret, Span given) noexcept nogil:
    """Compare a received secret with the expected one in constant time."""
    cdef uint8_t difference = 0
    cdef Py_ssize_t position
    if given.size != secret.size:
        return False
    for position in range(secret.size):
        difference |= secret.start[position] ^ given.start[position]
    return difference == 0

cdef inline Py_ssize_t table_item(Span table, Py_ssize_t position) noexcept nogil:
    """Return an item of a table of 4-byte little-endian integers, such as the end offsets of packed entries."""
    cdef const uint8_t *item = table.start + 4 * position
    return item[0] | <Py_ssize_t> item[1] << 8 | <Py_ssize_t> item[2] << 16 | <Py_ssize_t> item[3] << 24

# Raises RemoteProtocolError unless `header` is the header of a valid log entry of that size.
cdef int check_header(const uint8_t *header, Py_ssize_t size) except -1

cdef class MessageCodec:
    cdef str name
    cdef tuple fields
    cdef bytes kinds
    cdef Py_ssize_t count, required
    cdef bint repeated
    cdef bytes first

    cdef Py_ssize_t present(self, values) except -1
    cdef list encode_fields(self, values, Py_ssize_t count, repeated_values)
