# cython: language_level=3
"""The pending calls of `ZmqRaft.apply` in the leader's own process, which bypass the session.

A `Lane` packs the `Call`s of one client into messages, and puts those into the leader's `Inbox`. The applier recognizes
their entries by the request ids, and completes them. So a call that succeeds runs almost no Python code. The subclasses
in thread_lane.pyx and task_lane.pyx decide when to send, and wake the callers.

A lane never retries a call, and never fails one. If anything goes wrong, its *owner* closes it, and hands all calls
over to the session; see server/host/direct_calls.py. There is no fallback: the pure build uses only the session.

Callers, the applier and signal handlers share a lane, so it cannot have a lock, which a handler could find taken. It
uses critical sections, which are the GIL in a build that has one. Python code would suspend them. So until its changes
are complete, a section calls no Python function, frees no call, and creates nothing that the garbage collector tracks.
"""

import os
from time import time

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from libc.math cimport INFINITY
from libc.stdlib cimport free, malloc
from libc.string cimport memcmp, memcpy, memset

from zmqraft._speedups.frames cimport ENTRY_HEADER_SIZE, Span, bytes_of, is_equal, span_of, store_uint
from zmqraft._speedups.log_index cimport EntryBatch

from zmqraft import constants

cdef extern from "Python.h":
    int PyList_SetSlice(object items, Py_ssize_t start, Py_ssize_t stop, PyObject *replacement) except -1

cdef enum:
    # A copy from requester.py.
    BATCH_SIZE_MAX = 256 * 1024
    # The bytes of each item in a message's table of offsets.
    OFFSET_SIZE = 4

cdef Py_ssize_t UPDATES_MAX = constants.UPDATES_MAX
# A larger timeout may not fit into a float.
cdef object INTEGER_TIMEOUT_MAX = 10**9


cdef int drop_first(list items, Py_ssize_t count) except -1:
    return PyList_SetSlice(items, 0, count, NULL)


cdef class Call:
    """An update on a lane. It stays its caller's future even after the session has taken it over."""

    cdef bint has_finished(self) noexcept:
        with cython.critical_section(self.lane):
            return self.is_done

    def done(self):
        """Return whether the call has its outcome, or is cancelled."""
        return self.has_finished()

    def result(self):
        """Return the result of a call that is done, or raise its error, but only once. Only for the caller."""
        self._take_future()
        outcome = self.outcome
        if outcome is None or type(outcome) is bytes:
            return outcome
        self.outcome = None  # The traceback refers to this object, which would be a reference cycle.
        if not isinstance(outcome, BaseException):
            outcome = self.lane.owner.error_of(outcome, bytes_of(Span(&self.id[0], REQUEST_ID_SIZE)))
        raise outcome

    def set_result(self, outcome, /):
        """Complete the call with a result or an exception, unless it is done. Return whether it was not."""
        with cython.critical_section(self.lane):
            if self.is_done:
                return False
            self.lane._finish(self, outcome)
        self.lane.wake(is_applier=False)
        return True

    def abandon(self, outcome, /):
        """Do as `set_result`, and cancel the call in the session. An update that was sent may still be committed."""
        if not self.set_result(outcome):
            return False
        future = self._take_future()
        if future is not None:
            future.cancel_request()
        return True

    cdef inline object _take_future(self):
        """Remove and return the future, which would be a reference cycle."""
        with cython.critical_section(self.lane):
            future = self._future
            self._future = None
        return future

    def hand_to(self, future, /):
        """Record the call's future in the session. Return False if the call is done, and needs none."""
        with cython.critical_section(self.lane):
            if self.is_done:
                return False
            self._future = future
        return True

    def sent_request_id(self):
        """Return the request id, or None if the call has none yet."""
        with cython.critical_section(self.lane):
            future = self._future
            if future is None:
                return bytes_of(Span(&self.id[0], REQUEST_ID_SIZE)) if self.has_own_id or self.message_number else None
        return future.sent_request_id()


cdef class Lane:
    """The direct calls of one client, in their order.

    Args:
        owner: The `DirectCalls`.
        secret: The cluster secret.
        data_size_max: The bytes of the largest update.
        count_max: The most calls that may be pending.
        size_max: The most bytes that they may have.
    """

    def __init__(
        self, owner, bytes secret not None, Py_ssize_t data_size_max, Py_ssize_t count_max, Py_ssize_t size_max
    ):
        self.owner = owner
        self._secret = secret
        self._data_size_max = data_size_max
        self._count_max = count_max
        self._size_max = size_max
        self._closed_until = -INFINITY
        self._sent = []
        self.unsent = []
        self.done = []

    # --- opening and closing ------------------------------------------------------------------------------------------

    def offer(self, Inbox inbox):
        """Let the lane open in this inbox from now on, or with None, in none."""
        with cython.critical_section(self):
            self._offered = inbox

    cdef bint may_accept(self) noexcept:
        return self.is_open or (self._offered is not None and monotonic() >= self._closed_until)

    cdef bint try_open(self) except -1:
        if self.is_open:
            return True
        self._drop_done()
        with cython.critical_section(self):
            if self.is_open or not self.may_accept() or self._sent:
                return self.is_open
            # If the inbox is not empty, the peer's thread may be stalled, and calls that time out would pile up there.
            if self._offered.is_empty() and not self._offered.is_closed():
                self._inbox = self._offered
                self.is_open = True
            return self.is_open

    def close(self, double pause_s):
        """Accept no calls for some seconds, and return the pending ones in their order. Some may be done by now.

        The applier still completes the calls that were sent, so that it cannot miss an entry during the handover.
        """
        cdef list calls = []
        cdef Call call
        with cython.critical_section(self):
            self._closed_until = max(self._closed_until, monotonic() + pause_s)
            if not self.is_open:
                return calls
            self.is_open = False
            self.is_held = False
            for call in self._sent:
                if not call.is_done and not self._inbox.may_be_taken(call.message_number):
                    call.message_number = 0
                    call.run_number = 0
                calls.append(call)
            for call in self.unsent:
                calls.append(call)
            drop_first(self.unsent, len(self.unsent))
            self._size -= self._unsent_size
            self._unsent_size = 0
        return calls

    def end(self):
        """Close the lane for good, without a handover. This takes no lock, so it is safe in a forked child."""
        with cython.critical_section(self):
            self._closed_until = INFINITY
            self.is_open = False

    @property
    def has_calls(self):
        """Whether the lane is open, and waits for entries or has calls to send."""
        with cython.critical_section(self):
            return self.is_open and len(self._sent) + len(self.unsent) > 0

    def next_deadline(self):
        """Return when the calls must leave the lane: at their earliest deadline, or at once if the inbox is closed."""
        cdef double deadline = INFINITY
        with cython.critical_section(self):
            if self.is_open and self._inbox.is_closed():
                deadline = -INFINITY
            elif self.is_open:
                deadline = min(earliest_deadline(self._sent), earliest_deadline(self.unsent))
        return deadline

    # --- accepting calls ----------------------------------------------------------------------------------------------

    cdef bint prepare(self, Call call, data, request_id, timeout) except -1:
        if type(data) is bytearray or type(data) is memoryview:
            data = bytes(data)
        if type(data) is not bytes or not 0 < PyBytes_GET_SIZE(data) <= self._data_size_max:
            return False
        if request_id is not None:
            if type(request_id) is not bytes or PyBytes_GET_SIZE(request_id) != REQUEST_ID_SIZE:
                return False
            memcpy(call.id, PyBytes_AS_STRING(request_id), REQUEST_ID_SIZE)
            call.has_own_id = True
        cdef double seconds = seconds_of(timeout)
        call.lane = self
        call.data = <bytes> data
        call.started_at = monotonic()
        call.deadline = call.started_at + seconds
        return seconds > 0

    cdef bint add(self, Call call) except -1:
        cdef Py_ssize_t size = PyBytes_GET_SIZE(call.data)
        cdef Py_ssize_t count
        with cython.critical_section(self):
            count = len(self._sent) + len(self.unsent)
            if not self.is_open or count >= self._count_max or self._size + size > self._size_max:
                return False
            if count == 0:
                self.progress_at = call.started_at
            self.unsent.append(call)
            self._size += size
            self._unsent_size += size
        return True

    # --- sending ------------------------------------------------------------------------------------------------------

    cdef bint has_full_message(self) noexcept:
        return len(self.unsent) >= UPDATES_MAX or self._unsent_size >= BATCH_SIZE_MAX

    cdef inline bint _can_send(self) noexcept:
        # Once the inbox is closed, the calls wait for the handover.
        return self.is_open and not self.is_held and len(self.unsent) > 0 and not self._inbox.is_closed()

    cdef int flush(self) except -1:
        cdef uint32_t seconds
        with cython.critical_section(self):
            if not self.unsent:
                return 0
        while True:
            seconds = <uint32_t> <int64_t> <double> time()  # Unlike the C clock, this one follows time-machine.
            with cython.critical_section(self):
                while self._random_count and self._can_send():
                    self._send_message(seconds)
                if not self._can_send():
                    return 0
            random = os.urandom(sizeof(self._random))
            with cython.critical_section(self):
                memcpy(self._random, PyBytes_AS_STRING(random), sizeof(self._random))
                self._random_count = RANDOM_COUNT

    cdef int _send_message(self, uint32_t seconds) except -1:
        """Send the next unsent calls as one message, or drop the next one if it is cancelled."""
        cdef Py_ssize_t count = self._message_length()
        cdef Py_ssize_t position, size = 0
        cdef Call call
        if count == 0:
            size = PyBytes_GET_SIZE((<Call> self.unsent[0]).data)
            self._size -= size
            self._unsent_size -= size
            return drop_first(self.unsent, 1)
        for position in range(count):
            size += PyBytes_GET_SIZE((<Call> self.unsent[position]).data)
        self._assign_ids(count, seconds)
        cdef int64_t number = self._add_to_inbox(count, size)
        if number == 0:
            return 0
        cdef int64_t run_number = self._run_number_of(number)
        if not self._sent:
            self.progress_at = monotonic()
        for position in range(count):
            call = <Call> self.unsent[position]
            call.message_number = number
            call.run_number = run_number
            self._sent.append(call)
        self._unsent_size -= size
        return drop_first(self.unsent, count)

    cdef int64_t _run_number_of(self, int64_t message_number) except -1:
        """Return the `Call.run_number` for the message that was just added."""
        if not self._sent:
            return message_number
        cdef Call last = <Call> self._sent[-1]
        # The peer's thread empties the inbox before it reads other updates.
        if last.message_number == message_number - 1 and not self._inbox.is_taken(last.message_number):
            return last.run_number
        return message_number

    cdef Py_ssize_t _message_length(self) except -1:
        """Return how many of the next unsent calls can share a message."""
        cdef Py_ssize_t count = 0
        cdef Py_ssize_t size = 0
        cdef Call call
        for call in self.unsent:
            size += PyBytes_GET_SIZE(call.data)
            # A caller's own id may be in the log already, and the leader would take the updates before it.
            if call.is_done or (count and (call.has_own_id or size > BATCH_SIZE_MAX)):
                break
            count += 1
            if call.has_own_id or count == UPDATES_MAX:
                break
        return count

    cdef int _assign_ids(self, Py_ssize_t count, uint32_t seconds) except -1:
        """Give the next unsent calls consecutive ids, like `new_request_ids`."""
        if (<Call> self.unsent[0]).has_own_id:
            return 0
        cdef Py_ssize_t position
        cdef Call call
        self._random_count -= 1
        # The last id must not carry into the timestamp.
        cdef uint64_t first = min(self._random[self._random_count], <uint64_t> -count)
        for position in range(count):
            call = <Call> self.unsent[position]
            store_big_endian(call.id, seconds, 4)
            store_big_endian(call.id + 4, first + position, 8)
        return 0

    cdef int64_t _add_to_inbox(self, Py_ssize_t count, Py_ssize_t size) except -1:
        """Pack the next unsent calls, which have ``size`` bytes; see docs/protocol.md, "Packed entries"."""
        cdef uint8_t *table = <uint8_t *> malloc(count * (OFFSET_SIZE + ENTRY_HEADER_SIZE) + size)
        if table is NULL:
            raise MemoryError()
        cdef uint8_t *entries = table + count * OFFSET_SIZE
        cdef Py_ssize_t position, end = 0
        try:
            for position in range(count):
                end += store_entry(entries + end, <Call> self.unsent[position])
                store_uint(table + position * OFFSET_SIZE, end, OFFSET_SIZE)
            return self._inbox.add(
                message_id=Span(entries, REQUEST_ID_SIZE),
                secret=span_of(self._secret),
                table=Span(table, count * OFFSET_SIZE),
                entries=Span(entries, end),
            )
        finally:
            free(table)

    # --- completing calls ---------------------------------------------------------------------------------------------

    def complete(self, EntryBatch batch not None, tuple results):
        """Complete the calls in an applied batch, and return how many they are. ``results`` is None if all are None."""
        cdef Py_ssize_t position, next_call = 0, count = 0
        cdef Call call
        with cython.critical_section(self):
            # The leader appends the calls in their order, so each entry can belong only to the oldest pending one.
            for position in range(batch.count):
                while next_call < len(self._sent) and (<Call> self._sent[next_call]).is_done:
                    next_call += 1
                if next_call == len(self._sent):
                    break
                call = <Call> self._sent[next_call]
                if is_entry_of(call, batch, position):
                    self._finish(call, None if results is None else results[position])
                    count += 1
            if count:
                self.progress_at = monotonic()
        self._drop_done()
        if count:
            self.wake(is_applier=True)
        return count

    cdef inline int _finish(self, Call call, outcome) except -1:
        self.done.append(call)
        call.outcome = outcome
        call.is_done = True
        return 0

    cdef int _drop_done(self) except -1:
        """Forget the oldest sent calls, as far as they are done."""
        cdef Py_ssize_t count = 0
        with cython.critical_section(self):
            while count < len(self._sent) and (<Call> self._sent[count]).is_done:
                self._size -= PyBytes_GET_SIZE((<Call> self._sent[count]).data)
                count += 1
            if count:
                drop_first(self._sent, count)
        return 0

    cdef int wake(self, bint is_applier) except -1:
        raise NotImplementedError


cdef inline double seconds_of(timeout) except? -1:
    """Return the seconds of a timeout, or 0 if it has an unusual type."""
    if timeout is None:
        return INFINITY
    if type(timeout) is float or (type(timeout) is int and 0 < timeout < INTEGER_TIMEOUT_MAX):
        return timeout
    return 0


cdef double earliest_deadline(list calls) except? -1:
    cdef double deadline = INFINITY
    cdef Call call
    for call in calls:
        if not call.is_done:
            deadline = min(deadline, call.deadline)
    return deadline


cdef inline bint is_entry_of(Call call, EntryBatch batch, Py_ssize_t position) except -1:
    cdef const uint8_t *entry = batch.start + (batch.offsets[position] - batch.offsets[0])
    cdef Py_ssize_t size = batch.offsets[position + 1] - batch.offsets[position]
    if memcmp(call.id, entry, REQUEST_ID_SIZE):
        return False
    # Another update may have a caller's own id, too. The leader then refuses this one.
    return not call.has_own_id or is_equal(span_of(call.data), Span(entry + ENTRY_HEADER_SIZE, size - ENTRY_HEADER_SIZE))


cdef inline Py_ssize_t store_entry(uint8_t *target, Call call) noexcept:
    """Write the entry of a call, with the term 0, and return its size."""
    cdef Py_ssize_t size = PyBytes_GET_SIZE(call.data)
    memcpy(target, call.id, REQUEST_ID_SIZE)
    memset(target + REQUEST_ID_SIZE, 0, ENTRY_HEADER_SIZE - REQUEST_ID_SIZE)
    memcpy(target + ENTRY_HEADER_SIZE, PyBytes_AS_STRING(call.data), size)
    return ENTRY_HEADER_SIZE + size


cdef inline void store_big_endian(uint8_t *target, uint64_t value, int size) noexcept:
    cdef int position
    for position in range(size):
        target[size - 1 - position] = <uint8_t> (value >> (8 * position))
