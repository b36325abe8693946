"""A running peer: its lifecycle, events, applier thread and failure handling."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import inspect
import os
import re
import threading
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

import zmqraft.asyncio
from support.clusters.local_cluster import (
    SECRET,
    WITH_SECRET,
    RawClient,
    SteadyCluster,
    admitted,
    cluster_settings,
    wait_for,
)
from support.command import WAIT_TIMEOUT_S, free_url
from zmqraft.api import PeerHandle, StateMachineBase
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.config.settings import DataSettings, PeerAddress, Settings
from zmqraft.constants import LOCAL_IDENTITY, REQUEST_UPDATE
from zmqraft.errors import (
    ConfigurationError,
    LocalProtocolError,
    OutcomeUnknownError,
    PeerFailedError,
    RequestError,
    RequestTimeoutError,
    StorageFailedError,
)
from zmqraft.protocol import EntryBatch, new_request_id
from zmqraft.server.builder import build_peer
from zmqraft.server.runtime.peer import ZmqRaft
from zmqraft.server.transport import rpc_socket
from zmqraft.server.transport.broadcast import BroadcastStateMachine
from zmqraft.server.transport.sockets import IoThreads
from zmqraft.storage import MemoryLog, MemoryPersistence, RaftPersistence
from zmqraft.testing import LocalCluster


class Recorder(StateMachineBase):
    """Records the calls that it receives, and their threads."""

    def __init__(self) -> None:
        self.data: list[bytes] = []
        self.threads: set[str] = set()
        self.roles: list[tuple[str, int]] = []
        self.may_apply = threading.Event()
        self.may_apply.set()
        self.closed = 0
        self.peer: PeerHandle

    def start(self, peer: PeerHandle) -> None:
        self.peer = peer

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        self.may_apply.wait()
        self.threads.add(threading.current_thread().name)
        self.data += [entry.data for entry in entries if entry.is_state]

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        self.peer.send(route, [message_type, *frames, b"%d" % len(self.data)])

    def on_role_change(self, role: str, term: int) -> None:
        self.roles.append((role, term))

    def close(self) -> None:
        self.closed += 1


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return cluster_settings(tmp_path, 1)[0]


def client_of(peer: ZmqRaft) -> ZmqRaftClient:
    return ZmqRaftClient(peer.url, secret=SECRET, timeout=60.0)


def in_memory_peer(settings: Settings, machine: StateMachineBase, log: MemoryLog | None = None) -> ZmqRaft:
    return build_peer(
        settings,
        state_machine=lambda _: machine,
        persistence=lambda _: MemoryPersistence(),
        log=lambda _: log or MemoryLog(),
    )


def test_context_manager_lifecycle(settings: Settings) -> None:
    peer = build_peer(admitted(settings))
    states: list[tuple[str, int]] = []
    closed: list[str] = []
    peer.on("state", lambda *values: states.append(values))  # type: ignore[arg-type]
    peer.once("close", lambda: closed.append(threading.current_thread().name))
    assert peer.state == "closed"
    with peer:
        wait_for(lambda: states, "an event")
        assert (peer.state, peer.leader_id, peer.url) == ("leader", "1", settings.peers[0].url)
    assert peer.state == "closed"
    assert states == [("leader", peer.term)]
    assert closed == ["zmqraft 1"]
    assert peer.wait_closed(0.0)
    peer.close()


def test_invalid_wait_index_does_not_stop_peer(settings: Settings) -> None:
    with build_peer(settings) as peer:
        with pytest.raises(LocalProtocolError):
            peer.wait_applied("1")  # type: ignore[arg-type]
        peer.submit(b"x").result(60.0)


def test_rejects_async_state_machine(settings: Settings) -> None:
    class Coroutines(zmqraft.asyncio.StateMachineBase):
        async def apply_entries(self, entries: EntryBatch, term: int) -> None:
            """Do nothing."""

    with pytest.raises(ConfigurationError, match=r"not Coroutines\..*zmqraft\.asyncio\.ZmqRaft"):
        build_peer(settings, state_machine=lambda _: Coroutines())  # type: ignore[arg-type, return-value]
    build_peer(settings).close()


def test_locks_data_directory(settings: Settings) -> None:
    with build_peer(settings), pytest.raises(ConfigurationError, match="in use by another process"):
        build_peer(settings)


def test_port_in_use_is_configuration_error(tmp_path: Path, settings: Settings) -> None:
    with build_peer(settings):
        other = cluster_settings(tmp_path / "other", 1)[0]
        taken = Settings(id="1", peers=settings.peers, secret=SECRET, data=other.data)
        with pytest.raises(ConfigurationError, match=r"cannot bind tcp://127\.0\.0\.1:\d+: another process"):
            build_peer(taken).__enter__()


@pytest.mark.parametrize(
    ("host", "reason"), [("192.0.2.1", ".*; .* set bind"), ("nowhere.invalid", "the host name does not resolve")]
)
def test_cannot_bind_remote_address(
    settings: Settings, host: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both hosts are reserved for documentation and tests, so neither is local."""
    forwarded = Settings(id="1", peers=(PeerAddress("1", f"{host}:8047"),), secret=SECRET, data=settings.data)
    monkeypatch.setattr("zmqraft.server.transport.binding._OWN_NAME_TIMEOUT_S", 0.1)
    monkeypatch.setenv("ZMQRAFT_INSECURE", "1")
    with pytest.raises(ConfigurationError, match=f"cannot bind tcp://{host}:8047: {reason}"):
        build_peer(forwarded).__enter__()


def test_applies_in_order_in_applier_thread(settings: Settings) -> None:
    machine = Recorder()
    with in_memory_peer(settings, machine) as peer, client_of(peer) as client:
        futures = [client.submit_update(b"%d" % number) for number in range(300)]
        assert [future.result() for future in futures] == list(range(2, 302))
        assert machine.data == [b"%d" % number for number in range(300)]
        assert machine.threads == {"zmqraft 1 applier"}
    assert machine.closed == 1
    assert machine.roles[-1] == ("leader", peer.term)


def test_acknowledges_update_after_apply(settings: Settings) -> None:
    machine = Recorder()
    with in_memory_peer(settings, machine) as peer, client_of(peer) as client:
        client.request_update(None, b"first")
        machine.may_apply.clear()
        future = client.submit_update(b"second")
        wait_for(lambda: peer.commit_index == 3, "the commit")
        assert (future.done(), peer.last_applied) == (False, 2)
        machine.may_apply.set()
        assert future.result() == 3


def test_entry_without_client_takes_one_iteration(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    """The entry is applied in the peer's thread, so nothing wakes the peer a second time."""

    class Inline(Recorder):
        _runs_in_peer_thread = True

    with in_memory_peer(settings, Inline()) as peer:
        engine = peer.engine
        wait_for(lambda: engine.last_applied == 1, "the first entry")
        iterations: list[float] = []
        begin_iteration = engine.begin_iteration
        monkeypatch.setattr(
            engine, "begin_iteration", lambda *times: iterations.append(times[0]) or begin_iteration(*times)
        )
        for index in range(2, 52):
            update = [LOCAL_IDENTITY, new_request_id(), REQUEST_UPDATE, SECRET, b"data"]
            peer.call_soon(partial(engine.receive, update, peer._host.now(), peer._host.wall_seconds()))
            wait_for(lambda index=index: engine.last_applied == index, "the entry")  # type: ignore[misc]
    # Timers cause a few more iterations per second.
    assert 50 <= len(iterations) < 75 + 20 * (iterations[-1] - iterations[0])


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="needs Linux")
def test_io_threads_use_batch_policy_under_load(settings: Settings) -> None:
    def policies() -> set[int]:
        """Return the scheduling policies of the threads."""
        return {os.sched_getscheduler(task) for task in peer._lifecycle.platform._sockets.io_threads.ids}

    with build_peer(settings) as peer, ZmqRaftClient(settings.url, secret=SECRET) as client:
        client.request_update(None, b"alone")
        assert policies() == {os.SCHED_OTHER}
        futures = []

        def is_busy() -> bool:
            """Check during the burst, because the policy may revert with its last updates."""
            if not futures or futures[-1].done():
                futures.extend([client.submit_update(b"many") for _ in range(1000)])
            return policies() == {os.SCHED_BATCH}

        def is_idle() -> bool:
            client.request_update(None, b"alone")
            return policies() == {os.SCHED_OTHER}

        wait_for(is_busy, "the policy of a busy peer")
        wait_for(is_idle, "the usual policy")


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="needs Linux")
def test_finds_io_threads_while_other_threads_exit() -> None:
    ending = threading.Event()

    def start_others() -> None:
        while not ending.is_set():
            other = threading.Thread(target=lambda: None)
            other.start()
            other.join()

    starters = [threading.Thread(target=start_others) for _ in range(3)]
    for starter in starters:
        starter.start()
    try:
        for _ in range(50):
            with zmq.Context() as context:
                threads = IoThreads(context)
                with context.socket(zmq.PAIR) as receiver, context.socket(zmq.PAIR) as sender:
                    sender.connect(f"tcp://127.0.0.1:{receiver.bind_to_random_port('tcp://127.0.0.1')}")
                    sender.send(b"")
                    receiver.recv()
                assert threads.ids
    finally:
        ending.set()
        for starter in starters:
            starter.join()


def test_stopping_leader_transfers_leadership() -> None:
    """Without the leader, the other peer has no quorum, so only a transfer can raise its term."""
    with LocalCluster(None, 2) as cluster:
        leader = cluster.leader()
        (follower,) = {*cluster.peers.values()} - {leader}
        term = follower.engine.raft.current_term
        leader.close()
        wait_for(lambda: follower.engine.raft.current_term > term, "an election")


def test_slow_state_machine_does_not_stall_peer(tmp_path: Path) -> None:
    """The peer keeps leading and accepting updates, and the queue of entries to apply is bounded."""
    machine = Recorder()
    settings = cluster_settings(tmp_path, 3)
    with SteadyCluster(settings[1:]) as cluster:
        slow = cluster.add(settings[0], machine, persistence=lambda _: MemoryPersistence(), log=lambda _: MemoryLog())
        machine.may_apply.clear()
        cluster.callback(machine.may_apply.set)
        client = cluster.client()
        futures = [client.submit_update(bytes(100_000)) for _ in range(300)]
        wait_for(lambda: slow.engine.raft.commit_index >= 300, "commits while nothing is applied")
        term = slow.engine.raft.current_term
        assert slow.engine.last_applied == 0
        assert slow.engine.submitted_index <= 18 * 11
        machine.may_apply.set()
        assert len({future.result() for future in futures}) == 300
        wait_for(lambda: len(machine.data) == 300, "all to be applied")
        assert slow.engine.raft.current_term == term


def test_custom_message_round_trip(settings: Settings) -> None:
    with in_memory_peer(settings, Recorder()) as peer, RawClient(peer.url) as client:
        client.send(b"\x05", b"mine", SECRET, b"a", b"b")
        assert client.receive() == [b"\x05", b"mine", b"a", b"b", b"0"]
        client.send(b"\x06", b"mine", b"wrong secret", b"a")
        client.send(b"\x07", b"mine", SECRET)
        assert client.receive() == [b"\x07", b"mine", b"0"]


class Failing(Recorder):
    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        for entry in entries:
            if entry.data == b"poison":
                raise RuntimeError("invalid entry")


def test_error_names_the_failing_entry(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    def replay() -> str:
        with build_peer(settings, state_machine=lambda _: Failing()) as peer:
            assert peer.wait_closed(60.0)
        return str(peer.error)

    with build_peer(settings) as peer, client_of(peer) as client:
        indexes = [client.request_update(None, data) for data in (b"good", b"poison", b"good")]
    assert "ZMQRAFT_APPLY_SINGLY=1" in replay()
    monkeypatch.setenv("ZMQRAFT_APPLY_SINGLY", "1")
    assert f"failed on entry {indexes[1]} (type STATE, request id " in replay()


def test_state_machine_failure_stops_peer(settings: Settings) -> None:
    machine = Failing()
    errors: list[BaseException] = []
    with in_memory_peer(settings, machine) as peer, client_of(peer) as client:
        peer.on("error", errors.append)
        client.request_update(None, b"good")
        future = client.submit_update(b"poison")
        assert peer.wait_closed(60.0)
        assert not future.done()
        future.cancel()
    assert peer.state == "failed"
    assert errors == [peer.error]
    assert "invalid entry" in str(peer.error)
    assert machine.closed == 1


def test_failed_sync_stops_peer_without_acknowledging(settings: Settings) -> None:
    """An embedded peer must stop too (tests/faults.md, rows 45 and W14)."""

    class FailingLog(MemoryLog):
        def sync(self) -> None:
            if self.last_index >= 3:
                self.fail(OSError(errno.EIO, "Input/output error"))
            super().sync()

        def begin_sync(self) -> Callable[[], None] | None:
            return super().begin_sync() and self.sync

    machine = Recorder()
    with in_memory_peer(settings, machine, FailingLog()) as peer, client_of(peer) as client:
        assert client.request_update(None, b"good") == 2
        future = client.submit_update(b"bad")
        assert peer.wait_closed(60.0)
        assert not future.done()
        future.cancel()
    assert isinstance(peer.error, StorageFailedError)
    assert peer.state == "failed"
    assert machine.data == [b"good"]


def test_only_unanswered_writes_have_an_unknown_outcome(tmp_path: Path) -> None:
    async def main() -> None:
        peer = zmqraft.asyncio.build_peer(cluster_settings(tmp_path, 3)[0], state_machine=lambda _: Recorder())
        was_ready = peer.is_ready
        async with peer:
            assert (was_ready, peer.is_ready) == (False, True)
            with pytest.raises(OutcomeUnknownError):
                await peer.apply(b"x", timeout=0.05)
            with pytest.raises(OutcomeUnknownError):
                await asyncio.to_thread(peer.peer.apply, b"x", timeout=0.05)
            with pytest.raises(RequestTimeoutError) as caught:
                await peer.query(b"x", timeout=0.05)
            assert caught.type is RequestTimeoutError

    asyncio.run(main())


@pytest.mark.parametrize("is_asyncio", [False, True])
@pytest.mark.parametrize(
    ("name", "unknown", "known"),
    [
        ("ZmqRaft", "apply", "compact"),
        ("Peer", "compact", "leader"),
        ("Observer", "leader", "error"),
        ("ZmqRaftSubscriber", "data", "fresh"),
        ("ZmqRaftPeerSub", "fresh", "pulse"),
    ],
)
def test_unknown_event_is_refused(settings: Settings, is_asyncio: bool, name: str, unknown: str, known: str) -> None:
    blocking = zmqraft.client if "Sub" in name else zmqraft
    base = getattr(zmqraft.asyncio if is_asyncio else blocking, name)
    cls = type("Auction", (base,), {"event_names": (*base.event_names, "sold")})
    peers = {"a": settings.url}
    create = {
        "ZmqRaft": partial(cls, "a", peers, Recorder, data_dir=settings.data.path),
        "Peer": partial(cls, "a", peers, zmqraft.KeyValue(), data_dir=settings.data.path),
        "Observer": partial(cls, peers, zmqraft.KeyValue()),
    }.get(name, partial(cls, settings.url))

    async def main() -> None:
        emitter = create(secret="demo")
        for listen in (emitter.on, getattr(emitter, "once", emitter.on)):
            with pytest.raises(ValueError, match=f"no event '{unknown}', only .*'{known}'"):
                listen(unknown, print)
        prices: list[int] = []
        emitter.on("sold", prices.append)
        emitter.emit("sold", 5)
        assert prices == [5]
        if closing := emitter.close():
            await closing

    asyncio.run(main())


def test_default_timeout_is_that_of_the_objects() -> None:
    expected = inspect.signature(zmqraft.Peer).parameters["timeout"].default
    for cls in (ZmqRaft, zmqraft.asyncio.ZmqRaft):
        for name in ("apply", "query", "read_index", "wait_applied", "status"):
            assert inspect.signature(getattr(cls, name)).parameters["timeout"].default == expected
        for name in ("compact", "install_snapshot"):
            assert inspect.signature(getattr(cls, name)).parameters["timeout"].default is None


def test_unexpected_error_stops_peer(settings: Settings) -> None:
    with in_memory_peer(settings, Recorder()) as peer:
        peer.call_soon(lambda: 1 / 0)  # type: ignore[arg-type, return-value]
        assert peer.wait_closed(60.0)
    assert isinstance(peer.error, ZeroDivisionError)
    assert peer.state == "failed"


def test_state_machine_start_failure_raises(settings: Settings) -> None:
    class Broken(Recorder):
        def start(self, peer: PeerHandle) -> None:
            raise RuntimeError("no")

    with pytest.raises(PeerFailedError, match="no"):
        in_memory_peer(settings, Broken()).__enter__()


def test_failing_callback_does_not_stop_peer(settings: Settings, caplog: pytest.LogCaptureFixture) -> None:
    peer = in_memory_peer(settings, Recorder())
    peer.on("state", lambda *_: 1 / 0)
    with peer, client_of(peer) as client:
        assert client.request_update(None, b"data") == 2
    assert "a callback for the event 'state' failed" in caplog.text


def test_failed_close_releases_directory(settings: Settings) -> None:
    class Broken(Recorder):
        def close(self) -> None:
            raise RuntimeError("no")

    peer = build_peer(settings, state_machine=lambda _: Broken())
    peer.close()
    assert "no" in str(peer.error)
    build_peer(settings).close()


def test_restart_resumes_after_last_applied(settings: Settings) -> None:
    first = Recorder()
    with build_peer(settings, state_machine=lambda _: first) as peer, client_of(peer) as client:
        request_id = new_request_id()
        assert client.request_update(request_id, b"data") == 2

    class Persistent(Recorder):
        @property
        def last_applied(self) -> int:
            return 2

    second, third = Recorder(), Persistent()
    with build_peer(settings, state_machine=lambda _: second) as peer, client_of(peer) as client:
        assert client.request_update(request_id, b"data") == 2
        assert client.request_update(None, b"more") == 4
    assert second.data == [b"data", b"more"]
    with build_peer(settings, state_machine=lambda _: third) as peer, client_of(peer) as client:
        client.request_update(None, b"last")
    assert third.data == [b"more", b"last"]


def test_rejects_state_machine_ahead_of_log(settings: Settings) -> None:
    class Ahead(Recorder):
        @property
        def last_applied(self) -> int:
            return 7

    with pytest.raises(ConfigurationError, match="applied entries up to 7, but the log ends at 0"):
        build_peer(settings, state_machine=lambda _: Ahead()).start()
    # The data directory is unlocked again.
    build_peer(settings).close()


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (("", True), ("", False)),
        (("", False), ("", True)),
        (("", False), ("1", False)),
        (("1", False), ("1", True)),
    ],
)
def test_does_not_start_empty_beside_own_data(
    settings: Settings, tmp_path: Path, old: tuple[str, bool], new: tuple[str, bool]
) -> None:
    def placed(name: str, appends_id: bool) -> Settings:
        return dataclasses.replace(settings, data=DataSettings(tmp_path / "root" / name, append_id_to_path=appends_id))

    with build_peer(placed(*old)) as peer:
        peer.submit(b"kept").result(WAIT_TIMEOUT_S)
    directory = placed(*old).data.directory
    with pytest.raises(ConfigurationError, match=f"its data is in {re.escape(str(directory))}. Set data.path"):
        build_peer(placed(*new))
    # Both remedies work.
    with build_peer(dataclasses.replace(settings, data=DataSettings(directory))) as peer:
        assert peer.engine.raft.log.last_index > 0
    directory.rename(tmp_path / "elsewhere")
    build_peer(placed(*new)).close()


@pytest.mark.parametrize(
    ("owner", "other", "own"),
    [("2", "", "1"), ("2", "1", ""), ("1", "1.old", "1"), ("1", "1.old", ""), ("1", "", "second")],
)
def test_starts_beside_unrelated_data(settings: Settings, tmp_path: Path, owner: str, other: str, own: str) -> None:
    """That is the data of another peer, data that was moved away for a resync, or that of a second cluster."""
    state = RaftPersistence.open(tmp_path / "root" / other / "raft.pers", peer_id=owner, cluster=settings.secret)
    state.update_vote(1, None)
    state.close()
    build_peer(dataclasses.replace(settings, data=DataSettings(tmp_path / "root" / own))).close()


def test_rejects_data_of_other_cluster(settings: Settings) -> None:
    state = MemoryPersistence()
    state.update_peers([("8", "tcp://127.0.0.1:8"), ("9", "tcp://127.0.0.1:9")], None, None)
    with pytest.raises(ConfigurationError, match="another cluster: its peers are 8, 9, but the configuration lists 1"):
        build_peer(settings, persistence=lambda _: state)


@pytest.mark.parametrize(
    ("lost", "message"), [("log", "log is missing, although"), ("raft.pers", "raft.pers has no term")]
)
def test_rejects_partial_data_loss(settings: Settings, lost: str, message: str) -> None:
    """A peer with partial data has lost its votes or its acknowledged entries (tests/faults.md, rows 28 and 36)."""
    with build_peer(settings) as peer:
        wait_for(lambda: peer.state == "leader", "its own election")
    path = settings.data.directory / lost
    kept = path.rename(path.with_name("kept"))
    for _ in range(2):  # The first attempt must leave nothing behind that lets the second one succeed.
        with pytest.raises(ConfigurationError, match=f"{message}.*if the other members have a leader"):
            build_peer(settings)
    path.unlink(missing_ok=True)
    kept.rename(path)
    with build_peer(settings) as peer:
        wait_for(lambda: peer.state == "leader", "its own election")


def test_resumes_interrupted_first_start(settings: Settings) -> None:
    """The start was interrupted before there was a log, or while the log was empty."""
    settings.data.directory.mkdir()
    settings.data.raft_path.touch()
    build_peer(settings).close()
    with build_peer(settings) as peer:
        wait_for(lambda: peer.state == "leader", "its own election")


def test_rejects_changed_url(settings: Settings) -> None:
    state = MemoryPersistence()
    state.update_peers([("1", "tcp://127.0.0.1:8")], None, None)
    with pytest.raises(ConfigurationError, match="A url can change only if the key stays the same"):
        build_peer(settings, persistence=lambda _: state)


def test_preallocates_next_index_file(settings: Settings) -> None:
    small = dataclasses.replace(settings, index_file_capacity=8)
    spare = settings.data.log_path.with_name("log.next")
    with build_peer(small) as peer, client_of(peer) as client:
        for number in range(2, 6):
            assert client.request_update(None, b"data") == number
        wait_for(spare.exists, "the next file")
        for number in range(6, 30):
            assert client.request_update(None, b"data") == number
    assert peer.error is None


def test_preallocation_failure_stops_peer(settings: Settings, caplog: pytest.LogCaptureFixture) -> None:
    class FullDiskLog(MemoryLog):
        @property
        def needs_preallocation(self) -> bool:
            return self.failure is None and self.last_index > 2

        def preallocate(self) -> None:
            error = OSError(errno.ENOSPC, "No space left on device")
            self.fail(error)
            raise StorageFailedError("no space") from error

    with in_memory_peer(settings, Recorder(), FullDiskLog()) as peer, client_of(peer) as client:
        client.submit_update(b"data")
        client.submit_update(b"data")
        assert peer.wait_closed(60.0)
        client.close(wait=False)  # The peer may have stopped before its replies have left.
    assert isinstance(peer.error, StorageFailedError)
    assert "Enlarge the disk" in caplog.text


def test_learner_starts_no_election(tmp_path: Path) -> None:
    """A learner responds to clients, but starts no election (docs/protocol.md, "Joining")."""
    with LocalCluster(None, 1, settings=WITH_SECRET) as cluster:
        member = cluster.leader()
        (other,) = cluster_settings(tmp_path, 1)
        joining = Settings(
            id="9", peers=member.settings.peers, secret=SECRET, router_bind=other.peers[0].url, data=other.data
        )
        with build_peer(joining) as peer, RawClient(peer.url) as client:
            client.send(b"\1", b"^", SECRET)
            assert client.receive()[:2] == [b"\1", b""]
            assert peer.state == "client"
            assert peer.engine.raft.next_deadline(0.0) == float("inf")


def test_failed_handler_is_reported_only_to_zmqraft_clients(
    settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    class Strict(Recorder):
        def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
            self.peer.send(route, [b"%d" % int(frames[0])])

    with in_memory_peer(settings, Strict()) as peer, RawClient(peer.url) as client:
        client.send(b"\1", b"number", SECRET, b"none")
        client.send(b"\2", b"number", SECRET)
        client.send(b"\3", b"number", SECRET, b"4")
        assert client.receive() == [b"\3", b"4"]
        assert peer.engine.dropped["malformed message"] == 2
        for client_type in (ZmqRaftClient, ZmqRaftPeerClient):
            with client_type(peer.url, secret=SECRET, timeout=20) as ours:
                with pytest.raises(RequestError, match="raised ValueError") as caught:
                    ours.request_message(b"number", b"private")
                assert "private" not in str(caught.value)
                assert ours.request_message(b"number", b"4") == [b"4"]
    assert peer.error is None
    assert "the state machine failed on a message b'number'" in caplog.text


def test_warns_only_about_unresponsive_peer(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    """Some messages need no response, and after a pause, a peer sends before it reads the previous response.

    zmq-raft peers do not respond to extensions, whose types are longer than one byte.
    """
    now = 0.0
    monkeypatch.setattr(rpc_socket, "time", SimpleNamespace(monotonic=lambda: now))
    with zmq.Context() as context, context.socket(zmq.ROUTER) as other:
        url = f"tcp://127.0.0.1:{other.bind_to_random_port('tcp://127.0.0.1')}"
        with contextlib.closing(rpc_socket.ZmqRpcSocket(context, url, routing_id=lambda: b"link")) as link:
            wait_for(lambda: link.maintain(0.0) or link.established, "the connection")
            for message_type, pause in [(b"zmqraft", 2)] * 5 + [(b"+", 60)] * 3 + [(b"+", 2)] * 4:
                assert not caplog.messages
                wait_for(lambda frames=[b"id", message_type]: link.send(frames), "send buffer space")
                other.recv()
                now += pause
        (warning,) = caplog.messages
        assert f"{url} accepts connections but does not respond" in warning


def test_new_broadcast_skips_old_entries(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without a stored index, as after a restore, writes would wait until the whole log was published."""
    with build_peer(settings), ZmqRaftClient(settings.url, secret=SECRET) as client:
        client.request_update(None, b"old")
    published: list[bytes] = []

    def record(_: object, entries: EntryBatch, term: int) -> None:
        published.extend(entry.data for entry in entries if entry.is_state)

    monkeypatch.setattr(BroadcastStateMachine, "apply_entries", record)
    machine = BroadcastStateMachine(free_url())
    with build_peer(settings, state_machine=lambda _: machine), ZmqRaftClient(settings.url, secret=SECRET) as client:
        client.request_update(None, b"new")
    assert (published, machine.last_applied) == ([b"new"], 2)
