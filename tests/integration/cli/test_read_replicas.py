"""Operating a read replica of an encrypted cluster: authorize, watch, promote, remove, repair and recover from it."""

from __future__ import annotations

import json
import shutil
import threading
import time
from collections.abc import Collection, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from support.clusters.local_cluster import SteadyCluster, wait_for
from support.clusters.variants import Words
from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_ports, printed, run_command
from support.process import running_peer
from zmqraft import KeyValue, LogEntry, Peer, StateMachineBase
from zmqraft.cli import alarm
from zmqraft.cli.options import ClusterAddress
from zmqraft.config.loading import load_settings
from zmqraft.errors import CorruptionError
from zmqraft.monitor import PeerCollector
from zmqraft.server.monitor.dashboard import Dashboard
from zmqraft.server.monitor.probe import Cluster
from zmqraft.server.monitor.source import PeerHealth, source_of
from zmqraft.server.runtime.peer import ZmqRaft

TIMEOUT = ("--timeout", str(WAIT_TIMEOUT_S))
WORD = b"unmistakable"


def init(directory: Path, members: str = "a") -> Path:
    """Return a file with these members, and the spare "d"."""
    names = f"{members}d"
    *peers, d = (f"{name}=127.0.0.1:{port}" for name, port in zip(names, free_ports(len(names)), strict=True))
    result = run_command("init", directory, *peers, "--spare", d)
    assert f"zmqraft keys authorize {directory}/keys/d\n" in result.stderr.decode()
    return directory / "cluster.yaml"


def authorize(config: Path) -> None:
    assert run_command("keys", "authorize", config.parent / "keys/d").returncode == 0


def start(cluster: SteadyCluster, config: Path, ids: str) -> list[ZmqRaft]:
    return [cluster.add(load_settings(config, id=name), Words()) for name in ids]


def count(peer: ZmqRaft) -> bytes | None:
    return peer.query(WORD, timeout=WAIT_TIMEOUT_S)


def metrics(peer: ZmqRaft) -> dict[str, float]:
    return {each.name: each.samples[0].value for each in PeerCollector(peer).collect() if "read_replica" in each.name}


def records(*arguments: Any) -> list[dict[str, Any]]:
    return [json.loads(line) for line in run_command(*arguments, "--json").stdout.splitlines()]


def damage(directory: Path) -> None:
    (path,) = (each for each in directory.rglob("*") if each.is_file() and WORD in each.read_bytes())
    path.write_bytes(path.read_bytes().replace(WORD, WORD.upper()))


@pytest.fixture
def config(tmp_path: Path) -> Path:
    return init(tmp_path)


@pytest.fixture
def cluster(config: Path) -> Iterator[SteadyCluster]:
    """The member "a" and the read replica "d", which have applied one `WORD`, and then another entry."""
    authorize(config)
    with SteadyCluster() as cluster:
        a, d = start(cluster, config, "ad")
        for word in (WORD, b"other"):
            a.apply(word, timeout=WAIT_TIMEOUT_S)
        assert count(d) == b"1"
        yield cluster


@pytest.mark.quick
def test_authorize(config: Path) -> None:
    keys = config.parent / "keys"
    authorize(config)
    assert run_command("keys", "new", keys / "e", "--role", "peer").returncode == 0
    assert run_command("keys", "authorize", keys / "e", "--role", "writer").returncode == 0
    assert_fails_in_one_line(run_command("keys", "authorize", keys / "d"), "already lists", "reader")
    _, d, e = (line for line in (keys / "authorized_keys").read_text().splitlines() if not line.startswith("#"))
    assert d == f"reader {printed('keys', 'public', keys / 'd').decode().strip()} d"
    assert e.startswith("writer ")


@pytest.mark.quick
def test_healthy_replica_is_shown(cluster: SteadyCluster, config: Path) -> None:
    status = run_command("status", "-c", config)
    assert (status.returncode, status.stderr.count(b"\n")) == (0, 1), status.stderr
    assert b"Read replicas: d lags by 0 entries." in status.stderr
    assert [line.split()[2] for line in status.stdout.splitlines()[1:]] == [b"leader", b"replica"]
    a, d = records("status", "-c", config)
    assert ("replica" in a, d["isMember"], d["replica"]["lagEntries"]) == (False, False, 0)
    doctor = run_command("doctor", "-c", config).stdout
    assert b"1 of 1 members are up. Read replicas: d lags by 0 entries." in doctor
    # The disk of a test may be slow or nearly full.
    assert [each for each in records("doctor", "-c", config) if "disk" not in each["problem"]] == []
    for peer in cluster.peers.values():
        board = Dashboard()
        board.update(source_of(peer).probe(WAIT_TIMEOUT_S))
        assert {each["id"]: "isReplica" in each for each in board.to_json()["members"]} == {"a": False, "d": True}
    assert metrics(cluster.peers["a"]) == {}
    values = metrics(cluster.peers["d"])
    assert (values["zmqraft_read_replica_following"], values["zmqraft_read_replica_lag_entries"]) == (1, 0)
    assert "zmqraft_read_replica_contact_age_seconds" in values
    wait_for(lambda: source_of(cluster.peers["d"]).readiness_error() is None, "readiness")


class Balance(StateMachineBase):
    """Adds ``amount`` for each entry but "checksum"."""

    def __init__(self, amount: int) -> None:
        self._amount = amount
        self._balance = 0

    def apply(self, entry: LogEntry) -> bytes:
        if entry.data != b"checksum":
            self._balance += self._amount
        return self.query(b"")

    def query(self, data: bytes) -> bytes:
        return b"%d" % self._balance


def test_diverged_replica_has_its_own_alarm_until_it_is_resynced(config: Path) -> None:
    authorize(config)
    check = ("alarm", "check", "-c", config, *TIMEOUT, "checksum")
    settings = load_settings(config, id="d")
    with SteadyCluster() as cluster:
        a = cluster.add(load_settings(config, id="a"), Balance(1))
        d = cluster.add(settings, Balance(2))
        a.apply(WORD, timeout=WAIT_TIMEOUT_S)
        wait_for(lambda: d.status()["diverged"], "the alarm")
        assert (count(d), d.query(WORD, stale=True, timeout=WAIT_TIMEOUT_S)) == (b"1", b"2")
        (finding,) = (each for each in records("doctor", "-c", config) if "diverged" in each["problem"])
        assert (finding["problem"], finding["peers"]) == ("diverged read replica", ["d"])
        assert "resync only this read replica" in finding["remedy"].partition("zmqraft snapshot")[2]
        board = Dashboard()
        board.update(source_of(a).probe(WAIT_TIMEOUT_S))
        assert {each["id"]: each.get("divergedFrom") for each in board.to_json()["members"]} == {"a": None, "d": "a"}

        cleared = run_command("alarm", "clear", "-c", config, *TIMEOUT)
        assert (cleared.returncode, b"all members, and on d" in cleared.stderr) == (0, True), cleared.stderr
        assert d.status()["diverged"] == {}
        wait_for(lambda: b"The read replica d has diverged" in run_command(*check).stdout, "the failed check")
        assert run_command(*check).returncode == 1
        assert (a.status()["diverged"], a.status()["resultMismatches"]) == ({}, 0)

        d.close()
        cleared = run_command("alarm", "clear", "-c", config, *TIMEOUT)
        assert (cleared.returncode, b"no response from d" in cleared.stderr) == (0, True), cleared.stderr
        shutil.rmtree(settings.data.directory)
        d = cluster.add(settings, Balance(1))
        wait_for(lambda: d.status()["resultsMatched"], "the comparison")
        wait_for(lambda: run_command(*check).stderr == b"", "a check that includes the replica")
        assert (run_command(*check).returncode, d.status()["diverged"]) == (0, {})


def test_diverged_replica_keeps_its_data_without_a_leader(config: Path) -> None:
    authorize(config)
    with SteadyCluster() as cluster:
        a = cluster.add(load_settings(config, id="a"), Balance(1))
        d = cluster.add(load_settings(config, id="d"), Balance(2))
        a.apply(WORD, timeout=WAIT_TIMEOUT_S)
        wait_for(lambda: d.status()["diverged"], "the alarm")
        a.close()
        (finding,) = (each for each in records("doctor", "-c", config) if "diverged" in each["problem"])
        assert "Keep the data of d" in finding["remedy"]
        assert "resync" not in finding["remedy"].lower()


class SlowChecksum(Balance):
    """Returns a wrong checksum, once `may_finish` is set."""

    def __init__(self) -> None:
        super().__init__(1)
        self.has_begun = threading.Event()
        self.may_finish = threading.Event()

    def apply(self, entry: LogEntry) -> bytes:
        self.has_begun.set()
        self.may_finish.wait(WAIT_TIMEOUT_S)
        return b"wrong"


@pytest.mark.parametrize("responds_late", [False, True])
def test_check_waits_for_a_busy_replica(config: Path, monkeypatch: pytest.MonkeyPatch, responds_late: bool) -> None:
    authorize(config)
    machine = SlowChecksum()
    clock = Mock(**{"monotonic.return_value": 0, "sleep": time.sleep})
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    probe = ClusterAddress.probe_with_spares

    def probe_in_virtual_time(address: ClusterAddress, awaited_ids: Collection[str] = ()) -> Cluster:
        """Let the checksum take ten seconds. No time passes before or after it."""
        assert time.monotonic() < deadline
        is_busy = machine.has_begun.is_set() and not machine.may_finish.is_set()
        clock.monotonic.return_value += is_busy
        if clock.monotonic() >= 10:
            machine.may_finish.set()
        if is_busy and responds_late and "d" not in awaited_ids:
            return replace(address.probe(), probed_at=clock.monotonic())
        return replace(probe(address, ["d"]), probed_at=clock.monotonic())

    monkeypatch.setattr(alarm, "time", clock)
    monkeypatch.setattr(ClusterAddress, "probe_with_spares", probe_in_virtual_time)
    with SteadyCluster() as cluster:
        cluster.add(load_settings(config, id="a"), Balance(1))
        count(cluster.add(load_settings(config, id="d"), machine))
        result = run_command("alarm", "check", "-c", config, *TIMEOUT, "checksum")
        machine.may_finish.set()
    assert (result.returncode, b"The read replica d has diverged" in result.stdout) == (1, True), result


def test_check_names_a_silent_spare(config: Path) -> None:
    with SteadyCluster() as cluster:
        cluster.add(load_settings(config, id="a"), Balance(1))
        result = run_command("alarm", "check", "-c", config, *TIMEOUT, "checksum")
    assert (result.returncode, b"no response from d" in result.stderr) == (0, True), result


@pytest.mark.quick
def test_replica_without_leader_is_not_ready(config: Path) -> None:
    with SteadyCluster() as cluster:
        (d,) = start(cluster, config, "d")
        assert "does not follow the cluster: no leader responds" in str(PeerHealth(lambda: d).readiness_error())
        assert metrics(d) == {"zmqraft_read_replica_following": 0}


def test_replica_of_objects_without_leader_is_not_ready(config: Path) -> None:
    with Peer.from_config(config, KeyValue(), id="d", wait=False) as peer:
        source = source_of(peer)
        wait_for(lambda: "cluster: no leader responds" in str(source.readiness_error()), "the reason")


def test_unauthorized_replica(config: Path) -> None:
    with running_peer(config, "a"), running_peer(config, "d") as d:
        d.wait_logged("d is a read replica. To add it: zmqraft member add -c FILE d")
        d.wait_logged(f"zmqraft keys authorize {config.parent}/keys/d")
        printed("log", "append", "-c", config, *TIMEOUT, input=b"entry")
        (finding,) = (each for each in records("doctor", "-c", config) if "disk" not in each["problem"])
        assert (finding["problem"], finding["peers"]) == ("replica not following", ["d"])
        assert "zmqraft keys authorize" in finding["remedy"]
        authorize(config)
        wait_for(lambda: b"d lags by 0" in run_command("status", "-c", config).stderr, "the replica")


@pytest.mark.quick
def test_promotion_and_removal(cluster: SteadyCluster, config: Path) -> None:
    assert run_command("member", "add", "d", "-c", config, *TIMEOUT).returncode == 0
    assert [each["isMember"] for each in records("status", "-c", config)] == [True, True]
    removal = run_command("member", "remove", "d", "-c", config, *TIMEOUT)
    assert b"d keeps the role reader, because" in removal.stderr


def test_removal_without_a_copy_of_the_authorized_keys(cluster: SteadyCluster, config: Path, tmp_path: Path) -> None:
    (tmp_path / "laptop").mkdir()
    options = ("-c", config, "--keys", shutil.copy(tmp_path / "keys/admin", tmp_path / "laptop"), *TIMEOUT)
    assert run_command("member", "add", "d", *options).returncode == 0
    assert b"d keeps access if authorized_keys" in run_command("member", "remove", "d", *options).stderr


def test_corrupt_entry_is_repaired_from_the_leader(cluster: SteadyCluster, config: Path, tmp_path: Path) -> None:
    cluster.peers["d"].close()
    damage(tmp_path / "data/d")
    (d,) = start(cluster, config, "d")
    assert count(d) == b"1"


@pytest.mark.parametrize("compacted_id", ["a", "d"], ids=["entry that the leader has compacted", "snapshot"])
def test_repair_that_needs_a_snapshot_fails(
    cluster: SteadyCluster, config: Path, tmp_path: Path, compacted_id: str
) -> None:
    cluster.peers[compacted_id].compact(force=True, timeout=WAIT_TIMEOUT_S)
    cluster.peers["d"].close()
    directory = tmp_path / "data/d"
    if compacted_id == "d":
        (directory / "snap").write_bytes((directory / "snap").read_bytes().replace(WORD, WORD.upper()))
    else:
        damage(directory)
    with pytest.raises(CorruptionError, match=r"key of a read replica.*move the data directory away"):
        start(cluster, config, "d")


@pytest.mark.quick
def test_snapshot(cluster: SteadyCluster, config: Path) -> None:
    """A rollback needs this: the older code must find no entry to replay."""
    index = cluster.peers["a"].commit_index
    result = run_command("snapshot", "d", "-c", config, *TIMEOUT)
    assert result.returncode == 0, result.stderr
    assert cluster.peers["d"].status()["firstIndex"] > index
    cluster.peers["d"].close()
    assert_fails_in_one_line(run_command("snapshot", "d", "-c", config), "d does not respond")
    (d,) = start(cluster, config, "d")
    assert count(d) == b"1"


@pytest.mark.usefixtures("cluster")
def test_named_replica_gets_the_full_timeout(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.cli.options.SPARE_TIMEOUT_S", 1e-6)
    assert printed("scrub", "d", "-c", config, *TIMEOUT) == b"d has no damage.\n"


@pytest.mark.quick
def test_scrub(cluster: SteadyCluster, config: Path, tmp_path: Path) -> None:
    scrub = ("scrub", "-c", config, *TIMEOUT)
    assert printed(*scrub) == b"a has no damage.\nd has no damage.\n"
    cluster.peers["d"].compact(force=True, timeout=WAIT_TIMEOUT_S)
    snapshot = tmp_path / "data/d/snap"
    snapshot.write_bytes(snapshot.read_bytes().replace(WORD, WORD.upper()))
    result = run_command(*scrub, "d")
    assert (result.returncode, result.stdout.startswith(b"d has damaged files")) == (1, True), result.stderr
    cluster.peers["d"].close()
    result = run_command(*scrub)
    assert (result.returncode, b"The spare d does not respond" in result.stderr) == (0, True)
    assert_fails_in_one_line(run_command(*scrub, "d"), "d was not scrubbed")


def test_last_copy(cluster: SteadyCluster, config: Path) -> None:
    cluster.peers["a"].close()
    assert b"other cluster" not in run_command("doctor", "-c", config).stdout
    assert printed("scrub", "d", "-c", config) == b"d has no damage.\n"
    assert run_command("snapshot", "d", "--allow-lag", "-c", config).returncode == 0


def test_stopped_spare_is_named(cluster: SteadyCluster, config: Path) -> None:
    cluster.peers["d"].close()
    status = run_command("status", "-c", config)
    assert (status.returncode, b"The spare d does not respond." in status.stderr) == (0, True)
    assert b"The spare d does not respond." in run_command("doctor", "-c", config).stdout


@pytest.mark.quick
def test_plain_log_from_config(config: Path) -> None:
    authorize(config)
    with ZmqRaft.from_config(config, id="a"), ZmqRaft.from_config(config, id="d") as d:
        index = int(printed("log", "append", "-c", config, *TIMEOUT, input=b"entry"))
        wait_for(lambda: d.last_applied >= index, "the entry")
        assert d.status()["stateMachine"] is None


def test_offline_tools(cluster: SteadyCluster, config: Path, tmp_path: Path) -> None:
    index = cluster.peers["d"].last_applied
    cluster.peers["d"].close()
    compaction = run_command(
        "data", "compact", "-c", config, "-s", "support.clusters.variants:Words", "--force", "--index", str(index), "d"
    )
    assert compaction.returncode == 0, compaction.stderr
    for command in ("verify", "inspect"):
        assert run_command("data", command, tmp_path / "data/d").returncode == 0
    (d,) = start(cluster, config, "d")
    assert count(d) == b"1"


@pytest.mark.parametrize("is_moved", [False, True], ids=["left under spares", "moved to peers"])
def test_recovery_from_a_replica(tmp_path: Path, is_moved: bool) -> None:
    config = init(tmp_path, "ab")
    authorize(config)
    with SteadyCluster() as cluster:
        a, _, d = start(cluster, config, "abd")
        a.apply(WORD, timeout=WAIT_TIMEOUT_S)
        assert count(d) == b"1"
    for name in "ab":
        shutil.rmtree(tmp_path / "data" / name)
    recovery = run_command("data", "recover", "-c", config, "--yes", "d")
    assert (recovery.returncode, b"move d from spares to peers" in recovery.stderr) == (0, True), recovery.stderr
    if is_moved:
        lines = config.read_text().splitlines(keepends=True)
        (line,) = (each for each in lines if 'id: "d"' in each)
        config.write_text("".join(lines).replace(f"  spares:\n{line}", "").replace("  peers:\n", f"  peers:\n{line}"))
    with SteadyCluster() as cluster:
        d, a, b = start(cluster, config, "dab")
        wait_for(lambda: all(sorted(peer.peers) == [*"abd"] and peer.is_admitted for peer in (a, b, d)), "the members")
        assert d.apply(WORD, timeout=WAIT_TIMEOUT_S) == b"2"
        assert count(a) == count(b) == b"2"


def test_recovery_from_a_replica_of_objects(config: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Afterward, "a" is a follower whose ``peers`` setting lists only itself."""
    authorize(config)
    with (
        Peer.from_config(config, KeyValue(), id="d", wait=False, timeout=WAIT_TIMEOUT_S) as d,
        Peer.from_config(config, store := KeyValue(), id="a", timeout=WAIT_TIMEOUT_S) as a,
    ):
        a.apply(store.put, "key", 1)
        d.refresh()
    shutil.rmtree(tmp_path / "data/a")
    assert run_command("data", "recover", "-c", config, "--yes", "d").returncode == 0
    with (
        Peer.from_config(config, KeyValue(), id="d", timeout=WAIT_TIMEOUT_S),
        Peer.from_config(config, store := KeyValue(), id="a", timeout=WAIT_TIMEOUT_S),
    ):
        assert store.get("key") == 1
    assert caplog.text.count("created a new, empty cluster") == 1
