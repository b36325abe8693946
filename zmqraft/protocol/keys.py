"""Keys: the files that contain them, and how they protect a connection. See docs/security.md, "Keys".

Encryption and authentication are those of ZeroMQ (CURVE). In files, a key has 64 hexadecimal digits.
"""

from __future__ import annotations

import contextlib
import enum
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import zmq
from zmq.utils import z85

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import NO_KEY, split_key

#: The name of the file with the public keys that peers accept. It is next to the key file.
AUTHORIZED_NAME = "authorized_keys"
#: The first word of the line with the secret key in a key file.
_SECRET = "secret"
_KEY = re.compile(r"[0-9a-fA-F]{64}\Z")


class KeyRole(enum.IntEnum):
    """What the owner of a key may do. Each role includes the ones before it."""

    READER = 1
    WRITER = 2
    ADMIN = 3
    PEER = 4


#: The roles that a file can give. Only the configuration of the cluster makes a peer.
_ROLES = {role.name.lower(): role for role in KeyRole if role is not KeyRole.PEER}


class KeyLine(NamedTuple):
    """A line of a file with keys: ``kind`` is a role or "secret", and ``name`` is for people."""

    kind: str
    key: str
    name: str


def read_key_file(path: Path) -> Iterator[KeyLine]:
    """Yield the lines of a file with keys. Raises ConfigurationError if one is wrong."""
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        reason = f"{error.strerror}" if isinstance(error, OSError) else "not a text file"
        if isinstance(error, FileNotFoundError):
            reason += "; copy the file here, or create a key (see zmqraft keys new --help)"
        elif isinstance(error, PermissionError):
            reason += "; the file and its directory must belong to the user who runs this program"
        raise ConfigurationError(f"{path}: {reason}") from None
    for number, line in enumerate(lines, 1):
        words = line.partition("#")[0].split(maxsplit=2)
        if not words:
            continue
        kind, key, name = (*words, "", "")[:3]
        if kind not in (_SECRET, *_ROLES):
            # The line may contain a secret, so the message must not.
            raise ConfigurationError(f"{path}, line {number}: must begin with {', '.join(_ROLES)} or {_SECRET}")
        if not _KEY.match(key):
            raise ConfigurationError(f"{path}, line {number}: a key has 64 hexadecimal digits")
        yield KeyLine(kind, key.lower(), name.strip())


def read_authorized_keys(path: Path) -> dict[str, tuple[KeyRole, str]]:
    """Return the role and the name of each public key. Raises ConfigurationError.

    Also raises it if other users could add a key.
    """
    _check_mode(path, stat.S_IWGRP | stat.S_IWOTH, "change")
    keys: dict[str, tuple[KeyRole, str]] = {}
    for line in read_key_file(path):
        if line.kind == _SECRET:
            raise ConfigurationError(f"{path}: contains a secret key, but other users may read this file")
        if line.key in keys:
            raise ConfigurationError(f"{path}: the key {line.key} occurs twice")
        keys[line.key] = (_ROLES[line.kind], line.name)
    return keys


def _check_mode(path: Path, forbidden: int, what: str) -> None:
    """Raise ConfigurationError if other users have access to a file. A missing file is reported when it is read."""
    try:
        status = path.stat()
    except OSError:
        return
    if status.st_mode & forbidden:
        remedy = "go-rwx" if what == "read" else "go-w"
        raise ConfigurationError(f"{path}: other users can {what} this file; run: chmod {remedy} {path}")


def check_private(path: Path) -> None:
    """Raise ConfigurationError if other users can read a file with a secret key.

    Its group may, if it belongs to root: containers get their secrets like this.
    """
    belongs_to_root = False
    with contextlib.suppress(OSError):
        belongs_to_root = path.stat().st_uid == 0
    _check_mode(path, stat.S_IRWXO | stat.S_IWGRP | (0 if belongs_to_root else stat.S_IRWXG), "read")


class Keys:
    """The key pair of a program."""

    def __init__(self, path: str | Path) -> None:
        """Read a key file. Raises ConfigurationError if it cannot be used."""
        self.path = Path(path)
        check_private(self.path)
        secrets = [line.key for line in read_key_file(self.path) if line.kind == _SECRET]
        if len(secrets) != 1:
            raise ConfigurationError(f"{self.path}: must contain one secret key, not {len(secrets)}")
        self._secret = secrets[0]
        self.public = public_key_of(self._secret)
        #: The public keys of the members of the cluster. A peer keeps them up to date, and admits them.
        self.members: frozenset[str] = frozenset()
        #: Those of the peers that are about to become members. They have the writer role.
        self.learners: frozenset[str] = frozenset()

    def __repr__(self) -> str:
        return f"Keys({str(self.path)!r})"

    @property
    def authorized_path(self) -> Path:
        """The file with the public keys that peers accept, besides those of the members. It may be missing."""
        return self.path.with_name(AUTHORIZED_NAME)

    def protect_listener(self, socket: zmq.Socket[Any]) -> None:
        """Let a socket accept only connections that a ZAP handler admits. Call this before binding it.

        What the socket has bound before stays as it is.
        """
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, bytes.fromhex(self._secret))
        # If a domain is enforced, libzmq admits nobody without a handler. Otherwise it would admit everyone.
        socket.setsockopt(zmq.ZAP_DOMAIN, b"zmqraft")
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)

    def protect_connection(self, socket: zmq.Socket[Any], key: str) -> None:
        """Let the next connection of a socket be encrypted, and only to the owner of a public key."""
        socket.setsockopt(zmq.CURVE_SERVERKEY, bytes.fromhex(key))
        socket.setsockopt(zmq.CURVE_PUBLICKEY, bytes.fromhex(self.public))
        socket.setsockopt(zmq.CURVE_SECRETKEY, bytes.fromhex(self._secret))


def connect(socket: zmq.Socket[Any], url: str, keys: Keys | None) -> None:
    """Connect a socket to a canonical url. With keys, the connection is encrypted.

    Raises ConfigurationError if there are keys, and the url has none.
    """
    place, key = split_key(url)
    if keys is not None and key != NO_KEY:
        check_has_key(url)
        keys.protect_connection(socket, key)
    socket.connect(place)


def check_has_key(url: str) -> None:
    """Raise ConfigurationError if a canonical url does not say which key its peer has."""
    if not split_key(url)[1]:
        raise ConfigurationError(
            f"{url} needs the public key of its peer, because this program has keys: write it as {url}?key=..., with "
            "the key that `zmqraft keys public` prints"
        )


def file_version(path: Path) -> tuple[int, ...] | None:
    """Return something that changes with the content of a file, or None if there is no file."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_mode


def new_secret_key() -> str:
    """Return a new secret key."""
    return z85.decode(zmq.curve_keypair()[1]).hex()


def public_key_of(secret: str) -> str:
    """Return the public key that belongs to a secret key."""
    return z85.decode(zmq.curve_public(z85.encode(bytes.fromhex(secret)))).hex()
