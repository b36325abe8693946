"""Linearizable reads (tests/faults.md, rows 38 to 41)."""

from __future__ import annotations

from typing import Any

import pytest

from support.virtual.virtual_cluster import SECRET, Peer, settled, started
from zmqraft.constants import QUERY, READ_INDEX
from zmqraft.protocol import ABSENT, Protocols
from zmqraft.protocol.results import encode_redirect
from zmqraft.server.engine.clients import requests


class Reads:
    """A settled cluster with helpers for ReadIndex requests."""

    def __init__(self, size: int = 3, **options: Any) -> None:
        self.cluster, (self.leader, *self.followers) = settled(size, delay=0.01, **options)
        self.count = 0

    def send(self, peer: Peer | None = None, client: bytes = b"client") -> bytes:
        self.count += 1
        message_id = b"read %d" % self.count
        frames = Protocols.READ_INDEX.encode_request(READ_INDEX, SECRET)
        self.cluster.request((peer or self.leader).id, message_id, frames, client)
        return message_id

    def response(self, message_id: bytes) -> tuple[int | None, object] | None:
        replies = self.cluster.client_replies.get(message_id, [])
        assert len(replies) <= 1
        return Protocols.READ_INDEX.decode_response(replies[0]) if replies else None  # type: ignore[return-value]


def test_read_takes_one_round_trip() -> None:
    reads = Reads()
    message_id = reads.send()
    reads.cluster.run(2 * reads.cluster.delay - 0.001)
    assert reads.response(message_id) is None
    reads.cluster.run(0.002)
    assert reads.response(message_id) == (reads.leader.running.raft.commit_index, ABSENT)


def test_concurrent_reads_share_round_trip() -> None:
    reads = Reads()
    del reads.cluster.sent[:]
    ids = [reads.send() for _ in range(1000)]
    reads.cluster.run(2 * reads.cluster.delay + 0.001)
    assert all(reads.response(message_id) for message_id in ids)
    appends = [frames for source, _, frames in reads.cluster.sent if frames[1] == b"+" and source == reads.leader.id]
    assert len(appends) == 2


def test_read_quota_per_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """Half of the capacity is shared. Beyond that, each client may use an eighth of the total."""
    monkeypatch.setattr(requests, "_READS_MAX", 16)
    reads = Reads()
    dropped = reads.leader.running.dropped
    for times in (1, 2):  # Served reads release their quota.
        greedy = [reads.send() for _ in range(14)]
        others = [reads.send(client=client) for client in (b"1", b"1", b"2", b"2", b"3", b"3", b"4", b"4")]
        reads.cluster.run(1.0)
        assert [bool(reads.response(each)) for each in greedy] == [True] * 10 + [False] * 4
        assert [bool(reads.response(each)) for each in others] == [True] * 6 + [False] * 2
        assert (dropped["too many reads per client"], dropped["too many reads"]) == (4 * times, 2 * times)


def test_single_node_reads_immediately() -> None:
    reads = Reads(1)
    message_id = reads.send()
    reads.cluster.run(0.0)
    assert reads.response(message_id) == (2, ABSENT)


def test_zmq_raft_followers_confirm_reads() -> None:
    reads = Reads(zmq_raft=True)
    message_id = reads.send()
    reads.cluster.run(4 * reads.cluster.delay + 0.001)
    assert reads.response(message_id) == (2, ABSENT)


def test_follower_redirects_read() -> None:
    reads = Reads()
    message_id = reads.send(reads.followers[0])
    reads.cluster.run(0.0)
    assert reads.response(message_id) == (None, reads.leader.id)


def test_step_down_rejects_pending_reads() -> None:
    reads = Reads()
    reads.cluster.partition(peer.id for peer in reads.followers)
    message_id = reads.send()
    raft = reads.leader.running.raft
    raft.step_down(reads.cluster.now, "test")
    reads.cluster.request(reads.leader.id, b"wake", [b"^", SECRET])
    reads.cluster.heal()
    reads.cluster.run(3.0)
    reads.cluster.leader()
    assert reads.response(message_id) is not None
    assert reads.response(message_id)[0] is None  # type: ignore[index]


def test_replicates_update_while_abandoning_read_heartbeats() -> None:
    """Two heartbeats to each follower time out while the leader has an update that is not in its log yet."""
    reads = Reads(election_timeout_min=2.0, election_timeout_max=3.0)
    reads.cluster.partition()
    for _ in range(2):
        reads.send()
        reads.cluster.run(0.001)
    running = reads.leader.running
    others = list(running.outbound.peers.values())
    assert [len(other.outstanding) for other in others] == [2, 2]
    reads.cluster.now = max(other.deadline for other in others)
    request_id = reads.cluster.update(reads.leader.id, b"second")
    reads.cluster.run(0.0)
    reads.cluster.heal()
    reads.cluster.run_until(lambda: reads.cluster.committed(request_id))
    assert reads.leader.engine is running


def test_stale_term_reply_does_not_confirm_read() -> None:
    reads = Reads(election_timeout_min=2.0, election_timeout_max=3.0)
    reads.cluster.change_reply = lambda _, frames: [frames[0], b"\0", *frames[2:]] if len(frames) == 3 else frames
    message_id = reads.send()
    reads.cluster.run(0.5)
    assert reads.response(message_id) is None
    reads.cluster.change_reply = None
    reads.cluster.run(0.5)
    assert reads.response(message_id) == (2, ABSENT)


def test_rolled_back_follower_does_not_confirm_read() -> None:
    """The follower may have voted for another leader and lost that vote (tests/faults.md, row 28)."""
    reads = Reads()
    wiped, other = reads.followers
    reads.cluster.crash(wiped.id, other.id)
    wiped.roll_back()
    reads.cluster.start(wiped.id)
    reads.cluster.run(0.5)
    assert reads.leader.role == "leader"
    message_id = reads.send()
    reads.cluster.run(0.5)
    assert reads.leader.role == "leader"
    assert reads.response(message_id) is None
    reads.cluster.start(other.id)
    reads.cluster.run_until(lambda: reads.response(message_id) == (2, ABSENT))


def test_follower_without_state_machine_redirects_query() -> None:
    cluster, (leader, bare, _) = started()
    cluster.commit(b"tea")
    bare.running.clients.has_state = False
    cluster.request(bare.id, b"\1", Protocols.QUERY.encode_request(QUERY, SECRET, b"", b"tea"))
    cluster.run(0.1)
    assert cluster.client_replies[b"\1"] == [[encode_redirect(leader.id)]]
