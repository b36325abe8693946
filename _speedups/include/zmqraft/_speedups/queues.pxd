# The memory layout of the queues between a peer's threads, and the side of them that needs no GIL.

cimport cython
from cpython.object cimport PyObject
from cpython.pythread cimport PyThread_type_lock
from libc.stdint cimport int64_t, uint64_t

from zmqraft._speedups.frames cimport Span

# Copies of several frames, in one allocation.
cdef struct Frames:
    Py_ssize_t count
    Span *spans

# Release the result with `free`. Raises MemoryError.
cdef Frames *copy_frames(const Span *spans, Py_ssize_t count) except NULL nogil
# The same for a list of bytes.
cdef Frames *frames_of(list items) except NULL

@cython.final
cdef class Wakeup:
    # The guard protects the other fields. The bell is held while the flag is not set.
    cdef PyThread_type_lock _guard, _bell
    cdef bint _is_set
    cdef int _reader, _writer
    cdef object _callback

    cdef int notify(self) except -1 nogil
    cdef void reset(self) noexcept nogil

# Either a Python object, or entries as two frames: the offsets and the data of an EntryBatch.
cdef struct ApplyJob:
    ApplyJob *next
    PyObject *item
    Frames *entries
    int64_t first_index
    bint is_batch
    Py_ssize_t size

@cython.final
cdef class ApplyQueue:
    cdef PyThread_type_lock _lock
    cdef Wakeup _applier, _peer
    cdef ApplyJob *_first
    cdef ApplyJob *_last
    cdef int64_t _applied_index
    cdef Py_ssize_t _size, _taken_size

    # Adds a copy of `count` entries, which are laid out as in an EntryBatch.
    cdef int put_entries(
        self, int64_t first_index, const unsigned char *start, const uint64_t *offsets, Py_ssize_t count
    ) except -1 nogil
    cdef int64_t get_applied_index(self) noexcept nogil
    cdef Py_ssize_t get_size(self) noexcept nogil

    cdef int _add(self, ApplyJob job) except -1 nogil
    cdef object _pop(self, bint is_first, Py_ssize_t size_max)

# The frames of a request in a CommandQueue or ReadQueue. The identity is empty for one from the leader's own process.
cdef enum:
    CALL_IDENTITY
    CALL_MESSAGE_ID
    CALL_KEY
    CALL_HEADER
    CALL_BODY
    CALL_FRAMES

# The results of `CommandQueue.add_call`.
cdef enum:
    CALL_ADDED
    CALL_RETRANSMITTED
    CALL_OVER_LIMIT

cdef struct QueuedCall:
    Frames *frames  # NULL if the request was removed
    uint64_t route_hash
    Py_ssize_t size
    double received_at
    # The reply, whose last 8 bytes are reserved for the index, and the number of its proposal, which begins with 1.
    Frames *reply
    uint64_t proposal
    int64_t index

cdef struct QueuedProposal:
    QueuedProposal *next
    uint64_t number
    Frames *payloads
    Frames *member_ids

@cython.final
cdef class CommandQueue:
    cdef readonly int64_t term, generation
    cdef public Wakeup executor
    cdef Wakeup _peer
    # No Python code runs while the lock is held, so the peer's thread never waits for the GIL through it.
    cdef PyThread_type_lock _lock
    # A ring. The requests from _head are accepted up to _accepted, taken up to _taken, and waiting up to _tail.
    cdef QueuedCall *_calls
    cdef uint64_t _head, _accepted, _taken, _tail, _count_max, _capacity
    cdef Py_ssize_t _size, _size_max
    cdef QueuedProposal *_first
    cdef QueuedProposal *_last
    cdef uint64_t _proposal_count
    cdef int64_t *_indexes
    cdef Py_ssize_t _index_count, _index_capacity

    # These are `add`, `next_proposal` and `accept`.
    cdef int add_call(self, const Span *frames, double now) except -1 nogil
    cdef QueuedProposal *peek_proposal(self) noexcept nogil
    cdef int accept_proposal(self, int64_t index) except -1 nogil
    # Moves the oldest request to `call` if it is committed and its reply is smaller than `size_max`. Returns 1 if so, 0
    # if it is not committed, and -1 if the reply is too large. Pass the call to `free_call` afterwards.
    cdef int release_call(self, int64_t commit_index, Py_ssize_t size_max, QueuedCall *call) noexcept nogil

    cdef QueuedCall *_slot(self, uint64_t number) noexcept nogil
    cdef void _remove(self, QueuedCall *slot, QueuedCall *call) noexcept nogil
    cdef void _drop_proposals(self) noexcept nogil

cdef void free_call(QueuedCall *call) noexcept nogil

cdef struct Read:
    Read *next
    # The frames of the request, and its reply once there is one.
    QueuedCall call
    # Increases with each read.
    uint64_t serial
    # The read number of `Raft.begin_read` and the commit index on arrival, or 0 until a local read is stamped.
    int64_t number, index

@cython.final
cdef class ReadQueue:
    cdef readonly int64_t term
    cdef public Wakeup worker
    cdef public object on_local_reply
    cdef Wakeup _peer
    cdef PyThread_type_lock _lock
    # A list in the order of arrival. The worker has seen the reads up to the serial number _taken.
    cdef Read *_first
    cdef Read *_last
    cdef uint64_t _serial, _taken
    cdef Py_ssize_t _count_max, _size_max, _unsent_size, _unsent_size_max, _answered_count
    cdef bint _has_unstamped
    # The start of the header of every query, and the whole header of a refresh. Then the reply to that, or NULL.
    cdef Frames *_headers
    cdef Frames *_refresh_reply

    # These are `accepts`, `add`, `has_unstamped` and `stamp`. `count_max` can lower the limit of a key.
    cdef bint is_query(self, Span header) noexcept nogil
    cdef int add_read(
        self, const Span *frames, int64_t number, int64_t index, double now, Py_ssize_t count_max
    ) except -1 nogil
    cdef bint needs_stamp(self) noexcept nogil
    cdef int stamp_reads(self, int64_t number, int64_t index) except -1 nogil
    # Like `release`, but stores a list in ``released``. Pass each item to `free_read`, which returns the next one.
    # Returning the list would need ``except? NULL``, which takes the GIL whenever it is empty.
    cdef int release_reads(self, int64_t confirmed, Read **released) except -1 nogil
    cdef Read *_unlink(self, Read *previous, Read *item) noexcept nogil

cdef Read *free_read(Read *item) noexcept nogil
