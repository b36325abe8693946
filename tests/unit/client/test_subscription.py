"""Subscriptions in virtual time: publishers, gaps and slow consumers (docs/protocol.md, "Broadcast")."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from support.session_driver import GRACE_S, SECRET, URLS, Driver, Sent, entry_frames
from zmqraft.client.session.entries_request import item_size
from zmqraft.client.session.splicer import Splicer
from zmqraft.client.session.subscription import Broadcast, PeerBroadcast, Subscription
from zmqraft.errors import ClosedError
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.entries_flow import EntriesItem, SnapshotChunk
from zmqraft.protocol.schema import Protocols

SILENCE_S = 1.0
PUB_URL = "tcp://10.0.0.1:9047"
LAST, MORE, SNAPSHOT = 1, 2, 3


def batch(first: int, last: int) -> EntryBatch:
    return EntryBatch.from_frames(first, entry_frames(first, last))


class Follower:
    """A subscription with its session. Its consumer takes every item at once, unless it is ``slow``."""

    def __init__(self, last_index: int = 0, *, slow: bool = False, buffer_size_max: int = 1 << 20) -> None:
        self.driver = Driver.following()
        self.slow = slow
        self.items: list[EntriesItem] = []
        self.error: BaseException | None = None
        self.subscription = Subscription(
            self.driver.session,
            self,
            last_index=last_index,
            silence_s=SILENCE_S,
            retry_delay_s=GRACE_S,
            buffer_size_max=buffer_size_max,
        )
        self.tick()

    def put(self, item: EntriesItem, /) -> None:
        self.items.append(item)
        if not self.slow:
            self.take(item)

    def set_exception(self, exception: BaseException, /) -> None:
        self.error = exception

    @property
    def indexes(self) -> list[int]:
        return [entry.index for item in self.items if isinstance(item, EntryBatch) for entry in item]

    def take(self, item: EntriesItem) -> None:
        self.subscription.consumed(item_size(item), self.driver.now)

    def tick(self) -> None:
        self.subscription.tick(self.driver.now)
        self.driver.flush()

    def advance(self, seconds: float) -> None:
        """Let time pass, and call `tick` whenever the session or the subscription asks for it."""
        end = self.driver.now + seconds
        while (at := self.subscription.next_time()) is not None and at <= end:
            self.driver.advance(max(at - self.driver.now, 0))
            self.tick()
        self.driver.advance(end - self.driver.now)
        self.tick()

    def read(self) -> list[Sent]:
        self.tick()
        return self.driver.read()

    def read_one(self, message_type: bytes) -> Sent:
        """Return the only sent message of this type, and drop the others."""
        (message,) = [message for message in self.read() if message.type == message_type]
        return message

    def publish(self, last_applied: int, first: int | None = None, *, secret: bytes = SECRET) -> None:
        """Deliver a message from the publisher: entries from ``first`` to ``last_applied``, or a heartbeat."""
        frames = entry_frames(first, last_applied) if first is not None else []
        message = Protocols.STATE_BROADCAST.encode_request(secret, 1, last_applied, frames)
        self.subscription.receive(message, self.driver.now)
        self.tick()

    def entries(self, message: Sent, status: int, first: int, last: int) -> None:
        self.driver.reply(message, Protocols.REQUEST_ENTRIES, status, None, last, entry_frames(first, last))
        self.tick()

    def nothing(self, message: Sent, last_applied: int) -> None:
        self.driver.reply(message, Protocols.REQUEST_ENTRIES, LAST, None, last_applied)
        self.tick()

    def find_leader(self, peer_id: str = "1", url: str | None = PUB_URL) -> Sent:
        """Answer the client's questions until it is subscribed, and return its request for entries."""
        self.driver.find_leader(peer_id)
        fetch = None
        for message in self.read():
            if message.type == b"*":
                self.driver.reply(message, Protocols.REQUEST_BROADCAST_URL, url or "")
            else:
                fetch = message
        self.tick()
        assert fetch is not None
        assert fetch.type == b"<"
        return fetch


def following(last_index: int = 0, *, applied: int | None = None, slow: bool = False, size: int = 1 << 20) -> Follower:
    """Return a follower that is subscribed and has all entries."""
    follower = Follower(last_index, slow=slow, buffer_size_max=size)
    fetch = follower.find_leader()
    follower.nothing(fetch, last_index if applied is None else applied)
    rest = follower.read()
    for message in rest:
        follower.nothing(message, last_index)
    return follower


class TestPublisher:
    def test_the_leader_is_asked_where_it_publishes(self) -> None:
        follower = Follower()
        assert follower.subscription.url is None
        follower.find_leader()
        assert (follower.subscription.generation, follower.subscription.url) == (1, PUB_URL)
        assert follower.subscription.topic == SECRET

    @pytest.mark.parametrize("url", [None, "nonsense://", "tcp://*:9047"])
    def test_without_a_url_the_log_is_fetched_from_time_to_time(self, url: str | None) -> None:
        follower = Follower()
        fetch = follower.find_leader(url=url)
        follower.entries(fetch, LAST, 1, 3)
        assert follower.subscription.url is None
        indexes = [1, 2, 3]
        for _ in range(3):
            for message in follower.read():
                follower.nothing(message, indexes[-1])
            follower.advance(SILENCE_S)
            fetches = []
            for _ in range(4):
                for message in follower.read():
                    if message.type == b"^":
                        follower.driver.cluster_info(message, "1", leads=message.url == URLS["1"])
                    elif message.type == b"*":
                        follower.driver.reply(message, Protocols.REQUEST_BROADCAST_URL, url or "")
                    elif message.type == b"<":
                        fetches.append(message)
            follower.entries(fetches[-1], LAST, indexes[-1] + 1, indexes[-1] + 2)
            indexes += [indexes[-1] + 1, indexes[-1] + 2]
        assert follower.indexes == indexes

    def test_silence_leads_to_a_new_search_and_a_new_socket(self) -> None:
        follower = following()
        follower.advance(SILENCE_S / 2)
        follower.publish(0)
        follower.advance(SILENCE_S - 0.001)
        assert follower.driver.session.ready
        follower.advance(0.001)
        assert not follower.driver.session.ready
        leader = next(peer for peer, url in URLS.items() if url == follower.driver.session.url)
        follower.find_leader(leader, PUB_URL)
        assert (follower.subscription.generation, follower.subscription.url) == (2, PUB_URL)

    def test_another_leader_is_asked_for_its_url(self) -> None:
        follower = following()
        follower.driver.update()
        follower.driver.not_leader(follower.driver.read_one(b"="), "3")
        follower.driver.find_leader("3")
        messages = {message.type: message for message in follower.read()}
        assert set(messages) == {b"=", b"*"}
        follower.driver.reply(messages[b"*"], Protocols.REQUEST_BROADCAST_URL, "tcp://10.0.0.3:9047")
        follower.tick()
        assert (follower.subscription.generation, follower.subscription.url) == (2, "tcp://10.0.0.3:9047")
        follower.read_one(b"<")

    def test_a_leader_that_does_not_name_its_url_is_asked_again_later(self) -> None:
        follower = Follower()
        follower.driver.find_leader("1")
        asked = 0
        for _ in range(100):
            for message in follower.read():
                if message.type == b"^":
                    follower.driver.cluster_info(message, "1", leads=message.url == URLS["1"])
                elif message.type == b"<":
                    follower.nothing(message, 0)
                asked += message.type == b"*"
            follower.advance(0.1)
        assert asked < 40
        assert follower.error is None

    def test_closing(self) -> None:
        follower = following()
        error = ClosedError("closed")
        follower.driver.session.close(error)
        follower.subscription.close(error)
        assert follower.error is error
        follower.tick()
        assert follower.driver.read() == []


class TestAnotherLog:
    """A cluster that was restored or started anew may have fewer entries than its subscribers."""

    @pytest.mark.parametrize(("last_index", "is_missing"), [(99, True), (100, False)])
    def test_entries_that_will_be_missing_are_reported(
        self, last_index: int, is_missing: bool, caplog: pytest.LogCaptureFixture
    ) -> None:
        follower = Follower(100)
        follower.find_leader()
        question = follower.read_one(b"%")
        follower.driver.reply(question, Protocols.REQUEST_LOG_INFO, True, "1", 7, 1, 60, 60, last_index, 0, 0)
        assert ["the log of the cluster ends at entry 99" in message for message in caplog.messages] == [
            True
        ] * is_missing
        follower.publish(102, 101)
        assert follower.indexes == [101, 102]


class TestEvents:
    def test_fresh_and_stale(self) -> None:
        follower, events = Follower(), []
        for name in ("fresh", "stale", "timeout"):
            follower.subscription.on(name, lambda *values, name=name: events.append((name, *values)))
        fetch = follower.find_leader()
        assert (events, follower.subscription.is_fresh) == ([], False)
        follower.entries(fetch, LAST, 1, 3)
        assert (events, follower.subscription.is_fresh) == ([("fresh",)], True)
        follower.publish(4, 4)
        follower.publish(6, 6)  # the message with entry 5 was lost
        assert events[1:] == [("stale", 6)]
        follower.entries(follower.read_one(b"<"), LAST, 5, 5)
        assert events[2:] == [("fresh",)]
        follower.advance(SILENCE_S)
        assert events[3:] == [("timeout",), ("stale", 6)]

    def test_a_subscriber_that_has_to_poll_is_fresh_after_each_fetch(self) -> None:
        follower = Follower()
        fetch = follower.find_leader(url=None)
        assert not follower.subscription.is_fresh
        follower.entries(fetch, LAST, 1, 3)
        assert follower.subscription.is_fresh
        follower.advance(SILENCE_S)
        assert follower.subscription.is_fresh

    def test_pulses_have_the_arguments_of_zmq_raft(self) -> None:
        follower, pulses = following(), []
        follower.subscription.once("pulse", lambda *values: pulses.append(values))
        follower.publish(2, 1)
        follower.publish(2)
        assert pulses == [(2, 1, batch(1, 2))]
        assert follower.indexes == [1, 2]


class TestOrder:
    def test_a_fetch_stops_when_it_meets_published_entries(self) -> None:
        follower = Follower()
        fetch = follower.find_leader()
        follower.publish(9, 5)
        follower.entries(fetch, MORE, 1, 4)
        assert follower.indexes == list(range(1, 10))
        stop = follower.read()[-1]
        assert stop.id == fetch.id
        assert stop.arguments[-1] == b"\x00"
        assert follower.driver.session.request_count == 0

    def test_a_heartbeat_reveals_a_lost_message(self) -> None:
        follower = following()
        follower.publish(3)
        follower.entries(follower.read_one(b"<"), LAST, 1, 3)
        assert follower.indexes == [1, 2, 3]

    def test_news_of_an_entry_starts_a_fetch_at_once(self) -> None:
        follower = following()
        follower.publish(5)
        follower.nothing(follower.read_one(b"<"), 0)
        assert follower.read() == []
        follower.publish(6)
        follower.entries(follower.read_one(b"<"), LAST, 1, 6)
        assert follower.indexes == list(range(1, 7))

    def test_an_empty_fetch_is_not_repeated_at_once(self) -> None:
        follower = following()
        follower.publish(5)
        fetches = 0
        for _ in range(100):
            for message in follower.read():
                if message.type == b"<":
                    fetches += 1
                    follower.nothing(message, 0)
            follower.publish(5)
            follower.advance(0.01)
        assert 2 <= fetches <= 1.0 / GRACE_S + 2

    def test_a_fetch_out_of_order_starts_again(self) -> None:
        follower = following()
        follower.publish(5)
        follower.entries(follower.read_one(b"<"), LAST, 3, 5)
        assert follower.indexes == []
        stop = follower.read_one(b"<")
        assert stop.arguments[-1] == b"\x00"
        follower.advance(GRACE_S)
        follower.entries(follower.read_one(b"<"), LAST, 1, 5)
        assert follower.indexes == [1, 2, 3, 4, 5]

    def test_a_snapshot_comes_first_if_the_log_starts_later(self) -> None:
        follower = Follower()
        fetch = follower.find_leader()
        follower.publish(102, 102)
        reply = Protocols.REQUEST_ENTRIES
        follower.driver.reply(fetch, reply, SNAPSHOT, [0, 8, 1], 100, [b"abcd"])
        follower.tick()
        follower.driver.reply(fetch, reply, SNAPSHOT, [4, 8, 1], 100, [b"efgh"])
        follower.entries(fetch, LAST, 101, 101)
        first, second, *_ = follower.items
        assert first == SnapshotChunk(100, 1, 0, 8, b"abcd")
        assert second == SnapshotChunk(100, 1, 4, 8, b"efgh")
        assert follower.indexes == [101, 102]

    @pytest.mark.parametrize(
        "message",
        [
            [],
            [SECRET],
            [SECRET, b"\x01"],
            [SECRET, b"", b"\x01"],
            [SECRET, b"\x01", b"\x00", *entry_frames(1, 1)],
            [SECRET, b"\x01", b"\x01", b"no entry"],
            [SECRET + b"-longer", b"\x01", b"\x01", *entry_frames(1, 1)],
        ],
        ids=repr,
    )
    def test_malformed_and_foreign_messages_are_dropped_and_counted(self, message: list[bytes]) -> None:
        """A SUB socket also receives messages of a cluster whose secret begins with ours."""
        follower = following()
        follower.subscription.receive(message, follower.driver.now)
        follower.tick()
        assert follower.subscription.malformed_messages == 1
        assert follower.items == []
        follower.publish(1, 1)
        assert follower.indexes == [1]


class TestSlowConsumer:
    def test_the_buffer_is_limited_and_dropped_entries_are_fetched(self) -> None:
        follower = following(slow=True, size=4 * item_size(batch(1, 1)))
        for index in range(1, 21):
            follower.publish(index, index)
        given = len(follower.items)
        assert given == 4
        waiting = list(follower.items)
        for _ in range(200):
            if len(follower.indexes) == 20 and not waiting:
                break
            if waiting:
                follower.take(waiting.pop(0))
            before = len(follower.items)
            for message in follower.read():
                assert message.type == b"<"
                if message.arguments[-1] != b"\x00" and follower.subscription.position < 20:
                    first = int.from_bytes(message.arguments[0], "little") + 1
                    follower.entries(message, MORE if first < 20 else LAST, first, first)
            waiting += follower.items[before:]
            assert len(waiting) <= 6
        assert follower.indexes == list(range(1, 21))

    def test_a_stream_waits_for_the_consumer(self) -> None:
        follower = Follower(slow=True, buffer_size_max=2 * item_size(batch(1, 1)))
        fetch = follower.find_leader()
        for index in range(1, 6):
            follower.entries(fetch, MORE, index, index)
        assert len(follower.items) == 2
        assert sum(message.type == b"<" for message in follower.read()) == 2
        follower.take(follower.items[0])
        follower.tick()
        assert follower.indexes == [1, 2, 3]
        follower.read_one(b"<")


class TestSplicer:
    @given(seed=st.integers(0, 2**32), size_max=st.sampled_from([1, 200, 10_000]))
    def test_random_messages_result_in_the_whole_log(self, seed: int, size_max: int) -> None:
        """Published messages are lost, repeated and cut at random, and requests for missing entries end anywhere."""
        rng = random.Random(seed)
        splicer = Splicer(0, size_max)
        out: list[int] = []
        last = 30
        for _ in range(60):
            first = rng.randint(1, last)
            splicer.published(batch(first, rng.randint(first, min(first + 5, last))))
            if rng.random() < 0.5:
                first = splicer.position + 1 - rng.randint(0, min(splicer.position, 2))
                fetched = splicer.fetched(batch(first, min(first + rng.randint(0, 4), last))) if first <= last else None
                out += [entry.index for entry in fetched] if isinstance(fetched, EntryBatch) else []
            while rng.random() < 0.8 and (taken := splicer.take()) is not None:
                out += [entry.index for entry in taken]
            assert splicer._aside_size == sum(kept.size for kept in splicer._aside)
            assert len(splicer._aside) <= 1 or splicer._aside_size <= size_max
        assert out == list(range(1, len(out) + 1))
        assert splicer.position == len(out)

    def test_a_gap_in_fetched_entries_is_dropped(self) -> None:
        splicer = Splicer(0, 1000)
        assert splicer.fetched(batch(2, 3)) is None
        assert splicer.position == 0


class TestPeerBroadcast:
    def make(self, size: int = 1 << 20) -> tuple[Driver, PeerBroadcast, list[Broadcast]]:
        driver = Driver.for_peer()
        items: list[Broadcast] = []

        class Sink:
            def put(self, item: Broadcast, /) -> None:
                items.append(item)

            def set_exception(self, exception: BaseException, /) -> None:
                raise AssertionError(exception)

        broadcast = PeerBroadcast(driver.session, Sink(), silence_s=5.0, buffer_size_max=size)
        broadcast.tick(driver.now)
        driver.reply(driver.read_one(b"*"), Protocols.REQUEST_BROADCAST_URL, PUB_URL)
        broadcast.tick(driver.now)
        return driver, broadcast, items

    def message(self, last_applied: int, *frames: bytes) -> list[bytes]:
        return Protocols.STATE_BROADCAST.encode_request(SECRET, 7, last_applied, list(frames))

    def test_messages_are_returned_unchanged(self) -> None:
        driver, broadcast, items = self.make()
        assert (broadcast.generation, broadcast.url) == (1, PUB_URL)
        broadcast.receive(self.message(3, *entry_frames(2, 3)), driver.now)
        broadcast.receive(self.message(9), driver.now)
        broadcast.receive(self.message(8, *entry_frames(8, 8)), driver.now)
        broadcast.receive([b"x"], driver.now)
        assert [(term, last, len(entries)) for term, last, entries in items] == [(7, 3, 2), (7, 9, 0), (7, 8, 1)]
        assert items[0][2] == batch(2, 3)
        assert broadcast.malformed_messages == 1

    def test_a_slow_consumer_pauses_it(self) -> None:
        driver, broadcast, items = self.make(size=500)
        while not broadcast.paused:
            broadcast.receive(self.message(1, *entry_frames(1, 1)), driver.now)
        assert len(items) == 2
        broadcast.consumed(400, driver.now)
        assert not broadcast.paused

    def test_a_callback_for_pulses_gets_the_messages(self) -> None:
        driver, broadcast, items = self.make()
        pulses: list[tuple[int, int, EntryBatch]] = []
        callback = broadcast.on("pulse", lambda *values: pulses.append(values))
        broadcast.receive(self.message(3, *entry_frames(2, 3)), driver.now)
        broadcast.off("pulse", callback)
        broadcast.receive(self.message(9), driver.now)
        assert pulses == [(3, 7, batch(2, 3))]
        assert [last for _, last, _ in items] == [9]

    @pytest.mark.parametrize(("url", "generation"), [(PUB_URL, 1), ("tcp://10.0.0.1:9999", 2), ("", 1)])
    def test_after_silence_it_is_asked_for_its_url_again(self, url: str, generation: int) -> None:
        driver, broadcast, _ = self.make()
        driver.advance(4.9)
        broadcast.tick(driver.now)
        assert driver.read() == []
        driver.advance(0.1)
        broadcast.tick(driver.now)
        driver.reply(driver.read_one(b"*"), Protocols.REQUEST_BROADCAST_URL, url)
        broadcast.tick(driver.now)
        assert broadcast.generation == generation
