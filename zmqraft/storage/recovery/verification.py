"""Verify a peer's files and predict what its next startup will do, without modifying anything.

The log is opened by the same code that a peer uses, so a peer starts with any data that passes here. There are two
differences: an `OverlayFileSystem` keeps all repairs in memory, and errors are collected instead of raised.

Findings have one of these severities:

- BAD: the peer does not start by itself. It fetches a snapshot, or entries that have a checksum, from other peers
  (`zmqraft.server.engine.repair`), and refuses to start with any other corruption.
- TORN: an unacknowledged write left by a crash, or other damage that the next startup removes, repairs or ignores.
- UNKNOWN: structurally valid, but written without a checksum by zmq-raft.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from pathlib import PurePath
from typing import Any, Final

from zmqraft.api.snapshot import SnapshotBase
from zmqraft.constants import INDEX_FILE_CAPACITY
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import CorruptionError, StorageError
from zmqraft.storage.fs.failure import describe
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.fs.overlay import OverlayFileSystem
from zmqraft.storage.fs.token_file import corruption_detail
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import IndexFile
from zmqraft.storage.log.opening import open_log
from zmqraft.storage.log.torn_tail import Findings, check_end, rebuild_offsets
from zmqraft.storage.memory import MemorySnapshot
from zmqraft.storage.recovery.data_files import DataPaths, PathKind, data_files, detect_kind
from zmqraft.storage.request_index import RequestIndex
from zmqraft.storage.snapshot.snapshot_file import SnapshotFile
from zmqraft.storage.state.raft_persistence import lost_term_error, read_state_file
from zmqraft.storage.state.records import StateRecord, TornRecord

#: Maximum number of verification passes. A running peer's writes can cause transient findings.
_ATTEMPTS: Final = 3
#: With the default settings, every name in a data directory begins with one of these prefixes.
_STANDARD_NAMES: Final = ("log", "snap", "raft.pers", "state.pers", "compact", "owner", "moved", "paths", "lost+found")


class Severity(Enum):
    """The severity of a finding, in ascending order; see the module docstring."""

    UNKNOWN = "unknown"
    TORN = "torn"
    BAD = "bad"


@dataclass(frozen=True)
class FileProblem:
    """A problem in a file, with its byte offset and the index of the first affected entry."""

    severity: Severity
    text: str
    offset: int | None = None
    index: int | None = None


@dataclass
class FileReport:
    """The findings for one file, and its header fields keyed by their JSON names."""

    kind: PathKind
    path: str
    values: dict[str, Any] = field(default_factory=dict)
    findings: list[FileProblem] = field(default_factory=list)

    @property
    def severity(self) -> Severity | None:
        """The severity of the worst finding, or None without findings."""
        ranks = list(Severity)
        return max((finding.severity for finding in self.findings), key=ranks.index, default=None)

    def add(self, finding: FileProblem) -> None:
        """Add a finding unless it duplicates the severity and location of an earlier finding."""
        known = {(other.severity, other.offset, other.index) for other in self.findings}
        if (finding.severity, finding.offset, finding.index) not in known:
            self.findings.append(finding)

    def add_error(self, error: CorruptionError) -> None:
        """Add a corruption error as a BAD finding."""
        self.add(FileProblem(Severity.BAD, corruption_detail(error), error.offset, error.index))

    @contextlib.contextmanager
    def record_errors(self) -> Iterator[None]:
        """Record storage errors raised in the ``with`` block as BAD findings."""
        try:
            yield
        except CorruptionError as error:
            self.add_error(error)
        except (OSError, StorageError) as error:
            self.add(FileProblem(Severity.BAD, f"cannot be read: {describe(error)}"))


def verify(path: str | PurePath, *, fs: FileSystem = OS_FILE_SYSTEM) -> list[FileReport]:
    """Verify a data directory, log, index file, snapshot or state file.

    A running peer may be writing to the files, so a finding is reported only if it is reproducible.

    Returns:
        One report per file.

    Raises:
        StorageError: The path holds no peer data or cannot be listed.
    """
    path = str(PurePath(path))
    reports = _verify_once(fs, path)
    for _ in range(_ATTEMPTS - 1):
        if not any(report.severity in (Severity.BAD, Severity.TORN) for report in reports):
            break
        previous = _findings(reports)
        reports = _verify_once(fs, path)
        if _findings(reports) == previous:
            break
        # Keep only the findings that the previous pass had too. UNKNOWN findings report no damage, so they all stay.
        for report in reports:
            report.findings = [
                finding
                for finding in report.findings
                if finding.severity is Severity.UNKNOWN or (report.path, finding) in previous
            ]
    return reports


def _findings(reports: list[FileReport]) -> set[tuple[str, FileProblem]]:
    return {(report.path, finding) for report in reports for finding in report.findings}


def _verify_once(fs: FileSystem, path: str) -> list[FileReport]:
    kind = detect_kind(fs, path)
    if kind is PathKind.INDEX:
        return [_verify_index_file(fs, path)]
    reports = []
    try:
        files = list(data_files(fs, path))
    except CorruptionError as error:
        report = FileReport(kind, str(error.path))
        report.add_error(error)
        return [report]
    snapshot: SnapshotBase | None = None
    for file in files:
        if file.kind is PathKind.SNAPSHOT:
            report, snapshot = _verify_snapshot(fs, file.path)
            reports.append(report)
    state = _RaftState()
    paths = DataPaths.of(fs, path)
    state_paths = [file.path for file in files if file.kind is PathKind.STATE]
    state_reports = [_verify_state(fs, each, state if each == paths.raft else None) for each in state_paths]
    index_files = [(file.first_index, file.path) for file in files if file.first_index is not None]
    collector = _Collector(file for _, file in index_files)
    collector.follows_zmq_raft = state.is_from_zmq_raft
    collector.is_only_member = state.member_count == 1
    if index_files:
        # So far, ``reports`` can only hold the snapshot's report. If a data directory has no snapshot file, the peer
        # starts with an empty snapshot.
        if snapshot is None and kind is PathKind.DATA and not reports:
            snapshot = MemorySnapshot()
        log_path = path if kind is PathKind.LOG else paths.log
        _verify_log(fs, log_path, index_files, snapshot, collector)
        reports += collector.reports.values()
    if snapshot is not None:
        collector.last_term = max(collector.last_term, snapshot.term)
        snapshot.close()
    reports += state_reports
    if kind is PathKind.DATA and not any(report.severity is Severity.BAD for report in reports):
        _compare_state_and_log(fs, path, state, collector, reports)
    return reports


@dataclass
class _RaftState:
    """The values in ``raft.pers`` that the checks of the log depend on."""

    has_records: bool = False
    term: int = 0
    is_from_zmq_raft: bool = False
    member_count: int = 0


def _compare_state_and_log(
    fs: FileSystem, path: str, state: _RaftState, log: _Collector, reports: list[FileReport]
) -> None:
    """Report a log that is missing although the state file has records, or a state file that is behind the log."""
    paths = DataPaths.of(fs, path)
    has_other_names = any(not name.startswith(_STANDARD_NAMES) for name in fs.listdir(path))
    # The settings can give the log and the state file other names, in which case they only seem to be missing.
    if has_other_names and (fs.kind(paths.log) is None or fs.kind(paths.raft) is None):
        report = FileReport(PathKind.DATA, path)
        report.add(FileProblem(Severity.UNKNOWN, "no log or no raft.pers; if it has another name, verify that, too"))
        reports.append(report)
    elif state.has_records and not log.has_files and not LogDirectory(fs, fs.resolve(paths.log)).is_being_replaced():
        report = FileReport(PathKind.LOG, paths.log)
        text = "the log is missing, although this peer has been a cluster member"
        report.add(FileProblem(Severity.BAD, text))
        reports.append(report)
    elif state.term < log.last_term and not state.is_from_zmq_raft:
        state_path = paths.raft
        state_report = next((report for report in reports if report.path == state_path), None)
        if state_report is None:
            state_report = FileReport(PathKind.STATE, state_path)
            reports.append(state_report)
        state_report.add_error(lost_term_error(state_path, state.term, log.last_term))


# --- snapshots and state files ----------------------------------------------------------------------------------------


def _verify_snapshot(fs: FileSystem, path: str) -> tuple[FileReport, SnapshotFile | None]:
    report = FileReport(PathKind.SNAPSHOT, path)
    snapshot: SnapshotFile | None = None
    with report.record_errors():
        snapshot = SnapshotFile.open(path, fs=fs)
        report.values = {"index": snapshot.index, "term": snapshot.term, "dataSize": snapshot.size}
        if not snapshot.has_checksum:
            text = f"no checksum for its {snapshot.size} bytes of data"
            report.add(FileProblem(Severity.UNKNOWN, text, snapshot.data_offset))
    return report, snapshot


def _verify_state(fs: FileSystem, path: str, state: _RaftState | None) -> FileReport:
    """Verify a state file, and copy its values into ``state``, if given."""
    report = FileReport(PathKind.STATE, path)
    with report.record_errors():
        size, content = read_state_file(fs, path)
        for item in content:
            if isinstance(item, CorruptionError):
                report.add_error(item)
            elif isinstance(item, TornRecord):
                text = f"{size - item.offset} bytes at the end are a record that was not written completely"
                text += f" ({item.reason}); the next start ignores them"
                report.add(FileProblem(Severity.TORN, text, item.offset))
        records = [item for item in content if isinstance(item, StateRecord)]
        if state is not None:
            _collect_state(records, state)
        unverified = [record.offset for record in records if not record.has_checksum]
        report.values = {"records": len(records), "fileSize": size}
        if unverified:
            text = f"no checksum for {len(unverified)} of {len(records)} records"
            report.add(FileProblem(Severity.UNKNOWN, text, unverified[0]))
    return report


def _collect_state(records: list[StateRecord], state: _RaftState) -> None:
    for record in records:
        state.has_records = True
        state.is_from_zmq_raft = not record.has_checksum
        if "currentTerm" in record.values:
            state.term = record.values["currentTerm"]
        if record.values.get("peers"):
            state.member_count = len(ClusterConfiguration.from_value(record.values["peers"]).urls)


# --- the log --------------------------------------------------------------------------------------------------------


class _Collector(Findings):
    """Collects the findings from opening a log into per-file reports."""

    def __init__(self, paths: Iterable[str]) -> None:
        super().__init__()
        #: Whether the log has a usable file.
        self.has_files = False
        #: The term of the log's last entry.
        self.last_term = 0
        self.reports = {path: FileReport(PathKind.INDEX, path) for path in paths}

    def on_repair(self, path: str, repair: str, offset: int | None = None, index: int | None = None) -> None:
        # Some repairs concern the whole log. Their path is the log directory, which has no report yet.
        report = self.reports.setdefault(path, FileReport(PathKind.LOG, path))
        report.add(FileProblem(Severity.TORN, f"the next start repairs this by {repair}", offset, index))

    def on_corruption(self, error: CorruptionError) -> None:
        self.is_corrupt = True
        # An error about the snapshot names no index file, so it is added to the last report.
        path = error.path if error.path in self.reports else list(self.reports)[-1]
        self.reports[path].add_error(error)

    def on_ignored(self, error: CorruptionError) -> None:
        text = f"{corruption_detail(error)}; it is no longer needed, because it is below the snapshot"
        self.reports[str(error.path)].add(FileProblem(Severity.TORN, text, error.offset, error.index))

    @contextlib.contextmanager
    def file_context(self, path: str) -> Iterator[None]:
        with self.reports[path].record_errors():
            try:
                yield
            except (CorruptionError, OSError):
                self.is_corrupt = True
                raise

    def on_checked(self, file: IndexFile, unverified: list[range]) -> None:
        self.has_files = True
        report = self.reports[file.path]
        report.values = {"firstIndex": file.first_index, "lastIndex": file.last_index, "dataSize": file.data_size}
        if unverified:
            first = unverified[0].start
            count = sum(map(len, unverified))
            text = f"no checksum for {count} of {file.count} entries, starting at entry {first}"
            report.add(FileProblem(Severity.UNKNOWN, text, file.file_offset(first), first))


def repair_tail(file: IndexFile) -> list[str]:
    """Repair the newest non-empty file as the next start will.

    The file must be open on an `OverlayFileSystem`. Corrupt entries are left in place, so reading them raises an error.

    Returns:
        A description of each repair.
    """
    collector = _Collector([file.path])
    with collector.file_context(file.path):
        rebuild_offsets(file, collector)
        check_end(file, snapshot_index=0, findings=collector, is_newest=True)
    findings = collector.reports[file.path].findings
    return [finding.text for finding in findings if finding.severity is Severity.TORN]


def _verify_log(
    fs: FileSystem, path: str, files: list[tuple[int, str]], snapshot: SnapshotBase | None, collector: _Collector
) -> None:
    """Verify the given index files. Without a snapshot, the log may start at any index."""
    directory = LogDirectory(OverlayFileSystem(fs), path)
    if snapshot is None:
        first_index, _ = files[0]
        snapshot = MemorySnapshot(index=first_index - 1)
    # The request ids are not needed here, so they may expire as early as possible.
    requests = RequestIndex(ttl_s=1)
    try:
        contents = open_log(directory, files, snapshot, INDEX_FILE_CAPACITY, requests, collector)
    except CorruptionError as error:
        collector.on_corruption(error)
    except OSError:
        # This happens if a snapshot replaces the log: archiving the log creates a file, which the overlay rejects.
        pass
    else:
        collector.last_term = contents.terms.last_term or 0
        contents.close()


def _verify_index_file(fs: FileSystem, path: str) -> FileReport:
    """Verify one index file, and return its report."""
    parents = PurePath(path).parents
    files: list[tuple[int, str]] = []
    # An index file in a log is three directories below the log directory.
    if len(parents) >= 4:
        with contextlib.suppress(OSError, CorruptionError):
            files = LogDirectory(fs, str(parents[3])).index_files()
    selected = [(first_index, file_path) for first_index, file_path in files if file_path == path]
    if selected:
        # A file can be torn only if no later file has entries. To decide that, open the log's last two files too.
        selected += [file for file in files[-2:] if file > selected[0]]
    else:
        # The file is not part of a log directory.
        report = FileReport(PathKind.INDEX, path)
        with (
            report.record_errors(),
            contextlib.closing(IndexFile.open(path, fs=fs, writable=False, tolerant=True)) as index_file,
        ):
            selected = [(index_file.first_index, path)]
        if not selected:
            return report
    collector = _Collector(file for _, file in selected)
    collector.is_partial = True
    _verify_log(fs, path, selected, snapshot=None, collector=collector)
    return collector.reports[path]
