"""The options of clients, and checks of the values that callers pass."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, TypedDict

from zmqraft.client.session.requests import IdleDeadline, IdleTimeout
from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import ConfigurationError, LocalProtocolError
from zmqraft.protocol.keys import Keys, check_has_key
from zmqraft.protocol.url import parse_url

if TYPE_CHECKING:
    import zmq

#: The urls of one or more peers, with or without their ids: ``host``, ``host:port`` or ``tcp://host:port``.
Urls: TypeAlias = "str | Iterable[str | tuple[str, str]] | Mapping[str, str]"
Bytes: TypeAlias = "bytes | bytearray | memoryview"


@dataclasses.dataclass(frozen=True)
class ClientOptions:
    """The options of all clients and subscribers. Raises ConfigurationError if a value is wrong.

    Usually you pass them to a client as keyword arguments. To share them, pass the same object to several clients.
    """

    #: The secret of the cluster. Peers ignore clients without it.
    secret: Bytes | str = b""
    #: The path of this program's key file, if the peers accept only encrypted connections. See ``zmqraft keys new``.
    #: Then each url needs the public key of its peer: ``host:port?key=...``.
    keys: Keys | str | Path | None = None
    #: The default deadline of all requests, in seconds. With None, they wait forever.
    timeout: float | None = None
    #: If a peer owes a reply for this long, the client gives up on it. It looks for the leader, or connects again if it
    #: is the client of a single peer, and repeats all pending requests. After a fifth of this time, it starts to ask
    #: the other peers who leads, and it switches as soon as one of them names a new leader.
    rpc_timeout: float = 0.5
    #: While no peer knows a leader, the client waits this long before it asks all of them again.
    election_grace_delay: float = 0.3
    #: How often the client asks the leader for the configuration, so that it notices changes even without requests.
    #: With 0, it does so every 10 s, and only while it is connected anyway.
    heartbeat_interval: float = 0
    #: If nothing is published for this long, a subscriber looks for the leader again. Leaders publish something every
    #: 500 ms.
    broadcast_timeout: float = 1.0
    #: How many updates can be in flight, and their size in bytes. Further ones wait. Allow thousands to keep a leader
    #: busy, and enough bytes for a few of the largest updates.
    in_flight_max: int = 8192
    in_flight_size_max: int = 64 * 1024 * 1024
    #: The size of the largest update, in bytes. Peers ignore updates that are larger than their setting
    #: max_log_entry_data_size, which has the same default.
    data_size_max: int = 10 * 1024 * 1024
    #: A peer that sends a larger frame than this, in bytes, is disconnected. Allow several of the largest log entries.
    frame_size_max: int = 256 * 1024 * 1024
    #: How many bytes a subscriber buffers for a slow consumer. It may use as much again for entries beyond a gap.
    buffer_size_max: int = 16 * 1024 * 1024
    #: ZeroMQ's options for each socket of the client, such as ``{zmq.SOCKS_PROXY: b"10.0.0.1:1080"}``.
    socket_options: Mapping[int, int | bytes] | None = None
    #: The ZeroMQ context. By default, this is the shared context of the process.
    context: zmq.Context[Any] | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.secret, (str, bytes, bytearray, memoryview)):
            raise ConfigurationError(f"the secret must be bytes or text, not {type(self.secret).__name__}")
        if self.keys is not None and not isinstance(self.keys, Keys):
            object.__setattr__(self, "keys", Keys(self.keys))
        deadline_after(self.timeout, 0.0)
        for name, value in vars(self).items():
            is_duration = name.endswith(("_timeout", "_delay")) or (name == "heartbeat_interval" and value != 0)
            if is_duration and not (isinstance(value, (int, float)) and 0 < value < math.inf):
                raise ConfigurationError(f"{name} must be a positive number of seconds, not {value!r}")
            if name.endswith("_max"):
                check_count(name, value)

    @property
    def secret_bytes(self) -> bytes:
        """The secret as bytes; text is encoded as UTF-8."""
        return self.secret.encode() if isinstance(self.secret, str) else bytes(self.secret)


class ClientKeywords(TypedDict, total=False):
    """The fields of `ClientOptions` as keyword arguments, for type checkers."""

    secret: Bytes | str
    keys: Keys | str | Path | None
    timeout: float | None
    rpc_timeout: float
    election_grace_delay: float
    heartbeat_interval: float
    broadcast_timeout: float
    in_flight_max: int
    in_flight_size_max: int
    data_size_max: int
    frame_size_max: int
    buffer_size_max: int
    socket_options: Mapping[int, int | bytes] | None
    context: zmq.Context[Any] | None


def parse_urls(urls: Urls, options: ClientOptions) -> list[tuple[str | None, str]]:
    """Return the id (or None) and canonical url of each peer. Raises ConfigurationError if one is wrong or missing."""
    items = [urls] if isinstance(urls, str) else urls.items() if isinstance(urls, Mapping) else urls
    peers: list[tuple[str | None, str]] = []
    for item in items:
        match item:
            case str(url):
                peers.append((None, parse_url(url)))
            case (peer_id, str(url)):
                peers.append((peer_id, parse_url(url)))
            case _:
                raise ConfigurationError(f"a peer must be a url, or a pair of its id and url, not {item!r}")
    if not peers:
        raise ConfigurationError("a client needs the url of at least one peer")
    if options.keys is not None:
        for _, url in peers:
            check_has_key(url)
    return peers


def deadline_after(seconds: float | None, now: float) -> float:
    """Return the time ``seconds`` after ``now``, or infinity for None.

    Raises ConfigurationError unless ``seconds`` is above 0.
    """
    number: object = math.inf if seconds is None else seconds
    if not isinstance(number, (int, float)) or not number > 0:
        raise ConfigurationError(f"timeout must be a positive number of seconds, not {seconds!r}")
    if isinstance(number, IdleTimeout):
        deadline = IdleDeadline(now + number)
        deadline.timeout = number
        return deadline
    return now + number


def check_integer(name: str, value: object, lowest: int) -> None:
    """Raise LocalProtocolError unless the value is an integer from ``lowest`` to the largest one in the protocol."""
    if not isinstance(value, int) or isinstance(value, bool) or not lowest <= value <= INTEGER_MAX:
        raise LocalProtocolError(f"{name} must be an integer from {lowest} to {INTEGER_MAX}, not {value!r}")


def check_count(name: str, value: object) -> None:
    """Raise ConfigurationError unless the value is an integer above 0."""
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise ConfigurationError(f"{name} must be a positive integer, not {value!r}")
