"""The direct path, on which sequential commands and queries bypass the `CallSession` and its thread.

The session's queues, timers and thread handoffs cost more than all the rest of a call, and a caller that waits for each
result gains nothing from batching. So such a caller sends its calls itself. It borrows two things from the
`CallSession`: a *client session* (`SessionState`), whose id and numbers let the cluster recognize a retry, and a
verified connection to the leader. If the leader runs in this process, no connection is needed. The rules are:

1. The path carries one small call at a time, and only handles a response that has the call's result. After any other
   response, or none within `DIRECT_TIMEOUT`, the path closes and the `CallSession` takes over the call. Its retry has
   the same session id and number, so a command runs at most once. A query may run twice, so a query that has timed out
   on the path avoids the path for a while.
2. The `CallSession` never waits for the path, and a caller on the path never touches the session's requests. So a
   signal handler that interrupts the caller can raise, block, or use the client, without harming other calls or leases.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, Final

import zmq

from zmqraft._process import check_interpreter
from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.driver import Command, Driver
from zmqraft.client.io.io_thread import IoThread, ThreadWaiter
from zmqraft.client.io.sockets import ZmqSocketBase
from zmqraft.constants import CLIENT_MESSAGE_ID_MAX, DENIED, UNSUPPORTED
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol.frames import decode_uint, encode_uint
from zmqraft.replicated.caller.call_queue import COMMAND, QUERY, Call
from zmqraft.replicated.caller.session import CallSession, Routine, Routing, SessionState, Task, queries_for
from zmqraft.replicated.messages import (
    POSTPONED,
    Commands,
    Position,
    Queries,
    Response,
    Status,
    decode_response,
    encode_request,
)

#: Seconds for which a call on the path waits for its response, and then for the local copy.
DIRECT_TIMEOUT: Final = 0.1
#: The path opens after this many sequential calls in a row.
_STREAK_LENGTH: Final = 8
#: The maximum seconds between two calls of such a streak. Slow calls must not open the path, because they would time
#: out there and be sent twice. Nor should occasional calls, because an open path holds a second connection.
_STREAK_INTERVAL: Final = DIRECT_TIMEOUT / 2
#: Seconds without a call after which the path closes.
_IDLE_TIMEOUT: Final = 10.0
#: Seconds for which a query that has timed out on the path goes through the session.
_SLOW_QUERY_TTL: Final = 60.0
#: The maximum size of the arguments of a call on the path, in bytes.
_SIZE_MAX: Final = 16 * 1024
#: Stands for the response to an attempt that has certainly not run.
NOT_RUN: Final = Response(Status.NOT_LEADER)


class DirectPath(ABC):
    """Base class of the blocking and the asyncio direct path.

    The *claim* is a non-blocking lock on the path; see `_claim`. Only its holder may use the connection.
    """

    #: The request that was last sent on the path.
    _batch: Commands | Queries

    def __init__(self, driver: Driver, session: CallSession) -> None:
        self.is_open = False
        self._driver = driver
        self._session = session
        # The holder of the claim is stored under the only key, None, because `dict.setdefault` is an atomic
        # test-and-set. A `threading.Lock` would not do: after a KeyboardInterrupt, a caller could not tell whether it
        # had acquired the lock.
        self._claims: dict[None, object] = {}
        # The borrowed client session. Only commands need one.
        self._state: SessionState | None = None
        # An open path has either a connection, or a function that submits requests to the leader in this process.
        self._connection: ZmqSocketBase | None = None
        self._submit: Callable[[Commands | Queries, Callable[[bytes], None]], None] | None = None
        # The session's `Link.number` and `Routing` when the path was opened. If either has changed, there may be
        # another leader.
        self._link_number = 0
        self._routing: Routing | None = None
        self._message_number = 0
        self._message_id = b""
        self._streak = 0
        self._called_at = -math.inf
        self._idle_timer: Task | None = None
        # Maps the name of a query to the time at which it last timed out on the path.
        self._timed_out_at: dict[str, float] = {}

    @abstractmethod
    def watch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        """Start polling the socket of the path's connection; see `Watcher`."""

    @abstractmethod
    def unwatch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        """Stop polling the socket of the path's connection; see `Watcher`."""

    def close(self, _error: Exception | None = None) -> None:
        """Close the path, at once or when the call on it ends. Thread-safe and idempotent."""
        self.is_open = False
        # A new object holds no claim, so this only frees the resources, and only if no call is using them.
        self._release(holder=object())

    def _admit(self, call: Call, now: float) -> bool:
        """Return whether a call can use the path. If so, the call now holds the claim.

        While the path is closed, a suitable call counts toward the streak that opens the path.
        """
        is_eligible = call.kind is COMMAND
        if call.kind is QUERY:
            timed_out_at = self._timed_out_at.get(call.name, -math.inf)
            is_eligible = now > timed_out_at + _SLOW_QUERY_TTL
        has_too_little_time = call.deadline < now + DIRECT_TIMEOUT
        if not is_eligible or has_too_little_time or len(call.arguments) > _SIZE_MAX:
            return False
        if not self._session.is_sequential(call.kind):
            self._streak = 0
            return False
        previous_call_at = self._called_at
        self._called_at = now
        if not self.is_open:
            if now < previous_call_at + _STREAK_INTERVAL:
                self._streak += 1
            else:
                self._streak = 1
            if self._streak >= _STREAK_LENGTH:
                self._streak = 0
                self._driver.call_if_open(self._open)
            return False
        if not self._claim(call):
            return False
        # A command needs a client session, which a path that was opened by queries may lack. Then the path closes. When
        # a streak of commands opens it again, there is a client session to borrow.
        if self._is_usable() and (self._state is not None or call.kind is QUERY):
            return True
        self.is_open = False
        self._release(call)
        return False

    def _is_usable(self) -> bool:
        """Return whether the path is still open, and the session has seen no sign of another leader."""
        # Checking `is_open` is not enough: a delayed `_release` can free the resources after the path was opened again.
        is_ready = self.is_open and (self._connection is not None or self._submit is not None)
        return is_ready and self._session.link.number == self._link_number and self._session.routing is self._routing

    def _claim(self, holder: object) -> bool:
        """Try to take the claim without waiting, and return whether ``holder`` has it now."""
        return self._claims.setdefault(None, holder) is holder

    def _release(self, holder: object) -> None:
        """Give up the claim of ``holder``, if any. The last holder of a closed path frees its resources."""
        if self._claims.get(None) is holder:
            del self._claims[None]
        if not self.is_open and self._claim(holder):
            self._free()
            del self._claims[None]

    def _free(self) -> None:
        """Give back the client session, and close the connection. The caller must hold the claim."""
        state = self._state
        self._state = None
        self._submit = None
        if state is not None:
            self._driver.post(partial(self._session.return_session, state))
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    # --- in the driver's thread ---------------------------------------------------------------------------------------

    def _open(self, _now: float) -> None:
        session = self._session
        if self.is_open or session.closed:
            return
        if not self._claim(self):
            return
        self._free()
        self._routing = session.routing
        self._state = session.lend_session()
        self._submit = None if self._routing is None else self._routing.submit
        # The path takes over the session's connection, on which late replies to the session's requests may still
        # arrive. Continue the session's sequence of message ids, so that no such reply matches a call on the path.
        self._message_number = decode_uint(session.new_id())
        if self._submit is None:
            self._connection = self._driver.take_dealer(self)
        if self._submit is not None or self._connection is not None:
            self._link_number = session.link.number
            self.is_open = True
            session.on_close[self.close] = None  # The dict serves as an ordered set of callbacks.
            if self._idle_timer is None or self._idle_timer.done():
                self._idle_timer = session.spawn(self._close_when_idle())
        self._release(self)

    def _close_when_idle(self) -> Routine[None]:
        while (idle_at := self._called_at + _IDLE_TIMEOUT) > self._driver.now():
            yield idle_at  # Sleep until then.
        self.close()

    # --- for the holder of the claim ----------------------------------------------------------------------------------

    def _send(self, call: Call, now: float, on_local_response: Callable[[bytes], None]) -> bool:
        """Send a call, and return whether it was sent. A leader in this process responds through the callback."""
        if call.kind is QUERY:
            self._batch = queries_for([call], now)
        else:
            assert self._state is not None
            self._batch = self._session.next_batch(self._state, [call], now)
        if self._submit is not None:
            self._submit(self._batch, on_local_response)
            return True
        assert self._connection is not None
        # The numbers run from 1 to the maximum, and then wrap around.
        self._message_number = self._message_number % CLIENT_MESSAGE_ID_MAX + 1
        self._message_id = encode_uint(self._message_number)
        message_type, frames = encode_request(self._batch)
        return self._connection.try_send([self._message_id, message_type, self._session.secret, *frames])

    def _receive(self) -> Response | None:
        """Drain the connection, and return the response to the latest call, if it has arrived and is valid."""
        if self._connection is None:
            return None
        response = None
        for message_id, *frames in self._connection.receive_many(sys.maxsize):
            if message_id == self._message_id:
                if frames[:1] in ([DENIED], [UNSUPPORTED]):
                    response = NOT_RUN
                    continue
                try:
                    response = decode_response(frames)
                except RemoteProtocolError:
                    self._session.counters.malformed_replies += 1
        return response

    def _hand_over(self, call: Call, response: Response | None) -> Command:
        """Close the path after a call has got no result on it.

        Return a function that the driver must run in its thread, so that the session continues the call.
        """
        state = None
        self.is_open = False
        if call.kind is COMMAND:
            state = self._state
            self._state = None
        elif response is None and call.name:
            # A query has timed out. A refresh, which has no name, runs no code, so it can keep using the path.
            self._timed_out_at[call.name] = self._driver.now()
        return partial(self._session.adopt, call, state, self._batch, response)


def result_of(response: Response | None) -> bytes | None:
    """Return the result from the response to a batch of one call, or None if the response has no final result."""
    if response is not None and response.status is Status.OK:
        match response.value:
            # `POSTPONED` and `SKIPPED` have the highest first bytes, so any lower result is final.
            case (bytes() as result,) if result < POSTPONED:
                return result
    return None


class BlockingPath(DirectPath):
    """The direct path of a blocking caller, which does the I/O in its own thread.

    The coroutines of this class block instead of suspending. They are coroutines so that the simulator's subclass can
    suspend in them.
    """

    async def run(self, call: Call) -> bytes | Command:
        """Try to make a call on the path, and return its encoded result.

        If the path cannot complete the call, return a function that the driver must run to pass it on to the session.
        """
        try:
            now = self._driver.now()
            if not self._admit(call, now):
                return partial(self._session.submit, call)
            response = await self._exchange(call, now)
            outcome: bytes | Command
            result = result_of(response)
            if response is None or result is None:
                outcome = self._hand_over(call, response)
            elif self._session.applied is None or await self._await_local_copy(
                self._session.applied, response.position
            ):
                # Either this process has no local copy, or the local copy has applied the call in time.
                outcome = result
            else:
                # The session waits for the lagging local copy, until the call's deadline.
                outcome = partial(self._session.complete, call, response.position, result)
            self._release(call)
        except BaseException:
            # Close the path, because a message may be half sent, or its response may still arrive.
            self.is_open = False
            self._release(call)
            raise
        return outcome

    def watch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        self._poller = zmq.Poller()
        self._poller.register(socket, zmq.POLLIN)
        self._poller.register(monitor_fd, zmq.POLLIN)

    def unwatch(self, socket: zmq.Socket[bytes], monitor_fd: int, /) -> None:
        """Do nothing, because each connection gets a new poller."""

    async def _exchange(self, call: Call, now: float) -> Response | None:
        """Send a call, and return its response, or None if no valid response arrives in time."""
        frames: SimpleQueue[bytes] = SimpleQueue()
        if not self._send(call, now, frames.put):
            return NOT_RUN
        if self._connection is None:
            try:
                return decode_response([frames.get(timeout=DIRECT_TIMEOUT)])
            except Empty:
                return None
        # A disconnect also ends the wait.
        self._poller.poll(round(DIRECT_TIMEOUT * 1000))
        return self._receive()

    async def _await_local_copy(self, applied: Callable[[], Position], position: Position) -> bool:
        """Return whether the local copy reaches a position in time."""
        if applied().covers(position):
            return True
        changes: SimpleQueue[None] = SimpleQueue()
        deadline = time.monotonic() + DIRECT_TIMEOUT
        # Register the callback before the loop checks the position again, so that no change of the local copy is
        # missed.
        self._session.wake_caller = partial(changes.put, None)
        try:
            while not applied().covers(position):
                changes.get(timeout=max(deadline - time.monotonic(), 0))
        except Empty:
            return False
        finally:
            self._session.wake_caller = None
        return True


class CallThread(IoThread):
    """The I/O thread of a blocking `Peer`, `Observer` or `Client`. See `ChannelDriver`."""

    is_blocking = True

    def __init__(self, session: CallSession, options: ClientOptions) -> None:
        super().__init__(session, options)
        self.direct_path = BlockingPath(self, session)

    def check(self) -> None:
        # The channel has already checked the process, which takes a system call.
        check_interpreter()

    def check_can_wait(self) -> None:
        if threading.current_thread() is self._thread:
            raise RuntimeError("a callback must not wait for the cluster; hand the work to another thread")

    async def send(self, call: Call) -> Any:
        self.check_can_wait()
        outcome = await self.direct_path.run(call)
        if isinstance(outcome, bytes):
            return outcome
        waiter = ThreadWaiter(self)
        call.sink = waiter
        self.call(outcome)
        # This thread completes no futures, so the code that a signal handler has interrupted cannot block it.
        return waiter.wait(limits_signal_handlers=False)
