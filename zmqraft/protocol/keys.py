"""Key files, and CURVE encryption and authentication for sockets. See docs/security.md, "Keys".

CURVE is ZeroMQ's public-key encryption. ZAP is the protocol by which libzmq asks the application whether to accept a
client's key.

Each line of a key file has a kind ("secret" or a role), a key of 64 hexadecimal digits, and an optional name.
"""

from __future__ import annotations

import contextlib
import enum
import os
import re
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import zmq
from zmq.utils import z85

from zmqraft._user_files import TEXT_ENCODING, expand_path, read_text
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import NO_KEY, split_key

#: The file of authorized public keys, in the directory of the key file.
AUTHORIZED_NAME = "authorized_keys"
#: The first word of the line with the secret key in a key file.
_SECRET = "secret"
_KEY = re.compile(r"[0-9a-fA-F]{64}\Z")


class KeyRole(enum.IntEnum):
    """The permissions of a key. Each role includes the permissions of all lower roles."""

    READER = 1
    WRITER = 2
    ADMIN = 3
    PEER = 4


class Caller(NamedTuple):
    """The identity of an authenticated connection."""

    #: The public key, or "" on a connection without keys.
    key: str
    #: The key's name in the authorized keys file, or the id of the member that has the key. Empty if there is neither.
    name: str
    role: KeyRole


#: The caller on a connection without keys, which has full access.
ANONYMOUS = Caller(key="", name="", role=KeyRole.PEER)

#: The roles that a file can grant. The peer role comes only from the cluster configuration.
_ROLES = {role.name.lower(): role for role in KeyRole if role is not KeyRole.PEER}


class KeyLine(NamedTuple):
    """A line of a key file. ``kind`` is a role or "secret", and ``name`` is a human-readable label."""

    kind: str
    key: str
    name: str


def read_key_file(path: Path) -> Iterator[KeyLine]:
    """Parse a key file.

    Yields:
        Each line that is not blank or a comment.

    Raises:
        ConfigurationError: The file is unreadable, or a line is malformed.
    """
    try:
        lines = read_text(path).splitlines()
    except ConfigurationError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            remedy = "copy the file here, or create a key (see zmqraft keys new --help)"
        elif isinstance(error.__cause__, PermissionError):
            remedy = "the file and its directory must belong to the user who runs this process"
        else:
            raise
        raise ConfigurationError(f"{error}; {remedy}") from None
    for number, line in enumerate(lines, 1):
        if key_line := _parse_line(line, f"{path}, line {number}"):
            yield key_line


def _parse_line(line: str, location: str) -> KeyLine | None:
    """Parse a line of a key file, or return None if it is blank or a comment. Raises ConfigurationError."""
    content, _, _comment = line.partition("#")
    words = content.split(maxsplit=2)
    if not words:
        return None
    kind = words[0]
    key = words[1] if len(words) > 1 else ""
    name = words[2] if len(words) > 2 else ""
    if kind not in (_SECRET, *_ROLES):
        # Do not quote the line, which may contain a secret.
        raise ConfigurationError(f"{location}: must begin with {', '.join(_ROLES)} or {_SECRET}")
    if not _KEY.match(key):
        raise ConfigurationError(f"{location}: a key has 64 hexadecimal digits")
    return KeyLine(kind, key.lower(), name.strip())


def listed_roles(path: Path) -> dict[str, KeyRole]:
    """Return the lowest role of each key in the valid lines of an authorized keys file. Raises OSError."""
    roles: dict[str, KeyRole] = {}
    for text in path.read_text(encoding=TEXT_ENCODING, errors="replace").splitlines():
        with contextlib.suppress(ConfigurationError):
            line = _parse_line(text, str(path))
            if line is not None and line.kind in _ROLES:
                role = _ROLES[line.kind]
                roles[line.key] = min(role, roles.get(line.key, role))
    return roles


def read_authorized_keys(path: Path) -> dict[str, tuple[KeyRole, str]]:
    """Read an authorized keys file.

    Returns:
        The role and name of each public key.

    Raises:
        ConfigurationError: The file is invalid, or other users can write to it.
    """
    _check_mode(path, forbidden=stat.S_IWGRP | stat.S_IWOTH, action="change")
    keys: dict[str, tuple[KeyRole, str]] = {}
    for line in read_key_file(path):
        if line.kind == _SECRET:
            raise ConfigurationError(f"{path}: contains a secret key, but other users may read this file")
        if line.key in keys:
            raise ConfigurationError(f"{path}: the key {line.key} occurs twice")
        keys[line.key] = (_ROLES[line.kind], line.name)
    return keys


def _check_mode(path: Path, forbidden: int, action: str) -> None:
    """Raise ConfigurationError if a file has any ``forbidden`` mode bit. ``action`` says what those bits allow."""
    if not hasattr(os, "geteuid"):
        return  # Windows has access control lists instead, and reports every file as readable by all.
    try:
        status = path.stat()
    except OSError:
        return  # `read_key_file` reports a missing file.
    if status.st_mode & forbidden:
        remedy = "go-rwx" if action == "read" else "go-w"
        raise ConfigurationError(f"{path}: other users can {action} this file; run: chmod {remedy} {path}")


def check_private(path: Path) -> None:
    """Raise ConfigurationError if other users can read a secret key file.

    Group access is allowed if root owns the file, because container secrets are mounted that way.
    """
    belongs_to_root = False
    with contextlib.suppress(OSError):
        belongs_to_root = path.stat().st_uid == 0
    forbidden = stat.S_IRWXO | stat.S_IWGRP
    if not belongs_to_root:
        forbidden |= stat.S_IRWXG
    _check_mode(path, forbidden, action="read")


class Keys:
    """A CURVE key pair, loaded from a key file.

    Args:
        path: A file with exactly one secret key, as created by ``zmqraft keys new``.

    Attributes:
        path: The key file.
        public: The public key, as 64 hexadecimal digits.
        members: The public keys of the cluster members. A peer keeps this set up to date, and gives these keys the
            peer role.
        learners: The public keys of the learners, which are configured peers that are not members yet. These keys have
            the writer role.
        presumed_members: The public keys of the learners that may have become members in a membership change that this
            peer has missed. These keys have the peer role.

    Raises:
        ConfigurationError: The file is missing or malformed, or other users can read it.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = expand_path(path).absolute()
        check_private(self.path)
        secrets = [line.key for line in read_key_file(self.path) if line.kind == _SECRET]
        if len(secrets) != 1:
            raise ConfigurationError(f"{self.path}: must contain one secret key, not {len(secrets)}")
        self._secret = secrets[0]
        self.public = public_key_of(self._secret)
        self.members: frozenset[str] = frozenset()
        self.learners: frozenset[str] = frozenset()
        self.presumed_members: frozenset[str] = frozenset()

    def __repr__(self) -> str:
        return f"Keys({str(self.path)!r})"

    @property
    def authorized_path(self) -> Path:
        """The optional file of public keys that peers accept in addition to the members' keys."""
        return self.path.with_name(AUTHORIZED_NAME)

    def secure_server(self, socket: zmq.Socket[Any]) -> None:
        """Require CURVE and ZAP authentication on a socket. This affects only later binds."""
        socket.setsockopt(zmq.CURVE_SERVER, 1)
        socket.setsockopt(zmq.CURVE_SECRETKEY, bytes.fromhex(self._secret))
        # By default, libzmq accepts every client while no ZAP handler is running. Enforcing a domain makes libzmq
        # reject every client instead.
        socket.setsockopt(zmq.ZAP_DOMAIN, b"zmqraft")
        socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)

    def secure_client(self, socket: zmq.Socket[Any], key: str) -> None:
        """Encrypt the socket's next connection, and require the server to have the public key ``key``."""
        socket.setsockopt(zmq.CURVE_SERVERKEY, bytes.fromhex(key))
        socket.setsockopt(zmq.CURVE_PUBLICKEY, bytes.fromhex(self.public))
        socket.setsockopt(zmq.CURVE_SECRETKEY, bytes.fromhex(self._secret))


def connect(socket: zmq.Socket[Any], url: str, keys: Keys | None) -> None:
    """Connect a socket to a canonical URL, with encryption if ``keys`` is given.

    Raises:
        ConfigurationError: ``keys`` is given, but the URL has no public key.
    """
    address, key = split_key(url)
    # A URL with ``?key=none`` explicitly asks for a connection without encryption.
    if keys is not None and key != NO_KEY:
        check_has_key(url)
        keys.secure_client(socket, key)
    socket.connect(address)


def check_has_key(url: str) -> None:
    """Raise ConfigurationError if a canonical URL has no public key."""
    _, key = split_key(url)
    if not key:
        raise ConfigurationError(
            f"{url} needs the public key of its peer, because keys is set: write it as {url}?key=..., with "
            "the key that `zmqraft keys public` prints"
        )


def file_version(path: Path) -> tuple[int, ...] | None:
    """Return a value that changes when a file is modified, or None if the file is missing."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_mode


def new_secret_key() -> str:
    """Return a new secret key."""
    _, secret = zmq.curve_keypair()
    return z85.decode(secret).hex()


def public_key_of(secret: str) -> str:
    """Derive the public key from a secret key."""
    # libzmq takes and returns keys in its Z85 text encoding.
    secret_z85 = z85.encode(bytes.fromhex(secret))
    public_z85 = zmq.curve_public(secret_z85)
    return z85.decode(public_z85).hex()
