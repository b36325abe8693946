"""The settings that clients share with peers: addresses and credentials.

They are apart from `zmqraft.config.settings`, whose many dataclasses would slow down the start of a client.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from zmqraft._user_files import expand_path
from zmqraft.config.validation import Section, checked, parsed, setting, text
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import parse_host_port, parse_url, split_key

WEBMONITOR_PORT = 8050
WEBMONITOR_PROTOCOLS = ("http", "https")
#: The key file that the command-line tool and other clients use if the ``keys`` setting is a directory.
CLIENT_KEY = "admin"
connect_url = parsed(parse_url)


def parse_web_url(url: str) -> tuple[str, str, int]:
    """Return the protocol, host and port of a web monitor URL, or raise ConfigurationError."""
    proto, separator, rest = url.partition("://")
    if not separator or proto.lower() not in WEBMONITOR_PROTOCOLS:
        raise ConfigurationError(f"invalid url {url!r}: it must begin with http:// or https://")
    host, port = parse_host_port(url, rest.removesuffix("/"), WEBMONITOR_PORT)
    return proto.lower(), host, port


def _web_url(value: object) -> str:
    url = text(value)
    parse_web_url(url)
    return url


def read_secret(value: object) -> bytes:
    """Return the setting ``secret`` as bytes, or raise ConfigurationError."""
    if isinstance(value, bytes):
        return value
    if value == "":
        return b""
    return text(value).encode()


def key_file(value: str, name: str) -> Path:
    """Return the path of a key file: ``value``, or the file ``name`` in it if that is a directory."""
    path: Path = checked(Section, "keys", expand_path, value)
    return path / name if path.is_dir() else path


@dataclass(frozen=True)
class PeerAddress(Section):
    """An item in the ``peers`` or ``spares`` setting.

    Attributes:
        id: The peer's ID.
        url: The URL of its ROUTER socket, to which peers and clients connect. With keys, it ends with the peer's public
            key.
        pub: The URL of its broadcast socket, to which subscribers connect.
        www: The URL of its monitor.
        plain: An additional plaintext URL for clients and peers without keys. Only valid in a cluster with keys.
    """

    id: str = field(metadata={"check": text})
    url: str = field(metadata={"check": connect_url})
    pub: str | None = setting(None, connect_url)
    www: str | None = setting(None, _web_url)
    plain: str | None = setting(None, connect_url)

    @classmethod
    def from_value(cls, value: object) -> PeerAddress:
        """Parse a peer from a configuration file.

        Args:
            value: A table of fields, an ``[id, url]`` pair, or a URL.

        Returns:
            The validated address.

        Raises:
            ConfigurationError: The value is invalid.
        """
        if isinstance(value, str):
            url = checked(cls, "url", connect_url, value)
            url_without_key, _ = split_key(url)
            return cls(id=url_without_key, url=url)
        if isinstance(value, Mapping):
            return cls.from_table(value)
        if isinstance(value, Sequence) and len(value) == 2:
            return cls(id=value[0], url=value[1])
        raise ConfigurationError(f"must be {{id, url}}, [id, url] or a url, not {value!r}")


@dataclass(frozen=True)
class ClientSettings:
    """The part of a configuration file that clients use."""

    peers: tuple[PeerAddress, ...] = ()
    spares: tuple[PeerAddress, ...] = ()
    secret: bytes = field(default=b"", repr=False)
    #: The path of the key file.
    keys: str | None = None


def settings_for_clients(mapping: Mapping[str, Any]) -> ClientSettings:
    """Return the settings of a client, from the contents of a configuration file."""
    if "peers" not in mapping:
        raise Section.error("peers", "is missing")
    peers = read_peers(mapping, "peers")
    spares = read_peers(mapping, "spares")
    secret = checked(Section, "secret", read_secret, mapping.get("secret", b""))
    if mapping.get("keys") is None:
        return ClientSettings(peers, spares, secret)
    keys = checked(Section, "keys", text, mapping["keys"])
    # Prefer the admin key. If it is missing, use the first peer key that exists: a peer's machine has that peer's key.
    ids = [peer.id for peer in peers + spares]
    paths = [key_file(keys, name) for name in (CLIENT_KEY, *ids)]
    for path in paths:
        if os.path.exists(path):
            return ClientSettings(peers, spares, secret, str(path))
    # No key file exists. Return the admin key's path, so that the error from opening it names that file.
    return ClientSettings(peers, spares, secret, str(paths[0]))


def read_peers(mapping: Mapping[str, Any], name: str) -> tuple[PeerAddress, ...]:
    """Return the setting ``peers`` or ``spares`` from the contents of a configuration file."""
    value = mapping.get(name, ())
    if not isinstance(value, list | tuple):
        raise Section.error(name, f"must be a list of peers, not {value!r}")
    peers = []
    for position, item in enumerate(value):
        try:
            peers.append(PeerAddress.from_value(item))
        except ConfigurationError as error:
            # For a table, the message starts with the name of the field.
            separator = "." if isinstance(item, Mapping) else ": "
            raise ConfigurationError(f"{name}[{position}]{separator}{error}") from None
    return tuple(peers)
