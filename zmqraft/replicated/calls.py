"""What `Peer`, `Observer` and `Client` share: call options, and the way into a `CallSession`.

Code that waits is written once, as coroutines. Those of the blocking classes never suspend; see
`zmqraft.client.io.waiting`.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from random import Random, SystemRandom
from typing import Any, Final, NamedTuple, Self

from zmqraft.client.arguments import ClientOptions, deadline_after
from zmqraft.client.io.driver import Signal
from zmqraft.client.io.io_thread import IoThread, ThreadSignal
from zmqraft.errors import ClosedError, ConfigurationError, RequestTimeoutError, shown
from zmqraft.replicated.direct import CallThread
from zmqraft.replicated.node.call_queue import COMMAND, Call, CallKind
from zmqraft.replicated.node.messages import (
    CALLS_MAX,
    KEY_SIZE,
    QUERY_SIZE_MAX,
    WATCH_WAIT,
    Invocation,
    Wait,
    decode_result,
)
from zmqraft.replicated.node.node import SessionDriver
from zmqraft.replicated.node.requests import CallSession
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.collections import awaited_queues
from zmqraft.replicated.store.kernel import SIZE_MAX
from zmqraft.replicated.store.objects import Method, running
from zmqraft.server.config.settings import PeerAddress
from zmqraft.server.runtime.local_updates import PrivateContext

#: The default time limit of a call, in seconds.
TIMEOUT: Final = 10.0


def client_options(secret: bytes | str | None, keys: str | Path | None) -> ClientOptions:
    """Return the options for connections to a cluster. Raises TypeError or ConfigurationError."""
    if secret is None and keys is None:
        raise TypeError("pass keys (the path of a key file; see `zmqraft keys new --help`) or a secret")
    return ClientOptions(secret=b"" if secret is None else secret, keys=keys, context=PrivateContext.instance())


def client_arguments(
    loaded: tuple[Iterable[PeerAddress], bytes, str | None], keys: str | Path | None = None
) -> dict[str, Any]:
    """Turn the result of `load_for_clients` into arguments of `Client` and `Observer`. ``keys`` overrides it."""
    peers, secret, default_keys = loaded
    return {"peers": {peer.id: peer.url for peer in peers}, "secret": secret, "keys": keys or default_keys}


def value_types(types: object) -> list[type]:
    """Validate the argument ``types``. Raises TypeError."""
    classes: list[Any] = [*types] if isinstance(types, Iterable) else [None]
    if not all(isinstance(each, type) for each in classes):
        raise TypeError(f"types must be a list of classes, not {shown(types)}")
    return classes


def hash_key(idempotency_key: str) -> bytes:
    """Return an idempotency key as it is sent. Raises TypeError if it is not a string."""
    if not isinstance(idempotency_key, str):
        raise TypeError(f"idempotency_key must be a string, not {shown(idempotency_key)}")
    return hashlib.blake2b(idempotency_key.encode(errors="surrogatepass"), digest_size=KEY_SIZE).digest()


def check_wait(wait: object) -> float:
    """Return the argument ``wait`` in seconds. Raises ConfigurationError."""
    if isinstance(wait, bool) or not isinstance(wait, (int, float)) or not wait >= 0:
        raise ConfigurationError(f"wait must be a number of seconds from 0 to math.inf, not {shown(wait)}")
    return wait


class Callee(NamedTuple):
    """A command or query of one object, as the code of its caller defines it."""

    #: The full name, such as ``App.flags.put``.
    name: str
    method: Method
    codec: Codec
    #: The caller's encoded `Code`.
    code: bytes

    def invocation(self, args: tuple[Any, ...], kwargs: dict[str, Any], key: bytes | None, size_max: int) -> Invocation:
        """Encode a call with the result of `hash_key`, if any. Raises TypeError or ValueError."""
        name, method, codec, code = self
        arguments = method.bind(args, kwargs)
        try:
            data = codec.encode(arguments)
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"arguments of {name}: {error}") from None
        if len(data) > size_max:
            raise ValueError(f"the arguments of {name} have {len(data)} bytes, but the limit is {size_max}")
        return name, key and key + codec.fingerprint(name, data, method.defaults), data, code


def check_not_in_command() -> None:
    """Raise RuntimeError in a command or a remote query."""
    if running.source is not None:
        raise RuntimeError("a command cannot use a peer or client; call another command like an ordinary method")


class Channel:
    """A session and its driver, which all results of `CallerBase.options` share."""

    #: Set when the client is created, or the peer is started.
    driver: SessionDriver
    #: The source of the ids of leases and waiters.
    random: Random = SystemRandom()

    def __init__(self, session: CallSession) -> None:
        self.session = session
        #: The process in which the driver runs.
        self.process_id = os.getpid()
        #: The pending responses that watches can share, by process id and operation.
        self.watch_replies: dict[object, Any] = {}

    def close(self) -> None:
        """Fail the pending calls, and stop the driver. Idempotent."""
        self.driver.close()

    def check(self) -> None:
        """Raise an exception if the caller must not make a call now."""
        check_not_in_command()
        self.driver.check()


class CallerBase(ABC):
    """Base class of everything that calls replicated objects."""

    _channel: Channel

    def __init__(self, timeout: float | None) -> None:
        self._timeout = deadline_after(timeout, 0.0)
        self._key: bytes | None = None
        self._wait_seconds = 0.0
        # Ends a wait between two polls.
        self._stops_waiting: Callable[[], bool] = bool
        # Whether a wakeup only counts once the local replica shows the item. Otherwise, it passes to the next caller.
        self._wakeup_awaits_replica = False

    def options(
        self, *, timeout: float | None = None, idempotency_key: str | None = None, wait: float | None = None
    ) -> Self:
        """Return a handle with different call options: ``peer.options(timeout=3).apply(...)``.

        Options accumulate: None keeps the current value.

        Args:
            timeout: The time limit of each call in seconds.
            idempotency_key: Any string that identifies a call. Repeating a successful call with the same key returns
                the first result, from any process, for `ObjectLimits.idempotency_ttl`. Using the key for another call
                raises `~zmqraft.errors.IdempotencyKeyError`. Callers with an admin key have a namespace of their own.
            wait: If a command fails because it pops an empty `Queue`, wait up to this many seconds for an item, and run
                it again. After that, its IndexError is raised. ``timeout`` applies to each run separately.

        Raises:
            TypeError: The idempotency key is not a string.
            ConfigurationError: ``timeout`` is not positive, or ``wait`` is negative.
        """
        other = copy.copy(self)
        if timeout is not None:
            other._timeout = deadline_after(timeout, 0.0)
        if idempotency_key is not None:
            other._key = hash_key(idempotency_key)
        if wait is not None:
            other._wait_seconds = check_wait(wait)
        return other

    @abstractmethod
    def _send(self, call: Call) -> Awaitable[Any]:
        """Submit a call to the session, and return its result."""

    @abstractmethod
    def _new_signal(self) -> Signal:
        """Return a signal that the caller can wait for, and any thread can set."""

    def _submit(self, call: Call) -> None:
        """Submit a call that has a sink, without waiting for it."""
        try:
            self._channel.driver.call(partial(self._channel.session.submit, call))
        except ClosedError as error:
            call.sink.set_exception(error)

    def _request(
        self, kind: CallKind, name: str, key: bytes | None, arguments: bytes, code: bytes = b""
    ) -> Awaitable[Any]:
        channel = self._channel
        channel.check()
        return self._send(Call(kind, name, arguments, key, channel.driver.now() + self._timeout, code))

    async def _call(self, kind: CallKind, callee: Callee, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Run a command or query."""
        key, size_max = (self._key, SIZE_MAX) if kind is COMMAND else (None, QUERY_SIZE_MAX)
        invocation = callee.invocation(args, kwargs, key, size_max)
        if self._wait_seconds and kind is COMMAND:
            return await self._call_waiting(callee.codec, invocation)
        return decode_result(callee.codec, await self._request(kind, *invocation))

    async def _call_waiting(self, codec: Codec, invocation: Invocation) -> Any:
        """Run a command, and again whenever the leader has an item for it. See `zmqraft.replicated.node.waiters`."""
        self._channel.check()
        driver, waiter_id = self._channel.driver, self._channel.random.getrandbits(63)
        deadline, ticket, has_polled = driver.now() + self._wait_seconds, b"", False

        def poll(queues: tuple[str, ...], until: float) -> Call:
            call = Call.of(partial(Wait, queues, waiter_id, ticket), until)
            call.awaits_replica = self._wakeup_awaits_replica and bool(queues)
            return call

        try:
            while True:
                try:
                    # With the full timeout, so that the end of the wait never causes an unknown outcome.
                    return decode_result(codec, await self._request(COMMAND, *invocation))
                except IndexError as error:
                    empty, queues, is_woken = error, awaited_queues(error), False
                if len(queues) > CALLS_MAX:
                    raise ValueError(f"a call can wait for {CALLS_MAX} queues, not {len(queues)}") from empty
                while not is_woken:
                    if not queues or driver.now() >= deadline:
                        raise empty
                    call, has_polled = poll(queues, min(deadline, driver.now() + 2 * WATCH_WAIT)), True
                    with contextlib.suppress(RequestTimeoutError):
                        is_woken, ticket = (await self._send(call)).value
                    if self._stops_waiting():
                        raise empty
        finally:
            if has_polled:
                # Otherwise, the next caller would only be woken after a timeout.
                leave = poll((), driver.now() + WATCH_WAIT)
                leave.sink = Future()
                driver.post(partial(self._channel.session.submit, leave))


class _BlockingSink:
    """The `Sink` of a blocking call."""

    __slots__ = ("driver", "error", "is_done", "lock", "result")

    def __init__(self, driver: IoThread) -> None:
        self.driver = driver
        self.is_done = False
        self.error: BaseException | None = None
        self.lock = threading.Lock()
        self.lock.acquire()

    def done(self) -> bool:
        return self.is_done

    def set_result(self, result: Any, /) -> None:
        self.result, self.is_done = result, True
        self.driver.on_release(self)
        self.lock.release()

    def set_exception(self, exception: BaseException, /) -> None:
        self.error = exception
        self.set_result(None)


class BlockingCaller(CallerBase):
    """Waits for calls by blocking the thread. The session runs in a `CallThread`."""

    async def _send(self, call: Call) -> Any:
        self._check_can_wait()
        driver: CallThread = self._channel.driver  # type: ignore[assignment]
        if isinstance(outcome := await driver.direct_path.run(call), bytes):
            return outcome
        call.sink = waiter = _BlockingSink(driver)
        driver.call(outcome)
        try:
            waiter.lock.acquire()
        finally:
            waiter.is_done = True
            driver.on_resume(waiter)
        if waiter.error is not None:
            raise waiter.error
        return waiter.result

    def _new_signal(self) -> Signal:
        return ThreadSignal(self._check_can_wait)

    def _check_can_wait(self) -> None:
        if isinstance(driver := self._channel.driver, CallThread) and not driver.can_wait():
            raise RuntimeError("a callback must not wait for the cluster; hand the work to another thread")
