"""Hostile clients against peer processes."""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest
import zmq
from zmq.utils import z85

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.command import WAIT_TIMEOUT_S
from support.missing import linux_only
from support.network.floods import FLOODS
from support.process import resident_kib
from support.zmq_raft.writers import commit_all
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import Protocols
from zmqraft.protocol.keys import Keys

DESCRIPTORS = 200
#: Runs a command with a low limit of file descriptors.
FEW_DESCRIPTORS = ("sh", "-c", f'ulimit -n {DESCRIPTORS} && exec "$@"', "sh")
#: The number of clients with unknown keys.
UNKNOWN_CLIENTS = 50


def dropped(client: ZmqRaftClient) -> Counter[str]:
    """Return the drop counters of a client's peer, by reason."""
    (status,) = client.request(Protocols.PEER_STATUS)
    return Counter(status["dropped"])


def test_survives_file_descriptor_exhaustion(tmp_path: Path) -> None:
    """The connections use up all file descriptors of the peers, whose logs then need new files."""
    with ProcessCluster(tmp_path, 3, indexFileCapacity=64) as cluster:
        cluster.start(prefix=FEW_DESCRIPTORS)
        client = cluster.client()
        client.request_update(None, b"before")
        for port in cluster.ports.values():
            for _ in range(DESCRIPTORS + 50):
                cluster.enter_context(socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S))
        # The second client needs a new connection.
        for each in (client, cluster.client()):
            assert len(commit_all(each, (b"%d" % number for number in range(300)))) == 300
        cluster.check_alive()
        wait_for(lambda: dropped(client)["too many connections"], "a count of the connections that were closed")
        cluster.stop()


def test_unauthenticated_connections_use_bounded_memory(tmp_path: Path) -> None:
    """They send nothing or garbage instead of a handshake, or have unknown keys."""
    random = Random(1)
    greeting = b"\xff" + bytes(8) + b"\x7f\3\0CURVE".ljust(55, b"\0")
    with ProcessCluster(tmp_path, 1, has_keys=True) as cluster:
        cluster.start()
        port, worker = cluster.ports["1"], cluster.client()
        context = cluster.enter_context(zmq.Context())
        for _ in range(UNKNOWN_CLIENTS):
            dealer = cluster.enter_context(context.socket(zmq.DEALER))
            dealer.linger = 0
            dealer.curve_publickey, dealer.curve_secretkey = zmq.curve_keypair()
            dealer.curve_serverkey = z85.encode(bytes.fromhex(Keys(cluster.keys / "1").public))
            dealer.connect(f"tcp://127.0.0.1:{port}")

        def attack(count: int) -> int:
            """Return the memory of the peer after ``count`` connections, with updates in between."""
            for number in range(count):
                connection = socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)
                connection.sendall((b"", greeting, greeting + random.randbytes(300))[number % 3])
                if number % 3 == 0:
                    cluster.enter_context(connection)
                else:
                    connection.close()
                if number % 50 == 0:
                    worker.request_update(None, b"meanwhile")
            return resident_kib(cluster.running["1"].pid)

        before = attack(300)
        assert attack(1200) - before < 16 * 1024
        wait_for(lambda: dropped(worker)["refused connection"] >= UNKNOWN_CLIENTS, "the refusals")
        cluster.stop()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    directory = tmp_path_factory.mktemp("floods")
    with ProcessCluster(directory, 3, electionTimeoutMin=3000, electionTimeoutMax=4000) as cluster:
        cluster.start()
        yield cluster
        cluster.stop()


@pytest.mark.parametrize("flood", FLOODS)
@linux_only("the peak memory in /proc")
def test_flood_does_not_disrupt_cluster(cluster: ProcessCluster, flood: Callable[[str], Iterator[None]]) -> None:
    """Other clients are served, no peer needs much more memory, and the leader stays the same."""
    for peer in cluster.running.values():
        Path(f"/proc/{peer.pid}/clear_refs").write_text("5")  # resets the peak memory
    with cluster.client() as client:
        client.request_update(None, b"before")

        def leader() -> tuple[str, int]:
            (status,) = client.request(Protocols.PEER_STATUS)
            return status["leaderId"], status["currentTerm"]

        def memory() -> list[int]:
            return [resident_kib(peer.pid, peak=True) for peer in cluster.running.values()]

        leader_before, memory_before, dropped_before = leader(), memory(), dropped(client)
        for number, _ in enumerate(flood(cluster.urls[leader_before[0]])):
            if number % 400 == 0:
                client.request_update(None, b"meanwhile")
        reason = FLOODS[flood]
        wait_for(lambda: reason is None or dropped(client)[reason] > dropped_before[reason], f"the limit: {reason}")
        assert max(after - before for after, before in zip(memory(), memory_before, strict=True)) < 64 * 1024
        assert leader() == leader_before
