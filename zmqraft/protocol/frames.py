"""Frame and message codecs: the compiled module, or its fallback `zmqraft.protocol._frames`."""

# ruff: noqa: F403, F405

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.protocol._frames import *
else:
    from zmqraft._speedups.frames import *

__all__ = [
    "MessageCodec",
    "check_entries",
    "check_entry",
    "decode_bool",
    "decode_bytes",
    "decode_json",
    "decode_nuint",
    "decode_request_id",
    "decode_string",
    "decode_uint",
    "encode_bool",
    "encode_bytes",
    "encode_entry",
    "encode_json",
    "encode_nuint",
    "encode_request_id",
    "encode_string",
    "encode_uint",
]
