"""``zmqraft scrub``: make running peers verify their files."""

from __future__ import annotations

import time

import click

from zmqraft.cli.options import ClusterAddress, cluster_options
from zmqraft.cli.output import Output, notice
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.client.io.base import check_member
from zmqraft.errors import RequestError
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.protocol.status import read_status
from zmqraft.server.monitor.checks import damage_finding
from zmqraft.server.monitor.findings import Finding
from zmqraft.server.monitor.probe import Cluster

#: Seconds between two requests for the outcome. The interval backs off slowly, so a short scrub is reported at once.
_POLL_INTERVAL_MIN = 0.005
_POLL_INTERVAL_MAX = 0.1


@click.command()
@click.argument("member_ids", nargs=-1)
@cluster_options
def scrub(address: ClusterAddress, member_ids: tuple[str, ...]) -> int:
    """Verify the files of running members and read replicas.

    The peers, by default all, reread their snapshots and committed entries at full speed, one peer at a time.
    Damage is reported with its remedy. Needs no leader. Requires the admin role.

    Exits with 1 if a peer has damage or cannot be scrubbed. A spare need not be running, unless you name it.
    """
    cluster = address.probe_with_spares(awaited_ids=member_ids)
    if not cluster.reachable and not cluster.read_replicas:
        raise RequestError("no peer responded; see zmqraft doctor")
    for member_id in member_ids:
        if member_id not in cluster.spare_ids:
            check_member(member_id, cluster.members)
    if not member_ids:
        member_ids = (*cluster.members, *sorted(cluster.spare_ids & cluster.zmqraft_copies.keys()))
        if sentence := cluster.describe_silent_spares():
            notice(sentence)
        for spare_id in sorted(cluster.spare_ids & cluster.foreign_ids):
            notice(f"{spare_id} was not scrubbed, because it has the data of another cluster; see zmqraft doctor")
    output = Output()
    exit_status = 0
    for member_id in member_ids:
        try:
            finding = _scrub_member(address, cluster, member_id)
        except RequestError as error:
            notice(f"{member_id} was not scrubbed: {error}")
            exit_status = 1
            continue
        if finding is None:
            output.line(f"{member_id} has no damage.")
        else:
            output.line(f"{finding.message}\n  {finding.remedy}")
            exit_status = 1
        output.flush()
    return exit_status


def _scrub_member(address: ClusterAddress, cluster: Cluster, member_id: str) -> Finding | None:
    member = cluster.zmqraft_copies.get(member_id)
    if member is None:
        raise RequestError("it does not respond, or runs zmq-raft; see zmqraft doctor")
    attempt = new_request_id()
    interval = _POLL_INTERVAL_MIN
    with ZmqRaftPeerClient(member.url, timeout=address.timeout, **address.credentials) as peer:
        while True:
            has_ended, reason = peer.request(Protocols.SCRUB, attempt)
            if reason:
                raise RequestError(reason)
            if has_ended:
                return damage_finding(cluster, member_id, read_status(*peer.request(Protocols.PEER_STATUS)))
            time.sleep(interval)
            interval = min(1.05 * interval, _POLL_INTERVAL_MAX)
