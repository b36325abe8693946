"""``zmqraft snapshot``: make a running peer replace its log with a snapshot of its state."""

from __future__ import annotations

import time

import click

from zmqraft.cli.options import ClusterAddress, cluster_options
from zmqraft.cli.output import confirm, format_size, notice
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.client.io.base import check_member
from zmqraft.errors import NotSupportedError, RequestError, RequestTimeoutError
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.server.monitor.probe import Cluster
from zmqraft.utils import PeerResponse

#: Seconds between two requests for the outcome.
_POLL_INTERVAL = 0.1


@click.command()
@click.argument("member_id")
@click.option(
    "--allow-lag",
    is_flag=True,
    help="Do not wait for a leader, or for the member to catch up. Unsafe before a rollback.",
)
@click.option("-y", "--yes", is_flag=True, help="Do not ask before dropping the entries that keepBytes retains.")
@cluster_options
def snapshot(address: ClusterAddress, member_id: str, allow_lag: bool, yes: bool) -> None:
    """Force a snapshot on one running member or read replica.

    First waits until the member has applied all entries that were committed before this command.
    The member saves its loaded state, and discards its log up to the last applied entry, including retained history.
    Its previous snapshot is replaced even if no entry was applied since. Waits until the snapshot is on disk.

    If data.compact.keepBytes is a number, says what subscribers will lose, and asks for confirmation. A plain log with
    data.compact.discard has no state to save, so this command deletes all of its entries.

    Needs a leader, unless --allow-lag is given. Requires the admin role. Fails if any member might be running
    zmq-raft, or if the state machine lacks snapshot() or restore().
    """
    member = _find_peer(address.probe_with_spares(awaited_ids=[member_id]), member_id)
    _confirm_loss(member, yes)
    commit_index = 0 if allow_lag else _read_commit_index(address)
    attempt = new_request_id()
    with ZmqRaftPeerClient(member.url, timeout=address.timeout, **address.credentials) as peer:
        if not allow_lag:
            _wait_until_applied(peer, member_id, commit_index, address.timeout)
        while True:
            index, reason = peer.request(Protocols.FORCE_SNAPSHOT, attempt)
            if reason:
                raise RequestError(f"{member_id} cannot take a snapshot: {reason}")
            if index is not None:
                break
            time.sleep(_POLL_INTERVAL)
    if index < commit_index:
        # The member has restarted since the wait, and has taken the snapshot while it replayed its log.
        raise RequestError(
            f"the snapshot of {member_id} ends at entry {index}, but {commit_index} is committed; check why "
            f"{member_id} has restarted, and run this command again"
        )
    if member.report.discard:
        notice(f"{member_id} has discarded its log up to entry {index}")
    else:
        notice(f"{member_id} has replaced its log up to entry {index} with a snapshot")


def _find_peer(cluster: Cluster, member_id: str) -> PeerResponse:
    """Return the response of a member or read replica, or raise if it cannot take a snapshot."""
    if cluster.reachable and member_id not in cluster.spare_ids:
        check_member(member_id, cluster.members)
    member = cluster.zmqraft_copies.get(member_id)
    if member is None and any(peer.id == member_id for peer in cluster.reachable):
        raise NotSupportedError(f"nothing was changed: {member_id} runs zmq-raft; upgrade all members to zmqraft first")
    if member_id in cluster.foreign_ids:
        raise RequestError(f"nothing was changed: {member_id} belongs to another cluster; see zmqraft doctor")
    if member is None:
        raise RequestError(f"{member_id} does not respond; see zmqraft doctor")
    return member


def _confirm_loss(member: PeerResponse, yes: bool) -> None:
    """If the member has promised entries to subscribers, say what they will lose, and raise unless confirmed."""
    status = member.report
    if status.keep_bytes is None:
        return
    loss = (
        f"{member.id} will drop all entries from {status.first_index} on ({format_size(status.log_size)}), despite "
        f"data.compact.keepBytes. Whenever {member.id} leads, a subscriber that has not read them gets an error"
    )
    if status.discard:
        notice(f"{loss}. This is a plain log, so NO snapshot saves their data")
    else:
        notice(f"{loss}, unless it accepts snapshots")
    if not (yes or confirm("Drop these entries?")):
        raise RequestError("not confirmed; nothing was changed. Use --yes to skip the prompt")


def _read_commit_index(address: ClusterAddress) -> int:
    """Return a commit index that a quorum has confirmed. That of a restarted or isolated peer may be too low."""
    with ZmqRaftClient(address.urls, **address.client_options) as client:
        try:
            return client.read_index(timeout=address.timeout)
        except RequestTimeoutError:
            raise RequestError(
                "nothing was changed: no leader has confirmed which entries are committed; see zmqraft doctor, or "
                "pass --allow-lag unless you are preparing a rollback"
            ) from None


def _wait_until_applied(peer: ZmqRaftPeerClient, member_id: str, commit_index: int, timeout: float) -> None:
    deadline = time.monotonic() + timeout
    while (last_applied := peer.request_log_info().last_applied) < commit_index:
        if time.monotonic() >= deadline:
            raise RequestError(
                f"nothing was changed: {member_id} has applied up to entry {last_applied}, but {commit_index} is "
                "committed; retry with a longer --timeout, or pass --allow-lag unless you are preparing a rollback"
            )
        time.sleep(_POLL_INTERVAL)
