"""The blocking `Peer` and `Observer`, and the base classes that they share with their asyncio versions.

Code that waits is written once, as coroutines. Those of a blocking peer never suspend; see `zmqraft.client.io.waiting`.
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
        """Return a view of this peer with different call options: ``peer.options(timeout=3).apply(...)``.

        Args:
            timeout: The time limit of each call in seconds. None keeps the current one.
            request_id: An id from `new_request_id`. A command that is retried with the same id takes effect only once,
                even after a restart.
            tracer: An OpenTelemetry tracer, which records a span for each call of `apply`.

        Raises:
            ValueError: An option is invalid.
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
    """Base class of the blocking and asyncio `Peer`."""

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
        """The id of this peer."""
        return self._node.replica.id

    @property
    def ready(self) -> bool:
        """Whether the peer has caught up with the cluster and knows the leader."""
        return self._node.is_ready

    def on(self, event: Literal["leader"], callback: Callable[[str | None, str], object]) -> None:
        """Register a callback for leader changes.

        Register it before starting the peer to be notified of the first leader. The callback runs between commands, so
        it may read the objects, but it must not block. It is called only in the voting peer, not in an `Observer` or in
        additional worker processes.

        Args:
            event: Must be ``"leader"``.
            callback: Called with the id of the new leader (None while there is none) and the reason for the change.

        Raises:
            ValueError: The event is unknown.
            TypeError: The callback is a coroutine function.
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
            raise RequestTimeoutError(f"{self.id} has not applied the latest entries within the timeout") from None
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
    """Base class of the blocking and asyncio `Observer`."""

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
        self._runner = self._runner_type()
        secret = self._protect(secret, keys)
        node = Node("observer", peers, objects, self._runner, secret=secret, connect=Observation, is_member=False)
        self._begin(node, wait, timeout)


class Peer(PeerBase):
    """A cluster member that replicates Python objects.

    Start one peer per machine, each with the same ``peers`` and objects of the same classes. Modify the objects with
    `apply`, and read their attributes directly. The cluster is available while a majority of its peers are::

        PEERS = {"a": "10.0.0.1:8047", "b": "10.0.0.2:8047", "c": "10.0.0.3:8047"}

        counter = Counter()
        with Peer("a", PEERS, counter, data_dir="data", secret="demo") as peer:
            peer.apply(counter.add, 5)
            print(counter.total)

    Local reads may lag behind writes made through other peers; call `refresh` first for a linearizable read. All
    methods are thread-safe. For asyncio, use `zmqraft.asyncio.Peer`.

    Args:
        me: The id of this peer.
        peers: The initial members, as a mapping from id to ``host:port``. With ``keys``, each address ends with that
            peer's public key: ``host:port?key=...``.
        objects: The objects to replicate: one, an iterable, or a mapping from name to object. The default name is the
            class name.
        data_dir: The parent of the data directory. The peer stores its data in the subdirectory named ``me``.
        secret: A string that all members and clients share. It separates clusters, but provides no security. Required
            unless ``keys`` is given.
        keys: The path of this process's key file; see ``zmqraft keys --help``. Enables encryption and authentication on
            all connections.
        bind: The ``host:port`` to listen on. Required for a new peer that is not in ``peers`` yet.
        pub: The ``host:port`` on which to publish the log for `~zmqraft.client.ZmqRaftSubscriber`.
        plain: Unencrypted addresses by peer id, for processes that have no keys yet during a migration to ``keys``.
        wait: Whether `start` waits until the peer is `ready`. If False, the first calls wait instead.
        timeout: The default time limit of each call in seconds, or None for no limit.

    Raises:
        ConfigurationError: An address, the key file or the data directory is invalid.
        TypeError: Neither ``secret`` nor ``keys`` is given, or an object cannot be replicated.
        ValueError: Another argument is invalid.
    """

    _runner_type = _Threads
    _runner: _Threads

    def start(self) -> None:
        """Start the peer and, unless ``wait=False``, wait until it is `ready`.

        Call this where a ``with`` block does not fit, as in a Flask or Django application. The peer runs until `close`
        is called or the process exits. It cannot be used in processes that are forked after this call.

        Raises:
            ConfigurationError: An address or the data directory cannot be used.
            StorageError: The stored data cannot be used.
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
        """Stop the peer. Idempotent."""
        self._node.close()
        if not self._node.is_elsewhere:
            self._runner.close()
        atexit.unregister(self._node.close)

    def apply(self, command: BoundCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a command on every peer: ``peer.apply(counter.add, 5)``.

        When this returns, a majority of the peers have stored the command, and the local object reflects it. An
        exception raised by the command is re-raised here.

        Args:
            command: A `command` method of one of this peer's objects.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            The command's result.

        Raises:
            OutcomeUnknownError: The timeout expired, and the command may still take effect. Retry with the error's
                ``request_id``.
            RequestTimeoutError: The timeout expired before the command was sent.
            CommandError: The command raised an exception whose class this process does not have, or not all members
                support the command yet.
            ReplicaFailedError: This peer's objects are unusable.
            ClosedError: The peer is closed.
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
        """Delete the stored state of an object that has been removed from the application.

        Until it is dropped, the state stays in snapshots. This can raise the same errors as `apply`.

        Args:
            name: The name of the object. By default, that is its class name.

        Raises:
            CommandError: A peer still has the object.
        """
        run(self._drop(name))

    def refresh(self) -> None:
        """Wait until local reads include every write acknowledged before this call.

        Uses the ReadIndex protocol (Raft thesis, §6.4): one round trip to a quorum, and no disk write.

        Raises:
            RequestTimeoutError: The peer did not catch up with a leader within the timeout.
            ReplicaFailedError: This peer's objects are unusable.
            ClosedError: The peer is closed.
        """
        run(self._refresh())

    @contextlib.contextmanager
    def lock(self, name: str, *, ttl: float = 5.0) -> Iterator[Lease]:
        """Acquire a distributed lock for the duration of a block: ``with peer.lock("report") as lease:``.

        This waits until the lock is free. The lease is renewed in the background. If renewal fails for ``ttl`` seconds,
        for example during a network partition, another process may acquire the lock. The block is not interrupted, so
        call `Lease.check` before each step of a long task.

        Args:
            name: The name of the lock.
            ttl: The duration of the lease, in seconds.

        Yields:
            The lease, which carries a fencing token.

        Raises:
            LeaseLostError: The lease had expired by the end of the block.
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
        """Return a context manager that pauses commands, so that several reads are consistent. Keep the block short."""
        self._node.check_process()
        return self._runner.reading()

    def changes(self, target: Replicated) -> Iterator[int]:
        """Iterate over the changes of an object.

        Changes that happen while the caller is busy are coalesced. Every command counts as a change, even if it
        modifies nothing, so a loop that applies a command on each iteration never becomes idle.

        Args:
            target: One of this peer's objects.

        Returns:
            An iterator that yields the log index of the object's last command, once immediately and then after each
            change. It raises `~zmqraft.errors.ClosedError` when the peer closes, and
            `~zmqraft.errors.ReplicaFailedError` if its objects become unusable.
        """
        return iterate(self._changes(target).__anext__)


class Observer(ObserverBase, Peer):
    """A non-voting, in-memory replica with the same interface as `Peer`.

    An observer reads locally and writes through the leader. Any number of observers can join and leave without a
    membership change, and they do not affect commit latency::

        counter = Counter()
        with Observer(PEERS, counter, secret="demo") as observer:
            observer.apply(counter.add, 5)
            print(counter.total)

    Args:
        peers: The members, as a mapping from id to ``host:port``.
        objects: The objects to replicate, as for `Peer`.
        secret: The cluster secret. Required unless ``keys`` is given.
        keys: The path of this process's key file. The ``reader`` role is sufficient if the observer never writes.
        wait: Whether `start` waits until the observer has caught up.
        timeout: The default time limit of each call in seconds, or None for no limit.

    Raises:
        ConfigurationError: An address, the key file or ``timeout`` is invalid.
        TypeError: Neither ``secret`` nor ``keys`` is given.
    """


def host(settings: Settings, objects: Iterable[Replicated], *, stopped: Callable[[], bool]) -> tuple[Node, ZmqRaft]:
    """Return a node that only hosts ``objects``, and its peer. Start and close the node, not the peer.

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
