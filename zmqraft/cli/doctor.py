"""``zmqraft doctor``: says in plain words what is wrong with a cluster, and what to do about it."""

from __future__ import annotations

import contextlib
import shlex
import socket
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import click

from zmqraft.cli.findings import Cluster, Finding, Peer, examine
from zmqraft.cli.options import ClusterAddress, cluster_options, json_option
from zmqraft.cli.output import Output, configure_logging
from zmqraft.cli.peer_lists import Peers
from zmqraft.errors import ConfigurationError, ZmqRaftError
from zmqraft.protocol.endpoints import ENCRYPTED, PLAIN, read_mechanism
from zmqraft.protocol.keys import check_private
from zmqraft.protocol.outgoing import Problem
from zmqraft.protocol.url import NO_KEY, host_and_port, split_key, with_key
from zmqraft.server.config.loading import load_settings
from zmqraft.server.runtime.skipped_entries import SkippedEntries
from zmqraft.storage import OS_FILE_SYSTEM, DiskSpace
from zmqraft.utils import PeerResponse, query_peers

#: The exit status if nothing can be changed in the cluster. It is 1 if the cluster works, but something is wrong.
_STATUS_STOPPED: Final = 3
#: When to look again whether something was only the matter of a moment, in seconds.
_LOOK_AGAIN_S: Final = 2.0

#: What is wrong if there is no connection, and what to do about it.
_TROUBLES: Final = {
    "does not run": (
        "{id} does not run, or is still starting: nothing listens at {url}.",
        "Start it again, with the same command as before. The last line of its log says why it stopped.",
    ),
    "unknown host": (
        "The host in the url of {id}, {url}, is not known here.",
        "Check the url, and whether this machine can look up the name.",
    ),
    "unreachable": (
        "The machine of {id} cannot be reached: {url} does not respond.",
        "Check whether the machine is up, and whether a firewall blocks the port.",
    ),
    "frozen": (
        "{url}, the url of {id}, takes connections but is silent: the process is frozen, or it is another program.",
        "See which process it is. If it is {id}, somebody has stopped it, or its machine is overloaded: restart it.",
    ),
    "hangs up": (
        "{url}, the url of {id}, accepts connections and closes them without a response.",
        "If a proxy or a forwarded port is in front of {id}, check that {id} runs behind it.",
    ),
    "other program": (
        "Another program listens at {url}, the url of {id}.",
        "Stop that program, and start {id}.",
    ),
    "no keys": (
        "{id} has no keys, but you and perhaps other peers have.",
        "Set keys in the configuration file of {id}, and restart it.",
    ),
    "keys needed": (
        "{id} accepts only encrypted connections, and you have named no key.",
        "Use --keys FILE, or set keys in the configuration file.",
    ),
}


@click.command()
@cluster_options
@json_option("each finding")
def doctor(cluster: ClusterAddress, as_json: bool) -> int:
    """Say what is wrong with a cluster, and what to do about it.

    With a configuration file, the command also looks into the data directories of stopped peers on this machine.

    The exit status is 0 if nothing is wrong, 1 if something is, and 3 if nothing can be changed in the cluster.
    """
    # The findings say more than what the clients would log.
    configure_logging("critical")
    summary, findings = _diagnose(cluster)
    output = Output()
    if as_json:
        for each in findings:
            output.json({"problem": each.kind, "peers": each.peers, "wrong": each.wrong, "remedy": each.remedy})
    else:
        output.line(summary)
        for each in findings:
            output.line(f"\n{each.wrong}\n  {each.remedy}")
    return _STATUS_STOPPED if any(each.stops_cluster for each in findings) else 1 if findings else 0


def _diagnose(address: ClusterAddress) -> tuple[str, list[Finding]]:
    if address.keys is not None:
        try:
            check_private(Path(address.keys))
        except ConfigurationError:
            wrong = (
                f"Other users can read {address.keys}, so no program accepts this key file, and no peer starts with it."
            )
            return "Nobody was asked.", [Finding("exposed files", (), wrong, f"Run: chmod go-rwx {address.keys}")]
    cluster = look(address)
    findings = examine(cluster)
    if any(finding.may_pass for finding in findings):
        time.sleep(_LOOK_AGAIN_S)
        before, cluster = findings, look(address)
        findings = [finding for finding in examine(cluster) if not finding.may_pass or finding in before]
    who = "Nobody leads" if cluster.leader is None else f"{cluster.leader[0].id} leads"
    summary = f"{who}, and {len(cluster.up)} of {len(cluster.members)} members answer."
    return summary if findings else f"{summary} Nothing is wrong.", findings


def look(address: ClusterAddress) -> Cluster:
    """Ask all peers that are in the configuration file, in the options, or members."""
    option, listed = f"-u {shlex.quote(address.urls[0])}", address.listed_urls
    if address.config is not None:
        option = f"-c {shlex.quote(address.config[0])}"
    found = _ask(address.urls, address)
    cluster_id, members = _members(answer for _, answer in found.values())
    found |= _ask([url for url in members.values() if url not in found], address)
    ids = {url: peer_id for peer_id, url in (*listed.items(), *members.items())}
    peers: dict[str, Peer] = {}
    for url, (connection, answer) in found.items():
        peer_id = ids.get(url) or (answer.status or {}).get("id", url)
        # A peer can have several urls: an old one in the file, and one that only works here.
        if peer_id not in peers or peers[peer_id].answer.config is None:
            trouble = _trouble(peer_id, url, connection, answer, address)
            peers[peer_id] = Peer(peer_id, url, answer, trouble)
    members = members or listed or {peer.id: peer.url for peer in peers.values()}
    # Until all programs have keys, the members may keep their urls for those without.
    plain = {peer.id: with_key(peer.plain, NO_KEY) for peer in address.listed if peer.plain is not None}
    listed = listed | dict(plain.items() & members.items())
    return Cluster([*peers.values()], members, listed, cluster_id, option)


def _ask(urls: Sequence[str], address: ClusterAddress) -> dict[str, tuple[str, PeerResponse]]:
    """Return for each url how the connection began, and the answer of the peer."""
    with ThreadPoolExecutor(len(urls) or 1) as executor:
        connections = dict(zip(urls, executor.map(lambda url: _connect(url, address), urls), strict=True))
    reached = [url for url, connection in connections.items() if connection not in _TROUBLES]
    answers = query_peers(reached, address.secret, address.timeout, keys=address.keys, with_status=True)
    return {url: (connection, answers.get(url, PeerResponse())) for url, connection in connections.items()}


def _connect(url: str, address: ClusterAddress) -> str:
    """Return "" if a peer could answer at a url, and otherwise a key of `_TROUBLES`."""
    _, key = split_key(url)
    try:
        with socket.create_connection(host_and_port(url), address.timeout) as connection:
            try:
                mechanism = read_mechanism(connection)
            except TimeoutError:
                return "frozen"
    except ConnectionRefusedError:
        return "does not run"
    except socket.gaierror:
        return "unknown host"
    except OSError:
        return "unreachable"
    if mechanism is None:
        return "hangs up"
    if mechanism not in (PLAIN, ENCRYPTED):
        return "other program"
    if (mechanism == ENCRYPTED) == (address.keys is not None and key != NO_KEY):
        return ""
    return "keys needed" if address.keys is None else "no keys"


def _members(answers: Iterable[PeerResponse]) -> tuple[str | None, dict[str, str]]:
    """Return the id and the members of the cluster to which most peers belong; None and nothing if nobody answers."""
    # For each cluster, what its peers say: whether they lead, their term, and the members.
    clusters: dict[str | None, list[tuple[bool, int, Peers]]] = defaultdict(list)
    lengths: dict[str | None, int] = defaultdict(int)
    for answer in answers:
        if answer.config is not None and answer.log is not None:
            clusters[answer.cluster_id].append((answer.log.is_leader, answer.log.term, answer.config.peers))
            lengths[answer.cluster_id] = max(lengths[answer.cluster_id], answer.log.last_index)
    # Peers of zmq-raft belong to any cluster.
    unknown = clusters.pop(None, [])
    # A peer that has begun anew must not outvote the only one with data.
    cluster_id, views = max(
        clusters.items(), key=lambda cluster: (len(cluster[1]), lengths[cluster[0]]), default=(None, [])
    )
    *_, members = max([*views, *unknown], default=((),))
    return cluster_id, dict(members)


def _trouble(peer_id: str, url: str, connection: str, answer: PeerResponse, address: ClusterAddress) -> Finding | None:
    """Return why a peer does not answer, if that is known."""
    if connection in _TROUBLES:
        if connection == "does not run" and (reason := _why_stopped(peer_id, address)) is not None:
            return reason
        wrong, remedy = (text.format(id=peer_id, url=split_key(url)[0]) for text in _TROUBLES[connection])
        return Finding(connection, (peer_id,), wrong, remedy)
    if isinstance(answer.problem, Problem) and answer.problem.failure.is_about_keys:
        wrong, _, remedy = answer.problem.partition(": ")
        return Finding("wrong key", (peer_id,), f"{peer_id}: {wrong}.", f"{remedy[0].upper()}{remedy[1:]}.")
    return None


def _why_stopped(peer_id: str, address: ClusterAddress) -> Finding | None:
    """Return why a peer has stopped, if its data is on this machine and tells."""
    if address.config is None:
        return None
    path, namespace = address.config
    with contextlib.suppress(ZmqRaftError, OSError):
        directory = load_settings(path, namespace=namespace, id=peer_id).data.directory
        skipped = SkippedEntries.load(directory)
        first, last = skipped.suspects
        if first < last:
            wrong = f"{peer_id} has stopped, because its state machine fails on one of the entries {first} to {last}."
            return Finding(
                "failed entry", (peer_id,), wrong, f"Start {peer_id} again. Then it finds out which one it is."
            )
        if first and first not in skipped.terms:
            wrong = f"{peer_id} has stopped, because its state machine fails on entry {first}."
            remedy = "Correct the state machine, or stop all peers, and run this for each: zmqraft skip"
            return Finding("failed entry", (peer_id,), wrong, f"{remedy} {shlex.quote(str(directory))} {first}")
        if (shortage := DiskSpace(OS_FILE_SYSTEM, str(directory)).shortage()) is not None:
            wrong = f"{peer_id} does not run, and its disk is nearly full: {shortage}."
            return Finding(
                "disk full", (peer_id,), wrong, "Make room on this disk. zmqraft run then goes on by itself."
            )
    return None
