"""JSON encoding of data and log records."""

from __future__ import annotations

import io
import json
import logging

import pytest

from zmqraft.cli.output import JsonFormatter, encode_data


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
