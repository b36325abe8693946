"""Fuzz the requests, responses, log entries and snapshots of replicated objects.

Mutated bytes rarely get past MessagePack, so most inputs are valid messages in which a few values are replaced.
"""

from __future__ import annotations

import contextlib
from concurrent.futures import Future
from decimal import Decimal
from random import Random
from typing import Any

import msgpack
import pytest

from support.fuzzing import check_cost, fuzz, mutated
from support.virtual.executors import NO_DATA, START_US, WRITER, Leader, contents, reloaded
from zmqraft import Replicated, command
from zmqraft.constants import OBJECT_QUERY
from zmqraft.errors import CorruptionError, DiskFullError, RemoteProtocolError, ReplicaFailedError, ZmqRaftError
from zmqraft.protocol.keys import KeyRole
from zmqraft.replicated import KeyValue, Queue, Table, messages
from zmqraft.replicated.caller.call_queue import Call, CallKind
from zmqraft.replicated.caller.session import CallSession, Routing
from zmqraft.replicated.messages import Announce, Commands, OpenSession, Position, Response, Status
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.formats import PREFIX
from zmqraft.replicated.store.keys import key_range
from zmqraft.replicated.store.records import SnapshotLoader, Store

ADMIN = WRITER._replace(role=KeyRole.PEER)
VALUES = [None, True, 0, 1, 4, -1, 2**64 - 1, 0.5, "", "a", "Shop", b"", b"\2", b"\3\xff", [], [[]], {}, {"Shop": 1}]


class Shop(Replicated):
    def __init__(self) -> None:
        self.notes = "".join(map(str, range(300)))
        self.stock: Table[Any, Any] = Table({"tea": [1]})
        self.orders = Queue([1])

    @command
    def put(self, key: Any, value: Any, delay: Any = None) -> Any:
        self.stock[key] = value
        self.notes += "!"
        if delay is not None:
            self.call_later(delay, self.put, value, key)
        return value


class NewShop(Shop):
    version = 2


def replaced(random: Random, value: Any) -> Any:
    """Replace or remove one value somewhere in a tree."""
    if not isinstance(value, (list, dict)) or not value or random.random() < 0.1:
        return mutated(random, value) if type(value) is bytes and random.random() < 0.5 else random.choice(VALUES)
    if isinstance(value, dict):
        key = random.choice([*value])
        if random.random() < 0.2:
            return {random.choice([1, b"Shop", "other"]) if each == key else each: value[each] for each in value}
        return value | {key: replaced(random, value[key])}
    at = random.randrange(len(value))
    return [*value[:at], *([] if random.random() < 0.05 else [replaced(random, value[at])]), *value[at + 1 :]]


def damaged(random: Random, data: bytes) -> bytes:
    """Mutate a sequence of MessagePack values."""
    if random.random() < 0.3:
        return mutated(random, data)
    unpacker = msgpack.Unpacker()
    unpacker.feed(data)
    values = [*unpacker]
    at = random.randrange(len(values))
    values[at] = replaced(random, values[at])
    return b"".join(map(msgpack.packb, values))


def use(store: Store) -> None:
    """Do what a replica does with any store that it has accepted."""
    assert contents(reloaded(store)) == contents(store)
    assert isinstance(store.changed_at("Shop") + store.revision + store.time_us + store.uptime_us + store.size, int)
    assert type(store.origin) is type(store.entry_id) is bytes
    for space in store.spaces.values():
        space.write(b"new", b"")


def decoded_cheaply(message_type: bytes, frames: list[bytes]) -> messages.Operation | None:
    """Return a request, or None if it is malformed. The peer's thread decodes it, so that must be cheap."""

    def decode() -> messages.Operation | None:
        with contextlib.suppress(RemoteProtocolError):
            return messages.decode_request(message_type, frames)
        return None

    return check_cost(decode, sum(map(len, frames)), steps_per_byte=20, memory_per_byte=100)


def test_nested_lengths_allocate_nothing() -> None:
    caller = b"\xdc\x75\x30" * 1000 + bytes(30_000)
    for header in (b"\xdc\1\0" * 1000, msgpack.packb(("Queries", [], [caller], 1.0))):
        assert decoded_cheaply(OBJECT_QUERY, [PREFIX + header, b""]) is None


def test_error_message_for_large_request_is_cheap() -> None:
    fields: Any = 0
    for _ in range(7):
        fields = [fields] * 5
    assert decoded_cheaply(OBJECT_QUERY, [PREFIX + msgpack.packb(fields), b""]) is None


def test_bound_with_many_elements_is_refused() -> None:
    assert key_range((None,) * 64, None)
    with pytest.raises(ValueError, match="more than 64 elements"):
        key_range((None,) * 65, None)


def test_scan_compares_only_strings() -> None:
    Leader(store := KeyValue())
    with pytest.raises(TypeError, match="must be strings"):
        store.scan((2**1000,), start=(Decimal(1),))  # type: ignore[arg-type]


@pytest.mark.parametrize(("value", "reason"), [(1 << 2_000_000, "1024 bits"), ([set()] * 300_000, "Table")], ids="ab")
def test_caller_refuses_value_that_is_costly_to_decode(value: object, reason: str) -> None:
    leader = Leader(shop := Shop())
    with pytest.raises(ValueError, match=f"arguments of Shop.put: .*{reason}"):
        leader.invocation(shop.put, "key", value)


def test_no_request_stops_the_executor(seed: int, fuzz_seconds: float | None) -> None:
    first = Leader(shop := Shop())
    session_id, manifest = first.request(OpenSession(), ADMIN)[1], first.services.manifest
    calls = [first.invocation(shop.put, ("a", 1), {"b": [2.5]}, 0, key="k"), first.invocation(shop.put, 1, 2)]
    operations: list[messages.Operation] = [
        OpenSession(),
        Commands(session_id, 1, "b", calls),
        Commands(session_id, 1, None, [(messages.DROP, None, b"Shop", b""), ("Shop.missing", None, b"", b"")]),
        Announce("b", START_US, manifest),
        Announce("b", START_US, manifest),
        messages.Queries(calls),
        messages.ReadState(1, ("Shop", b"notes")),
        messages.ReadEntries(1, b"id"),
        messages.ReadTable("Shop.stock", b"", None),
        messages.Wait(("Shop.orders", "Shop.stock"), 7, bytes(16)),
        messages.WatchTable("Shop.stock", b"", None, 1, Position(b"id", 1, 1)),
    ]
    # The second leader waits for an upgrade, so it consults the manifests.
    leaders = [Leader(each, first.store, members="ab") for each in (Shop(), {"Shop": NewShop()})]
    numbers = iter(range(2, 2**62))

    def draw(random: Random) -> tuple[bytes, list[bytes]]:
        if isinstance(operation := random.choice(operations), Commands):
            operation = operation._replace(number=next(numbers))
        message_type, (header, body) = messages.encode_request(operation)
        if not body or random.random() < 0.4:
            return message_type, [PREFIX + damaged(random, header.removeprefix(PREFIX)), body]
        if isinstance(operation, Announce):
            return message_type, [header, damaged(random, body)]
        return message_type, [header, mutated(random, body).ljust(len(body))[: len(body)]]

    def check(request: Any) -> None:
        operation = decoded_cheaply(*request)
        if not isinstance(operation, (Commands, OpenSession, Announce)):
            return
        for leader in leaders:
            messages.decode_response([Response(*leader.request(operation, ADMIN)).encode()])
            leader.call(("Shop.missing", None, b"", b""))
            leader.proposals.clear()
        if isinstance(operation, Commands) and operation.number > 2**62:
            # No later batch of this session would run.
            leaders[:] = [Leader(each, first.store, members="ab") for each in (Shop(), {"Shop": NewShop()})]

    assert fuzz(seed, fuzz_seconds, draw, check)
    # A timed run can end after a few inputs, or just after the leaders were replaced.
    if fuzz_seconds is None:
        assert leaders[0].services.invoker.status()["commands"]["Shop.put"]["calls"]


def test_no_response_breaks_the_session(seed: int, fuzz_seconds: float | None) -> None:
    position, refusal = Position(b"id", 1, 2), messages.refusal(DiskFullError("full"))
    opened = Response(Status.OK, bytes(messages.SESSION_ID_SIZE), position).encode()
    results = (b"\0\1", messages.returned(b"\1", {"A": {"b": b""}}), b"\4later", messages.SKIPPED, refusal)
    responses = [
        opened,
        *(Response(Status.OK, [each], position).encode() for each in results),
        Response(Status.REFUSED, refusal).encode(),
        Response(Status.NOT_LEADER, "b").encode(),
        Response(Status.SESSION_EXPIRED).encode(),
    ]
    codec = Leader(Shop()).services.catalog.definitions["Shop"].codec

    def draw(random: Random) -> tuple[CallKind, list[bytes]]:
        frames = [
            *random.choice([[], [opened]]),
            PREFIX + damaged(random, random.choice(responses).removeprefix(PREFIX)),
        ]
        return random.choice([CallKind.COMMAND, CallKind.QUERY]), frames

    def check(case: Any) -> None:
        session, replies = CallSession([("a", "tcp://10.0.0.1:1"), ("b", "tcp://10.0.0.2:1")], b"", "a"), list[Any]()
        session.post, session.applied = lambda function: function(0), lambda: position
        session.set_routing(Routing("a", "", {}, None, True, lambda _, reply: replies.append(reply)), 0)
        call = Call(case[0], "Shop.put", b"", None, 1)
        call.sink = future = Future[bytes]()
        session.submit(call)
        for frame in case[1]:
            session.tick(0)
            with contextlib.suppress(RemoteProtocolError):
                replies[-1](frame)
        session.tick(1)
        if future.exception(0) is None:
            with contextlib.suppress(ZmqRaftError):
                messages.decode_result(codec, future.result())

    assert fuzz(seed, fuzz_seconds, draw, check)


def history() -> list[tuple[Store, bytes]]:
    """Return some entries, each with the store before it."""
    leader = Leader(shop := Shop())
    leader.apply(shop.put, "tea", 2, 5)
    stores = [NO_DATA, *(proposal.store for proposal in leader.proposals)]
    return [(store, proposal.payloads[0]) for store, proposal in zip(stores, leader.proposals, strict=False)]


def test_entries(seed: int, fuzz_seconds: float | None) -> None:
    cases = history()

    def draw(random: Random) -> tuple[int, bytes]:
        body = damaged(random, cases[number := random.randrange(len(cases))][1][len(entries.MAGIC) :])
        return number, random.choice([b"", entries.FRAGMENT_MAGIC + b"\3"]) + entries.MAGIC + body

    def check(case: Any) -> None:
        with contextlib.suppress(ReplicaFailedError):
            use(entries.apply(cases[case[0]][0], 1, case[1]))

    assert fuzz(seed, fuzz_seconds, draw, check)


def test_snapshots(seed: int, fuzz_seconds: float | None) -> None:
    store = history()[-1][0]
    snapshot = b"".join(store.parts())

    def check(data: Any) -> None:
        loader = SnapshotLoader()
        try:
            loader.feed(data[:100])
            loader.feed(data[100:])
            loaded = loader.finish()
        except CorruptionError:
            return
        use(loaded)

    # The length of an array must not be allocated before its items arrive.
    check(b"\xdd\x7f\xff\xff\xff")
    assert fuzz(seed, fuzz_seconds, lambda random: damaged(random, snapshot), check)
