"""Write logs to a real disk, modify them as zmq-raft, a crash or corruption would, and check how they open.

zmq-raft does not update the checksums (docs/protocol.md, "Index files").
"""

from __future__ import annotations

import json
import shutil
import struct
from pathlib import Path
from typing import Any

import pytest

from support.storage.file_systems import ProbeFileSystem
from support.storage.logs import entries, make_entry, read_all
from zmqraft.errors import RESYNC_REMEDY, CorruptionError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.storage import OS_FILE_SYSTEM, FileLog, IndexFile

#: Where the offsets begin in an index file.
TABLE = 24
#: The files that zmq-raft has written.
COMPAT = Path(__file__).parents[2] / "compat" / "data"
EXPECTED: dict[str, Any] = json.loads((COMPAT / "expected.json").read_text())
DIRECTORIES = sorted(name for name, value in EXPECTED.items() if "entries" in value)


def recorded_entries(name: str) -> list[LogEntry]:
    return [
        LogEntry(
            entry["index"],
            entry["term"],
            EntryType(entry["type"]),
            bytes.fromhex(entry["request_id"]),
            bytes.fromhex(entry["data"]),
        )
        for entry in EXPECTED[name]["entries"]
    ]


def open_log(path: Path, capacity: int = 8) -> FileLog:
    return FileLog.open(path / "log", path / "snap", capacity=capacity)


def make_log(path: Path, *groups: list[LogEntry], closed: bool = True, capacity: int = 8) -> None:
    """Write a log, syncing after each group. Unless ``closed``, leave it as a crash would."""
    source = path if closed else path.with_name(path.name + ".source")
    log = open_log(source, capacity)
    for group in groups:
        log.append(EntryBatch.from_entries(group))
        log.sync()
    if not closed:
        shutil.copytree(source, path, dirs_exist_ok=True)
    log.close()


def make_plain_log(path: Path, last: int) -> None:
    """Write a log with entries up to ``last`` and no checksums, as zmq-raft does."""
    make_log(path, *([entries(1, last)] if last else []))
    without_checksums(path)


def file(path: Path, first: int) -> Path:
    """Return the path of the index file that begins with entry ``first``."""
    return path / "log/00000/00/00" / f"{first:014x}.rlog"


def patch(path: Path, offset: int, data: bytes) -> None:
    """Overwrite a part of a file."""
    content = bytearray(path.read_bytes())
    content[offset : offset + len(data)] = data
    path.write_bytes(content)


def _contents(path: Path) -> dict[Path, bytes]:
    return {name: name.read_bytes() for name in path.rglob("*") if name.is_file()}


def assert_opens(path: Path, expected: list[LogEntry], capacity: int = 8) -> None:
    """Assert that the log opens with these entries, accepts appends, and then has all checksums and needs no repair."""
    log = open_log(path, capacity)
    assert read_all(log) == expected
    more = [make_entry(index, 50) for index in range(log.last_index + 1, log.last_index + 12)]
    log.append(EntryBatch.from_entries(more))
    log.sync()
    log.close()
    before = _contents(path / "log")
    for name in [name for name, content in before.items() if b"CRCS" in content]:
        index_file = IndexFile.open(str(name), writable=False)
        assert index_file.is_as_closed
        assert index_file.is_continued == (name != max(before))
        assert 0 not in index_file.checksums(0, index_file.count)
        assert not any(index_file.checksums(index_file.count, index_file.capacity))
        index_file.close()
    log = open_log(path, capacity)
    assert read_all(log) == expected + more
    log.close()
    assert _contents(path / "log") == before


def assert_corrupt(path: Path, *parts: str) -> None:
    """Assert that opening the log fails with a message containing ``parts``, and modifies no file."""
    before = _contents(path)
    fs = ProbeFileSystem(OS_FILE_SYSTEM)
    with pytest.raises(CorruptionError) as caught:
        FileLog.open(path / "log", path / "snap", capacity=8, fs=fs)
    assert not fs.open_paths
    assert "\n" not in str(caught.value)
    for part in (*parts, RESYNC_REMEDY):
        assert part in str(caught.value)
    assert _contents(path) == before


def without_segment(content: bytes, token: bytes) -> bytes:
    """Return the bytes of a file without one segment of its header."""
    start = content.index(token)
    length = int.from_bytes(content[start + 4 : start + 8], "little")
    return content[:start] + content[start + 8 + length + -length % 4 :]


def without_checksums(directory: Path) -> None:
    """Remove the checksums from all index files below a directory. They must be closed."""
    for path in directory.rglob("*.rlog"):
        path.write_bytes(without_segment(path.read_bytes(), b"CRCS"))


def data_offset(content: bytes | bytearray) -> int:
    """Return the offset at which the entries begin."""
    return content.index(b"ITMZ") + 8


def _table(content: bytes | bytearray) -> list[int]:
    (capacity,) = struct.unpack_from("<I", content, 12)
    return list(struct.unpack_from(f"<{capacity}I", content, TABLE))


def append_as_zmq_raft(path: Path, *entries: LogEntry) -> None:
    """Append entries: first the data, then the offsets."""
    content = bytearray(path.read_bytes())
    table = _table(content)
    for entry in entries:
        position = table.index(0)
        end = table[position - 1] if position else 0
        start = data_offset(content) + end
        frame = entry.to_bytes()
        if len(content) < start:
            content += bytes(start - len(content))
        content[start : start + len(frame)] = frame
        table[position] = end + len(frame)
    struct.pack_into(f"<{len(table)}I", content, TABLE, *table)
    path.write_bytes(content)


def truncate_as_zmq_raft(path: Path, count: int) -> None:
    """Keep the first ``count`` entries, and set the offsets of the others to 0."""
    content = bytearray(path.read_bytes())
    capacity = len(_table(content))
    content[TABLE + 4 * count : TABLE + 4 * capacity] = bytes(4 * (capacity - count))
    path.write_bytes(content)
