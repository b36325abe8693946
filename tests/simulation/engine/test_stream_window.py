"""The windows of entry streams whose replies share a router with a deep buffer."""

from __future__ import annotations

import heapq
import itertools
from collections import Counter
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from support.virtual.virtual_cluster import WALL_START, settings_of
from zmqraft.constants import ENTRIES_PROBE, ENTRIES_SNAPSHOT
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, new_request_id
from zmqraft.protocol.entries_flow import EntriesFlow, Position
from zmqraft.server.engine.clients.backpressure import UnreadReplies
from zmqraft.server.engine.clients.entry_streams import EntryStreams, Reply
from zmqraft.storage import MemoryLog

KIB = 1024
MIB = 1024 * KIB
ROUND_TRIP = 0.07


def endless_snapshot() -> Mock:
    snapshot = Mock(index=9, term=1, size=1 << 40, read=lambda _, size: bytes(size))
    return Mock(snapshot=snapshot, last_index=9)


def backlog(count: int, size: int) -> MemoryLog:
    log = MemoryLog()
    for index in range(1, count + 1):
        entry = LogEntry(index, 1, EntryType.STATE, new_request_id(WALL_START), bytes(size))
        log.append(EntryBatch.from_entries([entry]))
    return log


class Link:
    """A leader's streams, its router, and readers that acknowledge at once."""

    def __init__(self, megabits: float, log: MemoryLog | None = None, round_trip: float = ROUND_TRIP) -> None:
        self.log = endless_snapshot() if log is None else log
        self.rate = megabits * 1e6 / 8
        self.round_trip = round_trip
        self.unread = UnreadReplies()
        self.streams = EntryStreams(self.log, settings_of("1", "1"), self.unread, Counter(), bool, b"run")
        self.is_zmqraft = True
        self.loses_acknowledgement = itertools.cycle([False])
        self.stalled: set[bytes] = set()
        self.now = 0.0
        #: The size of each reply of the last `run`, and how long a write would wait behind it.
        self.sizes: list[int] = []
        self.delays: list[float] = []
        self._busy_until = 0.0
        self._flows: dict[bytes, EntriesFlow] = {}
        self._requests: list[tuple[float, bytes, Position]] = []

    def add_reader(self) -> bytes:
        reader = b"%d" % len(self._flows)
        self._flows[reader] = EntriesFlow(0)
        heapq.heappush(self._requests, (self.now, reader, self._flows[reader].position))
        return reader

    def queue_other_traffic(self, seconds: float) -> None:
        self._busy_until = max(self._busy_until, self.now + seconds)

    def run(self, round_trips: int) -> None:
        self.sizes.clear()
        self.delays.clear()
        end = self.now + round_trips * self.round_trip
        while self._requests and self._requests[0][0] < end:
            self.now, reader, position = heapq.heappop(self._requests)
            route = (reader, b"id")
            last_index = self.log.last_index
            self._send(self.streams.request(route, *position, last_index, self.now, use_packing=self.is_zmqraft))
            self._send(self.streams.resume(self.now))
        self.now = end

    def delay_acknowledgements(self, until: float) -> None:
        self._requests = sorted((max(at, until + at / 1000), *rest) for at, *rest in self._requests)

    def _send(self, replies: Iterator[Reply]) -> None:
        for (reader, _, *frames), _ in replies:
            size = sum(map(len, frames))
            self._busy_until = max(self._busy_until, self.now) + size / self.rate
            self.sizes.append(size)
            self.delays.append(self._busy_until - self.now)
            if reader in self.stalled:
                if self.unread.add_sent(reader, size):
                    self.unread.track(reader, Mock(done=False))
            elif (position := self._receive(reader, frames)) and not next(self.loses_acknowledgement):
                heapq.heappush(self._requests, (self._busy_until + self.round_trip, reader, position))
        self.unread.clear_pending()

    def _receive(self, reader: bytes, frames: list[bytes]) -> Position | None:
        flow = self._flows[reader]
        status, value, index, rest = Protocols.REQUEST_ENTRIES.decode_response(frames)
        if status == ENTRIES_PROBE:
            received = flow.receive_probe(value, index)
        elif status == ENTRIES_SNAPSHOT:
            received = flow.receive_chunk(value, index, rest)
        else:
            received = flow.receive_entries(status, value, index, rest)
        assert not received.restart
        assert not received.repeated
        return received.acknowledgement


@pytest.mark.parametrize("megabits", [20, 100, 400])
def test_reader_fills_link_and_delays_writes_by_about_one_round_trip(megabits: int) -> None:
    link = Link(megabits)
    link.add_reader()
    link.run(10)
    link.run(20)
    assert sum(link.sizes) > 0.95 * link.rate * 20 * ROUND_TRIP
    assert max(link.delays) < 1.5 * ROUND_TRIP


def test_transfer_of_large_entries_does_not_count_as_distance() -> None:
    link = Link(100, backlog(8, MIB), round_trip=0.02)
    link.add_reader()
    link.run(50)
    assert max(link.delays) < 1.1 * MIB / link.rate


@pytest.mark.parametrize("pause", [0.04, 0.07, 0.1, 0.3])
def test_pause_at_the_start_does_not_count_as_distance(pause: float) -> None:
    """The starting window queues 0.1 s on this link. Twice that would reach the election timeout."""
    link = Link(100, backlog(32, 250 * KIB), round_trip=0.02)
    link.add_reader()
    link.run(1)
    link.delay_acknowledgements(pause)
    link.run(50)
    assert max(link.delays) < 0.15


def test_later_readers_do_not_mistake_the_queue_for_distance() -> None:
    link = Link(100)
    for _ in range(4):
        link.add_reader()
        link.run(60)
    assert max(link.delays) < 3 * ROUND_TRIP


@pytest.mark.parametrize(
    ("megabits", "is_zmqraft", "window_size", "chunk_size"),
    [(2, True, 128 * KIB, 64 * KIB), (10_000, False, 128 * KIB, 64 * KIB), (10_000, True, 8 * MIB, 512 * KIB)],
)
def test_limits(megabits: int, is_zmqraft: bool, window_size: int, chunk_size: int) -> None:
    link = Link(megabits)
    link.is_zmqraft = is_zmqraft
    reader = link.add_reader()
    link.run(15)
    link.stalled.add(reader)
    link.run(15)
    assert sum(link.sizes) == pytest.approx(window_size, rel=0.01)
    assert max(link.sizes) == pytest.approx(chunk_size, rel=0.01)


@pytest.mark.parametrize(
    ("megabits", "chunk_size"),
    [(10, 64 * KIB), (100, 64 * KIB), (1000, 256 * KIB), (10_000, 512 * KIB)],
)
def test_chunks_for_a_nearby_reader_follow_the_rate(megabits: int, chunk_size: int) -> None:
    link = Link(megabits, round_trip=0.0002)
    link.add_reader()
    link.run(500)
    link.run(500)
    assert max(link.sizes) == pytest.approx(chunk_size, rel=0.01)
    assert max(link.delays) < max(0.008, 2.01 * 64 * KIB / link.rate)


def test_chunks_shrink_when_the_link_slows_down() -> None:
    link = Link(10_000, round_trip=0.0002)
    link.add_reader()
    link.run(100)
    link.rate /= 100
    link.run(5000)
    link.run(500)
    assert max(link.sizes) == pytest.approx(64 * KIB, rel=0.01)


def test_queue_of_other_traffic_does_not_last() -> None:
    link = Link(50)
    link.add_reader()
    for _ in range(40):
        link.queue_other_traffic(0.3)
        link.run(1)
    link.run(250)
    link.run(50)
    assert max(link.delays) < 2 * ROUND_TRIP


def test_stalled_readers_do_not_block_other_clients() -> None:
    link = Link(10_000)
    for _ in range(10):
        reader = link.add_reader()
        link.run(10)
        link.stalled.add(reader)
    link.run(2)
    assert link.unread.has_capacity(b"another")


def test_lost_acknowledgements_do_not_restart_the_stream() -> None:
    link = Link(100)
    link.add_reader()
    link.run(10)
    link.loses_acknowledgement = itertools.cycle([True, True, False])
    link.run(20)
    assert sum(link.sizes) > 0.9 * link.rate * 20 * ROUND_TRIP


def test_probe_in_mid_stream_restarts_the_reader() -> None:
    flow = EntriesFlow(0)
    flow.receive_chunk([0, 10, 1], 9, [b"abc"])
    assert flow.receive_probe(1, 0).restart
    # A stream that has expired during one large reply goes on, because a restart would repeat the next reply.
    assert flow.receive_probe(3, 0).acknowledgement == (0, None, 3)
    flow.restart(same_peer=True)
    assert flow.receive_probe(3, 0).acknowledgement == (0, None, 3)
