"""``zmqraft data``: inspect and repair the data directory of a peer."""

from __future__ import annotations

import click

from zmqraft.cli.data.dump import dump
from zmqraft.cli.data.files import inspect, verify
from zmqraft.cli.data.offline import compact, move, recover
from zmqraft.cli.options import OrderedGroup


@click.group(cls=OrderedGroup, commands=[inspect, dump, verify, compact, move, recover])
def data() -> None:
    """Inspect and repair the data directory of a peer.

    inspect, dump and verify are read-only, and safe while the peer is running. The other commands require a stopped
    peer.
    """
