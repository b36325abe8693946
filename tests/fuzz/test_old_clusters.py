"""Send well-formed requests with extreme integers to clusters with a past, whose code paths a new one never takes."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from functools import partial
from random import Random

import pytest

from support.fuzzing import fuzz
from support.virtual.virtual_cluster import SECRET, Peer, VirtualCluster, settled, url_of
from zmqraft.api import SnapshotContext
from zmqraft.constants import INTEGER_MAX
from zmqraft.protocol import EntryType, FramesProtocol, LogEntry, Protocols, encode_json, encode_uint, new_request_id
from zmqraft.server.engine.peers.inbound import InboundRpcs
from zmqraft.server.engine.peers.polling import AdmissionRecord

#: Every request but the peer RPCs, with which a holder of the secret can forge a leader.
_PROTOCOLS = [
    protocol
    for protocol in vars(Protocols).values()
    if isinstance(protocol, FramesProtocol)
    and protocol.message_type is not None
    and not InboundRpcs.is_peer_type(protocol.message_type)
]
_EXTREMES = (0, 1, 2**31, 2**32, 2**52, INTEGER_MAX - 1, INTEGER_MAX)
#: Requests before a cluster is replaced. In a long run, it would reach the number of events that counts as a livelock.
_REQUESTS_PER_CLUSTER = 10_000


def compacted_cluster(snapshot_count: int) -> tuple[VirtualCluster, list[Peer]]:
    cluster, peers = settled()
    index = cluster.commit(b"compacted")
    cluster.commit(b"retained")
    cluster.run(1.0)
    for peer in peers * snapshot_count:
        peer.compact(index)
    return cluster, peers


def restored_cluster(running_count: int) -> tuple[VirtualCluster, list[Peer]]:
    """Give the first peer the data that ``zmqraft restore`` writes. It serves requests once the others have joined."""
    cluster = VirtualCluster(3, is_bootstrapped=False)
    peers = list(cluster.peers.values())[:running_count]
    first = peers[0]
    term = 2**40
    members = [[first.id, url_of(first.id)]]
    snapshot = first.log.begin_receive(1000, 5, len(b"state"), SnapshotContext(members, is_zmqraft=True))
    snapshot.write(b"state")
    first.log.install(snapshot.finish())
    first.put_log([LogEntry(1001, term, EntryType.CONFIG, new_request_id(cluster.wall), encode_json(members))], term)
    record = AdmissionRecord(incarnation="restored", cluster_id=cluster.cluster_id, restore="waiting")
    first.persistence.update_admission(record.encode())
    for peer in peers:
        peer.start()
    cluster.run(10.0)
    assert first.role == "leader"
    assert first.running.clients.is_restoring == (running_count == 1)
    return cluster, peers


_CLUSTERS = {
    "compacted": partial(compacted_cluster, snapshot_count=1),
    "rewritten": partial(compacted_cluster, snapshot_count=2),
    "restoring": partial(restored_cluster, running_count=1),
    "restored": partial(restored_cluster, running_count=3),
}


def requests_with(values: list[bytes]) -> Iterator[list[bytes]]:
    """Yield each request with every combination of ``values`` in its first three fields."""
    for protocol in _PROTOCOLS:
        field_count = len(protocol.request_fields) - 2
        for fields in itertools.product(values, repeat=min(field_count, 3)):
            yield [protocol.message_type, SECRET, *fields, *[b"\1"] * (field_count - 3)]


@pytest.mark.parametrize("past", _CLUSTERS)
def test_extreme_integers(past: str, seed: int, fuzz_seconds: float | None) -> None:
    cluster, peers = _CLUSTERS[past]()
    log = peers[0].log
    edges = (log.snapshot.index, log.snapshot.size, log.last_index, INTEGER_MAX - log.snapshot.size)
    integers = [*_EXTREMES, *(edge + step for edge in edges for step in (-2, -1, 0, 1))]
    values = [b"", b"\xff" * 8, *map(encode_uint, integers)]
    numbers = itertools.count(1)

    def check(request: object) -> None:
        nonlocal cluster, peers
        assert isinstance(request, list)
        number = next(numbers)
        if number % _REQUESTS_PER_CLUSTER == 0:
            cluster, peers = _CLUSTERS[past]()
        for peer in peers:
            # Each connection is new, so that no limit hides a request.
            cluster.request(peer.id, b"\1", request, client=b"%d" % number)
        cluster.run(0.001)
        cluster.client_replies.clear()
        for peer in peers:
            assert peer.failure is None
            assert "unencodable reply" not in peer.running.dropped

    def draw(random: Random) -> list[bytes]:
        protocol = random.choice(_PROTOCOLS)
        return [protocol.message_type, SECRET, *random.choices(values, k=len(protocol.request_fields) - 2)]

    for request in requests_with([b"", *map(encode_uint, (0, 1, INTEGER_MAX))]):
        check(request)
    assert fuzz(seed, fuzz_seconds, draw, check)
