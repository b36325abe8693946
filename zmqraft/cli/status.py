"""``zmqraft status``: show the role and log indexes of every peer."""

from __future__ import annotations

import dataclasses
import socket
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import click

from zmqraft.cli.member.changes import quorum_error
from zmqraft.cli.options import ClusterAddress, cluster_options, json_option
from zmqraft.cli.output import Output, notice
from zmqraft.monitor.checks import OTHER_CLUSTER_REMEDY
from zmqraft.protocol.url import host_and_port, split_key
from zmqraft.server.config.validation import camel_case
from zmqraft.utils import NO_RESPONSE, PeerResponse, query_peers

_CONNECT_TIMEOUT_S = 2.0
_COLUMNS = ("id", "url", "state", "term", "first", "applied", "commit", "last", "snapshot")


@click.command()
@json_option
@cluster_options
def status(cluster: ClusterAddress, as_json: bool) -> int:
    """Show the role and log indexes of every peer.

    Also reports what blocks log compaction. Exits with 1 if a peer does not respond, if the
    peers belong to different clusters, or if a restore is unfinished.
    """
    responses = _query(cluster.urls, cluster)
    members = _member_ids(responses.values())
    responses |= _query([url for url in members if url not in responses], cluster)
    # The configuration file may still list peers that were removed and stopped.
    removed = set(cluster.configured_urls.values()) - set(members) if members else set()
    responses = {url: reply for url, reply in responses.items() if reply.log is not None or url not in removed}
    # While encryption is being enabled, members have URLs that are not in the cluster configuration yet.
    ids = {peer.url: peer.id for peer in cluster.configured_peers} | members
    # A peer that has moved is shown at its old address only until the new address responds.
    urls = {ids.get(url, url): url for url in sorted(responses, key=lambda url: responses[url].log is not None)}
    peers = sorted((ids.get(url, "?"), url, responses[url]) for url in urls.values())
    output = Output()
    if as_json:
        for peer_id, url, response in peers:
            output.json({"id": peer_id, "url": url, **_record(response)})
    else:
        rows = [(peer_id, split_key(url)[0], *_cells(response)) for peer_id, url, response in peers]
        output.table(_COLUMNS, rows, _COLUMNS.index("term"))
        for peer_id, _, response in peers:
            if (log := response.log) is None:
                continue
            if log.compaction_waits_for:
                notice(f"{peer_id} cannot compact its log yet: {log.compaction_waits_for}")
        errors = {peer_id: response.error for peer_id, _, response in peers}
        if not members:
            notice("no peer responded; select the cluster with -c or --url, or run 'zmqraft doctor' to diagnose")
            if hint := max(cluster.credentials_hint(response.problem) or "" for response in responses.values()):
                notice(hint)
        elif error := quorum_error([*members.values()], errors):
            notice(f"the cluster cannot accept writes: {error}")
    problems = [*_cluster_problems([response for _, _, response in peers])]
    for problem in problems:
        notice(problem)
    return 0 if not problems and all(response.log for _, _, response in peers) else 1


def _cluster_problems(responses: Iterable[PeerResponse]) -> Iterator[str]:
    """Yield the problems that the table does not show."""
    clusters: dict[str, list[str]] = {}
    for peer in filter(None, (response.status for response in responses)):
        if peer["clusterId"] is not None:
            clusters.setdefault(peer["clusterId"], []).append(peer["id"])
        if reason := peer.get("objects", {}).get("restoreWaitsFor"):
            yield f"{peer['id']}: {reason}"
    if len(clusters) > 1:
        sides = " and ".join(f"({', '.join(ids)})" for ids in clusters.values())
        yield f"the peers belong to different clusters: {sides}. {OTHER_CLUSTER_REMEDY}"


def listening(urls: Sequence[str]) -> list[str]:
    """Return the URLs that accept a TCP connection. Nothing is sent to them."""

    def is_listening(url: str) -> bool:
        try:
            # The kernel accepts the connection even if the peer is busy.
            socket.create_connection(host_and_port(url), _CONNECT_TIMEOUT_S).close()
        except OSError:
            return False
        return True

    with ThreadPoolExecutor(len(urls) or 1) as executor:
        return [url for url, is_up in zip(urls, executor.map(is_listening, urls), strict=True) if is_up]


def _query(urls: Sequence[str], cluster: ClusterAddress) -> dict[str, PeerResponse]:
    """Query peers, without waiting for those that are down."""
    responses = query_peers(listening(urls), timeout=cluster.timeout, with_status=True, **cluster.credentials)
    return {url: responses.get(url, PeerResponse(error=NO_RESPONSE)) for url in urls}


def _member_ids(responses: Iterable[PeerResponse]) -> dict[str, str]:
    """Map URLs to peer IDs. If the peers disagree, the leader wins, then the peer with the highest term."""
    reports = [(peer.log.is_leader, peer.log.term, peer.config.peers) for peer in responses if peer.log and peer.config]
    return {url: peer_id for _, _, peers in sorted(reports) for peer_id, url in peers}


def _cells(response: PeerResponse) -> tuple[str, ...]:
    if (log := response.log) is None:
        return (response.error,)
    numbers = (log.term, log.first_index, log.last_applied, log.commit_index, log.last_index, log.snapshot_size)
    return ("leader" if log.is_leader else "follower", *map(str, numbers))


def _record(response: PeerResponse) -> dict[str, Any]:
    if response.log is None or response.config is None:
        return {"error": response.error}
    values = {camel_case(name): value for name, value in dataclasses.asdict(response.log).items()}
    return {**values, "peers": response.config.peers}
