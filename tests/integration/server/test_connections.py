"""The limits on connections are process-wide, so each test runs in a subprocess."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.missing import linux_only
from support.process import run_python

_PRELUDE = """
import os, resource, socket, time
from collections import Counter
import zmq
from zmqraft.protocol.connections import source_of, with_descriptor
from zmqraft.server.transport import connection_limits as limits

def is_closed(connection):
    connection.settimeout(0.01)
    try:
        while connection.recv(1000):
            pass
    except TimeoutError:
        return False
    except ConnectionError:
        pass
    return True
"""


@pytest.mark.parametrize(
    ("soft", "hard", "raised"), [(256, 1000, 1000), (256, 10_000, 8192), (9000, 10_000, 9000), (256, 256, 256)]
)
def test_raises_descriptor_limit(tmp_path: Path, soft: int, hard: int, raised: int) -> None:
    done = run_python(
        f"{_PRELUDE}resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))\n"
        "limits.raise_descriptor_limit()\nprint(resource.getrlimit(resource.RLIMIT_NOFILE))",
        tmp_path,
    )
    assert done.stdout.strip() == f"({raised}, {hard})", done.stderr


@linux_only("TCP_INFO")
def test_evicts_only_accepted_connections(tmp_path: Path) -> None:
    """The connections that have been idle longest are evicted first."""
    done = run_python(
        f"""{_PRELUDE}
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, socket.create_server(("127.0.0.1", 0)) as own:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    local = socket.create_connection(own.getsockname())
    remote, _ = own.accept()
    with limits.track_listener(router, closed := Counter()), context.socket(zmq.DEALER) as dealer:
        dealer.connect(f"tcp://127.0.0.1:{{port}}")
        dealer.send(b"first")
        assert router.recv_multipart()[1] == b"first"
        idle = []
        try:
            while True:
                idle.append(socket.create_connection(("127.0.0.1", port)))
        except OSError as error:
            print(error.strerror)
        dealer.send(b"second")
        assert router.recv_multipart()[1] == b"second"
        assert not closed
        os.close(with_descriptor(lambda: os.open(os.devnull, os.O_RDONLY)))
        assert closed["too many connections"] > 0
        own_ends = {{each.fileno() for each in idle}}
        assert len(idle) > 10
        while idle:
            # libzmq accepts the backlog only after other connections have closed.
            for descriptor in set(range(-1, 100)) - own_ends:
                limits.disconnect(descriptor)
            idle = [each for each in idle if not is_closed(each)]
        # The dealer reconnects, which shows that the listener is intact.
        dealer.send(b"third")
        assert router.recv_multipart()[1] == b"third"
    remote.sendall(b"untouched")
    print(local.recv(100))
""",
        tmp_path,
    )
    assert done.stdout == "Too many open files\nb'untouched'\n", done.stderr


def test_spares_reused_descriptor(tmp_path: Path) -> None:
    """libzmq closes a descriptor as soon as the connection ends, and the application may reuse the number at once."""
    done = run_python(
        f"""{_PRELUDE}

def reuse(connection, how):
    shutdown(connection, how)
    try:
        while os.fstat(descriptor):
            time.sleep(0.001)
    except OSError:
        os.dup2(remote.fileno(), descriptor)
    local.sendall(b"untouched")

with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with limits.track_listener(router, Counter()):
        dealer.reconnect_ivl = -1
        dealer.connect(f"tcp://127.0.0.1:{{port}}")
        dealer.send(b"request")
        descriptor = source_of(router.recv(copy=False))
        local, remote = socket.socketpair()
        remote.setblocking(False)
        shutdown, socket.socket.shutdown = socket.socket.shutdown, reuse
        limits.disconnect(descriptor)
        print(os.read(descriptor, 100))
""",
        tmp_path,
    )
    assert done.stdout == "b'untouched'\n", done.stderr


def test_first_memory_check_evicts_nothing(tmp_path: Path) -> None:
    """Clients may have sent large messages between the bind and the first check."""
    done = run_python(
        f"""{_PRELUDE}
from types import SimpleNamespace
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    dealer.connect(f"tcp://127.0.0.1:{{port}}")
    dealer.send(bytes(limits._HARMLESS_SIZE))
    router.recv_multipart()
    limits._listeners.append(limits._Listener("127.0.0.1", port, closed := Counter(), 1000, lambda: None))
    checks, limits._WATCH_INTERVAL = iter([False, True]), 0
    limits._watch_memory(SimpleNamespace(is_set=lambda: next(checks)))
    print(closed)
""",
        tmp_path,
    )
    assert done.stdout == "Counter()\n", done.stderr


def test_evicts_unauthenticated_connections(tmp_path: Path) -> None:
    """Eviction starts only under overload, and spares idle authenticated clients."""
    done = run_python(
        f"""{_PRELUDE}
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with limits.track_listener(router, closed := Counter()):
        dealer.connect(f"tcp://127.0.0.1:{{port}}")
        dealer.send(b"request")
        route, request = router.recv_multipart(copy=False)
        limits.mark_authenticated(source_of(request), b"client")
        router.send_multipart([route, b"response"])
        print(dealer.recv())
        print(limits.connected_hosts(closed))
        unused = [socket.create_connection(("127.0.0.1", port)) for _ in range(20)]
        for each in unused:
            each.recv(10)  # part of libzmq's greeting, so it has accepted the connection
        print(limits.limit_connections(), not closed)
        limits._OVERLOAD_MIN = 0
        while not all(map(is_closed, unused)):
            limits.limit_connections()
        print(closed["too many connections"] >= 20)
        router.send_multipart([route, b"another response"])
        print(dealer.recv())
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
        print(limits.connected_hosts(closed))
""",
        tmp_path,
    )
    assert done.stdout.splitlines() == [
        "b'response'",
        "Counter({'127.0.0.1': 1})",
        "False True",
        "True",
        "b'another response'",
        "Counter()",
    ], done.stderr


def test_authenticated_clients_do_not_count_as_flood(tmp_path: Path) -> None:
    """With many clients, a new one that was slow to send its first message was evicted, and had to start over."""
    done = run_python(
        f"""{_PRELUDE}
limits._OVERLOAD_MIN, limits._SAMPLE_SIZE = 10, 1000
with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with limits.track_listener(router, closed := Counter()):
        for dealer in (dealers := [context.socket(zmq.DEALER) for _ in range(20)]):
            dealer.connect(f"tcp://127.0.0.1:{{port}}")
            dealer.send(b"request")
            limits.mark_authenticated(source_of(router.recv_multipart(copy=False)[1]))
        (slow := socket.create_connection(("127.0.0.1", port))).recv(10)
        time.sleep(0.2)  # longer than the authentication timeout
        print(limits.limit_connections(), closed)
        context.destroy(0)
""",
        tmp_path,
    )
    assert done.stdout == "False Counter()\n", done.stderr


@linux_only("/proc")
def test_scans_do_not_release_gil_per_connection(tmp_path: Path) -> None:
    """Beside a busy application thread, a scan of 1,000 connections stalled the peer for longer than an election."""
    done = run_python(
        f"""{_PRELUDE}
import sys, threading

def count_call(*_):
    global calls
    calls += 1

def observe():
    while True:
        interruptions.add(calls)
        time.sleep(0)

limits._OVERLOAD_MIN, limits._watch_memory = 10, lambda stop: None
with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with limits.track_listener(router, closed := Counter()):
        for dealer in (dealers := [context.socket(zmq.DEALER) for _ in range(200)]):
            dealer.connect(f"tcp://127.0.0.1:{{port}}")
            dealer.send(b"request")
        descriptors = [source_of(router.recv_multipart(copy=False)[1]) for _ in dealers]
        calls, interruptions = 0, set()
        sys.setswitchinterval(1000)
        threading.Thread(target=observe, daemon=True).start()
        sys.setprofile(count_call)
        for descriptor in descriptors:
            limits.mark_authenticated(descriptor)
        limits.disconnect_oversized(closed)
        limits.limit_connections()
        hosts = limits.connected_hosts(closed)
        sys.setprofile(None)
        print(hosts, len(interruptions) < 50 or len(interruptions))
        context.destroy(0)
""",
        tmp_path,
    )
    assert done.stdout == "Counter({'127.0.0.1': 200}) True\n", done.stderr


@linux_only("TCP_INFO")
def test_evicts_endless_message(tmp_path: Path) -> None:
    """Clients that complete their messages are not limited, nor are those of a busy peer in the same process."""
    done = run_python(
        f"""{_PRELUDE}
import sys
sys.path.append({str(Path(__file__).parents[2])!r})
from support.hostile import RawConnection
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.ROUTER) as busy:
    router.setsockopt(zmq.MAXMSGSIZE, 1000)
    port, busy_port = (each.bind_to_random_port("tcp://127.0.0.1") for each in (router, busy))
    with limits.track_listener(router, closed := Counter()), limits.track_listener(busy, Counter()):
        benign, hostile, waiting = (RawConnection(each, b"DEALER").socket for each in (port, port, busy_port))

        def authenticate(router):
            identity, message = router.recv_multipart(copy=False)
            limits.mark_authenticated(source_of(message), identity.bytes)

        for client, server in (hostile, router), (waiting, busy):
            client.sendall(b"\\0\\1x")
            authenticate(server)
        while not closed:
            hostile.sendall(b"\\1\\x64" + bytes(100))
            for client in benign, waiting:
                client.sendall(b"\\0\\x64" + bytes(100))
            authenticate(router)
            limits.disconnect_oversized(closed)
        print(is_closed(benign), is_closed(waiting), is_closed(hostile), closed)
""",
        tmp_path,
    )
    assert done.stdout == "False False True Counter({'oversized message': 1})\n", done.stderr


def test_ignores_application_descriptors(tmp_path: Path) -> None:
    """A web server may exceed the peer's connection limit, which must not cause the peer to evict its own clients."""
    done = run_python(
        f"""{_PRELUDE}
limits._OVERLOAD_MIN, limits._CONNECTIONS_MAX = 50, 100

def connect(count):
    for _ in range(count):
        idle.append(socket.create_connection(("127.0.0.1", port)))
        idle[-1].recv(10)

with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port, idle = router.bind_to_random_port("tcp://127.0.0.1"), []
    with limits.track_listener(router, closed := Counter()):
        connect(10)
        files = [os.open(os.devnull, os.O_RDONLY) for _ in range(300)]
        time.sleep(0.2)  # longer than the authentication timeout
        for _ in range(100):
            limits.limit_connections()
        print(closed)
        connect(150)
        while not closed:
            limits.limit_connections()
""",
        tmp_path,
    )
    assert done.stdout == "Counter()\n", done.stderr


@linux_only("127.0.0.2")
def test_spares_application_sockets(tmp_path: Path) -> None:
    """Even on the peer's port number, they are not made non-blocking, disconnected, or closed in a child process."""
    done = run_python(
        f"""{_PRELUDE}
with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    server = socket.create_server(("127.0.0.2", port))
    client = socket.create_connection(server.getsockname())
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("127.0.0.1", port))
    udp.connect(("127.0.0.1", 9))
    own = [server, client, server.accept()[0], udp, *socket.socketpair()]
    socket.setdefaulttimeout(0.1)
    with limits.track_listener(router, closed := Counter()):
        for each in own:
            limits.disconnect(each.fileno(), "evicted")
        if os.fork() == 0:
            os._exit(sum(not os.path.exists(f"/dev/fd/{{each.fileno()}}") for each in own))
        print(all(os.get_blocking(each.fileno()) for each in own), closed, os.wait()[1])
""",
        tmp_path,
    )
    assert done.stdout == "True Counter() 0\n", done.stderr


def test_routing_ids_do_not_depend_on_rand(tmp_path: Path) -> None:
    """A client that guesses one of the next ids, and chooses it as its own, makes libzmq abort."""
    done = run_python(
        """
import ctypes, pathlib, platform
from support.local_cluster import cluster_settings
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.server import build_peer

class Echo(StateMachineBase):
    def start(self, peer): self.peer = peer
    def apply_entries(self, entries, term): pass
    def on_message(self, route, message_type, frames): self.peer.send(route, [route[0]])

libc, ids, (settings,) = ctypes.CDLL(None), set(), cluster_settings(pathlib.Path.cwd(), 1)
libc.srand(7)
expected = libc.rand()
for _ in range(2):
    libc.srand(7)
    with build_peer(settings, state_machine=lambda _: Echo()) as peer:
        is_undisturbed = libc.rand() == expected or platform.libc_ver()[0] != "glibc"
        with ZmqRaftPeerClient(peer.url, secret=settings.secret, timeout=60) as client:
            ids.update(client.request_message(b"echo"))
print(len(ids), is_undisturbed)
""",
        tmp_path,
    )
    assert done.stdout.strip() == "2 True", done.stderr
