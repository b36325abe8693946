"""An event emitter, and a variant with a readiness flag that threads can wait for."""

from __future__ import annotations

import contextlib
import inspect
import threading
from collections.abc import Callable
from typing import Any

from zmqraft._logging import get_logger

logger = get_logger(__name__)

Callback = Callable[..., object]


def check_listener(event: str, callback: Callback, names: tuple[str, ...]) -> None:
    """Raise ValueError for an event that is never emitted, and TypeError for an ``async`` callback."""
    if names and event not in names:
        raise ValueError(f"there is no event {event!r}, only {', '.join(map(repr, names))}")
    if inspect.iscoroutinefunction(callback):
        raise TypeError("an event callback is never awaited; pass a plain function, which may create a task")


class Emitter:
    """A thread-safe event emitter. Callbacks run in the emitting thread.

    An exception in a callback is logged, and does not prevent the remaining callbacks from running.
    """

    #: The events that `on` accepts, or any if this is empty. A subclass can add its own:
    #: ``event_names = (*ZmqRaft.event_names, "sold")``.
    event_names: tuple[str, ...] = ()

    def __init__(self) -> None:
        # This class uses only atomic operations, and no lock. A signal handler that closes a peer emits events, and it
        # would deadlock if the code that it has interrupted held a lock.
        self._callbacks: dict[str, list[Callback]] = {}

    def on(self, event: str, callback: Callback) -> Callback:
        """Register a callback.

        Args:
            event: The name of the event.
            callback: Called with the values of the event each time it is emitted.

        Returns:
            The callback, for use with `off`.

        Raises:
            ValueError: The event is not in ``event_names``, which a subclass can extend.
            TypeError: The callback is ``async``.
        """
        check_listener(event, callback, self.event_names)
        self._callbacks.setdefault(event, []).append(callback)
        return callback

    def once(self, event: str, callback: Callback) -> Callback:
        """Register a callback like `on`, but only for the next occurrence of the event.

        Args:
            event: The name of the event.
            callback: Called once with the event's values.

        Returns:
            The wrapper to pass to `off`.
        """
        check_listener(event, callback, self.event_names)

        def call_once(*values: Any) -> None:
            self.off(event, call_once)
            callback(*values)

        return self.on(event, call_once)

    def off(self, event: str, callback: Callback) -> None:
        """Unregister ``callback`` from ``event``, if it is registered."""
        with contextlib.suppress(ValueError):
            self._callbacks.get(event, []).remove(callback)

    def emit(self, event: str, *values: Any) -> bool:
        """Call the callbacks for ``event`` with ``values``, in registration order. Return whether there were any."""
        callbacks = self._callbacks.get(event, []).copy()  # Callbacks may be added or removed during the loop.
        for callback in callbacks:
            try:
                callback(*values)
            except Exception:
                logger.exception("a callback for the event %r failed", event)
        return bool(callbacks)


class ReadyEmitter(Emitter):
    """An event emitter with a readiness flag."""

    def __init__(self) -> None:
        super().__init__()
        self._ready = threading.Event()

    def set_ready(self) -> None:
        """Set the flag, and wake all threads blocked in `wait_ready`."""
        self._ready.set()

    @property
    def is_ready(self) -> bool:
        """Whether `set_ready` has been called."""
        return self._ready.is_set()

    def wait_ready(self, timeout: float | None = None) -> bool:
        """Wait for `set_ready`.

        Args:
            timeout: The maximum wait in seconds, or None for no limit.

        Returns:
            Whether the flag is set.
        """
        return self._ready.wait(timeout)
