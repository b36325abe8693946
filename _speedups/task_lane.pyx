# cython: language_level=3
"""The `Lane` of an event loop, which continues the tasks of a whole batch in one callback, and sends their next calls."""

cimport cython
from cpython.pythread cimport PyThread_get_thread_ident

from zmqraft._speedups.lane cimport Call, Lane
from zmqraft._speedups.queues cimport Wakeup


@cython.final
cdef class TaskCall(Call):
    """The part of a future that one waiting task needs, like `Waiter`. Await it, and then ask for its `result`."""

    cdef public bint _asyncio_future_blocking
    # Continues the task in its context. None unless the task is suspended.
    cdef object _wake_task, _context

    def __await__(self):
        return self

    def __iter__(self):
        return self

    def __next__(self):
        # A StopIteration with the result would be slow.
        if self.has_finished():
            raise StopIteration
        self._asyncio_future_blocking = True
        return self

    def get_loop(self):
        return (<TaskLane> self.lane)._loop

    def add_done_callback(self, callback, *, context):
        self._wake_task = callback
        self._context = context

    def cancel(self, msg=None):
        from asyncio import CancelledError

        return self.abandon(CancelledError() if msg is None else CancelledError(msg))

    cdef inline int _resume(self) except -1:
        wake_task = self._wake_task
        if wake_task is not None:
            self._wake_task = None
            self._context.run(wake_task, self)
        return 0


@cython.final
cdef class TaskLane(Lane):
    """A lane for the tasks of one event loop. Their calls have an order, so none may use the session while it is open.

    The owner must call `resume` whenever `wakeup` is readable.
    """

    #: The applier sets this. A pipe is much cheaper than ``call_soon_threadsafe``.
    cdef readonly Wakeup wakeup
    #: When the owner's timer is due, or infinity. A call with an earlier deadline sets that timer.
    cdef public double timer_at
    cdef object _loop, _get_running_loop
    # The thread of the event loop while `resume` runs, and otherwise 0.
    cdef unsigned long _resuming_thread
    cdef bint _is_resume_scheduled, _is_flush_scheduled

    def __cinit__(self):
        from asyncio import get_running_loop

        self._get_running_loop = get_running_loop
        self._loop = get_running_loop()
        self.wakeup = Wakeup()
        self.timer_at = float("inf")

    def start(self, data, request_id, timeout):
        """Begin a call, or return None if the session must make it. The lane then has no call that it could overtake."""
        if not self.may_accept():
            return None
        # In Python 3.11, `get_running_loop` makes a system call. A task that this lane is resuming can skip that.
        cdef bint is_resumed = self._resuming_thread == <unsigned long> PyThread_get_thread_ident()
        if not is_resumed and self._get_running_loop() is not self._loop:
            return None
        cdef TaskCall call = TaskCall.__new__(TaskCall)
        if not self.is_open:
            if not (self.owner.may_open() and self.try_open()):
                return None
            self.owner.on_open()
        if not (self.prepare(call, data, request_id, timeout) and self.add(call)):
            self.owner.make_way()
            return None
        if call.deadline <= self.timer_at:
            self.owner.set_timer(call.deadline)
        if not is_resumed and not self._is_flush_scheduled:
            self._loop.call_soon(self.send_unsent)
            self._is_flush_scheduled = True
        if self.has_full_message():
            self.flush()
        return call

    def send_unsent(self):
        """Send the calls of the tasks that have run in this pass of the event loop."""
        self._is_flush_scheduled = False
        self.flush()

    def resume(self):
        """Continue the tasks whose calls are done, and send their next calls."""
        cdef list calls = []
        cdef Py_ssize_t count = 0
        self._is_resume_scheduled = False
        self.wakeup.reset()
        # Calls that are done from now on wait for the next pass, so that other callbacks get their turn.
        with cython.critical_section(self):
            calls, self.done = self.done, calls
        self._resuming_thread = PyThread_get_thread_ident()
        try:
            while count < len(calls):
                count += 1
                (<TaskCall> calls[count - 1])._resume()
        finally:
            self._resuming_thread = 0
            # A task passes KeyboardInterrupt and SystemExit on, and the loop may run again afterward.
            if count < len(calls):
                self._put_back(calls[count:])
            self.flush()

    cdef int _put_back(self, list calls) except -1:
        cdef Call call
        with cython.critical_section(self):
            for call in self.done:
                calls.append(call)
            self.done = calls
        return self.wake(is_applier=False)

    cdef int wake(self, bint is_applier) except -1:
        if is_applier:
            return self.wakeup.notify()
        if not self._is_resume_scheduled and not self._loop.is_closed():
            self._loop.call_soon(self.resume)
            self._is_resume_scheduled = True
        return 0
