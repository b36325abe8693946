"""``zmqraft keys``: manage the keys for encryption and access control."""

from __future__ import annotations

import os
from pathlib import Path

import click

from zmqraft._user_files import read_text
from zmqraft.cli.options import UserPath
from zmqraft.cli.output import Output, notice
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.keys import AUTHORIZED_NAME, KeyRole, Keys, new_secret_key, public_key_of, read_authorized_keys
from zmqraft.storage.fs.file_system import inherit_owner, open_guarded

_ROLES = [role.name.lower() for role in KeyRole]
_REPLICA_ROLES = ["reader", "writer"]
_AUTHORIZED_HEADER = """\
# Authorized client keys, one per line: role (reader, writer or admin), public key, name.
# Peers reload this file when it changes. Keep it identical on all of them.
"""


@click.group()
def keys() -> None:
    """Manage keys for encryption and access control.

    Each peer and each client has its own key. A peer's public key is part of its URL. A client key has a role: a reader
    can read the log and the state, a writer can also write, and an admin can also change the members.
    """


@keys.command()
@click.argument("path", type=UserPath(path_type=Path))
@click.option("--role", type=click.Choice(_ROLES), default="writer", show_default=True, help="Role of the key.")
def new(path: Path, role: str) -> None:
    """Create a key file.

    The public key of a client is added to authorized_keys in the same directory. Copy that file to all peers, which
    reload it automatically, and the key file to the client.
    """
    public = create_key(path, role)
    if role == "peer":
        notice(f"created {path}; keep it secret. The address of its peer is HOST:PORT?key={public}")
    else:
        notice(f"created {path}; keep it secret. Copy {path.with_name(AUTHORIZED_NAME)} to all peers.")


@keys.command()
@click.argument("path", type=UserPath(path_type=Path))
@click.option("--role", type=click.Choice(_REPLICA_ROLES), default="reader", show_default=True, help="Role of the key.")
def authorize(path: Path, role: str) -> None:
    """Let a spare run as a read replica.

    Adds the public key of the spare's key file to authorized_keys in the same directory. Copy that file to all peers,
    which reload it automatically. A replica needs the role writer to forward writes, or to take locks.

    Example: zmqraft keys authorize cluster/keys/d
    """
    public = Keys(path).public
    _check_authorizable(path)
    authorized = path.with_name(AUTHORIZED_NAME)
    # Peers refuse a file that lists a key twice.
    if (old_role := authorized_role(authorized, public)) is not None:
        raise ConfigurationError(
            f"{authorized} already lists the key of {path.name} with the role {old_role}; to change that, edit its line"
        )
    _append_authorized(path, public, role)
    notice(f"authorized {path.name} with the role {role}. Copy {authorized} to all peers.")


@keys.command()
@click.argument("path", type=UserPath(path_type=Path))
def public(path: Path) -> None:
    """Print the public key of a key file."""
    Output().line(Keys(path).public)


def create_key(path: Path, role: str) -> str:
    """Create a key file and return its public key. Client keys are also added to ``authorized_keys``."""
    if role != "peer":
        _check_authorizable(path)
    create_directory(path.parent, 0o700)
    secret = new_secret_key()
    public = public_key_of(secret)
    create_file(path, f"# A key with the role {role}. Keep this file secret.\nsecret {secret}\n", 0o600)
    inherit_owner(str(path))
    if role != "peer":
        _append_authorized(path, public, role)
    return public


def authorized_role(authorized: Path, public: str) -> str | None:
    """Return the role of a public key in an ``authorized_keys`` file, or None if the file is missing or lacks the key.

    Raises:
        ConfigurationError: The file is unusable.
    """
    roles = read_authorized_keys(authorized) if authorized.exists() else {}
    if public not in roles:
        return None
    role, _ = roles[public]
    return role.name.lower()


def _check_authorizable(path: Path) -> None:
    """Raise ConfigurationError if the key file at ``path`` could not be added to ``authorized_keys``."""
    if "#" in path.name:
        raise ConfigurationError(f"{AUTHORIZED_NAME} would cut the name {path.name!r} at the #; choose another name")
    authorized = path.with_name(AUTHORIZED_NAME)
    if authorized.exists():
        read_text(authorized)


def _append_authorized(path: Path, public: str, role: str) -> None:
    """Add the public key of the key file at ``path`` to ``authorized_keys``."""
    authorized = path.with_name(AUTHORIZED_NAME)
    if not authorized.exists():
        create_file(authorized, _AUTHORIZED_HEADER, 0o644)
        inherit_owner(str(authorized))
    with open(authorized, "a", encoding="utf-8", opener=open_guarded) as file:
        # Start on a new line, because some editors omit the final newline.
        if not read_text(authorized).endswith("\n"):
            file.write("\n")
        file.write(f"{role} {public} {path.name}\n")


def create_directory(path: Path, mode: int) -> None:
    """Create a directory and its parents, unless it exists. The umask is ignored."""
    if not path.is_dir():
        create_directory(path.parent, 0o755)
        # A strict umask could lock out a peer that runs as another user.
        umask = os.umask(0)
        try:
            path.mkdir(mode, exist_ok=True)
        finally:
            os.umask(umask)
        inherit_owner(str(path))


def create_file(path: Path, content: str, mode: int) -> None:
    """Create a file that is never more accessible than ``mode``. Raises ConfigurationError if it exists."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    except FileExistsError:
        raise ConfigurationError(f"{path} already exists; choose another name") from None
    with open(descriptor, "w", encoding="utf-8") as file:
        if hasattr(os, "fchmod"):  # missing on Windows
            # The umask may have removed permissions from ``mode``.
            os.fchmod(descriptor, mode)
        file.write(content)
