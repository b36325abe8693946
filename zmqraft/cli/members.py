"""``zmqraft info`` and ``zmqraft config``: show the state of each peer, and show or change the members of a cluster."""

from __future__ import annotations

import dataclasses
import json
import socket
import time
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import click

from zmqraft.cli.options import ClusterAddress, cluster_options, json_option
from zmqraft.cli.output import Output, remark
from zmqraft.cli.peer_lists import MemberChange, Peers, member_change
from zmqraft.client import ClusterInfo, LogInfo, ZmqRaftClient
from zmqraft.client.session.requests import IdleTimeout
from zmqraft.errors import ConfigurationError, RequestError, RequestTimeoutError
from zmqraft.protocol.url import split_key
from zmqraft.server.config.settings import PeerAddress
from zmqraft.server.config.validation import camel_case
from zmqraft.utils import NO_RESPONSE, PeerResponse, query_peers

_POLL_S = 0.05
#: A new member may be this many entries behind. It catches up on them in a moment.
_BEHIND_MAX = 10_000
#: The timeout of the first question to the members, in seconds. Peers that do not answer in time are asked again if
#: their answer matters.
_PATIENCE_S = IdleTimeout(1.0)
_PEERS_HELP = "tcp://host:port or tcp://host:port/id, separated by commas. A key follows as ?key=KEY"


# --- info -----------------------------------------------------------------------------------------------------------


@click.command()
@cluster_options
@json_option("each peer")
def info(cluster: ClusterAddress, as_json: bool) -> int:
    """Show the role and the log indexes of every peer, why its log cannot be compacted, and the consumers.

    The exit status is 1 if a peer does not answer.
    """
    answers = _ask_present(cluster.urls, cluster)
    ids = _ids(answers.values())
    members = tuple((peer_id, url) for url, peer_id in ids.items())
    answers.update(_ask_present([url for url in ids if url not in answers], cluster))
    # The file may still list peers that were removed and stopped.
    gone = {peer.url for peer in cluster.listed} - set(ids) if ids else set()
    answers = {url: answer for url, answer in answers.items() if answer.log is not None or url not in gone}
    # While a cluster gets keys, its members have other urls besides those that the cluster knows.
    ids = {peer.url: peer.id for peer in cluster.listed} | ids
    # After a move, the old address of a peer counts only until the new one answers.
    found = {ids.get(url, url): url for url in sorted(answers, key=lambda url: answers[url].log is not None)}
    answers = {url: answers[url] for url in found.values()}
    peers = sorted((ids.get(url, "?"), url) for url in answers)
    output = Output()
    if as_json:
        for peer_id, url in peers:
            output.json({"id": peer_id, "url": url, **_record(answers[url])})
    else:
        columns = ("id", "url", "state", "term", "first", "applied", "commit", "last", "snapshot")
        rows = [(peer_id, split_key(url)[0], *_cells(answers[url])) for peer_id, url in peers]
        output.table(columns, rows, columns.index("term"))
        for peer_id, url in peers:
            if (log := answers[url].log) is not None and log.waits_for:
                remark(f"{peer_id} cannot compact its log yet: {log.waits_for}")
        for log in [answer.log for answer in answers.values() if answer.log is not None and answer.log.is_leader]:
            for name, index in log.consumers.items():
                remark(f"the consumer {name} has read up to entry {index}, {log.last_applied - index} entries behind")
        problems = {peer_id: answers[url].error for peer_id, url in peers}
        if members and (reason := _lost_quorum("nothing can be changed, too few members answer", members, problems)):
            remark(reason)
    return 0 if all(answer.log for answer in answers.values()) else 1


def _ask_present(urls: Sequence[str], cluster: ClusterAddress) -> dict[str, PeerResponse]:
    """Return the answers of peers, without waiting for those that are down."""

    def listens(url: str) -> bool:
        host, _, port = split_key(url)[0].removeprefix("tcp://").rpartition(":")
        try:
            # The kernel accepts the connection, however busy the peer is.
            socket.create_connection((host.strip("[]"), int(port)), 2 * _PATIENCE_S).close()
        except OSError:
            return False
        return True

    with ThreadPoolExecutor(len(urls) or 1) as executor:
        present = [url for url, is_there in zip(urls, executor.map(listens, urls), strict=True) if is_there]
    answers = query_peers(present, cluster.secret, cluster.timeout, keys=cluster.keys)
    return {url: answers.get(url, PeerResponse(error=NO_RESPONSE)) for url in urls}


def _ids(answers: Iterable[PeerResponse]) -> dict[str, str]:
    """Map urls to peer ids. If the peers disagree, the leader wins, then the peer with the highest term."""
    known = [
        (answer.log.is_leader, answer.log.term, answer.config.peers)
        for answer in answers
        if answer.log and answer.config
    ]
    return {url: peer_id for _, _, peers in sorted(known) for peer_id, url in peers}


def _cells(answer: PeerResponse) -> tuple[str, ...]:
    log = answer.log
    if log is None:
        return (answer.error,)
    numbers = (log.term, log.first_index, log.last_applied, log.commit_index, log.last_index, log.snapshot_size)
    return ("leader" if log.is_leader else "follower", *map(str, numbers))


def _record(answer: PeerResponse) -> dict[str, Any]:
    if answer.log is None or answer.config is None:
        return {"error": answer.error}
    values = {camel_case(name): value for name, value in dataclasses.asdict(answer.log).items()}
    return {**values, "peers": answer.config.peers}


# --- config ---------------------------------------------------------------------------------------------------------


@click.command()
@cluster_options
@click.option(
    "-a",
    "--add",
    multiple=True,
    metavar="PEERS",
    help=f"Add members: {_PEERS_HELP}.",
)
@click.option(
    "-d", "--delete", multiple=True, metavar="PEERS", help="Remove members: ids or urls, separated by commas."
)
@click.option(
    "-r", "--replace", multiple=True, metavar="PEERS", help="Replace all members with these, written as for --add."
)
@click.option(
    "--addresses",
    "takes_addresses",
    is_flag=True,
    help="Tell the cluster the new urls and keys of its members in the configuration file.",
)
@click.option("-n", "--dry-run", is_flag=True, help="Check and show the change without making it.")
@click.option("--force", is_flag=True, help="Make the change even if too few members are available.")
@json_option("the members")
@click.argument("hosts", metavar="[HOST[:PORT]]...", nargs=-1)
def config(
    cluster: ClusterAddress,
    add: tuple[str, ...],
    delete: tuple[str, ...],
    replace: tuple[str, ...],
    takes_addresses: bool,
    dry_run: bool,
    force: bool,
    as_json: bool,
) -> None:
    """Show or change the members of the cluster.

    HOST is the address of a peer, like --url. To add a peer, start it first, with the current members as its peers. It
    prints its url. --add and --delete leave all other members as they are. A change that would leave the cluster
    without a running majority is refused, unless --force is given. The command ends when the change is complete and one
    of the new members leads. The exit status is 0 if the change was made.
    """
    if bool(add or delete) + bool(replace) + takes_addresses > 1:
        raise click.UsageError("--replace and --addresses cannot be combined with other changes")
    if takes_addresses and not cluster.listed:
        raise click.UsageError("--addresses needs a configuration file (-c)")
    shows_only = not (add or delete or replace or takes_addresses)
    if shows_only and (dry_run or force):
        raise click.UsageError("--dry-run and --force need --add, --delete, --replace or --addresses")
    with ZmqRaftClient(cluster.urls, secret=cluster.secret, keys=cluster.keys, timeout=cluster.timeout) as client:
        current = client.request_config()
        if shows_only:
            _show(as_json, current)
            _compare_file(cluster, current.peers)
            return
        addresses = cluster.listed_urls if takes_addresses else None
        change = member_change(current.peers, add=add, delete=delete, replace=replace, addresses=addresses)
        change = _with_own_ids(change, cluster)
        if dry_run or not force:
            states = _member_states(change, client.request_log_info(), cluster)
            reason = reason_against(change, states)
            if reason and not force:
                raise RequestError(f"nothing was changed: {reason}; check the peers with zmqraft info, or use --force")
            if dry_run:
                _show_plan(as_json, current.leader_id, change, states)
                return
        index = _make_change(client, change, cluster)
    # A member with a new key can be reached only after its restart.
    moved = ClusterInfo(False, current.leader_id, change.after) if change.moved else None
    _show(as_json, moved or _new_cluster(change.after, index, cluster), **_record_of(change), index=index)
    remark(f"{change.describe()} (log index {index})")
    _compare_file(cluster, change.after)


def _with_own_ids(change: MemberChange, cluster: ClusterAddress) -> MemberChange:
    """Return the change with the real ids of new members. The operator may have given only their urls.

    Under a wrong id, a member would get all entries, but never vote. Raises ConfigurationError if an id is wrong, or if
    a peer that was named without one does not answer.
    """
    unnamed = [url for peer_id, url in change.added if peer_id == split_key(url)[0]]
    timeout = cluster.timeout if unnamed else min(_PATIENCE_S, cluster.timeout)
    urls = [url for _, url in change.added]
    answers = query_peers(urls, cluster.secret, timeout, keys=cluster.keys, with_status=True)
    ids = {}
    for peer_id, url in change.added:
        place = split_key(url)[0]
        # A peer of zmq-raft has no status. Its url is its id unless it has another one.
        ids[url] = (answers[url].status or {"id": peer_id})["id"]
        if url in unnamed and answers[url].config is None:
            raise ConfigurationError(f"{place}: {answers[url].error}; start the new peer first, or add /ID to its url")
        if url not in unnamed and ids[url] != peer_id:
            raise ConfigurationError(f"the peer at {place} is {ids[url]!r}, not {peer_id!r}")
    return change.renamed(ids)


def _make_change(client: ZmqRaftClient, change: MemberChange, cluster: ClusterAddress) -> int:
    """Make the change, and return the index of its first entry."""
    # During another change, the leader reports the members of both lists. A new list must not be based on those.
    if set(client.request_config().peers) != set(change.before):
        raise RequestError("nothing was changed: the members have changed in the meantime; check them, and try again")
    try:
        return client.request_config_update(None, change.after)
    except RequestTimeoutError as error:
        raise RequestError(
            f"the change was not confirmed within {cluster.timeout:g} s, and may or may not have been made; "
            "check the members with zmqraft config"
        ) from error


def _new_cluster(members: Peers, index: int, cluster: ClusterAddress) -> ClusterInfo:
    """Wait until a member that has applied the entry at ``index`` leads, and return the configuration that it reports.

    By then, another change may have followed, so its members may differ from ``members``. If there is no leader within
    the timeout, return ``members``, because the change itself was made.
    """
    deadline = time.monotonic() + cluster.timeout
    with ZmqRaftClient(members, secret=cluster.secret, keys=cluster.keys) as client:
        while (left := deadline - time.monotonic()) > 0:
            try:
                found = client.request_config(timeout=left)
                # The old leader steps down if it is not among the new members.
                leads = found.leader_id in dict(found.peers)
                if leads and client.request_log_info(timeout=left).last_applied >= index:
                    return found
            except RequestTimeoutError:
                break
            time.sleep(_POLL_S)
    remark(f"no leader was found among the new members within {cluster.timeout:g} s; check with zmqraft info")
    return ClusterInfo(False, None, members)


def _show(as_json: bool, found: ClusterInfo, **values: Any) -> None:
    if as_json:
        Output().json({"leaderId": found.leader_id, "peers": found.peers, **values})
    else:
        has_keys = any(split_key(url)[1] for _, url in found.peers)
        rows = []
        for peer_id, url in found.peers:
            place, key = split_key(url)
            role = "leader" if peer_id == found.leader_id else "member"
            rows.append((peer_id, place, role, *([key] if has_keys else [])))
        Output().table(("id", "url", "role", *(["key"] if has_keys else [])), rows)


def _compare_file(cluster: ClusterAddress, members: Peers) -> None:
    """If the configuration file lists other members, print what it should list."""
    listed = {peer.id: peer for peer in cluster.listed}
    if cluster.config is None:
        return
    if listed.keys() == dict(members).keys():
        # While a cluster gets keys, its members still have their old addresses, which the file calls plain.
        moved = [
            peer_id
            for peer_id, url in members
            if url != listed[peer_id].url and split_key(url)[0] != listed[peer_id].plain
        ]
        if moved:
            path = cluster.config[0]
            remark(
                f"{path} has another address or key of {', '.join(moved)}. If the file is right, tell the cluster: "
                f"zmqraft config -c {path} --addresses. Otherwise correct the file and its copies"
            )
        return
    lines = []
    for peer_id, url in members:
        address = dataclasses.asdict(listed.get(peer_id, PeerAddress(peer_id, url)))
        # An object in JSON is also one in YAML.
        lines.append(f"    - {json.dumps({name: value for name, value in address.items() if value is not None})}\n")
    path = cluster.config[0]
    remark(f"{path} lists other members. Write these into it and its copies:\n  peers:\n{''.join(lines)}".rstrip())


def _show_plan(as_json: bool, leader_id: str | None, change: MemberChange, states: Sequence[MemberState]) -> None:
    if as_json:
        problems = {state.peer_id: state.problem for state in states if state.problem}
        after = ClusterInfo(False, leader_id, change.after)
        _show(as_json, after, **_record_of(change), problems=problems, dryRun=True)
    else:
        rows = []
        for state in states:
            peer = (state.peer_id, state.url)
            shown = (state.peer_id, split_key(state.url)[0])
            role = "leader" if state.peer_id == leader_id else "new member" if peer in change.added else "member"
            role += ", removed" if peer in change.removed else ""
            rows.append((*shown, role, state.problem or "available"))
        Output().table(("id", "url", "role", "state"), rows)
    remark("nothing was changed")


def _record_of(change: MemberChange) -> dict[str, Peers]:
    return {"added": change.added, "removed": change.removed}


# --- which members are available ------------------------------------------------------------------------------------


@dataclass(frozen=True)
class MemberState:
    """What is wrong with a peer, or "" if it is available: it could vote and acknowledge entries now.

    A new member whose log is far behind cannot acknowledge new entries for a while, so it is not available yet.
    """

    peer_id: str
    url: str
    problem: str
    #: Whether the peer is a leader although it is not a member yet.
    leads_others: bool = False


def _member_states(change: MemberChange, leader_log: LogInfo, cluster: ClusterAddress) -> list[MemberState]:
    """Return the states of all old and new members. ``leader_log`` must have been requested before.

    Returns as soon as enough members are known to be available, or after the timeout of ``cluster``.
    """
    peers = list(dict.fromkeys((*change.before, *change.after)))
    answers = query_peers(
        [url for _, url in peers], cluster.secret, min(_PATIENCE_S, cluster.timeout), keys=cluster.keys
    )
    states = [_state(peer, answers[peer[1]], change, leader_log) for peer in peers]
    silent = [peer for peer in peers if answers[peer[1]].error == NO_RESPONSE]
    matters = any(peer in change.added for peer in silent) or reason_against(change, states)
    if not (silent and matters and cluster.timeout > _PATIENCE_S):
        return states
    answers.update(
        query_peers([url for _, url in silent], cluster.secret, cluster.timeout - _PATIENCE_S, keys=cluster.keys)
    )
    return [_state(peer, answers[peer[1]], change, leader_log) for peer in peers]


def _state(peer: tuple[str, str], answer: PeerResponse, change: MemberChange, leader_log: LogInfo) -> MemberState:
    if answer.config is None or answer.log is None or peer not in change.added:
        return MemberState(*peer, answer.error)
    if answer.config.is_leader:
        return MemberState(*peer, "leads another cluster", leads_others=True)
    behind = leader_log.last_index - answer.log.last_index
    if answer.log.last_index < leader_log.first_index - 1:
        return MemberState(*peer, f"needs a snapshot first, {behind} entries behind")
    return MemberState(*peer, f"{behind} entries behind" if behind > _BEHIND_MAX else "")


def reason_against(change: MemberChange, states: Sequence[MemberState]) -> str:
    """Return why the change must not be made, or "" if it can be."""
    for state in states:
        if state.leads_others:
            return (
                f"{state.peer_id!r} at {state.url} leads another cluster; restart it with an empty "
                "data directory and the current members in its list of peers"
            )
    problems = {state.peer_id: state.problem for state in states}
    return _lost_quorum("after the change, too few members would be available", change.after, problems) or _lost_quorum(
        "too few members are available", change.before, problems
    )


def _lost_quorum(problem: str, members: Peers, problems: dict[str, str]) -> str:
    missing = [peer_id for peer_id, _ in members if problems[peer_id]]
    majority = len(members) // 2 + 1
    available = len(members) - len(missing)
    if available >= majority:
        return ""
    reasons = ", ".join(f"{peer_id} ({problems[peer_id]})" for peer_id in missing)
    return f"{problem}: {available} of {len(members)}, but a majority is {majority}; unavailable: {reasons}"
