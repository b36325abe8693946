# The memory layout of the queues between a peer's threads, and their methods that need no GIL. queues.pyx defines the
# terms.
#
# Compiled code uses an object attribute without first taking a reference, so another thread that replaces it may free
# the object. An attribute is therefore assigned only once, or used by only one thread, or guarded by a critical section.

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
# Like `copy_frames`, for a list of bytes objects.
cdef Frames *copy_list(list items) except NULL

@cython.final
cdef class Wakeup:
    # Protects _is_set and the descriptors.
    cdef PyThread_type_lock _guard
    # Without a pipe, this lock is held while the flag is not set. `wait` blocks on it, and `notify` releases it.
    cdef PyThread_type_lock _bell
    cdef bint _is_set
    # The descriptors of the pipe that `fileno` creates, or -1.
    cdef int _reader, _writer
    cdef object _callback

    # These implement `set` and `clear`.
    cdef int notify(self) except -1 nogil
    cdef void reset(self) noexcept nogil

# A job for the applier thread. Either `item` is a Python object, or `entries` has two frames: the offsets and the data
# of an EntryBatch. The other field is NULL.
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
    # The bytes of all unfinished jobs, and of those among them that `take` has returned.
    cdef Py_ssize_t _size, _taken_size

    # Adds a copy of `count` entries, which are laid out as in an EntryBatch.
    cdef int put_entries(
        self, int64_t first_index, const unsigned char *start, const uint64_t *offsets, Py_ssize_t count
    ) except -1 nogil
    cdef int64_t get_applied_index(self) noexcept nogil
    cdef Py_ssize_t get_size(self) noexcept nogil

    cdef int _add(self, ApplyJob job) except -1 nogil
    cdef object _pop(self, bint is_first, Py_ssize_t size_max)

# The frames of a request in a CommandQueue or ReadQueue. The identity of a local request is empty.
cdef enum:
    REQUEST_IDENTITY
    REQUEST_MESSAGE_ID
    REQUEST_KEY
    REQUEST_HEADER
    REQUEST_BODY
    REQUEST_FRAMES

# The results of `CommandQueue.add_command` and `ReadQueue.add_read`.
cdef enum:
    REQUEST_ADDED
    REQUEST_RETRANSMITTED
    REQUEST_OVER_LIMIT

# The results of `CommandQueue.release_command`.
cdef enum:
    RELEASE_TOO_LARGE = -1
    RELEASE_NOT_COMMITTED = 0
    RELEASE_DONE = 1

# A command or a read.
cdef struct QueuedRequest:
    Frames *frames  # NULL if the request was removed
    # A hash of the identity and the message id, which speeds up the search for retransmissions.
    uint64_t route_hash
    # The bytes that the request counts toward the size limit of its queue.
    Py_ssize_t size
    double received_at
    # One frame, or NULL until there is a reply. Except after a query, its last 8 bytes are reserved for the index.
    Frames *reply
    # Only for a command: the number of its proposal, and the last log index of that proposal. Both are 0 until known.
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
    # Guarded by a critical section, because `add_local` runs in any thread.
    cdef Wakeup _executor
    cdef Wakeup _peer
    # No Python code runs while the lock is held, so the peer's thread never waits for the GIL through it.
    cdef PyThread_type_lock _lock
    # A ring buffer. Commands are numbered in order of arrival, and _head <= _accepted <= _taken <= _tail. Those from
    # _head to _accepted are in the log, those from there to _taken are with the executor, and the rest are waiting.
    cdef QueuedRequest *_ring
    cdef uint64_t _head, _accepted, _taken, _tail, _count_max, _capacity
    cdef Py_ssize_t _size, _size_max
    # A linked list of the proposals that are not accepted yet.
    cdef QueuedProposal *_first
    cdef QueuedProposal *_last
    cdef uint64_t _proposal_count
    # The array that `take_indexes` returns.
    cdef int64_t *_indexes
    cdef Py_ssize_t _index_count, _index_capacity

    # These implement `add`, `next_proposal` and `accept`.
    cdef int add_command(self, const Span *frames, double now) except -1 nogil
    cdef QueuedProposal *peek_proposal(self) noexcept nogil
    cdef int accept_proposal(self, int64_t index) except -1 nogil
    # Moves the oldest command to `request` if it is committed and its reply is smaller than `size_max`. After
    # RELEASE_DONE, the caller must pass `request` to `free_request`.
    cdef int release_command(self, int64_t commit_index, Py_ssize_t size_max, QueuedRequest *request) noexcept nogil

    cdef int _enqueue(self, const Span *frames, double now) except -1 nogil
    cdef QueuedRequest *_slot(self, uint64_t number) noexcept nogil
    cdef void _remove(self, QueuedRequest *slot, QueuedRequest *request) noexcept nogil
    cdef void _drop_proposals(self) noexcept nogil
    cdef int _set_reply(self, int64_t generation, uint64_t number, reply_start) except -1

cdef void free_request(QueuedRequest *request) noexcept nogil

cdef struct Read:
    Read *next
    # The frames of the request, and its reply once there is one.
    QueuedRequest request
    # Increases with each read.
    uint64_t serial
    # The *stamp*: the read number from `Raft.begin_read`, and the commit index on arrival. A local read has zeros here
    # until the peer's thread stamps it.
    int64_t number, index

@cython.final
cdef class ReadQueue:
    cdef readonly int64_t term
    # Only the peer's thread uses these two.
    cdef public Wakeup worker
    cdef public object on_local_reply
    cdef Wakeup _peer
    cdef PyThread_type_lock _lock
    # A list in the order of arrival. The worker has seen the reads up to the serial number _taken.
    cdef Read *_first
    cdef Read *_last
    cdef uint64_t _serial, _taken
    # The limits for the reads of one key.
    cdef Py_ssize_t _count_max, _size_max
    # The bytes of the replies that are not released yet, the limit for those bytes, and the number of those replies.
    cdef Py_ssize_t _unsent_size, _unsent_size_max, _answered_count
    cdef bint _has_unstamped
    # Two frames: the start of the header of every query, and the whole header of a refresh.
    cdef Frames *_headers
    # The reply to every refresh, or NULL before `answer_refreshes`.
    cdef Frames *_refresh_reply

    # These implement `accepts`, `add`, `has_unstamped` and `stamp`. `count_max` can lower the limit of a key.
    cdef bint is_query(self, Span header) noexcept nogil
    cdef int add_read(
        self, const Span *frames, int64_t number, int64_t index, double now, Py_ssize_t count_max
    ) except -1 nogil
    cdef bint needs_stamp(self) noexcept nogil
    cdef int stamp_reads(self, int64_t number, int64_t index) except -1 nogil
    # Like `release`, but stores a linked list in `released`. Pass each item to `free_read`, which returns the next one.
    # Returning the list would need `except? NULL`, which takes the GIL whenever the list is empty.
    cdef int release_reads(self, int64_t confirmed, Read **released) except -1 nogil

    cdef int _check_limits(self, const Span *frames, QueuedRequest *request, Py_ssize_t count_max) noexcept nogil
    cdef bint _answer_if_refresh(self, const Span *frames, QueuedRequest *request, int64_t index) noexcept nogil
    cdef void _link(self, Read *item) noexcept nogil
    cdef Read *_unlink(self, Read *previous, Read *item) noexcept nogil
    cdef Read *_copy_new_queries(self) noexcept nogil

cdef Read *free_read(Read *item) noexcept nogil
