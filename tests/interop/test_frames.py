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

from support.storage.logs import random_entry
from support.zmq_raft.node import LONG, NodeProcess
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol import ABSENT, FramesProtocol, Protocols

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

#: The only allowed differences: frames that zmq-raft decodes and zmqraft rejects. No correct sender produces them.
#: Each has a reason and zmqraft's error message.
REJECTED_BY_ZMQRAFT = [
    # zmq-raft chooses the decoder by the type, and does not check the type again.
    ("a message of another type", re.compile(r": type: expected ")),
    # zmq-raft ignores zero bytes after the 8th (docs/protocol.md, "Frames").
    ("an integer of more than 8 bytes", re.compile(r": a uint must have 1 to 8 bytes, not ")),
    # zmq-raft accepts numbers above 2^53 - 1 in MessagePack and as the term of an entry, and rounds the former.
    ("an integer beyond 2^53 - 1", re.compile(r": an integer must be at most |: a term must be 0 to ")),
    # zmq-raft accepts any frame as a log entry here, and checks it later, when it appends or reads the entry.
    ("invalid log entry", re.compile(r": a log entry( must have more than|'s type must be) ")),
    # zmq-raft replaces invalid UTF-8 with U+FFFD, so two ids may collide.
    ("invalid UTF-8", re.compile(r": not UTF-8 at byte |a string is not UTF-8")),
    # zmq-raft ignores trailing bytes, as when a frame has lost its beginning.
    ("trailing bytes after a MessagePack value", re.compile(r"bytes follow the MessagePack value")),
    # zmq-raft also decodes non-string keys and extension types, which no message uses.
    (
        "MessagePack of other kinds",
        re.compile(r"MessagePack of type 0x|: the keys? of a map |: JSON cannot represent "),
    ),
]


# --- inputs --------- ------------------------------------------------------------------------------------------------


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
            frames = mutated(random, frames)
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


def mutated(random: Random, frames: Sequence[bytes]) -> list[bytes]:
    """Return the frames with an error that no correct sender makes."""
    frames = list(frames)
    chosen = random.randrange(7)
    if chosen == 0:
        return frames[: random.randrange(len(frames) + 1)]
    if chosen == 1:
        return [*frames, random.randbytes(random.randrange(30))]
    if not frames:
        return frames
    position = random.randrange(len(frames))
    frame = frames[position]
    if chosen == 2:
        frames[position] = frame[: random.randrange(len(frame) + 1)]
    elif chosen == 3:
        frames[position] = frame + bytes(random.randrange(1, 9))
    elif chosen == 4:
        frames[position] = random.randbytes(random.randrange(12))
    elif chosen == 5 and frame:
        at = random.randrange(len(frame))
        frames[position] = frame[:at] + bytes([frame[at] ^ 1 << random.randrange(8)]) + frame[at + 1 :]
    elif chosen == 6:
        del frames[position]
    return frames


# --- normalized outputs --------- ------------------------------------------------------------------------------------


def decode_by_zmqraft(message: Message) -> list[Any] | str:
    name, direction, frames = message
    protocol = PROTOCOLS[name]
    try:
        values = protocol.decode_request(frames) if direction == "request" else protocol.decode_response(frames)
    except RemoteProtocolError as error:
        return str(error)
    fields = protocol.request_fields if direction == "request" else protocol.response_fields
    # zmq-raft ignores frames beyond the ones it expects.
    if name == "RequestUpdate" and direction == "reply":
        values = values[:2]
    # zmq-raft returns repeated frames as separate values, not as a list.
    if fields[-1:] in (("entries",), ("entries_or_chunk",)):
        values = (*values[:-1], *values[-1])
    return [normalize(value) for value in values]


def normalize(value: Any) -> Any:
    if isinstance(value, bytes):
        return ("bytes", value)
    if value is ABSENT:
        return None
    if isinstance(value, dict):
        return {key: normalize(each) for key, each in value.items()}
    if isinstance(value, (list, tuple)):
        return [normalize(each) for each in value]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value


def decode_by_zmq_raft(result: dict[str, Any]) -> list[Any] | str:
    return str(result["error"]) if "error" in result else [normalize_node(value) for value in result["values"]]


def normalize_node(value: Any) -> Any:
    if isinstance(value, list):
        return [normalize_node(each) for each in value]
    if isinstance(value, dict):
        if "bytes" in value:
            return ("bytes", base64.b64decode(value["bytes"]))
        if "map" in value:
            return {key: normalize_node(each) for key, each in value["map"]}
        return None if "absent" in value else {"NaN": "nan", "Infinity": "inf", "-Infinity": "-inf"}[value["number"]]
    return value


def same(python: list[Any], javascript: list[Any]) -> bool:
    """Compare decoded values. zmq-raft may omit trailing values that are None here."""
    length = max(len(python), len(javascript))
    fill = [None] * length
    return rounded([*python, *fill][:length]) == rounded([*javascript, *fill][:length])


def rounded(value: Any) -> Any:
    """Convert numbers to floats, since JavaScript shows large floats without a decimal point."""
    if isinstance(value, list):
        return [rounded(each) for each in value]
    if isinstance(value, dict):
        return {key: rounded(each) for key, each in value.items()}
    return float(value) if type(value) in (int, float) else value


def test_decoders_agree(seed: int) -> None:
    random = Random(seed)
    messages = list(recorded())
    source = generated(random)
    messages += [next(source) for _ in range(COUNT - len(messages))]
    counts: Counter[str] = Counter()
    unexplained = []
    with NodeProcess("frames.js") as node:
        for start in range(0, len(messages), BATCH):
            batch = messages[start : start + BATCH]
            sent = [
                [name, direction, [base64.b64encode(frame).decode() for frame in frames]]
                for name, direction, frames in batch
            ]
            for message, result in zip(batch, node.call("decode", messages=sent), strict=True):
                python, javascript = decode_by_zmqraft(message), decode_by_zmq_raft(result)
                verdict = compare(message, python, javascript)
                counts[verdict] += 1
                if verdict == "unexplained":
                    unexplained.append((message, python, javascript))
        assert node.stop() == 0, node
    assert not unexplained, (counts, unexplained[:5])
    # Some messages must be valid, and some must not.
    assert counts["same values"] > COUNT / 4
    assert counts["rejected by both"] > COUNT / 20
    assert counts["invalid log entry"] > 0


def compare(message: Message, python: list[Any] | str, javascript: list[Any] | str) -> str:
    """Return how the results for a message relate. "unexplained" is a failure."""
    if isinstance(python, str) and isinstance(javascript, str):
        return "rejected by both"
    if isinstance(python, list) and isinstance(javascript, list) and same(python, javascript):
        return "same values"
    if isinstance(python, str) and isinstance(javascript, list):
        return next((reason for reason, error in REJECTED_BY_ZMQRAFT if error.search(python)), "unexplained")
    return "unexplained"
