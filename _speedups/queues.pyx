# cython: language_level=3, cdivision=True
"""The queues between the peer's thread and the threads that run application code.

The pure-Python fallback, server/engine/_queues.py, documents the interface in full. Import either module through
`zmqraft.server.engine.queues`.

An `ApplyQueue` passes committed entries to the thread that applies them.

A `CommandQueue` passes *commands* to the *executor*, the leader's thread that runs them. The executor *proposes* the
resulting entries, the peer's thread *accepts* them into the log, and the replies are *released* after the commit. If
the log refuses a proposal, a new *generation* begins, and a new executor takes the unaccepted commands again.

A `ReadQueue` implements ReadIndex (Raft thesis, §6.4). A read is *stamped* with the commit index, and with a *read
number* that only later appends carry. Its reply is released once a quorum has acknowledged that number. A worker thread
answers *queries*. A *refresh* is a read that asks only for the read index, so the queue can answer it by itself.

A *local* request comes from the leader's own process. The *key* of any other request is its sender's public key.

The commit loop (commit_loop.pyx) uses these queues without the GIL. So their items are C memory, and Python objects are
created only after a lock is released.
"""

import os

cimport cython
from cpython.pythread cimport (
    WAIT_LOCK,
    PyThread_acquire_lock,
    PyThread_allocate_lock,
    PyThread_free_lock,
    PyThread_release_lock,
)
from cpython.ref cimport Py_INCREF, Py_XDECREF
from libc.stdint cimport uint8_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcpy, memset
from posix.unistd cimport read, write

from zmqraft._speedups.frames cimport bytes_of, is_equal, span_of
from zmqraft._speedups.log_index cimport EntryBatch, batch_size, copy_batch

cdef extern from "pythread.h":
    int PyThread_acquire_lock_timed(PyThread_type_lock lock, long long microseconds, int is_interruptible) nogil

# The fallback gives the reasons for these values.
cdef enum:
    # The bytes that each job adds to `ApplyQueue.size`.
    JOB_SIZE = 256
    # The bytes that each byte of a request's header adds to the request's size, and the most that they add in all.
    HEADER_WEIGHT = 100
    HEADER_SIZE_MAX = 512 * 1024
    # Requests above this size cannot use the last quarter of a size limit.
    SMALL_SIZE = 32 * 1024
    # The additional slots that a `CommandQueue` has for local requests.
    LOCAL_COUNT_MAX = 1024

# The positions in `ReadQueue._headers`.
cdef enum:
    QUERY_HEADER_START
    REFRESH_HEADER

cdef double TIMEOUT_MAX = 1e9
# A MessagePack uint64, which `store_index` fills in.
cdef bytes INDEX_PLACEHOLDER = b"\xcf" + bytes(8)
# The reason to report for REQUEST_ADDED, REQUEST_RETRANSMITTED and REQUEST_OVER_LIMIT.
cdef tuple DROP_REASONS = (None, "retransmitted call", "too many pending calls")


cdef PyThread_type_lock new_lock() except NULL:
    cdef PyThread_type_lock created = PyThread_allocate_lock()
    if created is NULL:
        raise MemoryError()
    return created


cdef inline void lock(PyThread_type_lock mutex) noexcept nogil:
    PyThread_acquire_lock(mutex, WAIT_LOCK)


cdef inline void unlock(PyThread_type_lock mutex) noexcept nogil:
    PyThread_release_lock(mutex)


cdef Frames *try_copy_frames(const Span *spans, Py_ssize_t count) noexcept nogil:
    """Like `copy_frames`, but return NULL instead of raising, which is not allowed under a lock."""
    cdef Py_ssize_t size = sizeof(Frames) + count * sizeof(Span)
    cdef Py_ssize_t position
    cdef Frames *frames
    cdef uint8_t *data
    for position in range(count):
        size += spans[position].size
    frames = <Frames *> malloc(size)
    if frames is NULL:
        return NULL
    # The allocation holds the struct, then the spans, and then the bytes of all frames.
    frames.count = count
    frames.spans = <Span *> (frames + 1)
    data = <uint8_t *> (frames.spans + count)
    for position in range(count):
        if spans[position].size:
            memcpy(data, spans[position].start, spans[position].size)
        frames.spans[position] = Span(data, spans[position].size)
        data += spans[position].size
    return frames


cdef Frames *copy_frames(const Span *spans, Py_ssize_t count) except NULL nogil:
    cdef Frames *frames = try_copy_frames(spans, count)
    if frames is NULL:
        with gil:
            raise MemoryError()
    return frames


cdef Frames *copy_list(list items) except NULL:
    # The tuple keeps the bytes alive, even if the list changes. The extra span avoids malloc(0), which may return NULL.
    cdef tuple owners = tuple(items)
    cdef Span *spans = <Span *> malloc((len(owners) + 1) * sizeof(Span))
    if spans is NULL:
        raise MemoryError()
    try:
        for position in range(len(owners)):
            spans[position] = span_of(owners[position])
        return copy_frames(spans, len(owners))
    finally:
        free(spans)


cdef list list_of(Frames *frames):
    return [bytes_of(frames.spans[position]) for position in range(frames.count)]


@cython.final
cdef class Wakeup:
    """A flag that any thread can set, and that one thread waits for, either with `wait` or by polling `fileno`.

    Args:
        callback: If given, `set` only calls this. The simulator has no threads to wake.
    """

    def __cinit__(self, callback=None):
        self._reader = -1
        self._writer = -1
        self._callback = callback
        self._guard = new_lock()
        self._bell = new_lock()
        lock(self._bell)

    def __dealloc__(self):
        if self._guard is not NULL:
            PyThread_free_lock(self._guard)
        if self._bell is not NULL:
            PyThread_free_lock(self._bell)

    cdef int notify(self) except -1 nogil:
        if self._callback is not None:
            with gil:
                self._callback()
            return 0
        lock(self._guard)
        if not self._is_set:
            self._is_set = True
            if self._writer < 0:
                unlock(self._bell)
            else:
                self._is_set = write(self._writer, "", 1) == 1
        unlock(self._guard)
        return 0

    cdef void reset(self) noexcept nogil:
        # `notify` writes only one byte, but a forked child may have written to the pipe, too.
        cdef char data[16]
        lock(self._guard)
        if read(self._reader, data, sizeof(data)) > 0:
            self._is_set = False
        unlock(self._guard)

    def set(self):
        """End the current or the next wait."""
        self.notify()

    def wait(self, double timeout):
        """Wait for the flag for at most ``timeout`` seconds, and clear it."""
        cdef long long microseconds = 0
        if timeout > 0:
            # Round up, so that a timeout never ends before the caller's deadline.
            microseconds = <long long> (min(timeout, TIMEOUT_MAX) * 1e6) + 1
        with nogil:
            if PyThread_acquire_lock_timed(self._bell, microseconds, is_interruptible=False):
                lock(self._guard)
                self._is_set = False
                unlock(self._guard)

    def fileno(self):
        """Return a descriptor that is readable while the flag is set. The first call must precede any `set`."""
        if self._reader < 0:
            self._reader, self._writer = os.pipe()
            os.set_blocking(self._reader, False)
        return self._reader

    def clear(self):
        """Clear the flag after `fileno` has become readable."""
        self.reset()

    def close(self):
        """Close the descriptor. `set` may still be called."""
        cdef int reader, writer
        lock(self._guard)
        reader = self._reader
        writer = self._writer
        self._reader = -1
        self._writer = -1
        unlock(self._guard)
        if reader >= 0:
            os.close(reader)
            os.close(writer)


@cython.final
cdef class ApplyQueue:
    """The work of the applier thread: committed entries, and functions that must run between them.

    Args:
        applied_index: The last index that the state machine has applied.
        applier: Set when there is a new job.
        peer: Set when a job is finished.
    """

    def __cinit__(self, int64_t applied_index, Wakeup applier not None, Wakeup peer not None):
        self._applied_index = applied_index
        self._applier = applier
        self._peer = peer
        self._lock = new_lock()

    def __dealloc__(self):
        cdef ApplyJob *job
        while self._first is not NULL:
            job = self._first
            self._first = self._first.next
            free_job(job)
        if self._lock is not NULL:
            PyThread_free_lock(self._lock)

    cdef int64_t get_applied_index(self) noexcept nogil:
        lock(self._lock)
        cdef int64_t index = self._applied_index
        unlock(self._lock)
        return index

    cdef Py_ssize_t get_size(self) noexcept nogil:
        lock(self._lock)
        cdef Py_ssize_t size = self._size
        unlock(self._lock)
        return size

    @property
    def applied_index(self):
        """The index of the latest `finish`."""
        return self.get_applied_index()

    @property
    def size(self):
        """The approximate bytes of the unfinished jobs."""
        return self.get_size()

    def put(self, job):
        """Add a job. Entries must follow those that were added before, unless a function comes in between."""
        cdef bint is_batch = isinstance(job, EntryBatch)
        cdef Py_ssize_t size = batch_size(job) if is_batch else 0
        Py_INCREF(job)  # `free_job` releases this reference.
        self._add(ApplyJob(next=NULL, item=<PyObject *> job, entries=NULL, first_index=0, is_batch=is_batch, size=size))

    cdef int put_entries(
        self, int64_t first_index, const unsigned char *start, const uint64_t *offsets, Py_ssize_t count
    ) except -1 nogil:
        cdef Span spans[2]
        spans[0] = Span(<const uint8_t *> offsets, (count + 1) * sizeof(uint64_t))
        spans[1] = Span(start, offsets[count] - offsets[0])
        cdef Frames *entries = copy_frames(spans, 2)
        return self._add(
            ApplyJob(next=NULL, item=NULL, entries=entries, first_index=first_index, is_batch=True, size=spans[1].size)
        )

    cdef int _add(self, ApplyJob job) except -1 nogil:
        cdef ApplyJob *added = <ApplyJob *> malloc(sizeof(ApplyJob))
        if added is NULL:
            with gil:
                raise MemoryError()
        added[0] = job
        lock(self._lock)
        if self._first is NULL:
            self._first = added
        else:
            self._last.next = added
        self._last = added
        self._size += JOB_SIZE + job.size
        unlock(self._lock)
        return self._applier.notify()

    def take(self, Py_ssize_t size_max):
        """Return the next job, or None. Consecutive batches are joined, up to ``size_max`` bytes."""
        job = self._pop(is_first=True, size_max=0)
        if not isinstance(job, EntryBatch):
            return job
        cdef list batches = []
        while job is not None:
            batches.append(job)
            size_max -= batch_size(job)
            job = self._pop(is_first=False, size_max=size_max)
        return EntryBatch.join(batches)

    cdef object _pop(self, bint is_first, Py_ssize_t size_max):
        """Remove and return the next job, or return None.

        With ``is_first``, any job qualifies. Otherwise, only a batch of at most ``size_max`` bytes does.
        """
        cdef Span offsets, data
        lock(self._lock)
        cdef ApplyJob *job = self._first
        if job is not NULL and (is_first or (job.is_batch and job.size <= size_max)):
            self._first = job.next
        else:
            job = NULL
        unlock(self._lock)
        if job is NULL:
            return None
        self._taken_size += JOB_SIZE + job.size
        try:
            if job.item is not NULL:
                return <object> job.item
            offsets = job.entries.spans[0]
            data = job.entries.spans[1]
            count = offsets.size // sizeof(uint64_t) - 1
            return copy_batch(job.first_index, data.start, <const uint64_t *> offsets.start, count)
        finally:
            free_job(job)

    def finish(self, int64_t applied_index, bint wakes_peer=True):
        """Report that the jobs from `take` are done, and that the state machine is at ``applied_index``."""
        lock(self._lock)
        self._size -= self._taken_size
        self._applied_index = applied_index
        self._taken_size = 0
        unlock(self._lock)
        if wakes_peer:
            self._peer.notify()


cdef void free_job(ApplyJob *job) noexcept:
    Py_XDECREF(job.item)
    free(job.entries)
    free(job)


cdef inline QueuedRequest new_request(Frames *frames, Py_ssize_t size, double now) noexcept nogil:
    cdef uint64_t route_hash = route_hash_of(frames.spans)
    return QueuedRequest(
        frames=frames, route_hash=route_hash, size=size, received_at=now, reply=NULL, proposal=0, index=0
    )


cdef void free_request(QueuedRequest *request) noexcept nogil:
    free(request.frames)
    free(request.reply)


cdef void free_proposal(QueuedProposal *proposal) noexcept nogil:
    free(proposal.payloads)
    free(proposal.member_ids)
    free(proposal)


cdef uint64_t route_hash_of(const Span *frames) noexcept nogil:
    """Return the FNV-1a hash of a request's *route*: its identity and its message id, up to 32 bytes of each."""
    cdef uint64_t value = 0xCBF29CE484222325
    cdef Py_ssize_t frame, position
    for frame in range(REQUEST_MESSAGE_ID + 1):
        for position in range(min(frames[frame].size, 32)):
            value = (value ^ frames[frame].start[position]) * <uint64_t> 0x100000001B3
    return value


cdef bint has_route(QueuedRequest *request, const Span *frames, uint64_t route_hash) noexcept nogil:
    """Return whether a queued request has the same identity and message id as ``frames``."""
    return (
        request.route_hash == route_hash
        and request.frames is not NULL
        and is_equal(request.frames.spans[REQUEST_IDENTITY], frames[REQUEST_IDENTITY])
        and is_equal(request.frames.spans[REQUEST_MESSAGE_ID], frames[REQUEST_MESSAGE_ID])
    )


cdef Py_ssize_t weight_of(const Span *frames) noexcept nogil:
    """Return the bytes that a request counts toward the size limit of its queue."""
    cdef Py_ssize_t header_size = frames[REQUEST_HEADER].size
    cdef Py_ssize_t size = frames[REQUEST_MESSAGE_ID].size + header_size + frames[REQUEST_BODY].size
    return size + min(HEADER_WEIGHT * header_size, <Py_ssize_t> HEADER_SIZE_MAX)


cdef inline Py_ssize_t limit_for(Py_ssize_t size, Py_ssize_t size_max) noexcept nogil:
    """Return the queue size from which a request of ``size`` bytes is refused. Large requests are refused earlier."""
    if size > SMALL_SIZE:
        return size_max - size_max // 4
    return size_max


cdef void store_index(Frames *reply, int64_t index) noexcept nogil:
    """Fill in the `INDEX_PLACEHOLDER` at the end of a reply, in big-endian order."""
    cdef uint8_t *end = <uint8_t *> reply.spans[0].start + reply.spans[0].size
    cdef int position
    for position in range(8):
        end[-1 - position] = <uint8_t> (index >> (8 * position))


cdef tuple route_of(QueuedRequest *request):
    return bytes_of(request.frames.spans[REQUEST_IDENTITY]), bytes_of(request.frames.spans[REQUEST_MESSAGE_ID])


@cython.final
cdef class CommandQueue:
    """The requests for the executor of an exclusive state machine during one term, and its proposals.

    Args:
        term: The leader's term.
        peer: Set when there is a new proposal.
        count_max: The limit for the number of requests.
        size_max: The limit for their size in bytes.
    """

    def __cinit__(self, int64_t term, Wakeup peer not None, Py_ssize_t count_max, Py_ssize_t size_max):
        self.term = term
        self._peer = peer
        self._count_max = max(count_max, 1)
        self._size_max = size_max
        self._lock = new_lock()
        self._capacity = self._count_max + LOCAL_COUNT_MAX
        self._ring = <QueuedRequest *> calloc(self._capacity, sizeof(QueuedRequest))
        if self._ring is NULL:
            raise MemoryError()

    def __dealloc__(self):
        cdef uint64_t number
        for number in range(self._head, self._tail):
            free_request(self._slot(number))
        self._drop_proposals()
        free(self._ring)
        free(self._indexes)
        if self._lock is not NULL:
            PyThread_free_lock(self._lock)

    @property
    def executor(self):
        """Set when there is a new request, or None. Only the peer's thread may replace it."""
        with cython.critical_section(self):
            return self._executor

    @executor.setter
    def executor(self, Wakeup executor):
        with cython.critical_section(self):
            self._executor = executor

    cdef QueuedRequest *_slot(self, uint64_t number) noexcept nogil:
        return &self._ring[number % self._capacity]

    cdef void _remove(self, QueuedRequest *slot, QueuedRequest *request) noexcept nogil:
        """Move a request out of the ring, and advance the head past the empty slots."""
        request[0] = slot[0]
        memset(slot, 0, sizeof(QueuedRequest))
        self._size -= request.size
        while self._head < self._tail and self._slot(self._head).frames is NULL:
            self._head += 1
        self._accepted = max(self._accepted, self._head)
        self._taken = max(self._taken, self._head)

    cdef void _drop_proposals(self) noexcept nogil:
        cdef QueuedProposal *proposal
        while self._first is not NULL:
            proposal = self._first
            self._first = self._first.next
            free_proposal(proposal)

    # --- the peer's thread ------------------------------------------------------------------------------------------

    def add(self, bytes identity, bytes message_id, bytes key, bytes header, bytes body, double now):
        """Add a request from a connection with this ``key``, or return why it must be dropped."""
        cdef Span frames[REQUEST_FRAMES]
        frames[:] = [span_of(identity), span_of(message_id), span_of(key), span_of(header), span_of(body)]
        return DROP_REASONS[self.add_command(frames, now)]

    cdef int add_command(self, const Span *frames, double now) except -1 nogil:
        cdef int result = self._enqueue(frames, now)
        # Only this thread replaces _executor, so it needs no critical section to read it.
        if result == REQUEST_ADDED and self._executor is not None:
            self._executor.notify()
        return result

    cdef int _enqueue(self, const Span *frames, double now) except -1 nogil:
        """Add a request without waking the executor. Any thread may call this."""
        cdef bint is_local = frames[REQUEST_IDENTITY].size == 0
        cdef Py_ssize_t size = 0 if is_local else weight_of(frames)
        cdef QueuedRequest request = new_request(copy_frames(frames, REQUEST_FRAMES), size, now)
        cdef uint64_t count_max = self._capacity if is_local else self._count_max
        cdef int result = REQUEST_ADDED
        cdef uint64_t number
        lock(self._lock)
        if self._tail - self._head >= count_max:
            result = REQUEST_OVER_LIMIT
        elif not is_local and self._size >= limit_for(size, self._size_max):
            result = REQUEST_OVER_LIMIT
        # A linear search is fast enough: even a full ring takes less time to scan than one command takes to run.
        for number in range(self._head, self._tail):
            if has_route(self._slot(number), frames, request.route_hash):
                result = REQUEST_RETRANSMITTED
        if result == REQUEST_ADDED:
            self._slot(self._tail)[0] = request
            self._tail += 1
            self._size += size
        unlock(self._lock)
        if result != REQUEST_ADDED:
            free_request(&request)
        return result

    def add_local(self, bytes message_id, double now):
        """Add a request of this process, and return whether there was room. Any thread may call this.

        Its body is the message id, and its reply is never released.
        """
        cdef Span frames[REQUEST_FRAMES]
        cdef Span empty = span_of(b"")
        frames[:] = [empty, span_of(message_id), empty, empty, span_of(message_id)]
        if self._enqueue(frames, now) != REQUEST_ADDED:
            return False
        cdef Wakeup executor = self.executor
        if executor is not None:
            executor.notify()
        return True

    def next_proposal(self):
        """Return the payloads and member ids of the oldest proposal, or None. Then call `accept` or `refuse`."""
        cdef QueuedProposal *proposal = self.peek_proposal()
        if proposal is NULL:
            return None
        return list_of(proposal.payloads), list_of(proposal.member_ids)

    cdef QueuedProposal *peek_proposal(self) noexcept nogil:
        lock(self._lock)
        cdef QueuedProposal *proposal = self._first
        unlock(self._lock)
        return proposal

    def accept(self, int64_t index):
        """Record that the oldest proposal ends at ``index`` in the log."""
        if self.peek_proposal() is NULL:
            raise IndexError("there is no proposal")
        self.accept_proposal(index)

    cdef int accept_proposal(self, int64_t index) except -1 nogil:
        cdef QueuedRequest *request
        cdef int64_t *grown
        cdef Py_ssize_t capacity
        lock(self._lock)
        if self._index_count == self._index_capacity:
            capacity = 2 * self._index_capacity + 16
            grown = <int64_t *> realloc(self._indexes, capacity * sizeof(int64_t))
            if grown is NULL:
                unlock(self._lock)
                with gil:
                    raise MemoryError()
            self._indexes = grown
            self._index_capacity = capacity
        self._indexes[self._index_count] = index
        self._index_count += 1
        cdef QueuedProposal *proposal = self._first
        self._first = proposal.next
        # Give the index to the commands of this proposal, and pass over the slots of removed commands.
        while self._accepted < self._taken:
            request = self._slot(self._accepted)
            if request.frames is not NULL and request.proposal != proposal.number:
                break
            request.index = index
            self._accepted += 1
        unlock(self._lock)
        free_proposal(proposal)
        return 0

    def refuse(self):
        """Discard all proposals that are not accepted, and begin a new generation."""
        lock(self._lock)
        self.generation += 1
        self._drop_proposals()
        # Skip a proposal number, because a concurrent `propose` may already have given it to some commands.
        self._proposal_count += 1
        self._taken = self._accepted
        unlock(self._lock)

    def release(self, int64_t commit_index):
        """Remove the committed requests, and return their replies. The index is appended as a MessagePack uint64."""
        cdef QueuedRequest request
        cdef list replies = []
        cdef Py_ssize_t unlimited = <Py_ssize_t> 1 << 62
        while self.release_command(commit_index, unlimited, &request) == RELEASE_DONE:
            try:
                if request.frames.spans[REQUEST_IDENTITY].size:
                    replies.append([*route_of(&request), bytes_of(request.reply.spans[0])])
            finally:
                free_request(&request)
        return replies

    cdef int release_command(self, int64_t commit_index, Py_ssize_t size_max, QueuedRequest *request) noexcept nogil:
        cdef int result
        lock(self._lock)
        cdef QueuedRequest *slot = self._slot(self._head)
        if self._head >= self._accepted or slot.index > commit_index:
            result = RELEASE_NOT_COMMITTED
        # The limit does not apply to a local command, which has no identity, because its reply is never sent.
        elif slot.reply.spans[0].size >= size_max and slot.frames.spans[REQUEST_IDENTITY].size:
            result = RELEASE_TOO_LARGE
        else:
            result = RELEASE_DONE
            self._remove(slot, request)
        unlock(self._lock)
        if result == RELEASE_DONE:
            store_index(request.reply, request.index)
        return result

    def withdraw(self, *, bint keeps_accepted):
        """After `refuse`, remove requests without replying, and return their identities and message ids."""
        cdef list routes = []
        cdef uint64_t number
        cdef QueuedRequest request
        lock(self._lock)
        cdef uint64_t first = self._accepted if keeps_accepted else self._head
        cdef uint64_t end = self._tail
        unlock(self._lock)
        for number in range(first, end):
            lock(self._lock)
            self._remove(self._slot(number), &request)
            unlock(self._lock)
            try:
                if request.frames is not NULL:
                    routes.append(route_of(&request))
            finally:
                free_request(&request)
        return routes

    # --- other threads ----------------------------------------------------------------------------------------------

    def take(self, int64_t generation):
        """Return the waiting requests as (number, key, header, body, time of arrival); none to an old generation."""
        cdef list requests = []
        cdef uint64_t number
        cdef QueuedRequest request
        cdef Frames *copy
        cdef bint is_local
        while True:
            lock(self._lock)
            if generation != self.generation or self._taken == self._tail:
                unlock(self._lock)
                return requests
            number = self._taken
            request = self._slot(self._taken)[0]
            self._taken += 1
            if request.frames is NULL:  # The command was removed.
                unlock(self._lock)
                continue
            # Copy the key, the header and the body. The ring keeps the original, in case the command has to run again.
            copy = try_copy_frames(request.frames.spans + REQUEST_KEY, 3)
            is_local = request.frames.spans[REQUEST_IDENTITY].size == 0
            unlock(self._lock)
            if copy is NULL:
                raise MemoryError()
            try:
                key, header, body = list_of(copy)
                if is_local:
                    key = None
                requests.append((number, key, header, body, request.received_at))
            finally:
                free(copy)

    def discard(self, uint64_t number):
        """Remove a taken request that gets no reply."""
        cdef QueuedRequest request
        memset(&request, 0, sizeof(QueuedRequest))
        lock(self._lock)
        if self._head <= number < self._tail:
            self._remove(self._slot(number), &request)
        unlock(self._lock)
        free_request(&request)

    def propose(self, int64_t generation, list payloads not None, list member_ids not None, replies):
        """Queue entries for the log. Return False if the generation has ended.

        Args:
            generation: That of the executor.
            payloads: The data of consecutive entries.
            member_ids: The members that must be notified of the commit at once, in UTF-8.
            replies: For the oldest taken requests, their numbers and their replies without the index.
        """
        cdef uint64_t number
        cdef QueuedProposal *proposal = <QueuedProposal *> calloc(1, sizeof(QueuedProposal))
        if proposal is NULL:
            raise MemoryError()
        try:
            proposal.payloads = copy_list(payloads)
            proposal.member_ids = copy_list(member_ids)
            for number, reply_start in replies:
                self._set_reply(generation, number, reply_start)
        except BaseException:
            free_proposal(proposal)
            raise
        lock(self._lock)
        cdef bint is_current = generation == self.generation
        if is_current:
            self._proposal_count += 1
            proposal.number = self._proposal_count
            if self._first is NULL:
                self._first = proposal
            else:
                self._last.next = proposal
            self._last = proposal
        unlock(self._lock)
        if is_current:
            self._peer.notify()
        else:
            free_proposal(proposal)
        return is_current

    cdef int _set_reply(self, int64_t generation, uint64_t number, reply_start) except -1:
        """Give a taken command its reply, and assign it to the next proposal. Ignore a removed or outdated command."""
        cdef Frames *reply = copy_list([reply_start + INDEX_PLACEHOLDER])
        lock(self._lock)
        cdef QueuedRequest *request = self._slot(number)
        cdef bint is_taken = generation == self.generation and self._accepted <= number < self._taken
        if is_taken and request.frames is not NULL:
            # After the swap, `reply` is NULL or the command's earlier reply.
            request.reply, reply = reply, request.reply
            request.proposal = self._proposal_count + 1
        unlock(self._lock)
        free(reply)
        return 0

    def take_indexes(self):
        """Return the last index of each proposal that was accepted since the previous call."""
        lock(self._lock)
        cdef int64_t *indexes = self._indexes
        cdef Py_ssize_t count = self._index_count
        self._indexes = NULL
        self._index_count = 0
        self._index_capacity = 0
        unlock(self._lock)
        try:
            return [indexes[position] for position in range(count)]
        finally:
            free(indexes)


cdef Read *free_read(Read *item) noexcept nogil:
    cdef Read *following = item.next
    free_request(&item.request)
    free(item)
    return following


cdef list replies_of(Read *item):
    """Free a list of reads, and return the identity and message id of each, followed by its reply if it has one."""
    cdef list replies = []
    try:
        while item is not NULL:
            frames = [*route_of(&item.request)]
            if item.request.reply is not NULL:
                frames += list_of(item.request.reply)
            replies.append(frames)
            item = free_read(item)
    finally:
        while item is not NULL:
            item = free_read(item)
    return replies


@cython.final
cdef class ReadQueue:
    """The linearizable reads of a state machine during one term, from their arrival until their replies.

    Args:
        term: The leader's term. One of its entries must be committed.
        peer: Set when there is a new reply, or a read to stamp.
        headers: The start of the header of every query, and the whole header of a refresh.
        limits: For each key, the number of reads and their bytes. Then the bytes of replies at which `is_full` is set.
            All keys together may have twice as much as one.
    """

    def __cinit__(self, int64_t term, Wakeup peer not None, headers, limits):
        self.term = term
        self._peer = peer
        self._count_max, self._size_max, self._unsent_size_max = limits
        self._lock = new_lock()
        start, refresh = headers
        self._headers = copy_list([start, refresh])

    def __dealloc__(self):
        while self._first is not NULL:
            self._first = free_read(self._first)
        free(self._headers)
        free(self._refresh_reply)
        if self._lock is not NULL:
            PyThread_free_lock(self._lock)

    cdef void _link(self, Read *item) noexcept nogil:
        """Add a read to the end of the list. The caller must hold the lock."""
        if self._last is NULL:
            self._first = item
        else:
            self._last.next = item
        self._last = item

    cdef Read *_unlink(self, Read *previous, Read *item) noexcept nogil:
        """Remove a read from the list, and return the next one. The caller must hold the lock."""
        cdef Read *following = item.next
        if previous is NULL:
            self._first = following
        else:
            previous.next = following
        if following is NULL:
            self._last = previous
        if item.request.reply is not NULL:
            self._answered_count -= 1
            self._unsent_size -= item.request.reply.spans[0].size
        item.next = NULL
        return following

    # --- the peer's thread ------------------------------------------------------------------------------------------

    def answer_refreshes(self, bytes reply not None):
        """From now on, answer each refresh without the worker: with this reply, followed by the read index."""
        cdef Frames *frames = copy_list([reply + INDEX_PLACEHOLDER])
        lock(self._lock)
        frames, self._refresh_reply = self._refresh_reply, frames
        unlock(self._lock)
        free(frames)

    def accepts(self, bytes header not None):
        """Return whether a request with this header belongs here."""
        return self.is_query(span_of(header))

    cdef bint is_query(self, Span header) noexcept nogil:
        cdef Span start = self._headers.spans[QUERY_HEADER_START]
        return header.size >= start.size and is_equal(Span(header.start, start.size), start)

    def add(self, request, int64_t number, int64_t index, double now):
        """Add a read with its read number and index, or return why it must be dropped.

        ``request`` has the identity, message id, key, header and body.
        """
        cdef Span frames[REQUEST_FRAMES]
        cdef tuple owners = tuple(request)
        for position in range(REQUEST_FRAMES):
            frames[position] = span_of(owners[position])
        return DROP_REASONS[self.add_read(frames, number, index, now, self._count_max)]

    def add_local(self, bytes message_id, bytes header, bytes body, double now):
        """Add a read of this process, which the peer's thread then stamps. Any thread may call this."""
        # The identity and the key are empty, and the read number and the index are 0 until the stamp.
        self.add((b"", message_id, b"", header, body), 0, 0, now)

    cdef int add_read(
        self, const Span *frames, int64_t number, int64_t index, double now, Py_ssize_t count_max
    ) except -1 nogil:
        cdef bint is_local = frames[REQUEST_IDENTITY].size == 0
        cdef bint is_answered = False
        cdef QueuedRequest request = new_request(copy_frames(frames, REQUEST_FRAMES), weight_of(frames), now)
        cdef Read *item = <Read *> malloc(sizeof(Read))
        if item is NULL:
            free_request(&request)
            with gil:
                raise MemoryError()
        lock(self._lock)
        cdef int result = self._check_limits(frames, &request, count_max)
        if result == REQUEST_ADDED:
            is_answered = self._answer_if_refresh(frames, &request, index)
        self._serial += 1
        item[0] = Read(next=NULL, request=request, serial=self._serial, number=number, index=index)
        if result == REQUEST_ADDED:
            self._link(item)
            self._has_unstamped |= is_local
        unlock(self._lock)
        if result != REQUEST_ADDED:
            free_read(item)
        elif is_local:
            self._peer.notify()
        elif not is_answered and self.worker is not None:
            self.worker.notify()
        return result

    cdef int _check_limits(self, const Span *frames, QueuedRequest *request, Py_ssize_t count_max) noexcept nogil:
        """Return REQUEST_ADDED if a new read may be added, or else why not. The caller must hold the lock."""
        cdef Py_ssize_t count = 0
        cdef Py_ssize_t size = 0
        cdef Py_ssize_t key_count = 0
        cdef Py_ssize_t key_size = 0
        cdef Read *other = self._first
        if frames[REQUEST_IDENTITY].size == 0:
            other = NULL  # The pending reads do not count against a local read.
        while other is not NULL:
            count += 1
            size += other.request.size
            if is_equal(other.request.frames.spans[REQUEST_KEY], frames[REQUEST_KEY]):
                if has_route(&other.request, frames, request.route_hash):
                    return REQUEST_RETRANSMITTED
                key_count += 1
                key_size += other.request.size
            other = other.next
        # All keys together may have twice as much as one key.
        if key_count >= min(count_max, self._count_max) or count // 2 >= self._count_max:
            return REQUEST_OVER_LIMIT
        if max(key_size, size // 2) >= limit_for(request.size, self._size_max):
            return REQUEST_OVER_LIMIT
        return REQUEST_ADDED

    cdef bint _answer_if_refresh(self, const Span *frames, QueuedRequest *request, int64_t index) noexcept nogil:
        """Give a refresh its reply, and return whether the read has one now. The caller must hold the lock."""
        if self._refresh_reply is NULL:
            return False
        if not is_equal(frames[REQUEST_HEADER], self._headers.spans[REFRESH_HEADER]) or frames[REQUEST_BODY].size:
            return False
        request.reply = try_copy_frames(self._refresh_reply.spans, 1)
        if request.reply is NULL:  # There is no memory for the copy, so the worker answers.
            return False
        store_index(request.reply, index)
        self._answered_count += 1
        self._unsent_size += request.reply.spans[0].size
        return True

    @property
    def has_unstamped(self):
        """Whether `stamp` is due."""
        return self.needs_stamp()

    cdef bint needs_stamp(self) noexcept nogil:
        lock(self._lock)
        cdef bint result = self._has_unstamped
        unlock(self._lock)
        return result

    def stamp(self, int64_t number, int64_t index):
        """Give the new local reads their read number and index."""
        self.stamp_reads(number, index)

    cdef int stamp_reads(self, int64_t number, int64_t index) except -1 nogil:
        cdef bint has_query = False
        lock(self._lock)
        cdef Read *item = self._first
        while item is not NULL:
            if not item.number:
                item.number = number
                item.index = index
                if item.request.reply is NULL:
                    has_query = True
                else:
                    store_index(item.request.reply, index)
            item = item.next
        self._has_unstamped = False
        unlock(self._lock)
        if has_query and self.worker is not None:
            self.worker.notify()
        return 0

    def release(self, int64_t confirmed):
        """Remove the answered reads up to a read number that a quorum has confirmed, and return their replies."""
        cdef Read *released
        self.release_reads(confirmed, &released)
        return replies_of(released)

    cdef int release_reads(self, int64_t confirmed, Read **released) except -1 nogil:
        # `end` is where the address of the next released read belongs.
        cdef Read **end = released
        cdef Read *previous = NULL
        released[0] = NULL
        lock(self._lock)
        cdef bint was_full = self._unsent_size >= self._unsent_size_max
        cdef Py_ssize_t remaining = self._answered_count
        cdef Read *item = self._first
        cdef bint is_answered
        while remaining:
            is_answered = item.request.reply is not NULL
            if is_answered:
                remaining -= 1
            # A read without a stamp has the number 0.
            if is_answered and 0 < item.number <= confirmed:
                end[0] = item
                end = &item.next
                item = self._unlink(previous, item)
            else:
                previous = item
                item = item.next
        unlock(self._lock)
        if was_full and released[0] is not NULL and self.worker is not None:
            self.worker.notify()
        return 0

    def withdraw(self):
        """Remove all reads without replying, and return their identities and message ids."""
        lock(self._lock)
        cdef Read *first = self._first
        self._first = NULL
        self._last = NULL
        self._answered_count = 0
        self._unsent_size = 0
        unlock(self._lock)
        return [tuple(reply[:2]) for reply in replies_of(first)]

    # --- the worker ---------------------------------------------------------------------------------------------------

    @property
    def is_full(self):
        """Whether the worker must wait until replies are released."""
        lock(self._lock)
        cdef bint result = self._unsent_size >= self._unsent_size_max
        unlock(self._lock)
        return result

    def take(self):
        """Return the new queries as (serial number, read index, key, header, body, time of arrival).

        They are taken in order of arrival, so those behind a local query wait for its stamp.
        """
        cdef list queries = []
        lock(self._lock)
        cdef Read *copies = self._copy_new_queries()
        unlock(self._lock)
        try:
            while copies is not NULL:
                identity, _, key, header, body = list_of(copies.request.frames)
                if not identity:  # A local query.
                    key = None
                queries.append((copies.serial, copies.index, key, header, body, copies.request.received_at))
                copies = free_read(copies)
        finally:
            while copies is not NULL:
                copies = free_read(copies)
        return queries

    cdef Read *_copy_new_queries(self) noexcept nogil:
        """Mark the new queries as taken, and return a linked list of copies. The caller must hold the lock."""
        cdef Read *copies = NULL
        # `end` is where the address of the next copy belongs.
        cdef Read **end = &copies
        cdef Read *copy
        cdef Frames *frames
        if self._taken >= self._serial:
            return NULL
        cdef Read *item = self._first
        while item is not NULL:
            if item.number == 0 and item.request.reply is NULL:
                break  # This local query has no stamp yet.
            if item.serial > self._taken and item.request.reply is NULL:
                copy = <Read *> malloc(sizeof(Read))
                frames = try_copy_frames(item.request.frames.spans, REQUEST_FRAMES)
                if copy is NULL or frames is NULL:
                    # There is no memory, so this query stays new until the next `take`.
                    free(copy)
                    free(frames)
                    break
                copy[0] = item[0]
                copy.next = NULL
                copy.request.frames = frames
                end[0] = copy
                end = &copy.next
            self._taken = max(self._taken, item.serial)
            item = item.next
        return copies

    def answer(self, uint64_t serial, bytes reply):
        """Give a taken query its reply, or with None, remove it."""
        cdef Frames *frames = NULL
        if reply is not None:
            frames = copy_list([reply])
        cdef Read *previous = NULL
        lock(self._lock)
        cdef Read *item = self._first
        while item is not NULL and item.serial != serial:
            previous = item
            item = item.next
        cdef bint is_pending = item is not NULL and item.request.reply is NULL
        if is_pending and frames is NULL:
            self._unlink(previous, item)
        elif is_pending:
            item.request.reply = frames
            self._answered_count += 1
            self._unsent_size += frames.spans[0].size
        unlock(self._lock)
        if not is_pending:
            free(frames)
        elif frames is NULL:
            free_read(item)
        else:
            self._peer.notify()
