"""What happens to pending updates at the end of a ``with`` block or of the process.

Producers follow the same rules as the futures of clients and peers.
See docs/configuration.md, "Pending updates at exit".
"""

from __future__ import annotations

import os
import sys
from collections.abc import Awaitable, Callable
from typing import Final, Protocol, TypeAlias

from zmqraft._process import WeakHooks, call_at_exit, watch_worker_exit

#: The longest wait for pending updates after an exception has ended a block, in seconds.
EXIT_WAIT_S: Final = 10.0

Wait: TypeAlias = Callable[[float | None], Awaitable[BaseException | None]]


class Writer(Protocol):
    """An object whose pending updates end with the process."""

    def on_exit(self) -> None:
        """Warn of the updates that may be lost, without waiting."""


_exit_warnings: Final = WeakHooks()
call_at_exit(_exit_warnings.run)


async def end_block(error: BaseException | None, wait: Wait) -> None:
    """Wait for the updates of a ``with`` block, and raise if it would otherwise report a false success.

    The caller must then close its writer in any case, and warn of the updates that may be lost.

    Args:
        error: The exception that has ended the block, if any.
        wait: Waits for at most the given seconds, or by its own rules for None. It returns its error instead of
            raising it, so that any exception is an interruption, such as ``sys.exit()`` in a signal handler.
    """
    await _end_block(error, wait, None if error is None else EXIT_WAIT_S)


async def _end_block(error: BaseException | None, wait: Wait, limit_s: float | None) -> None:
    reason = _exit_behind(error) or error
    if reason is not None and _is_interrupt(reason):
        return
    try:
        failure = await wait(limit_s)
    except GeneratorExit:
        raise  # A coroutine that is being destroyed cannot wait.
    except BaseException as interruption:
        # A second interruption ends the wait, but must not hide a loss.
        if limit_s != 0:
            await _end_block(interruption, wait, EXIT_WAIT_S if limit_s is None else 0)
        raise
    if failure is None:
        return
    if error is None or _means_success(error):
        try:
            raise failure
        finally:
            del failure  # A reference cycle through the traceback would keep the failed updates.
    if _means_success(reason):
        raise SystemExit(str(failure)) from failure  # `asyncio.run` would only log any other exception.
    if str(error) != str(failure):
        error.add_note(f"At the end of the `with` block: {failure}")


def _exit_behind(error: BaseException | None) -> SystemExit | None:
    """Return the ``sys.exit()`` of a signal handler or another task, if `asyncio.run` cancels this task for that."""
    asyncio = sys.modules.get("asyncio")
    while asyncio is not None and isinstance(error, asyncio.CancelledError):
        error = error.__context__
        if isinstance(error, SystemExit):
            return error
    return None


def _is_interrupt(error: BaseException) -> bool:
    """Return whether an exception asks to stop at once, like KeyboardInterrupt and a cancellation."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(_is_interrupt, error.exceptions))
    return not isinstance(error, (Exception, SystemExit, GeneratorExit))


def _means_success(error: BaseException | None) -> bool:
    return isinstance(error, SystemExit) and error.code in (None, 0)


def warn_at_exit(writer: Writer) -> None:
    """Call `Writer.on_exit` when the process exits, if the writer still exists."""
    _exit_warnings.add(writer, type(writer).on_exit)
    watch_worker_exit(os.getpid())
