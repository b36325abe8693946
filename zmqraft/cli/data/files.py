"""``zmqraft data inspect`` and ``zmqraft data verify``."""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
from pathlib import PurePath
from typing import Any

import click

from zmqraft.cli.options import UserPath, json_option
from zmqraft.cli.output import Output, notice, to_json_value
from zmqraft.errors import RESYNC_REMEDY
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM
from zmqraft.storage.fs.token_file import corruption_detail
from zmqraft.storage.recovery.data_files import (
    DataPaths,
    FileInfo,
    PathKind,
    data_files,
    detect_kind,
    inspect_file,
)
from zmqraft.storage.recovery.verification import FileProblem, FileReport, Severity
from zmqraft.storage.recovery.verification import verify as verify_files

#: The numeric columns of the file table, and the JSON field that each shows.
_COLUMNS = {
    "first": "firstIndex",
    "last": "lastIndex",
    "entries": "entries",
    "data bytes": "dataSize",
    "file bytes": "fileSize",
}
# The epilogs of the help texts. The leading \b is click's marker for a paragraph that must not be rewrapped.
_INSPECT_STATES = """\b
File states:
  ok, closed  intact
  continued   intact, and followed by another file
  open        being written, or left open by a crash
  truncating  the peer was removing entries
  torn        a crash interrupted a write
  changed     modified by zmq-raft
  unknown     has no checksums
  CORRUPT     fails verification; the exit status is 1"""
_VERIFY_STATES = """\b
File states:
  ok       all checksums match
  unknown  well-formed, but written by zmq-raft without checksums
  torn     has a partial write or minor damage; the next start repairs it
  bad      corrupt; the exit status is 1"""


path_argument = click.argument("path", type=UserPath(exists=True))


def _lock_holder(path: str) -> int | None:
    """Return the PID of the process that has locked the data directory at or above ``path``, if any."""
    absolute = PurePath(os.path.abspath(path))
    for directory in (absolute, *absolute.parents):
        with contextlib.suppress(OSError):
            if (holder := OS_FILE_SYSTEM.lock_holder(str(directory))) is not None:
                return holder
    return None


@click.command(epilog=_INSPECT_STATES)
@path_argument
@json_option
def inspect(path: str, as_json: bool) -> int:
    """Show the term, vote, members, snapshot and log files.

    PATH is a data directory, a log directory, or a single file in them. Reads only headers and tables; 'zmqraft data
    verify' checks all data.
    """
    kind = detect_kind(OS_FILE_SYSTEM, path)
    # A *record* is a dict with the JSON fields of one line of output.
    files = []
    for file in data_files(OS_FILE_SYSTEM, path):
        info = inspect_file(OS_FILE_SYSTEM, file)
        files.append(_file_record(file.path, file.kind, info))
    # The log consists of index files. They get a summary and a table, unless PATH is a single index file.
    log_files = []
    if kind is not PathKind.INDEX:
        log_files = [record for record in files if record["kind"] == PathKind.INDEX.value]
    summaries = []
    if kind is PathKind.DATA:
        summaries.append({"path": path, "kind": kind.value, "lockedBy": _lock_holder(path)})
    if log_files:
        log_path = path if kind is PathKind.LOG else DataPaths.of(OS_FILE_SYSTEM, path).log
        summaries.append(_log_record(log_path, log_files))
    output = Output()
    for record in (*summaries, *files):
        if as_json:
            output.json(record)
            continue
        # A log can have many files, so intact log files appear only in the table.
        is_log_file = bool(log_files) and record["kind"] == PathKind.INDEX.value
        if not is_log_file or "error" in record:
            _print_record(output, record)
    if log_files and not as_json:
        output.line("")
        _print_table(output, path, files)
    is_corrupt = any("error" in record for record in files)
    return 1 if is_corrupt else 0


def _print_record(output: Output, record: dict[str, Any]) -> None:
    output.line(f"{record['path']}: {record['kind']}")
    for name, value in record.items():
        if name not in ("path", "kind"):
            output.line(f"  {name}: {json.dumps(value)}")


def _print_table(output: Output, directory: str, files: list[dict[str, Any]]) -> None:
    rows = []
    for record in files:
        numbers = [str(record.get(name, "-")) for name in _COLUMNS.values()]
        rows.append([os.path.relpath(record["path"], directory), record["state"], *numbers])
    output.table(["file", "state", *_COLUMNS], rows, right_align_from=2)


def _file_record(path: str, kind: PathKind, info: FileInfo) -> dict[str, Any]:
    record = {"path": path, "kind": kind.value, **to_json_value(info.values)}
    if info.error is not None:
        record |= {"state": "CORRUPT", "error": corruption_detail(info.error), "errorOffset": info.error.offset}
    elif not record["checksums"]:
        record["state"] = "unknown"
    elif record.get("tornAt") is not None:
        record["state"] = "torn"
    elif record.get("changedByOthers"):
        record["state"] = "changed"
    # ``info.values`` may already have a more specific state, such as "open".
    record.setdefault("state", "ok")
    return record


def _log_record(path: str, files: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the summary of a log, given the records of its files in the order of their indexes."""
    record = {"path": path, "kind": PathKind.LOG.value, "files": len(files)}
    if readable := [file for file in files if "firstIndex" in file]:
        record |= {
            "firstIndex": readable[0]["firstIndex"],
            "lastIndex": readable[-1]["lastIndex"],
            "dataSize": sum(file["dataSize"] for file in readable),
            "checksums": all(file["checksums"] for file in readable),
        }
    return record


@click.command(epilog=_VERIFY_STATES)
@path_argument
@json_option
def verify(path: str, as_json: bool) -> int:
    """Verify the structure and checksums of all data.

    PATH is a backup, a data directory, a log directory, or a single file in them. Also warns if the directory is
    world-readable.
    """
    from zmqraft.backup.file import is_backup  # Importing the server would slow down the other commands.

    if is_backup(path):
        return _verify_backup(path, as_json)
    if (holder := _lock_holder(path)) is not None:
        notice(f"{path} is in use by process {holder}; writes in progress may not be verified")
    reports = verify_files(path)
    output = Output()
    for report in reports:
        if as_json:
            output.json(_report_record(report))
            continue
        for finding in report.findings:
            output.line(f"{report.path}: {finding.severity.value}: {_location(finding)}{finding.text}")
        if not report.findings:
            values = "".join(f", {name} {value}" for name, value in report.values.items())
            output.line(f"{report.path}: ok: {report.kind.value}{values}")
    corrupt = [report.path for report in reports if report.severity is Severity.BAD]
    if corrupt and (missing := _missing_paths(path)):
        notice(
            f"missing: {', '.join(missing)}. Check that all disks are mounted. If you have changed data.log, "
            "data.snapshot or data.raft, start the peer once, so that this command finds the files"
        )
    if corrupt:
        notice(
            f"corrupt: {', '.join(corrupt)}; restart the peer, which repairs corrupt entries from the other members. "
            f"If it refuses to start: {RESYNC_REMEDY}"
        )
    if os.path.isdir(path) and os.stat(path).st_mode & stat.S_IROTH:
        notice(f"{path} is world-readable; run: chmod go-rwx {path}")
    return 1 if corrupt else 0


def _missing_paths(path: str) -> list[str]:
    """Return the essential files that a data directory lacks."""
    if detect_kind(OS_FILE_SYSTEM, path) is not PathKind.DATA:
        return []
    paths = DataPaths.of(OS_FILE_SYSTEM, path)
    return [each for each in (paths.log, paths.snapshot, paths.raft) if not os.path.exists(each)]


def _verify_backup(path: str, as_json: bool) -> int:
    """Read a backup as a restore would, which raises if it is damaged."""
    from zmqraft.backup.file import ALARM_WARNING, Backup
    from zmqraft.backup.restore import restored_data

    with wrap_os_errors(f"read {path}"), open(path, "rb") as file:
        backup = Backup(file, path)
        _, summary = restored_data(backup, before=None)
    if as_json:
        Output().json({"path": path, "kind": "backup", "state": "ok", "hasAlarm": backup.has_alarm, "findings": []})
    else:
        Output().line(f"{path}: ok: backup of {summary}")
    if backup.has_alarm:
        notice(ALARM_WARNING)
    return 0


def _report_record(report: FileReport) -> dict[str, Any]:
    return {
        "path": report.path,
        "kind": report.kind.value,
        "state": "ok" if report.severity is None else report.severity.value,
        **report.values,
        "findings": [
            {"severity": finding.severity.value, "offset": finding.offset, "index": finding.index, "text": finding.text}
            for finding in report.findings
        ],
    }


def _location(finding: FileProblem) -> str:
    """Return a prefix such as ``"offset 8, entry 3: "``, without the parts that the text already mentions."""
    parts = []
    if finding.offset is not None:
        parts.append(f"offset {finding.offset}")
    if finding.index is not None:
        parts.append(f"entry {finding.index}")
    missing = [part for part in parts if not re.search(rf"\b{part}\b", finding.text)]
    return f"{', '.join(missing)}: " if missing else ""
