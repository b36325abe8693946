"""Token files: the segments that index files and snapshots consist of (docs/protocol.md, "Token files").

Each segment is a 4-byte ASCII token, a 4-byte length, the data, and zeros that pad the data to a multiple of 4. The
header ends with a marker segment. What follows the marker is no longer made of segments.

Readers skip segments with unknown tokens, so new kinds of data go into new segments.
"""

from __future__ import annotations

import struct
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

import msgpack

from zmqraft.errors import CorruptionError
from zmqraft.storage.fs.file_system import FileSystem

#: What to do about damaged files. An old copy is not safe while others run: it has forgotten votes, and cannot tell.
REMEDY: Final = (
    "move the data directory away and restart the peer, which then copies the log from the others. Restore a backup "
    "only if no other peer has the data"
)

_HEAD: Final = struct.Struct("<4sI")
#: A header with more segments counts as damaged. This bounds the time that a file of garbage can cost.
_SEGMENTS_MAX: Final = 64
#: A longer META segment is not read.
_META_SIZE_MAX: Final = 65536


class IncompleteHeaderError(CorruptionError):
    """The file ends, or only zeros follow, before the segment that ends the header."""


def damage(
    path: str,
    problem: str,
    offset: int | None = None,
    index: int | None = None,
    *,
    kind: type[CorruptionError] = CorruptionError,
) -> CorruptionError:
    """Return the error for a damaged file, with what is wrong and the place: an offset in bytes, or an entry."""
    return kind(f"{path}: {problem}; {REMEDY}", path=path, offset=offset, index=index)


class Segment(NamedTuple):
    """Offset and length of a segment's data, in bytes from the start of the file."""

    offset: int
    length: int


def encode_segment(token: bytes, data: bytes | memoryview = b"") -> bytes:
    """Return the bytes of one segment."""
    return b"".join((_HEAD.pack(token, len(data)), data, bytes(-len(data) % 4)))


def read_segments(fs: FileSystem, handle: int, path: str, first: bytes, last: bytes) -> dict[bytes, Segment]:
    """Return the segments of a header by token, from ``first``, which the file must begin with, to ``last``.

    Raises CorruptionError, or IncompleteHeaderError if the file ends before ``last``.
    """
    size = fs.size(handle)
    segments: dict[bytes, Segment] = {}
    offset = 0
    for _ in range(_SEGMENTS_MAX):
        head = fs.pread(handle, _HEAD.size, offset)
        if len(head) < _HEAD.size or not any(head):
            raise damage(
                path,
                f"the header breaks off at offset {offset} of {size} bytes, before its segment {last.decode()}",
                offset,
                kind=IncompleteHeaderError,
            )
        token, length = _HEAD.unpack(head)
        if not segments and token != first:
            raise damage(path, f"begins with {token!r} where {first!r} is expected", 0)
        data_offset = offset + _HEAD.size
        if token == last:
            segments[token] = Segment(data_offset, length)
            return segments
        if data_offset + length > size:
            raise damage(
                path,
                f"segment {token!r} at offset {offset} has {length} bytes; the file ends at {size}",
                offset,
                kind=IncompleteHeaderError,
            )
        # If a token occurs twice, the first one counts.
        segments.setdefault(token, Segment(data_offset, length))
        offset = data_offset + length + -length % 4
    raise damage(path, f"no segment {last!r} among the first {_SEGMENTS_MAX}", offset)


def iso_date(seconds: float) -> str:
    """Format a time since the epoch as JavaScript does: UTC, with milliseconds and Z."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def encode_meta(fs: FileSystem) -> bytes:
    """Return a META segment: when and where the file was made."""
    return encode_segment(b"META", msgpack.packb({"created": iso_date(fs.now_seconds()), "hostname": fs.host_name()}))


def read_meta(fs: FileSystem, handle: int, segments: dict[bytes, Segment]) -> dict[str, Any]:
    """Return the META map, or an empty one if it is missing or unreadable, since nothing depends on it."""
    segment = segments.get(b"META")
    if segment is None or segment.length > _META_SIZE_MAX:
        return {}
    try:
        meta = msgpack.unpackb(fs.pread(handle, segment.length, segment.offset))
    except (ValueError, msgpack.UnpackException):
        return {}
    return {key: value for key, value in meta.items() if isinstance(key, str)} if isinstance(meta, dict) else {}
