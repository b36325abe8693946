"""The Python calls of mixed traffic, which must cost about as much as one repeated call, and of a first start."""

from __future__ import annotations

import inspect
import itertools
import sys
import threading
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple

from bench.harness.processes import BenchError, Worker
from bench.harness.workloads import repeat_concurrently
from bench.systems.machines import AsyncDictionary
from bench.systems.mix import SeatTakenError, Theater, Ticket
from zmqraft import KeyValue, Replicated
from zmqraft import asyncio as aio
from zmqraft.replicated import ObjectLimits
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.caller.calls import hash_key
from zmqraft.replicated.leader.inline import InlineLeader
from zmqraft.replicated.messages import Commands, Invocation, OpenSession, decode_result
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.records import Store


class _Step(NamedTuple):
    """A command of `Theater` for any seat."""

    method: str
    arguments: dict[str, object]
    expected: object
    has_key: bool = False


_SEATS: Final = [f"seat{number}" for number in range(20)]
_TAKEN_SEAT: Final = "taken"
_HOLD: Final = _Step("hold", {"user": "ada"}, 50)
_REFUSED: Final = _Step("hold", {"seat": _TAKEN_SEAT, "user": "bob"}, SeatTakenError)
_IN_TURN: Final = [_HOLD, _Step("discount", {"amount": 5}, 45), _Step("release", {}, "ada")]
#: Of ten commands, three have an idempotency key, and one raises.
_MIX: Final = [*[_HOLD._replace(has_key=True), *_IN_TURN[1:]] * 3, _REFUSED]
_TICKET_COUNT: Final = 100
_OBJECT_COUNT: Final = 100
_TASK_COUNT: Final = 200
_CALLS_PER_TASK: Final = 5
#: Timers and split batches only add calls, so the lowest count is kept.
_ATTEMPTS: Final = 3


def rows(directory: Path) -> list[tuple[str, float, float]]:
    """Return the name, the upper limit and the measured value of each count."""
    # Threads keep their profile function, so they get a process of their own.
    with Worker(directory / "mixed.out", _count_on_peers, directory) as worker:
        queries, read_index = worker.receive()
    return [
        ("executor's Python calls per command, with three in turn", 21, _calls_per_command(_IN_TURN)),
        ("executor's Python calls per command that raises", 60, _calls_per_command([_REFUSED] * 4)),
        ("executor's Python calls per command of a mix", 30, _calls_per_command(_MIX)),
        ("Python calls per dataclass of a fingerprint", 8, _calls_per_fingerprinted_dataclass()),
        (f"Python calls per object of a first start with {_OBJECT_COUNT}", 1200, _calls_per_new_object()),
        ("Python calls in replicated.leader per query, with two in turn", 11, queries),
        ("Python calls per concurrent read_index()", 80, read_index),
    ]


class _Counter:
    """Counts the Python calls of the threads whose profile function is `record`."""

    def __init__(self) -> None:
        self.count = 0
        #: Only the functions below this directory count.
        self.directory = ""

    def record(self, frame: FrameType, event: str, _argument: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(self.directory):
            self.count += 1


def _count(function: Callable[[], Any]) -> tuple[int, Any]:
    """Return the Python calls of a function, and its result."""
    counter = _Counter()
    sys.setprofile(counter.record)
    try:
        result = function()
    finally:
        sys.setprofile(None)
    return counter.count, result


def _require(actual: object, expected: object) -> None:
    """Keep a wrong result from passing as a cheap one."""
    if actual != expected:
        raise BenchError(f"expected {expected!r}, but got {actual!r}")


def _leader(objects: Sequence[Replicated]) -> InlineLeader:
    return InlineLeader("bench", catalog_of(objects), ObjectLimits(), Store({}), time.time_ns() // 1000)


def _calls_per_command(steps: Sequence[_Step]) -> float:
    """Return the calls per command of a batch that repeats some steps for each seat."""

    def invocation(step: _Step, seat: str) -> Invocation:
        name = f"Theater.{step.method}"
        arguments = codec.encode({"seat": seat, **step.arguments})
        key = hash_key(uuid.uuid4().hex) + codec.fingerprint(name, arguments, {}) if step.has_key else None
        return name, key, arguments, b""

    def outcome(result: bytes) -> object:
        try:
            return decode_result(codec, result)
        except SeatTakenError:
            return SeatTakenError

    leader = _leader([Theater()])
    codec = leader.services.catalog.definitions["Theater"].codec
    leader.call(invocation(_HOLD, _TAKEN_SEAT))
    _, session = leader.request(OpenSession())
    # The first batch fills caches.
    for sequence in (1, 2):
        calls = [invocation(step, seat) for seat in _SEATS for step in steps]
        total, (_, results) = _count(partial(leader.request, Commands(session, sequence, None, calls)))
        _require([*map(outcome, results)], [step.expected for step in steps] * len(_SEATS))
    return total / len(calls)


def _calls_per_fingerprinted_dataclass() -> float:
    codec = Codec([], [Ticket])
    arguments = codec.encode({"tickets": [Ticket("ada", price) for price in range(_TICKET_COUNT)]})
    expected = codec.fingerprint("Theater.sell", arguments, {})
    total, fingerprint = _count(lambda: codec.fingerprint("Theater.sell", arguments, {}))
    _require(fingerprint, expected)
    return total / _TICKET_COUNT


def _calls_per_new_object() -> float:
    leader = _leader([type(f"Store{number}", (KeyValue,), {})() for number in range(_OBJECT_COUNT)])
    total, _ = _count(leader.run)
    codec = leader.services.catalog.definitions["Store0"].codec
    decode_result(codec, leader.call(("Store0.put", None, codec.encode({"key": "a", "value": 1}), b"")))
    return total / _OBJECT_COUNT


async def _count_on_peers(_: object, directory: Path) -> tuple[float, float]:
    """Return the calls of all threads per query, and per ``read_index()``."""

    async def count(call: Callable[[], Awaitable[object]]) -> float:
        totals = []
        for _ in range(_ATTEMPTS):
            before = counter.count
            await repeat_concurrently(call, _CALLS_PER_TASK, _TASK_COUNT)
            totals.append(counter.count - before)
        return min(totals) / (_CALLS_PER_TASK * _TASK_COUNT)

    async def query() -> None:
        method, expected = next(queries)
        _require(await client.query(method, "seat"), expected)

    async def read_index() -> None:
        _require(await raft.read_index(timeout=None) > 0, True)

    counter = _Counter()
    threading.setprofile(counter.record)
    sys.setprofile(counter.record)
    # Deadlines split batches by time, so with a timeout, the count of calls would depend on speed.
    async with aio.ZmqRaft.local(AsyncDictionary, directory / "read_index") as raft:
        await raft.apply(b"key=value", timeout=None)
        per_read_index = await count(read_index)
    # The client and the transport do the same for any method, which would dilute a regression.
    counter.directory = str(Path(inspect.getfile(InlineLeader)).parent)
    async with (
        aio.Peer.local(Theater(), directory / "queries", timeout=None),
        aio.Client.from_config(directory / "queries" / "zmqraft.json", timeout=None) as client,
    ):
        price = await client.apply(Theater.hold, "seat", "ada")
        queries = itertools.cycle([(Theater.is_free, False), (Theater.ticket, Ticket("ada", price))])
        return await count(query), per_read_index
