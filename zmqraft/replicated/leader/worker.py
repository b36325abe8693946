"""Runs application code on a thread of its own, with a time limit.

The logic around that code is a generator, which yields a `TimedCall` for each piece of application code. A suspended
generator can be resumed on any thread. So when a call exceeds its limit, the worker abandons the thread and resumes the
generator on a new one. The simulator drives the same generators in virtual time.
"""

from __future__ import annotations

import ctypes
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Generator
from dataclasses import dataclass
from itertools import dropwhile
from types import FrameType
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from zmqraft.server.runtime.interface import Wakeup

_T = TypeVar("_T")

#: The modules whose frames precede those of the application in a call's stack.
_OUTER_MODULES = ("threading.", "zmqraft.replicated.leader.", "zmqraft.replicated.store.")


@dataclass(slots=True)
class TimedCall:
    """A call of application code. The function must not raise."""

    function: Callable[[], Any]
    #: The time limit, in seconds.
    timeout: float


class Aborted(NamedTuple):
    """The outcome of a call that exceeded its time limit."""

    #: Where its thread was at that time.
    stack: str


#: Yields a call, and receives its return value or `Aborted`. Or yields the monotonic time until which it is idle,
#: unless `Worker.wake` is called earlier.
Steps: TypeAlias = Generator[TimedCall | float, Any, _T]


class Worker(Protocol):
    """Drives one generator of `Steps`."""

    #: Setting it has the same effect as `wake`.
    wakeup: Wakeup

    @property
    def abandoned_count(self) -> int:
        """The number of abandoned threads that are still running."""

    def wake(self) -> None:
        """End the current or next idle wait."""

    def check(self, now: float) -> float | None:
        """Abort an overdue call. Return when to check again, or None once the worker has no thread left."""

    def stop(self) -> None:
        """Resume the generator no more. A running call continues until it returns or is aborted."""


class _Interrupt(BaseException):
    """Raised in an abandoned thread."""


class ThreadWorker:
    """A `Worker` with real threads. ``on_error`` receives an exception from the generator."""

    def __init__(self, name: str, steps: Steps[None], on_error: Callable[[BaseException], None]) -> None:
        self._name = name
        self._steps = steps
        self._on_error = on_error
        self._is_stopped = False
        self.wakeup = Wakeup()
        # Holds the deadline of the running call. Whoever removes it owns the generator: the call's thread, or `check`.
        self._claim: list[float] = []
        self._abandoned: list[threading.Thread] = []
        self._thread = self._start(None)

    def _start(self, outcome: Aborted | None) -> threading.Thread:
        thread = threading.Thread(target=self._run, args=(outcome,), name=self._name, daemon=True)
        thread.start()
        return thread

    def _run(self, outcome: object) -> None:
        try:
            while not self._is_stopped:
                step = self._steps.send(outcome)
                if isinstance(step, TimedCall):
                    claim = [time.monotonic() + step.timeout]
                    self._claim = claim
                    outcome = step.function()
                    if not _take(claim):
                        return
                else:
                    outcome = None
                    self.wakeup.wait(step - time.monotonic())
            self._steps.close()
        except _Interrupt:
            pass
        except BaseException as error:
            self._on_error(error)

    @property
    def abandoned_count(self) -> int:
        return len(self._abandoned)

    def wake(self) -> None:
        self.wakeup.set()

    def check(self, now: float) -> float | None:
        claim = self._claim
        thread = self._thread
        deadline = min(claim[:], default=math.inf)
        if deadline <= now and _take(claim):
            stack = _application_stack(thread)
            # This ends a Python loop, but not a blocking call or a loop that catches everything.
            if thread.is_alive():
                thread_id = ctypes.c_ulong(thread.ident or 0)
                ctypes.pythonapi.PyThreadState_SetAsyncExc(thread_id, ctypes.py_object(_Interrupt))
            self._abandoned.append(thread)
            self._thread = self._start(Aborted(stack))
            deadline = math.inf
        if self._abandoned:
            self._abandoned = [thread for thread in self._abandoned if thread.is_alive()]
        if self._is_stopped and not self._abandoned and not self._thread.is_alive():
            return None
        return deadline

    def stop(self) -> None:
        self._is_stopped = True
        self.wake()


def _application_stack(thread: threading.Thread) -> str:
    """Format the stack of a thread, without the frames that lead to the application's code."""

    def is_outer(place: tuple[FrameType, int]) -> bool:
        frame, _ = place
        return f"{frame.f_globals.get('__name__')}.".startswith(_OUTER_MODULES)

    innermost = sys._current_frames().get(thread.ident or 0)
    if innermost is None:
        return ""
    places = reversed([*traceback.walk_stack(innermost)])
    return "".join(traceback.StackSummary.extract(dropwhile(is_outer, places)).format())


def _take(claim: list[float]) -> bool:
    """Empty a claim, and return whether this thread was the first to do so. It needs no lock, as `pop` is atomic."""
    try:
        claim.pop()
    except IndexError:
        return False
    return True
