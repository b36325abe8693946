"""``zmqraft bootstrap``: starts a new cluster although some of its peers are missing."""

from __future__ import annotations

import click

from zmqraft.cli.doctor import look
from zmqraft.cli.findings import names
from zmqraft.cli.options import ClusterAddress, cluster_options
from zmqraft.cli.output import remark
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.errors import RequestError
from zmqraft.protocol import Protocols


@click.command()
@cluster_options
def bootstrap(address: ClusterAddress) -> None:
    """Start a new cluster without waiting for all peers.

    A cluster normally starts by itself once every listed peer has reported that it has no data. Use this only if you
    know that the missing peers have none either. A majority must be running. The others join when they start.

    The command is refused if any reachable peer has data. It takes effect once, and changes no setting.
    """
    cluster = look(address)
    if with_data := [peer.id for peer in cluster.peers if peer.answer.log and peer.answer.log.last_index]:
        raise RequestError(f"a cluster already exists, with data on {names(with_data)}; see zmqraft doctor")
    waiting = [peer for peer in cluster.up if peer.status.get("admission")]
    if not waiting:
        raise RequestError("no reachable peer is waiting for its first start; see zmqraft doctor")
    url, secret, keys, timeout = waiting[0].url, address.secret, address.keys, address.timeout
    with ZmqRaftPeerClient(url, secret=secret, keys=keys, timeout=timeout) as peer:
        is_accepted, reason = peer.request(Protocols.BOOTSTRAP)
    if not is_accepted:
        raise RequestError(reason)
    with ZmqRaftClient([url], secret=secret, keys=keys, timeout=timeout) as client:
        remark(f"the cluster has started, and {client.request_config().leader_id} leads")
