"""``zmqraft init``: create the configuration and keys of a new cluster."""

from __future__ import annotations

import json
import string
from pathlib import Path

import click

from zmqraft.cli.keys import create_file, create_key
from zmqraft.cli.options import INIT_FILE_NAME
from zmqraft.cli.output import notice
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.keys import AUTHORIZED_NAME
from zmqraft.protocol.url import parse_url, with_key
from zmqraft.server.config.settings import CLIENT_KEY

_TEMPLATE = """\
raft:
  # Each URL ends with the public key of the peer.
  peers:
{peers}
  # Each peer stores its data in a subdirectory named after its ID.
  data: {{path: {data}, appendIdToPath: true}}
  # Each peer reads its secret key from keys/ID. Commands use keys/admin, or else the key of a local peer.
  keys: keys
"""


@click.command()
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument("addresses", metavar="HOST:PORT...", nargs=-1, required=True)
@click.option(
    "--data-dir",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Where the peers store their data.  [default: DIRECTORY/data]",
)
def init(directory: Path, addresses: tuple[str, ...], data_dir: Path | None) -> None:
    """Create the configuration and keys of a new cluster.

    Writes DIRECTORY/cluster.yaml, a key for each peer, and an admin key. The peers are named a, b, c and so on, in the
    order of their addresses. All connections are encrypted.

    Example: zmqraft init cluster 10.0.0.1:8047 10.0.0.2:8047 10.0.0.3:8047
    """
    urls = [parse_url(address) for address in addresses]
    for url in urls:
        if urls.count(url) > 1:
            raise ConfigurationError(f"{url} is listed twice; each peer needs its own address")
    directory.mkdir(parents=True, exist_ok=True)
    config, keys = directory / INIT_FILE_NAME, directory / "keys"
    if config.exists():
        raise ConfigurationError(f"{config} already exists; choose another directory")
    peers = []
    for position, url in enumerate(urls):
        name = string.ascii_lowercase[position : position + 1] or f"p{position + 1}"
        # A JSON string is valid YAML.
        peers.append(f"    - {{id: {name}, url: {json.dumps(with_key(url, create_key(keys / name, 'peer')))}}}")
    create_key(keys / CLIENT_KEY, CLIENT_KEY)
    data = json.dumps(str((data_dir or directory / "data").resolve()))
    create_file(config, _TEMPLATE.format(peers="\n".join(peers), data=data), 0o644)
    notice(
        f"created {config} and {keys}.\n"
        f"Each host needs {config}, {keys / AUTHORIZED_NAME} and the key of its peer, such as {keys / 'a'}.\n"
        f"Start each peer with its ID: zmqraft run -c {config} a"
    )
