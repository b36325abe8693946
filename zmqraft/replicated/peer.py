"""The blocking `Peer`, for programs with threads, and what it shares with the one for asyncio.

Code that has to wait is written once, as coroutines. Those of a blocking peer never suspend; see
`zmqraft.client.io.waiting`.
"""

from __future__ import annotations

import atexit
import contextlib
import copy
import math
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from inspect import iscoroutinefunction
from pathlib import Path
from typing import Any, ClassVar, Literal, ParamSpec, Protocol, Self, TypeVar, cast

from zmqraft.client.arguments import deadline_after
from zmqraft.client.io.driver import Signal
from zmqraft.client.io.io_thread import ThreadSignal
from zmqraft.client.io.waiting import iterate, run
from zmqraft.constants import REQUEST_ID_SIZE
from zmqraft.errors import CommandError, RequestError, RequestTimeoutError, shown
from zmqraft.protocol import new_request_id
from zmqraft.protocol.keys import Keys
from zmqraft.replicated.locks import Lease, end_of
from zmqraft.replicated.node import Machine, Node, embedded
from zmqraft.replicated.objects import BoundCommand, Replicated, check_not_in_command
from zmqraft.replicated.observer import Observation
from zmqraft.replicated.runner import Runner
from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime.builder import build_peer
from zmqraft.server.runtime.peer import ZmqRaft

__all__ = ["DEADLINE_S", "Caller", "Observer", "ObserverBase", "Peer", "PeerBase", "checked_secret", "host"]

_P = ParamSpec("_P")
_R = TypeVar("_R")
_T = TypeVar("_T")

#: How long a call waits by default.
DEADLINE_S = 10.0


def checked_secret(secret: bytes | str | None, keys: object) -> bytes | str:
    """Return the secret, which may be missing if there are keys. Raises TypeError if both are missing."""
    if secret is None and keys is None:
        raise TypeError("pass keys (the path of a key file; see `zmqraft keys new --help`) or a secret")
    return b"" if secret is None else secret


class Tracer(Protocol):
    """What spans need from a tracer of OpenTelemetry."""

    def start_as_current_span(self, name: str, /) -> contextlib.AbstractContextManager[object]: ...


@contextlib.contextmanager
def traced(calls: _T, tracer: Tracer, name: str) -> Iterator[_T]:
    """Put a call into a span. Use the returned copy of ``calls`` for it, which begins no other span."""
    untraced: Any = copy.copy(calls)
    untraced._tracer = None
    with tracer.start_as_current_span(f"zmqraft {name}"):
        yield untraced


class Caller:
    """Options for calls, which peers and clients have."""

    def __init__(self, timeout: float | None) -> None:
        deadline_after(timeout, 0.0)  # raises an error if it is wrong
        self._timeout = timeout
        self._request_id: bytes | None = None
        self._tracer: Tracer | None = None

    def options(
        self, *, timeout: float | None = None, request_id: bytes | None = None, tracer: Tracer | None = None
    ) -> Self:
        """Return the same peer with other options for its calls: ``peer.options(timeout=3).apply(...)``.

        If you repeat a command with the same ``request_id`` (see `new_request_id`), it takes effect only once, even
        after a restart. With a ``tracer`` of OpenTelemetry, each call of `apply` is a span. Raises ValueError if an
        option is wrong.
        """
        if request_id is not None and (type(request_id), len(request_id)) != (bytes, REQUEST_ID_SIZE):
            raise ValueError(f"not a request id: {shown(request_id)}; create one with new_request_id()")
        deadline_after(timeout, 0.0)
        other = copy.copy(self)
        other._timeout = self._timeout if timeout is None else timeout
        other._request_id = request_id
        other._tracer = tracer or self._tracer
        return other


class _Threads(Runner):
    """Lets commands and readers take turns with the objects."""

    def __init__(self) -> None:
        self._objects = threading.Lock()
        # The next thread in line holds this while it waits, so a long run of commands cannot keep a reader waiting.
        self._next = threading.Lock()
        self._reader = 0
        self._executor = ThreadPoolExecutor(1, "zmqraft answers")

    def run(self, steps: Iterator[None]) -> None:
        """Run each step when no thread is reading."""
        is_done = False
        while not is_done:
            with self._next:
                self._objects.acquire()
            try:
                is_done = next(steps, True) is True
            finally:
                self._objects.release()

    def call_soon(self, function: Callable[[], None]) -> None:
        """Call a function in a separate thread, between two steps."""

        def call() -> None:
            with self.reading():
                function()

        with contextlib.suppress(RuntimeError):  # the peer is closed
            self._executor.submit(call)

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Keep commands from running."""
        self.check_may_wait()
        with self._next:
            self._objects.acquire()
        self._reader = threading.get_ident()
        try:
            yield
        finally:
            self._reader = 0
            self._objects.release()

    def check_may_wait(self) -> None:
        """Raise RuntimeError if the thread would wait for itself."""
        check_not_in_command()
        if self._reader == threading.get_ident():
            raise RuntimeError("inside `with peer.reading()`, no command can run; leave it first")

    def close(self) -> None:
        self._executor.shutdown()


class PeerBase(Caller, ABC):
    """What the blocking `Peer` and the one for asyncio share."""

    _runner_type: ClassVar[type[Runner]]

    def __init__(
        self,
        me: str,
        peers: Mapping[str, str],
        objects: Replicated | Iterable[Replicated] | Mapping[str, Replicated],
        *,
        data_dir: str | Path,
        secret: bytes | str | None = None,
        keys: str | Path | None = None,
        bind: str | None = None,
        pub: str | None = None,
        plain: Mapping[str, str] | None = None,
        wait: bool = True,
        timeout: float | None = DEADLINE_S,
    ) -> None:
        """``me`` is the id of this peer, and ``peers`` maps the id of every peer to its ``host:port``.

        ``objects`` is one object, several, or a dict of objects by name. The peer keeps its data in a subdirectory of
        ``data_dir`` with its id as the name. A new peer that is not in ``peers`` yet needs ``bind``, its own
        ``host:port``. At another one, ``pub``, the peer sends the log to subscribers (see
        `zmqraft.client.ZmqRaftSubscriber`).

        ``keys`` is the path of this program's key file, which encrypts all connections and admits only programs with a
        key. Then each address in ``peers`` ends with the public key of the peer: ``host:port?key=...``. See ``zmqraft
        keys --help``. Meanwhile, programs without keys can use the addresses in ``plain``. Without keys, all programs
        of the cluster need the same ``secret``, which keeps clusters apart but protects nothing.

        With ``wait=False``, the ``with`` block is entered before the peer can serve; see `ready`. Then calls wait
        instead. ``timeout`` limits each call, in seconds.

        Raises ConfigurationError, TypeError or ValueError.
        """
        self._runner = self._runner_type()
        secret = self._protect(secret, keys)
        connect = embedded(me, peers, data_dir, secret, self._runner.keys, bind, pub, plain)
        self._begin(Node(me, peers, objects, self._runner, secret=secret, connect=connect), wait, timeout)

    def _protect(self, secret: bytes | str | None, keys: str | Path | None) -> bytes | str:
        """Use the keys for all connections. Return the secret."""
        self._runner.keys = None if keys is None else Keys(keys)
        return checked_secret(secret, keys)

    def _begin(self, node: Node, wait: bool, timeout: float | None) -> None:
        Caller.__init__(self, timeout)
        self._node = node
        self._wait = wait

    @property
    def id(self) -> str:
        """The id of the peer."""
        return self._node.replica.id

    @property
    def ready(self) -> bool:
        """Whether the peer can serve: it has caught up with the others and knows a leader."""
        return self._node.is_ready

    def on(self, event: Literal["leader"], callback: Callable[[str | None, str], object]) -> None:
        """Call a function with the id of the leader and the reason, whenever another peer becomes leader.

        While there is no leader, the id is None. Register the function before the ``with`` block, to hear of the first
        leader. It runs between two commands, so it may read the objects, but it must not wait for anything. Only the
        peer itself calls it, not an `Observer`, or another worker.
        """
        if event != "leader":
            raise ValueError(f"there is no event {event!r}, only 'leader'")
        if iscoroutinefunction(callback):
            raise TypeError(f"{callback!r} must be a plain function; it can start a task")
        self._node.events.on(event, callback)

    @abstractmethod
    def _new_signal(self) -> Signal:
        """Return a signal for the caller, who may not be in the thread of the objects."""

    @abstractmethod
    def _submit(self, data: bytes) -> Awaitable[bytes]:
        """Write an entry to the log, and return its encoded result."""

    @abstractmethod
    async def _result(self, future: Future[_T], timeout: float | None = None) -> _T:
        """Wait for the result of a future. Raises TimeoutError."""

    async def _apply(self, command: BoundCommand[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if self._tracer is not None and isinstance(command, BoundCommand):
            with traced(self, self._tracer, f"{type(command.target).__name__}.{command.command.name}") as calls:
                return await calls._apply(command, args, kwargs)
        if not self._node.clock.is_set:
            # This may take a while after a start with ``wait=False``.
            self._node.check_usable()
            try:
                await self._result(self._node.started, self._timeout)
            except TimeoutError:
                raise RequestTimeoutError(f"{self.id} cannot serve yet: it has not heard from a leader") from None
        result = await self._submit(self._node.encode(command, args, kwargs))
        return self._node.decode(type(command.target), result)

    async def _drop(self, name: str) -> None:
        self._node.decode(Replicated, await self._submit(self._node.encode_drop(name)))

    async def _refresh(self) -> None:
        self._node.check_usable()
        reading = self._node.raft.read_index(timeout=self._timeout)
        try:
            await self._result(reading, self._timeout)
        except RequestTimeoutError:
            raise
        except TimeoutError:
            raise RequestTimeoutError(f"{self.id} has not applied the newest entries before the deadline") from None
        self._node.check_usable()

    async def _changes(self, target: Replicated) -> AsyncGenerator[int]:
        name, signal, seen = self._node.name_of(target), self._new_signal(), -1
        with self._node.watching(signal.set):
            while True:
                if (index := self._node.changed_at(name)) == seen:
                    await signal.wait()
                else:
                    seen = index
                    yield index

    async def _acquire(self, name: str, ttl: float) -> Lease:
        """Wait for a lock."""
        locks, now, changed = self._node.locks, self._node.now, self._new_signal()
        seen, ends_at = None, -math.inf
        with self._node.watching(changed.set):
            while True:
                self._node.check_usable()
                if (held := locks.held.get(name)) != seen:
                    seen, ends_at = held, -math.inf if held is None else now() + held[2]
                if (began := now()) < ends_at:
                    await changed.wait(ends_at)
                    continue
                with contextlib.suppress(RequestTimeoutError):
                    ended = 0 if seen is None else seen[1]
                    if (token := await self._apply(locks.acquire, (name, ttl, ended), {})) is not None:
                        return Lease(name, token, end_of(began, ttl), now)

    async def _renew(self, lease: Lease, ttl: float, pause: Callable[[float], Awaitable[bool | None]]) -> None:
        """Renew a lease until it is lost, or until ``pause`` returns True. That waits for a number of seconds."""
        while lease.is_held and not await pause(min(ttl / 3, lease.remaining)):
            began = self._node.now()
            with contextlib.suppress(RequestError, CommandError):
                calls = self.options(timeout=lease.remaining)
                is_held = await calls._apply(self._node.locks.renew, (lease.name, lease.token, ttl), {})
                lease.ends_at = end_of(began, ttl) if is_held else began

    async def _release(self, lease: Lease) -> None:
        if lease.is_held:
            with contextlib.suppress(RequestError, CommandError):
                calls = self.options(timeout=lease.remaining)
                await calls._apply(self._node.locks.release, (lease.name, lease.token), {})


class ObserverBase(PeerBase):
    """What both kinds of observers share."""

    def __init__(
        self,
        peers: Mapping[str, str],
        objects: Replicated | Iterable[Replicated] | Mapping[str, Replicated],
        *,
        secret: bytes | str | None = None,
        keys: str | Path | None = None,
        wait: bool = True,
        timeout: float | None = DEADLINE_S,
    ) -> None:
        """The arguments are those of `Peer`. A key for a program that only reads needs no more than the role reader."""
        self._runner = self._runner_type()
        secret = self._protect(secret, keys)
        node = Node("observer", peers, objects, self._runner, secret=secret, connect=Observation, is_member=False)
        self._begin(node, wait, timeout)


class Peer(PeerBase):
    """One peer of a cluster, with objects that have the same state on every peer. Use it in a ``with`` block.

    The methods may be called from any thread.
    """

    _runner_type = _Threads
    _runner: _Threads

    def start(self) -> None:
        """Run the peer until `close` is called, or the program ends. A ``with`` block does both.

        This is for programs without a place for such a block, like an application for Flask or Django. A peer does not
        work in processes that are forked after its start.
        """
        self._node.check_new()
        atexit.register(self._node.close)
        try:
            self._node.start()
            if self._wait:
                self._node.started.result()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _new_signal(self) -> Signal:
        return ThreadSignal(self._runner.check_may_wait)

    def close(self) -> None:
        """Stop the peer. May be called twice."""
        self._node.close()
        if not self._node.is_elsewhere:
            self._runner.close()
        atexit.unregister(self._node.close)

    def apply(self, command: BoundCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a command on every peer, and return its result: ``peer.apply(counter.add, 5)``.

        When this returns, the command is stored by a majority of the peers, and this peer's object has changed. Raises
        the exception of the command, or CommandError if this program does not have its type. After the deadline, raises
        OutcomeUnknownError, or RequestTimeoutError if the peer could not serve at all. Also raises ReplicaFailedError
        or ClosedError.
        """
        return cast(_R, run(self._apply(command, args, kwargs)))

    async def _result(self, future: Future[_T], timeout: float | None = None) -> _T:
        self._runner.check_may_wait()
        return future.result(timeout)

    async def _submit(self, data: bytes) -> bytes:
        self._runner.check_may_wait()
        result: Future[bytes] = Future()
        self._node.submit(data, self._request_id or new_request_id(), self._timeout, result)
        return result.result()

    def drop(self, name: str) -> None:
        """Delete the state of an object that no program of the cluster has any more. Until then, snapshots keep it.

        Raises CommandError if a peer still has the object, and the same errors as `apply`.
        """
        run(self._drop(name))

    def refresh(self) -> None:
        """Wait until this peer's objects contain everything that was confirmed to any program before this call.

        Raises RequestTimeoutError or ClosedError.
        """
        run(self._refresh())

    @contextlib.contextmanager
    def lock(self, name: str, *, ttl: float = 5.0) -> Iterator[Lease]:
        """Wait for a lock that one program in the cluster can hold: ``with peer.lock("report") as lease:``.

        The lease is renewed in the background. If that fails for ``ttl`` seconds, for example because the network
        is down, another program may get the lock. So call `Lease.check` before each step of a long task. Raises
        LeaseLostError at the end of the block if the lock was lost.
        """
        lease, ended = run(self._acquire(name, ttl)), threading.Event()

        async def pause(seconds: float) -> bool:
            return ended.wait(seconds)

        renewing = self._runner.start(f"zmqraft {self.id} renews", self._renew(lease, ttl, pause))
        try:
            yield lease
            lease.check()
        finally:
            ended.set()
            renewing.join()
            run(self._release(lease))

    def reading(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which no command runs, so that several reads fit together. Keep it short."""
        self._node.check_process()
        return self._runner.reading()

    def changes(self, target: Replicated) -> Iterator[int]:
        """Yield at once, and then after each change of an object, the index of its last command.

        Changes that happen while the caller is busy are merged. A command counts as a change even if it has changed
        nothing, so a loop that always calls one never rests. Raises ClosedError or ReplicaFailedError.
        """
        return iterate(self._changes(target).__anext__)


class Observer(ObserverBase, Peer):
    """Has the same objects and methods as a `Peer`, but no vote, and no data on disk. Use it in a ``with`` block.

    Any number of programs can observe a cluster. They may come and go, and do not slow down its commands.
    """


def host(settings: Settings, objects: Iterable[Replicated], *, stopped: Callable[[], bool]) -> tuple[Node, ZmqRaft]:
    """Return a node with objects that no program uses, and its peer. Start and close the node, not the peer.

    ``stopped`` and the exceptions are those of `build_peer`.
    """
    compact = settings.data.compact
    if compact.keep_files is None:
        # The log is compacted even without settings, so old files must not stay forever.
        settings = replace(settings, data=replace(settings.data, compact=replace(compact, keep_files=0)))
    runner = _Threads()
    runner.keys = settings.keys
    node = Node(
        settings.id,
        {peer.id: peer.url for peer in settings.peers},
        objects,
        runner,
        secret=settings.secret,
        connect=lambda _: peer,
    )
    peer = build_peer(settings, state_machine=lambda _: Machine(node), stopped=stopped)
    node.link_urls = peer.settings.link_urls
    return node, peer
