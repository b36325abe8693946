"""What ``zmqraft doctor`` knows about clusters: it turns the answers of the peers into findings.

Nothing here asks anybody, so every check sees the same moment.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cached_property
from typing import Any, Final

from zmqraft.client import LogInfo
from zmqraft.protocol.url import split_key, with_key
from zmqraft.server.engine.peers.identities import Rejection
from zmqraft.utils import PeerResponse

__all__ = ["Cluster", "Finding", "Peer", "examine", "names"]

#: Differences between clocks, and silence between peers, that are not worth a word, in seconds.
_CLOCKS_DIFFER_MAX: Final = 5.0
_SILENCE_MAX: Final = 3.0
#: Somebody who has sent a wrong secret in the last so many seconds still does.
_STRANGER_LIFETIME: Final = 10.0
#: The limits of the alerts in examples/alerts.yaml.
_SYNC_SECONDS_MAX: Final = 0.1
_BEHIND_MAX: Final = 10_000
_DISK_FREE_MIN: Final = 10**9
_NEW_LEADERS_MAX, _NEW_LEADERS_SECONDS = 3, 600.0
#: A log of this many bytes should have been compacted.
_LOG_SIZE_MAX: Final = 10**9
#: The kinds of findings about peers that may well answer others.
_REFUSALS: Final = ("keys needed", "no keys", "wrong key")
#: What to do about a link between two members, by the ``failure`` in its status.
_LINK_REMEDIES: Final = {
    "unresolved": "Check DNS and /etc/hosts on the machine of {source}.",
    "refused": "Check that this is the address of {target}, that it listens there (router.bind), and the firewalls.",
    "timed_out": "Check that this is the address of {target}, and the routes and firewalls from {source} to it.",
    "no_socket": "Check the limit of open files of {source}, and that its machine supports this address family.",
}
_LINK_REMEDY: Final = "Check that this address leads from the machine of {source} to {target}, and the logs of both."
#: How a peer says that its log waits for consumers. Names can occur in other reasons, too.
_WAITS_FOR_CONSUMERS: Final = re.compile(r" must read the entries up to (\d+) first$")


@dataclass(frozen=True)
class Finding:
    """Something that is wrong, and what to do about it: one sentence or two each."""

    #: What kind of problem it is, for scripts.
    kind: str
    #: The ids of the peers that it is about.
    peers: tuple[str, ...]
    wrong: str = field(compare=False)
    remedy: str = field(compare=False)
    #: Whether the cluster takes no updates because of it.
    stops_cluster: bool = False
    #: Whether it may be over in a moment. Then it counts only if it is still there, with the same ``state``.
    may_pass: bool = False
    state: object = None


@dataclass(frozen=True)
class Peer:
    """A peer and its answer. ``trouble`` is the finding of somebody who has looked why there is none."""

    id: str
    url: str
    answer: PeerResponse
    trouble: Finding | None = None

    @property
    def status(self) -> Mapping[str, Any]:
        """The status of the peer; empty if it has none."""
        return self.answer.status or {}


def names(ids: Iterable[str]) -> str:
    """Return "a", "a and b", or "a, b and c"."""
    *most, last = sorted(ids)
    return f"{', '.join(most)} and {last}" if most else last


@dataclass(frozen=True)
class Cluster:
    """A cluster at one moment."""

    #: The members, and all others that somebody takes for members.
    peers: Sequence[Peer]
    #: The urls of the members by id, and those in the configuration file, if there is one.
    members: Mapping[str, str]
    listed: Mapping[str, str]
    #: None if nobody answers, or if all run zmq-raft.
    id: str | None
    #: The part of a command that names the cluster, such as "-c cluster.yaml".
    option: str

    @cached_property
    def present(self) -> list[Peer]:
        """The peers that answer and belong to this cluster. Peers of zmq-raft belong to any cluster."""
        return [peer for peer in self.peers if peer.answer.config and peer.answer.cluster_id in (None, self.id)]

    @cached_property
    def up(self) -> list[Peer]:
        """The members among them."""
        return [peer for peer in self.present if peer.id in self.members]

    @cached_property
    def waiting(self) -> list[Peer]:
        """The members that are up, but have started without data and may not vote yet."""
        return [peer for peer in self.up if peer.status.get("admission")]

    @cached_property
    def ours(self) -> list[Peer]:
        """The present peers that run zmqraft."""
        return [peer for peer in self.present if peer.status]

    @property
    def quorum(self) -> int:
        """How many members must be up."""
        return len(self.members) // 2 + 1

    @cached_property
    def leader(self) -> tuple[Peer, LogInfo] | None:
        """The leader and the state of its log. If there are two, the one with the higher term is right."""
        logs = [(peer, peer.answer.log) for peer in self.up if peer.answer.log is not None]
        leaders = [(peer, log) for peer, log in logs if log.is_leader]
        return max(leaders, key=lambda leader: leader[1].term, default=None)


def examine(cluster: Cluster) -> list[Finding]:
    """Return everything that is wrong with a cluster, the most important first."""
    checks: list[Callable[[Cluster], Iterator[Finding]]] = [
        _admission,
        _leader,
        _misrouted,
        _rivals,
        _silent,
        _foreign,
        _majority,
        _copies,
        _links,
        _lost_data,
        _objects,
        _disks,
        _skipped,
        _mixed,
        _settings,
        _clocks,
        _consumers,
        _growing,
        _behind,
        _elections,
        _versions,
        _exposed,
        _strangers,
        _outsiders,
    ]
    findings = [finding for check in checks for finding in check(cluster)]
    return sorted(findings, key=lambda finding: not finding.stops_cluster)


# --- whether the cluster works ---------------------------------------------------------------------------------------


def _majority(cluster: Cluster) -> Iterator[Finding]:
    if not cluster.present and any(peer.trouble is None or peer.trouble.kind in _REFUSALS for peer in cluster.peers):
        return  # Perhaps the cluster works, and only ignores whoever asks.
    if cluster.waiting and cluster.leader is None:
        return  # See `_admission`.
    up, count = len(cluster.up) - len(cluster.waiting), len(cluster.members)
    missing = [peer_id for peer_id in cluster.members if peer_id not in {peer.id for peer in cluster.up}]
    if missing and up < cluster.quorum:
        yield Finding(
            "no majority",
            tuple(missing),
            f"Nothing can be changed: only {up} of {count} members are available, and it takes {cluster.quorum}.",
            f"Bring {names(missing)} back, with the same data. Only if that is impossible, see: zmqraft recover --help",
            stops_cluster=True,
        )
    elif missing and up == cluster.quorum:
        yield Finding(
            "majority at risk",
            tuple(missing),
            f"The cluster will stop if one more member fails: {up} of {count} are available, which is just enough.",
            f"Bring {names(missing)} back soon. If the data is lost, start the peer with an empty directory.",
        )
    elif count == 2:
        yield Finding(
            "two members",
            (),
            "The cluster will stop if either of its two members fails.",
            f"Add a third one: start it, and then run: zmqraft config {cluster.option} -a tcp://HOST:PORT",
        )


def _admission(cluster: Cluster) -> Iterator[Finding]:
    empty = [peer.id for peer in cluster.waiting]
    logs = [(peer.answer.log.last_index, peer.id) for peer in cluster.up if peer.answer.log and peer.id not in empty]
    has_data = any(index for index, _ in logs)
    if has_data and len(cluster.members) - len(empty) < cluster.quorum:
        yield Finding(
            "majority without data",
            tuple(empty),
            f"No leader can be elected: the data of {names(empty)} is missing, and the other members are no majority.",
            f"If a disk is only not mounted, mount it and restart. Otherwise stop {max(logs)[1]}, make it the only "
            "member (see zmqraft recover --help), and start it again. Empty peers in its list then join by themselves.",
            stops_cluster=True,
            may_pass=True,
        )
        return
    for peer in cluster.ours:
        if (admission := peer.status["admission"]) is None:
            continue
        awaited = admission["waitingFor"]
        if peer.id not in cluster.members and cluster.leader is not None and cluster.leader[0].id in awaited:
            continue  # Members refuse an unknown key, so this peer's view is misleading. See `_outsiders`.
        down = set(awaited) - {each.id for each in cluster.present}
        if not awaited:
            remedy = "It takes part as soon as it has copied the log of a leader. Replace no other peer until then."
        elif has_data and admission["state"] == "bootstrapping" and cluster.members.keys().isdisjoint(awaited):
            remedy = f"Restart {peer.id} with the current list of peers, which zmqraft config {cluster.option} prints."
        elif not down:
            remedy = f"Check that {peer.id} can reach {names(awaited)}, and that all have the same list of peers."
        elif admission["state"] == "bootstrapping":
            remedy = f"Start {names(down)}. Only if there is no data either: zmqraft bootstrap {cluster.option}"
        elif cluster.leader is not None:
            remedy = f"Start {names(down)}, or remove it: zmqraft config {cluster.option} -d {','.join(sorted(down))}"
        else:
            remedy = f"Start {names(down)}, with its data. Only if that is impossible, see: zmqraft recover --help"
        stops = len(cluster.up) - len(empty) < cluster.quorum
        yield Finding(
            "not admitted", (peer.id,), f"{admission['message']}.", remedy, stops_cluster=stops, may_pass=True
        )


def _misrouted(cluster: Cluster) -> Iterator[Finding]:
    present = {peer.id for peer in cluster.present}
    for peer in cluster.ours:
        for peer_id, rejection in peer.status["rejections"].items():
            is_wrong_peer = rejection["reason"] == Rejection.WRONG_PEER
            if is_wrong_peer or (rejection["reason"] == Rejection.WRONG_CLUSTER and peer_id in present):
                yield Finding(
                    "wrong address",
                    (peer.id, peer_id),
                    f"On the machine of {peer.id}, the address of {peer_id} leads to "
                    f"{rejection['by'] if is_wrong_peer else 'another cluster'}.",
                    f"Correct the DNS record, the hosts file or the port forwarding for {peer_id}.",
                    may_pass=True,
                )


def _leader(cluster: Cluster) -> Iterator[Finding]:
    if cluster.leader is None and len(cluster.up) - len(cluster.waiting) >= cluster.quorum:
        changes = [change for peer in cluster.ours for change in peer.status["leaders"]]
        *_, reason = max(changes, key=lambda change: change[2], default=("no reason is known",))
        yield Finding(
            "no leader",
            (),
            f"Nothing can be changed: enough members are up, but none of them leads ({reason}).",
            "Check whether each machine reaches the urls of the others, and whether one of them is overloaded.",
            stops_cluster=True,
            may_pass=True,
        )


def _links(cluster: Cluster) -> Iterator[Finding]:
    # A peer with another url in the file has probably moved, and the others still look for it at its old address.
    targets = [
        peer for peer in cluster.up if cluster.listed.get(peer.id, cluster.members[peer.id]) == cluster.members[peer.id]
    ]
    broken = set()
    for source in cluster.up:
        for peer in targets:
            link = source.status.get("links", {}).get(peer.id)
            if link is not None and link["problem"] is not None:
                broken.add((source.id, peer.id))
                yield Finding(
                    "broken link",
                    (source.id, peer.id),
                    f"{source.id} cannot reach {peer.id}, although both respond here: {link['problem']}.",
                    _LINK_REMEDIES.get(link["failure"], _LINK_REMEDY).format(source=source.id, target=peer.id),
                    may_pass=True,
                )
    if cluster.leader is None:
        return
    leader, _ = cluster.leader
    for peer in targets:
        follower = leader.status.get("followers", {}).get(peer.id)
        leads = peer.answer.log is not None and peer.answer.log.is_leader
        if (leader.id, peer.id) in broken:
            continue
        if (
            follower is not None
            and follower["contactSeconds"] > _SILENCE_MAX
            and not leads
            and peer.id not in leader.status["rejections"]
        ):
            yield Finding(
                "cut off",
                (peer.id,),
                f"The leader, {leader.id}, gets no answer from {peer.id}, although both answer here.",
                f"Let the machine of {leader.id} reach {split_key(peer.url)[0]}, and check the firewalls between them.",
                may_pass=True,
            )


# --- peers that do not answer, or do not belong to the cluster --------------------------------------------------------


def _silent(cluster: Cluster) -> Iterator[Finding]:
    silent = [peer for peer in cluster.peers if peer.answer.config is None and peer.id in cluster.members]
    yield from (peer.trouble for peer in silent if peer.trouble is not None)
    silent = [peer for peer in silent if peer.trouble is None]
    if silent and not cluster.present:
        yield Finding(
            "silent",
            tuple(peer.id for peer in silent),
            f"No answer from {names(peer.id for peer in silent)}, although they accept connections.",
            "Look at their logs: a peer says there if it ignores a client, and why. If they say nothing, they hang.",
        )
        return
    for peer in silent:
        accusers = [each.id for each in cluster.ours if peer.id in _strangers_of(each)]
        if accusers:
            yield Finding(
                "wrong secret",
                (peer.id,),
                f"{peer.id} has another secret than {names(accusers)}, so they ignore each other.",
                f"Correct the secret in the configuration file of {peer.id}, and restart it.",
            )
        else:
            yield Finding(
                "hangs",
                (peer.id,),
                f"{peer.id} accepts connections but does not respond to requests.",
                f"Look at the log and the disk of {peer.id}. If it hangs, restart it.",
            )


def _strangers_of(peer: Peer) -> list[str]:
    """Return who sends a wrong secret to a peer: other peers by id, and clients as ""."""
    return [name for name, seconds in peer.status["wrongSecrets"].items() if seconds < _STRANGER_LIFETIME]


def _foreign(cluster: Cluster) -> Iterator[Finding]:
    last_index = max((peer.answer.log.last_index for peer in cluster.present if peer.answer.log), default=0)
    for peer in cluster.peers:
        if peer.answer.config is None or peer in cluster.present:
            continue
        remedy = "Check its address. If that is right, restart it with an empty data directory and this list of peers."
        if peer.answer.log is not None and peer.answer.log.last_index > last_index:
            # The others may have begun anew, after they had lost their data.
            remedy = (
                f"Its log is longer: {peer.answer.log.last_index} entries, not {last_index}. So first find out which "
                "cluster has the right data. Restart the peers of the other one with empty data directories."
            )
        wrong = f"{peer.id} belongs to another cluster."
        yield Finding("other cluster", (peer.id,), wrong, remedy)


def _rivals(cluster: Cluster) -> Iterator[Finding]:
    leaders = [peer.id for peer in cluster.present if peer.answer.log is not None and peer.answer.log.is_leader]
    if len(leaders) > 1:
        yield Finding(
            "several leaders",
            tuple(leaders),
            f"{names(leaders)} lead at the same time, so programs may use either. Perhaps old members have come back "
            "after zmqraft recover.",
            "Stop the old members at once, and delete their data. What was changed there since then is lost.",
            may_pass=True,
        )


def _outsiders(cluster: Cluster) -> Iterator[Finding]:
    for peer in cluster.present:
        leader_id = None if peer.answer.log is None else peer.answer.log.leader_id
        # Old members can have a leader of their own.
        if peer.id not in cluster.members and (leader_id is None or leader_id in cluster.members):
            address = with_key(f"{split_key(peer.url)[0]}/{peer.id}", split_key(peer.url)[1])
            command = f"zmqraft config {cluster.option} -a '{address}'"
            yield Finding(
                "not a member",
                (peer.id,),
                f"{peer.id} runs, but is not a member of the cluster.",
                f"It was removed, so stop it, or add it again: {command}"
                if any(peer.id in each.status.get("removed", ()) for each in cluster.present)
                else f"Restart the members with a list that names it, or run: {command}",
                may_pass=True,
            )
    different = {peer_id for peer_id, _ in cluster.listed.items() ^ cluster.members.items()}
    if cluster.present and cluster.listed and different:
        command = f"zmqraft config {cluster.option}"
        remedy = (
            f"If the file is right, tell the cluster: {command} --addresses. Otherwise correct the file and its copies."
            if cluster.listed.keys() == cluster.members.keys()
            else f"Run this, and write the members that it prints into the file and its copies: {command}"
        )
        yield Finding(
            "outdated file",
            tuple(sorted(different)),
            f"The configuration file and the cluster disagree about {names(different)}.",
            remedy,
            may_pass=True,
        )


def _copies(cluster: Cluster) -> Iterator[Finding]:
    witnesses: dict[str, list[str]] = defaultdict(list)
    for peer in cluster.ours:
        for copied in peer.status["copies"]:
            witnesses[copied].append(peer.id)
    for copied, ids in witnesses.items():
        yield Finding(
            "two processes",
            (copied,),
            f"Two processes run as {copied}, one on a copy of its data. Together, they can lose updates.",
            f"Stop the copy at once. Then restart {names(ids)}, one at a time, to end this message.",
        )


def _mixed(cluster: Cluster) -> Iterator[Finding]:
    if cluster.leader is None:
        return
    leader, log = cluster.leader
    others = set(leader.status.get("unknownMembers", ())) - {peer.id for peer in cluster.ours}
    if log.consumers and others:
        yield Finding(
            "consumers and zmq-raft",
            tuple(sorted(others)),
            f"If {names(others)} runs zmq-raft, it cannot start, because the cluster has the consumer "
            f"{names(log.consumers)}.",
            "Run zmqraft there. If it must be zmq-raft, first remove the consumers, and compact the logs.",
        )


# --- differences between peers ----------------------------------------------------------------------------------------


def _settings(cluster: Cluster) -> Iterator[Finding]:
    for name in cluster.ours[0].status["settings"] if cluster.ours else ():
        values = {peer.id: peer.status["settings"][name] for peer in cluster.ours}
        for ids, others in _odd_ones(values):
            value, usual = values[ids[0]], values[others[0]]
            yield Finding(
                "different settings",
                ids,
                f"{name} is {value} on {names(ids)}, but {usual} on {names(others)}.",
                f"Use the same value in all configuration files, and restart {names(ids)}.",
            )
    keys = {peer.id: peer.status["authorizedKeys"] for peer in cluster.ours}
    for ids, others in _odd_ones(keys):
        without = [peer_id for peer_id in (*ids, *others) if keys[peer_id] is None]
        if without:
            wrong = f"There are no keys on {names(without)}, but on other peers."
            remedy = f"Turn them on there, too: set keys in the configuration file, and restart {names(without)}."
        else:
            wrong = f"{names((*ids, *others))} do not admit the same keys, so some programs reach only some peers."
            remedy = "Copy the right authorized_keys to all peers. They need no restart."
        yield Finding("different keys", ids, wrong, remedy)


def _versions(cluster: Cluster) -> Iterator[Finding]:
    versions = {peer.id: peer.status["version"] for peer in cluster.ours}
    newest = max(versions.values(), key=lambda version: [*map(int, re.findall(r"\d+", version))], default="")
    old = [peer_id for peer_id, version in versions.items() if version != newest]
    if old:
        running = ", ".join(sorted({versions[peer_id] for peer_id in old}))
        yield Finding(
            "old version",
            tuple(old),
            f"There is an old version of zmqraft on {names(old)}: {running}. The newest one here is {newest}.",
            f"Upgrade and restart {names(old)}, one at a time. Before the next one, wait until zmqraft info shows that "
            "all have caught up.",
        )


def _odd_ones(values: Mapping[str, object]) -> Iterator[tuple[tuple[str, ...], tuple[str, ...]]]:
    """Yield the peers with each unusual value, and those with the usual one."""
    groups: dict[object, list[str]] = defaultdict(list)
    for peer_id, value in values.items():
        groups[value].append(peer_id)
    usual = max(groups.values(), key=len, default=[])
    for ids in groups.values():
        if ids is not usual:
            yield tuple(ids), tuple(usual)


def _clocks(cluster: Cluster) -> Iterator[Finding]:
    # This machine has a vote, too.
    ahead = sorted([0.0, *(peer.answer.ahead_s for peer in cluster.ours)])
    usual = ahead[len(ahead) // 2]
    for peer in cluster.ours:
        difference = peer.answer.ahead_s - usual
        if abs(difference) > _CLOCKS_DIFFER_MAX:
            amount = timedelta(seconds=round(abs(difference)))
            yield Finding(
                "clock",
                (peer.id,),
                f"The clock of {peer.id} is wrong: it is {amount} {'ahead' if difference > 0 else 'behind'}.",
                "Turn on the time synchronization of its machine. There, timedatectl shows its state.",
            )


# --- data and disks ---------------------------------------------------------------------------------------------------


def _disks(cluster: Cluster) -> Iterator[Finding]:
    short = [peer for peer in cluster.ours if peer.status["diskShortage"] is not None]
    with_room = [peer for peer in cluster.up if peer not in short]
    for peer in cluster.ours:
        free, sync = peer.status["diskFree"], peer.status["recentSyncSeconds"]
        if peer in short or (free is not None and free < _DISK_FREE_MIN):
            yield Finding(
                "disk full" if peer in short else "disk filling",
                (peer.id,),
                f"The disk of {peer.id} is nearly full: {peer.status['diskShortage']}."
                if peer in short
                else f"The disk of {peer.id} is filling up: {free / 1e6:,.0f} MB are free.",
                "Delete what does not belong there, take snapshots (data.compact.afterEntries), or use a larger disk.",
                stops_cluster=peer in short and len(with_room) < cluster.quorum <= len(cluster.up),
            )
        if sync is not None and sync > _SYNC_SECONDS_MAX:
            yield Finding(
                "slow disk",
                (peer.id,),
                f"The disk of {peer.id} is slow: a sync takes {sync:.2f} s, and updates wait for it.",
                f"Find out what else uses that disk, or give {peer.id} a faster one.",
            )


def _lost_data(cluster: Cluster) -> Iterator[Finding]:
    for peer_id, follower in (cluster.leader[0].status.get("followers", {}) if cluster.leader else {}).items():
        if follower["hasLostData"]:
            yield Finding(
                "lost data",
                (peer_id,),
                f"{peer_id} has lost entries that it had acknowledged, so it does not count any more.",
                f"Perhaps its disk was rolled back. Stop {peer_id}, delete its data directory, and start it again.",
            )


def _objects(cluster: Cluster) -> Iterator[Finding]:
    for peer in cluster.ours:
        failure = peer.status.get("objects", {}).get("failure")
        if failure is not None:
            yield Finding(
                "objects unusable",
                (peer.id,),
                f"The replicated objects of {peer.id} cannot be used: {failure}",
                f"Run the same, correct program on all peers, and restart {peer.id}.",
            )
    without = [peer.id for peer in cluster.ours if "objects" not in peer.status]
    if 0 < len(without) < len(cluster.ours):
        yield Finding(
            "no objects",
            tuple(without),
            f"The other peers have replicated objects, but there are none on {names(without)}.",
            f"Stop {names(without)}, and start the same program there as on the other peers.",
        )


def _skipped(cluster: Cluster) -> Iterator[Finding]:
    skipped = {index for peer in cluster.ours for index in peer.status["skippedEntries"]}
    for index in sorted(skipped):
        # A snapshot contains what the state machine has made of the entry.
        forgetful = [
            peer.id
            for peer in cluster.ours
            if index not in peer.status["skippedEntries"] and peer.status["firstIndex"] <= index
        ]
        if forgetful:
            yield Finding(
                "forgotten skip",
                tuple(forgetful),
                f"Some peers skip entry {index}, but not {names(forgetful)}, so their states may differ.",
                f"Stop {names(forgetful)}, run this there, and start again: zmqraft skip DATA-DIRECTORY {index}",
            )


def _consumers(cluster: Cluster) -> Iterator[Finding]:
    if cluster.leader is None:
        return
    _, log = cluster.leader
    waiting = _WAITS_FOR_CONSUMERS.search(log.waits_for or "")
    behind = {name: index for name, index in log.consumers.items() if waiting and index < int(waiting[1])}
    if behind:
        yield Finding(
            "consumer behind",
            (),
            f"The logs cannot be compacted: the consumer {names(behind)} has read only {min(behind.values())} of "
            f"{log.last_index} entries.",
            f"Start {names(behind)} again. If a consumer is gone for good, call client.forget_consumer(name).",
            may_pass=True,
            state=tuple(behind.items()),
        )


def _growing(cluster: Cluster) -> Iterator[Finding]:
    large = [peer for peer in cluster.ours if peer.status["logSize"] > _LOG_SIZE_MAX]
    if large:
        size = max(peer.status["logSize"] for peer in large)
        reasons = [reason for peer in large if (reason := peer.status["compactionWaitsFor"])]
        waiting = f" It cannot be compacted yet: {reasons[0]}." if reasons else ""
        yield Finding(
            "large log",
            tuple(peer.id for peer in large),
            f"The log has grown to {size / 1e9:.1f} GB, so a restart takes long.{waiting}",
            "Let the peers take snapshots: set data.compact.afterEntries, and restart them, one at a time.",
        )


def _behind(cluster: Cluster) -> Iterator[Finding]:
    if cluster.leader is None:
        return
    commit_index = cluster.leader[1].commit_index
    for peer in cluster.up:
        log = peer.answer.log
        if log is not None and commit_index - log.last_applied > _BEHIND_MAX:
            yield Finding(
                "behind",
                (peer.id,),
                f"{peer.id} is {commit_index - log.last_applied:,} entries behind, and does not catch up.",
                f"Look at the log of {peer.id}, its disk, and its connection to the leader.",
                may_pass=True,
                state=log.last_applied,
            )


# --- everything else --------------------------------------------------------------------------------------------------


def _elections(cluster: Cluster) -> Iterator[Finding]:
    since = time.time() - _NEW_LEADERS_SECONDS
    elections = [
        [reason for leader_id, _, at, reason in peer.status["leaders"] if leader_id is not None and at > since]
        for peer in cluster.ours
    ]
    reasons = max(elections, key=len, default=[])
    if len(reasons) > _NEW_LEADERS_MAX:
        yield Finding(
            "many elections",
            (),
            f"There were {len(reasons)} new leaders in the last ten minutes. The last reason was: {reasons[-1]}.",
            "Look for slow disks, busy machines and lost packets, or raise electionTimeoutMin and electionTimeoutMax "
            "on all peers.",
        )


def _exposed(cluster: Cluster) -> Iterator[Finding]:
    for peer in cluster.ours:
        for path, mode in peer.status["exposed"].items():
            yield Finding(
                "exposed files",
                (peer.id,),
                f"Other users on the machine of {peer.id} have access to {path}.",
                f"Run there: chmod {mode} {path}",
            )


def _strangers(cluster: Cluster) -> Iterator[Finding]:
    heard = {(peer.id, name) for peer in cluster.ours for name in _strangers_of(peer)}
    bothered = [peer_id for peer_id, name in heard if not name]
    # The program of a peer with a wrong secret is also a client with one.
    if bothered and len(bothered) == len(heard):
        yield Finding(
            "client with a wrong secret",
            tuple(bothered),
            f"A client with a wrong secret is trying to reach {names(bothered)}. It will wait in vain.",
            "Look for a program that gets no answers, and give it the secret of the cluster.",
        )
