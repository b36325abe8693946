"""Finds the call of a state machine that does not return, so that a test can fail with its stack and need not wait."""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import Any, Final

from zmqraft._process import paused_collector, stack_of

#: Seconds after which a call counts as stuck.
HANG_TIMEOUT: Final = 3.0
#: The most seconds that the time between two checks counts for, because the whole process may have been stalled.
_STEP_MAX: Final = 1.0
_LIBRARIES: Final = {"zmqraft", "zmq", *sys.stdlib_module_names}


class HangDetector:
    """Watches the application's code in some threads, and in the tasks of an event loop.

    A call is identified by its frame, so a long series of short calls is no hang, but an endless loop is one.

    Attributes:
        report: Where the application is stuck, once `check` has found that, or "".
    """

    def __init__(self, get_threads: Callable[[], Iterable[threading.Thread]], loop: asyncio.AbstractEventLoop) -> None:
        self.report = ""
        self._get_threads = get_threads
        self._loop = loop
        # How long each running call has been watched, in seconds.
        self._ages: dict[FrameType, float] = {}
        self._checked_at = 0.0

    def check(self) -> bool:
        """Return whether a call has been running at every check for `HANG_TIMEOUT` seconds, now or earlier."""
        if self.report:
            return True
        now = time.monotonic()
        step = min(now - self._checked_at, _STEP_MAX)
        self._checked_at = now
        self._ages = {call: self._ages.get(call, -step) + step for call in self._running_calls()}
        if any(age >= HANG_TIMEOUT for age in self._ages.values()):
            self.report = (
                f"a state machine has been stuck in one call for {HANG_TIMEOUT:g} s (if that call is only slow, call "
                f"wait_applied() or crash() before leaving the block){self.stacks()}"
            )
        return bool(self.report)

    def stacks(self) -> str:
        """Return the stacks of the running calls, to be appended to a message."""
        places_by_stack: dict[str, set[str]] = {}
        for place, frames in self._running_calls().values():
            summary = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in frames)
            places_by_stack.setdefault("".join(summary.format()).rstrip(), set()).add(place)
        return "".join(f"\nIn {', '.join(sorted(places))}:\n{stack}" for stack, places in places_by_stack.items())

    def _running_calls(self) -> dict[FrameType, tuple[str, list[FrameType]]]:
        """Return where each call runs and its stack, by its outermost frame."""
        with paused_collector():
            stacks = [("a task", [*_awaited_frames(task.get_coro())]) for task in asyncio.all_tasks(self._loop)]
        # The threads come last, because only a thread has the whole stack of a task that blocks its event loop.
        stacks += [(f"the thread {thread.name!r}", stack_of(thread)) for thread in self._get_threads()]
        calls = {}
        for place, stack in stacks:
            if frames := _application_frames(stack):
                calls[frames[0]] = (place, frames)
        return calls


def _awaited_frames(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, and of those that it awaits."""
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def _application_frames(stack: list[FrameType]) -> list[FrameType]:
    """Return the part of a stack that begins where zmqraft has called the application."""
    within_zmqraft = itertools.dropwhile(lambda frame: _package_of(frame) != "zmqraft", stack)
    return [*itertools.dropwhile(lambda frame: _package_of(frame) in _LIBRARIES, within_zmqraft)]


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]
