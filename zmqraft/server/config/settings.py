"""The settings of a peer. For what each one means, see docs/operations.md, "Settings".

Names are in snake_case here, and in camelCase in configuration files. Times are in ms, sizes in bytes. Every class
checks its values when an object is created, also by `dataclasses.replace`, so a `Settings` object is always valid.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from zmqraft import constants
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.keys import Keys, check_has_key
from zmqraft.protocol.url import NO_KEY, parse_bind_url, parse_host_port, parse_url, split_key, with_key
from zmqraft.server.config.validation import Section, camel_case, choice, flag, integer, parsed, setting, table, text

_WEBMONITOR_PORT = 8050
#: Room for the other frames of a message with entries, in bytes: the secret, ids and numbers.
_MESSAGE_HEAD_SIZE_MAX = 64 * 1024
#: The key that commands use, if the setting ``keys`` names a directory.
CLIENT_KEY = "admin"
_WEBMONITOR_PROTOCOLS = ("http", "https")

_port = integer(1, 65535)
#: Up to about 25 days. Every clock and poll call supports that.
_timer = integer(1, 2**31 - 1)
_count = integer(1)
_connect_url = parsed(parse_url)
_bind_url = parsed(parse_bind_url)


def _parse_web_url(url: str) -> tuple[str, str, int]:
    """Return the protocol, host and port in the url of a web monitor. Raises ConfigurationError."""
    proto, separator, rest = url.partition("://")
    if not separator or proto.lower() not in _WEBMONITOR_PROTOCOLS:
        raise ConfigurationError(f"invalid url {url!r}: it must begin with http:// or https://")
    host, port = parse_host_port(url, rest.removesuffix("/"), _WEBMONITOR_PORT)
    return proto.lower(), host, port


def _web_url(value: object) -> str:
    _parse_web_url(url := text(value))
    return url


@dataclass(frozen=True)
class PeerAddress(Section):
    """An entry of the list of peers: its id, its url, and the urls of its PUB socket and its web monitor, if any.

    With keys, ``plain`` is another url of the same peer, for programs without keys.
    """

    id: str = field(metadata={"check": text})
    url: str = field(metadata={"check": _connect_url})
    pub: str | None = setting(None, _connect_url)
    www: str | None = setting(None, _web_url)
    plain: str | None = setting(None, _connect_url)

    @classmethod
    def from_value(cls, value: object) -> PeerAddress:
        """Create a peer as configuration files write it: a table of its fields, a pair of id and url, or a url."""
        if isinstance(value, str):
            address = cls._try("url", _connect_url, value)
            return cls(split_key(address)[0], address)
        if isinstance(value, Mapping):
            return cls.from_table(value)
        if isinstance(value, Sequence) and len(value) == 2:
            return cls(value[0], value[1])
        raise ConfigurationError(f"must be {{id, url}}, [id, url] or a url, not {value!r}")


@dataclass(frozen=True)
class CompactStateSettings(Section):
    """The state machine that ``zmqraft compact`` loads, and its keyword arguments."""

    _PREFIX = "data.compact.state."

    path: str | None = setting(None, text)
    options: Mapping[str, Any] = field(default_factory=dict, metadata={"check": table})


@dataclass(frozen=True)
class CompactSettings(Section):
    """When the log is compacted, and what is kept of it.

    A snapshot that is moved to ``install`` can be installed; with ``watch``, the peer looks for one there. zmq-raft
    does not have ``after_entries`` and the settings after it.
    """

    _PREFIX = "data.compact."

    install: str = setting("compact/snap.new", text)
    watch: bool = setting(False, flag)
    state: CompactStateSettings = field(default_factory=CompactStateSettings)
    #: Take a snapshot after this many entries, or this many bytes of entries, since the last one. None sets no limit.
    after_entries: int | None = setting(None, _count)
    after_bytes: int | None = setting(None, _count)
    #: Keep this many of the index files whose entries and request ids are no longer needed. Older ones are deleted.
    #: None keeps all of them.
    keep_files: int | None = setting(None, integer(0))
    #: Keep up to this many bytes of entries for consumers that are behind.
    consumer_bytes_max: int = setting(1 << 30, integer(0))
    #: Keep this many old snapshots, and as many logs that a leader's snapshot has replaced, under a name with the date.
    keep_snapshots: int = setting(constants.ROTATED_FILES_MAX, integer(0))


@dataclass(frozen=True)
class DataSettings(Section):
    """Where a peer keeps its data. Names are relative to `directory`, unless they are absolute paths."""

    _PREFIX = "data."

    path: str | Path = field(metadata={"check": lambda value: value if isinstance(value, Path) else text(value)})
    append_id_to_path: bool = setting(False, flag)
    raft: str = setting("raft.pers", text)
    log: str = setting("log", text)
    snapshot: str = setting("snap", text)
    state: str = setting("state.pers", text)
    compact: CompactSettings = field(default_factory=CompactSettings)
    #: The id of the peer that owns the data; `Settings` fills it in.
    peer_id: str = field(default="", repr=False, compare=False, metadata={"internal": True})

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.append_id_to_path and (self.peer_id in (".", "..") or "/" in self.peer_id or "\\" in self.peer_id):
            reason = f"the id {self.peer_id!r} is not a valid directory name; turn this off, or use another id"
            raise self.error("append_id_to_path", reason)
        owners: dict[Path, str] = {}
        values = {name: getattr(self, name) for name in ("raft", "log", "snapshot", "state")}
        # The peer removes what it has installed from ``compact.install``, so that must not be one of its own files.
        for name, value in {**values, "compact.install": self.compact.install}.items():
            other = owners.setdefault(self.directory / value, name)
            if other != name:
                raise self.error(name, f"{value!r} is the same path as data.{other}; choose another one")

    @property
    def directory(self) -> Path:
        """``path``, or the peer's subdirectory in it if ``append_id_to_path`` is set."""
        return Path(self.path, self.peer_id) if self.append_id_to_path else Path(self.path)

    @property
    def raft_path(self) -> Path:
        """The state file: term, vote and configuration."""
        return self.directory / self.raft

    @property
    def log_path(self) -> Path:
        """The directory of the index files."""
        return self.directory / self.log

    @property
    def snapshot_path(self) -> Path:
        """The snapshot file."""
        return self.directory / self.snapshot

    @property
    def state_path(self) -> Path:
        """The file of a persistent state machine."""
        return self.directory / self.state

    @property
    def compact_install_path(self) -> Path:
        """Where the peer finds a snapshot to install."""
        return self.directory / self.compact.install


@dataclass(frozen=True)
class _RouterSettings(Section):
    _PREFIX = "router."

    bind: str | None = setting(None, _bind_url)


@dataclass(frozen=True)
class BroadcastSettings(Section):
    """The PUB socket: the url for subscribers (None: no broadcast), what to bind (None: the url), and the heartbeat."""

    _PREFIX = "broadcast."

    url: str | None = setting(None, _connect_url)
    bind: str | None = setting(None, _bind_url)
    broadcast_heartbeat_interval: int = setting(constants.BROADCAST_HEARTBEAT_INTERVAL_MS, _timer)

    @property
    def bind_url(self) -> str | None:
        """The url that the PUB socket binds; None without broadcast."""
        return None if self.url is None else self.bind or self.url


@dataclass(frozen=True)
class WebMonitorBindSettings(Section):
    """What the web monitor binds, if that differs from its public address; and the paths of PEM files for https."""

    _PREFIX = "webmonitor.bind."

    host: str | None = setting(None, text)
    port: int | None = setting(None, _port)
    proto: str | None = setting(None, choice(*_WEBMONITOR_PROTOCOLS))
    ca: str | None = setting(None, text)
    cert: str | None = setting(None, text)
    key: str | None = setting(None, text)


@dataclass(frozen=True)
class WebMonitorSettings(Section):
    """The address of the web monitor, and whether there is one."""

    _PREFIX = "webmonitor."

    enable: bool = setting(False, flag)
    host: str = setting("localhost", text)
    port: int = setting(_WEBMONITOR_PORT, _port)
    #: None uses the protocol in ``bind``.
    proto: str | None = setting("http", choice(*_WEBMONITOR_PROTOCOLS), optional=True)
    bind: WebMonitorBindSettings = field(default_factory=WebMonitorBindSettings)

    @property
    def url(self) -> str:
        """The public url of the web monitor."""
        return f"{self.proto or self.bind.proto or 'http'}://{self.host}:{self.port}"

    def at(self, url: str) -> WebMonitorSettings:
        """Return these settings, enabled, with another public url. Raises ConfigurationError if it is not valid."""
        proto, host, port = _parse_web_url(url)
        return replace(self, enable=True, proto=proto, host=host, port=port)


def _bytes(value: object) -> bytes:
    if not isinstance(value, bytes):
        raise ConfigurationError(f"must be bytes, not {type(value).__name__}")
    return value


def _read_secret(value: object) -> bytes:
    return value if isinstance(value, bytes) else b"" if value == "" else text(value).encode()


def _read_keys(value: object) -> Keys:
    if isinstance(value, Keys):
        return value
    return Keys(value if isinstance(value, Path) else text(value))


@dataclass(kw_only=True)
class Limits:
    """Limits of a peer that nobody needs to set, except tests: with lower ones, a little data is enough."""

    #: With fewer unsynced bytes than this, a leader syncs in its own thread: a background thread would take longer.
    background_size_min: float = 64 * 1024
    #: At most this many updates may be uncommitted. Further ones are dropped, and their clients repeat them.
    uncommitted_count_max: int = 262_144
    #: From this many on, or half of the bytes, each client can add only its share.
    overload_count_min: int = 131_072
    #: The peer tells our other peers that it takes this many bytes of entries, or of a snapshot, in one message.
    append_size_max: int = constants.PACKED_APPEND_SIZE_MAX
    #: Until a link has proved to be faster, requests with more bytes than this are sent in fragments.
    fragment_size_min: int = 8 * 1024
    #: While a snapshot is written, each pause in which others can use the disk takes at most this many seconds.
    snapshot_pause_max: float = 0.1
    #: After a new update, the next turn that checks everything comes within this many seconds. It tells clients that
    #: slow updates were accepted, so this must not be more than `client_requests.ACCEPT_AFTER`.
    fast_path_s: float = 0.2


@dataclass(frozen=True, kw_only=True)
class Settings(Section):
    """All settings of one peer.

    ``peers`` lists the founders of a new cluster, and later also the peers that this one adds while it leads. A peer
    that is not in its own list needs ``router_bind``. If a setting is wrong, ConfigurationError states its key path and
    its value.
    """

    id: str = field(metadata={"check": text})
    peers: tuple[PeerAddress, ...]
    data: DataSettings = field(metadata={"section": DataSettings})
    secret: bytes = field(default=b"", repr=False, metadata={"check": _bytes, "read": _read_secret})
    #: The key file of this peer. Without one, connections are not encrypted. zmq-raft does not have this setting.
    keys: Keys | None = field(default=None, metadata={"check": _read_keys, "optional": True})
    label: str | None = setting(None, text)
    #: ``router.bind`` in configuration files.
    router_bind: str | None = field(default=None, metadata={"internal": True})
    broadcast: BroadcastSettings = field(default_factory=BroadcastSettings)
    webmonitor: WebMonitorSettings = field(default_factory=WebMonitorSettings)
    election_timeout_min: int = setting(constants.ELECTION_TIMEOUT_MIN_MS, _timer)
    election_timeout_max: int = setting(constants.ELECTION_TIMEOUT_MAX_MS, _timer)
    rpc_timeout: int = setting(constants.RPC_TIMEOUT_MS, _timer)
    append_entries_heartbeat_interval: int = setting(constants.APPEND_ENTRIES_HEARTBEAT_INTERVAL_MS, _timer)
    append_entries_rpc_timeout_min: int = setting(constants.APPEND_ENTRIES_RPC_TIMEOUT_MIN_MS, _timer)
    append_entries_rpc_timeout_max: int = setting(constants.APPEND_ENTRIES_RPC_TIMEOUT_MAX_MS, _timer)
    max_log_entry_data_size: int = setting(
        constants.MAX_LOG_ENTRY_DATA_SIZE, integer(1, constants.INDEX_FILE_DATA_SIZE_MAX - constants.ENTRY_HEADER_SIZE)
    )
    peer_msg_data_size: int = setting(constants.PEER_MSG_DATA_SIZE, _count)
    #: None: the times in request ids are not checked, and no id is forgotten, whatever `request_id_cache_max` says.
    request_id_ttl: int | None = setting(constants.REQUEST_ID_TTL_MS, _count, optional=True)
    request_id_ttl_accept_margin: int = setting(constants.REQUEST_ID_TTL_ACCEPT_MARGIN_MS, integer(0))
    #: If there are more request ids than this, old ones are forgotten before `request_id_ttl`, but never within a
    #: minute. None sets no limit.
    request_id_cache_max: int | None = setting(constants.REQUEST_ID_CACHE_MAX, _count, optional=True)
    request_entries_high_watermak: int = setting(constants.REQUEST_ENTRIES_HIGH_WATERMARK, _count)
    request_entries_ttl: int = setting(constants.REQUEST_ENTRIES_TTL_MS, _timer)
    request_entries_pipelines: int = setting(constants.REQUEST_ENTRIES_PIPELINES, _count)
    request_entries_snapshot_pipelines: int = setting(constants.REQUEST_ENTRIES_SNAPSHOT_PIPELINES, _count)
    request_entries_entry_size_limit_pipeline: int = setting(constants.PEER_MSG_DATA_SIZE, _count)
    #: Entries in an index file; rounded up to a power of two. The limit is the largest power of two that fits.
    index_file_capacity: int = setting(
        constants.INDEX_FILE_CAPACITY, integer(1, 1 << (constants.INDEX_FILE_CAPACITY_MAX.bit_length() - 1))
    )
    prevent_spiral_elections: bool = setting(True, flag)
    #: Maps the urls that the cluster knows to the new ones of members that have moved. The peer removes them when the
    #: cluster knows the new ones.
    moved_urls: dict[str, str] = field(default_factory=dict, repr=False, compare=False, metadata={"internal": True})

    def __post_init__(self) -> None:
        super().__post_init__()
        self._set("data", replace(self.data, peer_id=self.id))
        self._set("index_file_capacity", 1 << (self.index_file_capacity - 1).bit_length())
        self._check_peers()
        self._check_own_urls()
        self._check_keys()
        self._check_less("election_timeout_min", "election_timeout_max")
        self._check_less("append_entries_rpc_timeout_min", "append_entries_rpc_timeout_max", or_equal=True)
        self._check_less("append_entries_heartbeat_interval", "election_timeout_min")
        if self.request_id_ttl is not None:
            self._check_less("request_id_ttl_accept_margin", "request_id_ttl")
        elif self.data.compact.after_entries is not None or self.data.compact.after_bytes is not None:
            name = "after_bytes" if self.data.compact.after_entries is None else "after_entries"
            reason = "needs requestIdTtl, because entries are kept until their request ids expire"
            raise self.data.compact.error(name, reason)

    def _check_less(self, name: str, limit: str, *, or_equal: bool = False) -> None:
        value, limit_value = getattr(self, name), getattr(self, limit)
        if value > limit_value or (value == limit_value and not or_equal):
            relation = "at most" if or_equal else "less than"
            raise self.error(name, f"must be {relation} {camel_case(limit)} ({limit_value}), not {value}")

    def _check_peers(self) -> None:
        self._set("peers", tuple(self.peers))
        if not self.peers:
            raise self.error("peers", "must list at least one peer")
        ids: set[str] = set()
        urls: dict[str, str] = {}
        for position, peer in enumerate(self.peers):
            if not isinstance(peer, PeerAddress):
                raise self.error(f"peers[{position}]", f"must be a PeerAddress, not {peer!r}")
            if peer.id in ids:
                raise self.error(f"peers[{position}].id", f"another peer already has the id {peer.id!r}")
            ids.add(peer.id)
            for name, url in (("url", split_key(peer.url)[0]), ("pub", peer.pub), ("plain", peer.plain)):
                if url is not None and urls.setdefault(url, place := f"peers[{position}].{name}") != place:
                    raise self.error(place, f"{url!r} is already used by {urls[url]}")

    def _check_own_urls(self) -> None:
        own = self.own_address
        if self.router_bind is not None:
            self._set("router_bind", _RouterSettings(self.router_bind).bind)
        elif own is None:
            known = ", ".join(peer.id for peer in self.peers)
            reason = (
                f"{self.id!r} is not in the list of peers ({known}); to join them as a new peer, set bind "
                "(router.bind in a file) to its own address"
            )
            raise self.error("id", reason)
        if own is not None and own.pub is not None and self.broadcast.url is None:
            self._set("broadcast", replace(self.broadcast, url=own.pub))
        broadcast = self.broadcast
        if broadcast.url is None:
            return
        if broadcast.bind_url == self.bind_url:
            raise broadcast.error("url", f"{self.bind_url!r} is already used by the peer's ROUTER socket")
        for peer in self.peers:
            if broadcast.url == peer.url or (peer is not own and broadcast.url == peer.pub):
                raise broadcast.error("url", f"{broadcast.url!r} is already used by peer {peer.id!r}")

    def _check_keys(self) -> None:
        for position, peer in enumerate(self.peers):
            place = f"peers[{position}]"
            if self.keys is not None:
                self._try(f"{place}.url", check_has_key, peer.url)
            elif peer.plain is not None or split_key(peer.url)[1] not in ("", NO_KEY):
                raise self.error("keys", f"is missing, although {place} has a key")
            if self.keys is not None and peer.id == self.id and split_key(peer.url)[1] != self.keys.public:
                reason = f"the key of {self.keys.path} is {self.keys.public}; write that one, or use the right key file"
                raise self.error(f"{place}.url", reason)

    @property
    def own_address(self) -> PeerAddress | None:
        """This peer's entry in ``peers``; None for a peer that joins."""
        return next((peer for peer in self.peers if peer.id == self.id), None)

    @property
    def url(self) -> str:
        """The url at which others reach this peer. For a peer that joins, it is the url that it binds."""
        own = self.own_address
        return own.url if own is not None else with_key(self.bind_url, self.keys.public if self.keys else "")

    @property
    def bind_url(self) -> str:
        """The url that the ROUTER socket binds."""
        own = self.own_address
        return self.router_bind or (split_key(own.url)[0] if own is not None else "")

    @property
    def local_urls(self) -> dict[str, str]:
        """The urls by id that clients on this host use instead of the advertised ones: this peer's, if it differs.

        Behind NAT without hairpinning, a host cannot reach its own public address.
        """
        if self.router_bind is None:
            return {}
        host, _, port = self.router_bind.removeprefix("tcp://").rpartition(":")
        host = {"*": "127.0.0.1", "0.0.0.0": "127.0.0.1", "[::]": "[::1]"}.get(host, host)
        return {self.id: with_key(f"tcp://{host}:{port}", self.keys.public if self.keys else "")}

    @property
    def plain_url(self) -> str | None:
        """The url that the ROUTER socket binds for programs without keys, if there are keys."""
        own = self.own_address
        return own.plain if own is not None else None

    @property
    def message_size_max(self) -> int:
        """The size of the largest message that the peer accepts, in bytes."""
        # The largest messages contain entries: either one of any size, or several up to one of the other two limits.
        # Packed entries also have a table of 4 bytes for each, and the smallest entry has 21.
        return _MESSAGE_HEAD_SIZE_MAX + max(
            self.max_log_entry_data_size + constants.ENTRY_HEADER_SIZE,
            5 * max(self.peer_msg_data_size, constants.PACKED_APPEND_SIZE_MAX) // 4,
        )

    @property
    def peer_urls(self) -> list[tuple[str, str]]:
        """The ``(id, url)`` of every peer, as a new cluster stores them.

        If a peer can also be reached without keys, this is that url, because peers of zmq-raft need it.
        """
        return [(peer.id, peer.plain or peer.url.removesuffix(f"?key={NO_KEY}")) for peer in self.peers]

    # --- the keys of members ------------------------------------------------------------------------------------------

    def keys_of(self, members: Iterable[tuple[str, str]]) -> frozenset[str]:
        """Return the public keys of members, which the configuration of the cluster lists as (id, url)."""
        known = {peer.id: split_key(peer.url)[1] for peer in self.peers}
        return frozenset(split_key(url)[1] or known.get(peer_id, "") for peer_id, url in members) - {"", NO_KEY}

    def link_urls(self, members: Mapping[str, str]) -> dict[str, str]:
        """Return the urls at which this peer reaches members, from those in the configuration of the cluster."""
        return {peer_id: self._link_url(peer_id, url) for peer_id, url in members.items()}

    def _link_url(self, peer_id: str, url: str) -> str:
        if self.keys is None or split_key(url)[1]:
            return self.moved_urls.get(url, url)
        if any(peer.plain is not None for peer in self.peers):
            return with_key(url, NO_KEY)
        # The cluster is older than its keys. If the key is not known, a wrong one leads to a warning that says so.
        return with_key(url, next(iter(self.keys_of([(peer_id, url)])), self.keys.public))

    @classmethod
    def from_mapping(
        cls,
        mapping: Mapping[str, Any],
        *,
        id: str | None = None,
        bind: str | None = None,
        pub: str | None = None,
        www: str | None = None,
    ) -> Settings:
        """Create the settings of one peer from what a configuration file contains under its root key.

        ``id``, ``bind``, ``pub`` and ``www`` override the file, like the flags of ``zmqraft run``. Since one file
        serves all peers, ``pub`` and ``www`` in the peer's own entry override ``broadcast.url`` and ``webmonitor``.
        Raises ConfigurationError with the value and its key path below the root.
        """
        # The console section holds the settings of zmq-raft's own console.
        values = {key: value for key, value in mapping.items() if key != "console"}
        if id is not None:
            values["id"] = id
        elif "id" not in values:
            raise cls.error("id", "is missing; set it, or name the peer on the command line")
        if isinstance(keys := values.get("keys"), str) and isinstance(values["id"], str):
            values["keys"] = _key_file(keys, values["id"])
        given = cls._read(values, "router")
        given["peers"] = _read_peers(given["peers"])
        router = _RouterSettings.from_table(cls._try("router", table, mapping.get("router", {})))
        given["router_bind"] = router.bind if bind is None else bind
        own = next((peer for peer in given["peers"] if peer.id == given["id"]), None)
        if own is not None:
            pub, www = own.pub if pub is None else pub, own.www if www is None else www
        if pub is not None:
            given["broadcast"] = replace(given.get("broadcast", BroadcastSettings()), url=pub)
        if www is not None:
            given["webmonitor"] = given.get("webmonitor", WebMonitorSettings()).at(www)
        return cls(**given)


def _key_file(value: str, name: str) -> Path:
    """Return the path of a key file: ``value``, or the file ``name`` in it if that is a directory."""
    return Path(value, name) if Path(value).is_dir() else Path(value)


def settings_for_clients(mapping: Mapping[str, Any]) -> tuple[tuple[PeerAddress, ...], bytes, str | None]:
    """Return the peers, the secret and the path of the keys from the content of a configuration file, for clients.

    Without an admin's key, clients on the machine of a peer use that of the peer. Raises ConfigurationError.
    """
    if "peers" not in mapping:
        raise Settings.error("peers", "is missing")
    peers = _read_peers(mapping["peers"])
    secret = Settings._try("secret", _read_secret, mapping.get("secret", b""))
    if mapping.get("keys") is None:
        return peers, secret, None
    keys = Settings._try("keys", text, mapping["keys"])
    paths = [_key_file(keys, name) for name in (CLIENT_KEY, *(peer.id for peer in peers))]
    return peers, secret, str(next((path for path in paths if os.path.exists(path)), paths[0]))


def _read_peers(value: object) -> tuple[PeerAddress, ...]:
    if not isinstance(value, list | tuple):
        raise Settings.error("peers", f"must be a list of peers, not {value!r}")
    peers = []
    for position, item in enumerate(value):
        try:
            peers.append(PeerAddress.from_value(item))
        except ConfigurationError as error:
            # The message begins with the name of the field, unless the item as a whole is not a peer.
            separator = "." if isinstance(item, Mapping) else ": "
            raise ConfigurationError(f"peers[{position}]{separator}{error}") from None
    return tuple(peers)
