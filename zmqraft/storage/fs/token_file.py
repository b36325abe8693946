"""The segment format of index files and snapshots (docs/protocol.md, "Token files").

A segment is a 4-byte ASCII token, a 4-byte length, the data, and zero padding to a multiple of 4 bytes. A file's
header is a sequence of segments. The last of them is an empty *marker segment*, which the file's payload follows.

Readers skip unknown tokens, so the format is extended by adding segments.
"""

from __future__ import annotations

import struct
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgpack

from zmqraft.errors import RESYNC_REMEDY, CorruptionError
from zmqraft.storage.fs.file_system import FileSystem

#: The token of the segment with checksums, which zmq-raft does not write.
CRCS: Final = b"CRCS"
#: Token, length.
_HEAD: Final = struct.Struct("<4sI")
#: Maximum number of segments in a valid header. This bounds the time spent parsing garbage.
_SEGMENTS_MAX: Final = 64
#: Maximum size of a META segment in bytes. Larger segments are ignored.
_META_SIZE_MAX: Final = 65536


class IncompleteHeaderError(CorruptionError):
    """The header ends in EOF or zeros before its marker segment."""


def corruption_error(
    path: str,
    problem: str,
    offset: int | None = None,
    index: int | None = None,
    *,
    kind: type[CorruptionError] = CorruptionError,
) -> CorruptionError:
    """Build the error for a corrupt file. ``offset`` (in bytes) and ``index`` locate the problem."""
    return kind(f"{path}: {problem}", remedy=RESYNC_REMEDY, path=path, offset=offset, index=index)


def corruption_detail(error: CorruptionError) -> str:
    """Return an error's message without the path and the advice."""
    return error.problem.removeprefix(f"{error.path}: ")


class Segment(NamedTuple):
    """Offset and length of a segment's data, in bytes from the start of the file."""

    offset: int
    length: int


def padding_size(length: int) -> int:
    """Return the number of zero bytes that pad ``length`` bytes of segment data to a multiple of 4."""
    return -length % 4


def encode_segment(token: bytes, data: bytes | memoryview = b"") -> bytes:
    """Encode one segment, including its padding."""
    return b"".join(segment_parts(token, bytes(data)))


def segment_parts(token: bytes, *data: bytes) -> list[bytes]:
    """Return a segment in parts, without a copy of the parts of its data."""
    length = sum(map(len, data))
    return [_HEAD.pack(token, length), *data, bytes(padding_size(length))]


def read_segments(fs: FileSystem, handle: int, path: str, first: bytes, last: bytes) -> dict[bytes, Segment]:
    """Return the segments of a header by token, or raise CorruptionError. Its tokens run from ``first`` to ``last``."""
    size = fs.size(handle)
    segments: dict[bytes, Segment] = {}
    offset = 0
    for _ in range(_SEGMENTS_MAX):
        head = fs.pread(handle, _HEAD.size, offset)
        if len(head) < _HEAD.size or not any(head):
            problem = f"the header is truncated at offset {offset} of {size} bytes, before its segment {last.decode()}"
            raise corruption_error(path, problem, offset, kind=IncompleteHeaderError)
        token, length = _HEAD.unpack(head)
        if not segments and token != first:
            raise corruption_error(path, f"begins with {token!r} where {first!r} is expected", offset=0)
        data_offset = offset + _HEAD.size
        if token == last:
            segments[token] = Segment(data_offset, length)
            return segments
        if data_offset + length > size:
            problem = f"segment {token!r} at offset {offset} has {length} bytes; the file ends at {size}"
            raise corruption_error(path, problem, offset, kind=IncompleteHeaderError)
        # If a token occurs twice, the first segment wins.
        segments.setdefault(token, Segment(data_offset, length))
        offset = data_offset + length + padding_size(length)
    raise corruption_error(path, f"no segment {last!r} among the first {_SEGMENTS_MAX}", offset)


def check_no_checksums(path: str, header: bytes, segments: dict[bytes, Segment], length: int) -> None:
    """Raise CorruptionError if a header that lacks a CRCS segment of ``length`` bytes has traces of one."""
    # Otherwise, a damaged token or length would let the file pass for one from zmq-raft, which is never verified.
    head = _HEAD.pack(CRCS, length)
    flipped = ((int.from_bytes(head) ^ (1 << bit)).to_bytes(len(head)) for bit in range(8 * len(head)))
    if CRCS in segments or head in header or any(each in header for each in flipped):
        raise corruption_error(path, "a damaged token or length in the header hides the checksum", offset=0)


def iso_date(seconds: float) -> str:
    """Format seconds since the epoch like JavaScript's ``toISOString``."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def encode_meta(fs: FileSystem) -> bytes:
    """Encode a META segment with the creation time and host name."""
    meta = {"created": iso_date(fs.now_seconds()), "hostname": fs.host_name()}
    return encode_segment(b"META", msgpack.packb(meta))


def read_meta(fs: FileSystem, handle: int, segments: dict[bytes, Segment]) -> dict[str, Any]:
    """Return the META map. It is informational, so a missing or unreadable segment yields an empty map."""
    segment = segments.get(b"META")
    if segment is None or segment.length > _META_SIZE_MAX:
        return {}
    try:
        meta = msgpack.unpackb(fs.pread(handle, segment.length, segment.offset))
    except (ValueError, msgpack.UnpackException):
        return {}
    if not isinstance(meta, dict):
        return {}
    return {key: value for key, value in meta.items() if isinstance(key, str)}
