"""URL parsing. URLs are normalized to ``tcp://host:port``, so that equal addresses compare equal.

The URL of a peer that requires encryption ends with its public key: ``tcp://host:port?key=...``.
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
#: One dot-separated part of a host name, as in RFC 1123. Underscores are allowed too, because containers use them.
_LABEL = r"[a-z0-9_]([a-z0-9_-]{0,61}[a-z0-9_])?"
#: Labels separated by dots. The lookahead limits the name to 253 characters, plus a final dot. That dot is part of the
#: canonical form, because it keeps the resolver from trying its search domains.
_HOST_NAME = re.compile(rf"(?=.{{1,253}}\.?\Z){_LABEL}(\.{_LABEL})*\.?\Z")
_LOOKS_LIKE_IPV4 = re.compile(r"[0-9.]+\Z")
_PORT = re.compile(r"[0-9]{1,5}\Z")
_KEY = re.compile(r"key=([0-9a-fA-F]{64}|none)\Z")
#: The key in ``tcp://host:port?key=none``. A process that has keys connects to such a URL without encryption.
NO_KEY = "none"


def parse_url(text: str) -> str:
    """Normalize a URL to connect to.

    Args:
        text: ``[tcp://]host[:port][?key=...]``. The host is a name, an IPv4 address, or an IPv6 address in brackets.
            The default port is 8047.

    Returns:
        The canonical ``tcp://host:port``, followed by the key if there is one.

    Raises:
        ConfigurationError: The URL is invalid, or its host is a wildcard (``*``, ``0.0.0.0`` or ``[::]``).
    """
    address, question_mark, option = str(text).partition("?")
    if question_mark and not _KEY.match(option):
        raise ConfigurationError(
            f"invalid url {text!r}: the query must be key= and a public key of 64 hexadecimal digits"
        )
    # Without a query, pass ``text`` itself, so that `_parse_tcp` rejects a value that is not a string.
    host, port = _parse_tcp(address if question_mark else text)
    if host in (_WILDCARD, "0.0.0.0", "[::]"):
        raise ConfigurationError(f"invalid url {text!r}: {host} is a wildcard; use a reachable address")
    return f"{_SCHEME}{host}:{port}{question_mark}{option.lower()}"


def split_key(url: str) -> tuple[str, str]:
    """Split a canonical URL into its address and its key, which may be "" or `NO_KEY`."""
    address, _, option = url.partition("?")
    return address, option.removeprefix("key=")


def _key_of(url: str) -> str:
    _, key = split_key(url)
    return key


def with_key(url: str, key: str) -> str:
    """Replace the key of a canonical URL, or remove it if ``key`` is empty."""
    address, _ = split_key(url)
    return f"{address}?key={key}" if key else address


def urls_with_keys(members: Iterable[tuple[str, str]], known: Mapping[str, str]) -> dict[str, str]:
    """Return the URL to use for each member of a cluster, by id.

    ``members`` are the ``(id, url)`` pairs that the cluster reports, and ``known`` are the locally configured URLs. If
    any known URL has a key, a member whose URL has no key is reached at its known URL. If that member has no known URL,
    its own URL is marked with `NO_KEY`.
    """
    urls = dict(members)
    if not any(_key_of(url) for url in known.values()):
        return urls
    for peer_id, url in urls.items():
        if _key_of(url) in ("", NO_KEY):
            urls[peer_id] = known.get(peer_id, with_key(url, NO_KEY))
    return urls


def parse_bind_url(text: str) -> str:
    """Normalize a URL to bind to. Like `parse_url`, but allows ``*``, ``0.0.0.0`` and ``[::]``."""
    host, port = _parse_tcp(text)
    return f"{_SCHEME}{host}:{port}"


def parse_host_port(text: str, rest: str, port_default: int) -> tuple[str, int]:
    """Parse ``rest``, the part of the URL ``text`` after its scheme. Raises ConfigurationError if it is invalid."""
    host, separator, port = _split(text, rest)
    port_number = port_default
    if separator:
        if not _PORT.match(port) or not 1 <= int(port) <= _PORT_MAX:
            raise _error(text, f"the port must be between 1 and {_PORT_MAX}, not {port!r}")
        port_number = int(port)
    return _canonical_host(text, host), port_number


def host_and_port(url: str) -> tuple[str, int]:
    """Return the host of a canonical URL, without brackets, and its port."""
    address, _ = split_key(url)
    host, _, port = address.removeprefix(_SCHEME).rpartition(":")
    return host.strip("[]"), int(port)


def tcp_url(host: str, port: int) -> str:
    """Return the URL for a host name or a numeric address."""
    return f"{_SCHEME}[{host}]:{port}" if ":" in host else f"{_SCHEME}{host}:{port}"


def is_loopback(url: str) -> bool:
    """Return whether a canonical URL is a loopback address."""
    host, _ = host_and_port(url)
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host in ("localhost", "localhost.")


def _parse_tcp(text: str) -> tuple[str, int]:
    if not isinstance(text, str):
        raise ConfigurationError(f"a url must be a string such as tcp://host:port, not {text!r}")
    scheme, separator, rest = text.rpartition("://")
    if separator and scheme.lower() != "tcp":
        raise _error(text, "it must begin with tcp://")
    return parse_host_port(text, rest, PORT_DEFAULT)


def _split(text: str, rest: str) -> tuple[str, str, str]:
    """Split ``rest`` into the host (with its brackets), the colon and the port. ``text`` is for error messages."""
    if rest.startswith("["):
        host, bracket, suffix = rest.partition("]")
        is_suffix_valid = not suffix or suffix.startswith(":")
        if not bracket or not is_suffix_valid:
            raise _error(text, "write an IPv6 address as [address] or [address]:port")
        return host + bracket, suffix[:1], suffix[1:]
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


def _error(text: str, reason: str) -> ConfigurationError:
    return ConfigurationError(f"invalid url {text!r}: {reason}")
