# cython: language_level=3, cdivision=True
"""The queues between the peer's thread and the threads that run application code.

The pure-Python fallback, server/engine/_queues.py, documents the interface in full. Import either module through
`zmqraft.server.engine.queues`.

The commit loop uses these queues without the GIL. So their items are C memory, and Python objects are created only
after a lock is released.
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

# The fallback explains these.
cdef enum:
    JOB_SIZE = 256
    HEADER_WEIGHT = 100
    HEADER_SIZE_MAX = 512 * 1024
    SMALL_SIZE = 32 * 1024
    LOCAL_COUNT_MAX = 1024

cdef double TIMEOUT_MAX = 1e9
# A MessagePack uint64, which `release_call` fills in.
cdef bytes INDEX_PLACEHOLDER = b"\xcf" + bytes(8)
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
    cdef Py_ssize_t position, size = sizeof(Frames) + count * sizeof(Span)
    cdef Frames *frames
    cdef uint8_t *data
    for position in range(count):
        size += spans[position].size
    frames = <Frames *> malloc(size)
    if frames is NULL:
        return NULL
    frames.count, frames.spans = count, <Span *> (frames + 1)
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


cdef Frames *frames_of(list items) except NULL:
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
        self._reader = self._writer = -1
        self._callback = callback
        self._guard, self._bell = new_lock(), new_lock()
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
        # A forked child may have written to the pipe, too.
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
        # Round up, so that a timeout never ends before the caller's deadline.
        cdef long long microseconds = <long long> (min(timeout, TIMEOUT_MAX) * 1e6) + 1 if timeout > 0 else 0
        with nogil:
            if PyThread_acquire_lock_timed(self._bell, microseconds, False):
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
        reader, writer = self._reader, self._writer
        self._reader = self._writer = -1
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
        self._applied_index, self._applier, self._peer = applied_index, applier, peer
        self._lock = new_lock()

    def __dealloc__(self):
        cdef ApplyJob *job
        while self._first is not NULL:
            job, self._first = self._first, self._first.next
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
        Py_INCREF(job)
        self._add(ApplyJob(NULL, <PyObject *> job, NULL, 0, is_batch, batch_size(job) if is_batch else 0))

    cdef int put_entries(
        self, int64_t first_index, const unsigned char *start, const uint64_t *offsets, Py_ssize_t count
    ) except -1 nogil:
        cdef Span spans[2]
        spans[0] = Span(<const uint8_t *> offsets, (count + 1) * sizeof(uint64_t))
        spans[1] = Span(start, offsets[count] - offsets[0])
        return self._add(ApplyJob(NULL, NULL, copy_frames(spans, 2), first_index, True, spans[1].size))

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
        job = self._pop(True, 0)
        if not isinstance(job, EntryBatch):
            return job
        cdef list batches = []
        while job is not None:
            batches.append(job)
            size_max -= batch_size(job)
            job = self._pop(False, size_max)
        return EntryBatch.join(batches)

    cdef object _pop(self, bint is_first, Py_ssize_t size_max):
        """Remove the next job. Unless it ``is_first``, it must be a batch of at most ``size_max`` bytes."""
        cdef Span *spans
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
            spans = job.entries.spans
            count = spans[0].size // sizeof(uint64_t) - 1
            return copy_batch(job.first_index, spans[1].start, <const uint64_t *> spans[0].start, count)
        finally:
            free_job(job)

    def finish(self, int64_t applied_index):
        """Report that the jobs from `take` are done, and that the state machine is at ``applied_index``."""
        lock(self._lock)
        self._size -= self._taken_size
        self._applied_index, self._taken_size = applied_index, 0
        unlock(self._lock)
        self._peer.notify()


cdef void free_job(ApplyJob *job) noexcept:
    Py_XDECREF(job.item)
    free(job.entries)
    free(job)


cdef inline QueuedCall new_call(Frames *frames, Py_ssize_t size, double now) noexcept nogil:
    return QueuedCall(frames, route_hash_of(frames.spans), size, now, NULL, 0, 0)


cdef void free_call(QueuedCall *call) noexcept nogil:
    free(call.frames)
    free(call.reply)


cdef void free_proposal(QueuedProposal *proposal) noexcept nogil:
    free(proposal.payloads)
    free(proposal.member_ids)
    free(proposal)


cdef uint64_t route_hash_of(const Span *frames) noexcept nogil:
    """Return the FNV-1a hash of an identity and the start of a message id."""
    cdef uint64_t value = 0xCBF29CE484222325
    cdef Py_ssize_t frame, position
    for frame in range(CALL_MESSAGE_ID + 1):
        for position in range(min(frames[frame].size, 32)):
            value = (value ^ frames[frame].start[position]) * <uint64_t> 0x100000001B3
    return value


cdef bint has_route(QueuedCall *call, const Span *frames, uint64_t route_hash) noexcept nogil:
    return (
        call.route_hash == route_hash
        and call.frames is not NULL
        and is_equal(call.frames.spans[CALL_IDENTITY], frames[CALL_IDENTITY])
        and is_equal(call.frames.spans[CALL_MESSAGE_ID], frames[CALL_MESSAGE_ID])
    )


cdef Py_ssize_t weight_of(const Span *frames) noexcept nogil:
    cdef Py_ssize_t header_size = frames[CALL_HEADER].size
    cdef Py_ssize_t size = frames[CALL_MESSAGE_ID].size + header_size + frames[CALL_BODY].size
    return size + min(HEADER_WEIGHT * header_size, <Py_ssize_t> HEADER_SIZE_MAX)


cdef inline Py_ssize_t limit_for(Py_ssize_t size, Py_ssize_t size_max) noexcept nogil:
    return size_max - (size_max // 4 if size > SMALL_SIZE else 0)


cdef void store_index(Frames *reply, int64_t index) noexcept nogil:
    """Fill in the `INDEX_PLACEHOLDER` at the end of a reply."""
    cdef uint8_t *end = <uint8_t *> reply.spans[0].start + reply.spans[0].size
    cdef int position
    for position in range(8):
        end[-1 - position] = <uint8_t> (index >> (8 * position))


cdef tuple route_of(QueuedCall *call):
    return bytes_of(call.frames.spans[CALL_IDENTITY]), bytes_of(call.frames.spans[CALL_MESSAGE_ID])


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
        self.term, self._peer, self._count_max, self._size_max = term, peer, max(count_max, 1), size_max
        self._lock, self._capacity = new_lock(), self._count_max + LOCAL_COUNT_MAX
        self._calls = <QueuedCall *> calloc(self._capacity, sizeof(QueuedCall))
        if self._calls is NULL:
            raise MemoryError()

    def __dealloc__(self):
        cdef uint64_t number
        for number in range(self._head, self._tail):
            free_call(self._slot(number))
        self._drop_proposals()
        free(self._calls)
        free(self._indexes)
        if self._lock is not NULL:
            PyThread_free_lock(self._lock)

    cdef QueuedCall *_slot(self, uint64_t number) noexcept nogil:
        return &self._calls[number % self._capacity]

    cdef void _remove(self, QueuedCall *slot, QueuedCall *call) noexcept nogil:
        """Move a request out of the ring, and advance the head past the empty slots."""
        call[0] = slot[0]
        memset(slot, 0, sizeof(QueuedCall))
        self._size -= call.size
        while self._head < self._tail and self._slot(self._head).frames is NULL:
            self._head += 1
        self._accepted, self._taken = max(self._accepted, self._head), max(self._taken, self._head)

    cdef void _drop_proposals(self) noexcept nogil:
        cdef QueuedProposal *proposal
        while self._first is not NULL:
            proposal, self._first = self._first, self._first.next
            free_proposal(proposal)

    # --- the peer's thread ------------------------------------------------------------------------------------------

    def add(self, bytes identity, bytes message_id, bytes key, bytes header, bytes body, double now):
        """Add a request from a connection with this ``key``, or return why it must be dropped."""
        cdef Span frames[CALL_FRAMES]
        frames[:] = [span_of(identity), span_of(message_id), span_of(key), span_of(header), span_of(body)]
        return DROP_REASONS[self.add_call(frames, now)]

    cdef int add_call(self, const Span *frames, double now) except -1 nogil:
        cdef bint is_local = frames[CALL_IDENTITY].size == 0
        cdef Py_ssize_t size = 0 if is_local else weight_of(frames)
        cdef QueuedCall call = new_call(copy_frames(frames, CALL_FRAMES), size, now)
        cdef int result = CALL_ADDED
        cdef uint64_t number
        lock(self._lock)
        if self._tail - self._head >= (self._capacity if is_local else self._count_max):
            result = CALL_OVER_LIMIT
        elif not is_local and self._size >= limit_for(size, self._size_max):
            result = CALL_OVER_LIMIT
        # Few requests are pending, and even a full ring takes less time to scan than one request takes to run.
        for number in range(self._head, self._tail):
            if has_route(self._slot(number), frames, call.route_hash):
                result = CALL_RETRANSMITTED
        if result == CALL_ADDED:
            self._slot(self._tail)[0] = call
            self._tail += 1
            self._size += size
        unlock(self._lock)
        if result != CALL_ADDED:
            free_call(&call)
        elif self.executor is not None:
            self.executor.notify()
        return result

    def add_local(self, bytes message_id, double now):
        """Add a request of this process, and return whether there was room. Any thread may call this.

        Its body is the message id, and its reply is never released.
        """
        cdef Span frames[CALL_FRAMES]
        cdef Span empty = span_of(b"")
        frames[:] = [empty, span_of(message_id), empty, empty, span_of(message_id)]
        return self.add_call(frames, now) == CALL_ADDED

    def next_proposal(self):
        """Return the payloads and member ids of the oldest proposal, or None. Then call `accept` or `refuse`."""
        cdef QueuedProposal *proposal = self.peek_proposal()
        return None if proposal is NULL else (list_of(proposal.payloads), list_of(proposal.member_ids))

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
        cdef QueuedCall *call
        cdef int64_t *grown
        lock(self._lock)
        if self._index_count == self._index_capacity:
            grown = <int64_t *> realloc(self._indexes, (2 * self._index_capacity + 16) * sizeof(int64_t))
            if grown is NULL:
                unlock(self._lock)
                with gil:
                    raise MemoryError()
            self._indexes, self._index_capacity = grown, 2 * self._index_capacity + 16
        self._indexes[self._index_count] = index
        self._index_count += 1
        cdef QueuedProposal *proposal = self._first
        self._first = proposal.next
        while self._accepted < self._taken:
            call = self._slot(self._accepted)
            if call.frames is not NULL and call.proposal != proposal.number:
                break
            call.index = index
            self._accepted += 1
        unlock(self._lock)
        free_proposal(proposal)
        return 0

    def refuse(self):
        """Discard all proposals that are not accepted, and begin a new generation."""
        lock(self._lock)
        self.generation += 1
        self._drop_proposals()
        # Skip a number, which an interrupted `propose` may have given to some requests.
        self._proposal_count += 1
        self._taken = self._accepted
        unlock(self._lock)

    def release(self, int64_t commit_index):
        """Remove the committed requests, and return their replies. The index is appended as a MessagePack uint64."""
        cdef QueuedCall call
        cdef list replies = []
        while self.release_call(commit_index, <Py_ssize_t> 1 << 62, &call):
            try:
                if call.frames.spans[CALL_IDENTITY].size:
                    replies.append([*route_of(&call), bytes_of(call.reply.spans[0])])
            finally:
                free_call(&call)
        return replies

    cdef int release_call(self, int64_t commit_index, Py_ssize_t size_max, QueuedCall *call) noexcept nogil:
        cdef int result = 0
        lock(self._lock)
        cdef QueuedCall *slot = self._slot(self._head)
        if self._head < self._accepted and slot.index <= commit_index:
            result = 1 if slot.reply.spans[0].size < size_max or not slot.frames.spans[CALL_IDENTITY].size else -1
        if result == 1:
            self._remove(slot, call)
        unlock(self._lock)
        if result == 1:
            store_index(call.reply, call.index)
        return result

    def withdraw(self, *, bint keeps_accepted):
        """After `refuse`, remove requests without replying, and return their identities and message ids."""
        cdef list routes = []
        cdef uint64_t number
        cdef QueuedCall call
        lock(self._lock)
        cdef uint64_t first = self._accepted if keeps_accepted else self._head, end = self._tail
        unlock(self._lock)
        for number in range(first, end):
            lock(self._lock)
            self._remove(self._slot(number), &call)
            unlock(self._lock)
            try:
                if call.frames is not NULL:
                    routes.append(route_of(&call))
            finally:
                free_call(&call)
        return routes

    # --- other threads ----------------------------------------------------------------------------------------------

    def take(self, int64_t generation):
        """Return the waiting requests as (number, key, header, body, time of arrival); none to an old generation."""
        cdef list requests = []
        cdef uint64_t number
        cdef QueuedCall call
        cdef Frames *copy
        cdef bint is_local
        while True:
            lock(self._lock)
            if generation != self.generation or self._taken == self._tail:
                unlock(self._lock)
                return requests
            number, call = self._taken, self._slot(self._taken)[0]
            self._taken += 1
            # The ring keeps the original, in case the request has to run again.
            copy = NULL if call.frames is NULL else try_copy_frames(call.frames.spans + CALL_KEY, 3)
            is_local = copy is not NULL and call.frames.spans[CALL_IDENTITY].size == 0
            unlock(self._lock)
            if call.frames is NULL:
                continue
            if copy is NULL:
                raise MemoryError()
            try:
                key, header, body = list_of(copy)
                requests.append((number, None if is_local else key, header, body, call.received_at))
            finally:
                free(copy)

    def discard(self, uint64_t number):
        """Remove a taken request that gets no reply."""
        cdef QueuedCall call
        memset(&call, 0, sizeof(QueuedCall))
        lock(self._lock)
        if self._head <= number < self._tail:
            self._remove(self._slot(number), &call)
        unlock(self._lock)
        free_call(&call)

    def propose(self, int64_t generation, list payloads not None, list member_ids not None, replies):
        """Queue entries for the log. Return False if the generation has ended.

        Args:
            generation: That of the executor.
            payloads: The data of consecutive entries.
            member_ids: The members that must be notified of the commit at once, in UTF-8.
            replies: For the oldest taken requests, their numbers and their replies without the index.
        """
        cdef uint64_t number
        cdef Frames *reply
        cdef QueuedCall *call
        cdef QueuedProposal *proposal = <QueuedProposal *> calloc(1, sizeof(QueuedProposal))
        if proposal is NULL:
            raise MemoryError()
        try:
            proposal.payloads, proposal.member_ids = frames_of(payloads), frames_of(member_ids)
            for number, start in replies:
                reply = frames_of([start + INDEX_PLACEHOLDER])
                lock(self._lock)
                call = self._slot(number)
                if generation == self.generation and self._accepted <= number < self._taken and call.frames is not NULL:
                    call.reply, reply = reply, call.reply
                    call.proposal = self._proposal_count + 1
                unlock(self._lock)
                free(reply)
        except BaseException:
            free_proposal(proposal)
            raise
        lock(self._lock)
        cdef bint is_current = generation == self.generation
        if is_current:
            proposal.number = self._proposal_count = self._proposal_count + 1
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

    def take_indexes(self):
        """Return the last index of each proposal that was accepted since the previous call."""
        lock(self._lock)
        cdef int64_t *indexes = self._indexes
        cdef Py_ssize_t count = self._index_count
        self._indexes, self._index_count, self._index_capacity = NULL, 0, 0
        unlock(self._lock)
        try:
            return [indexes[position] for position in range(count)]
        finally:
            free(indexes)


cdef Read *free_read(Read *item) noexcept nogil:
    cdef Read *following = item.next
    free_call(&item.call)
    free(item)
    return following


cdef list replies_of(Read *item):
    """Free a list of reads, and return the identity and message id of each, followed by its reply if it has one."""
    cdef list replies = []
    try:
        while item is not NULL:
            replies.append([*route_of(&item.call), *(() if item.call.reply is NULL else list_of(item.call.reply))])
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
        self.term, self._peer = term, peer
        self._count_max, self._size_max, self._unsent_size_max = limits
        self._lock = new_lock()
        start, refresh = headers
        self._headers = frames_of([start, refresh])

    def __dealloc__(self):
        while self._first is not NULL:
            self._first = free_read(self._first)
        free(self._headers)
        free(self._refresh_reply)
        if self._lock is not NULL:
            PyThread_free_lock(self._lock)

    cdef Read *_unlink(self, Read *previous, Read *item) noexcept nogil:
        """Remove a read from the list, and return the next one."""
        cdef Read *following = item.next
        if previous is NULL:
            self._first = following
        else:
            previous.next = following
        if following is NULL:
            self._last = previous
        if item.call.reply is not NULL:
            self._answered_count -= 1
            self._unsent_size -= item.call.reply.spans[0].size
        item.next = NULL
        return following

    # --- the peer's thread ------------------------------------------------------------------------------------------

    def answer_refreshes(self, bytes reply not None):
        """From now on, answer each refresh without the worker: with this reply, followed by the read index."""
        cdef Frames *frames = frames_of([reply + INDEX_PLACEHOLDER])
        lock(self._lock)
        frames, self._refresh_reply = self._refresh_reply, frames
        unlock(self._lock)
        free(frames)

    def accepts(self, bytes header not None):
        """Return whether a request with this header belongs here."""
        return self.is_query(span_of(header))

    cdef bint is_query(self, Span header) noexcept nogil:
        cdef Span start = self._headers.spans[0]
        return header.size >= start.size and is_equal(Span(header.start, start.size), start)

    def add(self, request, int64_t number, int64_t index, double now):
        """Add a read with its read number and index, or return why it must be dropped.

        ``request`` has the identity, message id, key, header and body.
        """
        cdef Span frames[CALL_FRAMES]
        cdef tuple owners = tuple(request)
        for position in range(CALL_FRAMES):
            frames[position] = span_of(owners[position])
        return DROP_REASONS[self.add_read(frames, number, index, now, self._count_max)]

    def add_local(self, bytes message_id, bytes header, bytes body, double now):
        """Add a read of this process, which the peer's thread then stamps. Any thread may call this."""
        self.add((b"", message_id, b"", header, body), 0, 0, now)

    cdef int add_read(
        self, const Span *frames, int64_t number, int64_t index, double now, Py_ssize_t count_max
    ) except -1 nogil:
        cdef bint is_local = frames[CALL_IDENTITY].size == 0, is_refresh
        cdef QueuedCall call = new_call(copy_frames(frames, CALL_FRAMES), weight_of(frames), now)
        cdef Read *item = <Read *> malloc(sizeof(Read))
        cdef Read *other
        cdef Py_ssize_t count = 0, size = 0, key_count = 0, key_size = 0
        cdef int result = CALL_ADDED
        if item is NULL:
            free_call(&call)
            with gil:
                raise MemoryError()
        lock(self._lock)
        other = NULL if is_local else self._first
        while other is not NULL:
            count, size = count + 1, size + other.call.size
            if is_equal(other.call.frames.spans[CALL_KEY], frames[CALL_KEY]):
                key_count, key_size = key_count + 1, key_size + other.call.size
                if has_route(&other.call, frames, call.route_hash):
                    result = CALL_RETRANSMITTED
            other = other.next
        if result == CALL_ADDED and (
            key_count >= min(count_max, self._count_max)
            or count // 2 >= self._count_max
            or max(key_size, size // 2) >= limit_for(call.size, self._size_max)
        ):
            result = CALL_OVER_LIMIT
        if result == CALL_ADDED and self._refresh_reply is not NULL:
            if is_equal(frames[CALL_HEADER], self._headers.spans[1]) and not frames[CALL_BODY].size:
                # Without memory for the copy, the worker answers.
                call.reply = try_copy_frames(self._refresh_reply.spans, 1)
        is_refresh = call.reply is not NULL
        if is_refresh:
            store_index(call.reply, index)
            self._answered_count += 1
            self._unsent_size += call.reply.spans[0].size
        self._serial += 1
        item[0] = Read(NULL, call, self._serial, number, index)
        if result == CALL_ADDED:
            if self._last is NULL:
                self._first = item
            else:
                self._last.next = item
            self._last = item
            self._has_unstamped |= is_local
        unlock(self._lock)
        if result != CALL_ADDED:
            free_read(item)
        elif is_local:
            self._peer.notify()
        elif not is_refresh and self.worker is not None:
            self.worker.notify()
        return result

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
                item.number, item.index = number, index
                if item.call.reply is NULL:
                    has_query = True
                else:
                    store_index(item.call.reply, index)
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
        cdef Read **end = released
        cdef Read *previous = NULL
        released[0] = NULL
        lock(self._lock)
        cdef bint was_full = self._unsent_size >= self._unsent_size_max
        cdef Py_ssize_t remaining = self._answered_count
        cdef Read *item = self._first
        while remaining:
            remaining -= item.call.reply is not NULL
            if item.call.reply is not NULL and 0 < item.number <= confirmed:
                end[0], end = item, &item.next
                item = self._unlink(previous, item)
            else:
                previous, item = item, item.next
        unlock(self._lock)
        if was_full and released[0] is not NULL and self.worker is not None:
            self.worker.notify()
        return 0

    def withdraw(self):
        """Remove all reads without replying, and return their identities and message ids."""
        lock(self._lock)
        cdef Read *first = self._first
        self._first = self._last = NULL
        self._answered_count = self._unsent_size = 0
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
        cdef Read *copies = NULL
        cdef Read **end = &copies
        cdef Read *copy
        cdef Frames *frames
        cdef list queries = []
        lock(self._lock)
        cdef Read *item = self._first if self._taken < self._serial else NULL
        while item is not NULL and (item.number or item.call.reply is not NULL):
            if item.serial > self._taken and item.call.reply is NULL:
                copy, frames = <Read *> malloc(sizeof(Read)), try_copy_frames(item.call.frames.spans, CALL_FRAMES)
                if copy is NULL or frames is NULL:
                    free(copy)
                    free(frames)
                    break
                copy[0] = item[0]
                copy.next, copy.call.frames = NULL, frames
                end[0], end = copy, &copy.next
            self._taken, item = max(self._taken, item.serial), item.next
        unlock(self._lock)
        try:
            while copies is not NULL:
                identity, _, key, header, body = list_of(copies.call.frames)
                queries.append(
                    (copies.serial, copies.index, key if identity else None, header, body, copies.call.received_at)
                )
                copies = free_read(copies)
        finally:
            while copies is not NULL:
                copies = free_read(copies)
        return queries

    def answer(self, uint64_t serial, bytes reply):
        """Give a taken query its reply, or with None, remove it."""
        cdef Frames *frames = NULL if reply is None else frames_of([reply])
        cdef Read *previous = NULL
        lock(self._lock)
        cdef Read *item = self._first
        while item is not NULL and item.serial != serial:
            previous, item = item, item.next
        cdef bint is_pending = item is not NULL and item.call.reply is NULL
        if is_pending and frames is NULL:
            self._unlink(previous, item)
        elif is_pending:
            item.call.reply = frames
            self._answered_count += 1
            self._unsent_size += frames.spans[0].size
        unlock(self._lock)
        if not is_pending:
            free(frames)
        elif frames is NULL:
            free_read(item)
        else:
            self._peer.notify()
