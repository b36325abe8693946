"""The commit loop and the socket functions: examples, and differential tests of compiled module and fallback."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from random import Random
from types import ModuleType
from typing import Any

import pytest
import zmq

from support.builds import COMPILED, PURE, build_module
from support.network.hostile import hostile_messages
from support.outcomes import outcome
from support.virtual.virtual_cluster import SECRET, VirtualCluster
from zmqraft.constants import UPDATES
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, encode_entry, new_request_id
from zmqraft.protocol.packing import pack_updates
from zmqraft.protocol.zmq_io import send_message
from zmqraft.server.engine.clients import requests
from zmqraft.storage.request_index import RequestIndex

NOW = 1_800_000_000
OPERATIONS = 110_000
#: The largest message that `RequestReader.drain` does not truncate.
SIZE_MAX = 64 * 1024 * 1024


@pytest.fixture(scope="session")
def loop(build: str) -> ModuleType:
    return build_module("router", build)


@pytest.fixture(scope="session")
def zmq_io(build: str) -> ModuleType:
    return build_module("zmq_io", build)


class Sockets:
    """A ROUTER and a DEALER, connected to each other."""

    def __init__(self, identity: bytes | None = None) -> None:
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.router = self.context.socket(zmq.ROUTER)
        self.dealer = self.context.socket(zmq.DEALER)
        for socket in (self.router, self.dealer):
            socket.linger = 0
            socket.sndhwm = socket.rcvhwm = 0
            socket.rcvtimeo = 10_000
        if identity is not None:
            self.dealer.setsockopt(zmq.ROUTING_ID, identity)
        self.router.bind("inproc://router")
        self.dealer.connect("inproc://router")

    def close(self) -> None:
        self.dealer.close()
        self.router.close()
        self.context.term()


@pytest.fixture
def sockets() -> Iterator[Sockets]:
    pair = Sockets(b"12345")
    yield pair
    pair.close()


class Leader:
    """The three parts of the commit loop, connected as in an engine."""

    def __init__(self, loop: ModuleType, index: RequestIndex | None = None) -> None:
        self.known: dict[bytes, int] = {}
        self.loop = loop
        self.replies = loop.ReplyQueue()
        self.waiting = loop.WaitingUpdates()
        self.reader = loop.RequestReader(SECRET, 1000, self.waiting, self.known.get if index is None else index.find)

    def open(self, term: int = 7, first_index: int = 1, **changes: Any) -> None:
        limits = {"after_seconds": NOW - 100.0, "before_seconds": NOW + 100.0, "count_max": 100, "size_max": 10_000}
        self.reader.open(term, first_index, **(limits | changes))

    def add(self, message: list[bytes]) -> None:
        self.reader.add(message[0], message[1], message[4])

    def taken(self) -> list[LogEntry]:
        batch = self.reader.take()
        return list(batch) if batch is not None else []


def update(request_id: bytes | None = None, data: bytes = b"data", identity: bytes = b"12345") -> list[bytes]:
    return [identity, request_id or new_request_id(NOW), b"=", SECRET, data]


def test_new_update_becomes_next_entry(loop: ModuleType) -> None:
    leader = Leader(loop)
    leader.open(7, 11)
    first, second = update(), update(data=b"more")
    leader.add(first)
    leader.add(second)
    assert leader.reader.find(second[1]) == 12
    assert leader.taken() == [
        LogEntry(11, 7, EntryType.STATE, first[1], b"data"),
        LogEntry(12, 7, EntryType.STATE, second[1], b"more"),
    ]
    assert leader.reader.find(second[1]) is None
    assert leader.reader.take() is None
    assert (len(leader.waiting), leader.waiting.size) == (2, 8)
    leader.waiting.applied(1, 12, leader.replies)
    assert list(leader.replies) == [[b"12345", first[1], b"\1", b"\x0b"], [b"12345", second[1], b"\1", b"\x0c"]]
    assert (len(leader.waiting), leader.waiting.size) == (0, 0)


def test_batch_survives_only_same_term_and_index(loop: ModuleType) -> None:
    leader = Leader(loop)
    leader.open(7, 11)
    leader.add(update())
    leader.open(7, 11)
    leader.add(update())
    assert [entry.index for entry in leader.taken()] == [11, 12]
    leader.open(7, 13)
    leader.add(update())
    leader.open(8, 13)
    assert leader.taken() == []
    leader.add(update())
    leader.reader.close()
    leader.open(8, 13)
    assert leader.taken() == []


def test_batch_with_many_ids(loop: ModuleType) -> None:
    leader = Leader(loop)
    leader.open(count_max=10_000, size_max=10**9)
    ids = [new_request_id(NOW) for _ in range(5000)]
    for request_id in ids:
        leader.add(update(request_id))
    assert [leader.reader.find(request_id) for request_id in ids] == list(range(1, 5001))
    assert [entry.request_id for entry in leader.taken()] == ids
    leader.waiting.applied(1, 5000, leader.replies)
    assert [reply[1] for reply in leader.replies] == ids


def test_similar_ids_do_not_slow_down_batch(loop: ModuleType) -> None:
    def cpu_seconds(ids: list[bytes]) -> float:
        leader = Leader(loop)
        leader.open()
        started_at = time.thread_time()
        for request_id in ids:
            leader.add(update(request_id))
        return time.thread_time() - started_at

    usual = cpu_seconds([new_request_id(NOW) for _ in range(30_000)])
    # If all of these collide, they take about 100 times as long.
    assert cpu_seconds([(NOW - age).to_bytes(4) + b"the same" for age in range(30_000)]) < 10 * usual + 0.2


def test_client_that_wants_results_is_due_instead_of_acknowledged(loop: ModuleType) -> None:
    waiting, replies = loop.WaitingUpdates(), loop.ReplyQueue()
    request_id = new_request_id(NOW)
    waiting.add(5, b"client", request_id, 100, 2)
    waiting.applied(4, 4, replies)
    assert not waiting.has_due
    waiting.applied(5, 5, replies)
    assert waiting.has_due
    assert waiting.take_due() == [(b"client", request_id, 5, 2)]
    assert not waiting.has_due
    assert list(replies) == []


def test_retry_replaces_waiting_client(loop: ModuleType) -> None:
    waiting, replies = loop.WaitingUpdates(), loop.ReplyQueue()
    request_id = new_request_id(NOW)
    waiting.add(5, b"old", request_id, 100)
    waiting.add(5, b"new", request_id, 7)
    assert (len(waiting), waiting.size) == (1, 100)
    waiting.applied(5, 5, replies)
    waiting.applied(5, 5, replies)
    assert list(replies) == [[b"new", request_id, b"\1", b"\5"]]


@pytest.mark.parametrize(
    ("index", "packed"),
    [
        (1, "01"), (127, "7f"), (128, "cc80"), (255, "ccff"), (256, "cd0100"), (65535, "cdffff"),
        (65536, "ce00010000"), (2**31 - 1, "ce7fffffff"), (2**31, "cb41e0000000000000"),
        (2**53 - 1, "cb433fffffffffffff"),
    ],
)  # fmt: skip
@pytest.mark.parametrize("identity", [b"12345", b"an identity that is longer than what libzmq makes"])
def test_index_encoding_matches_node(loop: ModuleType, index: int, packed: str, identity: bytes) -> None:
    waiting, replies = loop.WaitingUpdates(), loop.ReplyQueue()
    request_id = new_request_id(NOW)
    waiting.add(index, identity, request_id, 1)
    waiting.applied(index, index, replies)
    assert list(replies) == [[identity, request_id, b"\1", bytes.fromhex(packed)]]


def test_drain_returns_all_other_messages(loop: ModuleType, sockets: Sockets) -> None:
    reader = Leader(loop).reader
    entries = [encode_entry(bytes(12), 2, 3, b"\xc0"), encode_entry(new_request_id(NOW), 0, 4, bytes(500))]
    append = [b"\1", b"+", SECRET, b"2", b"\4", b"\x09", b"\3", b"\x08"]
    messages = [
        update()[1:],
        [*append, *entries],
        append,
        [*append, entries[0], b"no entry", entries[1]],
        [b"\2", b"^", SECRET],
        [b"\3", b"mine", SECRET, *[b"%d" % number for number in range(20)]],
        [b""],
    ]
    for message in messages:
        sockets.dealer.send_multipart(message)
    others: list[Any] = []
    while len(others) < len(messages):
        others += reader.drain(sockets.router, 3, SIZE_MAX)
    assert reader.drain(sockets.router, 3, SIZE_MAX) == []
    assert others == [
        ([b"12345", *messages[0]], None),
        ([b"12345", *append], EntryBatch.from_frames(0, entries)),
        ([b"12345", *append], None),
        ([b"12345", *messages[3]], None),
        ([b"12345", *messages[4]], None),
        ([b"12345", *messages[5]], None),
        ([b"12345", b""], None),
    ]


@pytest.mark.parametrize("build", [COMPILED])
def test_compiled_reader_consumes_new_updates(build: str, sockets: Sockets) -> None:
    leader = Leader(build_module("router", build))
    leader.open()
    new, known, longer = update(), update(), [*update(), b"", b"surplus", b"", b"", b"", b""]
    leader.known[known[1]] = 5
    for message in (new, known, new, longer):
        sockets.dealer.send_multipart(message[1:])
    others: list[Any] = []
    while len(others) < 2:
        others += leader.reader.drain(sockets.router, 3, SIZE_MAX)
    leader.reader.drain(sockets.router, 3, SIZE_MAX)
    assert others == [(known, None), (new, None)]
    assert [entry.request_id for entry in leader.taken()] == [new[1], longer[1]]


def test_drain_limit_counts_batched_updates(loop: ModuleType, sockets: Sockets) -> None:
    """A client that sends large batches must not delay heartbeats or other clients."""
    leader = Leader(loop)
    leader.open()
    ids = [new_request_id(NOW) for _ in range(40)]
    for first in range(0, 40, 10):
        updates = [(request_id, b"data") for request_id in ids[first : first + 10]]
        sockets.dealer.send_multipart([new_request_id(NOW), UPDATES, SECRET, *pack_updates(updates)])
    for handled in (2, 2, 0):
        others = leader.reader.drain(sockets.router, 15, SIZE_MAX)
        assert len(others) + len(leader.taken()) // 10 == handled


@pytest.mark.parametrize("build", [COMPILED])
def test_partly_known_batch_keeps_order(build: str, sockets: Sockets) -> None:
    """After an election, a client retries all its batches, and the new leader may have a prefix of one."""
    leader = Leader(build_module("router", build))
    leader.open()
    ids = [new_request_id(NOW) for _ in range(6)]
    leader.known[ids[0]] = 5
    for some in (ids[:3], ids[3:]):
        sockets.dealer.send_multipart(
            [new_request_id(NOW), UPDATES, SECRET, *pack_updates((each, b"x") for each in some)]
        )
    others: list[Any] = []
    taken: list[bytes] = []
    while ids[-1] not in taken:
        others += leader.reader.drain(sockets.router, 100, SIZE_MAX)
        taken += [entry.request_id for entry in leader.taken()]
    assert taken == ids[1:]
    assert len(others) == 1


def test_drain_limits_returned_bytes(loop: ModuleType, sockets: Sockets) -> None:
    """The queued messages never have to fit into memory at once."""
    data = bytes(8 * 1024 * 1024)
    messages = [
        [b"\1", b"^", SECRET, data],
        [new_request_id(NOW), b"=", SECRET, data],
        [b"\2", b"mine", SECRET, *[data] * 5],
        [b"\3", b"+", SECRET, b"2", b"\4", b"\x09", b"\3", b"\x08", encode_entry(new_request_id(NOW), 0, 4, data)],
        [b"\4", b"^", SECRET],
        [b"\5", b"^", SECRET, data],
    ]
    leader = Leader(loop)
    leader.open()
    for message in messages:
        sockets.dealer.send_multipart(message)
    drained = [[frames[1] for frames, _ in leader.reader.drain(sockets.router, 100, SIZE_MAX)] for _ in range(4)]
    assert drained == [[messages[0][0], messages[1][0]], [b"\2"], [b"\3", b"\4", b"\5"], []]


@pytest.mark.quick("compiled")
def test_drain_truncates_oversized_and_unauthenticated_messages(loop: ModuleType, sockets: Sockets) -> None:
    """An unauthenticated message is truncated after five frames, an oversized one after the first."""
    head = [b"\1", b"mine", SECRET]
    append = [b"\1", b"+", SECRET, b"2", b"\4", b"\x09", b"\3", b"\x08"]
    entry = encode_entry(new_request_id(NOW), 0, 4, bytes(80))
    empty = [b""] * 50_000
    messages = [
        [*head, bytes(900)],
        [*head, bytes(1000)],
        [*head, *[bytes(100)] * 10],
        [*head, *empty],
        empty,
        [b"\1", b"=", b"wrong", *empty],
        [*append, *[entry] * 8],
        [*append, *[entry] * 10],
        [b"\2", b"^", SECRET],
    ]
    for message in messages:
        sockets.dealer.send_multipart(message)
    leader = Leader(loop)
    others: list[Any] = []
    while len(others) < len(messages):
        others += leader.reader.drain(sockets.router, 100, 1000)
    assert others == [
        ([b"12345", *messages[0]], None),
        ([b"12345"], None),
        ([b"12345"], None),
        ([b"12345"], None),
        ([b"12345", b"", b"", b"", b""], None),
        ([b"12345", *messages[5][:4]], None),
        ([b"12345", *append], EntryBatch.from_frames(0, [entry] * 8)),
        ([b"12345"], None),
        ([b"12345", *messages[8]], None),
    ]


@pytest.mark.slow
def test_skips_huge_message_over_several_calls(loop: ModuleType, sockets: Sockets) -> None:
    """The iteration ends before the message does, so a leader's heartbeats continue."""
    sockets.dealer.send_multipart([b"\1", b"mine", b"wrong", *[b""] * 600_000])
    sockets.dealer.send_multipart([b"\2", b"^", SECRET])
    reader = Leader(loop).reader
    assert reader.drain(sockets.router, 100, SIZE_MAX) == [([b"12345", b"\1", b"mine", b"wrong", b""], None)]
    assert reader.is_skipping
    assert reader.drain(sockets.router, 100, SIZE_MAX) == []
    while reader.is_skipping:
        others = reader.drain(sockets.router, 100, SIZE_MAX)
    assert others == [([b"12345", b"\2", b"^", SECRET], None)]


def test_unauthenticated_flood_is_only_counted(loop: ModuleType, sockets: Sockets) -> None:
    """Messages without the secret must not cost more than reading them."""
    unauthenticated = [[b"\1", b"^", b"wrong"], [b""], [b"\1", b"^"], [new_request_id(NOW), b"=", b"", b"data"]]
    for _ in range(100):
        for message in (*unauthenticated, [b"\1", b"^", SECRET]):
            sockets.dealer.send_multipart(message)
    reader = Leader(loop).reader
    others = reader.drain(sockets.router, 1000, SIZE_MAX)
    assert [frames[1:] for frames, _ in others[:5]] == [*unauthenticated, [b"\1", b"^", SECRET]]
    assert len(others) == 16 + 100
    assert reader.flood_count == 400 - 16
    assert reader.drain(sockets.router, 1000, SIZE_MAX) == []
    assert reader.flood_count == 0


def test_reports_authenticated_and_flooding_connections(loop: ModuleType) -> None:
    """Each authenticated connection is reported once. A flooding connection is reported so that it can be closed."""
    reader, known = Leader(loop).reader, []
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        port = router.bind_to_random_port("tcp://127.0.0.1")
        dealers = [context.socket(zmq.DEALER) for _ in range(2)]
        for dealer in dealers:
            dealer.connect(f"tcp://127.0.0.1:{port}")
            for secret in (b"wrong", *[SECRET] * 10):
                dealer.send_multipart([b"\1", b"^", secret])
        missing = 22
        while missing:
            missing -= len(reader.drain(router, 3, SIZE_MAX))
            known += reader.new_connections
            assert reader.flood_source == -1
        assert len({*known}) == len(known) == 2
        reader.forget_connections()
        dealer.send_multipart([b"\1", b"^", SECRET])
        assert router.poll(10_000)
        reader.drain(router, 3, SIZE_MAX)
        (reported_again,) = reader.new_connections
        assert reported_again in known
        while reader.flood_source == -1:
            for _ in range(100):
                dealer.send_multipart([b"\1", b"^", b"wrong"])
            reader.drain(router, 1000, SIZE_MAX)
            assert reader.new_connections == []
        assert reader.flood_source in [descriptor for _, descriptor in known]
        for dealer in dealers:
            dealer.close(0)


def test_drain_separates_denied_messages(loop: ModuleType, sockets: Sockets) -> None:
    """Connections within a process have no keys, so only the type decides here."""
    leader, calls = Leader(loop), []
    leader.open()
    messages = [update()[1:], [b"\1", b"^", SECRET], update()[1:], [b"\2", b"mine", SECRET, *[b""] * 20], [b"\3", b"^"]]
    for message in messages:
        sockets.dealer.send_multipart(message)

    def allows(key: str, message_type: bytes, frame_count: int) -> bool:
        calls.append((key, message_type, frame_count))
        return message_type == b"^"

    others = leader.reader.drain(sockets.router, 100, SIZE_MAX, allows)
    # The last message does not have the secret.
    assert others == [([b"12345", *messages[1]], None), ([b"12345", *messages[4]], None)]
    assert calls == [("", b"=", 5), ("", b"^", 4), ("", b"=", 5), ("", b"mine", 9)]
    denied = [
        ("", 5, [b"12345", *messages[0][:2]]),
        ("", 5, [b"12345", *messages[2][:2]]),
        ("", 9, [b"12345", b"\2", b"mine"]),
    ]
    assert leader.reader.denied == denied
    assert leader.taken() == []
    assert leader.reader.drain(sockets.router, 100, SIZE_MAX, allows) == leader.reader.denied == []


def test_replies_keep_order(loop: ModuleType, sockets: Sockets) -> None:
    sockets.dealer.send(b"hello")
    sockets.router.recv_multipart()
    replies, waiting = loop.ReplyQueue(), loop.WaitingUpdates()
    ids = [new_request_id(NOW) for _ in range(4)]
    for index, request_id in enumerate(ids, 1):
        waiting.add(index, b"12345" if index != 3 else b"unknown", request_id, 1)
    waiting.accepted(1, 4, replies)
    replies.append([b"12345", b"\1", b"in between"])
    waiting.applied(1, 3, replies)
    entries = EntryBatch.from_frames(5, [encode_entry(request_id, 0, 1, b"data") for request_id in ids])
    replies.append([b"12345", b"\3", b"with entries"], entries)
    replies.extend([[b"12345", b"\2", b"at the end"]])
    expected = [[request_id, b"\1"] for request_id in (ids[0], ids[1], ids[3])]
    expected += [[b"\1", b"in between"], [ids[0], b"\1", b"\1"], [ids[1], b"\1", b"\2"]]
    expected += [[b"\3", b"with entries", *entries.frames()], [b"\2", b"at the end"]]
    assert len(replies) == 4 + 1 + 3 + 1 + 1
    assert [list(frames)[1:] for frames in replies if frames[0] == b"12345"] == expected
    replies.flush(sockets.router, send_message)
    assert len(replies) == 0
    assert [sockets.dealer.recv_multipart() for _ in expected] == expected


def test_send_message_appends_entries(zmq_io: ModuleType, sockets: Sockets) -> None:
    entries = EntryBatch.from_frames(5, [encode_entry(new_request_id(), 0, 1, bytes(size)) for size in (1, 33, 5000)])
    for batch in (entries, entries.slice(6, 7), EntryBatch.empty(1), None):
        assert zmq_io.send_message(sockets.dealer, [b"\1", b"", b"x" * 100], batch)
        expected = [b"\1", b"", b"x" * 100, *(batch.frames() if batch is not None else [])]
        assert sockets.router.recv_multipart()[1:] == expected
        assert zmq_io.send_message(sockets.dealer, [b"\1", b"", b"x" * 100], batch, more=True)
        assert zmq_io.send_message(sockets.dealer, [b"the end"])
        assert sockets.router.recv_multipart()[1:] == [*expected, b"the end"]


def test_send_message_is_atomic_at_high_water_mark(zmq_io: ModuleType) -> None:
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer, context.socket(zmq.ROUTER) as router:
        dealer.sndhwm = 1
        router.rcvhwm = 1
        dealer.linger = router.linger = 0
        router.rcvtimeo = 10_000
        dealer.connect("inproc://room")
        sent = 0
        while zmq_io.send_message(dealer, [b"%d" % sent, b"second frame"]):
            sent += 1
            assert sent < 100
        router.bind("inproc://room")
        for number in range(sent):
            assert router.recv_multipart()[1:] == [b"%d" % number, b"second frame"]
        assert zmq_io.receive_messages(router, 10) == []


def test_receive_messages_respects_limit(zmq_io: ModuleType, sockets: Sockets) -> None:
    for number in range(5):
        sockets.dealer.send_multipart([b"%d" % number, b""])
    received: list[list[bytes]] = []
    while len(received) < 5:
        more = zmq_io.receive_messages(sockets.router, 2)
        assert len(more) <= 2
        received += more
    assert received == [[b"12345", b"%d" % number, b""] for number in range(5)]
    assert zmq_io.receive_messages(sockets.router, 2) == []


def test_closed_socket_raises(zmq_io: ModuleType, loop: ModuleType) -> None:
    pair = Sockets()
    pair.close()
    with pytest.raises(zmq.ZMQError):
        zmq_io.receive_messages(pair.router, 1)
    with pytest.raises(zmq.ZMQError):
        zmq_io.send_message(pair.dealer, [b"x"])
    with pytest.raises(zmq.ZMQError):
        Leader(loop).reader.drain(pair.router, 1, SIZE_MAX)


@pytest.mark.slow
@pytest.mark.parametrize("build", [COMPILED])
def test_compiled_module_matches_fallback(build: str, seed: int) -> None:
    """After each random operation, both implementations are in the same state."""
    random = Random(seed)
    leaders = [Leader(build_module("router", PURE)), Leader(build_module("router", build))]
    term, last_index, applied = 1, 0, 0
    for number in range(OPERATIONS):
        action = random.choices(
            ("update", "take", "applied", "open", "close", "accepted", "refuse", "wait", "find"),
            (50, 6, 10, 6, 1, 2, 0.3, 2, 2),
        )[0]
        identity = random.randbytes(random.choice((5, 5, 5, 5, 1, 17, 18, 19, 255)))
        request_id = random.randbytes(random.choice((12, 12, 12, 12, 12, 12, 11)))
        data = random.randbytes(random.choice((1, 10, 100, 1000, 0)))
        term += action == "open" and random.random() < 0.3
        first = random.randint(max(1, applied - 3), last_index + 2)
        last = random.randint(first, last_index + 5)
        actions: dict[str, Callable[[Leader], Any]] = {
            "update": lambda leader: leader.reader.add(identity, request_id, data),  # noqa: B023
            "take": lambda leader: leader.taken(),
            "applied": lambda leader: leader.waiting.applied(first, last, leader.replies),  # noqa: B023
            "accepted": lambda leader: leader.waiting.accepted(first, last, leader.replies),  # noqa: B023
            "refuse": lambda leader: leader.waiting.refuse_all([b"", b"\xc0"], leader.replies),
            "open": lambda leader: leader.open(term, last_index + 1),  # noqa: B023
            "close": lambda leader: leader.reader.close(),
            "wait": lambda leader: leader.waiting.add(first, identity, request_id, 9),  # noqa: B023
            "find": lambda leader: leader.reader.find(request_id),  # noqa: B023
        }
        results = [outcome(lambda: actions[action](leader)) for leader in leaders]  # noqa: B023
        assert results[0] == results[1], f"operation {number} of seed {seed}: {action}"
        if action == "take" and (batch := leaders[0].taken()):
            last_index = batch[-1].index
        elif action == "applied":
            applied = max(applied, last)
        assert len({(len(leader.waiting), leader.waiting.size, len(leader.replies)) for leader in leaders}) == 1, action
        if random.random() < 0.05:
            assert list(leaders[0].replies) == list(leaders[1].replies)
            for leader in leaders:
                leader.replies = leader.loop.ReplyQueue()


@pytest.mark.slow
def test_reader_matches_client_requests(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The compiled reader consumes only updates that `ClientRequests` would accept, with the same result."""
    monkeypatch.setattr(requests, "UNCOMMITTED_SIZE_MAX", 5000)
    random = Random(seed)
    clusters = [VirtualCluster(1, seed, max_log_entry_data_size=1000) for _ in range(2)]
    for cluster in clusters:
        cluster.limits.uncommitted_count_max, cluster.limits.overload_count_min = 20, 10
        cluster.start()
        cluster.leader()
    hostile = hostile_messages(seed, 3000, SECRET)
    seen = [new_request_id(clusters[0].wall)]
    for number in range(3000):
        if random.random() < 0.3:
            frames = next(hostile)
        else:
            age = random.choice((0, 0, 0, 0, 0, 9, 7.8, 7.7, -0.2, -0.3)) * 3600
            fresh = random.random() < 0.8
            seen.append(new_request_id(clusters[0].wall - age) if fresh else random.choice(seen[-50:]))
            frames = [seen[-1], b"=", SECRET, bytes(random.choice((1, 1, 10, 100, 1000, 1001, 0)))]
            if random.random() < 0.3:
                known = random.choices(seen[-50:], k=random.choice((0, 0, 0, 1, 3)))
                new = [new_request_id(clusters[0].wall - age) for _ in range(random.choice((1, 1, 4)))]
                seen += new
                frames = [seen[-1], UPDATES, SECRET, *pack_updates((each, frames[3] or b"x") for each in known + new)]
        frames = [random.choice((b"client", b"1", b"2", b"3", b"4", b"5", b"6")), *frames]
        offered, admitted = (cluster.peers["1"].running for cluster in clusters)
        offered.receive(frames, clusters[0].now, clusters[0].wall)
        admitted.open_reader(clusters[1].now, clusters[1].wall)
        admitted.receive_request(frames, None, clusters[1].now)
        if number % 50 == 0:
            for cluster in clusters:
                cluster.peers["1"].wake()
                cluster.run(0.01)
            assert offered.dropped == admitted.dropped
            assert clusters[0].client_replies == clusters[1].client_replies
    assert clusters[0].peers["1"].entries() == clusters[1].peers["1"].entries()
    assert clusters[0].peers["1"].log.last_index > 300
    assert offered.dropped["too many uncommitted updates"] > 0
    assert offered.dropped["too many uncommitted updates per client"] > 0
