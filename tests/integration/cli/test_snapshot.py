"""``zmqraft snapshot``."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from support.clusters.local_cluster import (
    SECRET,
    WITH_SECRET,
    SteadyCluster,
    admitted,
    cluster_settings,
    steady,
    wait_for,
)
from support.command import WAIT_TIMEOUT_S, free_url
from zmqraft import KeyValue, Peer
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.cli import main
from zmqraft.protocol import LogEntry, new_request_id
from zmqraft.server import Settings, ZmqRaft, build_peer
from zmqraft.server.host.compaction import Compactor
from zmqraft.testing import LocalCluster


class Text(StateMachineBase):
    text = b""

    def apply(self, entry: LogEntry) -> bytes:
        self.text += entry.data
        return self.text

    def snapshot(self) -> bytes:
        return self.text

    def restore(self, snapshot: SnapshotBase) -> None:
        self.text = b"".join(snapshot.chunks())


def start(settings: Settings) -> ZmqRaft:
    return build_peer(settings, state_machine=lambda _: Text())


@pytest.fixture
def cluster() -> Iterator[SteadyCluster]:
    with SteadyCluster() as cluster:
        yield cluster


def force(url: str, member_id: str, *options: str) -> int:
    return main(["snapshot", "-u", url, "-k", SECRET.decode(), member_id, *options])


def damage(path: Path) -> None:
    path.write_bytes(bytes(path.stat().st_size))


def test_compacts_only_the_named_member() -> None:
    with LocalCluster(Text, settings=WITH_SECRET) as local:
        peers = [*local.peers.values()]
        peers[0].apply(b"a")
        follower = next(peer for peer in peers if peer.state != "leader")
        index = follower.read_index(timeout=WAIT_TIMEOUT_S)
        assert force(peers[0].url, follower.id) == 0
        assert [peer for peer in peers if peer.engine.log.first_index > index] == [follower]


def test_waits_for_a_lagging_member(cluster: SteadyCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    released = threading.Event()

    class Blocked(Text):
        def apply(self, entry: LogEntry) -> bytes:
            released.wait(WAIT_TIMEOUT_S)
            return super().apply(entry)

    first, second, third = map(admitted, cluster_settings(tmp_path, 3))
    peer, _ = (cluster.add(each, Text()) for each in (first, second))
    peer.apply(b"a")
    index = peer.read_index(timeout=WAIT_TIMEOUT_S)
    lagging = cluster.add(third, Blocked())
    code = force(peer.url, "3", "--timeout", "1")
    released.set()
    assert code == 1
    assert "is committed; retry with a longer --timeout" in capsys.readouterr().err
    assert force(peer.url, "3") == 0
    assert lagging.engine.log.snapshot.index >= index


def test_fails_if_the_member_restarts_and_lags_again(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with start(cluster_settings(tmp_path, 1)[0]) as peer:
        peer.apply(b"a")
        # The response of a member that has restarted, and has replayed only its first entry.
        monkeypatch.setattr(Compactor, "poll_forced", lambda *_: (1, ""))
        assert force(peer.url, "1") == 1
        assert "ends at entry 1, but 2 is committed" in capsys.readouterr().err
        assert force(peer.url, "1", "--allow-lag") == 0


def test_needs_a_quorum_to_know_what_is_committed(
    cluster: SteadyCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    peer, second, third = (cluster.add(admitted(each), Text()) for each in cluster_settings(tmp_path, 3))
    peer.apply(b"a")
    wait_for(lambda: force(peer.url, "1") == 0, "a snapshot")
    peer.close()
    second.apply(b"missed")
    second.close()
    third.close()
    cluster.add(peer.settings, Text())
    assert force(peer.url, "1", "--timeout", "1") == 1
    assert "no leader has confirmed" in capsys.readouterr().err


def test_refuses_a_state_machine_without_restore(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    class WithoutRestore(StateMachineBase):
        def apply(self, entry: LogEntry) -> None:
            pass

        def snapshot(self) -> bytes:
            return b"state"

    with build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: WithoutRestore()) as peer:
        peer.apply(b"a")
        assert force(peer.url, "1") == 1
        assert "restore()" in capsys.readouterr().err
        assert peer.engine.log.first_index == 1


def test_replaces_damaged_snapshot_at_unchanged_index(tmp_path: Path) -> None:
    (settings,) = cluster_settings(tmp_path, 1)
    request_id = new_request_id()
    with start(settings) as peer:
        peer.apply(b"a", request_id=request_id)
        assert force(peer.url, "1") == 0
        damage(settings.data.snapshot_path)
        assert force(peer.url, "1") == 0
        assert peer.engine.log.snapshot.index == 2
    with start(settings) as peer:
        assert peer.apply(b"b") == b"ab"
        assert peer.engine.log.find_request(request_id) == 2


def test_ends_the_wait_of_a_member_with_a_damaged_snapshot(
    cluster: SteadyCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, second, third = cluster_settings(tmp_path, 3)
    peer, other, victim = (cluster.add(each, Text()) for each in (first, second, third))
    peer.apply(b"a")
    victim.read_index(timeout=WAIT_TIMEOUT_S)
    assert force(peer.url, "3") == 0
    victim.close()
    other.close()
    damage(third.data.snapshot_path)
    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        stopped = threading.Event()
        stack.callback(stopped.set)
        starting = pool.submit(build_peer, steady(third), state_machine=lambda _: Text(), stopped=stopped.is_set)
        wait_for(lambda: "run zmqraft snapshot" in caplog.text, "the advice")
        assert force(peer.url, "1", "--timeout", "2", "--allow-lag") == 0
        with starting.result(WAIT_TIMEOUT_S) as repaired:
            cluster.peers["3"] = repaired
            assert repaired.apply(b"b") == b"ab"


def test_restarted_donor_recognizes_a_repairing_member(
    cluster: SteadyCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    first, second, third = (replace(each, index_file_capacity=8) for each in cluster_settings(tmp_path, 3))
    peers = [cluster.add(each, Text()) for each in (first, second, third)]
    victim = peers[2]
    for _ in range(20):
        victim.apply(b"a")
    wait_for(lambda: all(peer.is_admitted for peer in peers), "the admission")
    oldest = min(third.data.log_path.glob("*/**/*.rlog"))
    victim.compact(force=True, timeout=WAIT_TIMEOUT_S)
    wait_for(lambda: not oldest.exists(), "the deletion")
    for peer in reversed(peers):
        peer.close()
    damage(third.data.snapshot_path)
    peer, _ = (cluster.add(each, Text()) for each in (first, second))
    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        peer.apply(b"b")
        stopped = threading.Event()
        stack.callback(stopped.set)
        starting = pool.submit(build_peer, steady(third), state_machine=lambda _: Text(), stopped=stopped.is_set)
        wait_for(lambda: "run zmqraft snapshot" in caplog.text, "the advice")
        wait_for(lambda: force(peer.url, "1", "--timeout", "1") == 0, "the snapshot")
        with starting.result(WAIT_TIMEOUT_S) as repaired:
            assert repaired.apply(b"c") == b"a" * 20 + b"bc"


def test_objects_give_up_their_history(tmp_path: Path) -> None:
    url = free_url()
    store = KeyValue()
    with Peer("a", {"a": url}, [store], data_dir=tmp_path, secret=SECRET) as peer:
        peer.apply(store.put, "key", "value")
        assert force(url, "a") == 0
        assert b"value" in (tmp_path / "a/snap").read_bytes()
        damage(tmp_path / "a/snap")
        assert force(url, "a") == 0
    store = KeyValue()
    with Peer("a", {"a": url}, [store], data_dir=tmp_path, secret=SECRET) as peer:
        peer.refresh()
        assert store.get("key") == "value"


def test_refuses_beside_a_member_that_may_run_zmq_raft(
    cluster: SteadyCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    peer, _ = (cluster.add(admitted(each), Text()) for each in cluster_settings(tmp_path, 3)[:2])
    peer.apply(b"a")
    assert force(peer.url, "1", "--allow-lag") == 1
    assert "3 might be running zmq-raft" in capsys.readouterr().err
    assert peer.engine.log.first_index == 1


def test_reports_failures(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with build_peer(cluster_settings(tmp_path, 1)[0]) as peer:
        wait_for(lambda: peer.last_applied, "the first entry")
        assert force(peer.url, "1") == 1
        assert "does not implement snapshot()" in capsys.readouterr().err
        assert force(peer.url, "2") == 2
        assert "'2' is not a member" in capsys.readouterr().err
