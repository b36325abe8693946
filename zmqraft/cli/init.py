"""``zmqraft init``: create the configuration and keys of a new cluster."""

from __future__ import annotations

import json
import re
import string
from pathlib import Path

import click

from zmqraft.cli.keys import create_directory, create_file, create_key
from zmqraft.cli.options import INIT_FILE_NAME, UserPath
from zmqraft.cli.output import notice
from zmqraft.config.client_settings import CLIENT_KEY
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.keys import AUTHORIZED_NAME
from zmqraft.protocol.url import host_and_port, parse_url, with_key

_TEMPLATE = """\
raft:
  # Each URL ends with the public key of the peer.
  peers:
{peers}
{spares}\
  # Each peer stores its data in a subdirectory named after its ID.
  data: {{path: {data}, appendIdToPath: true}}
  # Each peer reads its secret key from keys/ID. Commands use keys/admin, or else the key of a local peer.
  keys: keys
"""
_SPARES = """\
  # These peers join when you run: zmqraft member add ID
  # Until then, each can run as a read replica, after: zmqraft keys authorize keys/ID
  spares:
{}
"""
#: The valid IDs. They are restricted because an ID is also the name of a key file and of a data directory.
_ID = re.compile(r"\w[\w.-]*")
_PORT = click.IntRange(1, 65535)


@click.command()
@click.argument("directory", type=UserPath(path_type=Path))
@click.argument("addresses", metavar="[ID=]HOST:PORT...", nargs=-1, required=True)
@click.option(
    "--spare",
    "spares",
    multiple=True,
    metavar="[ID=]HOST:PORT",
    help="A read replica, or a peer to add later. Can be repeated.",
)
@click.option(
    "--data-dir",
    type=UserPath(path_type=Path),
    metavar="DIR",
    help="Where the peers store their data.  [default: DIRECTORY/data]",
)
@click.option("--pub", type=_PORT, metavar="PORT", help="The first peer's port for publishing the log to subscribers.")
@click.option(
    "--www",
    type=_PORT,
    metavar="PORT",
    help="The first peer's port for health checks, metrics and the dashboard, which have no authentication.",
)
def init(
    directory: Path,
    addresses: tuple[str, ...],
    spares: tuple[str, ...],
    data_dir: Path | None,
    pub: int | None,
    www: int | None,
) -> None:
    """Create the configuration and keys of a new cluster.

    Writes DIRECTORY/cluster.yaml, a key for each peer, and an admin key. By default, the peers are named a, b, c and
    so on, in the order of their addresses. All connections are encrypted.

    For --pub and --www, the other peers keep the same distance from their own port: with the addresses :8047 and
    :8147, --www 8050 gives 8050 and 8150.

    Example: zmqraft init cluster 10.0.0.1:8047 10.0.0.2:8047 10.0.0.3:8047 --www 8050
    """
    peers = [_parse_peer(position, text) for position, text in enumerate(addresses + spares)]
    ids = [name for name, _ in peers]
    urls = [url for _, url in peers]
    pub_urls = _moved(urls, pub)
    www_urls = _moved(urls, www)
    all_urls = [*urls, *pub_urls.values(), *www_urls.values()]
    for values, kind in ((ids, "ID"), (urls, "address"), (all_urls, "ports, also for --pub and --www")):
        for value in values:
            if values.count(value) > 1:
                raise ConfigurationError(f"{value} is listed twice; each peer needs its own {kind}")
    create_directory(directory, 0o755)
    config = directory / INIT_FILE_NAME
    keys = directory / "keys"
    if config.exists():
        raise ConfigurationError(f"{config} already exists; choose another directory")
    lines = []
    for name, url in peers:
        public_key = create_key(keys / name, role="peer")
        fields = {"id": name, "url": with_key(url, public_key)}
        if pub_urls:
            fields["pub"] = pub_urls[url]
        if www_urls:
            fields["www"] = www_urls[url].replace("tcp://", "http://")
        # A JSON string is valid YAML.
        text = ", ".join(f"{field}: {json.dumps(value)}" for field, value in fields.items())
        lines.append(f"    - {{{text}}}")
    listed = "\n".join(lines[: len(addresses)])
    spare_section = ""
    if spares:
        spare_section = _SPARES.format("\n".join(lines[len(addresses) :]))
    # The key file "admin" is named after its role.
    create_key(keys / CLIENT_KEY, role=CLIENT_KEY)
    data_path = data_dir or directory / "data"
    data = json.dumps(str(data_path.resolve()))
    create_file(config, _TEMPLATE.format(peers=listed, spares=spare_section, data=data), 0o644)
    first = ids[0]
    notice(
        f"created {config} and {keys}.\n"
        f"Each host needs {config}, {keys / AUTHORIZED_NAME} and the key of its peer, such as {keys / first}.\n"
        # The plain log comes last, because a peer with objects refuses to start on one that was created by mistake.
        f"Start each peer with its ID. In an application: Peer.from_config({str(config)!r}, objects, id={first!r})\n"
        f"Or standalone: zmqraft run -c {config} --object MODULE:CLASS {first}\n"
        "For a state machine, use ZmqRaft.from_config or --state-machine.\n"
        f"For a plain log: zmqraft run -c {config} {first}"
    )
    for spare_id in ids[len(addresses) :]:
        notice(f"To run {spare_id} as a read replica, first run: zmqraft keys authorize {keys / spare_id}")


def _moved(urls: list[str], first_port: int | None) -> dict[str, str]:
    """Map each URL to one whose port is moved by the same distance, so that the first has ``first_port``."""
    if first_port is None:
        return {}
    _, old_first_port = host_and_port(urls[0])
    moved = {}
    for url in urls:
        prefix, _, port = url.rpartition(":")
        moved[url] = parse_url(f"{prefix}:{int(port) + first_port - old_first_port}")
    return moved


def _parse_peer(position: int, text: str) -> tuple[str, str]:
    """Return the ID and the URL of ``[ID=]HOST:PORT``. The default ID is a to z by position, and then p27, p28, ..."""
    name, separator, address = text.partition("=")
    if not separator:
        if position < len(string.ascii_lowercase):
            return string.ascii_lowercase[position], parse_url(text)
        return f"p{position + 1}", parse_url(text)
    if not _ID.fullmatch(name) or name in (CLIENT_KEY, AUTHORIZED_NAME):
        raise ConfigurationError(
            f"invalid ID {name!r}: use letters, digits, '_', '-' and '.', and not {CLIENT_KEY} or {AUTHORIZED_NAME}"
        )
    return name, parse_url(address)
