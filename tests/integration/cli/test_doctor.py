"""``zmqraft doctor`` names the causes when clusters of real processes are broken."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import signal
import socket
import time
from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any

import zmqraft
from support import process_cluster
from support.command import WAIT_TIMEOUT_S, free_ports, printed, run_command
from support.local_cluster import RELAXED_TIMEOUTS, SECRET, running_cluster, wait_for
from support.process import ZMQRAFT, running_peer
from support.process_cluster import ProcessCluster
from zmqraft.cli.doctor import look
from zmqraft.cli.findings import Finding, examine
from zmqraft.cli.options import ClusterAddress
from zmqraft.client import ZmqRaftSubscriber
from zmqraft.protocol import Protocols
from zmqraft.server.config.validation import camel_case
from zmqraft.utils import PeerResponse

#: What may be true on the machine that runs the tests.
_BUSY = {"slow disk", "disk filling", "many elections"}
#: Python runs this at the start of a peer, which then has an old version, a wrong clock and a slow disk.
_ODD = """
import os
import time
import zmqraft
now, fdatasync = time.time, os.fdatasync
time.time = lambda: now() - 3600
os.fdatasync = lambda handle: time.sleep(0.5) or fdatasync(handle)
zmqraft.__version__ = "0.0.9"
"""


class Stores(ProcessCluster):
    """A cluster of key-value stores, in which a peer can get another configuration."""

    command = (*ZMQRAFT, "kv", "run")

    def restart(self, peer_id: str, environment: Mapping[str, str] | None = None, **settings: Any) -> None:
        """Kill a peer, and start it with other settings."""
        if peer_id in self.running:
            self.kill(peer_id)
        self.configure(peer_id, **settings)
        self.start(peer_id, env=environment)

    def status(self, peer_id: str) -> dict[str, Any]:
        with self.peer_client(peer_id) as client:
            (status,) = client.request(Protocols.PEER_STATUS, timeout=WAIT_TIMEOUT_S)
            return dict(status)


def problems(*arguments: str | Path, status: int = 1, except_for: Container[str] = _BUSY) -> dict[str, list[str]]:
    """Run the command, and return the peers with each problem."""
    result = run_command("doctor", "--json", *arguments)
    findings = [json.loads(line) for line in result.stdout.splitlines()]
    assert result.stderr == b""
    assert result.returncode == (status if findings else 0)
    assert all(finding["wrong"] and finding["remedy"] for finding in findings)
    found: dict[str, list[str]] = {}
    for finding in findings:
        if finding["problem"] not in except_for:
            found.setdefault(finding["problem"], []).extend(finding["peers"])
    return {problem: sorted(set(peers)) for problem, peers in found.items()}


def test_a_cluster_that_is_broken_in_one_way_after_another(tmp_path: Path) -> None:
    patient = {camel_case(name): value for name, value in RELAXED_TIMEOUTS.items()}
    data = {"path": str(tmp_path / "data"), "appendIdToPath": True, "compact": {"afterBytes": 10_000}}
    with Stores(tmp_path, 3, data=data, **patient) as cluster:
        config = cluster.config
        cluster.start()
        client = cluster.client()

        def put(value: str) -> str:
            result = run_command("kv", "put", "-c", config, "key", value)
            assert result.returncode == 0, result
            return result.stdout.decode().strip()

        put("value")
        assert problems("-c", config) == {}
        leader = next(peer_id for peer_id in cluster.ids if cluster.status(peer_id)["state"] == "Leader")
        odd, other = (peer_id for peer_id in cluster.ids if peer_id != leader)

        with ZmqRaftSubscriber([*cluster.urls.values()], secret=process_cluster.SECRET, consumer="billing"):
            wait_for(lambda: client.request_log_info().consumers, "the consumer")
        put("x" * 20_000)
        wait_for(lambda: client.request_log_info().waits_for, "the snapshot")
        assert problems("-c", config) == {"consumer behind": []}
        client.forget_consumer("billing")

        cluster.running[odd].send_signal(signal.SIGSTOP)
        assert problems("-c", config) == {"majority at risk": [odd], "frozen": [odd]}
        cluster.kill(odd)
        assert problems("-c", config) == {"majority at risk": [odd], "does not run": [odd]}

        # The next peer has several problems at once.
        index = put("another value")
        cluster.restart(odd)
        wait_for(lambda: cluster.status(odd)["lastApplied"] >= int(index), "the last entry")
        cluster.kill(odd)
        assert run_command("skip", tmp_path / "data" / odd, index).returncode == 0
        (tmp_path / "data" / odd).chmod(0o755)
        (tmp_path / "sitecustomize.py").write_text(_ODD)
        path = f"{tmp_path}:{Path(zmqraft.__file__).parents[1]}"
        cluster.restart(odd, {"PYTHONPATH": path}, electionTimeoutMax=5000)
        assert problems("-c", config) == {
            "forgotten skip": sorted([leader, other]),
            "different settings": [odd],
            "clock": [odd],
            "old version": [odd],
            "exposed files": [odd],
        }

        put("a third value")
        wait_for(lambda: cluster.status(odd)["recentSyncSeconds"], "a sync")
        assert odd in problems("-c", config, except_for=())["slow disk"]

        # Whoever has a wrong secret cannot know whether the cluster works.
        assert problems("-c", config, "-k", "wrong") == {"silent": cluster.ids}

        data["path"] = str(tmp_path / "other")
        cluster.restart(odd, data=data, secret="another")
        wait_for(lambda: odd in cluster.status(leader)["wrongSecrets"], "a poll")
        assert problems("-c", config) == {"majority at risk": [odd], "wrong secret": [odd]}

        data["path"] = str(tmp_path / "third")
        cluster.restart(odd, data=data, peers=[[odd, cluster.urls[odd]]])
        assert problems("-c", config) == {"majority at risk": [odd], "other cluster": [odd]}

        cluster.kill(other)
        assert problems("-c", config, status=3) == {
            "no majority": sorted([odd, other]),
            "does not run": [other],
            "other cluster": [odd],
        }


def test_a_second_cluster_beside_the_one_with_the_data(tmp_path: Path) -> None:
    urls = {peer_id: f"tcp://127.0.0.1:{port}" for peer_id, port in zip("abc", free_ports(3), strict=True)}
    alone, others, config = (tmp_path / f"{name}.json" for name in ("alone", "others", "cluster"))
    for path, ids in ((alone, "a"), (others, "bc"), (config, "abc")):
        peers = [{"id": peer_id, "url": urls[peer_id]} for peer_id in ids]
        data = {"path": str(tmp_path), "appendIdToPath": True}
        path.write_text(json.dumps({"raft": {"peers": peers, "data": data}}))
    with running_peer(alone, "a"):
        printed("update", "-u", urls["a"], input=b"1\n2\n3\n4\n5\n")
        with running_peer(others, "b"), running_peer(others, "c"):
            printed("update", "-u", urls["b"], input=b"1\n")
            found = run_command("doctor", "-c", config).stdout.decode()
            assert "Its log is longer: 6 entries" in found.partition("a belongs to another cluster")[2]


def test_what_only_the_peers_can_see(tmp_path: Path) -> None:
    """A healthy cluster gets a short answer. Then its peers say something else."""
    with running_cluster(tmp_path, 3, **RELAXED_TIMEOUTS) as peers:
        wait_for(lambda: all(peer.last_applied for peer in peers), "the first entry")
        # This is another url of a member.
        url = peers[0].url.replace("127.0.0.1", "localhost")
        address = ClusterAddress((url,), SECRET, WAIT_TIMEOUT_S)
        healthy = look(address)
        shown = run_command("doctor", "-u", url, "-k", SECRET.decode()).stdout.decode()
        leader = peers[0].leader_id
    assert shown.startswith(f"{leader} leads, and 3 of 3 members answer.")
    assert {finding.kind for finding in examine(healthy)} <= _BUSY
    follower = next(peer.id for peer in healthy.peers if peer.id != leader)

    def findings(peer_id: str, log: Mapping[str, Any] | None = None, **status: Any) -> list[Finding]:
        """Return what is found if a peer says something else in its status, or about its log."""
        changed = []
        for peer in healthy.peers:
            calm = {**peer.status, "diskFree": None, "recentSyncSeconds": None, "leaders": []}
            answer = dataclasses.replace(peer.answer, status=calm)
            if peer.id == peer_id:
                assert answer.log is not None
                new_log = dataclasses.replace(answer.log, **(log or {}))
                answer = dataclasses.replace(answer, log=new_log, status={**calm, **status})
            changed.append(dataclasses.replace(peer, answer=answer))
        return examine(dataclasses.replace(healthy, peers=changed))

    def found(peer_id: str, **changes: Any) -> set[tuple[str, tuple[str, ...]]]:
        return {(each.kind, each.peers) for each in findings(peer_id, **changes)}

    assert found(leader) == set()
    (keys,) = findings(leader, authorizedKeys="some")  # the others have none
    assert "set keys in the configuration file" in keys.remedy
    followers = next(peer for peer in healthy.peers if peer.id == leader).status["followers"]
    for name, value, kind in [("contactSeconds", 60, "cut off"), ("hasLostData", True, "lost data")]:
        changed = {**followers, follower: {**followers[follower], name: value}}
        assert found(leader, followers=changed) == {(kind, (follower,))}
    now = time.time()
    for name, value, kind, about in [
        ("diskShortage", "0 KiB are free", "disk full", (follower,)),
        ("diskFree", 10**8, "disk filling", (follower,)),
        ("recentSyncSeconds", 0.5, "slow disk", (follower,)),
        ("logSize", 10**10, "large log", (follower,)),
        ("authorizedKeys", "others", "different keys", (follower,)),
        ("wrongSecrets", {"": 1.0}, "client with a wrong secret", (follower,)),
        ("leaders", [["1", term, now, "no heartbeat from 2"] for term in range(4)], "many elections", ()),
    ]:
        assert found(follower, **{name: value}) == {(kind, about)}
    others = tuple(peer.id for peer in healthy.peers if peer.id != follower)
    assert found(follower, objects={"failure": "they differ"}) == {
        ("objects unusable", (follower,)),
        ("no objects", others),
    }
    # A wiped member whose list has only former members must not be told to start them, or to bootstrap.
    lost = {"state": "bootstrapping", "waitingFor": ["former"], "message": "waiting for former"}
    (outdated,) = findings(follower, admission=lost)
    assert "current list of peers" in outdated.remedy
    assert found(leader, log={"is_leader": False}) == {("no leader", ())}
    assert found(follower, log={"last_applied": -20_000}) == {("behind", (follower,))}
    consumers = {"bill": 9, "billing": 1, "state": 1}
    for reason, remedies in [
        ("billing and state must read the entries up to 9 first", ["Start billing and state again."]),
        ("the state machine must apply the entries up to 9 first", []),
        ("the request ids up to entry 9 must be forgotten first, because billing may run zmq-raft", []),
    ]:
        behind = findings(leader, log={"consumers": consumers, "waits_for": reason})
        assert [each.remedy.partition(" If ")[0] for each in behind if each.kind == "consumer behind"] == remedies
    hanging = [
        peer if peer.id == leader else dataclasses.replace(peer, answer=PeerResponse()) for peer in healthy.peers
    ]
    kinds = {finding.kind for finding in examine(dataclasses.replace(healthy, peers=hanging))}
    assert kinds - _BUSY == {"hangs", "no majority"}
    members = {peer.id: peer.url for peer in healthy.peers if peer.id != follower}
    kinds = {finding.kind for finding in examine(dataclasses.replace(healthy, members=members, listed=healthy.members))}
    assert kinds - _BUSY == {"two members", "not a member", "outdated file"}


def test_old_members_that_come_back_after_a_recovery(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.start()
        with cluster.client() as client:
            cluster.wait_applied(client.request_update(None, b"data"))
        cluster.stop()
        assert run_command("recover", "-c", cluster.config, "-y", "2").returncode == 0
        cluster.start()
        with cluster.peer_client("1") as old, cluster.peer_client("2") as survivor:
            wait_for(lambda: survivor.request_log_info().is_leader, "the survivor")
            wait_for(lambda: old.request_log_info().leader_id in ("1", "3"), "the old members")
        assert "2" in problems("-c", cluster.config)["several leaders"]


def test_a_silent_program_at_the_url_of_a_peer() -> None:
    """A web server, for example, waits for a request."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        result = run_command("doctor", "-u", f"127.0.0.1:{server.getsockname()[1]}", "--timeout", "0.5")
    assert "the process is frozen, or it is another program" in result.stdout.decode()


def test_keys(tmp_path: Path) -> None:
    """One peer has no keys, and one has others."""
    ports = free_ports(3)
    urls = [f"127.0.0.1:{port}" for port in ports]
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
            stack.enter_context(running_peer(tmp_path / name / "cluster.yaml", peer_id))
        assert problems("-c", config, status=3) == {"not admitted": ["a"], "no keys": ["b"], "wrong key": ["c"]}
        assert problems("-u", urls[0]) == {"keys needed": [f"tcp://{urls[0]}"]}
    (tmp_path / "right/keys/admin").chmod(0o644)
    assert problems("-c", config) == {"exposed files": []}
