"""Signal handling for peers that run inside an ASGI server, such as uvicorn."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from threading import current_thread, main_thread
from types import FrameType
from typing import Final

from zmqraft._logging import get_logger

logger = get_logger(__name__)

#: For each peer that is starting in the main thread, the future for which it waits.
_starting: Final[set[asyncio.Future[None]]] = set()
#: The application's SIGINT and SIGTERM handlers, saved while peers are starting.
_handlers: Final[dict[int, Callable[[int, FrameType | None], object]]] = {}


def _handle_signal(number: int, frame: FrameType | None) -> None:
    """End the wait of all starting peers, and then call the application's own handler."""
    for future in _starting:
        future.get_loop().call_soon_threadsafe(future.cancel)
    application_handler = _handlers[number]
    application_handler(number, frame)


def _install_handlers() -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        handler = signal.getsignal(number)
        if callable(handler):  # Without a handler, the signal terminates the process anyway, or is ignored.
            _handlers[number] = handler
            signal.signal(number, _handle_signal)


def _restore_handlers() -> None:
    for number, handler in _handlers.items():
        if signal.getsignal(number) is _handle_signal:  # Keep a handler that the application has set meanwhile.
            signal.signal(number, handler)
    _handlers.clear()


@contextlib.contextmanager
def cancel_on_signal(future: asyncio.Future[None]) -> Iterator[None]:
    """Cancel a future on SIGINT or SIGTERM, before the application's handler runs."""
    if current_thread() is not main_thread():
        yield  # only the main thread can handle signals
        return
    is_first = not _starting
    _starting.add(future)
    try:
        if is_first:
            _install_handlers()
        yield
    finally:
        _starting.remove(future)
        if not _starting:
            _restore_handlers()


def shut_down_server(peer_id: str, error: BaseException) -> None:
    """Make the server in this process shut down gracefully, because its peer has failed."""
    # Send SIGTERM only if it has a handler, as in a server. It would kill any other process, such as a test runner.
    if callable(signal.getsignal(signal.SIGTERM)):
        logger.critical("%s: shutting down the server, because %s", peer_id, error)
        os.kill(os.getpid(), signal.SIGTERM)
