"""Entry factories and other helpers for testing a log."""

from __future__ import annotations

from zmqraft import constants
from zmqraft.server.engine.peers.inbound import unpack_append
from zmqraft.testing.contracts.entries import (
    batch_of,
    expire_request_ids,
    make_entry,
    random_entry,
    read_all,
    request_id_at,
)

__all__ = [
    "batch_of",
    "expire_request_ids",
    "make_entry",
    "random_entry",
    "read_all",
    "request_id_at",
    "to_append_entries",
]


def to_append_entries(frames: list[bytes]) -> list[bytes]:
    """Convert a PackedAppend request to zmq-raft's one frame per entry. ``frames`` start with the message type."""
    if frames[0] != constants.PACKED_APPEND:
        return frames
    head, entries = unpack_append(frames)
    return head + entries.frames()
