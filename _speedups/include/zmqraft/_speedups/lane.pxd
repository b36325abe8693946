# The memory layout of `Lane` and `Call`, and the methods that thread_lane.pyx and task_lane.pyx use or override.

from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t

from zmqraft._speedups.frames cimport REQUEST_ID_SIZE
from zmqraft._speedups.inbox cimport Inbox

cdef extern from "platform_io.h" nogil:
    double zr_seconds(bint is_monotonic)

cdef enum:
    # The random numbers that a lane fetches at once. Each message needs one.
    RANDOM_COUNT = 256

cdef inline double monotonic() noexcept nogil:
    return zr_seconds(is_monotonic=True)

cdef class Lane

cdef class Call:
    # These do not change after `Lane.prepare`. The times are those of `time.monotonic`.
    cdef Lane lane
    cdef readonly bytes data
    cdef readonly double started_at, deadline
    cdef bint has_own_id

    # The critical section of the lane protects the rest.
    # The number of the call's message in the inbox, or 0 if no leader can have appended the update.
    cdef readonly int64_t message_number
    # The same for the first message of its *run*: the messages that the leader appends with no other entry in between.
    cdef readonly int64_t run_number
    # Valid if the call has its own id, or a message number.
    cdef uint8_t id[REQUEST_ID_SIZE]
    cdef bint is_done
    # A `Result` of the state machine, or an exception.
    cdef object outcome
    # The call's future in the session, after a handover.
    cdef object _future

    cdef bint has_finished(self) noexcept
    cdef object _take_future(self)

cdef class Lane:
    cdef object owner
    cdef bytes _secret
    cdef Py_ssize_t _data_size_max, _count_max, _size_max

    # The critical section of the lane protects the rest.
    cdef readonly bint is_open
    # While this is set, the lane accepts calls, but sends none.
    cdef public bint is_held
    cdef double _closed_until
    # The inbox in which the lane would open, or None, and that in which it has opened.
    cdef Inbox _offered, _inbox
    # The calls in their order: first those that are sent, and then the others. A call that is done may still be listed.
    cdef list _sent, unsent
    # The bytes of data in both lists, and in the second one.
    cdef Py_ssize_t _size, _unsent_size
    # When the lane has last completed a call, or has begun to wait for one.
    cdef readonly double progress_at
    # The calls that are done, and whose callers are not woken yet.
    cdef list done
    cdef uint64_t _random[RANDOM_COUNT]
    cdef int _random_count

    # Returns False if the lane is certainly closed for now. This is cheap, and spares a follower the other steps.
    cdef bint may_accept(self) noexcept
    # Opens a closed lane if possible, and returns whether it is open.
    cdef bint try_open(self) except -1
    # Fills in a new call. Returns False for arguments that the session must convert or refuse.
    cdef bint prepare(self, Call call, data, request_id, timeout) except -1
    # Adds a prepared call to `unsent`. Returns False if the lane is closed or full.
    cdef bint add(self, Call call) except -1
    # Returns whether the unsent calls fill a message.
    cdef bint has_full_message(self) noexcept
    # Sends the unsent calls, unless the lane is closed or held.
    cdef int flush(self) except -1
    # Subclasses wake the callers in `done`. Only the applier sets `is_applier`.
    cdef int wake(self, bint is_applier) except -1

    cdef bint _can_send(self) noexcept
    cdef int _send_message(self, uint32_t seconds) except -1
    cdef int64_t _run_number_of(self, int64_t message_number) except -1
    cdef Py_ssize_t _message_length(self) except -1
    cdef int _assign_ids(self, Py_ssize_t count, uint32_t seconds) except -1
    cdef int64_t _add_to_inbox(self, Py_ssize_t count, Py_ssize_t size) except -1
    cdef int _finish(self, Call call, outcome) except -1
    cdef int _drop_done(self) except -1

# Removes the first items of a list. Unlike `del`, this creates no slice object, which could start a garbage collection.
cdef int drop_first(list items, Py_ssize_t count) except -1
