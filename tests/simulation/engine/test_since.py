"""Subscribers with ``since``, against peers in virtual time (docs/log-subscribers.md, "Starting at a time")."""

from __future__ import annotations

import pickle
from dataclasses import replace
from typing import Any

import pytest

from support.apps.exclusive import Appender
from support.storage.logs import compact_to
from support.virtual.session_driver import Driver
from support.virtual.virtual_cluster import SECRET, WALL_START, Peer, VirtualCluster, settled
from zmqraft.client.session.entries_request import Snapshots, item_size
from zmqraft.client.session.subscription import Subscription
from zmqraft.constants import FIND_TIME, REQUEST_BROADCAST_URL, REQUEST_CONFIG, REQUEST_ENTRIES
from zmqraft.errors import EntriesCompactedError, NotSupportedError
from zmqraft.protocol import EntryBatch, Protocols, new_request_id
from zmqraft.protocol.entries_flow import EntriesItem
from zmqraft.server.engine.peers.copies import encode_snapshot_copy
from zmqraft.storage.snapshot.context import parse_context

#: The tests give times relative to this one.
BASE = int(WALL_START) - 1000
#: The times of the entries 2 to 7. Entry 1 is a checkpoint.
TIMES = (10, 30, 20, 40, 5, 50)


def write(cluster: VirtualCluster, *times: int) -> None:
    for time in times:
        request_id = cluster.update(cluster.leader().id, b"data", new_request_id(BASE + time))
        cluster.run_until(lambda request_id=request_id: cluster.committed(request_id))  # type: ignore[misc]
    cluster.run(0.01)


@pytest.fixture
def cluster() -> VirtualCluster:
    cluster = VirtualCluster(3)
    cluster.start()
    cluster.leader()
    write(cluster, *TIMES)
    assert cluster.leader().log.last_index == 7
    return cluster


class Reader:
    """A subscription whose requests go to the leader, and its sink."""

    def __init__(self, cluster: VirtualCluster, time: int, *, is_zmqraft: bool = True, **options: Any) -> None:
        self.items: list[EntriesItem] = []
        self.error: BaseException | None = None
        #: The index after which each request for entries has started.
        self.fetched_after: list[int] = []
        self.hint_count = 0
        self._cluster = cluster
        self._cluster_id = cluster.cluster_id if is_zmqraft else None
        self._driver = Driver.following()
        self._message_ids: set[bytes] = set()
        defaults: dict[str, Any] = {"last_index": 0, "follow": False, "snapshots": Snapshots.NONE}
        limits: dict[str, Any] = {"idle_timeout_s": 10.0, "retry_delay_s": 0.1, "buffer_size_max": 1000}
        self.subscription = Subscription(self._driver.session, self, since=BASE + time, **defaults | limits | options)

    def put(self, item: EntriesItem, /) -> None:
        self.items.append(item)
        self.subscription.consumed(item_size(item), self._driver.now)

    def set_result(self, result: None, /) -> None:
        pass

    def set_exception(self, exception: BaseException, /) -> None:
        self.error = exception

    def read(self) -> list[int]:
        """Run for a while. Return the indexes of all entries so far, or raise the subscription's error."""
        for _ in range(15):
            self._step()
        if self.error is not None:
            raise self.error
        return [entry.index for item in self.items if isinstance(item, EntryBatch) for entry in item]

    def _step(self) -> None:
        driver = self._driver
        driver.advance(0.03)
        self.subscription.tick(driver.now)
        driver.flush()
        for message in driver.read():
            if message.type == REQUEST_CONFIG:
                driver.cluster_info(message, "1", is_leader=True, cluster_id=self._cluster_id)
            elif message.type == REQUEST_BROADCAST_URL:
                driver.reply(message, Protocols.REQUEST_BROADCAST_URL, "")
            else:
                self._forward(message.id, [message.type, SECRET, *message.arguments])
        self._cluster.run(0.015)
        for message_id in sorted(self._message_ids):
            for reply in self._cluster.client_replies.pop(message_id, []):
                driver.reply_frames(message_id, *reply)

    def _forward(self, message_id: bytes, frames: list[bytes]) -> None:
        self.hint_count += frames[0] == FIND_TIME
        if frames[0] == REQUEST_ENTRIES:
            self.fetched_after.append(Protocols.REQUEST_PACKED_ENTRIES.decode_request(frames)[2])
        (leader,) = self._cluster.leaders
        self._cluster.request(leader.id, message_id, frames)
        self._message_ids.add(message_id)


def find_time(cluster: VirtualCluster, peer: Peer, time: int) -> tuple[Any, ...]:
    cluster.request(peer.id, b"find", Protocols.FIND_TIME.encode_request(FIND_TIME, SECRET, BASE + time))
    cluster.run(0.001)
    (reply,) = cluster.client_replies.pop(b"find")
    return Protocols.FIND_TIME.decode_response(reply)


@pytest.mark.parametrize("is_zmqraft", [True, False])
@pytest.mark.parametrize(("time", "first"), [(0, 2), (10, 2), (11, 3), (20, 3), (31, 5), (50, 7), (51, 8)])
def test_skips_nothing_after_the_first_match(cluster: VirtualCluster, time: int, first: int, is_zmqraft: bool) -> None:
    reader = Reader(cluster, time, is_zmqraft=is_zmqraft)
    assert reader.read() == [*range(first, 8)]
    assert (reader.subscription.start_index, reader.subscription.start_term) == (first - 1, cluster.leader().term)
    assert reader.hint_count == is_zmqraft


def test_does_not_download_old_entries(cluster: VirtualCluster) -> None:
    reader = Reader(cluster, 31)
    reader.read()
    assert min(reader.fetched_after) == 4


def test_waits_for_a_future_time(cluster: VirtualCluster) -> None:
    reader = Reader(cluster, 100, follow=True)
    assert reader.read() == []
    write(cluster, 99)
    assert reader.read() == []
    assert reader.subscription.is_fresh
    write(cluster, 100)
    assert reader.read() == [9]
    write(cluster, 1)
    assert reader.read() == [9, 10]


@pytest.mark.parametrize("snapshots", [Snapshots.NONE, Snapshots.WITH_STATE])
def test_fails_only_if_a_compacted_entry_matches(cluster: VirtualCluster, snapshots: Snapshots) -> None:
    cluster.leader().compact(4)
    assert Reader(cluster, 31, snapshots=snapshots).read() == [5, 6, 7]
    assert Reader(cluster, 30, snapshots=snapshots, last_index="oldest").read() == [5, 6, 7]
    reader = Reader(cluster, 30, snapshots=snapshots)
    with pytest.raises(EntriesCompactedError, match=r'entries 1 to 4 .* last_index="oldest"') as raised:
        reader.read()
    assert reader.items == []
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (str(copy), copy.since) == (str(raised.value), BASE + 30)


def test_zmq_raft_leader_cannot_vouch_for_compacted_entries(cluster: VirtualCluster) -> None:
    cluster.leader().compact(4)
    with pytest.raises(EntriesCompactedError):
        Reader(cluster, 41, is_zmqraft=False).read()
    assert Reader(cluster, 41, is_zmqraft=False, last_index="oldest").read() == [7]


def test_unknown_maximum_is_never_guessed(cluster: VirtualCluster) -> None:
    leader = cluster.leader()
    leader.compact(3)
    compact_to(leader.log, 3, replace(leader.log.snapshot.context, timestamp_max=None), b"from zmq-raft")
    leader.compact(4)
    with pytest.raises(EntriesCompactedError):
        Reader(cluster, 50).read()
    assert Reader(cluster, 50, last_index="oldest").read() == [7]


@pytest.mark.parametrize("compacted_time", [99, 100])
def test_compaction_overtakes_the_search(cluster: VirtualCluster, compacted_time: int) -> None:
    reader = Reader(cluster, 100, follow=True, snapshots=Snapshots.WITH_STATE)
    assert reader.read() == []
    write(cluster, compacted_time, 1, 101)
    cluster.leader().compact(9)
    if compacted_time < 100:
        assert reader.read() == [10]
    else:
        with pytest.raises(EntriesCompactedError, match="entries 8 to 9"):
            reader.read()


def test_snapshots_are_delivered_after_the_first_entry(cluster: VirtualCluster) -> None:
    reader = Reader(cluster, 50, follow=True, snapshots=Snapshots.WITH_STATE)
    assert reader.read() == [7]
    write(cluster, 60, 70)
    cluster.leader().compact(8)
    assert reader.read() == [7, 9]
    assert [item.index for item in reader.items if not isinstance(item, EntryBatch)] == [8]


def test_hint_stops_at_the_commit_index(cluster: VirtualCluster) -> None:
    leader = cluster.leader()
    cluster.partition()
    cluster.update(leader.id, b"uncommitted", new_request_id(BASE))
    cluster.run_until(lambda: leader.log.last_index == 8)
    assert find_time(cluster, leader, 100) == (7, leader.term, True)


def test_new_leader_is_asked_once_it_knows_its_commit_index(cluster: VirtualCluster) -> None:
    cluster.crash(*cluster.ids)
    cluster.delay = 0.02  # The reader's requests arrive before the first commit.
    cluster.start()
    cluster.run_until(lambda: cluster.leaders)
    reader = Reader(cluster, 31)
    assert reader.read() == [5, 6, 7, 8]
    assert min(reader.fetched_after) == 4


def test_replicated_objects_refuse_the_search() -> None:
    cluster = VirtualCluster(1)
    cluster.peers["1"]._make_machine = Appender
    cluster.start()
    cluster.leader()
    with pytest.raises(NotSupportedError, match="zmqraft history --since"):
        Reader(cluster, 0).read()


# --- copies of a snapshot ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("zmq_raft", [False, True])
def test_install_snapshot_carries_the_maximum(zmq_raft: bool) -> None:
    cluster, (leader, follower, _) = settled(zmq_raft=zmq_raft)
    cluster.crash(follower.id)
    write(cluster, 1500, 10)
    leader.compact(leader.log.last_index)
    cluster.start(follower.id)
    cluster.run_until(lambda: follower.log.snapshot.index)
    assert follower.log.snapshot.timestamp_max == (None if zmq_raft else BASE + 1500)


def test_learner_downloads_the_maximum(cluster: VirtualCluster) -> None:
    cluster.leader().compact(4)
    new = cluster.add("4", "123")
    cluster.start(new.id)
    cluster.run_until(lambda: new.log.snapshot.index)
    assert new.log.snapshot.timestamp_max == BASE + 30


def test_repair_copies_the_maximum(cluster: VirtualCluster) -> None:
    leader = cluster.leader()
    leader.compact(4)
    *_, context, _, _ = Protocols.COPY_SNAPSHOT.decode_response(encode_snapshot_copy(leader.log.snapshot, 0, ()))
    assert parse_context(context).timestamp_max == BASE + 30
