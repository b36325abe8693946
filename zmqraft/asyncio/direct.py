"""The direct path of an asyncio caller. See `zmqraft.replicated.caller.direct` for its purpose and its rules."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from functools import partial
from typing import Any

import zmq

from zmqraft._logging import running_loop
from zmqraft.asyncio.loop_driver import LoopDriver, LoopSignal
from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.driver import Command
from zmqraft.errors import ClosedError
from zmqraft.replicated.caller.call_queue import Call
from zmqraft.replicated.caller.direct import DIRECT_TIMEOUT, NOT_RUN, DirectPath, result_of
from zmqraft.replicated.caller.session import CallSession
from zmqraft.replicated.messages import Response, decode_response


class LoopPath(DirectPath):
    """Use it only in the driver's event loop."""

    _driver: LoopDriver

    def __init__(self, driver: LoopDriver, session: CallSession) -> None:
        super().__init__(driver, session)
        self._loop = driver.loop
        self._call: Call | None = None
        self._sent_at = 0.0
        # It is kept from call to call, because a new one for each would be slow.
        self._timer: asyncio.TimerHandle | None = None

    def start(self, call: Call) -> bool:
        """Send a call that has a sink, or return False if it must go through the session."""
        now = self._loop.time()
        if not self._admit(call, now):
            return False
        self._call = call
        self._sent_at = now
        if self._timer is None:
            self._timer = self._loop.call_at(now + DIRECT_TIMEOUT, self._on_timer, call)
        if not self._send(call, now, partial(self._post_local_response, call)):
            self._finish(call, NOT_RUN)
        elif self._connection is not None:
            self._on_readable()  # Sending may have consumed the edge of ZMQ_FD.
        return True

    def close(self, _error: Exception | None = None) -> None:
        if self._call is not None:
            self._on_readable()
        if self._call is not None:
            self._finish(self._call, None)
        super().close()

    def watch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        self._descriptor = int(socket.getsockopt(zmq.FD))
        self._loop.add_reader(self._descriptor, self._on_readable)
        self._loop.add_reader(monitor_fd, self.close)  # The only event after the handshake is a disconnect.

    def unwatch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        # A closed loop watches nothing.
        with contextlib.suppress(RuntimeError):
            self._loop.remove_reader(self._descriptor)
            self._loop.remove_reader(monitor_fd)

    def _on_readable(self) -> None:
        response = self._receive()
        if response is not None and self._call is not None:
            self._finish(self._call, response)

    def _post_local_response(self, call: Call, frame: bytes) -> None:
        with contextlib.suppress(RuntimeError):  # a closed loop has no waiters
            self._loop.call_soon_threadsafe(self._finish, call, decode_response([frame]))

    def _on_timer(self, call: Call) -> None:
        self._timer = None
        if call is self._call:
            self.close()
        elif self._call is not None:
            self._timer = self._loop.call_at(self._sent_at + DIRECT_TIMEOUT, self._on_timer, self._call)

    def _finish(self, call: Call, response: Response | None) -> None:
        if call is not self._call:
            return
        self._call = None
        now = self._loop.time()
        result = result_of(response)
        if response is None or result is None:
            adopt = self._hand_over(call, response)
            adopt(now)
            self._driver.wake()
        else:
            self._session.complete(call, response.position, result, now)
            if not call.sink.done():
                self._driver.wake()
        self._release(call)


class CallDriver(LoopDriver):
    """The driver of an asyncio `Peer`, `Observer` or `Client`. See `ChannelDriver`.

    Other event loops may use it, as long as its own loop runs.
    """

    is_blocking = False
    _session: CallSession

    def __init__(self, session: CallSession, options: ClientOptions) -> None:
        super().__init__(session, options)
        self.direct_path = LoopPath(self, session)

    def check(self) -> None:
        if running_loop() is not self.loop:
            if self._closed:
                raise ClosedError("the client is closed")
            self._check_running()

    def call(self, command: Command) -> None:
        if running_loop() is self.loop:
            super().call(command)
        else:
            self.check()
            self.loop.call_soon_threadsafe(self._run_forwarded, command)

    def _run_forwarded(self, command: Command) -> None:
        # Even if the driver has closed meanwhile, because the caller waits for the session to fail its call.
        command(self.now())
        self.wake()

    def send(self, call: Call) -> Awaitable[Any]:
        # Not a coroutine function, to avoid the cost of another coroutine per call.
        if asyncio.get_running_loop() is not self.loop:
            return self.run_in_loop(partial(self.send, call))
        if self._session.closed:
            raise ClosedError("the client is closed")
        future: asyncio.Future[Any] = asyncio.Future(loop=self.loop)
        call.sink = future
        if self.is_scheduled or not self.direct_path.start(call):
            self._session.submit(call)
            self.wake()
        return future

    def new_signal(self) -> LoopSignal:
        return LoopSignal(asyncio.get_running_loop())
