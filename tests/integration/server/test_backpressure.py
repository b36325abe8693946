"""Clients and subscribers that do not read their replies, over real sockets.

`test_entry_streams` tests the effect on streams.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S
from support.hostile import RawConnection
from support.local_cluster import SECRET, RawClient, cluster_settings, wait_for
from support.process import run_python
from zmqraft.api import PeerHandle, StateMachineBase
from zmqraft.client import ZmqRaftClient, ZmqRaftSubscriber
from zmqraft.errors import RequestTimeoutError
from zmqraft.protocol import Protocols, encode_uint
from zmqraft.server.engine.clients import backpressure
from zmqraft.server.runtime.builder import build_peer
from zmqraft.server.transport import connection_limits
from zmqraft.server.transport.broadcast import BroadcastStateMachine

ANSWER_SIZE = 1024 * 1024
#: So low that a single client can reach it.
TOTAL_SIZE_MAX = 3 * ANSWER_SIZE


class Talker(StateMachineBase):
    """Sends a long answer to every message."""

    def start(self, peer: PeerHandle) -> None:
        self._peer = peer
        self.answers = 0

    def apply_entries(self, entries: object, term: int) -> None:
        pass

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        self.answers += 1
        self._peer.send(route, [bytes(ANSWER_SIZE)])


def ask(raw: RawClient, numbers: range) -> None:
    for number in numbers:
        raw.send(encode_uint(number), b"question", SECRET)


def test_a_state_machine_is_not_asked_by_clients_that_do_not_read(tmp_path: Path) -> None:
    machine = Talker()
    with (
        build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: machine) as peer,
        RawClient(peer.url, receives_max=1) as raw,
        RawClient(peer.url) as reader,
    ):
        dropped = peer.engine.dropped
        ask(raw, range(100))
        wait_for(lambda: machine.answers + dropped["too many unread replies"] == 100, "all questions")
        # The peer sends up to 16 MiB, as much again until libzmq has taken that, and what fits into the kernel's
        # buffers.
        assert machine.answers <= 48
        answers = machine.answers
        ask(reader, range(1))
        assert len(reader.receive()[1]) == ANSWER_SIZE
        assert len({raw.receive()[0] for _ in range(answers)}) == answers
        ask(raw, range(200, 201))
        assert raw.receive()[0] == encode_uint(200)


def test_everybody_can_ask_for_the_status(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Operators need it most while something is wrong."""
    with (
        build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: Talker()) as peer,
        ZmqRaftClient(peer.url, secret=SECRET) as client,
    ):
        monkeypatch.setattr(peer.engine.unread, "has_capacity", lambda identity: False)
        (status,) = client.request(Protocols.PEER_STATUS, timeout=WAIT_TIMEOUT_S)
        assert status["state"] == "Leader"
        with pytest.raises(RequestTimeoutError):
            client.request_message(b"question", timeout=0.1)


def test_clients_that_do_not_read_are_cut_when_all_have_too_much(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backpressure, "TOTAL_SIZE_MAX", TOTAL_SIZE_MAX)
    with (
        build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: Talker()) as peer,
        RawConnection(int(peer.url.rpartition(":")[2]), b"DEALER") as greedy,
        RawClient(peer.url) as reader,
    ):
        question = b"\1\1\1" + b"\1\x08question" + bytes([0, len(SECRET)]) + SECRET
        greedy.socket.sendall(question * 20)
        wait_for(lambda: peer.engine.unread._sent_size >= TOTAL_SIZE_MAX, "too many replies")
        wait_for(lambda: peer.engine.unread._sent_size < TOTAL_SIZE_MAX, "the end of the connection")
        ask(reader, range(1))
        assert len(reader.receive()[1]) == ANSWER_SIZE


def test_subscribers_that_do_not_read_are_cut(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backpressure, "TOTAL_SIZE_MAX", TOTAL_SIZE_MAX)
    (settings,) = cluster_settings(tmp_path, 1)
    machine = BroadcastStateMachine(str(settings.broadcast.url))
    with (
        build_peer(settings, state_machine=lambda _: machine) as peer,
        RawConnection(int(machine.url.rpartition(":")[2]), b"SUB") as greedy,
        ZmqRaftClient(peer.url, secret=SECRET) as client,
        ZmqRaftSubscriber(peer.url, secret=SECRET, last_index=0) as subscriber,
    ):
        greedy.send_frame(b"\1" + SECRET)
        # The first byte of a heartbeat or an entry shows that the subscription has arrived.
        greedy.read(1)
        for _ in range(20):
            client.request_update(None, bytes(ANSWER_SIZE))
        wait_for(lambda: machine._unread._sent_size < TOTAL_SIZE_MAX, "the end of the connection")
        with contextlib.suppress(ConnectionResetError):
            while greedy.socket.recv(65536):
                pass
        assert [subscriber.get(WAIT_TIMEOUT_S).index for _ in range(21)] == list(range(1, 22))


def test_a_client_may_take_its_time_for_the_largest_entry(tmp_path: Path) -> None:
    """Otherwise its connection would be closed again and again before it has read the entry."""
    size_max = 100 * 1024 * 1024
    (settings,) = cluster_settings(tmp_path, 1, max_log_entry_data_size=size_max)
    peer = build_peer(settings)
    try:
        unread = peer.engine.unread
        unread.count(b"client", size_max)
        assert not unread.is_full
        assert not unread.has_capacity(b"client")
    finally:
        peer.close()


def test_connection_flood_does_not_speed_up_eviction_of_slow_readers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    evictions: list[float] = []
    monkeypatch.setattr(connection_limits, "limit_connections", lambda: True)
    monkeypatch.setattr(connection_limits, "disconnect_stalled", lambda: evictions.append(now))
    with contextlib.closing(build_peer(cluster_settings(tmp_path, 1)[0])) as peer:
        peer.engine.unread.count(b"client", backpressure.TOTAL_SIZE_MAX)
        for now in range(1000, 2000, 5):
            peer._host._sockets.enforce_limits(now / 1000)
    assert evictions == [1000, 1200, 1400, 1600, 1800]


_STARTS = """
import sys
import threading

from zmq.utils.garbage import gc

from zmqraft.server.transport.tracking import prepare_tracking

sys.setswitchinterval(1e-6)
for _ in range(50):
    gc.stop()
    threads = [threading.Thread(target=prepare_tracking) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
"""


def test_peers_that_start_at_the_same_time_do_not_share_a_socket_of_pyzmq(tmp_path: Path) -> None:
    """Otherwise, the process hangs or crashes, mostly within a few attempts."""
    assert run_python(_STARTS, tmp_path).returncode == 0
