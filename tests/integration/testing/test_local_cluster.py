"""`LocalCluster`, the test cluster for state machines."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import zmqraft.asyncio
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from support.process import run_python
from zmqraft import LogEntry, Settings, SnapshotBase, StateMachineBase, ZmqRaftSubscriber
from zmqraft.errors import ClosedError, CommandError, PeerFailedError, RequestTimeoutError
from zmqraft.protocol.url import host_and_port
from zmqraft.server.engine.leadership_transfer import LeadershipTransfer
from zmqraft.testing import LocalCluster
from zmqraft.testing.elections import STEADY_TIMEOUTS

ENDLESS_TIMEOUTS = {"electionTimeoutMin": 600_000, "electionTimeoutMax": 700_000}


class Total(StateMachineBase):
    def __init__(self) -> None:
        self.total = 0
        self.is_closed = False

    def apply(self, entry: LogEntry) -> bytes:
        self.total += int(entry.data)
        return self.snapshot()

    def snapshot(self) -> bytes:
        return b"%d" % self.total

    def restore(self, snapshot: SnapshotBase) -> None:
        self.total = int(b"".join(snapshot.chunks()))

    def close(self) -> None:
        self.is_closed = True


class AsyncTotal(zmqraft.asyncio.StateMachineBase):
    def __init__(self) -> None:
        self.total = 0
        self.is_closed = False

    async def apply(self, entry: LogEntry) -> bytes:
        await asyncio.sleep(0)
        self.total += int(entry.data)
        return b"%d" % self.total

    async def close(self) -> None:
        self.is_closed = True


class Rejecting(Total):
    def apply(self, entry: LogEntry) -> bytes:
        raise CommandError(f"rejected by {id(self)}")


@pytest.mark.quick
@pytest.mark.parametrize("machine", [Total, AsyncTotal])
def test_crash_and_restart(machine: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "zmqraft")
    with LocalCluster(machine) as cluster:
        client = cluster.client()
        assert client.apply(b"1") == b"1"
        leader = cluster.leader()
        cluster.crash(leader.id)
        assert (leader.state, cluster.machines[leader.id].is_closed) == ("failed", True)
        assert client.apply(b"2") == b"3"
        assert cluster.leader().id != leader.id
        assert "transfer" not in caplog.text
        cluster.restart(leader.id)
        assert [each.total for each in cluster.machines.values()] == [3, 3, 3]
    assert client.closed
    assert not cluster.config.parent.exists()


def test_leaves_no_thread(tmp_path: Path) -> None:
    """Only pyzmq's process-wide garbage collector stays. Another process shows that no earlier test hides a thread."""
    done = run_python(
        """
import threading, zmqraft.asyncio, zmqraft.testing
class Echo(zmqraft.asyncio.StateMachineBase):
    async def apply(self, entry): return entry.data
with zmqraft.testing.LocalCluster(Echo) as cluster:
    cluster.client().apply(b"1")
    cluster.leader().apply(b"2")
    cluster.crash("a")
    cluster.restart("a")
print([thread.name for thread in threading.enumerate() if type(thread).__name__ != "GarbageCollectorThread"])
""",
        tmp_path,
    )
    assert done.stdout == "['MainThread']\n", done.stderr


def test_keeps_its_leader_through_a_stall() -> None:
    with LocalCluster(Total) as cluster:
        leader = cluster.leader()
        term = leader.term
        leader.call_soon(lambda: time.sleep(1))
        cluster.client().apply(b"1")
        assert (cluster.leader(), leader.term) == (leader, term)


def test_elects_without_a_timeout_and_keeps_its_clients_through_outages() -> None:
    with mock.patch.dict(STEADY_TIMEOUTS, ENDLESS_TIMEOUTS), LocalCluster(Total) as cluster:
        client = cluster.client()
        for count in (1, 2, 3):
            leader = cluster.leader()
            crashed_ids = sorted(cluster.peers, key=lambda peer_id: peer_id != leader.id)[:count]
            for peer_id in crashed_ids:
                cluster.crash(peer_id)
            pending = client.submit(b"1")
            for peer_id in reversed(crashed_ids):
                cluster.restart(peer_id)
            assert pending.result() == b"%d" % count
        # The followers notice nothing if the leader's process stays up.
        leader = cluster.leader()
        leader.call_soon(lambda: leader.engine.raft.step_down(time.monotonic(), "a test"))
        assert client.apply(b"1") == b"4"


def test_leaves_elections_to_the_timeouts_in_its_settings() -> None:
    with pytest.raises(AssertionError, match="timed out"), LocalCluster(None, settings=ENDLESS_TIMEOUTS, timeout=2):
        pass


def test_covers_the_peers_that_a_test_starts_by_itself() -> None:
    with mock.patch.dict(STEADY_TIMEOUTS, ENDLESS_TIMEOUTS), LocalCluster(Total) as cluster, ExitStack() as stack:
        for peer_id in "abc":
            cluster.crash(peer_id)
        for peer_id in "ab":
            own = stack.enter_context(zmqraft.ZmqRaft.from_config(cluster.config, Total, id=peer_id))
        assert own.apply(b"1") == b"1"


def test_bug_in_apply_fails_each_kind_of_caller_until_it_is_fixed() -> None:
    class Typo(Total):
        def apply(self, entry: LogEntry) -> bytes:
            return self.ttoal  # type: ignore[attr-defined]

    async def apply_with_own_client() -> None:
        async with zmqraft.asyncio.ZmqRaftClient.from_config(cluster.config) as own:
            await own.apply(b"1")

    with LocalCluster(lambda settings: Total() if settings.id == "c" else Typo()) as cluster:
        client = cluster.client()
        with suppress(PeerFailedError):  # Unless c leads.
            client.apply(b"1")
        for peer_id in "ab":
            cluster.peers[peer_id].wait_closed()
        for call in (client.apply, cluster.peers["c"].apply, lambda _: asyncio.run(apply_with_own_client())):
            with pytest.raises(PeerFailedError, match=r"no majority.*peer a has failed.*ttoal"):
                call(b"0")
        for peer_id in "ab":
            cluster.crash(peer_id)
        for peer_id in "ab":
            cluster.restart(peer_id, Total)
        assert client.apply(b"0") is not None


@pytest.mark.parametrize(
    ("kind", "is_test_failing"), [("blocking", False), ("blocking", True), ("awaiting", False), ("blocking loop", True)]
)
def test_reports_where_a_state_machine_is_stuck(kind: str, is_test_failing: bool) -> None:
    is_stuck, released = threading.Event(), threading.Event()

    def deadlock() -> None:
        is_stuck.set()
        released.wait()

    class Stuck(Total):
        def apply(self, entry: LogEntry) -> None:
            deadlock()

    class AsyncStuck(AsyncTotal):
        async def apply(self, entry: LogEntry) -> None:
            if kind == "blocking loop":
                deadlock()
            else:
                is_stuck.set()
                await asyncio.Event().wait()

    def run_test() -> None:
        with cluster:
            cluster.client().submit(b"1")
            is_stuck.wait()
            if is_test_failing:
                raise RequestTimeoutError("the test's own error")

    cluster = LocalCluster(Stuck if kind == "blocking" else AsyncStuck, 1)
    line = r"await asyncio.Event" if kind == "awaiting" else r"deadlock\(\)"
    try:
        with pytest.raises(RequestTimeoutError if is_test_failing else AssertionError, match=rf"in apply\n *{line}"):
            run_test()
    finally:
        released.set()
    assert cluster.peers["a"].wait_closed(WAIT_TIMEOUT_S)


def test_waits_for_a_backlog_of_short_calls() -> None:
    class Slow(Total):
        def apply(self, entry: LogEntry) -> bytes:
            time.sleep(0.05)
            return super().apply(entry)

    with LocalCluster(Slow, 1) as cluster:
        peer = cluster.leader()
        last_index = peer.commit_index + 80
        for _ in range(80):
            peer.submit(b"1")
        wait_for(lambda: peer.commit_index >= last_index, "the commits")
    assert cluster.machines["a"].total == 80


@pytest.mark.quick
def test_names_the_first_different_result() -> None:
    def factory(settings: Settings) -> Total:
        return Rejecting() if settings.id == "c" else Total()

    def diverge() -> None:
        with LocalCluster(factory) as cluster:
            cluster.peers["a"].apply(b"1")
            wait_for(lambda: cluster.leader().status().get("diverged"), "the alarm")

    with pytest.raises(AssertionError, match=r"for entry \d+, a returned b'1', but c returned CommandError\('rejected"):
        diverge()


class Silent(Total):
    def apply(self, entry: LogEntry) -> bytes:
        return b""


@pytest.mark.parametrize(
    ("release", "message"),
    [(Silent, "a returned b'1', but a after a restart returned b''"), (Rejecting, "had accepted entry 2")],
)
def test_compares_a_replay_with_the_old_code(release: type[Total], message: str) -> None:
    def deploy() -> None:
        with LocalCluster(Total, 1) as cluster:
            cluster.client().apply(b"1")
            cluster.restart("a", release)

    with pytest.raises(AssertionError, match=message):
        deploy()


def test_texts_of_errors_may_differ() -> None:
    with LocalCluster(Rejecting) as cluster, pytest.raises(CommandError):
        cluster.client().apply(b"1")


@pytest.mark.parametrize("then", [lambda _: None, lambda cluster: cluster.restart("a", Rejecting), lambda _: 1 / 0])
def test_reports_a_failed_peer(then: Callable[[LocalCluster], object]) -> None:
    def fail() -> None:
        with LocalCluster(Total, 1) as cluster:
            with pytest.raises(ClosedError):
                cluster.peers["a"].apply(b"not a number")
            cluster.peers["a"].wait_closed()
            then(cluster)

    # This also matches the notes of an exception.
    with pytest.raises((AssertionError, ZeroDivisionError), match=r"peer a has failed: .*invalid literal"):
        fail()


def test_reports_a_failure_to_close() -> None:
    class Unclosable(Total):
        def close(self) -> None:
            raise OSError("no space")

    with pytest.raises(AssertionError, match=r"peer a has failed: .*no space"), LocalCluster(Unclosable, 1):
        pass


def test_ends_without_a_majority_and_keeps_its_ports() -> None:
    with LocalCluster(Total) as cluster:
        cluster.client().apply(b"1")
        cluster.wait_applied()
        cluster.peers["a"].compact()
        for peer_id in "abc":
            cluster.crash(peer_id)
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(host_and_port(cluster.peers["a"].url))
        cluster.restart("a")


def test_does_not_wait_for_a_removed_member() -> None:
    with LocalCluster(Total) as cluster:
        cluster.client().remove_member("c")
        assert cluster.leader().id != "c"
        cluster.client().apply(b"1")


def test_refuses_a_shared_state_machine() -> None:
    shared = Total()
    with pytest.raises(TypeError, match="pass its class or a factory"):
        LocalCluster(shared)  # type: ignore[arg-type]
    with pytest.raises(zmqraft.ConfigurationError, match="has reused one"), LocalCluster(lambda: shared):
        pass


def test_settings_and_subscribers() -> None:
    with LocalCluster(None, 1, settings={"maxLogEntryDataSize": 2000}) as cluster:
        assert cluster.leader().settings.max_log_entry_data_size == 2000
        index = cluster.client().request_update(None, b"tea")
        with ZmqRaftSubscriber.from_config(cluster.config, last_index=index - 1) as subscriber:
            assert subscriber.get().data == b"tea"


def test_subscriber_of_a_plain_log() -> None:
    with LocalCluster() as cluster:
        client = cluster.client()
        subscriber = cluster.subscriber(last_index=client.request_update(None, b"skipped"))
        client.request_update(None, b"read")
        assert subscriber.get_batch(timeout=WAIT_TIMEOUT_S)[-1].data == b"read"
    assert subscriber.closed


@pytest.mark.quick
def test_read_replica() -> None:
    with LocalCluster(Total, size=1, replicas=1) as cluster:
        client = cluster.client()
        client.apply(b"2")
        cluster.crash("b")
        client.apply(b"3")
        replica = cluster.restart("b")
        assert cluster.machines["b"].total == 5
        assert [*replica.peers] == [cluster.leader().id] == ["a"]
    with pytest.raises(ValueError, match="replicas must be between 0 and 23, not 24"):
        LocalCluster(replicas=24)


def test_ends_without_a_leadership_transfer() -> None:
    """The leader would wait in vain for a successor."""
    with mock.patch.object(LeadershipTransfer, "begin") as begin, LocalCluster(Total) as cluster:
        assert cluster.client().apply(b"1") == b"1"
    begin.assert_not_called()


def test_sole_peer_does_not_listen_for_an_existing_cluster() -> None:
    with LocalCluster(Total, size=1) as cluster:
        assert cluster.leader().engine.limits.founder_listen_time == 0
