"""Parses urls into one canonical form, ``tcp://host:port``, so that equal addresses compare equal.

The url of a peer that accepts only encrypted connections ends with its public key: ``tcp://host:port?key=...``.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping

from zmqraft.constants import PORT_DEFAULT
from zmqraft.errors import ConfigurationError

_SCHEME = "tcp://"
_WILDCARD = "*"
_PORT_MAX = 65535
#: Host names of RFC 1123, and underscores, which container networks use.
_LABEL = r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?"
_HOST_NAME = re.compile(rf"(?=.{{1,253}}\Z){_LABEL}(\.{_LABEL})*\Z")
_LOOKS_LIKE_IPV4 = re.compile(r"[0-9.]+\Z")
_PORT = re.compile(r"[0-9]{1,5}\Z")
_KEY = re.compile(r"key=([0-9a-fA-F]{64}|none)\Z")
#: Instead of a key: programs with keys may connect to this url without encryption.
NO_KEY = "none"


def parse_url(text: str) -> str:
    """Return the canonical ``tcp://host:port`` for connecting, with the public key of the peer if ``text`` has it.

    ``tcp://`` and the port are optional; the default port is 8047. The host is an IPv4 address, an IPv6 address in
    brackets or a host name. Raises ConfigurationError, also for ``*``, ``0.0.0.0`` and ``[::]``, which are not
    addresses of a single machine.
    """
    place, mark, option = str(text).partition("?")
    if mark and not _KEY.match(option):
        raise _error(text, "after the question mark, it must have key= and the 64 hexadecimal digits of a public key")
    host, port = _parse_tcp(place if mark else text)
    if _is_placeholder(host):
        raise _error(
            text, f"{host} means every address of this machine, so others cannot connect to it; name one address"
        )
    return f"{_SCHEME}{host}:{port}{mark}{option.lower()}"


def split_key(url: str) -> tuple[str, str]:
    """Return a canonical url without its key, and the key: "" if there is none, or `NO_KEY`."""
    place, _, option = url.partition("?")
    return place, option.removeprefix("key=")


def with_key(url: str, key: str) -> str:
    """Return a canonical url with another key, or without one if that is empty."""
    place, _ = split_key(url)
    return f"{place}?key={key}" if key else place


def urls_with_keys(members: Iterable[tuple[str, str]], known: Mapping[str, str]) -> dict[str, str]:
    """Return the urls by id at which a program reaches the members of a cluster.

    ``known`` are the urls that it was given. If they have keys, but the cluster knows only the url of a peer for
    programs without keys, the program goes on with the one that it was given.
    """
    urls = dict(members)
    if any(split_key(url)[1] for url in known.values()):
        for peer_id, url in urls.items():
            if split_key(url)[1] in ("", NO_KEY):
                urls[peer_id] = known.get(peer_id, with_key(url, NO_KEY))
    return urls


def parse_bind_url(text: str) -> str:
    """Return the canonical url for binding. Like `parse_url`, but ``*``, ``0.0.0.0`` and ``[::]`` are allowed."""
    host, port = _parse_tcp(text)
    return f"{_SCHEME}{host}:{port}"


def parse_host_port(text: str, rest: str, port_default: int) -> tuple[str, int]:
    """Return the host and port in ``rest``, the part of the url ``text`` after its scheme.

    Raises ConfigurationError.
    """
    host, separator, port = _split(text, rest)
    if separator and not (_PORT.match(port) and 1 <= int(port) <= _PORT_MAX):
        raise _error(text, f"the port must be between 1 and {_PORT_MAX}, not {port!r}")
    return _canonical_host(text, host), int(port) if separator else port_default


def host_and_port(url: str) -> tuple[str, int]:
    """Return the host of a canonical url, without brackets, and its port."""
    host, _, port = split_key(url)[0].removeprefix(_SCHEME).rpartition(":")
    return host.strip("[]"), int(port)


def tcp_url(host: str, port: int) -> str:
    """Return the url of a host name or a numeric address."""
    return f"{_SCHEME}[{host}]:{port}" if ":" in host else f"{_SCHEME}{host}:{port}"


def is_loopback(url: str) -> bool:
    """Return whether only this machine can connect to a canonical url."""
    host, _ = host_and_port(url)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _parse_tcp(text: str) -> tuple[str, int]:
    if not isinstance(text, str):
        raise ConfigurationError(f"a url must be a string such as tcp://host:port, not {text!r}")
    scheme, separator, rest = text.rpartition("://")
    if separator and scheme.lower() != "tcp":
        raise _error(text, "it must begin with tcp://")
    return parse_host_port(text, rest, PORT_DEFAULT)


def _split(text: str, rest: str) -> tuple[str, str, str]:
    """Return the host (with its brackets), the separator and the port."""
    if rest.startswith("["):
        host, bracket, behind = rest.partition("]")
        if not bracket or (behind and not behind.startswith(":")):
            raise _error(text, "write an IPv6 address as [address] or [address]:port")
        return host + bracket, behind[:1], behind[1:]
    if rest.count(":") > 1:
        raise _error(text, "write an IPv6 address in brackets")
    return rest.partition(":")


def _canonical_host(text: str, host: str) -> str:
    try:
        if host.startswith("["):
            return f"[{ipaddress.IPv6Address(host[1:-1])}]"
        if _LOOKS_LIKE_IPV4.match(host):
            return str(ipaddress.IPv4Address(host))
    except ValueError as error:
        raise _error(text, str(error)) from None
    host = host.lower()
    if host != _WILDCARD and not _HOST_NAME.match(host):
        raise _error(text, f"{host!r} is not a valid host name" if host else "the host is missing")
    return host


def _is_placeholder(host: str) -> bool:
    return host in (_WILDCARD, "0.0.0.0", "[::]")


def _error(text: str, reason: str) -> ConfigurationError:
    return ConfigurationError(f"invalid url {text!r}: {reason}")
