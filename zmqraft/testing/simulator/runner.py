"""Coroutine scheduling and client connections in virtual time, for replicated objects."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from random import Random
from typing import Any, Protocol, TypeVar

from zmqraft.client.session.entries_request import ReadIndexRequest
from zmqraft.client.session.requests import ClusterInfo, ClusterInfoRequest, MessageRequest, Request, UpdateRequest
from zmqraft.client.session.session import ClientSession
from zmqraft.protocol import new_request_id
from zmqraft.testing.simulator.network import Network

_T = TypeVar("_T")

#: Client timeouts, in seconds.
_TIMEOUT_S = 0.5
_GRACE_DELAY_S = 0.1


class Process(Protocol):
    """A simulated process. Times are in seconds."""

    @property
    def id(self) -> str: ...
    def now(self) -> float: ...
    def wall_seconds(self) -> float: ...
    def call_at(self, when: float, step: Callable[[], None]) -> None:
        """Run a step at ``when``, or immediately if that is past. Process exit cancels it."""


class ClientNetwork(Protocol):
    """The part of `SimulatedCluster` that clients connect through."""

    network: Network
    clients: dict[str, Callable[[str, list[bytes]], None]]

    def new_endpoint(self, process_id: str) -> str: ...
    def id_of(self, url: str) -> str: ...


class _Suspend:
    """Suspends a task, and passes ``begin`` a callback that resumes it."""

    def __init__(self, begin: Callable[[Callable[[], None]], object]) -> None:
        self._begin = begin

    def __await__(self) -> Generator[Callable[[Callable[[], None]], object], None, None]:
        yield self._begin


class _Cancelled(BaseException):
    """Cancels a coroutine at the end of the run."""


class _Task:
    """A coroutine that only awaits `_Suspend`. It is in ``tasks`` until it finishes."""

    def __init__(self, process: Process, coroutine: Coroutine[Any, Any, None], tasks: set[_Task]) -> None:
        self._process = process
        self._coroutine = coroutine
        self._tasks = tasks
        self._pauses = 0
        tasks.add(self)
        self._advance()

    def _advance(self) -> None:
        try:
            begin = self._coroutine.send(None)
        except BaseException as end:
            self._tasks.remove(self)
            if isinstance(end, StopIteration):
                return
            raise
        self._pauses += 1
        begin(partial(self._resume, self._pauses))

    def _resume(self, pause: int) -> None:
        if pause == self._pauses:
            self._pauses += 1
            self._process.call_at(0.0, self._advance)

    def is_alive(self) -> bool:
        return self in self._tasks

    def end(self) -> None:
        """Cancel the coroutine. ``close()`` does not work with asynchronous generators."""
        with contextlib.suppress(_Cancelled):
            self._coroutine.throw(_Cancelled())

    def join(self) -> None:
        """Return immediately: virtual time cannot advance while the caller blocks."""


class _Signal:
    """An auto-reset event with a single waiter."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._is_set = False
        self._resume: Callable[[], None] = lambda: None

    def set(self) -> None:
        self._is_set = True
        self._resume()

    async def wait(self, deadline: float = math.inf) -> bool:
        def begin(resume: Callable[[], None]) -> None:
            self._resume = resume
            if deadline < math.inf:
                self._process.call_at(deadline, resume)

        if not self._is_set:
            await _Suspend(begin)
        is_set, self._is_set = self._is_set, False
        return is_set


class SimulatedRunner:
    """Runs all tasks of a process in the simulator's thread."""

    def __init__(self, cluster: ClientNetwork, process: Process, random: Random) -> None:
        self._cluster = cluster
        self._process = process
        self._random = random
        self._tasks: set[_Task] = set()
        self.now = process.now
        self.wall_seconds = process.wall_seconds
        self.new_request_id = self._new_request_id

    def _new_request_id(self, seconds: float | None = None) -> bytes:
        return int(seconds or self.wall_seconds()).to_bytes(4, "big") + self._random.randbytes(8)

    def run(self, steps: Iterator[None]) -> None:
        for _ in steps:
            pass

    def call_soon(self, function: Callable[[], None]) -> None:
        self._process.call_at(0.0, function)

    def start(self, name: str, coroutine: Coroutine[Any, Any, None]) -> _Task:
        return _Task(self._process, coroutine, self._tasks)

    def close(self) -> None:
        """Cancel all tasks. The cluster must not run afterwards."""
        for task in self._tasks:
            task.end()

    def new_signal(self) -> _Signal:
        return _Signal(self._process)

    async def result(self, future: Future[_T]) -> _T:
        if not future.done():
            await _Suspend(lambda resume: future.add_done_callback(lambda _: resume()))
        return future.result()

    def connect(self, url: str, secret: bytes) -> SimulatedConnection:
        return SimulatedConnection(self._cluster, self._process, [(None, url)], secret, follows_leader=False)

    def connect_to_leader(self, peers: Mapping[str, str], secret: bytes) -> SimulatedConnection:
        return SimulatedConnection(self._cluster, self._process, [*peers.items()], secret)


class SimulatedConnection:
    """A real `ClientSession` on the simulated network, with a subset of the methods of `ZmqRaftClient`."""

    def __init__(
        self,
        cluster: ClientNetwork,
        process: Process,
        peers: Sequence[tuple[str | None, str]],
        secret: bytes,
        *,
        follows_leader: bool = True,
    ) -> None:
        self._cluster = cluster
        self._process = process
        self._secret = secret
        self._session = ClientSession(
            peers, secret=secret, timeout=_TIMEOUT_S, grace_delay_s=_GRACE_DELAY_S, follows_leader=follows_leader
        )
        # The endpoints of the main connection, and of the connection that polls the other peers.
        self._name, self._poll_name = cluster.new_endpoint(process.id), cluster.new_endpoint(process.id)
        cluster.clients[self._name] = lambda peer_id, frames: process.call_at(
            0.0, partial(self._receive, self._link, frames)
        )
        cluster.clients[self._poll_name] = lambda peer_id, frames: process.call_at(
            0.0, partial(self._receive_hint, frames)
        )
        self._link = 0
        self._target = ""
        self._step_at = math.inf

    # --- requests -----------------------------------------------------------------------------------------------------

    def submit_update(
        self, data: bytes | bytearray | memoryview, *, request_id: bytes | None = None, timeout: float | None = None
    ) -> Future[int]:
        return self._start(UpdateRequest(self._secret, request_id or new_request_id(), bytes(data)), timeout)

    def submit_read_index(self, *, timeout: float | None = None) -> Future[int]:
        return self._start(ReadIndexRequest(), timeout)

    def submit_message(self, message_type: bytes, *frames: bytes, timeout: float | None = None) -> Future[list[bytes]]:
        return self._start(MessageRequest(self._secret, message_type, frames), timeout)

    def submit_config(self, *, timeout: float | None = None) -> Future[ClusterInfo]:
        return self._start(ClusterInfoRequest(self._secret), timeout)

    def _start(self, request: Request, timeout: float | None) -> Future[Any]:
        future: Future[Any] = Future()
        now = self._process.now()
        request.sink, request.deadline = future, math.inf if timeout is None else now + timeout
        self._session.start(request, now)
        self._step()
        return future

    def follow(self, leader_id: str | None, peers: Sequence[tuple[str, str]]) -> None:
        """See `InternalClient.follow`."""
        self._session.follow(leader_id, peers, self._process.now())
        self._step()

    def close(self) -> None:
        """Fail all requests with ClosedError."""
        self._cluster.clients.pop(self._name, None)
        self._cluster.clients.pop(self._poll_name, None)
        self._session.close()

    # --- the session --------------------------------------------------------------------------------------------------

    def _receive(self, link: int, frames: list[bytes]) -> None:
        if link == self._session.link:
            self._session.receive(frames, self._process.now())
            self._step()

    def _receive_hint(self, frames: list[bytes]) -> None:
        if self._session.poll_urls:
            self._session.receive_poll_reply(frames, self._process.now())
            self._step()

    def _step(self) -> None:
        """Run the session's timers, and flush its outgoing messages."""
        session, cluster, now = self._session, self._cluster, self._process.now()
        session.tick(now)
        if self._link != session.link:
            self._link = session.link
            if self._target:
                cluster.network.reset(self._name, self._target)
            self._target = "" if session.url is None else cluster.id_of(session.url)
        while self._target and (frames := session.next_frames()) is not None:
            cluster.network.send(self._name, self._target, [*frames])
            session.mark_sent()
        if session.poll_urls and (poll := session.take_poll()) is not None:
            # Approximates the round-robin of a DEALER socket.
            cluster.network.send(
                self._poll_name, cluster.id_of(session.poll_urls[int(now * 1000) % len(session.poll_urls)]), poll
            )
        self._schedule(now)

    def _schedule(self, now: float) -> None:
        when = self._session.next_time()
        if when is None or when >= self._step_at > now:
            return
        self._step_at = when

        def on_timer() -> None:
            if self._step_at == when:
                self._step_at = math.inf
                self._step()

        self._process.call_at(when, on_timer)
