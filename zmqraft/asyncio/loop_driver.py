"""Runs the sockets of an asyncio client in the event loop. `zmqraft.client.io.driver` explains sessions and drivers.

The event loop watches each ZeroMQ socket through its file descriptor, ZMQ_FD. That descriptor is edge-triggered, and
any use of the socket can consume a pending notification. So each *iteration* of `LoopDriver` ends with a receive that
finds nothing on each socket that it has used, and only then does the driver wait for ZMQ_FD.

`zmq.asyncio` is not used, because it costs a future and a pass of the event loop per message. An I/O thread, as in the
blocking clients, is not used either, because every result would have to be passed between threads.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import threading
import types
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context
from typing import Any, TypeVar

import zmq

from zmqraft._process import check_process, running_loop
from zmqraft.client.arguments import ClientOptions
from zmqraft.client.io.driver import Command, Driver
from zmqraft.client.io.requester import BatchingQueue, RequestFutureBase
from zmqraft.client.session.session import ClientSession
from zmqraft.errors import ClosedError, ConfigurationError

#: Maximum number of passes over the sockets before yielding to the event loop.
_ROUNDS_MAX = 4
#: How often a caller in another event loop checks that the driver's loop still runs, in seconds.
_LOOP_CHECK_INTERVAL_S = 0.1
#: The value of a call that has no outcome yet.
_PENDING = object()

_T = TypeVar("_T")


def _check_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Raise RuntimeError if the caller runs in an event loop other than ``loop``."""
    current_loop = running_loop()
    if current_loop is not None and current_loop is not loop:
        raise RuntimeError("this client belongs to another event loop; create one in each loop, or a blocking client")


class RequestFuture(RequestFutureBase, asyncio.Future[Any]):
    """The outcome of a request. Cancelling the future cancels the request immediately."""

    __slots__ = ("own_id", "owner")

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the request. An update that was already sent may still be committed.

        Returns:
            False if the request has already finished.
        """
        if not super().cancel(msg):
            return False
        self.cancel_request()
        return True


class Waiter(RequestFutureBase):
    """The part of a future that one waiting task needs; see `asyncio.isfuture`.

    A real future schedules a callback of the event loop for its task, which is the largest cost of a call. The waiters
    of a batch share one callback.
    """

    __slots__ = ("_asyncio_future_blocking", "_driver", "_error", "context", "own_id", "owner", "value", "wake_task")

    def __init__(self, driver: LoopDriver) -> None:
        self._asyncio_future_blocking = True
        self._driver = driver
        self._error: BaseException | None = None
        self.owner = None
        self.own_id = None
        self.value: object = _PENDING
        #: Continues the task. None until the task has suspended.
        self.wake_task: Any = None

    def __await__(self) -> Generator[Any, None, Any]:
        if self.value is not _PENDING:
            return self.result()
        yield self  # The task calls `result` before it continues, and raises any error here.
        return self.value

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._driver.loop

    def add_done_callback(self, callback: Callable[[Waiter], object], *, context: Context) -> None:
        self.wake_task = callback
        self.context = context

    def done(self) -> bool:
        return self.value is not _PENDING

    def result(self) -> object:
        if self._error is None:
            return self.value
        try:
            raise self._error
        finally:
            self._error = None  # The traceback refers to this object, which would be a reference cycle.

    def set_result(self, value: object) -> None:
        if self.value is not _PENDING:
            return  # The SIGINT handler of `asyncio.run` can cancel a task in the middle of a delivery.
        self.value = value
        if self.wake_task is None:
            return
        driver = self._driver
        if not driver.finished:
            driver.loop.call_soon(driver.resume_tasks)
        driver.finished.append(self)

    def set_exception(self, error: BaseException) -> None:
        if not self.done():
            self._error = error
            self.set_result(None)

    def cancel(self, msg: Any | None = None) -> bool:
        if self.done():
            return False
        self.set_exception(asyncio.CancelledError() if msg is None else asyncio.CancelledError(msg))
        self.cancel_request()
        return True


@types.coroutine
def call_result(
    queue: BatchingQueue, data: object, request_id: bytes | None, timeout: float | None
) -> Generator[Any, None, Any]:
    """Make a call, and wait for its result. This is faster than awaiting the future of `BatchingQueue.submit`."""
    driver: Any = queue.driver
    waiter = Waiter(driver)
    if request_id or not queue.put_seated(data, timeout, waiter):
        yield from queue.submit(data, request_id, timeout, waiter).__await__()
    # This repeats `Waiter.__await__`, to save a generator per call.
    if waiter.value is not _PENDING:
        return waiter.result()
    yield waiter
    return waiter.value


class LoopSignal:
    """A `Signal`, which wakes one waiter, whose `wait` suspends the coroutine."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._is_set = False
        self._waiter: asyncio.Future[None] | None = None

    def set(self) -> None:
        """Wake the waiter. Thread-safe."""
        self._is_set = True
        if running_loop() is self._loop:
            self._wake()
        else:
            with contextlib.suppress(RuntimeError):  # The loop is closed, so nobody waits.
                self._loop.call_soon_threadsafe(self._wake)

    async def wait(self, deadline: float = math.inf) -> bool:
        if self._waiter is not None:
            raise RuntimeError("only one task at a time can read a stream")
        _check_loop(self._loop)
        if not self._is_set:
            self._waiter = self._loop.create_future()
            timer = None
            if deadline != math.inf:
                timer = self._loop.call_at(deadline, self._wake)
            try:
                await self._waiter
            finally:
                self._waiter = None
                if timer is not None:
                    timer.cancel()
        was_set = self._is_set
        self._is_set = False
        return was_set

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)


class LoopDriver(Driver):
    """Runs a client's session, and any subscription, in the current event loop until it is closed. Not thread-safe.

    Raises:
        RuntimeError: No event loop is running.
        ConfigurationError: The event loop cannot poll sockets.
    """

    has_tasks = True

    def __init__(self, session: ClientSession, options: ClientOptions) -> None:
        self.loop = asyncio.get_running_loop()
        # ProactorEventLoop exists only on Windows, where it is the default.
        proactor_type = getattr(asyncio, "ProactorEventLoop", None)
        if proactor_type is not None and isinstance(self.loop, proactor_type):
            raise ConfigurationError(
                "ZeroMQ does not work with asyncio's ProactorEventLoop; run your application with "
                "asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)"
            )
        super().__init__(session, options)
        self._process_id = os.getpid()
        # The ZMQ_FD of each watched socket.
        self._descriptors: dict[zmq.Socket[bytes], int] = {}
        #: Whether an iteration is scheduled.
        self.is_scheduled = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = math.inf
        self._closed = False
        # Commands deferred to the next iteration.
        self._commands: list[Command] = []
        #: The calls whose tasks must continue. While there are any, `resume_tasks` is scheduled.
        self.finished: deque[Waiter] = deque()
        #: The id of the event loop's thread while `resume_tasks` runs, and otherwise None.
        self.resuming_thread: int | None = None
        self.wake()

    def now(self) -> float:
        return self.loop.time()

    def check(self) -> None:
        check_process(self._process_id, "client or peer")
        if not self._closed:
            _check_loop(self.loop)

    def _check_running(self) -> None:
        check_process(self._process_id, "client or peer")
        if not self.loop.is_running():
            state = "is closed" if self.loop.is_closed() else "has stopped"
            raise RuntimeError(
                f"this client or peer belongs to an event loop that {state}; create it in the loop that uses it, or "
                "use the blocking class"
            )

    async def run_in_loop(self, function: Callable[[], Awaitable[_T]]) -> _T:
        """Await a function in the driver's event loop, from another one. Raises RuntimeError if that loop stops."""

        # `run_coroutine_threadsafe` needs a coroutine, and ``function`` must be called in the driver's loop.
        async def run() -> _T:
            return await function()

        self._check_running()
        outcome = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(run(), self.loop))
        try:
            while True:
                done, _ = await asyncio.wait([outcome], timeout=_LOOP_CHECK_INTERVAL_S)
                if done:
                    return outcome.result()
                self._check_running()
        finally:
            outcome.cancel()

    async def close_with(self, close: Callable[[], None]) -> None:
        """Call a function that closes the driver. If the driver's event loop is running, call it in that loop."""
        if os.getpid() != self._process_id:
            return  # After a fork, the event loop and the sockets belong to the parent.
        if self.loop.is_running() and self.loop is not asyncio.get_running_loop():
            await self.run_in_loop(lambda: self.close_with(close))
        else:
            close()

    def call(self, command: Command) -> None:
        if self._closed:
            raise ClosedError("the client is closed")
        command(self.loop.time())
        self.wake()

    def call_soon(self, command: Command) -> None:
        if self._closed:
            raise ClosedError("the client is closed")
        self._commands.append(command)
        self.wake()

    def flush_early(self) -> None:
        # The next iteration runs only after all coroutines that are ready now. A full batch should not wait for them.
        try:
            self._run_commands()
            self._sync_connections()
            self._flush()
        except Exception as cause:
            self._close(self._report_failure(cause))

    def post(self, command: Command) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed, so nobody waits for the command.
            self.loop.call_soon_threadsafe(self._run_posted, command)

    def _run_posted(self, command: Command) -> None:
        if not self._closed:
            command(self.loop.time())
            # The iteration follows the tasks that the command has woken, so it also sends their next calls.
            self.wake()

    def call_from_finalizer(self, command: Command) -> None:
        if self.loop.is_closed():
            # The loop will never run the command, so run it here. All that matters now is that the sockets get closed,
            # which does not depend on the time.
            now = 0.0
            command(now)
        else:
            self.loop.call_soon_threadsafe(self.call_if_open, command)

    def new_future(self) -> RequestFuture:
        return RequestFuture(loop=self.loop)  # passing the loop avoids a lookup per future

    def resume_tasks(self) -> None:
        """Continue the tasks of the finished calls."""
        finished = self.finished
        self.finished = deque()
        try:
            self.resuming_thread = threading.get_ident()
            while finished:
                waiter = finished.popleft()
                waiter.context.run(waiter.wake_task, waiter)
        finally:
            self.resuming_thread = None
            # A task passes KeyboardInterrupt and SystemExit on, and the loop may run again afterward.
            if finished:
                self.finished = finished + self.finished
                self.loop.call_soon(self.resume_tasks)

    def new_signal(self) -> LoopSignal:
        return LoopSignal(self.loop)

    def close(self, error: ClosedError | None = None) -> None:
        self._close(error or ClosedError("the client was closed"))

    def _close(self, error: ClosedError) -> None:
        if self._closed:
            return
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        try:
            self._end(error)
            self._run_commands()  # The closed session fails their requests, which wakes the callers.
        finally:
            self._close_sockets()

    def _run_commands(self) -> None:
        commands = self._commands
        self._commands = []
        for command in commands:
            command(self.loop.time())

    def wake(self) -> None:
        """Schedule an iteration. Repeated calls are coalesced."""
        if not self.is_scheduled and not self._closed:
            self.is_scheduled = True
            self.loop.call_soon(self._on_wake)

    def watch(self, zmq_socket: zmq.Socket[bytes], monitor_fd: int) -> None:
        descriptor = int(zmq_socket.getsockopt(zmq.FD))
        self._descriptors[zmq_socket] = descriptor
        self.loop.add_reader(descriptor, self._on_broadcast if zmq_socket.type == zmq.SUB else self._iterate)
        self.loop.add_reader(monitor_fd, self._on_connection_event)

    def unwatch(self, zmq_socket: zmq.Socket[bytes], monitor_fd: int) -> None:
        # A closed event loop raises RuntimeError, but has no readers left to remove.
        with contextlib.suppress(RuntimeError):
            self.loop.remove_reader(self._descriptors.pop(zmq_socket))
            self.loop.remove_reader(monitor_fd)

    def _on_wake(self) -> None:
        self.is_scheduled = False
        self._iterate()

    def _on_connection_event(self) -> None:
        super()._on_connection_event()
        self.wake()

    # --- one iteration ----------------------------------------------------------------------------------------------

    def _iterate(self) -> None:
        """Run the deferred commands, exchange messages, process the timers, and arrange for the next iteration."""
        # If an iteration is already scheduled, that iteration does the work.
        if self._closed or self.is_scheduled:
            return
        try:
            has_commands = bool(self._commands)
            if has_commands:
                self._run_commands()
            now = self.loop.time()
            # New requests are sent first, unless a timer is due. After a stall of the event loop, a request whose reply
            # has already arrived must not time out.
            if not has_commands or now >= self._due_at:
                self.receive(now)
            for _ in range(_ROUNDS_MAX):
                deadline = self.step(now)
                received_count = self.receive(now)
                has_more_work = received_count > 0 or (self.blocked and self._is_dealer_ready())
                if not has_more_work:
                    break
                now = self.loop.time()
            else:
                deadline = now  # Work remains, so continue after other tasks have had their turn.
            self._schedule(deadline, now)
        except Exception as cause:
            self._close(self._report_failure(cause))

    def _on_broadcast(self) -> None:
        """Run a short iteration, which is enough for a single broadcast. Continue with a full one if there is more.

        A receive that finds nothing makes system calls. A full iteration has four of these, and this one has one.
        """
        now = self.loop.time()
        # Timers and polls use other sockets, which must then be read.
        if self._closed or self.is_scheduled or now >= self._due_at or self.poll_connections:
            self._iterate()
            return
        try:
            self.receive_published(now, count_max=1)
            deadline = self.step(now)
            if self._has_used_dealer or self.receive_published(now):
                self._iterate()
            else:
                self._schedule(deadline, now)
        except Exception as cause:
            self._close(self._report_failure(cause))

    def _schedule(self, deadline: float, now: float) -> None:
        """Arrange for an iteration no later than ``deadline``."""
        if deadline <= now:
            self.wake()
        elif deadline < self._timer_at:  # A timer that is due sooner is kept, because firing early is harmless.
            self._set_timer(deadline)

    def _is_dealer_ready(self) -> bool:
        """Return whether the request socket, whose send queue was full, is now writable or readable."""
        return self.dealer is not None and bool(self.dealer.events())

    def _set_timer(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self.loop.call_at(deadline, self._on_timer)
        self._timer_at = deadline

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = math.inf
        self.wake()
