"""The I/O thread of a blocking client.

Only this thread may access the session. Other threads submit functions with `IoThread.call`, and wait on signals and
futures.
"""

from __future__ import annotations

import contextlib
import inspect
import math
import os
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, InvalidStateError
from typing import Any, TypeVar

import zmq

from zmqraft._logging import LOG_QUEUE, get_logger
from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.base import RequestFutureBase
from zmqraft.client.io.driver import Command, Driver
from zmqraft.client.io.sockets import ZmqSocketBase
from zmqraft.client.io.waiting import run
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import ClosedError, ConfigurationError

_log = get_logger("zmqraft.client")

#: Maximum poll timeout, in seconds. ZeroMQ accepts at most 31 bits of milliseconds.
_POLL_MAX_S = 3600.0
#: The longest wait for threads that have received their results, in seconds.
_RESUME_TIMEOUT_S = 0.005
#: The longest time for which a signal handler waits for another thread, in seconds.
_HANDLER_WAIT_S = 3.0
#: Seconds after which a blocked thread wakes up, because only then does it handle a signal from just before it blocked.
SIGNAL_CHECK_INTERVAL_S = 0.5

_T = TypeVar("_T")


def check_process(process_id: int, what: str) -> None:
    """Reject the use of a client or peer in a forked child, which inherits its locks but not its threads.

    Raises:
        ClosedError: The current process is not ``process_id``.
    """
    if os.getpid() != process_id:
        raise ClosedError(
            f"the {what} was started in process {process_id}, and does not survive a fork; start one in each worker "
            "instead (with gunicorn, remove --preload, or start it in the post_fork hook)"
        )


def check_interpreter() -> None:
    """Raise ClosedError in the last phase of the interpreter's exit, in which daemon threads no longer run."""
    if sys.is_finalizing():
        raise ClosedError("the interpreter is shutting down; make this call earlier, such as in an atexit hook")


def join(thread: threading.Thread) -> None:
    """Wait for a thread that was told to stop, unless that could take forever.

    The thread may need a lock that a signal handler's own thread holds. It then stops once the handler has returned.
    """
    if sys.is_finalizing() or not thread.is_alive():
        return
    thread.join(_HANDLER_WAIT_S)
    if thread.is_alive() and _in_signal_handler():
        _log.warning("close() was called in a signal handler, and returns before the thread %r has ended", thread.name)
    else:
        thread.join()


def _in_signal_handler() -> bool:
    """Return whether a function on the stack has received the frame that it interrupted, as signal handlers do."""
    frame = inspect.currentframe()
    while frame is not None and (interrupted := frame.f_back) is not None:
        names, rest, _, values = inspect.getargvalues(frame)
        arguments = [values.get(name) for name in names]
        if rest is not None:
            more = values.get(rest)
            if isinstance(more, tuple):
                arguments += more
        if any(argument is interrupted for argument in arguments):
            return True
        frame = interrupted
    return False


def complete(future: Future[Any], result: Any = None, error: BaseException | None = None) -> None:
    """Give a future its outcome, unless it is done or cancelled."""
    with contextlib.suppress(InvalidStateError):
        if error is None:
            Future.set_result(future, result)
        else:
            Future.set_exception(future, error)


def check_native_threads() -> None:
    """Raise ConfigurationError if threads are green threads, all of which a ZeroMQ poll would block forever."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    if gevent is not None and gevent.is_module_patched("threading"):
        library = "gevent"
    elif eventlet is not None and eventlet.is_monkey_patched("thread"):
        library = "eventlet"
    else:
        return
    raise ConfigurationError(
        f"zmqraft needs native threads, but {library} has monkey-patched the threading module; use threads "
        "(gunicorn -k gthread, celery --pool threads), processes or asyncio instead"
    )


class RequestFuture(RequestFutureBase, Future[_T]):
    """The outcome of a request. The I/O thread completes it, unless the caller has cancelled it."""

    #: Raises in a thread that would wait for this future forever.
    guard: Callable[[], None] | None = None

    def __init__(self) -> None:
        super().__init__()
        self._is_done = False
        self._pending = threading.Lock()
        self._pending.acquire()
        self.add_done_callback(RequestFuture._on_done)

    def _on_done(self: Any) -> None:
        if self.cancelled():
            self.set_running_or_notify_cancel()  # `concurrent.futures.wait` needs this
            self.cancel_request()
        self._is_done = True
        self._pending.release()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self._check_guard(timeout)
        return super().exception(timeout)

    def _check_guard(self, timeout: float | None) -> None:
        if self.guard is not None and timeout != 0 and not self.done():
            self.guard()

    def result(self, timeout: float | None = None) -> _T:
        if self.guard is not None and not self._is_done:
            self._check_guard(timeout)
        # Wait on a plain lock. KeyboardInterrupt can leave a future's own lock held, which would block the I/O thread.
        started_at = time.monotonic()
        limit = math.inf if timeout is None else timeout
        while not self._is_done and (waited := time.monotonic() - started_at) < limit:
            if waited > _HANDLER_WAIT_S and _in_signal_handler():
                raise RuntimeError(
                    f"a signal handler cannot wait for more than {_HANDLER_WAIT_S:g} s, and the request may still take "
                    "effect; make this call after the handler returns"
                )
            if self._pending.acquire(timeout=min(limit - waited, SIGNAL_CHECK_INTERVAL_S)):
                self._pending.release()
        return super().result(0)

    def set_result(self, result: Any) -> None:
        """Finish the request and set its result. Called by the session."""
        self.detach()
        self.resolve(result)

    #: Sets the result of a request that is already detached.
    resolve = complete

    def set_exception(self, exception: BaseException | None) -> None:
        """Finish the request and set its error. Called by the session."""
        self.detach()
        complete(self, error=exception)


class ThreadSignal:
    """A `Signal` that blocks the waiting thread. ``check_can_wait`` raises in threads that must not block."""

    def __init__(self, check_can_wait: Callable[[], None]) -> None:
        self._check_can_wait = check_can_wait
        # Held while the signal is not set. KeyboardInterrupt cannot leave a plain lock in an inconsistent state.
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        if self._lock.locked():
            with contextlib.suppress(RuntimeError):  # another thread has just set it
                self._lock.release()

    async def wait(self, deadline: float = math.inf) -> bool:
        check_interpreter()
        self._check_can_wait()
        return self._lock.acquire(timeout=min(max(deadline - time.monotonic(), 0), threading.TIMEOUT_MAX))


class _PollInterrupt:
    """Interrupts the I/O thread's poll. The sockets close with the last reference, so never during a `set`."""

    def __init__(self) -> None:
        self.reader, self.writer = socket.socketpair()
        self.reader.setblocking(False)
        self.writer.setblocking(False)
        # `set` sends at most one byte between two calls of `clear`, and these counts are equal once it has. A plain
        # flag would lose wakeups, because a slow `set` could raise it just after `clear` has drained the byte.
        self._clear_count = 0
        self._set_at_count = -1

    def set(self) -> None:
        """Make `reader` readable. Thread-safe."""
        count = self._clear_count
        if self._set_at_count != count:
            # Send first, because KeyboardInterrupt can occur in between. An extra byte is harmless.
            with contextlib.suppress(BlockingIOError):
                self.writer.send(b"\0")
            self._set_at_count = count

    def clear(self) -> None:
        """Drain `reader`. Look for work afterward, because a `set` during this call may have no effect."""
        self.reader.recv(16)
        self._clear_count += 1

    def __del__(self) -> None:
        with contextlib.suppress(AttributeError):  # the constructor has failed
            self.writer.close()
            self.reader.close()


class IoThread(Driver):
    """Runs a session, and optionally a feed, until `close` is called.

    Callers take no lock, because a signal handler can interrupt them anywhere, and then wait for this thread.
    """

    def __init__(self, session: ClientSession, options: ClientOptions) -> None:
        check_native_threads()
        super().__init__(session, options)
        self._process_id = os.getpid()
        self._commands: deque[Command] = deque()
        # None once the thread has stopped.
        self._wakeup: _PollInterrupt | None = _PollInterrupt()
        self._wakeup_fd = self._wakeup.reader.fileno()
        self._closing = False
        # The blocked calls that have a result, but whose threads have not run yet.
        self._released: set[object] = set()
        # Set when `_released` becomes empty.
        self._all_resumed = ThreadSignal(lambda: None)
        # The events that each socket is polled for.
        self._polled: dict[zmq.Socket[bytes], int] = {}
        self._poller = zmq.Poller()
        self._poller.register(self._wakeup_fd, zmq.POLLIN)
        self._thread = threading.Thread(target=self._run, name="ZmqRaftClient", daemon=True)
        self._thread.start()

    def now(self) -> float:
        return time.monotonic()

    def check(self) -> None:
        check_interpreter()

    def can_wait(self) -> bool:
        return threading.current_thread() is not self._thread

    def check_can_wait(self) -> None:
        """Raise RuntimeError if called from the I/O thread, where blocking would deadlock."""
        if not self.can_wait():
            raise RuntimeError(
                "a callback must not block in the client's I/O thread; use submit_update or another thread"
            )

    def new_future(self) -> RequestFuture[Any]:
        return RequestFuture()

    def new_signal(self) -> ThreadSignal:
        return ThreadSignal(self.check_can_wait)

    def call(self, command: Command) -> None:
        check_process(self._process_id, "client")
        check_interpreter()
        if not self._closing:
            self._commands.append(command)
            if self._wake():
                return
            try:
                self._commands.remove(command)
            except ValueError:
                return  # `_finish` has taken it
        raise ClosedError("the client is closed")

    call_soon = call

    def on_release(self, waiter: object) -> None:
        """Record that a blocked thread is about to get its result. Call this in the I/O thread."""
        self._released.add(waiter)

    def on_resume(self, waiter: object) -> None:
        """Record that this thread is running again."""
        self._released.discard(waiter)
        if not self._released:
            self._all_resumed.set()

    def close(self) -> None:
        if os.getpid() != self._process_id:
            return  # after a fork, the thread is gone, and its sockets belong to the parent
        self._closing = True
        self._wake()
        if self.can_wait():
            # With a limit, because the thread may need the lock of a future that a signal has left held.
            self._thread.join(0 if sys.is_finalizing() else _HANDLER_WAIT_S)
            if self._thread.is_alive() and not sys.is_finalizing():
                _log.warning("close() returns early, because a callback or a signal has blocked the I/O thread")
            LOG_QUEUE.flush()

    def _wake(self) -> bool:
        """Interrupt the thread's poll, or return False if it has stopped."""
        wakeup = self._wakeup
        if wakeup is None:
            return False
        wakeup.set()
        return True

    # --- in the I/O thread ------------------------------------------------------------------------------------------

    def watch(self, zmq_socket: zmq.Socket[bytes], monitor_fd: int) -> None:
        self._polled[zmq_socket] = zmq.POLLIN
        self._poller.register(zmq_socket, zmq.POLLIN)
        self._poller.register(monitor_fd, zmq.POLLIN)

    def unwatch(self, zmq_socket: zmq.Socket[bytes], monitor_fd: int) -> None:
        if self._polled.pop(zmq_socket):
            self._poller.unregister(zmq_socket)
        self._poller.unregister(monitor_fd)

    def _run(self) -> None:
        error = ClosedError("the client was closed")
        try:
            while self._iterate():
                pass
        except BaseException as cause:
            error = self._report_failure(cause)
        finally:
            self._finish(error)

    def _finish(self, error: ClosedError) -> None:
        self._closing = True
        commands = []
        self._wakeup = None
        # From now on, a caller may take its command back at any time.
        with contextlib.suppress(IndexError):
            while True:
                commands.append(self._commands.popleft())
        self._end(error)
        for command in commands:
            command(time.monotonic())
        self._close_sockets()

    def _await_released(self) -> None:
        """Let the threads that one reply has woken run first, so that their next calls share a batch.

        Otherwise, this thread would compete with them for the GIL, and send their calls a few at a time.
        """
        deadline = time.monotonic() + _RESUME_TIMEOUT_S
        while self._released:
            if not run(self._all_resumed.wait(deadline)):
                break
        self._released.clear()

    def _iterate(self) -> bool:
        if len(self._released) > 1:
            self._await_released()
        if self._closing:
            return False
        now = time.monotonic()
        commands = self._commands
        for _ in range(len(commands)):
            commands.popleft()(now)
        deadline = self.step(now)
        self._set_poll_events(self.dealer, zmq.POLLIN | zmq.POLLOUT if self.blocked else zmq.POLLIN)
        self._set_poll_events(self.subscriber, 0 if self.paused else zmq.POLLIN)
        self._poll(deadline - now)
        return True

    def _set_poll_events(self, polled: ZmqSocketBase | None, events: int) -> None:
        if polled is not None and polled.socket is not None and self._polled[polled.socket] != events:
            self._polled[polled.socket] = events
            self._poller.modify(polled.socket, events)

    def _poll(self, timeout_s: float) -> None:
        timeout_ms = math.ceil(min(max(timeout_s, 0.0), _POLL_MAX_S) * 1000)
        for polled, _ in self._poller.poll(timeout_ms):
            if not isinstance(polled, int):
                self.receive(time.monotonic())
            elif polled == self._wakeup_fd and self._wakeup is not None:
                self._wakeup.clear()
            else:
                self._on_connection_event()
