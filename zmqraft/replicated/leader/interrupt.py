"""Ends the application code of an abandoned thread, without leaving a lock held.

An exception that another thread injects can arrive at almost any line. Between ``acquire()`` and ``try``, or in the
``__exit__`` of a `threading.Condition`, it leaves the lock held, and every other user of that queue, event or log
handler then blocks forever. So the exception is injected only while the thread is at a safe point.

Nothing waits for that. A thread that never reaches such a point stays abandoned, like one that blocks in a system call.

This protects the locks inside the standard library's objects, but not each lock that the application's own code takes.
From Python 3.13 on, the exception can arrive one call or jump after the safe point, and CPython leaves some jumps of a
loop outside of the enclosing ``with`` block.
"""

from __future__ import annotations

import ctypes
import dis
import functools
import operator
import sys
import threading
import time
from types import CodeType

from zmqraft._process import paused_collector

#: Seconds between two attempts to find a thread at a safe point.
_RETRY_INTERVAL = 0.005
#: The modules of the standard library that implement locks, or that an exception can leave with a lock held.
_LOCKING_MODULES = (
    "concurrent.",
    "contextlib.",
    "importlib._bootstrap.",
    "logging.",
    "multiprocessing.queues.",
    "multiprocessing.synchronize.",
    "queue.",
    "threading.",
)
#: The methods of log handlers that do the I/O.
_LOG_OUTPUT_METHODS = ("emit", "flush", "send")


class Interrupt(BaseException):
    """The exception that is injected into an abandoned thread, to end its call."""


def interrupt(thread: threading.Thread) -> None:
    """Raise `Interrupt` in a thread, now or once it is at a safe point. Never blocks.

    That ends a Python loop unless the loop catches it, but not a blocking call.
    """

    def retry() -> None:
        while not _try_interrupt(thread):
            time.sleep(_RETRY_INTERVAL)

    if not _try_interrupt(thread):
        threading.Thread(target=retry, name=f"{thread.name}-interrupt", daemon=True).start()


def _try_interrupt(thread: threading.Thread) -> bool:
    """Raise `Interrupt` in a thread if it is at a safe point. Return whether that was done, or the thread has ended."""
    thread_id = thread.ident or 0
    raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
    target = ctypes.c_ulong(thread_id)
    exception = ctypes.py_object(Interrupt)
    with paused_collector():
        frame = sys._current_frames().get(thread_id)
        # A new thread may have the same id. Before Python 3.13, `is_alive` can fail if two threads call it at once.
        if frame is None or thread not in threading.enumerate():
            return True
        position = frame.f_lasti
        if not _is_safe(frame.f_code, position, f"{frame.f_globals.get('__name__')}."):
            return False
        # The thread may have moved on since. CPython can switch threads after each call expression, so there is none
        # between this second look and the interrupt.
        (frames,) = map(operator.call, [sys._current_frames])
        if thread_id not in frames or frames[thread_id] is not frame or frame.f_lasti != position:
            return False
        try:
            raise_in(target, exception)
            if sys.version_info < (3, 12):
                # Under a debugger or coverage.py, CPython 3.11 now spins in each call of a Python function, until any
                # thread has received such an exception. The other thread may be blocked, so this one receives one, too.
                # The spinning resumes if that thread takes the GIL within its blocking call, as after a partial read.
                raise_in(ctypes.c_ulong(threading.get_ident()), exception)
        except Interrupt:
            pass
    return True


def _is_safe(code: CodeType, position: int, module: str) -> bool:
    """Return whether an exception at a bytecode offset leaves no lock held. ``module`` ends with a dot."""
    # A loop that polls or logs gives up the GIL only while it blocks, so it is never found in its own code. Therefore,
    # the places where it blocks are exempt. Both are prepared for an exception.
    if "acquire" in code.co_names and _is_acquiring(code, position):
        return code is threading.Condition.wait.__code__
    if module.startswith("logging."):
        return code.co_name in _LOG_OUTPUT_METHODS
    return not module.startswith(_LOCKING_MODULES)


@functools.lru_cache
def _is_acquiring(code: CodeType, position: int) -> bool:
    """Return whether the line at a bytecode offset calls ``acquire()``. An interrupt would arrive right after that."""
    line = next((line for start, end, line in code.co_lines() if start <= position < end), None)
    instructions = (each for each in dis.get_instructions(code) if each.positions and each.positions.lineno == line)
    return any(each.opcode in dis.hasname and each.argval == "acquire" for each in instructions)
