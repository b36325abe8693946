# cython: language_level=3
"""The `Lane` of the blocking calls, which wakes their threads, and gathers their next calls into batches.

If a batch woke all of its threads at once, each would block again on the GIL, and need a second context switch. So only
one thread gets the *turn*, and wakes the next one as soon as it has the GIL. New calls wait for the last turn, so that
they share a message and a sync.
"""

cimport cython
from cpython.exc cimport PyErr_CheckSignals
from cpython.pythread cimport (
    NOWAIT_LOCK,
    PyThread_acquire_lock,
    PyThread_allocate_lock,
    PyThread_free_lock,
    PyThread_release_lock,
    PyThread_type_lock,
)

from zmqraft._speedups.lane cimport Call, Lane, drop_first, monotonic

cdef extern from "pythread.h":
    int PY_LOCK_ACQUIRED
    int PyThread_acquire_lock_timed(PyThread_type_lock lock, long long microseconds, int is_interruptible) nogil

cdef extern from "<sched.h>" nogil:
    int sched_yield()

cdef enum:
    # Waking this many threads takes about as long as a commit. So their calls are sent while the next ones are woken.
    GATHERED_COUNT_MAX = 32

# The most seconds for which a call waits for those of other threads.
cdef double GATHER_S = 0.002
# If a woken thread needs more seconds than this to get the GIL, another thread keeps that busy. Each turn would then
# last for a switch interval, so all remaining threads are woken at once.
cdef double TURN_MAX_S = 0.0005
# The seconds for which a woken thread lets the previous one reach its next call, instead of blocking on the GIL.
cdef double YIELD_S = 0.00005


@cython.final
cdef class ThreadCall(Call):
    """The call of a thread, which blocks on `_bell`. That is rung to give it the turn, or to make it flush."""

    cdef PyThread_type_lock _bell
    # The critical section of the lane protects these.
    cdef bint _is_blocked, _has_turn
    cdef double _woken_at

    def __cinit__(self):
        self._bell = PyThread_allocate_lock()
        if self._bell is NULL:
            raise MemoryError()
        PyThread_acquire_lock(self._bell, NOWAIT_LOCK)

    def __dealloc__(self):
        if self._bell is not NULL:
            PyThread_free_lock(self._bell)

    cdef inline void _ring(self) noexcept:
        self._is_blocked = False
        PyThread_release_lock(self._bell)


@cython.final
cdef class ThreadLane(Lane):
    """A lane that all threads share. Their calls overlap, so they have no order, and any of them may use the session."""

    #: A waiting thread calls its owner's ``on_wait`` after this many seconds, at its deadline, and after a signal.
    cdef public double check_interval_s
    # The number of threads that have the turn.
    cdef Py_ssize_t _turn_count
    # Until when the last thread with the turn probably holds the GIL. This is only a hint, so it needs no protection.
    cdef volatile double _busy_until

    def apply(self, data, request_id, timeout):
        """Make a call, and return it once it is done. Return None at once if the session must make it instead."""
        if not self.may_accept():
            return None
        cdef ThreadCall call = ThreadCall.__new__(ThreadCall)
        if not (self.prepare(call, data, request_id, timeout) and self.try_open() and self.add(call)):
            return None
        cdef double checked_at = call.started_at
        try:
            if not self._is_gathering(call.started_at):
                self.flush()
            while not self._wait(call, until=self._next_check(call, checked_at)):
                checked_at = monotonic()
                PyErr_CheckSignals()
                self.owner.on_wait(call)
        except BaseException:
            call.abandon(None)
            raise
        return call

    cdef inline bint _is_gathering(self, double now) except -1:
        """Return whether the unsent calls can wait for the last turn."""
        with cython.critical_section(self):
            if not self._turn_count or not 0 < len(self.unsent) < GATHERED_COUNT_MAX or self.has_full_message():
                return False
            return now < (<Call> self.unsent[0]).started_at + GATHER_S

    cdef inline double _next_check(self, Call call, double checked_at) noexcept:
        cdef double check_at = checked_at + self.check_interval_s
        return min(check_at, call.deadline) if checked_at <= call.deadline else check_at

    cdef bint _wait(self, ThreadCall call, double until) except -1:
        """Block until a call is done, but at most until a time or a signal. Return whether it is done."""
        cdef bint is_acquired, is_last_turn
        while True:
            with cython.critical_section(self):
                if call.is_done:
                    return True
                call._is_blocked = True
            with nogil:
                is_acquired = self._block(call._bell, until)
            with cython.critical_section(self):
                if call._is_blocked:
                    call._is_blocked = False
                    return call.is_done
                if not is_acquired:  # The bell has rung just after the wait has ended.
                    PyThread_acquire_lock(call._bell, NOWAIT_LOCK)
                is_last_turn = call._has_turn and self._end_turn(call)
            if is_last_turn:
                self._delegate_flush()
            elif not call._has_turn:  # Then `_delegate_flush` has rung.
                self.flush()

    cdef bint _block(self, PyThread_type_lock bell, double until) noexcept nogil:
        """Wait for a bell, and return whether it has rung."""
        self._busy_until = 0
        # Round up, so that the wait never ends before the deadline.
        cdef long long microseconds = <long long> (max(until - monotonic(), 0.0) * 1e6) + 1
        cdef int status = PyThread_acquire_lock_timed(bell, microseconds, is_interruptible=True)
        while monotonic() < self._busy_until:
            sched_yield()
        return status == PY_LOCK_ACQUIRED

    cdef bint _end_turn(self, ThreadCall call) except -1:
        """Pass the turn on, now that the call's thread has the GIL. Return whether no thread has one anymore."""
        cdef double now = monotonic()
        self._turn_count -= 1
        self._busy_until = now + YIELD_S
        self._pass_turn(wakes_all=now > call._woken_at + TURN_MAX_S)
        return self._turn_count == 0

    cdef int _pass_turn(self, bint wakes_all) except -1:
        """Wake the next thread whose call is done, unless one has the turn."""
        cdef Py_ssize_t count = 0
        cdef ThreadCall call
        while count < len(self.done) and (wakes_all or not self._turn_count):
            call = <ThreadCall> self.done[count]
            count += 1
            # A thread that is not blocked, as while it runs a signal handler, finds its result by itself.
            if call._is_blocked:
                call._has_turn = True
                call._woken_at = monotonic()
                self._turn_count += 1
                call._ring()
        return drop_first(self.done, count)

    cdef int _delegate_flush(self) except -1:
        """Let a waiting thread send the batch. It needs the GIL for that, so this thread's next call can still join."""
        cdef ThreadCall first
        with cython.critical_section(self):
            if not self.unsent:
                return 0
            first = <ThreadCall> self.unsent[0]
            if first._is_blocked and not first.is_done:
                first._ring()
                return 0
        return self.flush()

    cdef int wake(self, bint is_applier) except -1:
        with cython.critical_section(self):
            return self._pass_turn(wakes_all=False)
