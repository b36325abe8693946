"""Fuzz every decoder of network input, in both builds.

A decoder may raise only RemoteProtocolError, or LocalProtocolError and ValueError for locally supplied bytes. Anything
that it accepts must re-encode to the same bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from types import ModuleType
from typing import Any

import pytest

from support.builds import BUILDS, build_module, module_over
from support.fuzzing import check_cost, corpus_of, fuzz, mutated, mutated_frames, ticket_frames
from support.zmq_raft.golden import golden_frames, load
from zmqraft.client.session.requests import decode_cluster_info
from zmqraft.constants import RESEND
from zmqraft.errors import CommandError, RemoteProtocolError
from zmqraft.protocol import EntryBatch, LogEntry, Protocols
from zmqraft.protocol import results as call_frames
from zmqraft.protocol.packing import TICKET, decode_ticket
from zmqraft.storage.snapshot.context import parse_context

CASES = load("frames.json")
MESSAGES: dict[str, list[list[bytes]]] = {}
for _case in CASES["rpcs"]:
    MESSAGES.setdefault(f"{_case['rpc']} {_case['dir']}", []).append(golden_frames(_case))
ALL_FRAMES = [frames for messages in MESSAGES.values() for frames in messages]
FRAMES = sorted({frame for frames in ALL_FRAMES for frame in frames})
ENTRIES = [
    LogEntry.checkpoint(1, 1).to_bytes(),
    b"\x01" * 12 + b"\0" + b"\x02" + b"\0" * 6 + b"data",
    b"\x02" * 12 + b"\x01" + b"\x03" + b"\0" * 6 + bytes.fromhex("9192a131b07463703a2f2f3132372e302e302e313a31"),
]
SCALARS = (
    "decode_bytes",
    "decode_string",
    "decode_uint",
    "decode_nuint",
    "decode_bool",
    "decode_json",
    "decode_request_id",
    "check_entry",
)
PROTOCOLS = sorted(name for name in vars(Protocols) if name.isupper())


def outcome(call: Callable[[], Any], *allowed: type[Exception]) -> object:
    """Return the result of a call, in a form that can be compared between builds."""
    try:
        result = call()
    except (RemoteProtocolError, *allowed) as error:
        return type(error).__name__, str(error)
    return repr(result)


def test_golden_messages_are_loaded() -> None:
    assert len(ALL_FRAMES) > 20
    assert len(FRAMES) > 20


@pytest.mark.parametrize("name", SCALARS)
def test_scalars(name: str, seed: int, fuzz_seconds: float | None) -> None:
    decoders = [getattr(build_module("frames", build), name) for build in BUILDS]

    def draw(random: Random) -> bytes:
        return mutated(random, random.choice(FRAMES + ENTRIES), FRAMES)

    def check(frame: object) -> None:
        assert len({str(outcome(lambda d=decode: d(frame))) for decode in decoders}) == 1
        if name == "decode_json":
            assert isinstance(frame, bytes)
            check_cost(lambda: outcome(lambda: decoders[0](frame)), len(frame), overhead=500)

    for frame in corpus_of("scalars"):
        check(frame)
    assert fuzz(seed, fuzz_seconds, draw, check)


@pytest.mark.parametrize("direction", ["request", "response"])
@pytest.mark.parametrize("name", PROTOCOLS)
def test_messages(name: str, direction: str, seed: int, fuzz_seconds: float | None) -> None:
    schemas: list[ModuleType] = [module_over("zmqraft.protocol.schema", "frames", build) for build in BUILDS]
    protocols = [getattr(schema.Protocols, name) for schema in schemas]

    def draw(random: Random) -> list[bytes]:
        frames = mutated_frames(random, ALL_FRAMES)
        if direction == "request" and frames and random.random() < 0.8:
            frames[0] = protocols[0].message_type or frames[0]
        return frames

    def check(frames: object) -> None:
        results = []
        for protocol in protocols:
            decode = getattr(protocol, f"decode_{direction}")
            results.append(outcome(lambda d=decode: d(frames)))
        assert len(set(map(str, results))) == 1
        if isinstance(results[0], str):
            # An accepted message can be sent again.
            protocol = protocols[0]
            values = getattr(protocol, f"decode_{direction}")(frames)
            again = getattr(protocol, f"encode_{direction}")(*values)
            assert str(getattr(protocol, f"decode_{direction}")(again)) == str(values)

    assert fuzz(seed, fuzz_seconds, draw, check)


def test_batches(seed: int, fuzz_seconds: float | None) -> None:
    modules = [build_module("log_index", build) for build in BUILDS]

    def draw(random: Random) -> list[bytes]:
        return [
            frame if random.random() < 0.7 else mutated(random, frame, ENTRIES)
            for frame in random.choices(ENTRIES, k=random.randint(0, 6))
        ]

    def check(frames: object) -> None:
        assert isinstance(frames, list)
        results = set()
        for module in modules:
            made = outcome(lambda m=module: m.EntryBatch.from_frames(5, frames).frames())
            built = outcome(lambda m=module: _built(m, frames))
            results.add((str(made), str(built)))
        assert len(results) == 1

    assert fuzz(seed, fuzz_seconds, draw, check)


def _built(module: ModuleType, frames: list[bytes]) -> list[bytes]:
    builder = module.BatchBuilder()
    for frame in frames:
        builder.append_frame(frame)
    batch: EntryBatch = builder.finish(5)
    return batch.frames()


def test_tables(seed: int, fuzz_seconds: float | None) -> None:
    """Packed entries are like those in an index file: their bytes, and a table of the offsets of their ends."""
    modules = [module_over("zmqraft.protocol.packing", "log_index", build) for build in BUILDS]

    def draw(random: Random) -> tuple[bytes, bytes]:
        frames = random.choices(ENTRIES, k=random.randint(1, 5))
        ends = [sum(map(len, frames[: number + 1])) for number in range(len(frames))]
        data = b"".join(frames)
        if random.random() < 0.5:
            data = mutated(random, data, ENTRIES)
        if random.random() < 0.5:
            ends[random.randrange(len(ends))] = random.choice((0, 1, 19, 20, len(data), len(data) + 1, 2**32 - 1))
        table = b"".join(end.to_bytes(4, "little") for end in ends)
        return table if random.random() < 0.8 else mutated(random, table), data

    def check(value: object) -> None:
        table, data = value  # type: ignore[misc]
        results = {str(outcome(lambda m=module: m.unpack(1, table, data).frames())) for module in modules}
        assert len(results) == 1
        if isinstance(outcome(lambda: modules[0].unpack(1, table, data)), str):
            assert modules[0].pack(modules[0].unpack(1, table, data)) == [table, data]

    assert fuzz(seed, fuzz_seconds, draw, check)


def test_tickets(seed: int, fuzz_seconds: float | None) -> None:
    """The reply to any accepted ticket can repeat its number."""

    def check(frames: object) -> None:
        assert isinstance(frames, list)
        try:
            ticket = decode_ticket(frames)
        except RemoteProtocolError:
            return
        if ticket is not None:
            assert TICKET.pack(*ticket) == frames[0]
            reply = Protocols.RESEND.encode_response(RESEND, ticket.number, 0)
            assert [*Protocols.RESEND.decode_response(reply)] == [RESEND, ticket.number, 0]

    assert fuzz(seed, fuzz_seconds, lambda random: mutated_frames(random, [ticket_frames(random, 9)]), check)


def test_queries(seed: int, fuzz_seconds: float | None) -> None:
    def draw(random: Random) -> list[bytes]:
        frames = call_frames.pack_queries(random.choices(FRAMES, k=random.randint(1, 5)))
        return [mutated(random, frame) if random.random() < 0.5 else frame for frame in frames]

    def check(frames: object) -> None:
        assert isinstance(frames, list)
        if isinstance(outcome(lambda: call_frames.unpack_queries(*frames)), str):
            assert [*call_frames.pack_queries(*call_frames.unpack_queries(*frames))] == frames

    assert fuzz(seed, fuzz_seconds, draw, check)


def test_results(seed: int, fuzz_seconds: float | None) -> None:
    good = call_frames.encode_results([b"value", None, call_frames.FORGOTTEN, call_frames.failure(CommandError, "no")])

    def check(frame: object) -> None:
        assert isinstance(frame, bytes)
        outcome(lambda: call_frames.to_outcomes(call_frames.decode(frame), 4))

    assert fuzz(seed, fuzz_seconds, lambda random: mutated(random, good, FRAMES), check)


def test_packed_request_ids(seed: int, fuzz_seconds: float | None) -> None:
    modules = [build_module("request_index", build) for build in BUILDS]
    records = [
        bytes([number]) * 12 + (3 * number).to_bytes(7, "little") + bytes([number % 3]) for number in range(1, 6)
    ]

    def draw(random: Random) -> bytes:
        data = b"".join(records[: random.randint(0, 5)])
        return mutated(random, data, records) if random.random() < 0.9 else data

    def check(data: object) -> None:
        results = set()
        for module in modules:
            index = module.RequestIndex(None)
            results.add(str(outcome(lambda i=index: i.add_packed(data, 10), ValueError)) + str(len(index)))
        assert len(results) == 1

    assert fuzz(seed, fuzz_seconds, draw, check)


def test_snapshot_context(seed: int, fuzz_seconds: float | None) -> None:
    from zmqraft.api import SnapshotContext
    from zmqraft.storage.snapshot.context import encode_context

    good = encode_context(SnapshotContext([("1", "tcp://127.0.0.1:1")], 3, bytes(12) + (1).to_bytes(8, "little"), 5))

    def check(data: object) -> None:
        assert isinstance(data, bytes)
        outcome(lambda: parse_context(data), ValueError)

    assert fuzz(seed, fuzz_seconds, lambda random: mutated(random, good), check)


def test_cluster_info(seed: int, fuzz_seconds: float | None) -> None:
    good = [b"\x01", b"\xa11", bytes.fromhex("9192a131b07463703a2f2f3132372e302e302e313a31")]

    def check(frames: object) -> None:
        assert isinstance(frames, list)
        outcome(lambda: decode_cluster_info(frames))

    assert fuzz(seed, fuzz_seconds, lambda random: mutated_frames(random, [good]), check)
