"""The server side of RequestEntries (docs/protocol.md): flow control and snapshot chunks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from unittest.mock import Mock

import pytest

from support.virtual.virtual_cluster import SECRET, WALL_START, settings_of, started
from zmqraft.constants import REQUEST_ENTRIES
from zmqraft.errors import CorruptionError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, new_request_id
from zmqraft.protocol.entries_flow import EntriesFlow, encode_position
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.server.engine.clients import entry_streams
from zmqraft.server.engine.clients.backpressure import CLIENT_SIZE_MAX, TOTAL_SIZE_MAX, UnreadReplies
from zmqraft.server.engine.clients.entry_streams import ITERATION_SIZE_MAX, STREAMS_PER_CONNECTION_MAX, EntryStreams
from zmqraft.server.transport.read_scheduler import ReadScheduler
from zmqraft.storage import MemoryLog, MemorySnapshot

ROUTE = (b"client", b"\1")
LAST, MORE, SNAPSHOT, PROBE = 1, 2, 3, 4


def entries(first: int, sizes: list[int]) -> EntryBatch:
    return EntryBatch.from_entries(
        [
            LogEntry(first + position, 3, EntryType.STATE, new_request_id(WALL_START), bytes(size))
            for position, size in enumerate(sizes)
        ]
    )


class Server:
    """Streams from a log in memory. Replies are (status, last index, number of entries or (offset, chunk))."""

    def __init__(self, sizes: list[int], snapshot: MemorySnapshot | None = None, **settings: object) -> None:
        self.log = MemoryLog(snapshot=snapshot)
        self.log.append(entries(self.log.first_index, sizes))
        self.unread = UnreadReplies()
        self.dropped: Counter[str] = Counter()
        self.is_alone = False
        self.streams = EntryStreams(
            self.log, settings_of("1", "1", **settings), self.unread, self.dropped, lambda: self.is_alone, b"run"
        )
        self.now = 0.0

    def request(
        self, previous: int, count: int | None = None, offset: int | None = None, route: tuple[bytes, bytes] = ROUTE
    ) -> list[tuple[object, ...]]:
        return [self.decode(reply) for reply in self.raw(previous, count, offset, route)]

    def raw(
        self, previous: int, count: int | None, offset: int | None, route: tuple[bytes, bytes]
    ) -> Iterator[list[bytes]]:
        for frames, batch in self.streams.request(route, previous, count, offset, self.log.last_index, self.now):
            yield frames if batch is None else [*frames, *batch.frames()]

    def decode(self, reply: list[bytes]) -> tuple[object, ...]:
        assert tuple(reply[:2]) == ROUTE
        status, json, last_index, rest = Protocols.REQUEST_ENTRIES.decode_response(reply[2:])
        if status == SNAPSHOT:
            return status, last_index, *json, b"".join(rest)
        return status, last_index, len(rest)


def test_small_range_fits_one_reply() -> None:
    server = Server([10] * 7)
    assert server.request(0) == [(LAST, 7, 7)]
    assert len(server.streams) == 0


def test_damage_stops_leader_unless_alone(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    server = Server([10] * 7)
    monkeypatch.setattr(server.log, "read", Mock(side_effect=CorruptionError("bad entry")))
    with pytest.raises(CorruptionError):
        server.request(0)
    server.is_alone = True
    assert server.request(0) == server.request(0) == []
    assert len(server.streams) == 0
    assert caplog.text.count("run zmqraft snapshot") == 1


def test_count_limits_entries() -> None:
    server = Server([10] * 7)
    assert server.request(3, 2) == [(LAST, 5, 2)]
    assert server.request(3, 99) == [(LAST, 7, 4)]


@pytest.mark.parametrize("previous", [7, 8, 700])
def test_empty_range_returns_end_index(previous: int) -> None:
    assert Server([10] * 7).request(previous) == [(LAST, 7, 0)]


def test_reply_has_at_most_4096_entries() -> None:
    server = Server([1] * 5000, peer_msg_data_size=10_000_000, request_entries_entry_size_limit_pipeline=10_000_000)
    assert server.request(0) == [(MORE, 4096, 4096), (LAST, 5000, 904)]


def test_window_is_five_replies() -> None:
    server = Server([20_000] * 30)
    assert server.request(0) == [(MORE, index, 3) for index in (3, 6, 9, 12, 15)]
    assert server.request(3) == [(MORE, 18, 3)]
    assert server.request(6) == [(MORE, 21, 3)]
    for previous, last in ((9, 24), (12, 27)):
        assert server.request(previous) == [(MORE, last, 3)]
    assert server.request(15) == [(LAST, 30, 3)]
    # The remaining acknowledgments get no reply, and the last one ends the stream.
    for previous in (18, 21, 24, 27):
        assert len(server.streams) == 1
        assert server.request(previous) == []
    assert len(server.streams) == 0


def test_count_zero_cancels_stream() -> None:
    server = Server([20_000] * 30)
    server.request(0)
    assert server.request(3, 0) == []
    assert len(server.streams) == 0


def test_unexpected_acknowledgement_restarts_stream() -> None:
    server = Server([20_000] * 30)
    first = server.request(0)
    assert server.request(0) == first
    assert server.request(6)[0] == (MORE, 9, 3)
    assert len(server.streams) == 1


def test_streams_are_keyed_by_route() -> None:
    server = Server([20_000] * 30)
    server.request(0)
    assert len(list(server.raw(3, None, None, (b"another", b"\1")))) == 5
    assert len(server.streams) == 2


def test_stream_excludes_entries_committed_later() -> None:
    server = Server([30_000] * 12)
    assert len(server.request(0)) == 5
    server.log.append(entries(13, [10] * 5))
    assert server.request(2) == [(LAST, 12, 2)]


def test_oversized_entry_disables_pipelining() -> None:
    server = Server([100_000] * 4)
    assert server.request(0) == [(MORE, 1, 1)]
    assert server.request(1) == [(MORE, 2, 1)]


def test_idle_stream_expires() -> None:
    server = Server([20_000] * 30)
    server.request(0)
    server.now = 4.0
    server.request(3)
    server.streams.expire(8.9)
    assert len(server.streams) == 1
    assert server.streams.next_deadline() == 9.0
    server.streams.expire(9.0)
    assert len(server.streams) == 0


def test_ignores_streams_over_limit() -> None:
    server = Server([20_000] * 30, request_entries_high_watermak=3)
    for number in range(3):
        assert len(list(server.raw(0, None, None, (b"%d" % number, b"\1")))) == 5
    assert server.request(0) == []
    assert server.dropped == {"too many streams": 1}
    server.streams.expire(10.0)
    assert len(server.request(0)) == 5


def test_leadership_loss_redirects_streams() -> None:
    server = Server([20_000] * 30)
    server.request(0)
    (reply,) = server.streams.reject_all("2")
    assert tuple(reply[:2]) == ROUTE
    assert Protocols.REQUEST_ENTRIES.decode_response(reply[2:])[:2] == (0, "2")
    assert len(server.streams) == 0


@pytest.mark.parametrize(
    ("unread", "has_capacity"),
    [
        ({b"client": CLIENT_SIZE_MAX}, False),
        ({b"client": CLIENT_SIZE_MAX - 1}, True),
        ({b"another": CLIENT_SIZE_MAX}, True),
        ({b"another": TOTAL_SIZE_MAX}, False),
    ],
)
def test_unread_replies_pause_stream(
    unread: dict[bytes, int], has_capacity: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even a stream of a single reply waits, although it needs no acknowledgment."""
    monkeypatch.setattr(entry_streams, "ITERATION_SIZE_MAX", 2 * TOTAL_SIZE_MAX)
    server = Server([10] * 7)
    for identity, size in unread.items():
        server.unread.add_pending(identity, size)
    assert server.request(0) == ([(LAST, 7, 7)] if has_capacity else [])
    if has_capacity:
        return
    assert server.streams.next_deadline() == 0.01
    assert list(server.streams.resume(0.01)) == []
    server.unread.clear_pending()
    assert list(server.streams.resume(0.01)) == []
    ((_, batch),) = server.streams.resume(0.02)
    assert batch is not None
    assert len(batch) == 7
    assert len(server.streams) == 0


def test_paused_stream_does_not_switch_to_later_snapshot() -> None:
    """Only requests are authorized, so a client with a revoked key could otherwise wait for new data."""
    server = Server([10] * 7)
    server.unread.add_pending(ROUTE[0], CLIENT_SIZE_MAX)
    assert server.request(0) == []
    server.streams._log = MemoryLog(snapshot=MemorySnapshot(20, 3, b"later"))
    server.unread.clear_pending()
    assert list(server.streams.resume(1.0)) == []
    assert server.request(0) == [(SNAPSHOT, 20, 0, 5, 3, b"later")]


@pytest.mark.parametrize(("pause", "last_index"), [(0.1, 400), (5.0, 81)])
def test_window_grows_with_the_writes(pause: float, last_index: int) -> None:
    """A reader gets 6 MB in one round trip, if that much was written during the previous one."""
    server = Server([1])
    server.request(0)
    server.log.append(entries(2, [16_000] * 399))
    *_, (frames, _) = server.streams.request(ROUTE, 0, None, None, 400, pause, use_packing=True)
    assert server.decode(frames)[1] == last_index


def test_spreads_replies_over_iterations() -> None:
    """Reading 48 MiB at once would delay the leader's heartbeats."""
    size = 1024 * 1024
    server = Server([size])
    routes = [(b"%d" % number, b"\1") for number in range(12)]
    counts = [sum(len(list(server.raw(0, None, None, route))) for route in routes)]
    while len(server.streams):
        assert server.streams.next_deadline() == server.now
        assert list(server.streams.resume(server.now)) == []
        server.unread.clear_pending()
        counts.append(len(list(server.streams.resume(server.now))))
    assert counts == [ITERATION_SIZE_MAX // size] * 6


def test_deferred_replies_count_toward_the_read_budget() -> None:
    """Otherwise, a reader that keeps some streams paused gets all further replies for free."""
    server = Server([1024 * 1024])
    replies: list[object] = []
    engine = Mock(written_at={}, unread=server.unread)
    engine.clients.streams = server.streams

    def handle(frames: Sequence[bytes], _now: float, _caller: Caller) -> None:
        replies.extend(frames[1] for _ in server.raw(0, None, None, (frames[0], frames[1])))

    queue = ReadScheduler(engine, lambda key: Caller(key, key, KeyRole.READER), handle, lambda: server.now)
    for number in range(1000):
        queue.add("reader", [b"%d" % (number % 64), b"%d" % number, REQUEST_ENTRIES])
    for step in range(500):
        server.now = engine.written_at["writer"] = step / 1000
        queue.serve()
        replies.extend(frames[1] for frames, _ in server.streams.resume(server.now))
        server.unread.clear_pending()
    # The first burst is admitted before its size is known.
    assert 0 < len(replies) < 200


def test_active_streams_do_not_starve_paused_ones() -> None:
    """Otherwise, two fast clients could read the whole log before any other gets an entry."""
    size = 1024 * 1024
    server = Server([size] * 10)
    routes = [(b"%d" % number, b"\1") for number in range(6)]
    read = dict.fromkeys(routes, 0)
    ready = list(routes)
    for _ in range(9):
        replies = [reply for route in ready for reply in server.streams.request(route, read[route], None, None, 10, 0)]
        replies += server.streams.resume(0)
        server.unread.clear_pending()
        ready = [(frames[0], frames[1]) for frames, _ in replies]
        assert len(ready) == ITERATION_SIZE_MAX // size
        for route in ready:
            read[route] += 1
    assert set(read.values()) == {3}


class TestSnapshot:
    """A stream that starts below the first index begins with the snapshot."""

    CHUNKS = (b"a" * 100, b"b" * 100, b"c" * 100, b"d" * 50)

    def server(self) -> Server:
        snapshot = MemorySnapshot(20, 3, b"".join(self.CHUNKS))
        return Server([10] * 2, snapshot, peer_msg_data_size=100)

    def chunk(self, number: int) -> tuple[object, ...]:
        return SNAPSHOT, 20, 100 * number, 350, 3, self.CHUNKS[number]

    def test_window_is_two_chunks(self) -> None:
        server = self.server()
        assert server.request(5) == [self.chunk(0), self.chunk(1)]
        assert server.request(5, None, 100) == [self.chunk(2)]
        assert server.request(5, None, 200) == [self.chunk(3)]
        assert server.request(5, None, 300) == []
        assert server.request(20) == [(LAST, 22, 2)]
        assert len(server.streams) == 0

    def test_count_excludes_chunks(self) -> None:
        server = self.server()
        assert server.request(5, 1) == [self.chunk(0), self.chunk(1)]
        server.request(5, 1, 100)
        server.request(5, 1, 200)
        server.request(5, 1, 300)
        assert server.request(20, 1) == [(LAST, 21, 1)]

    def test_resumes_at_offset(self) -> None:
        assert self.server().request(5, None, 100) == [self.chunk(1), self.chunk(2)]

    def test_offset_past_end_yields_empty_chunk(self) -> None:
        server = self.server()
        assert server.request(5, None, 999) == [(SNAPSHOT, 20, 350, 350, 3, b"")]
        assert server.request(20) == [(LAST, 22, 2)]

    def test_empty_snapshot_yields_empty_chunk(self) -> None:
        server = Server([10] * 2, MemorySnapshot(20, 3, b""))
        assert server.request(0) == [(SNAPSHOT, 20, 0, 0, 3, b"")]
        assert server.request(20) == [(LAST, 22, 2)]

    def test_request_at_snapshot_index_skips_snapshot(self) -> None:
        assert self.server().request(20) == [(LAST, 22, 2)]


def test_limits_streams_per_connection() -> None:
    """A client that starts many streams and never reads must not fill the server's memory."""
    server = Server([2_000] * 30, peer_msg_data_size=6_500)
    routes = [(b"greedy", number.to_bytes(2, "big")) for number in range(1000)]
    replies = [list(server.raw(0, None, None, route)) for route in routes]
    ignored = len(routes) - STREAMS_PER_CONNECTION_MAX
    assert [len(each) for each in replies] == [5] * STREAMS_PER_CONNECTION_MAX + [0] * ignored
    assert len(server.request(0)) == 5

    # A stream frees its slot however it ends: canceled, completed, expired or redirected.
    for end in ("stop", "read", "expire", "refuse"):
        if end == "stop":
            assert list(server.raw(0, 0, None, routes[0])) == []
        elif end == "read":
            for previous in range(3, 30, 3):
                list(server.raw(previous, None, None, routes[1]))
        elif end == "expire":
            server.now += 5.0
            server.streams.expire(server.now)
        else:
            list(server.streams.reject_all(None))
        server.unread.clear_pending()
        assert len(list(server.raw(0, None, None, routes[100]))) == 5
        list(server.raw(0, 0, None, routes[100]))
    # Stopping an unknown stream changes nothing.
    list(server.raw(0, 0, None, routes[500]))
    replies = [list(server.raw(0, None, None, route)) for route in routes]
    assert sum(len(each) > 0 for each in replies) == STREAMS_PER_CONNECTION_MAX


@pytest.mark.parametrize(("is_zmqraft", "replies_min"), [(False, 30), (True, 8)])
def test_streams_whole_log(is_zmqraft: bool, replies_min: int) -> None:
    cluster, (leader,) = started(1)
    ids = [cluster.update(leader.id, bytes(size)) for size in (1000, 50_000, 1) * 40]
    cluster.run_until(lambda: cluster.committed(ids[-1]))
    flow = EntriesFlow(0)
    cluster.request(leader.id, b"\5", encode_position(SECRET, flow.position, is_zmqraft=is_zmqraft))
    received, count, finished = [], 0, False
    while not finished:
        cluster.run(0.001)
        status, value, last_index, rest = Protocols.REQUEST_ENTRIES.decode_response(
            cluster.client_replies[b"\5"][count]
        )
        if is_zmqraft and count == 0:
            assert status == PROBE
            reply = flow.receive_probe(value, last_index)
        else:
            assert (value is True) == is_zmqraft
            reply = flow.receive_entries(status, value, last_index, rest)
            assert isinstance(reply.item, EntryBatch)
            received += reply.item
        count, finished = count + 1, reply.finished
        if reply.acknowledgement is not None:
            cluster.request(leader.id, b"\5", encode_position(SECRET, reply.acknowledgement, is_zmqraft=is_zmqraft))
    assert received == leader.entries()
    assert count >= replies_min
    assert len(cluster.client_replies[b"\5"]) == count


@pytest.mark.parametrize("when", ["at once", "after a transfer", "after a pause"])
def test_unencodable_reply_fails_only_its_request(
    when: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    cluster, (leader, *_) = started()
    cluster.commit(b"before")
    clients = leader.running.clients
    failing = Mock(side_effect=lambda *_, **__: Protocols.REQUEST_ENTRIES.encode_response(2**53, None))
    monkeypatch.setattr(clients.streams, "_next_entries" if when == "after a pause" else "request", failing)
    if when == "after a transfer":
        clients.hold()
    elif when == "after a pause":
        clients.streams._resume_at = cluster.now
    for number in range(3):
        cluster.request(leader.id, b"%d" % number, encode_position(SECRET, (0, None, None), is_zmqraft=False))
    cluster.run(0.1)
    clients.release(cluster.now)
    assert leader.running.dropped["unencodable reply"] == 3
    assert caplog.text.count("reply cannot be encoded") == 2
    assert len(clients.streams) == 0
    cluster.commit(b"after")
    assert cluster.leader() is leader
