# The memory layout of the `Inbox`, and the methods with which lanes fill it and the commit loop reads it.

cimport cython
from cpython.pythread cimport PyThread_type_lock
from libc.stdint cimport int64_t, uint64_t

from zmqraft._speedups.frames cimport Span
from zmqraft._speedups.queues cimport Frames, Wakeup

cdef struct Letter:
    Letter *next
    Frames *message

@cython.final
cdef class Inbox:
    cdef Wakeup _peer
    cdef uint64_t _client_id
    # Protects the attributes below. It is never held while Python code, such as a signal handler, can run.
    cdef PyThread_type_lock _lock
    cdef Letter *_first
    cdef Letter *_last
    # Messages are numbered from 1, so these are also the numbers of the last ones that were added and taken.
    cdef int64_t _added_count, _taken_count
    cdef bint _is_closed

    # Adds a copy of an Updates message with this id and these two frames, and wakes the peer's thread. Returns the
    # number of the message, or 0 if the inbox is closed.
    cdef int64_t add(self, Span message_id, Span secret, Span table, Span entries) except -1
    cdef bint is_closed(self) noexcept
    cdef bint is_empty(self) noexcept
    cdef bint is_taken(self, int64_t number) noexcept
    # Returns False if the leader has certainly not appended the message with this number, and never will.
    cdef bint may_be_taken(self, int64_t number) noexcept

    # Only for the peer's thread. `peek` returns the oldest message, or NULL. `pop` counts it as taken, and frees it.
    cdef Frames *peek(self) noexcept nogil
    cdef void pop(self) noexcept nogil
