"""Mutants of the storage: writes, syncs and crash recovery."""

from __future__ import annotations

import contextlib
from typing import Any

from support.mutants.patches import Mutant, RareMutant, UnsimulatedMutant, both, changed, replaced, without
from zmqraft.storage.fs import data_directory
from zmqraft.storage.fs.failure import FailStop
from zmqraft.storage.log import opening as log_opening
from zmqraft.storage.log import torn_tail
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.file_log import FileLog
from zmqraft.storage.log.index_file import IndexFile
from zmqraft.storage.state.file_persistence import FilePersistence

_SYNC = "simulation/engine/test_background_sync.py"
_OPENING = "unit/storage/log/test_log_opening.py"
_SCENARIOS = "simulation/test_scenarios.py"
_CHECKSUMS = "unit/storage/log/test_checksum_opening.py"


def _truncation_is_not_synced() -> contextlib.AbstractContextManager[object]:
    def make(original: Any) -> Any:
        def truncate(self: IndexFile, count: int) -> None:
            with without(type(self._fs), "fdatasync"):
                original(self, count)

        return truncate

    return replaced(IndexFile, "truncate", make)


STORAGE = (
    Mutant(
        "nothing is synced",
        "19, 21",
        lambda: without(IndexFile, "sync"),
        (f"{_SCENARIOS}::test_acknowledged_updates_survive_cluster_power_cut", {"size": 3, "background": False}),
    ),
    Mutant(
        "failed syncs are ignored",
        "45, W15",
        changed(
            IndexFile,
            "sync",
            "self._fs.fdatasync(self.handle)",
            "try:\n        self._fs.fdatasync(self.handle)\n    except OSError:\n        pass",
        ),
        f"{_SCENARIOS}::test_failed_sync_stops_peer",
    ),
    # Harmful only in combination with another bug.
    UnsimulatedMutant(
        "writes continue after a failed one",
        "45, 47, W13, W14, W15",
        changed(FailStop, "fail", "self.failure = cause", "pass"),
        f"{_SYNC}::TestFileLog::test_failed_background_sync_is_fatal",
    ),
    Mutant(
        "a failed write is reported as a success",
        "47, 48",
        both(
            changed(FailStop, "write_failed", "self.fail(error)", "return"),
            lambda: without(FailStop, "writing", contextlib.suppress(Exception)),
            changed(FileLog, "append", "raise\n", "pass\n"),
            changed(FileLog, "sync", "raise\n", "pass\n"),
        ),
        (f"{_SCENARIOS}::test_full_disk_stops_only_affected_peer", {"who": "follower"}),
    ),
    Mutant(
        "the directory entry of a new file is not synced",
        "27, W20",
        changed(LogDirectory, "install_spare", "self.fs.sync_directory(directory)", "pass"),
        (f"{_SCENARIOS}::test_entries_in_new_file_survive_power_cut", {"seed": 0}),
    ),
    RareMutant(
        "a directory that a killed process has created is not synced",
        "27, W20",
        both(
            lambda: without(LogDirectory, "sync_tree"),
            lambda: without(data_directory, "sync_if_permitted"),
        ),
        "unit/storage/test_kill_then_power_cut.py::test_log_survives_kill_during_first_start",
    ),
    RareMutant(
        "a truncation is not synced",
        "23",
        _truncation_is_not_synced,
        f"{_SCENARIOS}::test_truncation_survives_power_cut",
    ),
    RareMutant(
        "an interrupted snapshot installation is not completed",
        "W18",
        changed(
            log_opening,
            "_match_snapshot",
            "if last_index < snapshot.index or _conflicts(contents, snapshot):",
            "if False:",
        ),
        (f"{_OPENING}::test_completes_interrupted_snapshot_install", {"index": 20, "term": 2}),
    ),
    # Only entries of zmq-raft lack the checksums that detect this otherwise.
    UnsimulatedMutant(
        "zeros at the end of the log are read as entries",
        "49",
        changed(torn_tail, "_count_written", "while kept and not any(file.entry_bytes(kept - 1)):", "while False:"),
        (f"{_OPENING}::test_removes_all_zero_tail_entries", {"zeroed": 3}),
    ),
    Mutant(
        "checksums are not verified",
        "W16, W19",
        lambda: without(IndexFile, "unmatched", []),
        (f"{_CHECKSUMS}::test_detects_corrupt_entry", {"closed": True, "index": 3, "first": 1, "byte": 19}),
    ),
    Mutant(
        "a peer trusts the page cache after a failed sync",
        "W15",
        changed(FilePersistence, "_open", "if content and self._always_durable:", "if False:"),
        f"{_SCENARIOS}::TestDroppedPages::test_vote_is_rewritten_on_open",
    ),
)
