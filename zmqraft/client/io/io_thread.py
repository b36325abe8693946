"""The thread behind a blocking client. It drives the session.

Only this thread may touch the session. Other threads pass functions to `IoThread.call`, and wait for signals and
futures.
"""

from __future__ import annotations

import contextlib
import math
import os
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import zmq

from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.base import PendingRequest
from zmqraft.client.io.driver import Command, Driver
from zmqraft.client.io.sockets import ZmqSocketBase
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import ClosedError

#: The longest time to poll, in seconds. ZeroMQ's limit is 31 bits of milliseconds.
_POLL_MAX_S = 3600.0


def check_process(process_id: int, what: str) -> None:
    """Raise ClosedError unless this process created the client or started the peer.

    A forked process has none of their threads, but may have copied locks that these threads held.
    """
    if os.getpid() != process_id:
        raise ClosedError(f"the {what} belongs to another process; create one in this process, too")


class RequestFuture(PendingRequest, Future[Any]):
    """The outcome of a request. The I/O thread sets it, unless the caller has cancelled the future before."""

    def set_result(self, result: Any) -> None:
        """Called by the session when the request has succeeded."""
        self.ended()
        self.resolve(result)

    def resolve(self, result: Any) -> None:
        """Set the result of a request that has `ended`."""
        if self.set_running_or_notify_cancel():
            super().set_result(result)

    def set_exception(self, exception: BaseException | None) -> None:
        """Called by the session when the request has failed."""
        self.ended()
        if self.set_running_or_notify_cancel():
            super().set_exception(exception)

    def _cancel(self, now: float) -> None:
        if self._client is not None:
            super()._cancel(now)
            self.set_running_or_notify_cancel()  # `concurrent.futures.wait` needs this

    def cancel(self) -> bool:
        """Cancel the request. Return False if it already has an outcome.

        An update that was sent may still get into the log. It is safe to repeat it later with the same id.
        """
        if not super().cancel():
            return False
        self.cancelled_by_caller()
        return True


class ThreadSignal:
    """A `Signal` that blocks the waiting thread."""

    def __init__(self, check_can_wait: Callable[[], None]) -> None:
        """``check_can_wait`` raises an exception in a thread that must not wait."""
        self._check_can_wait = check_can_wait
        # Locked while the signal is not set. KeyboardInterrupt cannot leave a plain lock in a wrong state.
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        if self._lock.locked():
            with contextlib.suppress(RuntimeError):  # another thread has just set it
                self._lock.release()

    async def wait(self, deadline: float = math.inf) -> bool:
        self._check_can_wait()
        return self._lock.acquire(timeout=min(max(deadline - time.monotonic(), 0), threading.TIMEOUT_MAX))


class IoThread(Driver):
    """Runs a session, and optionally a feed, until `close` is called."""

    def __init__(self, session: ClientSession, options: ClientOptions) -> None:
        super().__init__(session, options)
        self._process_id = os.getpid()
        # Reentrant, because the garbage collector can end a stream at any point, and that calls `call`.
        self._lock = threading.RLock()
        self._commands: list[Command] = []
        self._awake = False
        self._closing = False
        self._ended = False
        # The events that each socket is polled for.
        self._polled: dict[zmq.Socket[bytes], int] = {}
        self._poller = zmq.Poller()
        self._wake_in, self._wake_out = socket.socketpair()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self._poller.register(self._wake_in.fileno(), zmq.POLLIN)
        self._thread = threading.Thread(target=self._run, name="ZmqRaftClient", daemon=True)
        self._thread.start()

    def now(self) -> float:
        return time.monotonic()

    def can_wait(self) -> bool:
        return threading.current_thread() is not self._thread

    def check_can_wait(self) -> None:
        """Raise RuntimeError in this thread, where callbacks of futures run."""
        if not self.can_wait():
            raise RuntimeError(
                "a callback of a future must not wait for this client, because it runs in the client's own thread: use"
                " submit_update, or another thread"
            )

    def new_future(self) -> RequestFuture:
        return RequestFuture()

    def new_signal(self) -> ThreadSignal:
        return ThreadSignal(self.check_can_wait)

    def call(self, command: Command) -> None:
        check_process(self._process_id, "client")
        with self._lock:
            if self._closing or self._ended:
                raise ClosedError("the client is closed")
            self._commands.append(command)
            if not self._awake:
                self._wake()

    call_soon = call

    def close(self) -> None:
        if os.getpid() != self._process_id:
            return  # the thread is not here, but may have held the lock
        with self._lock:
            self._closing = True
            if not self._ended:
                self._wake()
        # While the interpreter shuts down, daemon threads are frozen, so joining this one would never return.
        if self.can_wait() and not sys.is_finalizing():
            self._thread.join()

    def _wake(self) -> None:
        """Make the thread's poll return. Call this with the lock held."""
        # In this order, because KeyboardInterrupt can strike in between. An extra byte does no harm.
        with contextlib.suppress(BlockingIOError):
            self._wake_out.send(b"\0")
        self._awake = True

    # --- in the thread ----------------------------------------------------------------------------------------------

    def watch(self, opened: zmq.Socket[bytes], monitor_fd: int) -> None:
        self._polled[opened] = zmq.POLLIN
        self._poller.register(opened, zmq.POLLIN)
        self._poller.register(monitor_fd, zmq.POLLIN)

    def unwatch(self, closing: zmq.Socket[bytes], monitor_fd: int) -> None:
        if self._polled.pop(closing):
            self._poller.unregister(closing)
        self._poller.unregister(monitor_fd)

    def _run(self) -> None:
        error = ClosedError("the client was closed")
        try:
            while self._turn():
                pass
        except BaseException as cause:
            error = self._failed(cause)
        finally:
            self._finish(error)

    def _finish(self, error: ClosedError) -> None:
        with self._lock:
            self._ended = True
            commands, self._commands = self._commands, []
            self._wake_out.close()
        self._end(error)
        for command in commands:
            command(time.monotonic())
        self._close_sockets()
        self._wake_in.close()

    def _turn(self) -> bool:
        now = time.monotonic()
        with self._lock:
            if self._closing:
                return False
            commands, self._commands = self._commands, []
        for command in commands:
            command(now)
        self.step(now)
        self._watch(self.dealer, zmq.POLLIN | zmq.POLLOUT if self.blocked else zmq.POLLIN)
        self._watch(self.subscriber, 0 if self.paused else zmq.POLLIN)
        self._poll(now)
        return True

    def _watch(self, polled: ZmqSocketBase | None, events: int) -> None:
        if polled is not None and polled.socket is not None and self._polled[polled.socket] != events:
            self._polled[polled.socket] = events
            self._poller.modify(polled.socket, events)

    def _poll(self, now: float) -> None:
        for polled, events in self._poller.poll(self._timeout_ms(now)):
            if polled == self._wake_in.fileno():
                self._drain_wake()
            elif events & zmq.POLLIN and self.dealer is not None and polled is self.dealer.socket:
                self.receive_replies(time.monotonic())
            elif isinstance(polled, int):
                self._connection_changed()
            elif self.subscriber is not None and polled is self.subscriber.socket:
                self.receive_published(time.monotonic())
            elif events & zmq.POLLIN:
                self.receive_hints(time.monotonic())

    def _timeout_ms(self, now: float) -> int:
        at = self.next_time()
        wait = _POLL_MAX_S if at is None else at - now
        return math.ceil(min(max(wait, 0.0), _POLL_MAX_S) * 1000)

    def _drain_wake(self) -> None:
        with self._lock:
            self._awake = False
            self._wake_in.recv(16)
