"""The publisher. Subscribers are tested in `tests/integration/client`."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import zmq

from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports
from support.network.hostile import RawConnection
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftSubscriber
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, new_request_id
from zmqraft.server import BroadcastSettings, build_peer
from zmqraft.server.runtime.parts import open_log
from zmqraft.server.transport.broadcast import BroadcastStateMachine


@pytest.fixture
def secret() -> bytes:
    return b"secret"


@pytest.fixture
def publisher(secret: bytes) -> Iterator[BroadcastStateMachine]:
    (port,) = free_ports(1)
    machine = BroadcastStateMachine(f"tcp://127.0.0.1:{port}", heartbeat_interval=0.5)
    machine.start(cast(Any, SimpleNamespace(secret=secret)))
    machine.on_role_change("leader", 1)
    yield machine
    machine.close()


class Subscribers:
    """SUB sockets connected to a publisher, by topic."""

    def __init__(self, machine: BroadcastStateMachine, *topics: bytes) -> None:
        self._machine = machine
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.sockets = {topic: self.context.socket(zmq.SUB) for topic in topics}
        for topic, socket in self.sockets.items():
            socket.subscribe(topic)
            socket.connect(machine.url)

    def __enter__(self) -> Subscribers:
        return self

    def __exit__(self, *_: object) -> None:
        self.context.destroy(linger=0)

    def receive(self, topic: bytes) -> list[bytes]:
        """Publish heartbeats until the subscriber with this topic receives one."""
        deadline = time.monotonic() + WAIT_TIMEOUT_S
        while not self.sockets[topic].poll(10):
            assert time.monotonic() < deadline
            self._machine.on_role_change("leader", 1)
        return self.sockets[topic].recv_multipart()


def test_subscription_requires_whole_secret(publisher: BroadcastStateMachine) -> None:
    """Every message begins with the secret, so an empty subscription would reveal it."""
    with Subscribers(publisher, b"", b"s", b"secre", b"secret!", b"another", b"secret") as subscribers:
        for _ in range(10):
            assert subscribers.receive(b"secret") == [b"secret", b"\1", b"\0"]
        # Skip the valid subscriber: under load, it may still have unread heartbeats.
        others = [socket for topic, socket in subscribers.sockets.items() if topic != b"secret"]
        assert [socket for socket in others if socket.poll(100)] == []
    assert publisher.dropped["refused subscription"] >= len(others)


@pytest.mark.parametrize("secret", [b""])
def test_empty_secret_allows_empty_subscription(publisher: BroadcastStateMachine) -> None:
    with Subscribers(publisher, b"") as subscribers:
        assert subscribers.receive(b"") == [b"", b"\1", b"\0"]


def test_heartbeat_announces_restored_snapshot(publisher: BroadcastStateMachine) -> None:
    publisher.restore(cast(Any, SimpleNamespace(index=7)))
    with Subscribers(publisher, b"secret") as subscribers:
        assert subscribers.receive(b"secret") == [b"secret", b"\1", b"\7"]


def test_invalid_subscription_does_not_leak_messages(publisher: BroadcastStateMachine) -> None:
    """After an invalid subscription, libzmq would apply the next one to another connection, perhaps the attacker's."""
    port = int(publisher.url.rpartition(":")[2])
    socket = publisher._socket
    assert socket is not None

    def arrived() -> None:
        """Let libzmq process what was sent, without reading it."""
        time.sleep(0.1)
        socket.getsockopt(zmq.EVENTS)

    with RawConnection(port, b"SUB") as hostile:
        hostile.send_frame(b"\2 is no subscription")
        arrived()
        with Subscribers(publisher, b"secret") as subscribers:
            arrived()
            hostile.send_frame(b"\1")
            arrived()
            assert subscribers.receive(b"secret") == [b"secret", b"\1", b"\0"]
        with pytest.raises(ConnectionError):
            hostile.read(1)


def test_heartbeat_is_sent_early_when_awake(publisher: BroadcastStateMachine) -> None:
    """In the last fifth of the interval, any iteration sends the heartbeat, which saves a wake-up."""
    deadline = publisher.tick(0.0)
    assert deadline is not None
    assert time.monotonic() < deadline <= time.monotonic() + 0.5
    assert publisher.tick(deadline - 0.11) == deadline
    following = publisher.tick(deadline - 0.09)
    assert following is not None
    assert following > deadline


class Slow(StateMachineBase):
    """Applies entries slowly, in the applier thread."""

    def __init__(self, indexes: list[int]) -> None:
        self.indexes = indexes

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        time.sleep(0.01)
        self.indexes.append(entries.last_index)


def test_publishes_entries_applied_by_custom_state_machine(tmp_path: Path) -> None:
    (settings,) = cluster_settings(tmp_path, 1)
    broadcast = BroadcastSettings(url=f"tcp://127.0.0.1:{free_ports(1)[0]}", broadcast_heartbeat_interval=0.05)
    settings = dataclasses.replace(settings, broadcast=broadcast)
    applied: list[int] = []
    published: list[tuple[int, bool]] = []
    heartbeats: list[int] = []

    def pulse(index: int, term: int, entries: EntryBatch) -> None:
        heartbeats.append(index)
        published.extend((entry.index, entry.index <= max(applied)) for entry in entries)

    def run_peer() -> int:
        """Start the peer, submit an update, read the whole log, and return the index of the update."""
        heartbeats.clear()
        with (
            build_peer(settings, state_machine=lambda _: Slow(applied)) as peer,
            ZmqRaftSubscriber(peer.url, secret=SECRET, last_index=0, timeout=WAIT_TIMEOUT_S) as subscriber,
        ):
            subscriber.on("pulse", pulse)
            wait_for(lambda: heartbeats, "the publisher")
            last: int = subscriber.request_update(new_request_id(), b"data")
            assert [subscriber.get(WAIT_TIMEOUT_S).index for _ in range(last)] == list(range(1, last + 1))
            wait_for(lambda: (last, True) in published, "the entry")
        return last

    first = run_peer()
    assert run_peer() > first
    # Entries that predate a start are not published again.
    assert published.count((first, True)) == 1
    assert all(was_applied for _, was_applied in published)


def test_publishes_entries_that_replace_lost_ones(tmp_path: Path) -> None:
    members = {settings.id: settings for settings in cluster_settings(tmp_path, 3)}
    published: list[int] = []
    heartbeats: list[int] = []

    def pulse(index: int, term: int, entries: EntryBatch) -> None:
        published.extend(entry.index for entry in entries)
        heartbeats.append(index)

    with SteadyCluster() as cluster:
        for settings in members.values():
            cluster.add(settings, Slow([]))
        cluster.wait_applied()
        leader = cluster.leader()
        follower, successor = (peer for peer in cluster.peers.values() if peer is not leader)
        follower.close()
        # As if only this follower had received the leader's last entries.
        with contextlib.closing(open_log(members[follower.id])) as log:
            indexes = range(log.last_index + 1, log.last_index + 100)
            lost = [LogEntry(index, log.last_term, EntryType.STATE, new_request_id(), b"lost") for index in indexes]
            log.append(EntryBatch.from_entries(lost))
            log.sync()
        client = cluster.client()
        client.transfer_leadership(successor.id)
        client.request_update(b"replacement")
        follower = cluster.add(members[follower.id], Slow([]))
        cluster.wait_applied()
        client.transfer_leadership(follower.id)
        with ZmqRaftSubscriber(follower.url, secret=SECRET, timeout=WAIT_TIMEOUT_S) as subscriber:
            subscriber.on("pulse", pulse)
            wait_for(lambda: heartbeats, "the publisher")
            last: int = subscriber.request_update(new_request_id(), b"data")
            wait_for(lambda: heartbeats[-1] >= last, "the broadcast")
    assert last in indexes
    assert last in published
