"""Encoding and decoding of messages, log entries and request ids.

All external input is validated here. Malformed input raises `RemoteProtocolError`, and the receiver drops and counts
the message. The wire format is specified in docs/protocol.md, "Frames" and "Messages".
"""

from __future__ import annotations

from zmqraft.constants import ABSENT
from zmqraft.protocol.frames import decode_json, decode_uint, encode_entry, encode_json, encode_uint
from zmqraft.protocol.log_entry import EntryType, LogEntry
from zmqraft.protocol.log_index import EntryBatch
from zmqraft.protocol.request_id import new_request_id, request_id_from_text, request_id_seconds, request_id_to_base64
from zmqraft.protocol.schema import FramesProtocol, Protocols

__all__ = [
    "ABSENT",
    "EntryBatch",
    "EntryType",
    "FramesProtocol",
    "LogEntry",
    "Protocols",
    "decode_json",
    "decode_uint",
    "encode_entry",
    "encode_json",
    "encode_uint",
    "new_request_id",
    "request_id_from_text",
    "request_id_seconds",
    "request_id_to_base64",
]
