"""Sends the calls of an asyncio `Peer`, `Observer` or `Client` to the leader.

A call of a command or query normally goes through the *session* (`CallSession`), which batches and retries calls. The
*direct path* is a shortcut for a caller that waits for each result before its next call. It carries one call at a time,
and hands that call over to the session if anything goes wrong. `zmqraft.replicated.caller.direct` has its rules.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from functools import partial
from threading import get_ident
from typing import Any

import zmq

from zmqraft._process import running_loop
from zmqraft.asyncio.loop_driver import LoopDriver, LoopSignal, Waiter
from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.driver import Command
from zmqraft.errors import ClosedError
from zmqraft.replicated.caller.call_queue import Call
from zmqraft.replicated.caller.direct import DIRECT_TIMEOUT, NOT_RUN, DirectPath, result_of
from zmqraft.replicated.caller.session import CallSession
from zmqraft.replicated.messages import Response, decode_response


class LoopPath(DirectPath):
    """The direct path of an asyncio caller. Use it only in the driver's event loop."""

    _driver: LoopDriver

    def __init__(self, driver: LoopDriver, session: CallSession) -> None:
        super().__init__(driver, session)
        self._loop = driver.loop
        # The call that is on the path, if any, and when it was sent.
        self._call: Call | None = None
        self._sent_at = 0.0
        # Times out the current call. It keeps running after a call has finished, because creating and cancelling a
        # timer for each call would be slow. See `_on_timer`.
        self._timer: asyncio.TimerHandle | None = None

    def start(self, call: Call) -> bool:
        """Send a call, whose ``sink`` must be its waiter. Return False if the call must go through the session."""
        now = self._loop.time()
        if not self._admit(call, now):
            return False
        self._call = call
        self._sent_at = now
        if self._timer is None:
            self._timer = self._loop.call_at(now + DIRECT_TIMEOUT, self._on_timer, call)
        # If the leader is this process, the response comes through this callback, instead of a connection.
        on_local_response = partial(self._post_local_response, call)
        is_sent = self._send(call, now, on_local_response)
        if not is_sent:
            self._finish(call, NOT_RUN)
        elif self._connection is not None:
            # ZMQ_FD is edge-triggered, and sending may have consumed its notification. So check for input now.
            self._on_readable()
        return True

    def close(self, _error: Exception | None = None) -> None:
        if self._call is not None:
            self._on_readable()  # If the response has already arrived, this finishes the call.
        if self._call is not None:
            self._finish(self._call, response=None)
        super().close()

    def watch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        self._descriptor = int(socket.getsockopt(zmq.FD))
        self._loop.add_reader(self._descriptor, self._on_readable)
        self._loop.add_reader(monitor_fd, self.close)  # The only event after the handshake is a disconnect.

    def unwatch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        # A closed event loop raises RuntimeError, but has no readers left to remove.
        with contextlib.suppress(RuntimeError):
            self._loop.remove_reader(self._descriptor)
            self._loop.remove_reader(monitor_fd)

    def _on_readable(self) -> None:
        response = self._receive()
        if response is not None and self._call is not None:
            self._finish(self._call, response)

    def _post_local_response(self, call: Call, frame: bytes) -> None:
        """Pass the response of a leader in this process to the event loop. Runs in any thread."""
        with contextlib.suppress(RuntimeError):  # The loop is closed, so nobody waits for the response.
            response = decode_response([frame])
            self._loop.call_soon_threadsafe(self._finish, call, response)

    def _on_timer(self, call: Call) -> None:
        """Close the path if the call for which the timer was set is still on it. Else time the current call."""
        self._timer = None
        if call is self._call:
            self.close()
        elif self._call is not None:
            self._timer = self._loop.call_at(self._sent_at + DIRECT_TIMEOUT, self._on_timer, self._call)

    def _finish(self, call: Call, response: Response | None) -> None:
        """Take a call off the path. Complete it with its result, or let the session continue it if there is none."""
        if call is not self._call:
            return
        self._call = None
        now = self._loop.time()
        result = result_of(response)
        if response is None or result is None:
            continue_in_session = self._hand_over(call, response)
            continue_in_session(now)
            self._driver.wake()
        else:
            self._session.complete(call, response.position, result, now)
            if not call.sink.done():  # The session holds the result until the local copy has caught up.
                self._driver.wake()
        self._release(call)


class CallDriver(LoopDriver):
    """The driver of an asyncio `Peer`, `Observer` or `Client`. It implements `ChannelDriver`.

    The driver belongs to the event loop that has created it. Other event loops may use it while that loop is running.
    """

    is_blocking = False
    _session: CallSession

    def __init__(self, session: CallSession, options: ClientOptions) -> None:
        super().__init__(session, options)
        self.direct_path = LoopPath(self, session)

    def check(self) -> None:
        # In Python 3.11, `running_loop` makes a system call. A task that this driver is resuming can skip that.
        # A forked child has the same thread id, but the channel has already checked the process.
        if self.resuming_thread != get_ident() and running_loop() is not self.loop:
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
        # Run the command even if the driver has closed meanwhile. The closed session then fails the call, for which the
        # caller would otherwise wait forever.
        command(self.now())
        self.wake()

    def send(self, call: Call) -> Awaitable[Any]:
        # This is not an ``async def``, which avoids the cost of another coroutine per call.
        if self.resuming_thread != get_ident() and asyncio.get_running_loop() is not self.loop:
            return self.run_in_loop(partial(self.send, call))
        if self._session.closed:
            raise ClosedError("the client is closed")
        waiter = Waiter(self)
        call.sink = waiter
        # If an iteration of the driver is scheduled anyway, the call joins it, and may share a batch with other calls.
        is_sent_directly = not self.is_scheduled and self.direct_path.start(call)
        if not is_sent_directly:
            self._session.submit(call)
            self.wake()
        return waiter

    def new_signal(self) -> LoopSignal:
        # The signal belongs to the caller's event loop, which need not be the driver's.
        return LoopSignal(asyncio.get_running_loop())
