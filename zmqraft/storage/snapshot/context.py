"""The configuration and the request ids that travel with a snapshot, in segments of its file that zmq-raft skips.

On disk, between CRCS and DATA (docs/protocol.md, "Context segments"; integers least significant byte first)::

    CONF  MessagePack map: index (of the CONFIG entry, 0 for none), peers (as in CONFIG entries), ours (true if no
          member ran zmq-raft)
    REQS  4 bytes version 1; 8 bytes: request ids from this time (seconds since the epoch) or earlier may be forgotten;
          then for each remembered id of an entry up to the snapshot's index, oldest first, its 12 bytes and 8 bytes for
          the index of the entry

CONF is missing if the configuration is unknown, and REQS if there are no ids. Snapshots of zmq-raft have neither.

A segment that cannot be decoded counts as damage. Without its configuration or its request ids, a peer might lose
updates or apply one twice.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import Final

from zmqraft.api.snapshot import SnapshotBase, SnapshotContext
from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import CorruptionError, RemoteProtocolError, shown
from zmqraft.protocol import decode_json, encode_json
from zmqraft.storage.fs.token_file import REMEDY, Segment, damage, encode_segment
from zmqraft.storage.request_index import RequestIndex
from zmqraft.storage.state.raft_persistence import check_peers

__all__ = ["check_receivable", "decode_context", "encode_context", "parse_context"]

_CONF: Final = b"CONF"
_REQS: Final = b"REQS"
_VERSION: Final = 1
_SEGMENT_HEAD: Final = struct.Struct("<4sI")
#: Version, seconds.
_REQS_HEAD: Final = struct.Struct("<IQ")


def check_receivable(current: SnapshotBase, index: int, term: int, size: int, context: SnapshotContext) -> None:
    """Raise ValueError if a log with the snapshot ``current`` cannot receive this one.

    Whatever would count as damage on the disk is refused here.
    """
    if not current.index < index <= INTEGER_MAX:
        raise ValueError(f"the snapshot (index {index}) is not newer than that of the log (index {current.index})")
    if not current.term <= term <= INTEGER_MAX:
        raise ValueError(f"the snapshot has term {term}, but the older one has term {current.term}")
    if not 0 <= size <= INTEGER_MAX:
        raise ValueError(f"the size of a snapshot must be 0 to {INTEGER_MAX}, not {size}")
    if context.peers is not None:
        check_peers(context.peers)
    if not 0 <= context.peers_index <= index:
        raise ValueError(
            f"a snapshot up to entry {index} cannot contain the configuration of entry {context.peers_index}"
        )
    if not 0 <= context.requests_forgotten_until <= INTEGER_MAX:
        raise ValueError(f"a time must be 0 to {INTEGER_MAX} s, not {context.requests_forgotten_until}")
    RequestIndex().add_packed(context.request_ids, index)


def encode_context(context: SnapshotContext) -> bytes:
    """Return the segments, one after the other."""
    parts = []
    if context.peers is not None:
        peers = check_peers(context.peers)
        value = {"index": context.peers_index, "peers": peers, "ours": context.is_zmqraft}
        parts.append(encode_segment(_CONF, encode_json(value)))
    if context.request_ids or context.requests_forgotten_until:
        head = _REQS_HEAD.pack(_VERSION, context.requests_forgotten_until)
        parts.append(encode_segment(_REQS, head + context.request_ids))
    return b"".join(parts)


def parse_context(data: bytes) -> SnapshotContext:
    """Decode what `encode_context` returned on another peer. Raises RemoteProtocolError."""
    segments: dict[bytes, Segment] = {}
    offset = 0
    while offset < len(data):
        token, length = _SEGMENT_HEAD.unpack(data[offset : offset + _SEGMENT_HEAD.size].ljust(_SEGMENT_HEAD.size))
        offset += _SEGMENT_HEAD.size
        if offset + length > len(data):
            raise RemoteProtocolError(
                f"the context ends at {len(data)}, within a segment that ends at {offset + length}"
            )
        segments.setdefault(token, Segment(offset, length))
        offset += length + -length % 4
    try:
        return decode_context("the context", segments, lambda size, at: data[at : at + size])
    except CorruptionError as error:
        raise RemoteProtocolError(str(error).removesuffix(f"; {REMEDY}")) from None


def decode_context(path: str, segments: Mapping[bytes, Segment], read: Callable[[int, int], bytes]) -> SnapshotContext:
    """Decode the context from the segments of the file ``path``. ``read`` takes a size and an offset.

    Raises CorruptionError, OSError.
    """
    peers, peers_index, is_zmqraft = None, 0, False
    if (segment := segments.get(_CONF)) is not None:
        try:
            value = decode_json(read(segment.length, segment.offset))
            if not isinstance(value, dict) or not isinstance(value.get("index"), int) or value["index"] < 0:
                raise ValueError(f"not a configuration with its index: {shown(value)}")
            peers, peers_index, is_zmqraft = check_peers(value.get("peers")), value["index"], value.get("ours") is True
        except (ValueError, RemoteProtocolError) as error:
            raise damage(path, f"bad configuration at offset {segment.offset}: {error}", segment.offset) from None
    request_ids, forgotten_until = b"", 0
    if (segment := segments.get(_REQS)) is not None:
        data = read(segment.length, segment.offset)
        if len(data) < _REQS_HEAD.size or _REQS_HEAD.unpack_from(data)[0] != _VERSION:
            raise damage(path, f"bad request ids at offset {segment.offset}", segment.offset)
        forgotten_until = _REQS_HEAD.unpack_from(data)[1]
        request_ids = data[_REQS_HEAD.size :]
    return SnapshotContext(peers, peers_index, request_ids, forgotten_until, is_zmqraft)
