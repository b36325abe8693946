"""The client side of RequestEntries (docs/protocol.md), in virtual time."""

from __future__ import annotations

import pytest

from support.virtual.session_driver import GRACE_S, SECRET, TIMEOUT_S, URLS, Driver, Sent, Sink, entry_frames, ready
from zmqraft.client.session.entries_request import ClusterEntriesRequest, EntriesRequest
from zmqraft.constants import READ_INDEX, REQUEST_ENTRIES
from zmqraft.errors import NotLeaderError, OutOfOrderError, RequestTimeoutError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.entries_flow import EntriesFlow, SnapshotChunk
from zmqraft.protocol.schema import Protocols

LAST, MORE, SNAPSHOT = 1, 2, 3


class Reader:
    """An entry stream whose items the test consumes explicitly."""

    def __init__(
        self, driver: Driver, previous_index: int = 0, count: int | None = None, offset: int | None = None
    ) -> None:
        self.driver = driver
        self.sink = Sink()
        self.request = EntriesRequest(SECRET, EntriesFlow(previous_index, count, offset), self.sink)
        self.taken = 0
        driver.start(self.request)

    @property
    def indexes(self) -> list[int]:
        """Return the indexes of the received entries, and the negative index of each complete snapshot."""
        indexes: list[int] = []
        for item in self.sink.items:
            if isinstance(item, EntryBatch):
                indexes += [entry.index for entry in item]
            elif item.is_last:
                indexes.append(-item.index)
        return indexes

    @property
    def chunks(self) -> list[tuple[int, int, bytes]]:
        return [(item.index, item.offset, item.data) for item in self.sink.items if isinstance(item, SnapshotChunk)]

    def take(self, count: int = 1) -> None:
        """Consume the next items."""
        for _ in range(count):
            assert self.taken < len(self.sink.items), "nothing to take"
            self.taken += 1
            self.request.consumed(self.driver.session, self.driver.now)
        self.driver.flush()

    def entries(self, message: Sent, status: int, first: int, last: int) -> None:
        frames = entry_frames(first, last)
        self.driver.reply(message, Protocols.REQUEST_ENTRIES, status, None, last, frames)

    def chunk(
        self, message: Sent, offset: int, data: bytes, *, size: int = 10, index: int = 100, term: int = 3
    ) -> None:
        self.driver.reply(message, Protocols.REQUEST_ENTRIES, SNAPSHOT, [offset, size, term], index, [data])


def arguments(message: Sent) -> tuple[int, int | None, int | None]:
    """Return the previous index, count and snapshot offset of a message."""
    assert message.type == b"<"
    frames = [REQUEST_ENTRIES, SECRET, *message.arguments]
    previous, count, offset = Protocols.REQUEST_ENTRIES.decode_request(frames)[2:]
    return previous, count, offset


def open_stream(previous: int = 0, count: int | None = None, offset: int | None = None) -> tuple[Driver, Reader, Sent]:
    """Start a stream at the leader. Return the driver, the reader and the RequestEntries message."""
    driver = ready()
    reader = Reader(driver, previous, count, offset)
    return driver, reader, driver.read_one(b"<")


class TestEntries:
    def test_empty_stream(self) -> None:
        driver, reader, message = open_stream(700)
        driver.reply(message, Protocols.REQUEST_ENTRIES, LAST, None, 7)
        assert reader.sink.result is None
        assert reader.sink.items == []

    def test_new_leader_gets_no_acknowledgements_of_the_old_stream(self) -> None:
        driver, reader, message = open_stream()
        reader.entries(message, MORE, 1, 10)
        reader.entries(message, MORE, 11, 20)
        driver.update()
        driver.not_leader(driver.read_one(b"="), "2")
        driver.find_leader("2")
        driver.committed(driver.read_one(b"="), 21)
        reader.take()
        assert driver.read() == []
        reader.take()
        reopened = driver.read_one(b"<")
        assert reopened.id != message.id
        assert arguments(reopened)[0] == 20

    def test_acknowledges_replies_when_consumed(self) -> None:
        driver, reader, message = open_stream()
        for n in range(5):
            reader.entries(message, MORE, 10 * n + 1, 10 * n + 10)
        assert driver.read() == []
        reader.take(2)
        first, second = driver.read()
        assert (first.id, arguments(first)) == (message.id, (10, None, None))
        assert (second.id, arguments(second)) == (message.id, (20, None, None))
        reader.entries(message, LAST, 51, 51)
        assert reader.indexes == list(range(1, 52))
        assert reader.sink.result is None
        assert arguments(driver.read_one(b"<")) == (51, 0, None)  # The peer would wait for three acknowledgements.
        reader.take(4)
        assert driver.read() == []

    def test_count_decreases_with_each_acknowledgement(self) -> None:
        driver, reader, message = open_stream(0, 25)
        assert arguments(message) == (0, 25, None)
        reader.entries(message, MORE, 1, 10)
        reader.entries(message, MORE, 11, 20)
        reader.take(2)
        assert [arguments(m) for m in driver.read()] == [(10, 15, None), (20, 5, None)]
        reader.entries(message, LAST, 21, 25)
        assert reader.sink.result is None

    def test_truncates_excess_entries_and_stops_peer(self) -> None:
        driver, reader, message = open_stream(0, 5)
        reader.entries(message, MORE, 1, 10)
        assert reader.indexes == [1, 2, 3, 4, 5]
        assert reader.sink.result is None
        stop = driver.read_one(b"<")
        assert (stop.id, arguments(stop)) == (message.id, (5, 0, None))

    def test_cancel_stops_peer(self) -> None:
        driver, reader, message = open_stream()
        reader.entries(message, MORE, 1, 10)
        assert driver.session.cancel(reader.request)
        stop = driver.read_one(b"<")
        assert (stop.id, arguments(stop)) == (message.id, (10, 0, None))
        reader.take()
        reader.entries(message, MORE, 11, 20)
        assert driver.read() == []
        assert reader.indexes == list(range(1, 11))
        assert reader.sink.pending
        assert driver.session.counters.unknown_replies == 1

    def test_deadline_covers_whole_stream(self) -> None:
        driver = ready()
        reader = Reader(driver)
        driver.session.cancel(reader.request)
        reader.request.deadline = driver.now + 1
        driver.start(reader.request)
        driver.advance(1)
        assert isinstance(reader.sink.result, RequestTimeoutError)


class TestOrder:
    def test_gap_raises(self) -> None:
        driver, reader, message = open_stream()
        reader.entries(message, MORE, 1, 5)
        reader.entries(message, MORE, 7, 9)
        assert isinstance(reader.sink.result, OutOfOrderError)
        assert reader.indexes == [1, 2, 3, 4, 5]
        assert arguments(driver.read_one(b"<")) == (5, 0, None)

    def test_trims_overlapping_entries(self) -> None:
        _, reader, message = open_stream()
        reader.entries(message, MORE, 1, 5)
        reader.entries(message, MORE, 4, 8)
        reader.entries(message, LAST, 2, 9)
        assert reader.indexes == [1, 2, 3, 4, 5, 6, 7, 8, 9]
        assert reader.sink.result is None

    @pytest.mark.parametrize("taken", [True, False])
    def test_duplicate_reply_restarts_stream(self, taken: bool) -> None:
        """Acknowledging the duplicate would make the peer resend everything, in an endless loop."""
        driver, reader, message = open_stream()
        reader.entries(message, MORE, 1, 5)
        if taken:
            reader.take()
            driver.read()
        reader.entries(message, MORE, 1, 5)
        stop = driver.read_one(b"<")
        assert (stop.id, arguments(stop)) == (message.id, (5, 0, None))
        if taken:
            driver.session.receive([message.id, b""], driver.now + TIMEOUT_S / 2)
            driver.advance(TIMEOUT_S)
        else:
            reader.take()
        again = driver.read_one(b"<")
        assert again.id != message.id
        assert arguments(again) == (5, None, None)
        assert reader.indexes == [1, 2, 3, 4, 5]

    @pytest.mark.parametrize(
        ("status", "value", "last_index", "frames"),
        [
            (MORE, None, 5, []),
            (LAST, None, None, []),
            (LAST, None, 2, entry_frames(1, 3)),
            (LAST, None, 1, [b"short"]),
            (LAST, None, 1, [entry_frames(1, 1)[0][:12] + b"\x07" + entry_frames(1, 1)[0][13:]]),
            (5, None, 1, entry_frames(1, 1)),
            (0, 5, None, []),
            (SNAPSHOT, None, 100, [b"data"]),
            (SNAPSHOT, [0, 10], 100, [b"data"]),
            (SNAPSHOT, [0, 10, "3"], 100, [b"data"]),
            (SNAPSHOT, [-1, 10, 3], 100, [b"data"]),
            (SNAPSHOT, [True, 10, 3], 100, [b"data"]),
            (SNAPSHOT, [0, 10, 3], 100, []),
            (SNAPSHOT, [0, 10, 3], 100, [b"a", b"b"]),
            (SNAPSHOT, [0, 10, 3], 100, [b""]),
            (SNAPSHOT, [8, 10, 3], 100, [b"data"]),
            (SNAPSHOT, [0, 10, 3], None, []),
        ],
        ids=repr,
    )
    def test_drops_and_counts_malformed_replies(
        self, status: int, value: object, last_index: int | None, frames: list[bytes]
    ) -> None:
        driver, reader, message = open_stream()
        values = [status, value, last_index, frames] if last_index is not None else [status, value]
        driver.reply(message, Protocols.REQUEST_ENTRIES, *values)
        assert driver.session.counters.malformed_replies == 1
        assert reader.sink.items == []
        assert reader.sink.pending
        reader.entries(message, LAST, 1, 2)
        assert reader.indexes == [1, 2]
        assert reader.sink.result is None


class TestSnapshot:
    def test_ignores_what_a_later_version_appends_to_the_id(self) -> None:
        driver, reader, message = open_stream()
        for offset, snapshot_id in enumerate(["first", "first", "second"]):
            value = [offset, 10, 3, snapshot_id, {"further": offset}]
            driver.reply(message, Protocols.REQUEST_ENTRIES, SNAPSHOT, value, 100, [b"x"])
        assert reader.chunks == [(100, 0, b"x"), (100, 1, b"x")]

    def test_chunks_then_entries(self) -> None:
        driver, reader, message = open_stream(50, 7)
        reader.chunk(message, 0, b"0123")
        reader.chunk(message, 4, b"4567")
        reader.take(2)
        assert [arguments(m) for m in driver.read()] == [(50, 7, 4), (50, 7, 8)]
        reader.chunk(message, 8, b"89")
        reader.take()
        assert arguments(driver.read_one(b"<")) == (100, 7, None)
        reader.entries(message, LAST, 101, 107)
        assert reader.chunks == [(100, 0, b"0123"), (100, 4, b"4567"), (100, 8, b"89")]
        assert reader.indexes == [-100, *range(101, 108)]
        assert reader.sink.result is None

    def test_empty_snapshot(self) -> None:
        driver, reader, message = open_stream()
        reader.chunk(message, 0, b"", size=0)
        reader.take()
        assert arguments(driver.read_one(b"<")) == (100, None, None)

    def test_offset_beyond_end(self) -> None:
        driver, reader, message = open_stream(0, None, 99)
        reader.chunk(message, 10, b"")
        reader.take()
        assert arguments(driver.read_one(b"<")) == (100, None, None)

    def test_ignores_offset_without_snapshot(self) -> None:
        driver, reader, message = open_stream(0, None, 6)
        reader.entries(message, MORE, 1, 3)
        reader.take()
        assert arguments(driver.read_one(b"<")) == (3, None, None)

    @pytest.mark.parametrize("offset", [2, 5, 8])
    def test_wrong_chunk_offset_raises(self, offset: int) -> None:
        _, reader, message = open_stream()
        if offset > 2:
            reader.chunk(message, 0, b"0123")
        reader.chunk(message, offset, b"x")
        assert isinstance(reader.sink.result, OutOfOrderError)

    def test_entries_before_last_chunk_raise(self) -> None:
        _, reader, message = open_stream()
        reader.chunk(message, 0, b"0123")
        reader.entries(message, LAST, 1, 3)
        assert isinstance(reader.sink.result, OutOfOrderError)

    def test_snapshot_before_position_raises(self) -> None:
        _, reader, message = open_stream(100)
        reader.chunk(message, 0, b"0123")
        assert isinstance(reader.sink.result, OutOfOrderError)

    def test_duplicate_chunk_restarts_stream(self) -> None:
        driver, reader, message = open_stream()
        reader.chunk(message, 0, b"0123")
        reader.chunk(message, 0, b"0123")
        assert arguments(driver.read_one(b"<")) == (0, 0, None)
        reader.take()
        assert arguments(driver.read_one(b"<")) == (0, None, 4)
        assert len(reader.chunks) == 1

    def test_replaced_snapshot_restarts_download(self) -> None:
        """If the peer has installed a newer snapshot between two chunks, the client requests it from the beginning."""
        driver, reader, message = open_stream()
        reader.chunk(message, 0, b"0123")
        reader.take()
        driver.read()
        reader.chunk(message, 4, b"4567", index=200)
        stop, again = driver.read()
        assert (stop.id, arguments(stop)) == (message.id, (0, 0, None))
        assert again.id != message.id
        assert arguments(again) == (0, None, None)
        reader.chunk(again, 0, b"AAAAABBBBB", index=200)
        assert reader.chunks == [(100, 0, b"0123"), (200, 0, b"AAAAABBBBB")]

    def test_accepts_new_snapshot_from_offset_zero(self) -> None:
        _, reader, message = open_stream()
        reader.chunk(message, 0, b"0123")
        reader.chunk(message, 0, b"AAAA", index=200)
        reader.chunk(message, 4, b"BBBBBB", index=200)
        assert reader.indexes == [-200]

    def test_restarts_download_at_other_peer(self) -> None:
        """Snapshots with the same index, term and size may differ between peers (tests/faults.md, row W5)."""
        driver, reader, message = open_stream(3)
        reader.chunk(message, 0, b"AAAA")
        reader.take()
        driver.read()
        driver.reply(message, Protocols.REQUEST_ENTRIES, 0, "2")
        driver.find_leader("2")
        again = driver.read_one(b"<")
        assert arguments(again) == (3, None, None)
        reader.chunk(again, 0, b"BBBBBBBBBB")
        assert reader.chunks == [(100, 0, b"AAAA"), (100, 0, b"BBBBBBBBBB")]

    def test_resumes_download_at_same_peer(self) -> None:
        driver, reader, message = open_stream(3, 7)
        reader.chunk(message, 0, b"AAAA")
        reader.take()
        driver.lose_leader()
        driver.cluster_info(driver.read_one(b"^"), "1")
        driver.find_leader("1")
        assert arguments(driver.read_one(b"<")) == (3, 7, 4)


class TestFailover:
    def test_single_peer_client_raises_not_leader(self) -> None:
        driver = Driver.for_peer()
        reader = Reader(driver)
        driver.reply(driver.read_one(b"<"), Protocols.REQUEST_ENTRIES, 0, "3")
        assert isinstance(reader.sink.result, NotLeaderError)
        assert reader.sink.result.leader_id == "3"
        assert driver.read() == []

    def test_no_timeout_while_items_are_buffered(self) -> None:
        driver, reader, message = open_stream()
        reader.entries(message, MORE, 1, 10)
        driver.advance(60)
        assert driver.read() == []
        assert driver.session.next_time() is None

    def test_restarts_only_after_buffer_drains(self) -> None:
        driver, reader, message = open_stream()
        for n in range(3):
            reader.entries(message, MORE, 10 * n + 1, 10 * n + 10)
        driver.reply(message, Protocols.REQUEST_ENTRIES, 0, "3")
        driver.find_leader("3")
        assert driver.read() == []
        reader.take(2)
        assert driver.read() == []
        reader.take()
        again = driver.read_one(b"<")
        assert (again.url, arguments(again)) == (URLS["3"], (30, None, None))

    def test_retries_when_new_leader_lags(self) -> None:
        """The old leader announced more entries. They are committed, so the new leader will eventually apply them."""
        driver, reader, message = open_stream()
        reader.entries(message, MORE, 1, 10)
        reader.take()
        driver.read()
        driver.reply(message, Protocols.REQUEST_ENTRIES, 0, "3")
        driver.find_leader("3")
        driver.reply(driver.read_one(b"<"), Protocols.REQUEST_ENTRIES, LAST, None, 9)
        assert reader.sink.pending
        driver.advance(TIMEOUT_S + GRACE_S)
        while not (messages := driver.read()) or messages[-1].type != b"<":
            for message in messages:
                driver.cluster_info(message, "3", is_leader=message.url == URLS["3"])
        reader.entries(messages[-1], LAST, 11, 12)
        assert reader.indexes == list(range(1, 13))
        assert reader.sink.result is None


class TestIdleStreams:
    def test_restarts_expired_stream(self) -> None:
        """Peers drop a stream after 5 idle seconds, and a late acknowledgement would then start a new one."""
        driver, reader, message = open_stream()
        for n in range(5):
            reader.entries(message, MORE, 10 * n + 1, 10 * n + 10)
        driver.advance(4.5)
        reader.take()
        assert arguments(driver.read_one(b"<")) == (50, 0, None)
        reader.take(3)
        assert driver.read() == []
        reader.take()
        again = driver.read_one(b"<")
        assert again.id != message.id
        assert arguments(again) == (50, None, None)

    def test_stops_peer_that_ignores_flow_control(self) -> None:
        driver, reader, message = open_stream()
        frame = entry_frames(1, 1)[0] + bytes(1024 * 1024)
        index = 0
        while not driver.unread:
            index += 1
            assert index < 100
            driver.reply(message, Protocols.REQUEST_ENTRIES, MORE, None, index, [frame])
        assert arguments(driver.read_one(b"<")) == (index, 0, None)
        driver.reply(message, Protocols.REQUEST_ENTRIES, MORE, None, index + 1, [frame])
        assert len(reader.sink.items) == index
        reader.take(index)
        assert arguments(driver.read_one(b"<")) == (index, None, None)


@pytest.mark.parametrize("cluster_id", ["id", None], ids=["zmqraft", "zmq-raft"])
@pytest.mark.parametrize("previous_index", [0, 2], ids=["new", "repeated"])
def test_cluster_stream_continues_to_read_index(cluster_id: str | None, previous_index: int) -> None:
    driver = Driver.following()
    request = ClusterEntriesRequest(SECRET, EntriesFlow(previous_index), Sink())
    driver.start(request)
    driver.cluster_info(driver.read_one(b"^"), "1", is_leader=True, cluster_id=cluster_id)
    if cluster_id:
        driver.reply(driver.read_one(READ_INDEX), Protocols.READ_INDEX, 3, None)
    driver.reply(driver.read_one(b"<"), Protocols.REQUEST_ENTRIES, LAST, None, 2, entry_frames(1, 2))
    assert request.live == bool(cluster_id)
