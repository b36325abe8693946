"""Clients and subscribers that do not read their replies, over real sockets.

`test_entry_streams` covers the effect on streams.
"""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest

from support.clusters.local_cluster import SECRET, RawClient, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S
from support.missing import linux_only
from support.network.hostile import RawConnection
from support.process import run_program
from zmqraft.api import PeerHandle, StateMachineBase
from zmqraft.client import ZmqRaftClient, ZmqRaftSubscriber
from zmqraft.errors import RequestTimeoutError
from zmqraft.protocol import Protocols, encode_uint, outgoing
from zmqraft.server.builder import build_peer
from zmqraft.server.engine.clients import backpressure
from zmqraft.server.transport import connection_limits, sockets
from zmqraft.server.transport.broadcast import BroadcastStateMachine

RESPONSE_SIZE = 1024 * 1024
#: Low enough for a single client to reach.
TOTAL_SIZE_MAX = 3 * RESPONSE_SIZE
#: A message as ZMTP frames: its id, its type and the secret.
RAW_REQUEST = b"\1\1\1" + b"\1\x08whatever" + bytes([0, len(SECRET)]) + SECRET


class Responder(StateMachineBase):
    """Sends a large response to every message."""

    def start(self, peer: PeerHandle) -> None:
        self._peer = peer
        self.responses = 0

    def apply_entries(self, entries: object, term: int) -> None:
        pass

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        self.responses += 1
        self._peer.send(route, [bytes(RESPONSE_SIZE)])


def send_requests(raw: RawClient, numbers: range) -> None:
    for number in numbers:
        raw.send(encode_uint(number), b"whatever", SECRET)


def test_drops_replies_to_stalled_client(tmp_path: Path) -> None:
    machine = Responder()
    with (
        build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: machine) as peer,
        RawClient(peer.url, receives_max=1) as raw,
        RawClient(peer.url) as reader,
    ):
        dropped = peer.engine.dropped
        send_requests(raw, range(100))
        raw.send(b"\xff", b"whatever", b"wrong secret")
        wait_for(lambda: dropped["wrong secret"], "all requests")
        # This reply follows all earlier ones through the peer's queues.
        send_requests(reader, range(1))
        assert len(reader.receive()[1]) == RESPONSE_SIZE
        # The peer sends up to 16 MiB, as much again until libzmq dequeues it, plus what fits in the kernel buffers.
        responses = 100 - dropped["too many unread replies"]
        assert responses <= 48
        assert len({raw.receive()[0] for _ in range(responses)}) == responses
        send_requests(raw, range(200, 201))
        assert raw.receive()[0] == encode_uint(200)


def test_status_bypasses_backpressure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Operators need the status most when the peer is overloaded."""
    with (
        build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: Responder()) as peer,
        ZmqRaftClient(peer.url, secret=SECRET) as client,
    ):
        monkeypatch.setattr(peer.engine.unread, "has_capacity", lambda identity: False)
        (status,) = client.request(Protocols.PEER_STATUS, timeout=WAIT_TIMEOUT_S)
        assert status["state"] == "Leader"
        with pytest.raises(RequestTimeoutError):
            client.request_message(b"whatever", timeout=0.1)


@pytest.fixture(params=["complete", "short", "zeros", "missing"])
def tcp_info(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also imitate an old kernel or an emulator, a sandbox, and macOS."""
    if request.param == "missing":
        monkeypatch.delattr(socket, "TCP_INFO", raising=False)
        monkeypatch.setattr(outgoing, "_tcp_info", lambda _: None)
    elif request.param != "complete":
        real = socket.socket.getsockopt

        def getsockopt(self: socket.socket, level: int, option: int, *size: int) -> int | bytes:
            if size and request.param == "zeros":
                return b"\1".ljust(*size, b"\0")  # Only the state is known.
            return real(self, level, option, *(min(each, 104) for each in size))

        monkeypatch.setattr(socket.socket, "getsockopt", getsockopt)


@pytest.mark.usefixtures("tcp_info")
def test_evicts_stalled_clients_at_total_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backpressure, "TOTAL_SIZE_MAX", TOTAL_SIZE_MAX)
    # Otherwise the kernel would close the connection too, even without an eviction.
    monkeypatch.setattr(sockets, "DEAD_CONNECTION_TIMEOUTS", outgoing.KEEPALIVE)
    with (
        build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: Responder()) as peer,
        RawConnection(int(peer.url.rpartition(":")[2]), b"DEALER") as stalled,
        RawClient(peer.url) as reader,
    ):
        # The kernel may buffer the first replies, and the backlog may be gone before this thread could see it.
        with pytest.raises(ConnectionError):
            wait_for(lambda: stalled.socket.sendall(RAW_REQUEST), "the eviction")
        wait_for(lambda: peer.engine.unread._sent_size < TOTAL_SIZE_MAX, "the end of the connection")
        # Replies to the evicted client's last requests can reach the limit once more, so retry as a client would.
        wait_for(lambda: send_requests(reader, range(1)) or reader.socket.poll(1000), "a reply")
        assert len(reader.receive()[1]) == RESPONSE_SIZE


@pytest.mark.usefixtures("tcp_info")
def test_evicts_stalled_subscribers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backpressure, "TOTAL_SIZE_MAX", TOTAL_SIZE_MAX)
    (settings,) = cluster_settings(tmp_path, 1)
    machine = BroadcastStateMachine(str(settings.broadcast.url))
    with (
        build_peer(settings, state_machine=lambda _: machine) as peer,
        RawConnection(int(machine.url.rpartition(":")[2]), b"SUB") as stalled,
        ZmqRaftClient(peer.url, secret=SECRET) as client,
        ZmqRaftSubscriber(peer.url, secret=SECRET, last_index=0) as subscriber,
    ):
        stalled.send_frame(b"\1" + SECRET)
        # The first byte of a heartbeat or an entry shows that the subscription has arrived.
        stalled.read(1)
        for _ in range(20):
            client.request_update(None, bytes(RESPONSE_SIZE))
        wait_for(lambda: machine._unread._sent_size < TOTAL_SIZE_MAX, "the end of the connection")
        with contextlib.suppress(ConnectionResetError):
            while stalled.socket.recv(65536):
                pass
        assert [subscriber.get(WAIT_TIMEOUT_S).index for _ in range(21)] == list(range(1, 22))


@pytest.mark.usefixtures("tcp_info")
def test_evicts_only_the_connection_that_does_not_read(tmp_path: Path) -> None:
    with (
        build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: Responder()) as peer,
        RawConnection(int(peer.url.rpartition(":")[2]), b"DEALER") as stalled,
        RawClient(peer.url) as reader,
    ):
        send_requests(reader, range(1))
        reader.receive()
        connection_limits.disconnect_stalled()
        assert not peer.engine.dropped
        stalled.socket.sendall(RAW_REQUEST * 12)
        wait_for(lambda: connection_limits.disconnect_stalled() or peer.engine.dropped, "the eviction")
        with contextlib.suppress(ConnectionResetError):
            while stalled.socket.recv(1 << 20):
                pass


@pytest.mark.parametrize("tcp_info", ["short", "zeros"], indirect=True)
@pytest.mark.usefixtures("tcp_info")
def test_incomplete_tcp_info_is_no_sign_of_progress() -> None:
    """Otherwise, a request to a frozen peer would never be retried elsewhere."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as connection:
        assert outgoing._tcp_info(connection.fileno()) is None


@linux_only("TIOCOUTQ")
def test_without_tcp_info_a_client_that_reads_a_backlog_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its send buffer is full in every scan."""
    now = 0.0
    monkeypatch.setattr(connection_limits, "time", SimpleNamespace(**{**vars(time), "monotonic": lambda: now}))
    monkeypatch.setattr(connection_limits, "_tcp_info", lambda _: None)
    monkeypatch.setattr(connection_limits, "_blocked", {})

    def scan() -> set[object]:
        connection_limits.disconnect_stalled()
        return {*connection_limits._blocked}

    with (
        build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: Responder()) as peer,
        RawConnection(int(peer.url.rpartition(":")[2]), b"DEALER") as busy,
    ):
        busy.socket.sendall(RAW_REQUEST * 12)
        wait_for(scan, "a full buffer")
        blocked = scan()
        now = 0.6 * connection_limits._STALL_SECONDS
        wait_for(lambda: busy.socket.recv(1 << 16) and scan() - blocked, "a full buffer after some progress")
        now *= 2
        scan()
        assert not peer.engine.dropped


def test_scans_descriptors_without_their_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Some sandboxes have no FDSize."""
    (status := tmp_path / "status").write_text("Name:\tpython\n")
    monkeypatch.setattr(connection_limits, "_OWN_STATUS", str(status))
    with status.open() as file:
        assert file.fileno() in connection_limits._open_descriptors()


def test_largest_entry_fits_total_limit(tmp_path: Path) -> None:
    """Otherwise the client would be evicted repeatedly before it could finish reading the entry."""
    size_max = 100 * 1024 * 1024
    (settings,) = cluster_settings(tmp_path, 1, max_log_entry_data_size=size_max)
    with contextlib.closing(build_peer(settings)) as peer:
        unread = peer.engine.unread
        unread.add_pending(b"client", size_max)
        assert not unread.is_full
        assert not unread.has_capacity(b"client")


def test_connection_flood_does_not_speed_up_eviction_of_slow_readers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    evictions: list[float] = []
    monkeypatch.setattr(connection_limits, "limit_connections", lambda: True)
    monkeypatch.setattr(connection_limits, "disconnect_stalled", lambda: evictions.append(now))
    with contextlib.closing(build_peer(cluster_settings(tmp_path, 1)[0])) as peer:
        peer.engine.unread.add_pending(b"client", backpressure.TOTAL_SIZE_MAX)
        for now in range(1000, 2000, 5):
            peer._lifecycle.platform._sockets.enforce_limits(now / 1000)
    assert evictions == [1000, 1200, 1400, 1600, 1800]


def test_concurrent_tracking_start_is_safe(tmp_path: Path) -> None:
    """A race in pyzmq's lazy start would hang or crash the process, usually within a few attempts."""
    assert run_program("concurrent_tracking", cwd=tmp_path).returncode == 0
