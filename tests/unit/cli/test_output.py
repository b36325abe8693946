"""Escaping, and JSON encoding of data and log records."""

from __future__ import annotations

import io
import json
import logging
import math
import random
import sys
from typing import Any

import pytest

from zmqraft._logging import _CONTROLS, escape_controls
from zmqraft.cli.commands import run_command
from zmqraft.cli.output import JsonFormatter, Output, encode_data, notice

HOSTILE = "ü\x1b]0;owned\x07\x9d\r\u202e[red]"
ESCAPED = r"ü\u001b]0;owned\u0007\u009d\u000d\u202e[red]"


@pytest.mark.parametrize("is_terminal", [False, True])
def test_only_piped_bytes_keep_control_characters(is_terminal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(buffer := io.BytesIO()))
    monkeypatch.setattr("zmqraft.cli.output.is_terminal", lambda: is_terminal)
    monkeypatch.setenv("COLUMNS", "100")
    output = Output()
    output.line(data := HOSTILE.encode() + b"\t\x9b")
    output.line(HOSTILE)
    output.json({"key": HOSTILE})
    output.table(["name"], [[f"{HOSTILE}\nforged"]])
    raw, text, record, table = buffer.getvalue().split(b"\n", 3)
    assert raw == (f"{ESCAPED}\t\\x9b".encode() if is_terminal else data)
    assert text.decode() == ESCAPED
    assert record.decode().isprintable()
    assert json.loads(record) == {"key": HOSTILE}
    assert rf"{ESCAPED}\nforged" in table.decode()


def test_table_is_aligned(capsys: pytest.CaptureFixture[str]) -> None:
    Output().table(["id", "state", "term"], [["界界", "[red]", "7"], ["b", "a\tb"]], right_align_from=2)
    assert capsys.readouterr().out.splitlines() == ["id    state  term", "界界  [red]     7", r"b     a\tb"]


def test_wide_table_continues_below(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.cli.output.is_terminal", lambda: True)
    monkeypatch.setenv("COLUMNS", "16")
    Output().table(["id", "state", "term", "last"], [["a", "leader", "220190", "9"]], right_align_from=2)
    assert capsys.readouterr().out.splitlines() == [
        "id  state",
        "a   leader",
        "",
        "id    term  last",
        "a   220190     9",
    ]


@pytest.mark.parametrize("width", [None, 1, 20, 80])
def test_table_has_every_value(
    width: int | None, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmqraft.cli.output.is_terminal", lambda: width is not None)
    monkeypatch.setenv("COLUMNS", str(width))
    generator = random.Random(1)
    for count in range(1, 12):
        columns = [f"column{position}" for position in range(count)]
        row = [f"{position}:" + "x" * generator.choice([0, 5, 30, 11_000]) for position in range(count)]
        Output().table(columns, [row], right_align_from=2)
        assert {*capsys.readouterr().out.split()} == {*columns, *row}


@pytest.mark.parametrize("is_terminal", [False, True])
def test_many_items_print_like_single_ones(is_terminal: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.cli.output.is_terminal", lambda: is_terminal)
    parts = [HOSTILE.encode(), b"", b"\n", b"a\n\n", b"\xc2", b"\x9b"]
    records = [{"key": HOSTILE}, {}, {"numbers": [2**60, math.nan, 1], "text": "\udc80\x7f\n,\0NaN,\0"}]
    cases: list[tuple[Any, Any, Any]] = [
        (Output.write, Output.write_all, parts),
        (Output.line, Output.lines, parts),
        (Output.json, Output.json_lines, records),
    ]
    for write_one, write_many, items in cases:
        monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(buffer := io.BytesIO()))
        for item in items:
            write_one(Output(), item)
        expected = buffer.getvalue()
        write_many(Output(), [])
        write_many(Output(), items)
        assert buffer.getvalue() == expected * 2


def test_partial_write_is_continued(monkeypatch: pytest.MonkeyPatch) -> None:
    class Unbuffered(io.BytesIO):
        def write(self, data: Any) -> int:
            return super().write(data[:3])

    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(buffer := Unbuffered()))
    Output().line("more than three")
    assert buffer.getvalue() == b"more than three\n"


def test_each_control_character_is_escaped_on_its_own() -> None:
    characters = [*map(chr, range(0x10000))]
    assert [each for each in characters if escape_controls(each) != each] == _CONTROLS.findall("".join(characters))


def test_json_is_exact_in_every_parser(capsys: pytest.CaptureFixture[str]) -> None:
    safe = 2**53 - 1
    Output().json({"numbers": (safe, -safe, safe + 1, -safe - 1), "nested": [{"bytes": b"a", "float": math.nan}]})
    assert json.loads(capsys.readouterr().out) == {
        "numbers": [safe, -safe, "9007199254740992", "-9007199254740992"],
        "nested": [{"bytes": {"$base64": "YQ=="}, "float": {"$float": "nan"}}],
    }


def test_messages_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    notice(HOSTILE)
    assert run_command(["status", "-c", "missing\x1b[2J"])
    first, second = capsys.readouterr().err.splitlines()
    assert first == f"zmqraft: {ESCAPED}"
    assert r"missing\u001b[2J" in second


@pytest.mark.parametrize(
    ("data", "encoding", "fields"),
    [
        (b"text", "text", {"data": "text"}),
        ("ünï\n\0".encode(), "text", {"data": "ünï\n\0"}),
        (b"\xff\x00", "text", {"data": "/wA=", "encoding": "base64"}),
        (b"\xff\x00", "hex", {"data": "ff00", "encoding": "hex"}),
        (b"text", "base64", {"data": "dGV4dA==", "encoding": "base64"}),
    ],
)
def test_encode_data(data: bytes, encoding: str, fields: dict[str, str]) -> None:
    assert encode_data(data, encoding) == fields


def test_json_log_format() -> None:
    try:
        raise ValueError("two\nlines")
    except ValueError as error:
        record = logging.LogRecord("zmqraft.x", logging.WARNING, "", 0, "peer %s\nfailed", ("a",), None)
        record.exc_info = (ValueError, error, error.__traceback__)
    record.created = 0.5
    record.peer = "a"
    record.path = io
    line = JsonFormatter().format(record)
    assert "\n" not in line
    fields = json.loads(line)
    assert fields.pop("exception").endswith("ValueError: two\nlines")
    assert fields == {
        "time": "1970-01-01T00:00:00.500Z",
        "level": "warning",
        "logger": "zmqraft.x",
        "message": "peer a\nfailed",
        "peer": "a",
        "path": repr(io),
    }
