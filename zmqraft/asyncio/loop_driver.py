"""Drives the session of an asyncio client in the event loop, which watches its sockets.

ZMQ_FD is edge-triggered: it only signals events that came after the last look at ZMQ_EVENTS. So after each send or
receive, `LoopDriver` reads ZMQ_EVENTS again, and continues until there is nothing left to do. Only then may the loop
wait for ZMQ_FD.

This does not use `zmq.asyncio`, which needs a future and a turn of the loop for every message. A thread, as in the
blocking clients, would have to hand over every single result.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Any

import zmq

from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.base import PendingRequest
from zmqraft.client.io.driver import Command, Driver
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import ClosedError, ConfigurationError

#: How often the sockets are checked before the event loop gets to do other things.
_ROUNDS_MAX = 4


class RequestFuture(PendingRequest, asyncio.Future[Any]):
    """The outcome of a request. Cancelling it ends the request at once."""

    #: Sets the result of a request that has `ended`, without a detour through Python.
    resolve = asyncio.Future.set_result

    def set_result(self, result: Any, /) -> None:
        """Called by the session when the request has succeeded."""
        self.ended()
        if not self.done():
            super().set_result(result)

    def set_exception(self, exception: type[BaseException] | BaseException, /) -> None:
        """Called by the session when the request has failed."""
        self.ended()
        if not self.done():
            super().set_exception(exception)

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the request. Return False if it already has an outcome.

        An update that was sent may still get into the log. It is safe to repeat it later with the same id.
        """
        if not super().cancel(msg):
            return False
        self.cancelled_by_caller()
        return True


class LoopSignal:
    """A `Signal` that suspends the waiting coroutine."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._is_set = False
        self._waiter: asyncio.Future[None] | None = None

    def set(self) -> None:
        """From any thread."""
        self._is_set = True
        if asyncio._get_running_loop() is self._loop:
            self._wake()
        else:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so nothing waits in it
                self._loop.call_soon_threadsafe(self._wake)

    async def wait(self, deadline: float = math.inf) -> bool:
        if self._waiter is not None:
            raise RuntimeError("only one task at a time can read a stream")
        if not self._is_set:
            self._waiter = self._loop.create_future()
            timer = None if deadline == math.inf else self._loop.call_at(deadline, self._wake)
            try:
                await self._waiter
            finally:
                self._waiter = None
                if timer is not None:
                    timer.cancel()
        was_set, self._is_set = self._is_set, False
        return was_set

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class LoopDriver(Driver):
    """Runs a session, and optionally a feed, in the current event loop until `close` is called. Not thread-safe."""

    def __init__(self, session: ClientSession, options: ClientOptions) -> None:
        """Raises RuntimeError if no event loop is running, and ConfigurationError if it cannot watch sockets."""
        self._loop = asyncio.get_running_loop()
        # Windows has this loop, and uses it by default.
        if isinstance(self._loop, getattr(asyncio, "ProactorEventLoop", ())):
            raise ConfigurationError(
                "ZeroMQ does not work with asyncio's ProactorEventLoop; start your program with "
                "asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)"
            )
        super().__init__(session, options)
        self._descriptors: dict[zmq.Socket[bytes], int] = {}
        self._scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        # What to do in the next turn.
        self._commands: list[Command] = []
        self._wake()

    def now(self) -> float:
        return self._loop.time()

    def call(self, command: Command) -> None:
        if self._closed:
            raise ClosedError("the client is closed")
        command(self._loop.time())
        self._wake()

    def call_soon(self, command: Command) -> None:
        if self._closed:
            raise ClosedError("the client is closed")
        self._commands.append(command)
        self._wake()

    def hurry(self) -> None:
        # All coroutines that have got their results run before the next turn.
        try:
            self._run_commands()
            self._follow()
            self._flush()
        except Exception as cause:
            self._close(self._failed(cause))

    def call_from_collector(self, command: Command) -> None:
        if self._loop.is_closed():
            command(0.0)  # only `close` matters now
        else:
            self._loop.call_soon_threadsafe(self.call_if_open, command)

    def new_future(self) -> RequestFuture:
        return RequestFuture(loop=self._loop)  # without it, asyncio searches for the loop each time

    def new_signal(self) -> LoopSignal:
        return LoopSignal(self._loop)

    def close(self) -> None:
        self._close(ClosedError("the client was closed"))

    def _close(self, error: ClosedError) -> None:
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        try:
            self._end(error)
            self._run_commands()
        finally:
            self._close_sockets()

    def _run_commands(self) -> None:
        commands, self._commands = self._commands, []
        for command in commands:
            command(self._loop.time())

    def _wake(self) -> None:
        """Schedule a turn, because the session or the feed has something to do. Several calls lead to one turn."""
        if not self._scheduled and not self._closed:
            self._scheduled = True
            self._loop.call_soon(self._turn)

    def watch(self, opened: zmq.Socket[bytes], monitor_fd: int) -> None:
        descriptor = int(opened.getsockopt(zmq.FD))
        self._descriptors[opened] = descriptor
        self._loop.add_reader(descriptor, self._wake)
        self._loop.add_reader(monitor_fd, self._connection_changed)

    def unwatch(self, closing: zmq.Socket[bytes], monitor_fd: int) -> None:
        # A closed loop watches nothing.
        with contextlib.suppress(RuntimeError):
            self._loop.remove_reader(self._descriptors.pop(closing))
            self._loop.remove_reader(monitor_fd)

    def _connection_changed(self) -> None:
        super()._connection_changed()
        self._wake()

    # --- a turn -----------------------------------------------------------------------------------------------------

    def _turn(self) -> None:
        self._scheduled = False
        if self._closed:
            return
        try:
            self._work()
        except Exception as cause:
            self._close(self._failed(cause))

    def _work(self) -> None:
        self._run_commands()
        for _ in range(_ROUNDS_MAX):
            now = self._loop.time()
            self.step(now)
            count = self.receive_replies(now) + self.receive_hints(now) + self.receive_published(now)
            if not count and not self.has_work():
                break
        else:
            self._wake()
        self._set_timer()

    def _set_timer(self) -> None:
        """Schedule the next turn that is due. A timer that fires too early does no harm, and saves creating another."""
        at = self.next_time()
        if at is None or at == math.inf:
            return
        if at <= self._loop.time():
            self._wake()
        elif self._timer is None or at < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_at(at, self._timer_came)

    def _timer_came(self) -> None:
        self._timer = None
        self._wake()
