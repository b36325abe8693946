"""The simulator is deterministic, detects known bugs, and finds none with fresh seeds."""

from __future__ import annotations

import os
import subprocess
import sys
import zlib
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from random import Random
from unittest import mock
from unittest.mock import Mock

import pytest

from simulator import command
from simulator.clients import SimulatedClient
from simulator.cluster import SimulatedCluster
from simulator.disk import PowerCut, SimulatedDisk
from simulator.environment import Violation
from simulator.fault_plan import APPLICATION_KINDS, KINDS, REPLICA_KINDS, Fault, draw_faults
from simulator.faults import Faults
from simulator.machine import KeyValueMachine, encode_command
from simulator.network import Network
from simulator.protocol_invariants import ProtocolInvariants, ResponseTracker
from simulator.run import OBJECTS, PLAIN, REPLICA_SHARE, SUBSCRIBER_SHARE, Workload, run_seed, shrink
from simulator.thresholds import draw_thresholds
from simulator.trace import Trace
from support.builds import BUILDS, COMPILED
from support.mutants.catalog import MUTANTS, first_seed
from support.mutants.patches import changed
from zmqraft import constants
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, encode_uint
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.peers.remote_peer import RemotePeer
from zmqraft.storage import MemorySnapshot

ROOT = Path(__file__).parent.parent.parent
#: What must happen to the calls of `CallingClient` for its checks to mean something.
CALL_EVENTS = (
    "abandoned producers",
    "follower queries",
    "forgotten results",
    "local results",
    "produced updates",
    "queries",
    "refused producers",
    "results",
)
#: What must happen in the applications for their checks to mean something.
OBJECT_EVENTS = (
    "corrupted replicas",
    "handovers",
    "locks",
    "ring events",
    "takeovers",
    "unknown outcomes",
    "upgrade events",
    "watched changes",
)


def fresh_seed() -> int:
    """Return a seed that differs between commits. `.ci/run` may set it, where there is no repository."""
    given = os.environ.get("ZMQRAFT_FIRST_SEED")
    if given is not None:
        return int(given)
    commit = subprocess.run(
        ["git", "rev-parse", "HEAD"], cwd=ROOT, capture_output=True, text=True, check=False
    ).stdout.strip()
    return 100_000 + zlib.crc32(commit.encode()) % 1_000_000_000


def check(seed: int, workload: Workload) -> None:
    share = workload.subscriber_share or SUBSCRIBER_SHARE
    workload = replace(workload, thresholds=None, subscriber_share=share, replica_share=REPLICA_SHARE)
    result = run_seed(seed, workload=workload)
    options = "--objects " * workload.has_applications + "--plain " * workload.is_plain
    assert result.violation is None, (
        f"{result.message}\nthresholds: {draw_thresholds(seed)}\n"
        f"python -m tests.simulator {options}--seeds 1 --first-seed {seed} --trace trace.txt"
    )


@pytest.mark.quick("objects")
@pytest.mark.parametrize("workload", [Workload(), OBJECTS, PLAIN], ids=["log", "objects", "plain"])
def test_fresh_seeds(workload: Workload, capsys: pytest.CaptureFixture[str]) -> None:
    """Run 4 new seeds. `.ci/run` runs hundreds."""
    first = fresh_seed()
    with capsys.disabled():
        print(f" [seeds {first} to {first + 3}]", end="")
    for seed in range(first, first + 4):
        check(seed, workload)


@pytest.mark.slow
def test_process_starts_while_only_member_is_corrupted() -> None:
    """The cluster shrinks to one member, just after several replicas were corrupted."""
    corruptions = [Fault("state corruption", 0.39, 0, 0, number) for number in range(12)]
    for seed in range(30, 130):
        result = run_seed(seed, [Fault("membership change", 0.4, 0, 1, seed), *corruptions], workload=OBJECTS)
        assert result.violation is None, result.message
        if result.counts["refused starts"]:
            return
    pytest.fail("The seeds no longer reach this case. Search for another.")


def hashes(seeds: int, tmp_path: Path, *options: str, **environment: str) -> str:
    """Return the hashes of runs in a new process."""
    path = tmp_path / f"{'-'.join(environment.values()) or 'plain'}.txt"
    arguments = ["--seeds", str(seeds), "--first-seed", "40", "--hashes", str(path), *options]
    done = subprocess.run(
        [sys.executable, "-m", "tests.simulator", *arguments],
        cwd=Path(__file__).parents[2],
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1].startswith(f"seeds 40 to {39 + seeds} (")
    return path.read_text(encoding="ascii")


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--objects"], ["--plain"]], ids=["log", "objects", "plain"])
def test_seed_replays_exactly(options: list[str], tmp_path: Path) -> None:
    """Traces do not depend on the hash seed, the commit loop, the build, or the number of processes."""
    first = hashes(12, tmp_path, *options, PYTHONHASHSEED="1")
    assert len(first.splitlines()) == 12
    assert len({line.split()[1] for line in first.splitlines()}) == 12
    pure = {"ZMQRAFT_NO_EXTENSIONS": "1", "ZMQRAFT_REQUIRE_EXTENSIONS": "0"}
    assert hashes(12, tmp_path, *options, "--jobs", "2", PYTHONHASHSEED="2", **pure) == first


_DISK_EVENTS = (
    "disk wipe during a membership change",
    "snapshot repair",
    "power cut after a kill",
    "refused older disk",
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workload", "kinds"),
    [
        (Workload(), [*KINDS, *_DISK_EVENTS, *CALL_EVENTS]),
        (OBJECTS, [*APPLICATION_KINDS, *OBJECT_EVENTS]),
        (Workload(replica_share=1.0), [*REPLICA_KINDS, *command.REPLICA_EVENTS]),
        (replace(OBJECTS, replica_share=1.0), command.REPLICA_EVENTS),
    ],
    ids=["log", "objects", "replica", "replica of objects"],
)
def test_every_fault_kind_is_delivered(workload: Workload, kinds: Iterable[str]) -> None:
    missing = set(kinds)
    for seed in range(1, 101):
        missing -= {kind for kind, count in run_seed(seed, workload=workload).counts.items() if count}
        if not missing:
            break
    assert not missing


def test_replica_that_seeks_admission_fails_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Engine, "_seeks_admission", lambda engine, now: not engine.raft.is_admitted)
    assert run_seed(1, [], workload=Workload(replica_share=1.0)).violation == "read replica"


@pytest.mark.slow
def test_undelivered_fault_fails_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """The network is patched to lose no messages. Without the delivery check, the run would pass."""
    seed = next(
        seed for seed in range(1, 100) if any(fault.kind == "connection loss" for fault in draw_faults(seed, 5.0))
    )
    monkeypatch.setattr(Network, "loss", property(lambda self: 0.0, lambda self, value: None), raising=False)
    result = run_seed(seed)
    assert result.violation == "undelivered"
    assert "loss" in result.message


@pytest.mark.slow
@pytest.mark.parametrize("run", [7000001082, 7000002349])
def test_wiped_candidate_may_vote_again(run: int) -> None:
    """In these runs, it loses its disk before any other peer has reached its term."""
    assert run_seed(run).violation is None


@pytest.mark.slow
def test_wipe_spares_quorum_of_partly_written_change() -> None:
    """In this run, the leader loses power while it writes a promotion, whose quorum needs the victim."""
    assert run_seed(8000002126).violation is None


@pytest.mark.slow
def test_corruption_spares_only_member() -> None:
    """In this run, a cluster of one member is still replaying its log when the fault begins."""
    assert run_seed(41007148, workload=OBJECTS).violation is None


@pytest.mark.slow
def test_standby_worker_finds_cluster_through_its_own_member() -> None:
    """In this run, a standby worker starts while the only peer in its list is down, and that one never returns."""
    assert run_seed(3600003838, workload=OBJECTS).violation is None


@pytest.mark.slow
def test_last_burst_has_time_for_a_small_quota() -> None:
    """In this run, the client's quota lets the leader take only 14 of the last 200 updates after each timeout."""
    check(851815682, Workload())


@pytest.mark.slow
def test_shrink_minimizes_fault_plan() -> None:
    mutant = next(mutant for mutant in MUTANTS if mutant.name == "entries are applied before they are committed")
    result = first_seed(mutant, range(1, 201))
    assert result is not None
    with mutant.patch():
        shrunk = shrink(result, runs_max=10)
        assert shrunk.violation == result.violation
        assert len(shrunk.faults) < len(result.faults)
        assert run_seed(result.seed, shrunk.faults).violation == result.violation
    assert shrunk.lines


@pytest.mark.slow
def test_command_reports_violation(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    mutant = next(mutant for mutant in MUTANTS if mutant.name == "entries are applied before they are committed")
    found = first_seed(mutant, range(1, 201))
    assert found is not None
    trace = tmp_path / "trace.txt"
    with mutant.patch():
        options = ["--full-size", "--no-shrink", "--trace", str(trace)]
        status = command.main(["--seeds", "1", "--first-seed", str(found.seed), *options])
    printed = capsys.readouterr().out
    assert status == 1
    assert f"--- seed {found.seed}: " in printed
    assert f"1 violations (seeds {found.seed})" in printed.splitlines()[-1]
    assert "RequestVote" in trace.read_text(encoding="utf-8")


@pytest.mark.slow
@pytest.mark.skipif(COMPILED not in BUILDS, reason="needs the compiled modules")
def test_command_reports_difference_from_commit_loop(capsys: pytest.CaptureFixture[str]) -> None:
    """This drift changes no message, only a value that a later message may depend on."""
    with changed(RemotePeer, "close_requests", "now + MEASURE_INTERVAL", "now + 2 * MEASURE_INTERVAL")():
        assert command.main(["--steady", "--compare", "--seeds", "1"]) == 1
    printed = capsys.readouterr().out
    assert printed.count("'measure_at'") == 2
    assert "to reproduce: python -m tests.simulator --steady --compare --first-seed 1 --seeds 1" in printed


@pytest.mark.slow
def test_command_reports_progress(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "_PROGRESS_INTERVAL_S", 0.0)
    assert command.main(["--seeds", "3"]) == 0
    assert capsys.readouterr().err.splitlines() == [f"{done} of 3 seeds, 0 violations" for done in range(3)]


# --- components -----------------------------------------------------------------------------------------------------


class TestDisk:
    """Synced data survives a power cut. Any subset of the unsynced data may survive."""

    @staticmethod
    def written(seed: int, *, sync: bool) -> bytes:
        disk = SimulatedDisk()
        disk.mkdir("/d")
        disk.sync_directory("/")
        handle = disk.open("/d/f", write=True, create=True)
        disk.sync_directory("/d")
        disk.pwrite(handle, b"a" * 2000, 0)
        disk.fdatasync(handle)
        disk.pwrite(handle, b"b" * 1500, 700)
        if sync:
            disk.fdatasync(handle)
        disk.power_cut(Random(seed))
        return disk.pread(disk.open("/d/f"), 4000, 0)

    def test_synced_data_survives(self) -> None:
        for seed in range(20):
            assert self.written(seed, sync=True) == b"a" * 700 + b"b" * 1500

    def test_dirty_sectors_are_lost_independently(self) -> None:
        found = {self.written(seed, sync=False) for seed in range(400)}
        assert len(found) > 16
        for content in found:
            assert len(content) in (2000, 2200)
            assert content[:700] == b"a" * 700
            assert len(set(content[1024:1536])) == 1

    def test_unsynced_directory_entry_may_be_lost(self) -> None:
        kinds = set()
        for seed in range(20):
            disk = SimulatedDisk()
            disk.fdatasync(disk.open("/f", write=True, create=True))
            assert not disk.is_durable("/f")
            disk.power_cut(Random(seed))
            kinds.add(disk.kind("/f"))
        assert kinds == {None, "file"}

    def test_cut_after_interrupts_call(self) -> None:
        disk = SimulatedDisk()
        handle = disk.open("/f", write=True, create=True)
        disk.cut_after = 1
        disk.pwrite(handle, b"x", 0)
        with pytest.raises(PowerCut):
            disk.fdatasync(handle)

    def test_sync_failure_targets_one_file(self) -> None:
        disk = SimulatedDisk()
        good, bad = (disk.open(path, write=True, create=True) for path in ("/log", "/raft.pers"))
        disk.syncs_to_fail, disk.failing = 1, "raft.pers"
        disk.fdatasync(good)
        disk.sync_directory("/")
        assert disk.failed_syncs == 0
        with pytest.raises(OSError, match="Input/output error"):
            disk.fdatasync(bad)
        disk.fdatasync(bad)
        assert disk.failed_syncs == 1

    def test_failed_sync_drops_dirty_pages(self) -> None:
        disk = SimulatedDisk()
        disk.drops_pages = True
        handle = disk.open("/f", write=True, create=True)
        disk.sync_directory("/")
        disk.pwrite(handle, b"x" * 512, 0)
        disk.syncs_to_fail = 1
        with pytest.raises(OSError, match="Input/output error"):
            disk.fdatasync(handle)
        disk.fdatasync(handle)
        assert disk.pread(handle, 512, 0) == b"x" * 512
        assert not disk.is_durable("/f", 0, 512)
        disk.power_cut(Random(1))
        assert disk.pread(disk.open("/f"), 512, 0).strip(b"\0") == b""


def links_only(seed: int = 1) -> SimulatedCluster:
    """Return a cluster of two stopped peers with a working network."""
    cluster = SimulatedCluster(2, seed)
    cluster.network.routing_id = lambda source, target: None
    return cluster


def test_connection_preserves_order() -> None:
    cluster = links_only(seed=3)
    network = cluster.network
    network.delay_max = 0.1
    arrived: list[bytes] = []
    network._on_request = lambda target, frames: arrived.append(frames[1])
    for number in range(100):
        network.send("1", "2", [b"%02d" % number])
    cluster.run(1.0)
    assert arrived == [b"%02d" % number for number in range(100)]
    # When a connection breaks, all messages after some point are lost, and the others arrive in order.
    arrived.clear()
    for number in range(100):
        network.send("1", "2", [b"%02d" % number])
    network.reset("1", "2")
    cluster.run(1.0)
    assert len(arrived) < 100
    assert arrived == [b"%02d" % number for number in range(len(arrived))]


def test_partition_stalls_messages_until_healed() -> None:
    cluster = links_only()
    arrived: list[bytes] = []
    cluster.network._on_request = lambda target, frames: arrived.append(frames[1])
    cluster.partition(["1"], ["2"])
    cluster.network.send("1", "2", [b"x"])
    cluster.run(5.0)
    assert arrived == []
    cluster.heal(breaking=0.0)
    cluster.run(1.0)
    assert arrived == [b"x"]


def test_slow_link_is_directed_and_ordered() -> None:
    cluster = links_only()
    network = cluster.network
    arrived: list[tuple[str, bytes, float]] = []
    network._on_request = lambda target, frames: arrived.append((target, frames[1], round(cluster.now, 1)))
    network.slow["1", "2"] = 0.3
    network.send("1", "2", [b"x"])
    del network.slow["1", "2"]
    network.send("1", "2", [b"y"])
    network.send("2", "1", [b"z"])
    cluster.run(1.0)
    assert arrived == [("1", b"z", 0.0), ("2", b"x", 0.3), ("2", b"y", 0.3)]


@pytest.mark.slow
def test_trace_does_not_depend_on_checkout_path() -> None:
    """The error of a command names its source file, and is sent to the caller."""
    with mock.patch.object(Trace, "note", autospec=True, side_effect=Trace.note) as note:
        run_seed(1, [], workload=OBJECTS)
    sent = b"".join(frame for call in note.call_args_list for frames in call.args[3:] for frame in frames)
    assert b"app_v1.py:" in sent
    assert b"simulator/app_v1.py" not in sent


def test_power_cut_waits_for_operation() -> None:
    """Each fault waits for the operation that its number selects. This cluster only has elections."""
    cluster = SimulatedCluster(3)
    faults = Faults(cluster, [Fault("targeted power cut", 0.0, 0.1, 0.0, number) for number in range(30)])
    cluster.start()
    cluster.run(0.1)
    assert not faults.delivered
    assert len(cluster.alive) == 3
    cluster.run(2.0)
    assert faults.delivered["targeted power cut"] == faults.delivered["power cut"] > 0
    assert faults.undelivered == []


@pytest.mark.slow
def test_recovers_from_zmq_raft_crash(caplog: pytest.LogCaptureFixture) -> None:
    """The crash leaves a partial file header, or entries without data. Recovery removes both."""
    cluster = SimulatedCluster(1, index_file_capacity=4)
    peer = cluster.peers["1"]
    faults = Faults(cluster, [Fault("zmq-raft crash", 0.5 * number, 0.1, 0.0, number) for number in range(1, 20)])
    client = SimulatedClient(cluster, "c", Random(1), timeout=0.1)
    cluster.start()
    cluster.run(10.0)
    assert faults.delivered["zmq-raft crash"] == 19
    for what in ("removing an unfinished index file", "which were not written completely and never acknowledged"):
        assert what in caplog.text
    assert len(client.acknowledged) > 20
    assert peer.running.raft.log.last_index == len(cluster.invariants.logs["1"])


def test_response_must_go_to_latest_request() -> None:
    cluster = SimulatedCluster(1)
    peer = cluster.peers["1"]
    responses = ResponseTracker()
    cluster.start()
    cluster.run_until(lambda: peer.role == "leader")
    request_id = bytes(12)
    accepted = Protocols.REQUEST_UPDATE.encode_response(True)
    done = Protocols.REQUEST_UPDATE.encode_response(True, 7)
    for identity in (b"first", b"last"):
        responses.on_request(peer, [identity, request_id, constants.REQUEST_UPDATE], request_id)
        responses.on_reply(peer, identity, request_id, accepted)
    responses.on_apply(peer, [request_id])
    responses.on_reply(peer, b"first", request_id, done)
    with pytest.raises(Violation, match="missing response"):
        responses.after_iteration(peer)
    responses.on_apply(peer, [request_id])
    responses.on_reply(peer, b"last", request_id, done)
    responses.after_iteration(peer)


def test_detects_mixed_snapshot() -> None:
    """Replicas encode the same state as different bytes, so mixing their snapshots is detectable."""
    entries = [LogEntry(index, 1, EntryType.STATE, bytes(12), encode_command("put", "k", "v")) for index in (1, 2)]
    written = []
    for batches in ([entries], [entries[:1], entries[1:]]):
        machine = KeyValueMachine()
        for batch in batches:
            machine.apply_entries(EntryBatch.from_entries(batch), 1)
        written.append(b"".join(machine.snapshot()))
    one, other = written
    assert len(one) == len(other)
    half = len(one) // 2
    for content in written:
        KeyValueMachine().restore(MemorySnapshot(2, 1, content))
    with pytest.raises(ValueError, match="begins as 000001 and ends as 000002"):
        KeyValueMachine().restore(MemorySnapshot(2, 1, one[:half] + other[half:]))


def test_liveness_check_fails_without_quorum() -> None:
    cluster = SimulatedCluster(3)
    cluster.start("1")
    with pytest.raises(Violation, match="liveness"):
        cluster.run_until(cluster.leader, 5.0)


@pytest.mark.parametrize("iteration_starts", [(1.0, 1.0), (1.0, 1.01)], ids=["one iteration", "two iterations"])
def test_transfer_notice_suspends_stickiness_for_two_iterations(iteration_starts: tuple[float, float]) -> None:
    """The end of an iteration counts only once, because the notice may still be in the inbox."""
    invariants = ProtocolInvariants()
    peer = Mock(id="a", incarnation=1, iteration_term=1, in_iteration=False)
    peer.settings = Mock(election_timeout_min=0.2, election_timeout_max=0.3)
    invariants.on_leader_message("a", constants.TRANSFER_NOTICE)
    for peer.iteration_start in iteration_starts:
        invariants.after_iteration(peer)
    request = [constants.APPEND_ENTRIES, b"secret", b"leader", encode_uint(1)]
    invariants.on_append_reply(peer, request, Protocols.APPEND_ENTRIES.encode_response(1, True), is_repeated=False)
    peer.iteration_start += 0.1
    with pytest.raises(Violation, match="stickiness") if len({*iteration_starts}) == 2 else nullcontext():
        invariants.on_vote_reply(peer, 2, granted=True, is_pre_vote=False)
