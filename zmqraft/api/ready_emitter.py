"""Callbacks for named events, and an event that threads can wait for: ready."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Any

logger = logging.getLogger(__name__)

Callback = Callable[..., object]


class Emitter:
    """Calls callbacks by the name of an event, in the thread that emits it. Thread-safe.

    A callback that raises an exception is logged. The others are still called.
    """

    def __init__(self) -> None:
        self._callbacks: dict[str, list[Callback]] = {}
        self._callbacks_lock = threading.Lock()

    def on(self, event: str, callback: Callback) -> Callback:
        """Call ``callback`` with the event's values each time it is emitted. Return the callback, for `off`."""
        with self._callbacks_lock:
            self._callbacks.setdefault(event, []).append(callback)
        return callback

    def once(self, event: str, callback: Callback) -> Callback:
        """Call ``callback`` only the next time that the event is emitted. Return what to pass to `off`."""

        def call(*values: Any) -> None:
            self.off(event, call)
            callback(*values)

        return self.on(event, call)

    def off(self, event: str, callback: Callback) -> None:
        """Stop calling ``callback``. Does nothing if it is not registered."""
        with self._callbacks_lock:
            callbacks = self._callbacks.get(event, [])
            if callback in callbacks:
                callbacks.remove(callback)

    def emit(self, event: str, *values: Any) -> bool:
        """Call the callbacks for ``event``, in their order. Return whether there were any."""
        with self._callbacks_lock:
            callbacks = list(self._callbacks.get(event, ()))
        for callback in callbacks:
            try:
                callback(*values)
            except Exception:
                logger.exception("a callback for the event %r failed", event)
        return bool(callbacks)


class ReadyEmitter(Emitter):
    """Also keeps a "ready" flag."""

    def __init__(self) -> None:
        super().__init__()
        self._ready = threading.Event()

    def set_ready(self) -> None:
        """Set the "ready" flag, and wake all threads in `wait_ready`."""
        self._ready.set()

    @property
    def is_ready(self) -> bool:
        """Whether `set_ready` was called."""
        return self._ready.is_set()

    def wait_ready(self, timeout: float | None = None) -> bool:
        """Wait for the "ready" flag, at most ``timeout`` seconds. Return whether it is set."""
        return self._ready.wait(timeout)
