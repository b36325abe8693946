"""`zmqraft.protocol.connections` changes its whole process, so each test runs it in a new one."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from support.process import run_python

_BEGIN = """
import os, resource, socket, time
from collections import Counter
import zmq
from zmqraft.protocol.connections import accepting, cut, raise_descriptor_limit, with_descriptor

def has_ended(connection):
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
def test_the_limit_of_descriptors_is_raised(tmp_path: Path, soft: int, hard: int, raised: int) -> None:
    done = run_python(
        f"{_BEGIN}resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))\n"
        "raise_descriptor_limit()\nprint(resource.getrlimit(resource.RLIMIT_NOFILE))",
        tmp_path,
    )
    assert done.stdout.strip() == f"({raised}, {hard})", done.stderr


def test_only_accepted_connections_are_cut(tmp_path: Path) -> None:
    """The connections that have been silent for longest are cut first."""
    done = run_python(
        f"""{_BEGIN}
resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, socket.create_server(("127.0.0.1", 0)) as own:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    mine = socket.create_connection(own.getsockname())
    theirs, _ = own.accept()
    with accepting(router, closed := Counter()), context.socket(zmq.DEALER) as dealer:
        dealer.connect(f"tcp://127.0.0.1:{{port}}")
        dealer.send(b"first")
        assert router.recv_multipart()[1] == b"first"
        silent = []
        try:
            while True:
                silent.append(socket.create_connection(("127.0.0.1", port)))
        except OSError as error:
            print(error.strerror)
        dealer.send(b"second")
        assert router.recv_multipart()[1] == b"second"
        assert not closed
        os.close(with_descriptor(lambda: os.open(os.devnull, os.O_RDONLY)))
        assert closed["too many connections"] > 0
        own_ends = {{each.fileno() for each in silent}}
        assert len(silent) > 10
        while silent:
            # libzmq accepts some only when others have ended.
            for descriptor in set(range(-1, 100)) - own_ends:
                cut(descriptor)
            silent = [each for each in silent if not has_ended(each)]
        # Connected again, since the listener was left alone.
        dealer.send(b"third")
        assert router.recv_multipart()[1] == b"third"
    theirs.sendall(b"untouched")
    print(mine.recv(100))
""",
        tmp_path,
    )
    assert done.stdout == "Too many open files\nb'untouched'\n", done.stderr


def test_a_descriptor_that_is_used_again_is_left_alone(tmp_path: Path) -> None:
    """libzmq closes a descriptor as soon as the connection has ended. The program may open another one at once."""
    done = run_python(
        f"""{_BEGIN}
from zmqraft.protocol import connections

def use_again(connection, how):
    shutdown(connection, how)
    try:
        while os.fstat(descriptor):
            time.sleep(0.001)
    except OSError:
        os.dup2(theirs.fileno(), descriptor)
    mine.sendall(b"untouched")

with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with accepting(router, Counter()):
        dealer.reconnect_ivl = -1
        dealer.connect(f"tcp://127.0.0.1:{{port}}")
        dealer.send(b"question")
        descriptor = connections.source_of(router.recv(copy=False))
        mine, theirs = socket.socketpair()
        theirs.setblocking(False)
        shutdown, socket.socket.shutdown = socket.socket.shutdown, use_again
        cut(descriptor)
        print(os.read(descriptor, 100))
""",
        tmp_path,
    )
    assert done.stdout == "b'untouched'\n", done.stderr


def test_the_first_look_at_the_memory_cuts_nobody(tmp_path: Path) -> None:
    """Clients may have sent large messages since the peer has bound its port."""
    done = run_python(
        f"""{_BEGIN}
from types import SimpleNamespace
from zmqraft.protocol import connections
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    dealer.connect(f"tcp://127.0.0.1:{{port}}")
    dealer.send(bytes(connections._HARMLESS_SIZE))
    router.recv_multipart()
    connections._listeners.append(connections._Listener("127.0.0.1", port, closed := Counter(), 1000, lambda: None))
    looks, connections._WATCH_INTERVAL = iter([False, True]), 0
    connections._watch_memory(SimpleNamespace(is_set=lambda: next(looks)))
    print(closed)
""",
        tmp_path,
    )
    assert done.stdout == "Counter()\n", done.stderr


def test_strangers_are_cut(tmp_path: Path) -> None:
    """Only if there are too many. A client that has sent the secret may be silent for longer."""
    done = run_python(
        f"""{_BEGIN}
from zmqraft.protocol import connections
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with connections.accepting(router, closed := Counter()):
        dealer.connect(f"tcp://127.0.0.1:{{port}}")
        dealer.send(b"question")
        route, question = router.recv_multipart(copy=False)
        connections.trust(connections.source_of(question), b"client")
        router.send_multipart([route, b"answer"])
        print(dealer.recv())
        print(connections.connected_hosts(closed))
        unused = [socket.create_connection(("127.0.0.1", port)) for _ in range(20)]
        for each in unused:
            each.recv(10)  # part of libzmq's greeting, so it has accepted the connection
        print(connections.limit_connections(), not closed)
        connections._CROWDED_MIN = 0
        while not all(map(has_ended, unused)):
            connections.limit_connections()
        print(closed["too many connections"] >= 20)
        router.send_multipart([route, b"another answer"])
        print(dealer.recv())
        connections._OWN_DESCRIPTORS = "/missing"
        print(connections.connected_hosts(closed))
""",
        tmp_path,
    )
    assert done.stdout.splitlines() == [
        "b'answer'",
        "Counter({'127.0.0.1': 1})",
        "False True",
        "True",
        "b'another answer'",
        "Counter()",
    ], done.stderr


def test_a_message_that_never_ends_is_cut(tmp_path: Path) -> None:
    """Clients that complete their messages may send as much as they like, also to a busy peer in the same process."""
    done = run_python(
        f"""{_BEGIN}
import sys
sys.path.append({str(Path(__file__).parents[2])!r})
from support.hostile import RawConnection
from zmqraft.protocol import connections
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.ROUTER) as busy:
    router.setsockopt(zmq.MAXMSGSIZE, 1000)
    port, busy_port = (each.bind_to_random_port("tcp://127.0.0.1") for each in (router, busy))
    with connections.accepting(router, closed := Counter()), connections.accepting(busy, Counter()):
        honest, hostile, waiting = (RawConnection(each, b"DEALER").socket for each in (port, port, busy_port))

        def trust(router):
            identity, message = router.recv_multipart(copy=False)
            connections.trust(connections.source_of(message), identity.bytes)

        for client, server in (hostile, router), (waiting, busy):
            client.sendall(b"\\0\\1x")
            trust(server)
        while not closed:
            hostile.sendall(b"\\1\\x64" + bytes(100))
            for client in honest, waiting:
                client.sendall(b"\\0\\x64" + bytes(100))
            trust(router)
            connections.cut_endless(closed)
        print(has_ended(honest), has_ended(waiting), has_ended(hostile), closed)
""",
        tmp_path,
    )
    assert done.stdout == "False False True Counter({'oversized message': 1})\n", done.stderr


def test_what_the_program_itself_has_opened_does_not_count(tmp_path: Path) -> None:
    """A web server can have more connections than a peer may have. The peer must not close its own because of that."""
    done = run_python(
        f"""{_BEGIN}
from zmqraft.protocol import connections
connections._CROWDED_MIN, connections._CONNECTIONS_MAX = 50, 100

def connect(count):
    for _ in range(count):
        silent.append(socket.create_connection(("127.0.0.1", port)))
        silent[-1].recv(10)

with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port, silent = router.bind_to_random_port("tcp://127.0.0.1"), []
    with connections.accepting(router, closed := Counter()):
        connect(10)
        files = [os.open(os.devnull, os.O_RDONLY) for _ in range(300)]
        time.sleep(0.2)  # longer than a connection may be without a request if there are too many
        for _ in range(100):
            connections.limit_connections()
        print(closed)
        connect(150)
        while not closed:
            connections.limit_connections()
""",
        tmp_path,
    )
    assert done.stdout == "Counter()\n", done.stderr


@pytest.mark.skipif(sys.platform != "linux", reason="needs 127.0.0.2")
def test_sockets_of_the_application_are_left_alone(tmp_path: Path) -> None:
    """Even those with the peer's port number are not made non-blocking, disconnected, or closed in a child process."""
    done = run_python(
        f"""{_BEGIN}
with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    server = socket.create_server(("127.0.0.2", port))
    client = socket.create_connection(server.getsockname())
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("127.0.0.1", port))
    udp.connect(("127.0.0.1", 9))
    own = [server, client, server.accept()[0], udp, *socket.socketpair()]
    socket.setdefaulttimeout(0.1)
    with accepting(router, closed := Counter()):
        for each in own:
            cut(each.fileno(), "cut")
        if os.fork() == 0:
            os._exit(sum(not os.path.exists(f"/dev/fd/{{each.fileno()}}") for each in own))
        print(all(os.get_blocking(each.fileno()) for each in own), closed, os.wait()[1])
""",
        tmp_path,
    )
    assert done.stdout == "True Counter() 0\n", done.stderr
