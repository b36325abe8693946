"""Pauses the garbage collector, for the code that a collection would stall or crash.

The collector has one switch for the whole process, but several threads may need a pause at once. So each pause has an
owner, and the last owner to finish enables the collector again.
"""

from __future__ import annotations

import contextlib
import gc
import os
import sys
import threading
import traceback
from collections.abc import Iterator
from types import FrameType

_owner_ids: set[int] = set()
#: Protects `_owner_ids` and the collector's switch.
_lock = threading.Lock()


def pause_collector(owner: object) -> None:
    """Disable the garbage collector until `resume_collector` is called with the same ``owner``."""
    with _lock:
        # If the application itself has disabled the collector, do not register, so that it stays disabled.
        if _owner_ids or gc.isenabled():
            _owner_ids.add(id(owner))
            gc.disable()


def resume_collector(owner: object) -> None:
    """Enable the garbage collector again, unless another owner has paused it too. Idempotent."""
    with _lock:
        if _owner_ids == {id(owner)}:
            gc.enable()
        _owner_ids.discard(id(owner))


@contextlib.contextmanager
def paused_collector() -> Iterator[None]:
    """Pause the garbage collector during a block, as any code must that reads the frames of another thread.

    In Python 3.11, reading `f_back` or `cr_frame` can start a collection, during which that thread may free the frame.
    """
    owner = object()
    try:
        pause_collector(owner)
        yield
    finally:
        resume_collector(owner)


def stack_of(thread: threading.Thread) -> list[FrameType]:
    """Return the frames of a thread that may be running, from the outermost one."""
    with paused_collector():
        innermost = sys._current_frames().get(thread.ident or 0)
        if innermost is None:
            return []
        return [frame for frame, _ in traceback.walk_stack(innermost)][::-1]


def _reset_after_fork() -> None:
    """End all pauses in a child process, which lacks the threads that would end them."""
    global _lock
    _lock = threading.Lock()
    if _owner_ids:
        _owner_ids.clear()
        gc.enable()


if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_reset_after_fork)
