"""Encoding and decoding of single values (docs/protocol.md, "Frames")."""

from __future__ import annotations

import enum
from types import ModuleType
from typing import Any

import pytest

from support.zmq_raft.golden import load
from zmqraft.errors import LocalProtocolError, RemoteProtocolError

SCALARS = load("frames.json")["scalars"]
NO_BYTES = ["text", 1, None, [1], memoryview(b"abcd").cast("I"), memoryview(b"abcd")[::2]]


class Number(enum.IntEnum):
    SEVEN = 7


class Text(str):
    __slots__ = ()


@pytest.mark.parametrize(("name", "cases"), SCALARS.items(), ids=list(SCALARS))
def test_golden(frames: ModuleType, name: str, cases: list[dict[str, Any]]) -> None:
    kind, _, only_decoded = name.partition("_")
    for case in cases:
        frame, value = bytes.fromhex(case["hex"]), case["value"]
        decoded = getattr(frames, f"decode_{kind}")(frame)
        assert (decoded, type(decoded)) == (value, type(value)), case
        if not only_decoded:
            assert getattr(frames, f"encode_{kind}")(value) == frame


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("uint", [-1, 2**53, 2**64, -(2**64), 1.0, 1.9, True, False, None, "1", b"\x01"]),
        ("bool", [0, 1, None, "", b"", 1.0]),
        ("string", [b"text", 1, None, "\ud800", "ok\udfff"]),
        ("bytes", NO_BYTES),
        ("request_id", [b"", bytes(11), bytes(13)]),
    ],
)
def test_encode_rejects_invalid_value(frames: ModuleType, kind: str, values: list[Any]) -> None:
    for value in values:
        with pytest.raises(LocalProtocolError):
            getattr(frames, f"encode_{kind}")(value)


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("uint", [b"", bytes(9), b"\x01" + bytes(8), bytes(6) + b"\x20", b"\xff" * 7, b"\xff" * 8, b"\xff" * 100]),
        ("bytes", NO_BYTES),
        ("request_id", [b"", bytes(11), bytes(13)]),
    ],
)
def test_decode_rejects_invalid_frame(frames: ModuleType, kind: str, values: list[Any]) -> None:
    for value in values:
        with pytest.raises(RemoteProtocolError):
            getattr(frames, f"decode_{kind}")(value)


def test_rejects_integer_too_long_to_format(frames: ModuleType) -> None:
    """Python refuses to format more than 4300 digits, and raises ValueError."""
    for value in (10**5000, -(10**5000)):
        for encode in (frames.encode_uint, frames.encode_json):
            with pytest.raises(LocalProtocolError, match="not <int"):
                encode(value)


@pytest.mark.parametrize("frame", [b"\xff", b"\xc0\x80", b"\xed\xa0\x80", b"abc\xc5", b"\xf4\x90\x80\x80"])
def test_decode_string_rejects_invalid_utf8(frames: ModuleType, frame: bytes) -> None:
    with pytest.raises(RemoteProtocolError, match="not UTF-8 at byte"):
        frames.decode_string(frame)


@pytest.mark.parametrize("text", ["", "01", "żółw", "\x00", "\U0001f600", Text("sub")])
def test_string(frames: ModuleType, text: str) -> None:
    assert frames.encode_string(text) == text.encode()
    assert frames.decode_string(text.encode()) == text


def test_rejects_released_memoryview(frames: ModuleType) -> None:
    view = memoryview(b"abcd")
    view.release()
    with pytest.raises(LocalProtocolError):
        frames.encode_bytes(view)
    with pytest.raises(RemoteProtocolError):
        frames.check_entry(view)


@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview])
def test_accepts_any_buffer_type(frames: ModuleType, kind: Any) -> None:
    assert type(frames.decode_bytes(kind(b"abc"))) is bytes
    assert frames.decode_bytes(kind(b"abc")) == b"abc"
    assert type(frames.encode_bytes(kind(b"abc"))) is bytes
    assert frames.decode_uint(kind(b"\x2c\x01")) == 300
    assert frames.decode_string(kind(b"abc")) == "abc"
    assert frames.decode_json(kind(b"\xa1a")) == "a"
    assert frames.decode_request_id(kind(bytes(12))) == bytes(12)


@pytest.mark.parametrize(
    ("packed", "value"),
    [
        (b"\x7f", 127),
        (b"\xcc\x05", 5),
        (b"\xcc\xff", 255),
        (b"\xcd\x00\x05", 5),
        (b"\xcd\xff\xfe", 0xFFFE),
        (b"\xce\x00\x00\x00\x05", 5),
        (b"\xce\xff\xfe\xfd\xfc", 0xFFFEFDFC),
        (b"\xcf\x00\x1f\xff\xff\xff\xff\xff\xff", 2**53 - 1),
        (b"\xd0\xff", -1),
    ],
)
def test_json_integers_of_every_width(frames: ModuleType, packed: bytes, value: int) -> None:
    decoded = frames.decode_json(packed)
    assert (decoded, type(decoded)) == (value, int)
    for wrong in (packed[:-1], packed + b"\x00"):
        with pytest.raises(RemoteProtocolError):
            frames.decode_json(wrong)


def test_accepts_int_enum(frames: ModuleType) -> None:
    assert frames.encode_uint(Number.SEVEN) == b"\x07"
    assert frames.encode_json(Number.SEVEN) == b"\x07"


def test_request_id(frames: ModuleType) -> None:
    assert frames.encode_request_id(bytes(range(12))) == bytes(range(12))
    assert frames.decode_request_id(bytes(range(12))) == bytes(range(12))
    with pytest.raises(LocalProtocolError, match="must have 12 bytes"):
        frames.encode_request_id(type("Long", (bytes,), {"__len__": lambda _: 12})(b"short"))
