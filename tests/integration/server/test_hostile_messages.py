"""A server keeps working, with bounded memory, regardless of the messages that it receives."""

from __future__ import annotations

import contextlib
import logging
import threading
from pathlib import Path
from random import Random

import pytest
import zmq
from zmq.utils.monitor import recv_monitor_message

from support.clusters.local_cluster import SECRET, WITH_SECRET, RawClient, admitted, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, free_url, write_config
from support.network.hostile import RawConnection, hostile_frame, hostile_messages
from support.process import resident_kib, running_peer
from support.virtual.virtual_cluster import SECRET as VIRTUAL_SECRET
from support.virtual.virtual_cluster import VirtualCluster
from zmqraft.client import ZmqRaftClient, ZmqRaftSubscriber
from zmqraft.config.loading import load_settings
from zmqraft.config.settings import Settings
from zmqraft.protocol import new_request_id
from zmqraft.server.builder import build_peer
from zmqraft.testing import LocalCluster

COUNT = 3000
#: Allowed memory growth per 3,000 messages: a third of their total size, and well above noise.
GROWTH_MAX_KIB = 8 * 1024
#: Below the threshold at which the server disconnects a client.
MESSAGES_PER_CONNECTION = 15
REPLY_SIZE_MAX = 65536
HUGE_FRAME_SIZE = 100 * 1024 * 1024


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_engine_survives_hostile_requests(seed: int, role: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)
    cluster = VirtualCluster(3, seed)
    cluster.start()
    leader = cluster.leader()
    peer = leader if role == "leader" else next(each for each in cluster.peers.values() if each is not leader)
    term = leader.term
    members = tuple(peer_id.encode() for peer_id in cluster.ids)
    for message in hostile_messages(seed, COUNT, VIRTUAL_SECRET, members):
        peer.deliver("", [b"client", *message])
        if len(cluster.client_replies) > 1000:
            cluster.run(0.001)
            cluster.client_replies.clear()
    cluster.run(1.0)
    assert [each.failure for each in cluster.peers.values()] == [None] * 3
    assert (cluster.leader(), leader.term) == (leader, term)
    assert sum(peer.running.dropped.values()) > COUNT // 10
    assert {"malformed message", "wrong secret"} <= set(peer.running.dropped)
    cluster.commit(b"still here")


@pytest.mark.parametrize("seed", range(3))
def test_cluster_survives_hostile_replies(seed: int) -> None:
    """One of three peers sends garbage responses. The others keep working, and all three recover afterwards."""
    cluster = VirtualCluster(3, seed)
    cluster.start()
    cluster.leader()
    random = Random(seed)

    def garble(source: str, frames: list[bytes]) -> list[bytes]:
        # Garble only a follower's replies: a leader receives no requests, and a bogus term may change the leader.
        if source != next(peer.id for peer in cluster.peers.values() if peer.role != "leader"):
            return frames
        return [frames[0], *(hostile_frame(random) for _ in range(random.choice((0, 1, 2, 2, 3, 4, 20))))]

    cluster.change_reply = garble
    for number in range(200):
        if cluster.leaders:
            cluster.update(cluster.leaders[0].id, b"%d" % number)
        cluster.run(0.05)
    cluster.change_reply = None
    cluster.commit(b"still here")
    assert [peer.failure for peer in cluster.peers.values()] == [None] * 3
    assert sum(peer.running.dropped["malformed reply"] for peer in cluster.peers.values()) > 50


def test_hostile_requests_do_not_leak_memory(tmp_path: Path) -> None:
    url = free_url()
    config = write_config(tmp_path, [["1", url]], secret=SECRET.decode())
    with contextlib.ExitStack() as stack:
        process = stack.enter_context(running_peer(config, "1"))
        client = stack.enter_context(ZmqRaftClient(url, secret=SECRET))
        client.request_update(new_request_id(), b"before")

        def attack(seed: int) -> int:
            """Send messages, wait until the server has read them, and return its memory in KiB."""
            messages = [*hostile_messages(seed, COUNT, SECRET, (b"1",))]
            for first in range(0, COUNT, MESSAGES_PER_CONNECTION):
                with RawClient(url) as raw:
                    for message in messages[first : first + MESSAGES_PER_CONNECTION]:
                        raw.send(*message)
                    raw.replies([b"\x7e", b"^", SECRET], [b"\x7f", b"^", SECRET])
            return resident_kib(process.pid)

        attack(1)
        after_first = attack(2)
        after_second = attack(3)
        assert after_second - after_first < GROWTH_MAX_KIB
        assert process.poll() is None
        assert client.request_update(new_request_id(), b"after") > 2


def test_rejects_oversized_frame(tmp_path: Path) -> None:
    """The server drops the connection without allocating memory for the frame of 100 MB."""
    url = free_url()
    config = write_config(tmp_path, [["1", url]], secret=SECRET.decode())
    with contextlib.ExitStack() as stack:
        process = stack.enter_context(running_peer(config, "1"))
        client = stack.enter_context(ZmqRaftClient(url, secret=SECRET))
        client.request_update(new_request_id(), b"before")
        before = resident_kib(process.pid)
        raw = stack.enter_context(RawClient(url))
        monitor = raw.socket.get_monitor_socket()
        stack.callback(monitor.close)
        stack.callback(raw.socket.disable_monitor)
        raw.send(new_request_id(), b"=", SECRET, bytes(HUGE_FRAME_SIZE))
        seen: set[int] = set()

        def disconnected() -> bool:
            while monitor.poll(0):
                seen.add(recv_monitor_message(monitor)["event"])
            return int(zmq.EVENT_DISCONNECTED) in seen

        wait_for(disconnected, "the server to drop the connection")
        assert resident_kib(process.pid) - before < HUGE_FRAME_SIZE // 1024 // 4
        assert process.poll() is None
        assert client.request_update(new_request_id(), b"after") == 3


def test_rejects_oversized_subscription(tmp_path: Path) -> None:
    """A subscription costs about a hundred times its size in memory, and no valid one is longer than the secret."""
    port, pub_port = free_ports(2)
    url = f"tcp://127.0.0.1:{port}"
    peers = [{"id": "1", "url": url, "pub": f"tcp://127.0.0.1:{pub_port}"}]
    config = write_config(tmp_path, peers, secret=SECRET.decode())
    with contextlib.ExitStack() as stack:
        process = stack.enter_context(running_peer(config, "1"))
        subscriber = stack.enter_context(ZmqRaftSubscriber(url, secret=SECRET, last_index=0))
        assert subscriber.get(WAIT_TIMEOUT_S).index == 1
        before = resident_kib(process.pid)
        hostile = stack.enter_context(RawConnection(pub_port, b"SUB")).socket
        size = 1024 * 1024
        with contextlib.suppress(ConnectionError):
            hostile.sendall(b"\2" + (1 + size).to_bytes(8, "big") + b"\1" + bytes(size))
            while hostile.recv(65536):
                pass
        assert resident_kib(process.pid) - before < GROWTH_MAX_KIB
        assert process.poll() is None
        client = stack.enter_context(ZmqRaftClient(url, secret=SECRET))
        client.request_update(new_request_id(), b"after")
        assert subscriber.get(WAIT_TIMEOUT_S).index == 2


def test_oversized_message_closes_connection() -> None:
    """libzmq limits only single frames, so the peer has to limit whole messages."""
    with LocalCluster(None, 1, settings=WITH_SECRET) as cluster, RawClient(cluster.leader().url) as raw:
        peer = cluster.leader()
        with RawConnection(int(peer.url.rpartition(":")[2]), b"DEALER") as hostile:
            hostile.socket.sendall(
                b"\1\1\1" + b"\1\1^" + bytes([1, len(SECRET)]) + SECRET + b"\1\0" * 1_000_000 + b"\0\0"
            )
            assert hostile.socket.recv(1) == b""
        assert raw.replies([b"\1", b"^", SECRET], [b"\2", b"^", SECRET])
        # The peer may reset the connection before the whole message has arrived, and drop the message afterwards.
        assert set(peer.engine.dropped) == {"oversized message"}


def test_complete_appends_do_not_add_up_to_an_oversized_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each append resets the byte count of the leader's connection, even if the commit loop receives it."""
    monkeypatch.setattr(Settings, "message_size_max", 16 * 1024)
    with LocalCluster(None, 2) as cluster:
        leader = cluster.leader()
        (follower,) = {*cluster.peers.values()} - {leader}
        sockets = follower._lifecycle.platform._sockets
        for _ in range(8):
            for _ in range(10):
                leader.submit(bytes(4000)).result(WAIT_TIMEOUT_S)
            sockets._on_memory_growth()
            wait_for(lambda: not sockets._must_check_sizes, "the check of the sizes")
        assert "oversized message" not in follower.status(timeout=WAIT_TIMEOUT_S)["dropped"]


def test_disconnects_malformed_message_flood() -> None:
    garbage = b"\1\1\1" + b"\1\1=" + bytes([1, len(SECRET)]) + SECRET + b"\0\0"
    with LocalCluster(None, 1, settings=WITH_SECRET) as cluster, RawClient(cluster.leader().url) as raw:
        peer = cluster.leader()
        assert raw.replies([b"\1", b"^", SECRET], [b"\2", b"^", SECRET])
        with RawConnection(int(peer.url.rpartition(":")[2]), b"DEALER") as hostile:

            def is_disconnected() -> bool:
                try:
                    hostile.socket.sendall(garbage * 100)
                except ConnectionError:
                    return True
                return False

            wait_for(is_disconnected, "the end of the connection")
        assert peer.engine.dropped["malformed message"] >= 16
        assert raw.replies([b"\3", b"^", SECRET], [b"\4", b"^", SECRET])


class HostilePeer(threading.Thread):
    """A ROUTER that impersonates a peer, and floods each request with garbage responses."""

    def __init__(self, url: str) -> None:
        super().__init__(name="hostile peer")
        self._url = url
        self.ended = threading.Event()
        self.response_count = 0

    def run(self) -> None:
        random = Random(1)
        with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
            router.linger = router.sndhwm = 0
            router.bind(self._url)
            while not self.ended.is_set():
                if not router.poll(50):
                    continue
                identity, message_id, *_ = router.recv_multipart()
                for _ in range(500):
                    # Stay below the limit for a frame, which another test covers.
                    reply = [
                        hostile_frame(random)[:REPLY_SIZE_MAX] for _ in range(random.choice((0, 1, 2, 2, 3, 1000)))
                    ]
                    router.send_multipart([identity, random.choice((message_id, b"\1", b"\xff" * 4, b"")), *reply])
                    self.response_count += 1


def test_cluster_survives_hostile_peer(tmp_path: Path) -> None:
    ports = free_ports(3)
    peers = [[str(number), f"tcp://127.0.0.1:{port}"] for number, port in enumerate(ports, 1)]
    config = write_config(tmp_path, peers, secret=SECRET.decode())
    for peer_id in "12":
        admitted(load_settings(config, id=peer_id))
    hostile = HostilePeer(peers[2][1])
    hostile.start()
    try:
        with contextlib.ExitStack() as stack:
            processes = [stack.enter_context(running_peer(config, each, "--log-level=error")) for each in "12"]
            client = stack.enter_context(ZmqRaftClient([url for _, url in peers[:2]], secret=SECRET))

            def measure_under_attack(count: int) -> list[int]:
                """Return the memory of the peers after ``count`` more responses, with concurrent updates."""
                until = hostile.response_count + count
                while hostile.response_count < until:
                    client.request_update(None, b"meanwhile", timeout=WAIT_TIMEOUT_S)
                return [resident_kib(process.pid) for process in processes]

            measure_under_attack(COUNT // 4)
            before, after = measure_under_attack(COUNT // 4), measure_under_attack(COUNT // 4)
            assert [after[each] - before[each] < GROWTH_MAX_KIB for each in (0, 1)] == [True, True]
            assert [process.poll() for process in processes] == [None, None]
    finally:
        hostile.ended.set()
        hostile.join()


def test_link_reconnects_after_oversized_frame(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """libzmq drops the connection and never reconnects, so the peer must do that itself."""
    # Until it is admitted, the peer is a learner, whose limit is much higher.
    monkeypatch.setattr("zmqraft.server.transport.rpc_socket._LEARNER_REPLY_SIZE_MAX", REPLY_SIZE_MAX)
    settings = cluster_settings(tmp_path, 2)[0]
    with zmq.Context() as context, context.socket(zmq.ROUTER) as other, build_peer(settings):
        other.linger = 0
        other.rcvtimeo = int(WAIT_TIMEOUT_S * 1000)
        other.bind(settings.peers[1].url)
        identity, message_id, *request = other.recv_multipart()
        assert request[1] == SECRET
        other.send_multipart([identity, message_id, bytes(REPLY_SIZE_MAX + 1)])
        while other.recv_multipart()[0] == identity:
            pass
