"""``zmqraft doctor`` diagnoses broken clusters. Most checks run on modified copies of one real probe."""

from __future__ import annotations

import contextlib
import json
import re
import socket
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, free_url, printed, run_command, write_config
from zmqraft.cli import doctor
from zmqraft.cli.options import ClusterAddress
from zmqraft.config.loading import load_settings
from zmqraft.config.settings import DataSettings
from zmqraft.protocol.url import host_and_port
from zmqraft.server import build_peer
from zmqraft.server.monitor.checks import run_checks
from zmqraft.server.monitor.findings import Finding
from zmqraft.server.monitor.probe import Cluster, probe_cluster
from zmqraft.server.monitor.verdict import State, judge
from zmqraft.utils import PeerResponse, monitor

#: Findings that a busy test machine can cause.
_BUSY = {"slow disk", "disk filling", "many elections"}


@pytest.fixture(autouse=True)
def _recheck_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "_RECHECK_DELAY_S", 0)


def expect(problems: Mapping[str, list[str]], *arguments: str | Path, status: int = 1) -> None:
    """Run the command until it reports exactly these peers for each problem. The timeout grows for a slow machine."""
    timeout = 0.1

    def matches() -> bool:
        nonlocal timeout
        timeout = min(1.5 * timeout, WAIT_TIMEOUT_S / 10)
        result = run_command("doctor", "--json", "--timeout", str(timeout), *arguments)
        findings = [json.loads(line) for line in result.stdout.splitlines()]
        assert all(finding["message"] and finding["remedy"] for finding in findings)
        found: dict[str, list[str]] = {}
        for each in findings:
            if each["problem"] not in _BUSY:
                found[each["problem"]] = sorted({*found.get(each["problem"], ()), *each["peers"]})
        print(result)
        return found == problems and result.returncode == (status if findings else 0)

    wait_for(matches, f"the findings {problems}")


def test_successive_failures(tmp_path: Path) -> None:
    """The peers have real timeouts, because the leader must notice the loss of its quorum."""
    first, _, third = settings = cluster_settings(tmp_path, 3)
    config = write_config(tmp_path, first.peer_urls, secret=SECRET.decode())
    with contextlib.ExitStack() as stack:
        peers = [stack.enter_context(build_peer(each)) for each in settings]
        expect({}, "-c", config)
        summary = re.compile(rb"Leader: \d\. 3 of 3 members are up\.")
        wait_for(lambda: summary.match(run_command("doctor", "-c", config).stdout), "the summary")

        peers[2].close()
        at_risk = {"quorum at risk": ["3"]}
        expect(at_risk | {"not running": ["3"]}, "-c", config)
        # The kernel accepts connections for a process that is suspended, or that waits for an HTTP request.
        with socket.create_server(host_and_port(peers[2].url)):
            expect(at_risk | {"frozen": ["3"]}, "-c", config)

        third.data.directory.chmod(0o755)
        with build_peer(replace(third, request_id_cache_max=12_345)):
            expect({"different settings": ["3"], "exposed files": ["3"]}, "-c", config)
        with build_peer(replace(third, data=DataSettings(tmp_path / "empty"), secret=b"another")):
            expect(at_risk | {"wrong secret": ["3"]}, "-c", config)
        # Only a local peer creates a cluster although the leader calls it.
        founder = replace(third, data=DataSettings(tmp_path / "alone"), peers=third.peers[2:], local=True)
        with build_peer(founder) as alone:
            for _ in range(peers[0].commit_index + 20):
                alone.submit(b"data")
            expect(at_risk | {"other cluster": ["3"]}, "-c", config)
            wait_for(lambda: b"Its log is longer" in run_command("doctor", "-c", config).stdout, "the warning")

        peers[1].close()
        expect({"no quorum": ["2", "3"], "not running": ["2", "3"]}, "-c", config, status=3)
        # With a wrong secret, doctor cannot tell whether the cluster is available.
        expect({"no response": [peers[0].url]}, "-u", peers[0].url, "-k", "wrong")


def test_missing_and_wrong_keys(tmp_path: Path) -> None:
    """One peer has no keys, and one has the wrong key."""
    urls = [f"127.0.0.1:{port}" for port in free_ports(3)]
    assert run_command("init", tmp_path / "right", *urls).returncode == 0
    config = tmp_path / "right/cluster.yaml"
    right = config.read_text()
    assert run_command("keys", "new", tmp_path / "other/keys/c", "--role", "peer").returncode == 0
    keys = {name: printed("keys", "public", tmp_path / name / "keys/c").decode().strip() for name in ("right", "other")}
    none = re.sub(r"\?key=\w+", "", right).replace("keys: keys", "")
    configs = {"a": ("right", right), "b": ("none", none), "c": ("other", right.replace(keys["right"], keys["other"]))}
    with contextlib.ExitStack() as stack:
        for peer_id, (name, text) in configs.items():
            (tmp_path / name).mkdir(exist_ok=True)
            (tmp_path / name / "cluster.yaml").write_text(text)
            stack.enter_context(build_peer(load_settings(tmp_path / name / "cluster.yaml", id=peer_id)))
        expect({"not admitted": ["a"], "no keys": ["b"], "wrong key": ["c"]}, "-c", config, status=3)
        expect({"keys needed": [f"tcp://{urls[0]}"]}, "-u", urls[0])
        assert b"accepts only encrypted connections" in run_command("status", "-u", urls[0], "--timeout", "1e9").stderr
    (tmp_path / "right/keys/admin").chmod(0o644)
    expect({"exposed files": []}, "-c", config)


@pytest.mark.parametrize("shift", [-3600, 3600])
def test_measures_clock_offset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shift: int) -> None:
    monkeypatch.setattr(monitor, "time", SimpleNamespace(time=lambda: time.time() - shift))
    with build_peer(cluster_settings(tmp_path, 1)[0]) as peer:
        response = monitor.query_peer(peer.url, WAIT_TIMEOUT_S, secret=SECRET)
    assert response.ahead_s == pytest.approx(shift, abs=WAIT_TIMEOUT_S)


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """The probe of a healthy cluster, whose peers are renamed to "leader", "a" and "b"."""
    probes: list[Cluster] = []
    # Not a LocalCluster, whose ids would collide with the new names.
    settings = cluster_settings(tmp_path_factory.mktemp("healthy"), 3)
    with SteadyCluster(settings):
        # An alias of a member's URL.
        address = ClusterAddress((settings[0].url.replace("127.0.0.1", "localhost"),), SECRET, WAIT_TIMEOUT_S)

        def is_healthy() -> bool:
            probes.append(cluster := address.probe())
            has_data = all(peer.log and peer.log.last_applied for peer in cluster.peers)
            return has_data and {finding.kind for finding in run_checks(cluster)} <= _BUSY

        wait_for(is_healthy, "a healthy cluster")
    cluster = probes[-1]
    assert [peer.id for peer in cluster.up] == [peer.id for peer in cluster.peers] == ["1", "2", "3"]
    quiet: dict[str, Any] = {"diskFree": None, "recentSyncSeconds": None, "leaders": [], "followers": {}, "links": {}}
    quiet["logDiskFree"] = None
    ordered = sorted(cluster.peers, key=lambda peer: not (peer.log and peer.log.is_leader))
    renamed = [
        replace(peer, id=name, status={**peer.status, **quiet}, log=peer.log and replace(peer.log, leader_id="leader"))
        for name, peer in zip(("leader", "a", "b"), ordered, strict=True)
    ]
    return replace(cluster, peers=renamed, members={peer.id: peer.url for peer in renamed})


def findings(cluster: Cluster, peer_id: str, **changes: Any) -> list[Finding]:
    """Return the findings after overriding fields of a peer's status, of its log info, or of the response itself."""
    peer = next(peer for peer in cluster.peers if peer.id == peer_id)
    assert peer.log is not None
    status = {name: changes.pop(name, value) for name, value in peer.status.items()}
    log = replace(peer.log, **changes.pop("log", {}))
    changed = replace(peer, status=status, log=log, **changes)
    return run_checks(replace(cluster, peers=[changed if each is peer else each for each in cluster.peers]))


def elections(*terms: int, reason: str = "no heartbeat") -> list[tuple[str, int, float, str]]:
    return [("leader", term, time.time() + 24 * 3600, reason) for term in terms]


FOLLOWER = {"matchIndex": 1, "contactSeconds": 0, "roundTripSeconds": None, "hasLostData": False}
CASES: list[tuple[str | None, list[str], str, dict[str, Any]]] = [
    (None, [], "a", {}),
    ("no leader", [], "leader", {"log": {"is_leader": False}}),
    ("several leaders", ["leader", "a"], "a", {"log": {"is_leader": True}}),
    ("partitioned", ["a"], "leader", {"followers": {"a": FOLLOWER | {"contactSeconds": 60}}}),
    ("lost data", ["a"], "leader", {"followers": {"a": FOLLOWER | {"hasLostData": True}}}),
    ("diverged replicas", ["a", "leader"], "leader", {"diverged": {"a": [5, 9]}}),
    ("behind", ["a"], "a", {"log": {"last_applied": -20_000}}),
    (
        "stalled state machine",
        ["a"],
        "a",
        {"applyDelaySeconds": 5.0, "applyStallSeconds": 5.0, "log": {"last_applied": -20_000}},
    ),
    (None, [], "a", {"applyDelaySeconds": 2.0}),
    (None, [], "a", {"applyDelaySeconds": 15.0, "applyStallSeconds": 0.5}),
    ("cannot catch up", ["a"], "leader", {"laggingReaders": {"a": "slow"}}),
    ("cannot catch up", [], "leader", {"laggingReaders": {"an observer": "disk"}}),
    ("disk full", ["a"], "a", {"diskShortage": "0 KiB are free"}),
    ("disk filling", ["a"], "a", {"diskFree": 10**8}),
    ("slow disk", ["a"], "a", {"recentSyncSeconds": 0.5}),
    ("compaction failing", ["a"], "a", {"compactionFailing": True, "compactionWaitsFor": "a snapshot has failed"}),
    ("large log", ["a"], "a", {"logSize": 10**10}),
    (None, [], "a", {"logSize": 10**10, "keepBytes": 10**10}),
    ("large log", ["a"], "a", {"logSize": 2 * 10**10, "keepBytes": 10**10}),
    ("different settings", ["leader", "b"], "a", {"discard": True}),
    ("different keys", ["a"], "a", {"authorizedKeys": "others"}),
    ("old version", ["a"], "a", {"version": "0.0.9"}),
    ("pure Python", ["a"], "a", {"build": "fallback"}),
    ("clock", ["a"], "a", {"ahead_s": -3600}),
    ("client with a wrong secret", ["a"], "a", {"wrongSecrets": {"": 1.0}}),
    ("many elections", [], "a", {"leaders": elections(1, 2, 3, 4)}),
    # A follower has regained contact with the same leader.
    (None, [], "a", {"leaders": elections(1, 1, 1, 2)}),
    # The first leader after a start does not count, unless the history has dropped it.
    (None, [], "a", {"leaders": elections(1, 1, 2, 3, 4), "leaderChanges": 5}),
    ("many elections", [], "a", {"leaders": elections(1, 2, 3, 4, 5), "leaderChanges": 5}),
    ("many elections", [], "a", {"leaders": elections(2, 3, 4, 5), "leaderChanges": 5}),
    # The previous release does not mark these handovers as planned.
    (None, [], "a", {"leaders": elections(1, 2, 3, 4, 5, reason="the disk of b is nearly full")}),
]


@pytest.mark.parametrize(("kind", "about", "peer_id", "changes"), CASES, ids=[str(case[0]) for case in CASES])
def test_finding(healthy: Cluster, kind: str | None, about: list[str], peer_id: str, changes: dict[str, Any]) -> None:
    found = [(each.kind, [*each.peers]) for each in findings(healthy, peer_id, **changes)]
    assert found == ([] if kind is None else [(kind, about)])


def test_remedies(healthy: Cluster) -> None:
    (keys,) = findings(healthy, "a", authorizedKeys="some")  # the others have none
    assert "set keys in the configuration file" in keys.remedy
    # A wiped member whose list has only former members must not be told to start them, or to bootstrap.
    lost = {"state": "bootstrapping", "waitingFor": ["former"], "message": "waiting for former"}
    (outdated,) = findings(healthy, "a", admission=lost)
    assert "current members as its peers" in outdated.remedy
    # Admission needs only the leader, so removing a member that is down would not help.
    assert healthy.leader is not None
    leader_id = healthy.leader[0].id
    (cut_off,) = findings(healthy, "a", admission={**lost, "state": "joining", "waitingFor": [leader_id, "down"]})
    assert f"can reach the leader, {leader_id}" in cut_off.remedy


def everywhere(cluster: Cluster, **status: Any) -> Cluster:
    return replace(cluster, peers=[replace(peer, status={**peer.status, **status}) for peer in cluster.peers])


@pytest.mark.parametrize(
    ("status", "for_log", "for_disk"),
    [
        ({}, "data.compact.discard on all members", "data.compact.discard on all members"),
        ({"keepBytes": 1}, "data.compact.discard on all members", "data.compact.discard on all members"),
        ({"keepBytes": 1, "discard": True}, "why no entries are discarded", "lower data.compact.keepBytes"),
        ({"keepBytes": 1, "discard": True, "compactionWaitsFor": "a file"}, "why no entries", "unblock the compaction"),
        ({"stateMachine": "Words"}, "Enable snapshots", "enable snapshots"),
        ({"stateMachine": "Words", "keepBytes": 1}, "Enable snapshots", "lower data.compact.keepBytes"),
    ],
)
def test_remedies_fit_the_retention(healthy: Cluster, status: dict[str, Any], for_log: str, for_disk: str) -> None:
    disk, log = findings(everywhere(healthy, **status), "a", logSize=10**10, diskFree=10**8)
    assert for_log in log.remedy
    assert for_disk in disk.remedy


@pytest.mark.parametrize(("size_gib", "free_gib", "is_small"), [(20, 15, False), (19, 15, True), (90, 14, True)])
def test_small_disk_is_reported_early(healthy: Cluster, size_gib: int, free_gib: int, is_small: bool) -> None:
    cluster = everywhere(healthy, discard=True, diskNeeded={"total": 20 << 30, "free": 15 << 30})
    found = findings(cluster, "a", logDiskSize=size_gib << 30, logDiskFree=free_gib << 30)
    assert [each.kind for each in found] == ["disk too small"] * is_small
    assert all("needs 20,480 MiB, and lacks at least 1,024 MiB" in each.message for each in found)


def test_state_machine_may_retain_twice_its_keep_bytes(healthy: Cluster) -> None:
    assert not run_checks(everywhere(healthy, stateMachine="Words", keepBytes=10**10, logSize=2 * 10**10))


def test_forgotten_state_machine_is_not_told_to_discard(healthy: Cluster) -> None:
    found = findings(everywhere(healthy, stateMachine="Words"), "a", stateMachine=None, logSize=10**10, diskFree=10**8)
    assert ["discard" in each.remedy for each in found] == [False] * 3


def test_plain_log_with_copies_is_not_healed_by_a_snapshot(healthy: Cluster) -> None:
    damage = [{"path": "log", "problem": "bad header", "repairable": False}]
    (finding,) = findings(everywhere(healthy, keepBytes=1, discard=True), "a", damage=damage)
    assert "copy the log from the other members" in finding.remedy
    assert "zmqraft snapshot" not in finding.remedy


def test_one_divergence_is_one_problem(healthy: Cluster) -> None:
    (one,) = findings(healthy, "a", diverged={"leader": [5, 9], "b": [7, 12]})
    assert one.peers == ("a", "b", "leader")
    assert "first for the entries 5 to 9. Results differed between a and b, and between a and leader." in one.message
    assert "never with each other" in one.message
    leader, *others = healthy.peers
    alarmed = replace(leader, status={**leader.status, "diverged": {"a": [5, 9], "b": [5, 9]}})
    (each,) = findings(replace(healthy, peers=[alarmed, *others]), "a", diverged={"b": [5, 9]})
    assert "between a and b, and between a and leader, and between b and leader." in each.message


def test_deploy_is_not_blamed_on_slow_disks(healthy: Cluster) -> None:
    leader, *others = healthy.peers
    planned = elections(1, 2, 3, 4, reason="planned: a is shutting down")
    deployed = replace(healthy, peers=[replace(leader, status={**leader.status, "leaders": planned}), *others])
    assert not findings(deployed, "a", leaders=elections(1, 2, 3, 4, reason="reason unknown to a"))
    (killed,) = findings(healthy, "a", leaders=elections(1, 2, 3, 4, reason="b closed its connection"))
    assert killed.message.endswith("Last reason: b closed its connection.")
    assert "Stop peers with SIGTERM" in killed.remedy
    assert "If they kept running, check for slow disks" in killed.remedy


def test_members_out_of_reach_are_not_called_down(healthy: Cluster) -> None:
    leader, follower, other = healthy.peers
    follower = replace(follower, status={**follower.status, "leaderId": "leader", "contactSeconds": 0.1})
    for count, third in ((2, other), (1, PeerResponse("b", other.url))):
        verdict = judge(replace(healthy, peers=[PeerResponse(leader.id, leader.url), follower, third]))
        assert verdict.headline == f"Leader: leader. {count} of 3 members respond to this host."
        assert (verdict.state, verdict.is_partial_view) == (State.AVAILABLE, True)
    assert not judge(healthy).is_partial_view


def test_hung_peers_and_non_members(healthy: Cluster) -> None:
    leader, *followers = healthy.peers
    hung = replace(healthy, peers=[leader, *(PeerResponse(peer.id, peer.url) for peer in followers)])
    # The leader hears from a quorum, as it does behind a tunnel that only reaches one peer.
    assert {each.kind for each in findings(hung, "leader", contactSeconds=0.1)} == {
        "unresponsive",
        "partial view",
    }
    assert {each.kind for each in findings(hung, "leader", contactSeconds=60)} == {"unresponsive", "no quorum"}
    smaller = replace(healthy, members={peer.id: peer.url for peer in healthy.peers[:2]})
    kinds = {finding.kind for finding in run_checks(replace(smaller, configured=healthy.members))}
    assert kinds == {"two members", "not a member", "outdated file"}


def test_probe_prefers_urls_that_respond_and_omits_former_members(healthy: Cluster) -> None:
    first, second, third = sorted(healthy.peers, key=lambda peer: peer.status["id"])
    responses = {"tcp://moved:1": first, second.url: second}
    queried = []

    def query(url: str) -> PeerResponse:
        queried.append(url)
        return replace(responses[url], url=url) if url in responses else PeerResponse(url, url)

    known = {"1": "tcp://moved:1", "2": "tcp://outdated:1", "former": "tcp://former:1"}
    cluster = probe_cluster(known.values(), known, query)
    assert {peer.id: peer.url for peer in cluster.peers} == {"1": "tcp://moved:1", "2": second.url, "3": third.url}
    assert first.url not in queried


def test_peer_of_another_cluster_does_not_hide_the_member_with_its_id(healthy: Cluster) -> None:
    by_id = {peer.status["id"]: peer for peer in healthy.peers}
    responses = {url: replace(by_id[name], id=name, url=url) for name, url in by_id["1"].status["peers"]}
    member, *others = responses.values()
    url = "tcp://foreign:1"
    responses[url] = replace(member, url=url, status={**member.status, "clusterId": "other"})
    for seeds in ([url, *(peer.url for peer in others)], responses):
        cluster = probe_cluster(seeds, {}, responses.__getitem__)
        assert ([peer.id for peer in cluster.up], cluster.foreign_ids) == (["1", "2", "3"], {url})


def test_new_cluster_does_not_outvote_peer_with_data(healthy: Cluster) -> None:
    old, new, _ = healthy.peers
    assert new.log is not None
    new = replace(new, status={**new.status, "clusterId": "new"}, log=replace(new.log, last_index=0))
    responses = {new.url: new, old.url: old}
    assert probe_cluster(responses, {}, lambda url: responses.get(url, PeerResponse(url, url))).id == healthy.id


def test_closed_port_does_not_prove_that_a_peer_has_stopped(healthy: Cluster) -> None:
    """A peer also closes its port while it waits for disk space."""
    *others, last = healthy.peers
    silent = replace(monitor.query_peer(free_url(), WAIT_TIMEOUT_S, fail_fast=True), id=last.id)
    closed, at_risk = run_checks(replace(healthy, peers=[*others, silent]))
    assert (closed.kind, at_risk.kind) == ("not running", "quorum at risk")
    assert "not running" not in closed.message
    assert "disk space" in closed.remedy
    assert not re.search("Restart|empty", at_risk.remedy)


def test_remedy_for_a_stopped_peer_with_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor.DiskSpace, "shortage", lambda self: "0 KiB are free")
    address = SimpleNamespace(config=(write_config(tmp_path, [["a", "127.0.0.1:1"]]), "raft"))
    finding = doctor._refine(Finding("not running", ("a",), "", ""), address)
    assert finding.kind == "disk full"
    assert "not running" not in finding.message
    assert re.search(r"Enlarge the disk.* resync .* ONLY while the other members have a leader", finding.remedy)


def test_peer_that_catches_up_is_not_told_to_delete_entries(healthy: Cluster) -> None:
    cluster = everywhere(healthy, keepBytes=1, discard=True)
    peers = [replace(peer, log=replace(peer.log, commit_index=99, last_index=99)) for peer in cluster.peers]
    found = findings(replace(cluster, peers=peers), "a", diskFree=10**8)
    assert "wait until it has caught up" in found[0].remedy
