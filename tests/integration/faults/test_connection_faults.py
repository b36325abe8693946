"""Host names, lost connections and slow links, with real sockets on loopback."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import queue
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from support.clusters.both_clients import Clients
from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports
from support.process import run_program
from zmqraft import Client, KeyValue, Observer, Peer
from zmqraft.cli.options import ClusterAddress
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient, ZmqRaftSubscriber
from zmqraft.config.settings import BroadcastSettings, DataSettings, PeerAddress, Settings
from zmqraft.errors import RequestTimeoutError
from zmqraft.server import ZmqRpcSocket
from zmqraft.server.builder import build_peer
from zmqraft.server.engine.peers import addresses
from zmqraft.server.monitor.checks import run_checks
from zmqraft.server.transport import binding

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="needs all of 127.0.0.0/8, and TCP_INFO"),
]

LARGE = 2_000_000


class Resolver:
    """Resolves names in ``.test`` to their records: addresses, an error number, or None to hang."""

    def __init__(self) -> None:
        self.records: dict[str, list[str] | int | None] = {}
        self.lookups: Counter[str] = Counter()
        self.ended = threading.Event()
        self._real = socket.getaddrinfo

    def __call__(self, host: str, *args: Any, **kwargs: Any) -> list[Any]:
        if not host.endswith(".test"):
            return self._real(host, *args, **kwargs)
        self.lookups[host] += 1
        record = self.records.get(host, socket.EAI_NONAME)
        if record is None:
            self.ended.wait()
        if not isinstance(record, list):
            raise socket.gaierror(record, "no record")
        return [each for address in record for each in self._real(address, *args, **kwargs)]


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    resolver = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    yield resolver
    resolver.ended.set()


def settings_of(directory: Path, *urls: str, **changes: Any) -> Settings:
    """Return the settings of the first of these peers."""
    peers = tuple(PeerAddress(str(number), url) for number, url in enumerate(urls, 1))
    return Settings(id="1", peers=peers, secret=SECRET, data=DataSettings(directory), **changes)


@contextlib.contextmanager
def router_at(url: str) -> Iterator[zmq.Socket[bytes]]:
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger, router.rcvtimeo = 0, int(WAIT_TIMEOUT_S * 1000)
        router.bind(url)
        yield router


@contextlib.contextmanager
def link_to(url: str) -> Iterator[ZmqRpcSocket]:
    with zmq.Context() as context:
        link = ZmqRpcSocket(context, url, routing_id=lambda: b"link" + os.urandom(8))
        with contextlib.closing(link):
            yield link


def delivered(link: ZmqRpcSocket, router: zmq.Socket[bytes]) -> list[bytes]:
    wait_for(lambda: (link.maintain(time.monotonic()), link.flush()) and router.poll(0), "a message")
    return router.recv_multipart()


@contextlib.contextmanager
def serving(handle: Callable[[socket.socket], None], port: int = 0) -> Iterator[str]:
    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=handle, args=(server.accept()[0],), daemon=True).start()

    with socket.create_server(("127.0.0.1", port)) as server:
        threading.Thread(target=accept, daemon=True).start()
        try:
            yield f"tcp://127.0.0.1:{server.getsockname()[1]}"
        finally:
            server.shutdown(socket.SHUT_RDWR)


@dataclasses.dataclass
class SlowLink:
    """A proxy with a one-way delay, through which `LARGE` bytes take two seconds."""

    port: int
    delay_s: float = 0.0
    size: int = 0

    def __call__(self, near: socket.socket) -> None:
        with contextlib.suppress(OSError), near, socket.create_connection(("127.0.0.1", self.port)) as far:
            back = threading.Thread(target=self._pump, args=(far, near), daemon=True)
            back.start()
            self._pump(near, far)
            back.join()

    def _pump(self, source: socket.socket, target: socket.socket) -> None:
        chunks: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

        def read() -> None:
            with contextlib.suppress(OSError):
                while chunk := source.recv(16384):
                    self.size += len(chunk)
                    chunks.put((time.monotonic() + self.delay_s, chunk))
            chunks.put((0.0, b""))

        threading.Thread(target=read, daemon=True).start()
        with contextlib.suppress(OSError):
            for due, chunk in iter(chunks.get, (0.0, b"")):
                time.sleep(max(due - time.monotonic(), 2 * len(chunk) / LARGE))
                target.sendall(chunk)
            target.shutdown(socket.SHUT_RDWR)


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_client_skips_hung_lookup_and_dead_addresses(tmp_path: Path, dns: Resolver, kind: str) -> None:
    (port,), clients = free_ports(1), Clients(kind)
    dns.records = {"hung.test": None, "peer.test": ["::1", "127.0.0.9", "127.0.0.1"]}

    async def scenario() -> None:
        async with clients.ZmqRaftClient([f"{name}:{port}" for name in dns.records], secret=SECRET) as client:
            assert await client.request_update(None, b"x")

    with build_peer(settings_of(tmp_path, f"tcp://127.0.0.1:{port}")):
        clients.run(scenario(), count_descriptors=False)
    assert dns.lookups["hung.test"] == 1


@pytest.mark.parametrize(
    ("record", "address"), [(["127.0.0.2"], "127.0.0.2"), (socket.EAI_AGAIN, "127.0.0.1"), (None, "127.0.0.1")]
)
def test_link_reconnects_to_new_or_last_known_address(dns: Resolver, record: Any, address: str) -> None:
    (port,) = free_ports(1)
    dns.records["peer.test"] = ["127.0.0.1"]
    with link_to(f"tcp://peer.test:{port}") as link:
        with router_at(f"tcp://127.0.0.1:{port}") as router:
            for number in range(8):
                link.send([b"%d" % number, b"+"], keep=True)
            first = [delivered(link, router) for _ in range(8)]
            assert [int(message[1]) for message in first] == [*range(8)]
        dns.records["peer.test"] = record
        dns.lookups.clear()
        for _ in range(4):
            link.send([b"old", b"+"], keep=True)
        wait_for(lambda: link.maintain(time.monotonic()) is not None, "the end of the connection")
        wait_for(lambda: link.maintain(time.monotonic()) or dns.lookups, "another lookup")
        link.send([b"new", b"+"], keep=True)
        with router_at(f"tcp://{address}:{port}") as router:
            routing_id, message, _ = delivered(link, router)
    assert message == b"new"
    assert routing_id != first[0][0]


def test_reset_leaves_stalled_address(dns: Resolver) -> None:
    (port,) = free_ports(1)
    dns.records["peer.test"] = ["127.0.0.1", "127.0.0.2"]
    with socket.create_server(("127.0.0.1", port)), link_to(f"tcp://peer.test:{port}") as link:
        wait_for(lambda: link.maintain(time.monotonic()) or link.state.value == "handshake", "the first attempt")
        link.reset(time.monotonic() + 2.5)
        assert link.address == "127.0.0.2"


@pytest.mark.parametrize(("other", "is_exposed"), [(["192.0.2.1"], True), (["127.0.0.1"], False), ([], False)])
def test_loopback_name_binds_wildcard_only_with_remote_peers(
    dns: Resolver, monkeypatch: pytest.MonkeyPatch, other: list[str], is_exposed: bool
) -> None:
    (port,) = free_ports(1)
    dns.records = {"own.test": ["127.0.1.1"], "other.test": other}
    if not other:
        monkeypatch.setattr(binding, "_OTHER_NAMES_TIMEOUT_S", 0.1)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        bound = [*binding.bind(router, f"tcp://own.test:{port}", [f"tcp://other.test:{port}"])]
    assert bound == [f"tcp://{'0.0.0.0' if is_exposed else '127.0.1.1'}:{port}"]


def test_peer_waits_for_dns_and_binds_all_local_addresses(
    tmp_path: Path, dns: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ZMQRAFT_INSECURE", "1")
    (port,) = free_ports(1)

    def publish() -> None:
        wait_for(lambda: dns.lookups["own.test"] > 1, "a second lookup")
        dns.records["own.test"] = ["192.0.2.1", "127.0.0.2", "127.0.0.3"]

    threading.Thread(target=publish, daemon=True).start()
    with build_peer(settings_of(tmp_path, f"tcp://own.test:{port}")):
        for address in ("127.0.0.2", "127.0.0.3"):
            socket.create_connection((address, port)).close()


def test_handshake_may_exceed_timeout(tmp_path: Path) -> None:
    with build_peer(cluster_settings(tmp_path, 1, keys=tmp_path / "keys")[0]) as peer:
        address, key = peer.url.split("?")
        with (
            serving(SlowLink(int(address.rpartition(":")[2]), delay_s=0.15)) as url,
            ZmqRaftClient(f"{url}?{key}", secret=SECRET, keys=peer.settings.keys) as client,
        ):
            assert client.request_update(None, b"x", timeout=WAIT_TIMEOUT_S)


def test_large_entry_crosses_slow_link_once(tmp_path: Path) -> None:
    rpc, pub = map(SlowLink, free_ports(2))
    with serving(rpc) as url, serving(pub) as pub_url:
        broadcast = BroadcastSettings(url=pub_url, bind=f"tcp://127.0.0.1:{pub.port}")
        with (
            build_peer(settings_of(tmp_path, url, router_bind=f"tcp://127.0.0.1:{rpc.port}", broadcast=broadcast)),
            ZmqRaftClient(url, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client,
            ZmqRaftSubscriber(url, secret=SECRET) as subscriber,
        ):
            pulses: list[int] = []
            subscriber.on("pulse", lambda index, *_: pulses.append(index))
            wait_for(lambda: pulses, "the subscription")
            index = client.request_update(None, bytes(LARGE))
            assert [len(entry.data) for entry in client.request_entries(index - 1)] == [LARGE]
            wait_for(lambda: index in pulses, "the published entry")
    assert (rpc.size // LARGE, pub.size // LARGE) == (2, 1)


def test_large_value_reaches_clients_and_observers_once(tmp_path: Path) -> None:
    link, observed = SlowLink(*free_ports(1)), KeyValue()
    with (
        serving(link) as url,
        Peer("a", {"a": url}, KeyValue(), data_dir=tmp_path, secret="s", bind=f"127.0.0.1:{link.port}"),
        Observer({"a": url}, observed, secret="s"),
        Client([url], secret="s", timeout=WAIT_TIMEOUT_S) as client,
    ):

        def crosses_once_each() -> bool:
            size, value = link.size, os.urandom(LARGE)
            client.apply(KeyValue.put, "key", value)
            assert client.query(KeyValue.get, "key") == value
            wait_for(lambda: observed.get("key") == value, "the value at the observer")
            return (link.size - size) // LARGE == 3

        # After a stall that exceeds the RPC timeout, a copy is correct. If the duration of the transfer caused one, it
        # would do so in every attempt.
        wait_for(crosses_once_each, "a transfer without a retransmission")


@pytest.mark.parametrize("client_type", [ZmqRaftClient, ZmqRaftPeerClient])
def test_timeout_errors_describe_connection_state(
    dns: Resolver, client_type: Any, caplog: pytest.LogCaptureFixture
) -> None:
    dead, silent = (f"tcp://127.0.0.1:{port}" for port in free_ports(2))

    def problem(client: ZmqRaftClient) -> str:
        with pytest.raises(RequestTimeoutError) as raised:
            client.request_config(timeout=0.7)
        return str(raised.value.problem)

    with serving(socket.socket.close) as hanging_up, router_at(silent):
        for url, text in {
            hanging_up: "closed the connection during the handshake",
            dead: "refuses connections",
            silent: "does not respond to requests (the secret may be wrong)",
            "unknown.test": "does not resolve (no record)",
        }.items():
            with client_type(url) as client:
                wait_for(lambda text=text: text in problem(client), text)
    assert not [message for message in caplog.messages if "key" in message]
    assert all(silent in message for message in caplog.messages if "secret" in message)


def test_doctor_reports_unreachable_member(tmp_path: Path, dns: Resolver) -> None:
    settings = cluster_settings(tmp_path, 3)
    with SteadyCluster(settings) as cluster:
        peers = [*cluster.peers.values()]
        for peer in peers:
            peer.submit(b"x").result(WAIT_TIMEOUT_S)
        peers[0].close()
        real = addresses._resolve_url

        def resolve_url(own: Settings, peer_id: str, url: str) -> str:
            return "tcp://gone.test:1" if (own.id, peer_id) == ("1", "2") else real(own, peer_id, url)

        cluster.enter_context(pytest.MonkeyPatch.context()).setattr(addresses, "_resolve_url", resolve_url)
        cluster.add(settings[0])
        address = ClusterAddress((peers[1].url,), SECRET, WAIT_TIMEOUT_S)
        text = "1 cannot reach 2, although both are up: tcp://gone.test:1 has a host name that does not resolve"
        wait_for(lambda: any(text in each.message for each in run_checks(address.probe())), "the finding")


@pytest.mark.parametrize("sockets_max", [1, 2])
def test_socket_exhaustion_fails_the_attempt(tmp_path: Path, sockets_max: int) -> None:
    """A connection takes three sockets. A monitor without a receiver would deadlock libzmq, hence the subprocess."""
    done = run_program("socket_exhaustion", sockets_max, WAIT_TIMEOUT_S / 2, cwd=tmp_path)
    assert done.stdout == "NO_SOCKET\n", done.stderr
