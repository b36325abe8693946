"""Runs application code on a thread of its own, with a time limit.

The logic around that code is a generator, which yields a `TimedCall` for each piece of application code. A suspended
generator can be resumed on any thread. So when a call exceeds its limit, the worker abandons the thread and resumes the
generator on a new one. The simulator drives the same generators in virtual time.
"""

from __future__ import annotations

import math
import threading
import time
import traceback
from collections.abc import Callable, Generator
from dataclasses import dataclass
from itertools import dropwhile
from types import FrameType
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from zmqraft._process import stack_of
from zmqraft.replicated.leader.interrupt import Interrupt, interrupt
from zmqraft.server.host.interface import Wakeup

_T = TypeVar("_T")

#: The modules whose frames come before the application's frames in a call's stack. Error messages omit them.
_OUTER_MODULES = ("threading.", "zmqraft.replicated.leader.", "zmqraft.replicated.store.")


@dataclass(slots=True)
class TimedCall:
    """A call of application code. The function must not raise."""

    function: Callable[[], Any]
    #: The time limit, in seconds.
    timeout: float


class Aborted(NamedTuple):
    """The outcome of a call that exceeded its time limit."""

    #: The formatted stack of the call's thread at that time.
    stack: str


#: A generator that a `Worker` drives. If it yields a `TimedCall`, it is resumed with the call's return value, or with
#: `Aborted`. If it yields a monotonic time, it sleeps until then, or until `Worker.wake` is called.
Steps: TypeAlias = Generator[TimedCall | float, Any, _T]


class Worker(Protocol):
    """Drives one generator of `Steps`."""

    #: Setting this event has the same effect as `wake`.
    wakeup: Wakeup

    @property
    def abandoned_count(self) -> int:
        """The number of abandoned threads that are still running."""

    def wake(self) -> None:
        """End the current or next idle wait."""

    def check(self, now: float) -> float | None:
        """Abort the running call if it is overdue. The owner must call this periodically, from another thread.

        Return the deadline of the running call, or infinity if there is none. Return None once the worker is stopped,
        and all of its threads have ended.
        """

    def stop(self) -> None:
        """Stop resuming the generator. A running call continues until it returns or is aborted."""


class ThreadWorker:
    """A `Worker` with real threads. ``on_error`` receives an exception from the generator."""

    def __init__(self, name: str, steps: Steps[None], on_error: Callable[[BaseException], None]) -> None:
        self._name = name
        self._steps = steps
        self._on_error = on_error
        self._is_stopped = False
        self.wakeup = Wakeup()
        # While a call runs, this list holds its deadline. The call's thread and `check` race to remove that item, and
        # only the winner may resume the generator; see `_take`. Each call gets a new list, so that an abandoned thread
        # cannot take the claim of a later call.
        self._claim: list[float] = []
        self._abandoned: list[threading.Thread] = []
        self._thread = self._start(outcome=None)

    def _start(self, outcome: Aborted | None) -> threading.Thread:
        thread = threading.Thread(target=self._run, args=(outcome,), name=self._name, daemon=True)
        thread.start()
        return thread

    def _run(self, outcome: object) -> None:
        try:
            self._drive(outcome)
        except Interrupt:
            pass
        except BaseException as error:
            self._on_error(error)

    def _drive(self, outcome: object) -> None:
        while not self._is_stopped:
            step = self._steps.send(outcome)
            if isinstance(step, TimedCall):
                claim = [time.monotonic() + step.timeout]
                self._claim = claim
                try:
                    outcome = step.function()
                except Exception:
                    if _take(claim):
                        raise
                    return  # The interrupt can arrive anywhere in the call, and so cause any other exception.
                if not _take(claim):
                    return  # `check` has abandoned this thread, and resumed the generator on a new thread.
            else:
                outcome = None
                self.wakeup.wait(step - time.monotonic())
        self._steps.close()

    @property
    def abandoned_count(self) -> int:
        return len(self._abandoned)

    def wake(self) -> None:
        self.wakeup.set()

    def check(self, now: float) -> float | None:
        claim = self._claim
        thread = self._thread
        # The call's thread may empty the list at any moment, so read the deadline from a copy.
        deadline = min(claim.copy(), default=math.inf)
        if deadline <= now and _take(claim):
            stack = _application_stack(thread)
            interrupt(thread)
            self._abandoned.append(thread)
            self._thread = self._start(Aborted(stack))
            deadline = math.inf
        if self._abandoned:
            self._abandoned = [thread for thread in self._abandoned if thread.is_alive()]
        if self._is_stopped:
            has_threads = self._abandoned or self._thread.is_alive()
            if not has_threads:
                return None
        return deadline

    def stop(self) -> None:
        self._is_stopped = True
        self.wake()


def _application_stack(thread: threading.Thread) -> str:
    """Format the stack of a thread, without the frames that lead to the application's code."""

    def is_outer(frame: FrameType) -> bool:
        module_name = frame.f_globals.get("__name__")
        return f"{module_name}.".startswith(_OUTER_MODULES)

    frames = dropwhile(is_outer, stack_of(thread))
    summary = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in frames)
    return "".join(summary.format())


def _take(claim: list[float]) -> bool:
    """Empty a claim, and return whether this thread was the first to do so. `pop` is atomic, so no lock is needed."""
    try:
        claim.pop()
    except IndexError:
        return False
    return True
