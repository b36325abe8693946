# cython: language_level=3
"""Passes the updates of the leader's own process to the peer's thread, which reads them like those of a socket.

The lanes (lane.pyx) fill the inbox. There is no fallback, because only the compiled build has lanes.
"""

cimport cython
from cpython.pythread cimport (
    WAIT_LOCK,
    PyThread_acquire_lock,
    PyThread_allocate_lock,
    PyThread_free_lock,
    PyThread_release_lock,
)
from libc.stdint cimport uint8_t
from libc.stdlib cimport free, malloc
from libc.string cimport memset

from zmqraft._speedups.frames cimport bytes_of, span_of, store_uint
from zmqraft._speedups.queues cimport copy_frames

from zmqraft import constants

cdef enum:
    # The frames of a message, of which the ticket is the last one.
    FRAME_COUNT = 7
    TICKET_SIZE = 24

cdef bytes LOCAL_IDENTITY = constants.LOCAL_IDENTITY
cdef bytes UPDATES = constants.UPDATES


@cython.final
cdef class Inbox:
    """A queue of Updates messages. Each has a ticket, so that the leader takes it only whole, and only in its turn.

    After a message that the leader declines, it must take no later one, which would overtake that message. So the host
    then closes the inbox, and opens a new one.

    Args:
        peer: Set when there is a new message.
        client_id: The client id of the tickets. It must differ from that of the previous inbox.
    """

    def __cinit__(self, Wakeup peer not None, uint64_t client_id):
        self._peer = peer
        self._client_id = client_id
        self._lock = PyThread_allocate_lock()
        if self._lock is NULL:
            raise MemoryError()

    def __dealloc__(self):
        free_letters(self._first)
        if self._lock is not NULL:
            PyThread_free_lock(self._lock)

    def put(self, bytes message_id not None, bytes secret not None, bytes table not None, bytes entries not None):
        """Add a message, as a lane does. The simulator has no lanes, because it has no threads."""
        self.add(span_of(message_id), span_of(secret), span_of(table), span_of(entries))

    cdef int64_t add(self, Span message_id, Span secret, Span table, Span entries) except -1:
        cdef uint8_t blank[TICKET_SIZE]
        memset(blank, 0, TICKET_SIZE)
        cdef Span frames[FRAME_COUNT]
        frames[:] = [
            span_of(LOCAL_IDENTITY), message_id, span_of(UPDATES), secret, table, entries, Span(&blank[0], TICKET_SIZE)
        ]
        cdef Letter *letter = new_letter(copy_frames(frames, FRAME_COUNT))
        cdef uint8_t *ticket = <uint8_t *> letter.message.spans[FRAME_COUNT - 1].start
        cdef int64_t number = 0
        PyThread_acquire_lock(self._lock, WAIT_LOCK)
        if not self._is_closed:
            self._added_count += 1
            number = self._added_count
            store_uint(ticket, self._client_id, 8)
            store_uint(ticket + 8, number - 1, 8)
            store_uint(ticket + 16, number, 8)
            if self._first is NULL:
                self._first = letter
            else:
                self._last.next = letter
            self._last = letter
        PyThread_release_lock(self._lock)
        if number:
            self._peer.notify()
        else:
            free_letters(letter)
        return number

    cdef bint is_closed(self) noexcept:
        PyThread_acquire_lock(self._lock, WAIT_LOCK)
        cdef bint is_closed = self._is_closed
        PyThread_release_lock(self._lock)
        return is_closed

    cdef bint is_empty(self) noexcept:
        return self.peek() is NULL

    cdef bint is_taken(self, int64_t number) noexcept:
        PyThread_acquire_lock(self._lock, WAIT_LOCK)
        cdef bint is_taken = number <= self._taken_count
        PyThread_release_lock(self._lock)
        return is_taken

    cdef bint may_be_taken(self, int64_t number) noexcept:
        # No message is taken once the inbox is closed.
        return not self.is_closed() or self.is_taken(number)

    # --- in the peer's thread -----------------------------------------------------------------------------------------

    cdef Frames *peek(self) noexcept nogil:
        PyThread_acquire_lock(self._lock, WAIT_LOCK)
        cdef Frames *message = NULL if self._first is NULL else self._first.message
        PyThread_release_lock(self._lock)
        return message

    cdef void pop(self) noexcept nogil:
        PyThread_acquire_lock(self._lock, WAIT_LOCK)
        cdef Letter *letter = self._first
        self._first = letter.next
        self._taken_count += 1
        PyThread_release_lock(self._lock)
        letter.next = NULL
        free_letters(letter)

    def drain(self, offer):
        """Pass the frames of each message to ``offer``, which returns whether it takes them. Return False if not."""
        cdef Frames *message = self.peek()
        while message is not NULL:
            if not offer([bytes_of(message.spans[position]) for position in range(message.count)]):
                return False
            self.pop()
            message = self.peek()
        return True

    def close(self):
        """Drop the messages that are not taken, and refuse further ones."""
        PyThread_acquire_lock(self._lock, WAIT_LOCK)
        cdef Letter *first = self._first
        self._first = NULL
        self._is_closed = True
        PyThread_release_lock(self._lock)
        free_letters(first)


cdef Letter *new_letter(Frames *message) except NULL:
    """Return a letter that owns ``message``."""
    cdef Letter *letter = <Letter *> malloc(sizeof(Letter))
    if letter is NULL:
        free(message)
        raise MemoryError()
    letter[0] = Letter(next=NULL, message=message)
    return letter


cdef void free_letters(Letter *letter) noexcept nogil:
    """Free a letter and all that follow it."""
    cdef Letter *following
    while letter is not NULL:
        following = letter.next
        free(letter.message)
        free(letter)
        letter = following
