"""`Client`, which calls replicated objects from a process that holds no replica."""

from __future__ import annotations

import contextlib
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, ParamSpec, Self, TypeVar, cast

from zmqraft.client import ClientOptions, ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.client.arguments import Urls
from zmqraft.client.io.waiting import run
from zmqraft.client.session.requests import IdleTimeout
from zmqraft.errors import OutcomeUnknownError, ReplicaFailedError, RequestTimeoutError, ResultForgottenError
from zmqraft.protocol import new_request_id
from zmqraft.protocol.url import urls_with_keys
from zmqraft.replicated.clock import LogClock
from zmqraft.replicated.objects import ClassCommand, ClassQuery
from zmqraft.replicated.peer import DEADLINE_S, Caller, Tracer, checked_secret, traced
from zmqraft.replicated.questions import CALL, CALL_SIZE_MAX, MESSAGE
from zmqraft.replicated.replica import codec_for, decode_result, encode_arguments, encode_call
from zmqraft.replicated.values import Codec

__all__ = ["Client", "ClientBase"]

_P = ParamSpec("_P")
_R = TypeVar("_R")

#: A peer that does not answer a question for so many seconds may not have the objects, or its program may be busy. Then
#: the client asks another peer. It waits longer each time, because some queries are slow.
_PATIENCE: Final = 0.5
_PATIENCE_GROWTH: Final = 1.5
#: If the last answers took long, the client waits this many times as long, because repetitions keep a busy peer busy.
_SLOWNESS: Final = 3.0
#: An answer time is forgotten at this rate, with each answer that takes less.
_FORGETTING: Final = 0.9
#: After another peer has answered instead of the leader, it gets the questions for so many seconds.
_DETOUR: Final = 60.0


@dataclass
class _Source:
    """The peer that gets the questions until a certain time: its url, or None for the leader."""

    url: str | None = None
    until: float = 0.0
    #: How long the last answers took.
    answer_s: float = 0.0


class ClientBase(Caller, ABC):
    """Base class of the blocking and asyncio `Client`. The coroutines of a blocking client never suspend."""

    def __init__(
        self,
        peers: Mapping[str, str] | Iterable[str],
        *,
        secret: bytes | str | None = None,
        keys: str | Path | None = None,
        timeout: float | None = DEADLINE_S,
    ) -> None:
        super().__init__(timeout)
        self._options = ClientOptions(secret=checked_secret(secret, keys), keys=keys)
        self._peers = dict(peers) if isinstance(peers, Mapping) else {}
        self._addresses = [peers] if isinstance(peers, str) else [*(self._peers.values() or peers)]
        self._connect(self._peers.items() if self._peers else self._addresses)
        self._object: str | None = None
        self._clock = LogClock()
        self._source = _Source()
        # The clients of single peers, by URL. Concurrent calls share them, and so do the results of `options`.
        self._peer_clients: dict[str, Any] = {}
        self._codecs: dict[tuple[str, str], Codec] = {}

    @abstractmethod
    def _connect(self, urls: Urls) -> None:
        """Create the client of the log."""

    @abstractmethod
    async def _request(self, url: str | None, name: str, *arguments: Any, timeout: float | None) -> Any:
        """Call a method of the client of the log, or of one of a single peer if there is a url."""

    def options(
        self,
        *,
        object: str | None = None,
        timeout: float | None = None,
        request_id: bytes | None = None,
        tracer: Tracer | None = None,
    ) -> Self:
        """Return a view of this client with different call options: ``client.options(timeout=3).apply(...)``.

        Args:
            object: The name of the object to call, if the peers do not register it under its class name.
            timeout: The time limit of each call in seconds. None keeps the current one.
            request_id: An id from `new_request_id`. A command that is retried with the same id takes effect only once.
            tracer: An OpenTelemetry tracer, which records a span for each call of `apply`.

        Raises:
            ValueError: An option is invalid.
        """
        other = super().options(timeout=timeout, request_id=request_id, tracer=tracer)
        other._object = object or self._object
        return other

    @contextlib.contextmanager
    def _explaining(self, owner: type[Any]) -> Iterator[None]:
        """If the deadline passes and nobody knows why, say what to check."""
        try:
            yield
        except RequestTimeoutError as error:
            if error.problem is not None:
                raise
            raise RequestTimeoutError(
                f"no answer from {' or '.join(map(str, self._addresses))} within the timeout, and nothing was "
                "changed. Check the addresses, that a majority of the peers are running, and that their programs have "
                f"the object {owner.__name__}."
            ) from None

    def _name_of(self, method: ClassCommand[..., Any] | ClassQuery[..., Any]) -> str:
        """Return the name by which the peers know a method."""
        return f"{self._object or method.owner.__name__}.{method.method.name}"

    def _codec_of(self, owner: type[Any]) -> Codec:
        key = (owner.__module__, owner.__qualname__)
        if key not in self._codecs:
            self._codecs[key] = codec_for([owner])
        return self._codecs[key]

    async def _apply(self, command: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Write a command to the log, and ask for its result."""
        if not isinstance(command, ClassCommand):
            raise TypeError(f"apply() needs a method with @command of a class, such as Counter.add, not {command!r}")
        name, codec = self._name_of(command), self._codec_of(command.owner)
        if self._tracer is not None:
            with traced(self, self._tracer, name) as calls:
                return await calls._apply(command, args, kwargs)
        left = self._countdown()
        given, defaults = command.method.signature.bind_command(args, kwargs)
        request_id = self._request_id or new_request_id()
        if not self._clock.is_set:
            with self._explaining(command.owner):
                await self._ask(command, [0, "time"], left)
        try:
            data = encode_call(codec, name, self._clock.time_us(time.monotonic()), given, defaults)
            result = None
            if len(data) <= CALL_SIZE_MAX:
                result = await self._ask(command, [0, "call", request_id, data], left)
            if result is None:
                # The leader says whether it refuses the entry.
                index = await self._request(None, "request_update", request_id, data, timeout=left())
                result = await self._ask(command, [index, "result", request_id], left)
        except (RequestTimeoutError, ReplicaFailedError) as error:
            raise OutcomeUnknownError(request_id) from error
        if result is None:
            raise ResultForgottenError(index)
        return decode_result(codec, command.owner, result)

    async def _query(self, query: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Ask for the result of a query."""
        if not isinstance(query, ClassQuery):
            raise TypeError(f"query() needs a method with @query of a class, such as Counter.top, not {query!r}")
        left = self._countdown()
        given, _ = query.method.signature.bind(args, kwargs)
        name = self._name_of(query)
        arguments = encode_arguments(self._codec_of(query.owner), name, given)
        with self._explaining(query.owner):
            index = await self._request(None, "read_index", timeout=left())
            result = await self._ask(query, [index, "query", name, arguments], left)
        return decode_result(self._codec_of(query.owner), query.owner, result)

    async def _ask(
        self,
        method: ClassCommand[..., Any] | ClassQuery[..., Any],
        question: list[Any],
        left: Callable[[], float | None],
    ) -> Any:
        """Ask the leader, and then the other peers in turn until one answers. A repeated question does no harm."""
        codec, source = self._codec_of(method.owner), self._source
        message = (CALL if question[1] == "call" else MESSAGE, codec.pack(question))
        first = url = source.url if time.monotonic() < source.until else None
        began, left_s = time.monotonic(), left()
        patience_s = max(_PATIENCE, _SLOWNESS * source.answer_s)
        if left_s is not None:
            patience_s = min(patience_s, left_s / 2)
        refused_by: set[str | None] = set()
        while True:
            is_last = left_s is not None and left_s <= patience_s
            try:
                wait_s = left_s if is_last else IdleTimeout(patience_s, left_s)
                (answer,) = await self._request(url, "request_message", *message, timeout=wait_s)
                if answer:
                    break
                refused_by.add(url)
            except RequestTimeoutError:
                if is_last:
                    raise
            info = await self._request(None, "request_config", timeout=left())
            members = urls_with_keys(info.peers, self._peers)
            urls = [None, *(each for peer_id, each in members.items() if peer_id != info.leader_id)]
            if refused_by >= {*urls}:
                raise ReplicaFailedError(
                    f"no peer can use the object {method.owner.__name__}; the logs of the peers say why"
                )
            url = urls[(urls.index(url) + 1) % len(urls)] if url in urls else None
            left_s = left()
            patience_s *= _PATIENCE_GROWTH
        source.answer_s = max(time.monotonic() - began, _FORGETTING * source.answer_s)
        if url != first:
            source.url, source.until = url, time.monotonic() + _DETOUR
        time_us, result = codec.unpack(answer)
        self._clock.set(time_us, time.monotonic())
        return result

    def _countdown(self) -> Callable[[], float | None]:
        """Return a function that returns the time left until the deadline."""
        began, timeout = time.monotonic(), self._timeout
        return lambda: None if timeout is None else max(0.001, began + timeout - time.monotonic())


class Client(ClientBase):
    """A client that calls the commands and queries of replicated objects without holding a replica.

    Name each method by its class. The peers must have an object of that class. The client is thread-safe. Use it as a
    context manager, or call `close`::

        with Client(PEERS, secret="demo") as client:
            client.apply(KeyValue.put, "color", "blue")
            print(client.query(KeyValue.get, "color"))

    Args:
        peers: One or more members: a mapping from id to ``host:port``, or an iterable of addresses.
        secret: The cluster secret. Required unless ``keys`` is given.
        keys: The path of this process's own key file; see ``zmqraft keys --help``.
        timeout: The default time limit of each call in seconds, or None for no limit.

    Raises:
        ConfigurationError: An address, the key file or ``timeout`` is invalid.
        TypeError: Neither ``secret`` nor ``keys`` is given.
    """

    def _connect(self, urls: Urls) -> None:
        self._client = ZmqRaftClient(urls, self._options)
        self._lock = threading.Lock()

    def apply(self, command: ClassCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a command on every peer: ``client.apply(Counter.add, 5)``.

        An exception raised by the command is re-raised here.

        Args:
            command: A `command` method, accessed on its class.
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
            ClosedError: The client is closed.
        """
        return cast(_R, run(self._apply(command, args, kwargs)))

    def query(self, query: ClassQuery[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a linearizable query on a peer: ``client.query(Counter.top, 10)``.

        The query sees every write acknowledged before this call. An exception raised by the query is re-raised here.

        Args:
            query: A `~zmqraft.query` method, accessed on its class.
            *args: Positional arguments for the method.
            **kwargs: Keyword arguments for the method.

        Returns:
            The query's result.

        Raises:
            RequestTimeoutError: The timeout expired.
            ClosedError: The client is closed.
        """
        return cast(_R, run(self._query(query, args, kwargs)))

    async def _request(self, url: str | None, name: str, *arguments: Any, timeout: float | None) -> Any:
        with self._lock:
            if url is not None and url not in self._peer_clients and not self._client.closed:
                self._peer_clients[url] = ZmqRaftPeerClient(url, self._options)
        return getattr(self._peer_clients.get(url or "", self._client), name)(*arguments, timeout=timeout)

    def close(self) -> None:
        """Close the connections. Idempotent."""
        self._client.close()
        with self._lock:
            for client in self._peer_clients.values():
                client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
