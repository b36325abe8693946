"""``zmqraft inspect``, ``list`` and ``verify``: show and check the files of a peer, without changing them.

``inspect`` and ``list`` read only headers and tables, ``verify`` reads everything. The peer may be running.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import stat
from pathlib import PurePath
from typing import Any

import click

from zmqraft.cli.options import data_path, json_option
from zmqraft.cli.output import Output, plain, remark
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM
from zmqraft.storage.fs.token_file import REMEDY
from zmqraft.storage.recovery.data_files import (
    DataFile,
    FileInfo,
    Kind,
    corruption_detail,
    data_files,
    detect_kind,
    inspect_file,
)
from zmqraft.storage.recovery.verification import FileReport, Finding, Severity
from zmqraft.storage.recovery.verification import verify as verify_files

#: The columns of ``list``, and the field of the JSON object that each of them shows.
_COLUMNS = {
    "file": "path",
    "state": "state",
    "first": "firstIndex",
    "last": "lastIndex",
    "entries": "entries",
    "data bytes": "dataSize",
    "file bytes": "fileSize",
}


def _lock_holder(path: str) -> int | None:
    """Return the process id of the peer that has locked the data directory at or above ``path``, or None."""
    whole = PurePath(os.path.abspath(path))
    for directory in (whole, *whole.parents):
        with contextlib.suppress(OSError):
            if (holder := OS_FILE_SYSTEM.lock_holder(str(directory))) is not None:
                return holder
    return None


# --- inspect --------------------------------------------------------------------------------------------------------


@click.command()
@data_path
@json_option("the directory, the log and each other file")
def inspect(path: str, as_json: bool) -> int:
    """Show what the headers of a peer's files say.

    PATH is a data directory, a log, an index file, a snapshot or a state file. This changes nothing, and the peer may
    be running. The exit status is 1 if a header is damaged.
    """
    kind = detect_kind(OS_FILE_SYSTEM, path)
    files = [(file, inspect_file(OS_FILE_SYSTEM, file)) for file in data_files(OS_FILE_SYSTEM, path)]
    shown: list[tuple[Kind, str, FileInfo]] = []
    if kind is Kind.DATA:
        shown.append((kind, path, FileInfo({"lockedBy": _lock_holder(path)})))
    log = [] if kind is Kind.INDEX else [(file, facts) for file, facts in files if file.kind is Kind.INDEX]
    for file, facts in files:
        if not log or file.kind is not Kind.INDEX:
            shown.append((file.kind, file.path, facts))
        elif file is log[0][0]:
            # Show a summary of the log, and only those of its files that are damaged.
            shown.append((Kind.LOG, path if kind is Kind.LOG else f"{path}/log", _summary([each for _, each in log])))
            shown += [(each.kind, each.path, found) for each, found in log if found.error is not None]
    output = Output()
    for each in shown:
        _write_facts(output, as_json, *each)
    return 0 if all(facts.error is None for _, _, facts in shown) else 1


def _summary(files: list[FileInfo]) -> FileInfo:
    """Return the facts about a log, from the tables of its files."""
    values = [facts.values for facts in files if "firstIndex" in facts.values]
    if not values:
        return FileInfo({"files": len(files)})
    return FileInfo(
        {
            "files": len(files),
            "firstIndex": values[0]["firstIndex"],
            "lastIndex": values[-1]["lastIndex"],
            "dataSize": sum(each["dataSize"] for each in values),
            "checksums": all(each["checksums"] for each in values),
        }
    )


def _write_facts(output: Output, as_json: bool, kind: Kind, path: str, facts: FileInfo) -> None:
    if as_json:
        output.json({"path": path, "kind": kind.value, **plain(facts.values), **_problem(facts)})
        return
    output.line(f"{path}: {kind.value}")
    if facts.error is not None:
        output.line(f"  DAMAGED: {corruption_detail(facts.error)}")
    for name, value in facts.values.items():
        output.line(f"  {name}: {json.dumps(plain(value))}")


def _problem(facts: FileInfo) -> dict[str, Any]:
    return {} if facts.error is None else {"error": corruption_detail(facts.error), "errorOffset": facts.error.offset}


# --- list -----------------------------------------------------------------------------------------------------------


@click.command("list")
@data_path
@json_option("each file")
def list_files(path: str, as_json: bool) -> int:
    """List a peer's files with their entries, sizes and states.

    PATH is a data directory or a log. The state of an index file is open (a peer is writing to it, or has crashed),
    closed, truncating (a peer was removing entries), changed (zmq-raft has written to it), unknown (there are no
    checksums) or DAMAGED. A state file can also be torn (a crash interrupted a write). If a file is damaged, the exit
    status is 1. This reads only headers and tables; `zmqraft verify` checks everything.
    """
    files = [(file, inspect_file(OS_FILE_SYSTEM, file)) for file in data_files(OS_FILE_SYSTEM, path)]
    records = [_file_record(file, facts) for file, facts in files]
    output = Output()
    if as_json:
        for record in records:
            output.json(record)
    else:
        rows = [
            ["-" if record[name] is None else str(record[name]) for name in _COLUMNS.values()] for record in records
        ]
        for row in rows:
            row[0] = row[0].removeprefix(f"{path}/")
        output.table(list(_COLUMNS), rows, numbers_from=2)
    return 0 if all(facts.error is None for _, facts in files) else 1


def _file_record(file: DataFile, facts: FileInfo) -> dict[str, Any]:
    values = facts.values
    return {
        "path": file.path,
        "kind": file.kind.value,
        "state": _state(facts),
        "firstIndex": values.get("firstIndex"),
        "lastIndex": values.get("index") if file.kind is Kind.SNAPSHOT else values.get("lastIndex"),
        "entries": values.get("entries"),
        "capacity": values.get("capacity"),
        "dataSize": values.get("dataSize"),
        "fileSize": values.get("fileSize"),
        **_problem(facts),
    }


def _state(facts: FileInfo) -> str:
    values = facts.values
    if facts.error is not None:
        return "DAMAGED"
    if not values["checksums"]:
        return "unknown"
    if values.get("tornAt") is not None:
        return "torn"
    return "changed" if values.get("changedByOthers") else str(values.get("state", "ok"))


# --- verify ---------------------------------------------------------------------------------------------------------


@click.command()
@data_path
@json_option("each file, with its problems")
def verify(path: str, as_json: bool) -> int:
    """Check every byte of a peer's files.

    PATH is a data directory, a log, an index file, a snapshot or a state file. Each file gets a state:

    \b
    ok       every checksum matches
    unknown  the structure is right, but there are no checksums: zmq-raft wrote it
    torn     left by a crash and never acknowledged; the next start removes or repairs it
    bad      damaged; the exit status is 1

    This also says if other users can read the directory. It changes nothing, and the peer may be running.
    """
    if (holder := _lock_holder(path)) is not None:
        remark(f"{path} is in use by process {holder}; data that it is writing now may not be checked")
    reports = verify_files(path)
    output = Output()
    for report in reports:
        if as_json:
            output.json(_report_record(report))
            continue
        for found in report.findings:
            output.line(f"{report.path}: {found.severity.value}: {_place(found)}{found.text}")
        if not report.findings:
            values = "".join(f", {name} {value}" for name, value in report.values.items())
            output.line(f"{report.path}: ok: {report.kind.value}{values}")
    bad = [report.path for report in reports if report.severity is Severity.BAD]
    if bad:
        remark(f"damaged: {', '.join(bad)}; {REMEDY}")
    if os.path.isdir(path) and os.stat(path).st_mode & stat.S_IROTH:
        remark(f"other users of this machine can read {path}; to prevent that, run: chmod go-rwx {path}")
    return 1 if bad else 0


def _report_record(report: FileReport) -> dict[str, Any]:
    return {
        "path": report.path,
        "kind": report.kind.value,
        "state": "ok" if report.severity is None else report.severity.value,
        **report.values,
        "findings": [
            {"severity": found.severity.value, "offset": found.offset, "index": found.index, "text": found.text}
            for found in report.findings
        ],
    }


def _place(found: Finding) -> str:
    """Return a prefix such as ``"offset 8, entry 3: "``, without the parts that the text already mentions."""
    parts = [f"offset {found.offset}"] if found.offset is not None else []
    parts += [f"entry {found.index}"] if found.index is not None else []
    missing = [part for part in parts if not re.search(rf"\b{part}\b", found.text)]
    return f"{', '.join(missing)}: " if missing else ""
