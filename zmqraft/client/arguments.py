"""Client options and argument validation."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeAlias, TypedDict, TypeGuard, TypeVar

import zmq

from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import ConfigurationError, LocalProtocolError
from zmqraft.protocol.keys import Keys, check_has_key
from zmqraft.protocol.url import parse_url

_T = TypeVar("_T")

#: The URLs of one or more peers, optionally with their ids. A URL is ``host``, ``host:port`` or ``tcp://host:port``.
Urls: TypeAlias = "str | Iterable[str | tuple[str, str]] | Mapping[str, str]"
Bytes: TypeAlias = "bytes | bytearray | memoryview"


@dataclasses.dataclass(frozen=True)
class ClientOptions:
    """Options for all clients and subscribers. Durations are in seconds, and sizes in bytes.

    You can pass each field to a client as a keyword argument, or share one instance between several clients.

    Attributes:
        secret: The cluster secret. Peers ignore requests with a wrong secret. A string is encoded as UTF-8.
        keys: The path of this process's key file, for a cluster that requires encryption; see ``zmqraft keys new``.
            Each URL must then include its peer's public key: ``host:port?key=...``.
        timeout: The default time limit of a request, including all retries. None means no limit.
        idle_timeout: A second time limit of each request. It restarts whenever the first handshake or a large message
            makes progress, so it detects an unresponsive peer even on a slow network. None means no limit.
        rpc_timeout: The timeout for one peer's reply. When it expires, the client searches for the leader (a
            single-peer client reconnects) and retries all pending requests. After a fifth of this time, the client
            starts polling the other peers, and fails over as soon as a peer reports a new leader. On a slow link, the
            client extends the wait. For example, if connecting to the peer took 0.3 seconds, it waits 0.3 seconds
            longer. Time spent transferring a large message does not count toward the wait. If requests to the same
            leader keep timing out, the client doubles the wait.
        election_grace_delay: The delay before all peers are probed again if no leader was found.
        heartbeat_interval: The interval between configuration requests to the leader, which keep an idle client up to
            date. With 0, the interval is 10 seconds, and a client connects only for its first request.
        broadcast_timeout: The idle timeout after which a subscriber searches for the leader again. Leaders
            publish a heartbeat every 0.5 seconds.
        in_flight_max: The maximum number of updates in flight; further updates wait. They also wait while 64 MiB are in
            flight. Saturating a leader takes thousands of updates, but other calls wait until the state machine has
            applied them.
        data_size_max: The maximum size of one update. Peers ignore updates above their ``max_log_entry_data_size``
            setting, which has the same default.
        frame_size_max: The maximum size of a received frame. A peer that exceeds it is disconnected. Allow for several
            of the largest log entries.
        buffer_size_max: The maximum size of a subscriber's buffer for a slow consumer. Entries that arrive before
            their predecessors have a second buffer of the same size.
        socket_options: ZeroMQ options for every socket, such as ``{zmq.SOCKS_PROXY: b"10.0.0.1:1080"}``.
        context: The ZeroMQ context. By default, the clients of a process share one that allows as many sockets as
            libzmq can have. In your own, ``zmq.MAX_SOCKETS`` must allow three sockets per connection.
        spares: The URLs of peers that may have been added later, by id. They are asked only if no other peer leads.

    Raises:
        ConfigurationError: A value is invalid.
    """

    secret: Bytes | str = b""
    keys: Keys | str | Path | None = None
    timeout: float | None = None
    idle_timeout: float | None = None
    rpc_timeout: float = 0.5
    election_grace_delay: float = 0.3
    heartbeat_interval: float = 0
    broadcast_timeout: float = 1.0
    in_flight_max: int = 8192
    data_size_max: int = 10 * 1024 * 1024
    frame_size_max: int = 256 * 1024 * 1024
    buffer_size_max: int = 16 * 1024 * 1024
    socket_options: Mapping[int, int | bytes] | None = None
    context: zmq.Context[Any] | None = None
    spares: Mapping[str, str] | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.secret, (str, bytes, bytearray, memoryview)):
            raise ConfigurationError(f"secret must be bytes or str, not {type(self.secret).__name__}")
        if self.keys is not None and not isinstance(self.keys, Keys):
            object.__setattr__(self, "keys", Keys(self.keys))  # A frozen dataclass refuses plain assignments.
        check_timeout(self.timeout)
        check_timeout(self.idle_timeout)
        for name in ("rpc_timeout", "election_grace_delay", "broadcast_timeout", "heartbeat_interval"):
            value = getattr(self, name)
            is_disabled = name == "heartbeat_interval" and value == 0
            is_positive = isinstance(value, (int, float)) and 0 < value < math.inf
            if not (is_disabled or is_positive):
                raise ConfigurationError(f"{name} must be a positive number of seconds, not {value!r}")
        for name in ("in_flight_max", "data_size_max", "frame_size_max", "buffer_size_max"):
            check_count(name, getattr(self, name))

    @property
    def secret_bytes(self) -> bytes:
        """The secret as bytes."""
        return self.secret.encode() if isinstance(self.secret, str) else bytes(self.secret)


class ClientKeywords(TypedDict, total=False):
    """The fields of `ClientOptions` as keyword arguments, for type checkers."""

    secret: Bytes | str
    keys: Keys | str | Path | None
    timeout: float | None
    idle_timeout: float | None
    rpc_timeout: float
    election_grace_delay: float
    heartbeat_interval: float
    broadcast_timeout: float
    in_flight_max: int
    data_size_max: int
    frame_size_max: int
    buffer_size_max: int
    socket_options: Mapping[int, int | bytes] | None
    context: zmq.Context[Any] | None
    spares: Mapping[str, str] | None


def parse_urls(urls: Urls, options: ClientOptions) -> list[tuple[str | None, str]]:
    """Return the id (or None) and canonical URL of each peer. Raises ConfigurationError if ``urls`` is invalid."""
    items: Iterable[str | tuple[str, str]]
    if isinstance(urls, str):
        items = [urls]
    elif isinstance(urls, Mapping):
        items = urls.items()
    else:
        items = urls
    peers: list[tuple[str | None, str]] = []
    for item in items:
        match item:
            case str(url):
                peers.append((None, parse_url(url)))
            case (peer_id, str(url)):
                peers.append((peer_id, parse_url(url)))
            case _:
                raise ConfigurationError(f"a peer must be a URL or an (id, URL) pair, not {item!r}")
    if not peers:
        raise ConfigurationError("a client needs the URL of at least one peer")
    if options.keys is not None:
        for _, url in peers:
            check_has_key(url)
    return peers


def parse_spares(spares: Mapping[str, str] | None, options: ClientOptions) -> dict[str, str]:
    """Return the canonical URL of each spare, by id. Raises ConfigurationError if ``spares`` is invalid."""
    if not spares:
        return {}
    if not isinstance(spares, Mapping):
        raise ConfigurationError(f"spares must be a mapping from id to URL, not {spares!r}")
    return {str(peer_id): url for peer_id, url in parse_urls(spares, options)}


def update_arguments(positional: tuple[Any, ...], data: Any, request_id: bytes | None) -> tuple[Bytes, bytes | None]:
    """Return the data and the id of ``request_update(data)``, or of zmq-raft's ``request_update(id, data)``.

    Only the number of arguments decides, because data can look like an id. ``data`` is the ellipsis if it is missing.

    Raises:
        TypeError: The arguments fit neither form.
    """
    given = positional if data is ... else (*positional, data)
    if len(given) == 1:
        return given[0], request_id
    if len(given) == 2 and request_id is None:
        return given[1], given[0]
    raise TypeError("request_update() takes either (data, *, request_id=None) or (request_id, data)")


def as_seconds(duration: _T | timedelta) -> _T | float:
    """Convert a timedelta to seconds. Anything else is returned as it is, for the caller to validate."""
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def deadline_after(seconds: float | None, now: float) -> float:
    """Return ``now + seconds``, or infinity for None. Raises ConfigurationError unless ``seconds`` is positive."""
    number: object = math.inf if seconds is None else seconds
    if not isinstance(number, (int, float)) or not number > 0:  # Unlike ``<= 0``, this also rejects NaN.
        raise ConfigurationError(f"timeout must be a positive number of seconds, not {seconds!r}")
    return now + number


def check_timeout(seconds: float | None) -> float:
    """Return a timeout in seconds, or infinity for None. Raises ConfigurationError unless ``seconds`` is positive."""
    return deadline_after(seconds, now=0.0)


def check_integer(name: str, value: object, lowest: int) -> None:
    """Raise LocalProtocolError unless the value is an integer between ``lowest`` and the protocol's maximum."""
    if not _is_integer(value) or not lowest <= value <= INTEGER_MAX:
        raise LocalProtocolError(f"{name} must be an integer from {lowest} to {INTEGER_MAX}, not {value!r}")


def check_count(name: str, value: object) -> None:
    """Raise ConfigurationError unless the value is a positive integer."""
    if not _is_integer(value) or value < 1:
        raise ConfigurationError(f"{name} must be a positive integer, not {value!r}")


def _is_integer(value: object) -> TypeGuard[int]:
    return isinstance(value, int) and not isinstance(value, bool)
