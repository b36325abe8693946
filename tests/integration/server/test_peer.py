"""A running peer: start, events, its state machine's thread, and what happens when something fails."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import os
import shutil
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq

import zmqraft.asyncio
from support.local_cluster import RELAXED_TIMEOUTS, SECRET, RawClient, cluster_settings, running_cluster, wait_for
from zmqraft.api import PeerHandle, StateMachineBase
from zmqraft.client import ZmqRaftClient
from zmqraft.errors import (
    ClosedError,
    ConfigurationError,
    LocalProtocolError,
    PeerFailedError,
    StorageFailedError,
)
from zmqraft.protocol import EntryBatch, new_request_id
from zmqraft.server.config.settings import PeerAddress, Settings
from zmqraft.server.runtime.builder import build_peer, open_log
from zmqraft.server.runtime.peer import ZmqRaft
from zmqraft.server.transport import rpc_socket
from zmqraft.server.transport.sockets import IoThreads
from zmqraft.storage import FileLog, MemoryLog, MemoryPersistence


class Recorder(StateMachineBase):
    """Records what it gets, and in which thread."""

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

    def role_changed(self, role: str, term: int) -> None:
        self.roles.append((role, term))

    def close(self) -> None:
        self.closed += 1


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    return cluster_settings(tmp_path, 1)[0]


def client_of(peer: ZmqRaft) -> ZmqRaftClient:
    return ZmqRaftClient(peer.url, secret=SECRET, timeout=60.0)


def volatile_peer(settings: Settings, machine: StateMachineBase, log: MemoryLog | None = None) -> ZmqRaft:
    return build_peer(
        settings,
        state_machine=lambda _: machine,
        persistence=lambda _: MemoryPersistence(),
        log=lambda _: log or MemoryLog(),
    )


def test_life_in_a_with_block(settings: Settings) -> None:
    peer = build_peer(settings)
    states: list[tuple[str, int]] = []
    closed: list[str] = []
    peer.on("state", lambda *values: states.append(values))  # type: ignore[arg-type]
    peer.once("close", lambda: closed.append(threading.current_thread().name))
    assert peer.state == "closed"
    with peer:
        wait_for(lambda: states, "an event")
        assert (peer.state, peer.leader_id, peer.url) == ("leader", "1", settings.peers[0].url)
    assert peer.state == "closed"
    assert states == [("leader", 1)]
    assert closed == ["zmqraft 1"]
    assert peer.wait_closed(0.0)
    peer.close()


def test_life_in_an_async_with_block(settings: Settings) -> None:
    async def main() -> str:
        async with build_peer(settings) as peer:
            return peer.state

    assert asyncio.run(main()) in ("candidate", "leader")


def test_it_is_started_once(settings: Settings) -> None:
    with build_peer(settings) as peer, pytest.raises(ClosedError):
        peer.start()
    with pytest.raises(ClosedError):
        peer.start()


def test_calls_before_the_start_fail_at_once(settings: Settings) -> None:
    """Nothing would ever answer. Users of zmq-raft easily forget to start a peer, because its builder does that."""
    with contextlib.closing(build_peer(settings)) as peer:
        for call in (
            lambda: peer.update(b"x"),
            peer.read_index,
            lambda: peer.wait_applied(1),
            peer.compact,
            peer.install_snapshot,
            peer.transfer_leadership,
        ):
            with pytest.raises(ClosedError, match="not started"):
                call()


def test_waiting_for_a_wrong_index_does_not_stop_the_peer(settings: Settings) -> None:
    with build_peer(settings) as peer:
        with pytest.raises(LocalProtocolError):
            peer.wait_applied("1")  # type: ignore[arg-type]
        peer.update(b"x").result(60.0)


def test_a_peer_that_never_started_is_closed_and_frees_its_directory(settings: Settings) -> None:
    build_peer(settings).close()
    build_peer(settings).close()


def test_a_state_machine_of_another_kind_is_refused(settings: Settings) -> None:
    class Coroutines(zmqraft.asyncio.StateMachineBase):
        async def apply_entries(self, entries: EntryBatch, term: int) -> None:
            """Do nothing."""

    with pytest.raises(ConfigurationError, match=r"not Coroutines\..*zmqraft\.asyncio\.build_peer"):
        build_peer(settings, state_machine=lambda _: Coroutines())  # type: ignore[arg-type, return-value]
    build_peer(settings).close()


def test_two_peers_never_share_a_directory(settings: Settings) -> None:
    with build_peer(settings), pytest.raises(ConfigurationError, match="in use by another process"):
        build_peer(settings)


def test_a_port_in_use_is_a_configuration_error(tmp_path: Path, settings: Settings) -> None:
    with build_peer(settings):
        other = cluster_settings(tmp_path / "other", 1)[0]
        taken = Settings(id="1", peers=settings.peers, secret=SECRET, data=other.data)
        with pytest.raises(ConfigurationError, match=r"cannot bind tcp://127\.0\.0\.1:\d+: another process"):
            build_peer(taken).__enter__()


@pytest.mark.parametrize(
    ("host", "reason"), [("192.0.2.1", ".*; .* set bind"), ("nowhere.invalid", "the host name does not resolve")]
)
def test_an_address_of_another_machine_cannot_be_bound(
    settings: Settings, host: str, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both are reserved for documentation and tests, so no machine has them."""
    forwarded = Settings(id="1", peers=(PeerAddress("1", f"{host}:8047"),), secret=SECRET, data=settings.data)
    monkeypatch.setattr("zmqraft.server.transport.binding._OWN_NAME_TIMEOUT_S", 0.1)
    with pytest.raises(ConfigurationError, match=f"cannot bind tcp://{host}:8047: {reason}"):
        build_peer(forwarded).__enter__()


def test_entries_are_applied_in_order_in_a_thread_of_their_own(settings: Settings) -> None:
    machine = Recorder()
    with volatile_peer(settings, machine) as peer, client_of(peer) as client:
        futures = [client.submit_update(b"%d" % number) for number in range(300)]
        assert [future.result() for future in futures] == list(range(2, 302))
        assert machine.data == [b"%d" % number for number in range(300)]
        assert machine.threads == {"zmqraft 1 applier"}
    assert machine.closed == 1
    assert machine.roles[-1] == ("leader", 1)


def test_an_update_is_acknowledged_only_when_it_is_applied(settings: Settings) -> None:
    machine = Recorder()
    with volatile_peer(settings, machine) as peer, client_of(peer) as client:
        client.request_update(None, b"first")
        machine.may_apply.clear()
        future = client.submit_update(b"second")
        wait_for(lambda: peer.commit_index == 3, "the commit")
        assert (future.done(), peer.last_applied) == (False, 2)
        machine.may_apply.set()
        assert future.result() == 3


def test_a_command_of_the_program_takes_one_turn(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    """When it is applied, no client waits for an answer, so no second turn is needed."""
    with volatile_peer(settings, Recorder()) as peer:
        engine = peer.engine
        wait_for(lambda: engine.last_applied == 1, "the first entry")
        turns: list[float] = []
        begin_iteration = engine.begin_iteration
        monkeypatch.setattr(engine, "begin_iteration", lambda *times: turns.append(times[0]) or begin_iteration(*times))
        for index in range(2, 52):
            peer.propose([(new_request_id(), b"data")])
            wait_for(lambda index=index: engine.last_applied == index, "the entry")  # type: ignore[misc]
    # A few times per second, there are others, because something is due.
    assert 50 <= len(turns) < 75 + 20 * (turns[-1] - turns[0])


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="needs Linux")
def test_the_threads_of_libzmq_interrupt_the_peer_only_while_there_is_little_to_do(settings: Settings) -> None:
    def policies() -> set[int]:
        """Return the scheduling policies of the threads."""
        return {os.sched_getscheduler(task) for task in peer._host._sockets.io_threads.ids}

    with build_peer(settings) as peer, ZmqRaftClient(settings.url, secret=SECRET) as client:
        client.request_update(None, b"alone")
        assert policies() == {os.SCHED_OTHER}
        futures = []

        def is_busy() -> bool:
            """Look while many updates come, because the policy may change back with the last ones."""
            if not futures or futures[-1].done():
                futures.extend([client.submit_update(b"many") for _ in range(1000)])
            return policies() == {os.SCHED_BATCH}

        def is_idle() -> bool:
            client.request_update(None, b"alone")
            return policies() == {os.SCHED_OTHER}

        wait_for(is_busy, "the policy of a busy peer")
        wait_for(is_idle, "the usual policy")


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="needs Linux")
def test_the_threads_of_libzmq_are_found_while_others_end() -> None:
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


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="needs Linux")
def test_turns_that_only_commit_do_not_change_how_the_threads_of_libzmq_run() -> None:
    with zmq.Context() as context:
        threads = IoThreads(context)
        with context.socket(zmq.PAIR) as receiver, context.socket(zmq.PAIR) as sender:
            sender.connect(f"tcp://127.0.0.1:{receiver.bind_to_random_port('tcp://127.0.0.1')}")
            sender.send(b"")
            # Then at least one of the threads runs and has its name.
            receiver.recv()
        for entry_count, policy in ((100, os.SCHED_BATCH), (0, os.SCHED_BATCH), (1, os.SCHED_OTHER)):
            threads.iteration_finished(entry_count)
            assert {os.sched_getscheduler(task) for task in threads.ids} == {policy}


def test_a_slow_state_machine_does_not_hold_up_the_peer(tmp_path: Path) -> None:
    """The peer keeps leading and accepting updates, and the queue of entries to apply is bounded."""
    machine = Recorder()
    settings = cluster_settings(tmp_path, 3, **RELAXED_TIMEOUTS)
    with build_peer(settings[1]), build_peer(settings[2]), volatile_peer(settings[0], machine) as slow:
        machine.may_apply.clear()
        urls = [each.url for each in settings[0].peers]
        try:
            with ZmqRaftClient(urls, secret=SECRET, timeout=60.0) as client:
                futures = [client.submit_update(bytes(100_000)) for _ in range(300)]
                wait_for(lambda: slow.engine.raft.commit_index >= 300, "commits while nothing is applied")
                term = slow.engine.raft.current_term
                assert slow.engine.last_applied == 0
                assert slow.engine.submitted_index <= 18 * 11
                machine.may_apply.set()
                assert len({future.result() for future in futures}) == 300
                wait_for(lambda: len(machine.data) == 300, "all to be applied")
                assert slow.engine.raft.current_term == term
        finally:
            machine.may_apply.set()


def test_own_messages_reach_the_state_machine_and_come_back(settings: Settings) -> None:
    with volatile_peer(settings, Recorder()) as peer, RawClient(peer.url) as client:
        client.send(b"\x05", b"mine", SECRET, b"a", b"b")
        assert client.receive() == [b"\x05", b"mine", b"a", b"b", b"0"]
        client.send(b"\x06", b"mine", b"wrong secret", b"a")
        client.send(b"\x07", b"mine", SECRET)
        assert client.receive() == [b"\x07", b"mine", b"0"]


class Failing(Recorder):
    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        if any(entry.data == b"poison" for entry in entries):
            raise RuntimeError("cannot take it")


@pytest.mark.parametrize("inline", [False, True])
def test_a_state_machine_that_fails_stops_the_peer(settings: Settings, inline: bool) -> None:
    machine = Failing()
    machine.inline = inline
    errors: list[BaseException] = []
    with volatile_peer(settings, machine) as peer, client_of(peer) as client:
        peer.on("error", errors.append)
        client.request_update(None, b"good")
        future = client.submit_update(b"poison")
        assert peer.wait_closed(60.0)
        assert not future.done()
        future.cancel()
    assert peer.state == "failed"
    assert errors == [peer.error]
    assert "cannot take it" in str(peer.error)
    assert machine.closed == 1


def test_a_failed_sync_stops_the_peer_and_acknowledges_nothing(settings: Settings) -> None:
    """A peer inside another process must stop as well (docs/faults.md, rows 45 and W14)."""

    class FailingLog(MemoryLog):
        def sync(self) -> None:
            if self.last_index >= 3:
                self.fail(OSError(errno.EIO, "Input/output error"))
            super().sync()

        def begin_sync(self) -> Callable[[], None] | None:
            return super().begin_sync() and self.sync

    machine = Recorder()
    with volatile_peer(settings, machine, FailingLog()) as peer, client_of(peer) as client:
        assert client.request_update(None, b"good") == 2
        future = client.submit_update(b"bad")
        assert peer.wait_closed(60.0)
        assert not future.done()
        future.cancel()
    assert isinstance(peer.error, StorageFailedError)
    assert peer.state == "failed"
    assert machine.data == [b"good"]


def test_an_error_that_nobody_expected_stops_the_peer(settings: Settings) -> None:
    with volatile_peer(settings, Recorder()) as peer:
        peer.call_soon(lambda: 1 / 0)  # type: ignore[arg-type, return-value]
        assert peer.wait_closed(60.0)
    assert isinstance(peer.error, ZeroDivisionError)
    assert peer.state == "failed"


def test_a_state_machine_that_cannot_start_is_an_error_at_the_start(settings: Settings) -> None:
    class Broken(Recorder):
        def start(self, peer: PeerHandle) -> None:
            raise RuntimeError("no")

    with pytest.raises(PeerFailedError, match="no"):
        volatile_peer(settings, Broken()).__enter__()


def test_a_callback_that_fails_does_not_stop_the_peer(settings: Settings, caplog: pytest.LogCaptureFixture) -> None:
    peer = volatile_peer(settings, Recorder())
    peer.on("state", lambda *_: 1 / 0)
    with peer, client_of(peer) as client:
        assert client.request_update(None, b"data") == 2
    assert "a callback for the event 'state' failed" in caplog.text


def test_a_state_machine_that_fails_to_close_leaves_the_directory_free(settings: Settings) -> None:
    class Broken(Recorder):
        def close(self) -> None:
            raise RuntimeError("no")

    peer = build_peer(settings, state_machine=lambda _: Broken())
    peer.close()
    assert "no" in str(peer.error)
    build_peer(settings).close()


def test_it_may_be_closed_from_its_own_callback(settings: Settings) -> None:
    peer = volatile_peer(settings, Recorder())
    peer.on("state", lambda *_: peer.close())
    peer.start()
    assert peer.wait_closed(60.0)
    assert peer.state == "closed"


def test_data_survives_a_restart_and_a_state_machine_starts_where_it_was(settings: Settings) -> None:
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
        assert client.request_update(request_id, b"again") == 2
        assert client.request_update(None, b"more") == 4
    assert second.data == [b"data", b"more"]
    with build_peer(settings, state_machine=lambda _: third) as peer, client_of(peer) as client:
        client.request_update(None, b"last")
    assert third.data == [b"more", b"last"]


def test_a_state_machine_ahead_of_the_log_belongs_to_other_data(settings: Settings) -> None:
    class Ahead(Recorder):
        @property
        def last_applied(self) -> int:
            return 7

    with pytest.raises(ConfigurationError, match="applied entries up to 7, but the log ends at 0"):
        build_peer(settings, state_machine=lambda _: Ahead())
    # The data directory is unlocked again.
    build_peer(settings).close()


def test_data_of_other_peers_is_refused(settings: Settings) -> None:
    state = MemoryPersistence()
    state.update_peers([("8", "tcp://127.0.0.1:8"), ("9", "tcp://127.0.0.1:9")], None, None)
    with pytest.raises(ConfigurationError, match="another cluster: its peers are 8, 9, but the configuration lists 1"):
        build_peer(settings, persistence=lambda _: state)


@pytest.mark.parametrize("lost", ["raft.pers", "log"])
def test_a_peer_that_has_lost_its_data_is_refused(settings: Settings, lost: str) -> None:
    """With half of its data, a peer has forgotten its votes or what it acknowledged (docs/faults.md, rows 28, 36)."""
    data = settings.data.directory
    with build_peer(settings) as peer:
        wait_for(lambda: peer.engine.last_applied, "its first commit")
    if lost == "log":
        shutil.rmtree(data / lost)
    else:
        (data / lost).unlink()
    for _ in range(2):  # The first attempt must leave nothing behind that lets the second one succeed.
        with pytest.raises(ConfigurationError, match="delete the whole data directory"):
            build_peer(settings)


@pytest.mark.parametrize(
    ("lost", "message"), [("log", "log is missing, although"), ("raft.pers", "raft.pers has no term")]
)
def test_a_peer_that_has_lost_a_part_of_its_data_is_refused(settings: Settings, lost: str, message: str) -> None:
    """The peer is refused at every start until its data is back, whatever the settings say."""
    with build_peer(settings) as peer:
        wait_for(lambda: peer.state == "leader", "its own election")
    path = settings.data.directory / lost
    kept = path.rename(path.with_name("kept"))
    for _ in range(2):
        with pytest.raises(ConfigurationError, match=message):
            build_peer(settings)
    path.unlink(missing_ok=True)
    kept.rename(path)
    with build_peer(settings) as peer:
        wait_for(lambda: peer.state == "leader", "its own election")


def test_a_first_start_that_was_interrupted_is_repeated(settings: Settings) -> None:
    """The start was interrupted before there was a log, or while the log was empty."""
    settings.data.directory.mkdir()
    settings.data.raft_path.touch()
    build_peer(settings).close()
    with build_peer(settings) as peer:
        wait_for(lambda: peer.state == "leader", "its own election")


def test_an_id_keeps_its_url(settings: Settings) -> None:
    state = MemoryPersistence()
    state.update_peers([("1", "tcp://127.0.0.1:8")], None, None)
    with pytest.raises(ConfigurationError, match="Only a peer that keeps its key can change its url"):
        build_peer(settings, persistence=lambda _: state)


def test_every_component_can_be_replaced(settings: Settings) -> None:
    made: list[object] = []

    def log(given: Settings) -> FileLog:
        made.append(given)
        opened = open_log(given)
        assert isinstance(opened, FileLog)
        return opened

    with build_peer(settings, log=log) as peer, client_of(peer) as client:
        assert client.request_update(None, b"data") == 2
    assert made == [settings]


def test_the_next_index_file_is_made_ahead(settings: Settings) -> None:
    small = dataclasses.replace(settings, index_file_capacity=8)
    spare = settings.data.log_path.with_name("log.next")
    with build_peer(small) as peer, client_of(peer) as client:
        for number in range(2, 6):
            assert client.request_update(None, b"data") == number
        wait_for(spare.exists, "the next file")
        for number in range(6, 30):
            assert client.request_update(None, b"data") == number
    assert peer.error is None


def test_a_file_ahead_that_cannot_be_made_stops_the_peer(settings: Settings) -> None:
    class Unprepared(MemoryLog):
        @property
        def needs_preparation(self) -> bool:
            return self.failure is None and self.last_index > 2

        def prepare(self) -> None:
            self.fail(OSError(errno.ENOSPC, "No space left on device"))
            raise StorageFailedError("no space")

    with volatile_peer(settings, Recorder(), Unprepared()) as peer, client_of(peer) as client:
        client.submit_update(b"data")
        client.submit_update(b"data")
        assert peer.wait_closed(60.0)
    assert isinstance(peer.error, StorageFailedError)


def test_a_peer_outside_of_its_configuration_never_stands(tmp_path: Path) -> None:
    """A peer in the state "client" answers clients, but starts no election (docs/protocol.md, "Joining")."""
    with running_cluster(tmp_path / "cluster", 1) as (member,):
        (other,) = cluster_settings(tmp_path / "joining", 1)
        joining = Settings(
            id="9", peers=member.settings.peers, secret=SECRET, router_bind=other.peers[0].url, data=other.data
        )
        with build_peer(joining) as peer, RawClient(peer.url) as client:
            client.send(b"\1", b"^", SECRET)
            assert client.receive()[:2] == [b"\1", b""]
            assert peer.state == "client"
            assert peer.engine.raft.next_deadline(0.0) == float("inf")


def test_a_message_on_which_the_state_machine_fails_is_dropped(
    settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    class Fussy(Recorder):
        def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
            self.peer.send(route, [b"%d" % int(frames[0])])

    with volatile_peer(settings, Fussy()) as peer, RawClient(peer.url) as client:
        client.send(b"\1", b"number", SECRET, b"none")
        client.send(b"\2", b"number", SECRET)
        client.send(b"\3", b"number", SECRET, b"4")
        assert client.receive() == [b"\3", b"4"]
        assert peer.engine.dropped["malformed message"] == 2
    assert peer.error is None
    assert "the state machine failed on a message b'number'" in caplog.text


def test_a_state_machine_can_stop_its_peer_from_a_message(settings: Settings) -> None:
    class Broken(Recorder):
        def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
            raise StorageFailedError("its disk is full")

    with volatile_peer(settings, Broken()) as peer, RawClient(peer.url) as client:
        client.send(b"\1", b"number", SECRET)
        assert peer.wait_closed(60.0)
    assert isinstance(peer.error, StorageFailedError)


def test_only_a_peer_that_never_answers_is_blamed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Some messages need no answer. And after a pause, a peer sends the next one before it reads the last answer.

    Peers of zmq-raft do not answer our own messages, whose types have more than one byte.
    """
    now = 0.0
    monkeypatch.setattr(rpc_socket, "time", SimpleNamespace(monotonic=lambda: now))
    with zmq.Context() as context, context.socket(zmq.ROUTER) as other:
        url = f"tcp://127.0.0.1:{other.bind_to_random_port('tcp://127.0.0.1')}"
        with contextlib.closing(rpc_socket.ZmqRpcSocket(context, url, routing_id=lambda: b"link")) as link:
            wait_for(lambda: link.maintain(0.0) or link.established, "the connection")
            for message_type, pause in [(b"zmqraft", 2)] * 5 + [(b"+", 60)] * 3 + [(b"+", 2)] * 4:
                assert not caplog.messages
                wait_for(lambda frames=[b"id", message_type]: link.send(frames), "room for the message")
                other.recv()
                now += pause
        (warning,) = caplog.messages
        assert f"{url} accepts connections but does not respond" in warning
