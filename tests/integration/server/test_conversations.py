"""Real peers respond to every request recorded in compat/conversations.json as zmq-raft did.

The tests compare the frames of the responses and their meaning. Ids, terms and ports vary, and indexes are one higher
than in the recording, because a zmqraft leader starts its term with a CHECKPOINT. It may also omit the early
"accepted", and it refuses a known request id with other data.
"""

from __future__ import annotations

import functools
import itertools
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import zmq

from support.clusters.local_cluster import SECRET, RawClient, SteadyCluster, cluster_settings, wait_for
from support.zmq_raft.golden import load
from zmqraft.constants import ABSENT
from zmqraft.protocol import (
    EntryBatch,
    EntryType,
    Protocols,
    decode_json,
    encode_json,
    encode_uint,
    request_id_seconds,
)
from zmqraft.server.builder import build_peer
from zmqraft.server.runtime.peer import ZmqRaft

pytestmark = pytest.mark.quick

CASES: list[dict[str, Any]] = load("conversations.json")["cases"]
SINGLE = [case for case in CASES if case["server"] == "single peer, leader"]
THREE = [case for case in CASES if case["server"].startswith("three peers") and "send" in case]
BROADCAST = next(case for case in CASES if "messages" in case)
RECORDED_AT = request_id_seconds(bytes.fromhex(SINGLE[2]["send"][0]))
#: The updates that were made before the recorded case with this name.
UPDATES_BETWEEN = {
    "RequestEntries, all": [b"entry-%d" % number for number in range(2, 8)],
    "RequestEntries, larger than the pipeline": [bytes([letter]) * 20000 for letter in b"ABCDEFGHIJKLMNOPQRSTUVWXYZ"],
}
#: The url of the single peer in the recording.
RECORDED_URL = "tcp://127.0.0.1:9041"
_sentinel_ids = itertools.count(0x7F000000)


@functools.cache
def started_at() -> int:
    """Return the time to which all request ids are shifted. It is constant, so that retried ids still match."""
    return int(time.time())


def sentinel() -> list[bytes]:
    """Return a sentinel request that always gets a reply, which marks the end of earlier replies."""
    return [encode_uint(next(_sentinel_ids)), b"^", SECRET]


def frames_of(case: dict[str, Any]) -> list[bytes]:
    """Return the frames that a case sends, with current times in the request ids."""
    frames = [bytes.fromhex(frame) for frame in case["send"]]
    if len(frames[0]) in (11, 12):
        seconds = request_id_seconds(frames[0]) - RECORDED_AT + started_at()
        frames[0] = seconds.to_bytes(4, "big") + frames[0][4:]
    return frames


def recorded(case: dict[str, Any]) -> list[list[bytes]]:
    return [[bytes.fromhex(frame.partition("...")[0]) for frame in reply] for reply in case["replies"]]


class Conversation:
    """A server, and a client that replays the recording against it."""

    def __init__(self, peer: ZmqRaft, client: RawClient) -> None:
        self.peer = peer
        self.client = client
        #: The last index of each unacknowledged reply in the current stream.
        self.unacknowledged: list[int] = []

    def update(self, data: bytes) -> None:
        request_id = int(time.time()).to_bytes(4, "big") + bytes(4) + next(_sentinel_ids).to_bytes(4, "big")
        self.client.send(request_id, b"=", SECRET, data)
        while True:
            reply = self.client.receive()
            assert reply[:2] == [request_id, b"\1"]
            if len(reply) == 3:
                return

    def exchange(self, case: dict[str, Any]) -> list[list[bytes]]:
        """Send the frames of a case. Return as many replies as in the recording, and any others that arrive at once."""
        frames = frames_of(case)
        final = [reply for reply in recorded(case) if not is_early_accept(frames, reply)]
        if frames[1:2] != [b"="] or not final:
            return self.client.replies(frames, sentinel())
        # An update is acknowledged only after its commit, so the sentinel's reply would overtake it.
        self.client.send(*frames)
        replies = []
        while len(replies) < len(final):
            reply = self.client.receive()
            if not is_early_accept(frames, reply):
                replies.append(reply)
        return replies


def is_early_accept(frames: list[bytes], reply: list[bytes]) -> bool:
    return frames[1:2] == [b"="] and reply[1:] == [b"\1"]


def test_single_peer(tmp_path: Path) -> None:
    """The cases run in order, because each depends on the log that the earlier ones leave."""
    with build_peer(cluster_settings(tmp_path, 1)[0]) as peer, RawClient(peer.url) as client:
        wait_for(lambda: peer.engine.last_applied == 1, "the CHECKPOINT of its term")
        conversation = Conversation(peer, client)
        for case in SINGLE:
            print(case["case"])
            for data in UPDATES_BETWEEN.get(case["case"], ()):
                conversation.update(data)
            CHECKS.get(case["case"].partition(",")[0], check_same_shape)(conversation, case)


def check_same_shape(conversation: Conversation, case: dict[str, Any]) -> None:
    """Check that there are as many replies as in the recording, with as many frames, and with the id of the request."""
    replies = conversation.exchange(case)
    assert [len(reply) for reply in replies] == [len(reply) for reply in recorded(case)]
    assert all(reply[0] == frames_of(case)[0] for reply in replies)


def check_config(conversation: Conversation, case: dict[str, Any]) -> None:
    replies, (expected,) = conversation.exchange(case), recorded(case)
    decode = Protocols.REQUEST_CONFIG.decode_response
    is_leader, leader_id, peers = decode(expected[1:])
    urls = [[each.id, each.url] for each in conversation.peer.settings.peers]
    assert [each[0] for each in peers] == [each[0] for each in urls]
    assert [decode(reply[1:]) for reply in replies] == [(is_leader, own_leader(conversation, leader_id), urls)]


def own_leader(conversation: Conversation, recorded_leader: str) -> str:
    leader_id = conversation.peer.leader_id
    assert leader_id is not None
    assert len(leader_id) == len(recorded_leader)
    return leader_id


def check_log_info(conversation: Conversation, case: dict[str, Any]) -> None:
    replies, (expected,) = conversation.exchange(case), recorded(case)
    decode = Protocols.REQUEST_LOG_INFO.decode_response
    is_leader, _, _, first_index, applied, commit, last, size, _ = decode(expected[1:])
    term = conversation.peer.engine.raft.current_term
    (reply,) = replies
    own = decode(reply[1:])
    # A zmqraft log has an extra CHECKPOINT, and its prune index also counts entries without a request id.
    shift = 1 if conversation.peer.settings.peers[1:] == () else own[6] - last
    assert own[:8] == (
        is_leader, conversation.peer.leader_id, term, first_index, applied + shift, commit + shift, last + shift, size
    )  # fmt: skip
    assert 0 <= own[8] <= own[6]


def check_update(conversation: Conversation, case: dict[str, Any]) -> None:
    frames = frames_of(case)
    expected = [reply for reply in recorded(case) if not is_early_accept(frames, reply)]
    replies = conversation.exchange(case)
    assert [reply[0] for reply in replies] == [frames[0]] * len(expected)
    decode = Protocols.REQUEST_UPDATE.decode_response
    if case["case"] == "RequestUpdate, the same id with other data":
        assert [decode(reply[1:]) for reply in replies] == [(False, ABSENT, None)]
        return
    for reply, other in zip(replies, expected, strict=True):
        ok, value, reason = decode(reply[1:])
        assert (ok, type(value), reason) == next((a, type(b), c) for a, b, c in [decode(other[1:])])
        if ok:
            assert value == decode(other[1:])[1] + 1
        elif value is not ABSENT:
            assert value == conversation.peer.leader_id


def check_entries(conversation: Conversation, case: dict[str, Any]) -> None:
    frames = frames_of(case)
    previous = int.from_bytes(frames[3], "little")
    if previous and len(conversation.peer.settings.peers) == 1:
        frames[3] = encode_uint(previous + 1)
    if case["case"].endswith(("acknowledge the first reply", ", stop")):
        frames[3] = encode_uint(conversation.unacknowledged.pop(0))
    replies = conversation.client.replies(frames, sentinel())
    expected = recorded(case)
    decode = Protocols.REQUEST_ENTRIES.decode_response
    assert len(replies) == len(expected)
    for reply, other in zip(replies, expected, strict=True):
        status, json, last_index, entries = decode(reply[1:])
        other_status, other_json, other_last, other_entries = decode(other[1:])
        assert (status, reply[0]) == (other_status, other[0])
        if status == 0:
            assert json == conversation.peer.leader_id
            assert isinstance(other_json, str)
            continue
        assert json is None
        batch = EntryBatch.from_frames(last_index - len(entries) + 1, entries)
        assert all(len(entry.data) for entry in batch)
        if not case["case"].endswith(("pipeline", "first reply")):
            assert last_index == other_last + 1
            data = [entry.data for entry in batch if entry.type is EntryType.STATE]
            assert data == [entry.data for entry in EntryBatch.from_frames(1, other_entries)]
        else:
            assert 1 <= len(batch) <= 4
    if case["case"].endswith("larger than the pipeline"):
        conversation.unacknowledged = [decode(reply[1:])[2] for reply in replies]


def check_broadcast_url(conversation: Conversation, case: dict[str, Any]) -> None:
    # The state machine responds in a later iteration.
    conversation.client.send(*frames_of(case))
    reply = conversation.client.receive()
    assert len(reply) == len(recorded(case)[0])
    assert Protocols.REQUEST_BROADCAST_URL.decode_response(reply[1:]) == (conversation.peer.settings.broadcast.url,)


def check_config_update(conversation: Conversation, case: dict[str, Any]) -> None:
    """Check the status and, for a rejection, the error name and the start of the message."""
    frames = frames_of(case)
    value = decode_json(frames[3])
    if isinstance(value, list):
        urls = {RECORDED_URL: conversation.peer.url}
        frames[3] = encode_json([[peer_id, urls.get(url, url)] for peer_id, url in value])
    (reply,), (expected,) = conversation.client.replies(frames, sentinel()), recorded(case)
    if case["case"] == "ConfigUpdate, id of a state entry":
        # zmq-raft reports success without changing anything, so that any writer can void a membership change.
        assert (reply[:2], decode_json(reply[2]).keys()) == ([frames[0], b"\2"], {"name", "message"})
        return
    assert (reply[0], reply[1], len(reply)) == (frames[0], expected[1], len(expected))
    if isinstance(decode_json(expected[2]) if len(expected) > 2 else None, dict):
        error, other = decode_json(reply[2]), decode_json(expected[2])
        assert error["name"] == other["name"]
        assert error["message"].startswith(other["message"].partition("\n")[0])


CHECKS = {
    "ConfigUpdate": check_config_update,
    "RequestConfig": check_config,
    "RequestLogInfo": check_log_info,
    "RequestLogInfo on an empty log": check_log_info,
    "RequestUpdate": check_update,
    "RequestEntries": check_entries,
    "RequestBroadcastStateUrl": check_broadcast_url,
}


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[ZmqRaft]]:
    """Not a LocalCluster, because the recording has the ids "1" to "3"."""
    with SteadyCluster(cluster_settings(tmp_path_factory.mktemp("three"), 3)) as cluster:
        cluster.leader()
        yield [*cluster.peers.values()]


@pytest.mark.parametrize("case", THREE, ids=[f"{case['server']}, {case['case']}" for case in THREE])
def test_three_peers(three: list[ZmqRaft], case: dict[str, Any]) -> None:
    targets_leader = case["server"].endswith("leader")
    peer = next(peer for peer in three if (peer.state == "leader") == targets_leader)
    wait_for(lambda: peer.last_applied == max(each.engine.log.last_index for each in three) > 0, "the peer to catch up")
    with RawClient(peer.url) as client:
        conversation = Conversation(peer, client)
        name = case["case"].partition(",")[0]
        if name.startswith(("AppendEntries", "RequestVote")):
            check_peer_message(conversation, case)
        elif name == "RequestUpdate" and targets_leader:
            ok, index, _ = Protocols.REQUEST_UPDATE.decode_response(conversation.exchange(case)[0][1:])
            assert ok
            assert isinstance(index, int)
        else:
            CHECKS.get(name, check_same_shape)(conversation, case)


def check_peer_message(conversation: Conversation, case: dict[str, Any]) -> None:
    """The recorded message comes from peer 2, the leader. Send it from the leader of this cluster."""
    frames = frames_of(case)
    frames[3] = str(conversation.peer.leader_id).encode()
    replies = conversation.client.replies(frames, sentinel())
    expected = recorded(case)
    assert [len(reply) for reply in replies] == [len(reply) for reply in expected]
    for reply, other in zip(replies, expected, strict=True):
        assert (reply[0], reply[2]) == (other[0], other[2])
        assert int.from_bytes(reply[1], "little") == conversation.peer.engine.raft.current_term


def test_follower_rejects_config_update(three: list[ZmqRaft]) -> None:
    case = next(case for case in THREE if case["case"] == "ConfigUpdate")
    peer = next(peer for peer in three if peer.state == "follower")
    with RawClient(peer.url) as client:
        replies = client.replies(frames_of(case), sentinel())
    (reply,) = replies
    (expected,) = recorded(case)
    assert (reply[1], len(reply)) == (expected[1], len(expected))
    assert decode_json(reply[2]) == peer.leader_id


def test_broadcast_matches_recording(three: list[ZmqRaft]) -> None:
    """Broadcasts of applied entries and heartbeats all carry the secret, the term and the last applied index."""
    leader = next(peer for peer in three if peer.state == "leader")
    with RawClient(leader.url) as client:
        subscriber = client.context.socket(zmq.SUB)
        subscriber.linger = 0
        subscriber.rcvtimeo = client.socket.rcvtimeo
        subscriber.subscribe(SECRET)
        subscriber.connect(str(leader.settings.broadcast.url))
        try:
            # The first heartbeat shows that the subscription has arrived.
            first = subscriber.recv_multipart()
            Conversation(leader, client).update(b"broadcast me")
            messages = [first]
            while not messages[-1][3:]:
                messages.append(subscriber.recv_multipart())
            messages += [subscriber.recv_multipart(), subscriber.recv_multipart()]
        finally:
            subscriber.close()
    recording = [[bytes.fromhex(frame) for frame in frames] for _, frames in BROADCAST["messages"]]
    assert {len(message) for message in recording} == {3, 4}
    assert {len(message) for message in messages} == {3, 4}
    (position,) = [position for position, message in enumerate(messages) if message[3:]]
    for decoded in (Protocols.STATE_BROADCAST.decode_request(message) for message in messages):
        assert decoded[:2] == (SECRET, leader.engine.raft.current_term)
    applied = [Protocols.STATE_BROADCAST.decode_request(message)[2] for message in messages]
    assert applied[position - 1] + 1 == applied[position] == applied[-1]
    assert messages[position][3].endswith(b"broadcast me")
