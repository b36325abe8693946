"""zmqraft and zmq-raft decode the same frames to the same values, except for the listed differences.

``--seed`` selects other frames.
"""

from __future__ import annotations

import base64
import json
import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Any

import msgpack

from support.node import LONG, NodeProcess
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol import ABSENT, FramesProtocol, Protocols
from zmqraft.testing.entries import random_entry

COUNT = 300_000 if LONG else 20_000
RECORDED = Path(__file__).parents[1] / "compat"
PROTOCOLS: dict[str, FramesProtocol] = {
    protocol.name: protocol
    for protocol in (
        Protocols.REQUEST_VOTE,
        Protocols.APPEND_ENTRIES,
        Protocols.INSTALL_SNAPSHOT,
        Protocols.REQUEST_UPDATE,
        Protocols.CONFIG_UPDATE,
        Protocols.REQUEST_ENTRIES,
        Protocols.REQUEST_CONFIG,
        Protocols.REQUEST_LOG_INFO,
        Protocols.STATE_BROADCAST,
    )
}
BATCH = 1000
Message = tuple[str, str, list[bytes]]

#: The only allowed differences: frames that zmq-raft decodes and we refuse. No correct sender produces them. Each has a
#: reason and the text of our error.
REFUSED_BY_US = [
    # zmq-raft chooses the decoder by the type, and does not check the type again.
    ("a message of another type", re.compile(r": type: expected ")),
    # zmq-raft ignores zero bytes after the 8th (docs/protocol.md, "Frames").
    ("an integer of more than 8 bytes", re.compile(r": a uint must have 1 to 8 bytes, not ")),
    # zmq-raft accepts numbers above 2^53 - 1 in MessagePack and as the term of an entry, and rounds the former.
    ("an integer beyond 2^53 - 1", re.compile(r": an integer must be at most |: a term must be 0 to ")),
    # zmq-raft accepts any frame as a log entry here, and checks it later, when it appends or reads the entry.
    ("no log entry", re.compile(r": a log entry( must have more than|'s type must be) ")),
    # zmq-raft puts U+FFFD for what is not UTF-8, so that two ids may become one.
    ("no UTF-8", re.compile(r": not UTF-8 at byte |a string is not UTF-8")),
    # zmq-raft passes over what follows the value, as when a frame has lost its beginning.
    ("bytes behind a value of MessagePack", re.compile(r"bytes follow the MessagePack value")),
    # zmq-raft has these kinds of values too: keys that are no strings, and extension types. Nothing here has them.
    (
        "MessagePack of other kinds",
        re.compile(r"MessagePack of type 0x|: the keys? of a map |: JSON cannot represent "),
    ),
]


# --- what is decoded ------------------------------------------------------------------------------------------------


def recorded() -> Iterator[Message]:
    for case in json.loads((RECORDED / "frames.json").read_text())["rpcs"]:
        if case["rpc"] in PROTOCOLS:
            direction = "request" if case["dir"] == "request" else "reply"
            yield case["rpc"], direction, [bytes.fromhex(frame) for frame in case["frames"]]


def generated(random: Random) -> Iterator[Message]:
    while True:
        name = random.choice(list(PROTOCOLS))
        direction = random.choice(["request", "reply"])
        if name == "StateBroadcast":
            direction = "request"
        frames = well_formed(random, PROTOCOLS[name], direction)
        while random.random() < 0.4:
            frames = changed(random, frames)
        yield name, direction, frames


def well_formed(random: Random, protocol: FramesProtocol, direction: str) -> list[bytes]:
    fields = protocol.request_fields if direction == "request" else protocol.response_fields
    frames: list[bytes] = []
    for field in fields:
        frames += random_frames(random, protocol, field)
    return frames


def random_frames(random: Random, protocol: FramesProtocol, field: str) -> list[bytes]:
    """Return random frames for a field of a message."""
    if field == "type":
        assert protocol.message_type is not None
        return [protocol.message_type]
    if field in ("secret", "data", "chunk"):
        return [random.randbytes(random.randrange(20))]
    if field in ("entries", "entries_or_chunk"):
        return [random_entry(random, 1, random.randrange(1, 2**20)).to_bytes() for _ in range(random.randrange(4))]
    if field in ("candidate_id", "leader_id") and protocol in (
        Protocols.REQUEST_VOTE,
        Protocols.APPEND_ENTRIES,
        Protocols.INSTALL_SNAPSHOT,
    ):
        return [random.choice(["1", "tcp://127.0.0.1:8047", "", "\u00e9\u4e2d\U0001f600"]).encode()]
    if field in ("ok", "granted", "success", "is_leader"):
        return [random.choice([b"", b"\x01", b"\x00", b"\xff", b"\x00\x01", b"\x01\x00"])]
    if field in ("peers", "leader_id", "index_or_leader_id", "index_or_leader_id_or_error", "leader_id_or_snapshot"):
        return [msgpack.packb(random_value(random))]
    return [random_uint(random)]


def random_uint(random: Random) -> bytes:
    if random.random() < 0.1:
        return b""
    value = random.randrange(2 ** random.choice([1, 8, 16, 24, 31, 32, 33, 48, 53]))
    size = max(1, (value.bit_length() + 7) // 8)
    return value.to_bytes(size + (random.randrange(3) if random.random() < 0.2 else 0), "little")


def random_value(random: Random, depth: int = 2) -> Any:
    """Return a random value of the types that zmq-raft sends as MessagePack."""
    chosen = random.randrange(9 if depth else 7)
    if chosen == 7:
        return [random_value(random, depth - 1) for _ in range(random.randrange(4))]
    if chosen == 8:
        return {random.choice(["old", "new", "name", "message"]): random_value(random, depth - 1) for _ in range(2)}
    return random.choice(
        [
            None,
            True,
            False,
            "tcp://127.0.0.1:8047",
            random.randrange(-(2**31), 2 ** random.choice([7, 16, 31, 32, 53])),
            float(2 ** random.randrange(30, 53)),
            random.random(),
        ]
    )


def changed(random: Random, frames: Sequence[bytes]) -> list[bytes]:
    """Return the frames with a mistake that no correct sender makes."""
    frames = list(frames)
    chosen = random.randrange(7)
    if chosen == 0:
        return frames[: random.randrange(len(frames) + 1)]
    if chosen == 1:
        return [*frames, random.randbytes(random.randrange(30))]
    if not frames:
        return frames
    place = random.randrange(len(frames))
    frame = frames[place]
    if chosen == 2:
        frames[place] = frame[: random.randrange(len(frame) + 1)]
    elif chosen == 3:
        frames[place] = frame + bytes(random.randrange(1, 9))
    elif chosen == 4:
        frames[place] = random.randbytes(random.randrange(12))
    elif chosen == 5 and frame:
        at = random.randrange(len(frame))
        frames[place] = frame[:at] + bytes([frame[at] ^ 1 << random.randrange(8)]) + frame[at + 1 :]
    elif chosen == 6:
        del frames[place]
    return frames


# --- what comes out, in one form ------------------------------------------------------------------------------------


def by_us(message: Message) -> list[Any] | str:
    name, direction, frames = message
    protocol = PROTOCOLS[name]
    try:
        values = protocol.decode_request(frames) if direction == "request" else protocol.decode_response(frames)
    except RemoteProtocolError as error:
        return str(error)
    fields = protocol.request_fields if direction == "request" else protocol.response_fields
    # zmq-raft ignores frames beyond those that it knows.
    if name == "RequestUpdate" and direction == "reply":
        values = values[:2]
    # zmq-raft has repeated frames as values of their own, not as a list.
    if fields[-1:] in (("entries",), ("entries_or_chunk",)):
        values = (*values[:-1], *values[-1])
    return [plain(value) for value in values]


def plain(value: Any) -> Any:
    if isinstance(value, bytes):
        return ("bytes", value)
    if value is ABSENT:
        return None
    if isinstance(value, dict):
        return {key: plain(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(each) for each in value]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value


def by_node(result: dict[str, Any]) -> list[Any] | str:
    return str(result["error"]) if "error" in result else [plain_of_node(value) for value in result["values"]]


def plain_of_node(value: Any) -> Any:
    if isinstance(value, list):
        return [plain_of_node(each) for each in value]
    if isinstance(value, dict):
        if "bytes" in value:
            return ("bytes", base64.b64decode(value["bytes"]))
        if "map" in value:
            return {key: plain_of_node(each) for key, each in value["map"]}
        return None if "absent" in value else {"NaN": "nan", "Infinity": "inf", "-Infinity": "-inf"}[value["number"]]
    return value


def same(ours: list[Any], theirs: list[Any]) -> bool:
    """Compare decoded values. zmq-raft may leave out values at the end that are None here."""
    length = max(len(ours), len(theirs))
    fill = [None] * length
    return rounded([*ours, *fill][:length]) == rounded([*theirs, *fill][:length])


def rounded(value: Any) -> Any:
    """Convert numbers to floats, since JavaScript shows large floats without a decimal point."""
    if isinstance(value, list):
        return [rounded(each) for each in value]
    if isinstance(value, dict):
        return {key: rounded(each) for key, each in value.items()}
    return float(value) if type(value) in (int, float) else value


def test_both_decode_the_same(seed: int) -> None:
    random = Random(seed)
    messages = list(recorded())
    source = generated(random)
    messages += [next(source) for _ in range(COUNT - len(messages))]
    counts: Counter[str] = Counter()
    unexplained = []
    with NodeProcess("frames.js") as node:
        for start in range(0, len(messages), BATCH):
            batch = messages[start : start + BATCH]
            sent = [[name, way, [base64.b64encode(frame).decode() for frame in frames]] for name, way, frames in batch]
            for message, result in zip(batch, node.call("decode", messages=sent), strict=True):
                ours, theirs = by_us(message), by_node(result)
                verdict = compare(message, ours, theirs)
                counts[verdict] += 1
                if verdict == "unexplained":
                    unexplained.append((message, ours, theirs))
        assert node.stop() == 0, node
    assert not unexplained, (counts, unexplained[:5])
    # Some messages must be valid, and some must not.
    assert counts["same values"] > COUNT / 4
    assert counts["refused by both"] > COUNT / 20
    assert counts["no log entry"] > 0


def compare(message: Message, ours: list[Any] | str, theirs: list[Any] | str) -> str:
    """Return how the results for a message relate. "unexplained" is a failure."""
    if isinstance(ours, str) and isinstance(theirs, str):
        return "refused by both"
    if isinstance(ours, list) and isinstance(theirs, list) and same(ours, theirs):
        return "same values"
    if isinstance(ours, str) and isinstance(theirs, list):
        return next((reason for reason, error in REFUSED_BY_US if error.search(ours)), "unexplained")
    return "unexplained"
