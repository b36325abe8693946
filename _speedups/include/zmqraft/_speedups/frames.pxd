# The layout of log entries, the kinds of frames (docs/protocol.md, "Frames"), and functions for other compiled modules.

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport int64_t, uint8_t, uint64_t

cdef enum:
    REQUEST_ID_SIZE = 12
    ENTRY_TYPE_OFFSET = 12
    ENTRY_TERM_OFFSET = 13
    ENTRY_TERM_SIZE = 7
    ENTRY_HEADER_SIZE = 20
    ENTRY_TYPE_MAX = 2
    UINT_SIZE_MAX = 8

cdef enum Kind:
    KIND_BYTES = 98  # b
    KIND_ENTRY = 101  # e
    KIND_JSON = 106  # j
    KIND_NUINT = 110  # n
    KIND_REQUEST_ID = 114  # r
    KIND_STRING = 115  # s
    KIND_BOOL = 116  # t
    KIND_UINT = 117  # u

# Integers of at most 8 bytes, least significant byte first.
cdef uint64_t load_uint(const uint8_t *source, Py_ssize_t size) noexcept nogil
cdef void store_uint(uint8_t *target, uint64_t value, Py_ssize_t size) noexcept nogil

cdef inline bint is_secret(bytes secret, const uint8_t *given, Py_ssize_t size) noexcept:
    """Compare a received secret with the expected one in constant time."""
    cdef const uint8_t *own = <uint8_t *> PyBytes_AS_STRING(secret)
    cdef uint8_t difference = 0
    cdef Py_ssize_t position
    if size != PyBytes_GET_SIZE(secret):
        return False
    for position in range(size):
        difference |= own[position] ^ given[position]
    return difference == 0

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
