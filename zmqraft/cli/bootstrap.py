"""``zmqraft bootstrap``: start a new cluster while some of its peers are down."""

from __future__ import annotations

import click

from zmqraft.cli.options import ClusterAddress, cluster_options
from zmqraft.cli.output import notice
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.errors import RequestError
from zmqraft.protocol import Protocols
from zmqraft.server.monitor.findings import names


@click.command()
@cluster_options
def bootstrap(address: ClusterAddress) -> None:
    """Start a new cluster without waiting for all peers.

    A cluster normally starts automatically once every configured peer has reported an empty data directory. Use this
    only if you are sure that the missing peers have no data either. A quorum must be running; the other peers join when
    they start. A peer that lists only itself needs this if it waits because an unknown peer or key has called it.

    Fails if any reachable peer has data. Takes effect once, and changes no settings.
    """
    cluster = address.probe()
    with_data = [peer.id for peer in cluster.peers if peer.log and peer.log.last_index > 0]
    if with_data:
        raise RequestError(f"a cluster already exists, with data on {names(with_data)}; see zmqraft doctor")
    # The unadmitted peers are those that have started without data, and may not vote yet.
    if not cluster.unadmitted:
        raise RequestError("no reachable peer is waiting to be bootstrapped; see zmqraft doctor")
    url = cluster.unadmitted[0].url
    with ZmqRaftPeerClient(url, timeout=address.timeout, **address.credentials) as peer:
        is_accepted, reason = peer.request(Protocols.BOOTSTRAP)
    if not is_accepted:
        raise RequestError(reason)
    with ZmqRaftClient([url], timeout=address.timeout, **address.credentials) as client:
        notice(f"the cluster has started; the leader is {client.request_config().leader_id}")
