"""``zmqraft keys`` and ``zmqraft init``: create keys, and the configuration of a new cluster that uses them."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path

import click

from zmqraft.cli.output import Output, remark
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.keys import (
    AUTHORIZED_NAME,
    KeyRole,
    Keys,
    new_secret_key,
    public_key_of,
)
from zmqraft.protocol.url import parse_url, with_key
from zmqraft.server.config.settings import CLIENT_KEY

_ROLES = [role.name.lower() for role in KeyRole]
_PEER = "peer"
_AUTHORIZED_HEAD = """\
# The public keys of the programs that may use the cluster, one a line: role, key, name. The roles are reader, writer
# and admin. Peers read this file again when it changes. Keep it the same on all of them.
"""


@click.group()
def keys() -> None:
    """Create the keys that encrypt connections and say who may do what.

    Each program gets a key of its own. That of a peer is part of its address. Other keys have a role: a reader reads
    the log and the state, a writer also changes it, and an admin also changes the members of the cluster.
    """


@keys.command()
@click.argument("path", type=click.Path(path_type=Path))
@click.option("--role", type=click.Choice(_ROLES), default="writer", show_default=True, help="What the owner may do.")
def new(path: Path, role: str) -> None:
    """Create the key file PATH.

    Unless it is for a peer, its public key is added to the authorized_keys beside it. Copy that file to all peers,
    which read it at once, and the key file to the program that will use it.
    """
    public = create_key(path, role)
    if role == _PEER:
        remark(f"{path} is secret and for one peer, whose address is HOST:PORT?key={public}")
    else:
        remark(f"{path} is secret and for one program. Copy {path.with_name(AUTHORIZED_NAME)} to all peers.")


@keys.command()
@click.argument("path", type=click.Path(path_type=Path))
def public(path: Path) -> None:
    """Print the public key that belongs to the key file PATH."""
    Output().line(Keys(path).public)


def create_key(path: Path, role: str) -> str:
    """Create a key file, authorize its public key unless it is for a peer, and return that key.

    Raises ConfigurationError or OSError.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    secret = new_secret_key()
    public = public_key_of(secret)
    _create(path, f"# A key with the role {role}. Keep this file secret.\nsecret {secret}\n", 0o600)
    if role != _PEER:
        authorized = path.with_name(AUTHORIZED_NAME)
        if not authorized.exists():
            _create(authorized, _AUTHORIZED_HEAD, 0o644)
        with authorized.open("a+", encoding="utf-8") as file:
            file.seek(0)
            # Some editors leave out the newline at the end.
            file.write("" if file.read().endswith("\n") else "\n")
            file.write(f"{role} {public} {path.name}\n")
    return public


def _create(path: Path, content: str, mode: int) -> None:
    """Create a file, which has the right mode from the start. Raises ConfigurationError if it exists."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    except FileExistsError:
        raise ConfigurationError(f"{path} already exists; choose another name") from None
    with open(descriptor, "w", encoding="utf-8") as file:
        if hasattr(os, "fchmod"):  # Windows has no such modes.
            os.fchmod(descriptor, mode)
        file.write(content)


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument("addresses", metavar="HOST:PORT...", nargs=-1, required=True)
def init(directory: Path, addresses: tuple[str, ...]) -> None:
    """Write the configuration of a new cluster to DIRECTORY: cluster.yaml, and keys for its peers and for you.

    The peers are called a, b, c and so on, in the order of their addresses. All connections are encrypted.
    """
    urls = [parse_url(address) for address in addresses]
    directory.mkdir(parents=True, exist_ok=True)
    config, keys = directory / "cluster.yaml", directory / "keys"
    if config.exists():
        raise ConfigurationError(f"{config} already exists; choose another directory")
    peers = []
    for name, url in zip(_names(), urls, strict=False):
        # A string in JSON is also one in YAML.
        peers.append(f"    - {{id: {name}, url: {json.dumps(with_key(url, create_key(keys / name, _PEER)))}}}")
    create_key(keys / CLIENT_KEY, CLIENT_KEY)
    data = json.dumps(str(directory.resolve() / "data"))
    _create(config, _CONFIGURATION.format(peers="\n".join(peers), data=data), 0o644)
    remark(
        f"Copy {config}, {keys / AUTHORIZED_NAME} and {keys / 'a'} to the machine of peer a, and so on. Then start the "
        f"peers: zmqraft run -c {config} a"
    )


_CONFIGURATION = """\
raft:
  # The address of each peer ends with its public key.
  peers:
{peers}
  # Each peer keeps its data in a subdirectory.
  data: {{path: {data}, appendIdToPath: true}}
  # Each peer has the secret key in the file with its name. Commands use keys/admin, or the key of a local peer.
  keys: keys
"""


def _names() -> Iterator[str]:
    """Yield a to z, and then p27, p28 and so on."""
    yield from map(chr, range(ord("a"), ord("z") + 1))
    number = 27
    while True:
        yield f"p{number}"
        number += 1
