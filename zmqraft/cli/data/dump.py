"""``zmqraft data dump``: print log entries, snapshot data or state records."""

from __future__ import annotations

import contextlib
import json
import re
from typing import Any

import click

from zmqraft.cli.data.files import path_argument
from zmqraft.cli.options import json_option
from zmqraft.cli.output import Output, decode_msgpack, encode_data, notice, to_json_value
from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import CorruptionError, shown
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM
from zmqraft.storage.fs.overlay import OverlayFileSystem
from zmqraft.storage.log.index_file import IndexFile
from zmqraft.storage.log.torn_tail import newest_with_entries
from zmqraft.storage.recovery.data_files import DataFile, PathKind, data_files, detect_kind
from zmqraft.storage.recovery.verification import repair_tail
from zmqraft.storage.snapshot.snapshot_file import SnapshotFile
from zmqraft.storage.state.raft_persistence import read_state_file
from zmqraft.storage.state.records import StateRecord

_SNAPSHOT_READ_SIZE = 1 << 16
#: The name of an enum's member is slow to look up.
_TYPE_NAMES = {each: each.name for each in EntryType}

#: The first and last index of each range, in ascending order and without overlaps.
_Ranges = tuple[tuple[int, int], ...]
_ALL: _Ranges = ((1, INTEGER_MAX),)
_RANGE = re.compile(r"(?P<first>\d{0,16}):(?P<last>\d{0,16})|(?P<only>\d{1,16})", re.ASCII)


def _parse_ranges(ctx: click.Context, param: click.Parameter, value: str | None) -> _Ranges:
    """Parse ranges such as ``100:110,1000:``. Both bounds are inclusive and optional."""
    if value is None:
        return ()
    ranges: list[tuple[int, int]] = []
    for text in map(str.strip, value.split(",")):
        # If the text does not match, these zeros make the range check below fail.
        first = 0
        last = 0
        if match := _RANGE.fullmatch(text):
            if match["only"]:
                first = int(match["only"])
                last = first
            else:
                first = int(match["first"] or 1)
                last = int(match["last"] or INTEGER_MAX)
        if not 1 <= first <= last <= INTEGER_MAX:
            raise click.BadParameter(
                f"{shown(text)} is not a range of indexes such as 100:110, 1000:, :50 or 7", ctx, param
            )
        ranges.append((first, last))
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if merged:
            previous_first, previous_last = merged[-1]
            # Extend the previous range if this one overlaps it or follows it directly.
            if first <= previous_last + 1:
                merged[-1] = (previous_first, max(last, previous_last))
                continue
        merged.append((first, last))
    return tuple(merged)


@click.command()
@path_argument
@click.option(
    "--range",
    "ranges",
    callback=_parse_ranges,
    metavar="RANGES",
    help="Only these indexes, such as 100:110,1000: or 7.",
)
@click.option(
    "--format",
    "data_format",
    type=click.Choice(("raw", "hex", "msgpack")),
    default="hex",
    show_default=True,
    help="raw prints only the data (with --json: as text or base64). msgpack decodes to JSON, or falls back to hex.",
)
@json_option
def dump(path: str, as_json: bool, ranges: _Ranges, data_format: str) -> int:
    """Print log entries, snapshot data or state records.

    PATH is a data directory, a log directory, or a single file in them. Each entry is printed with its index, term,
    type, request id and data. Compacted entries are included as long as their files exist.

    Corrupt data is reported and skipped. Exits with 1 if data is corrupt or a range has no entries.
    """
    kind = detect_kind(OS_FILE_SYSTEM, path)
    if ranges and kind in (PathKind.SNAPSHOT, PathKind.STATE):
        raise click.UsageError(f"--range selects log entries, but {path} is a {kind.value}")
    dumper = _Dumper(data_format, as_json)
    if kind is PathKind.SNAPSHOT:
        dumper.dump_snapshot(path)
    elif kind is PathKind.STATE:
        dumper.dump_state(path)
    else:
        files = [file for file in data_files(OS_FILE_SYSTEM, path) if file.kind is PathKind.INDEX]
        dumper.dump_log(files, ranges or _ALL)
        if ranges:
            for first, last in dumper.empty_ranges:
                end = "" if last == INTEGER_MAX else last
                dumper.report_error(f"{path}: no entries in the range {first}:{end}")
    return dumper.status


def _msgpack_or_hex(data: bytes) -> str:
    try:
        return json.dumps(decode_msgpack(data))
    except ValueError:
        return data.hex()


class _Dumper:
    """Prints entries, snapshots and state records in the selected format."""

    def __init__(self, data_format: str, as_json: bool) -> None:
        self.output = Output()
        #: The exit status of the command.
        self.status = 0
        #: The requested ranges in which `dump_log` has found no entries.
        self.empty_ranges: list[tuple[int, int]] = []
        self._format = data_format
        self._as_json = as_json

    def report_error(self, text: str) -> None:
        """Report a problem on standard error."""
        notice(text)
        self.status = 1

    def dump_log(self, files: list[DataFile], ranges: _Ranges) -> None:
        """Print the entries in the ranges."""
        with contextlib.ExitStack() as stack:
            opened = [self._open(data_file, stack) for data_file in files]
            index_files = [file for file in opened if file is not None]
            if (newest := newest_with_entries(index_files)) is not None:
                # Drop a write that a crash has interrupted, as the peer would at its start. This changes nothing on
                # disk, because the files are opened through an overlay that keeps all writes in memory.
                for repair in repair_tail(newest):
                    notice(f"{newest.path}: torn: {repair}")
            for first, last in ranges:
                found = False
                for file in index_files:
                    low = max(first, file.first_index)
                    high = min(last, file.last_index)
                    if low <= high:
                        found = True
                        self._dump_file(file, low, high)
                if not found:
                    self.empty_ranges.append((first, last))

    def _open(self, data_file: DataFile, stack: contextlib.ExitStack) -> IndexFile | None:
        """Open a log file until ``stack`` is closed. If it is too corrupt to open, report that and return None."""
        try:
            file = IndexFile.open(data_file.path, fs=OverlayFileSystem(OS_FILE_SYSTEM), tolerant=True)
        except CorruptionError as error:
            self.report_error(str(error))
            return None
        stack.callback(file.close)
        # A log can have many files, so release each file's descriptor and table of entries until it is read.
        file.release()
        if file.table_error is not None:
            self.report_error(str(file.table_error))
        return file

    def _dump_file(self, file: IndexFile, first: int, last: int) -> None:
        # Each part is either entries or the error that kept them from being read.
        for found, slot in file.parts(first, last):
            if isinstance(found, CorruptionError):
                if self._as_json:
                    self.output.json({"index": found.index, "offset": found.offset, "error": str(found)})
                self.report_error(str(found))
            else:
                # ``slot`` is None if the entries were verified against stored checksums.
                self._write_entries(found, verified=slot is None)
        file.release()

    def _write_entries(self, entries: EntryBatch, verified: bool) -> None:
        if self._as_json:
            self.output.json_lines(self._record(entry, verified) for entry in entries)
        elif self._format == "raw":
            self.output.write_all([entry.data for entry in entries])
        else:
            show = _msgpack_or_hex if self._format == "msgpack" else bytes.hex
            lines = [
                f"{entry.index} {entry.term} {_TYPE_NAMES[entry.type]} {entry.request_id.hex()} {show(entry.data)}\n"
                for entry in entries
            ]
            # Both formats are printable ASCII.
            self.output.write("".join(lines).encode())

    def _record(self, entry: LogEntry, verified: bool) -> dict[str, Any]:
        return {
            "index": entry.index,
            "term": entry.term,
            "type": _TYPE_NAMES[entry.type],
            "requestId": entry.request_id.hex(),
            "checksum": verified,
            **self._data(entry.data),
        }

    def _data(self, data: bytes) -> dict[str, Any]:
        """Return the JSON fields for ``data``."""
        if self._format == "msgpack":
            with contextlib.suppress(ValueError):
                return {"data": decode_msgpack(data), "encoding": self._format}
        return encode_data(data, "text" if self._format == "raw" else "hex")

    def dump_snapshot(self, path: str) -> None:
        """Print the data of a snapshot."""
        if self._format == "msgpack":
            raise click.UsageError(f"--format msgpack decodes entries, but {path} is a snapshot; use raw or hex")
        with contextlib.closing(SnapshotFile.open(path)) as snapshot:
            for offset in range(0, snapshot.size, _SNAPSHOT_READ_SIZE):
                data = snapshot.read(offset, _SNAPSHOT_READ_SIZE)
                if self._as_json:
                    # Never use text, because a chunk may end in the middle of a character.
                    encoding = "base64" if self._format == "raw" else "hex"
                    self.output.json({"offset": offset, **encode_data(data, encoding)})
                elif self._format == "raw":
                    self.output.write(data)
                else:
                    self.output.write(data.hex().encode())
            is_hex_line = self._format == "hex" and not self._as_json
            if is_hex_line and snapshot.size > 0:
                self.output.write(b"\n")

    def dump_state(self, path: str) -> None:
        """Print each record of a state file."""
        _size, records = read_state_file(OS_FILE_SYSTEM, path)
        for record in records:
            if isinstance(record, CorruptionError):
                self.report_error(str(record))
            elif not isinstance(record, StateRecord):
                notice(f"{path}: the record at offset {record.offset} is torn ({record.reason})")
            else:
                content = {str(key): to_json_value(value) for key, value in record.content.items()}
                if self._as_json:
                    self.output.json({"offset": record.offset, "checksum": record.has_checksum, "record": content})
                else:
                    self.output.line(f"{record.offset} {json.dumps(content)}")
