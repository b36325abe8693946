"""``zmqraft doctor`` diagnoses broken clusters of real processes."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import signal
import socket
import sys
import time
from collections.abc import Container, Mapping
from pathlib import Path
from typing import Any

import zmqraft
from support import totals
from support.command import WAIT_TIMEOUT_S, free_ports, printed, run_command
from support.local_cluster import RELAXED_TIMEOUTS, SECRET, running_cluster, wait_for
from support.process import running_peer
from support.process_cluster import ProcessCluster
from zmqraft.cli.doctor.probe import probe_cluster
from zmqraft.cli.options import ClusterAddress
from zmqraft.monitor.checks import Finding, run_checks
from zmqraft.protocol import Protocols
from zmqraft.server.config.validation import camel_case
from zmqraft.utils import PeerResponse

#: Findings that a busy test machine can cause.
_BUSY = {"slow disk", "disk filling", "many elections"}
#: Gives a peer an old version, a wrong clock and a slow disk.
_FAULTY_SITECUSTOMIZE = """
import os
import time
import zmqraft
now, fdatasync = time.time, os.fdatasync
time.time = lambda: now() - 3600
os.fdatasync = lambda handle: time.sleep(0.5) or fdatasync(handle)
zmqraft.__version__ = "0.0.9"
"""


class Reconfigurable(ProcessCluster):
    """A cluster in which a peer can get another configuration."""

    command = (sys.executable, totals.__file__)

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
    assert all(finding["message"] and finding["remedy"] for finding in findings)
    found: dict[str, list[str]] = {}
    for finding in findings:
        if finding["problem"] not in except_for:
            found.setdefault(finding["problem"], []).extend(finding["peers"])
    return {problem: sorted(set(peers)) for problem, peers in found.items()}


def test_successive_failures(tmp_path: Path) -> None:
    relaxed = {camel_case(name): round(value * 1000) for name, value in RELAXED_TIMEOUTS.items()}
    data = {"path": str(tmp_path / "data"), "appendIdToPath": True}
    with Reconfigurable(tmp_path, 3, data=data, **relaxed) as cluster:
        config = cluster.config
        cluster.start()

        def put(value: str) -> str:
            result = run_command("log", "append", "-c", config, value)
            assert result.returncode == 0, result
            return result.stdout.decode().strip()

        put("1")
        assert problems("-c", config) == {}
        leader = next(peer_id for peer_id in cluster.ids if cluster.status(peer_id)["state"] == "Leader")
        faulty, other = (peer_id for peer_id in cluster.ids if peer_id != leader)

        cluster.running[faulty].send_signal(signal.SIGSTOP)
        assert problems("-c", config) == {"quorum at risk": [faulty], "frozen": [faulty]}
        cluster.kill(faulty)
        assert problems("-c", config) == {"quorum at risk": [faulty], "not running": [faulty]}

        # The next peer has several problems at once.
        index = put("2")
        cluster.restart(faulty)
        wait_for(lambda: cluster.status(faulty)["lastApplied"] >= int(index), "the last entry")
        cluster.kill(faulty)
        (tmp_path / "data" / faulty).chmod(0o755)
        (tmp_path / "sitecustomize.py").write_text(_FAULTY_SITECUSTOMIZE)
        path = f"{tmp_path}:{Path(zmqraft.__file__).parents[1]}"
        cluster.restart(faulty, {"PYTHONPATH": path}, electionTimeoutMax=5000)
        assert problems("-c", config) == {
            "different settings": [faulty],
            "clock": [faulty],
            "old version": [faulty],
            "exposed files": [faulty],
        }

        put("3")
        wait_for(lambda: cluster.status(faulty)["recentSyncSeconds"], "a sync")
        assert faulty in problems("-c", config, except_for=())["slow disk"]

        # With a wrong secret, doctor cannot tell whether the cluster is available.
        assert problems("-c", config, "-k", "wrong") == {"no response": cluster.ids}

        data["path"] = str(tmp_path / "other")
        cluster.restart(faulty, data=data, secret="another")
        wait_for(lambda: faulty in cluster.status(leader)["wrongSecrets"], "a poll")
        assert problems("-c", config) == {"quorum at risk": [faulty], "wrong secret": [faulty]}

        data["path"] = str(tmp_path / "third")
        cluster.restart(faulty, data=data, peers=[[faulty, cluster.urls[faulty]]])
        assert problems("-c", config) == {"quorum at risk": [faulty], "other cluster": [faulty]}

        cluster.kill(other)
        assert problems("-c", config, status=3) == {
            "no quorum": sorted([faulty, other]),
            "not running": [other],
            "other cluster": [faulty],
        }


def test_second_cluster_with_shorter_log(tmp_path: Path) -> None:
    urls = {peer_id: f"tcp://127.0.0.1:{port}" for peer_id, port in zip("abc", free_ports(3), strict=True)}
    alone, others, config = (tmp_path / f"{name}.json" for name in ("alone", "others", "cluster"))
    for path, ids in ((alone, "a"), (others, "bc"), (config, "abc")):
        peers = [{"id": peer_id, "url": urls[peer_id]} for peer_id in ids]
        data = {"path": str(tmp_path), "appendIdToPath": True}
        path.write_text(json.dumps({"raft": {"peers": peers, "data": data}}))
    with running_peer(alone, "a"):
        printed("log", "append", "-u", urls["a"], input=b"1\n2\n3\n4\n5\n")
        with running_peer(others, "b"), running_peer(others, "c"):
            printed("log", "append", "-u", urls["b"], input=b"1\n")
            found = run_command("doctor", "-c", config).stdout.decode()
            assert "Its log is longer: 6 entries" in found.partition("a belongs to another cluster")[2]


def test_findings_from_peer_status(tmp_path: Path) -> None:
    """Probe a healthy cluster once, then run the checks on modified copies of the responses."""
    with running_cluster(tmp_path, 3, **RELAXED_TIMEOUTS) as peers:
        wait_for(lambda: all(peer.last_applied for peer in peers), "the first entry")
        # An alias of a member's URL.
        url = peers[0].url.replace("127.0.0.1", "localhost")
        address = ClusterAddress((url,), SECRET, WAIT_TIMEOUT_S)
        healthy = probe_cluster(address)
        shown = run_command("doctor", "-u", url, "-k", SECRET.decode()).stdout.decode()
        leader = peers[0].leader_id
    assert shown.startswith(f"Leader: {leader}. 3 of 3 members are up.")
    assert {finding.kind for finding in run_checks(healthy)} <= _BUSY
    follower = next(peer.id for peer in healthy.peers if peer.id != leader)

    def findings(peer_id: str, log: Mapping[str, Any] | None = None, **status: Any) -> list[Finding]:
        """Return the findings after overriding fields in a peer's status or log info."""
        changed = []
        for peer in healthy.peers:
            quiet = {**peer.status, "diskFree": None, "recentSyncSeconds": None, "leaders": []}
            response = dataclasses.replace(peer.response, status=quiet)
            if peer.id == peer_id:
                assert response.log is not None
                new_log = dataclasses.replace(response.log, **(log or {}))
                response = dataclasses.replace(response, log=new_log, status={**quiet, **status})
            changed.append(dataclasses.replace(peer, response=response))
        return run_checks(dataclasses.replace(healthy, peers=changed))

    def found(peer_id: str, **changes: Any) -> set[tuple[str, tuple[str, ...]]]:
        return {(each.kind, each.peers) for each in findings(peer_id, **changes)}

    assert found(leader) == set()
    (keys,) = findings(leader, authorizedKeys="some")  # the others have none
    assert "set keys in the configuration file" in keys.remedy
    followers = next(peer for peer in healthy.peers if peer.id == leader).status["followers"]
    for name, value, kind in [("contactSeconds", 60, "partitioned"), ("hasLostData", True, "lost data")]:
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
    # A wiped member whose list has only former members must not be told to start them, or to bootstrap.
    lost = {"state": "bootstrapping", "waitingFor": ["former"], "message": "waiting for former"}
    (outdated,) = findings(follower, admission=lost)
    assert "current members as its peers" in outdated.remedy
    assert found(leader, log={"is_leader": False}) == {("no leader", ())}
    assert found(follower, log={"last_applied": -20_000}) == {("behind", (follower,))}
    hanging = [
        peer if peer.id == leader else dataclasses.replace(peer, response=PeerResponse()) for peer in healthy.peers
    ]
    kinds = {finding.kind for finding in run_checks(dataclasses.replace(healthy, peers=hanging))}
    assert kinds - _BUSY == {"unresponsive", "no quorum"}
    members = {peer.id: peer.url for peer in healthy.peers if peer.id != follower}
    kinds = {
        finding.kind
        for finding in run_checks(dataclasses.replace(healthy, members=members, configured=healthy.members))
    }
    assert kinds - _BUSY == {"two members", "not a member", "outdated file"}


def test_former_members_restart_after_recovery(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.start()
        with cluster.client() as client:
            cluster.wait_applied(client.request_update(None, b"data"))
        cluster.stop()
        assert run_command("data", "recover", "-c", cluster.config, "-y", "2").returncode == 0
        cluster.start()
        with cluster.peer_client("1") as old, cluster.peer_client("2") as survivor:
            wait_for(lambda: survivor.request_log_info().is_leader, "the survivor")
            wait_for(lambda: old.request_log_info().leader_id in ("1", "3"), "the old members")
        assert "2" in problems("-c", cluster.config)["several leaders"]


def test_silent_service_on_peer_port() -> None:
    """A web server, for example, waits for a request."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        result = run_command("doctor", "-u", f"127.0.0.1:{server.getsockname()[1]}", "--timeout", "0.5")
    assert "it is frozen, or another service uses the port" in result.stdout.decode()


def test_missing_and_wrong_keys(tmp_path: Path) -> None:
    """One peer has no keys, and one has the wrong key."""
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
