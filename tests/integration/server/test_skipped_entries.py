"""An entry that crashes the state machine is identified, and can be skipped."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, run_command
from support.local_cluster import cluster_settings
from support.logs import batch_of, make_entry
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.errors import ClosedError, ConfigurationError, CorruptionError, PeerFailedError, StorageFailedError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.server import build_peer
from zmqraft.server.config.settings import DataSettings
from zmqraft.server.runtime.offline import compact_offline, skip_entries
from zmqraft.server.runtime.skipped_entries import GuardedStateMachine
from zmqraft.storage import FileLog, lock_directory

BAD = 7


class Failing(StateMachineBase):
    """Fails on the data "7". Records the other entries, and all batches."""

    def __init__(self, error: type[Exception] = KeyError) -> None:
        self.error = error
        self.applied: dict[int, tuple[EntryType, bytes]] = {}
        self.batches: list[tuple[int, int]] = []

    def apply_entries(self, entries: EntryBatch, term: int) -> list[int]:
        self.batches.append((entries.first_index, entries.last_index))
        for entry in entries:
            if entry.data == b"7":
                raise self.error("what is 7?")
            self.applied[entry.index] = (entry.type, entry.data)
        return [entry.index for entry in entries]


@pytest.fixture
def data(tmp_path: Path) -> DataSettings:
    """The data of a peer with entries 1 to 10 of term 3. Each contains its index, and the last is a checkpoint."""
    data = DataSettings(tmp_path)
    with contextlib.closing(FileLog.open(data.log_path, data.snapshot_path)) as log:
        updates = [make_entry(index, 3, b"%d" % index) for index in range(1, 10)]
        log.append(batch_of(*updates, LogEntry.checkpoint(10, 3)))
        log.sync()
    return data


def entries(data: DataSettings, first: int = 1, last: int = 10) -> EntryBatch:
    with contextlib.closing(FileLog.open(data.log_path, data.snapshot_path)) as log:
        return log.read(first, last, 1 << 20)


def test_substitutes_empty_entry(data: DataSettings) -> None:
    (entry,) = skip_entries(data, [BAD])
    assert (entry.index, entry.data) == (BAD, b"7")
    machine = Failing()
    guarded = GuardedStateMachine(machine, data.directory)
    assert guarded.apply_entries(entries(data, 1, 6), 3) == [1, 2, 3, 4, 5, 6]
    assert guarded.apply_entries(entries(data, 7, 10), 3) == [7, 8, 9, 10]
    assert machine.applied.pop(BAD)[0] is EntryType.CHECKPOINT
    assert {index: data for index, (_, data) in machine.applied.items() if index < 10} == {
        index: b"%d" % index for index in range(1, 10) if index != BAD
    }


def test_does_not_skip_entry_of_other_term(data: DataSettings) -> None:
    skip_entries(data, [BAD])
    machine = Failing()
    GuardedStateMachine(machine, data.directory).apply_entries(batch_of(make_entry(BAD, 4, b"other")), 4)
    assert machine.applied == {BAD: (EntryType.STATE, b"other")}


def test_skipped_entries_accumulate(data: DataSettings) -> None:
    skip_entries(data, [2, 1])
    skip_entries(data, [9, 2, BAD])
    machine = Failing()
    GuardedStateMachine(machine, data.directory).apply_entries(entries(data, 1, 9), 3)
    assert [index for index, (kind, _) in machine.applied.items() if kind is EntryType.CHECKPOINT] == [1, 2, 7, 9]


def test_identifies_failing_entry_after_restart(data: DataSettings) -> None:
    with pytest.raises(PeerFailedError, match=r"one of the entries 4 to 8: KeyError..what is 7"):
        GuardedStateMachine(Failing(), data.directory).apply_entries(entries(data, 4, 8), 3)
    machine = Failing()
    guarded = GuardedStateMachine(machine, data.directory)
    assert guarded.apply_entries(entries(data, 1, 3), 3) == [1, 2, 3]
    with pytest.raises(PeerFailedError) as raised:
        guarded.apply_entries(entries(data, 4, 10), 3)
    assert "on entry 7 (type STATE, request id " in str(raised.value)
    assert f"`zmqraft data skip {data.directory} 7`" in str(raised.value)
    assert isinstance(raised.value.__cause__, KeyError)
    assert machine.batches == [(1, 3), (4, 4), (5, 5), (6, 6), (7, 7)]
    skip_entries(data, [BAD])
    assert GuardedStateMachine(Failing(), data.directory).apply_entries(entries(data), 3) == list(range(1, 11))
    # The entries are no longer suspect, so the next start applies them as one batch.
    machine = Failing()
    GuardedStateMachine(machine, data.directory).apply_entries(entries(data), 3)
    assert machine.batches == [(1, 10)]


def test_storage_error_is_not_attributed_to_entry(data: DataSettings) -> None:
    with pytest.raises(StorageFailedError):
        GuardedStateMachine(Failing(StorageFailedError), data.directory).apply_entries(entries(data), 3)


def test_rejects_unskippable_entries(data: DataSettings) -> None:
    def assert_rejected(index: int, reason: str) -> None:
        with pytest.raises(ConfigurationError, match=reason):
            skip_entries(data, [BAD, index])
        assert not (data.directory / "skipped.json").exists()

    assert_rejected(10, "type CHECKPOINT.* cannot be skipped")
    assert_rejected(11, "beyond the last index 10")
    with contextlib.closing(FileLog.open(data.log_path, data.snapshot_path)) as log:
        snapshot = log.begin_snapshot(5, None)([b"state"])
        log.begin_compaction(snapshot)()
        log.compact(snapshot)
    assert_rejected(5, "is already in the snapshot at index 5")
    with lock_directory(data.directory):
        assert_rejected(6, "in use by another process")
    with pytest.raises(ConfigurationError, match="no log found"):
        skip_entries(DataSettings(data.directory / "other"), [1])


def test_rejects_corrupt_skip_file(data: DataSettings) -> None:
    for content in ("", "[]", "{}", '{"skipped": [1], "suspects": [0, 0]}'):
        (data.directory / "skipped.json").write_text(content)
        with pytest.raises(CorruptionError, match="is corrupt; copy it"):
            GuardedStateMachine(Failing(), data.directory)


@pytest.mark.parametrize("is_inline", [False, True])
def test_peer_restarts_after_skip(tmp_path: Path, caplog: pytest.LogCaptureFixture, is_inline: bool) -> None:
    class Machine(Failing):
        inline = is_inline

        def snapshot(self) -> bytes:
            return json.dumps(sorted(self.applied)).encode()

        def restore(self, snapshot: SnapshotBase) -> None:
            restored.append(json.loads(b"".join(snapshot.chunks())))

    restored: list[list[int]] = []
    (settings,) = cluster_settings(tmp_path, 1)
    with build_peer(settings, state_machine=lambda _: Machine()) as peer:
        assert peer.update(b"1").result(WAIT_TIMEOUT_S) == 2
        update = peer.update(b"7")
        assert peer.wait_closed(WAIT_TIMEOUT_S)
        assert isinstance(peer.error, PeerFailedError)
    with pytest.raises(ClosedError):
        update.result(WAIT_TIMEOUT_S)
    (record,) = [record for record in caplog.records if record.levelname == "CRITICAL"]
    assert "the state machine failed on entry 3 (type STATE" in record.getMessage()
    assert record.exc_info
    assert record.exc_info[0] is KeyError
    skip_entries(settings.data, [3])
    assert compact_offline(settings, Machine, index=3, force=True).index == 3
    with build_peer(settings, state_machine=lambda _: Machine()) as peer:
        assert peer.update(b"8").result(WAIT_TIMEOUT_S) > 3
    assert restored == [[1, 2, 3]]


def test_skip_command(data: DataSettings) -> None:
    result = run_command("data", "skip", data.directory, 3, BAD)
    assert (result.returncode, result.stdout) == (0, b"")
    assert [line.split(b" (")[0][-8:] for line in result.stderr.splitlines()] == [b" entry 3", b" entry 7"]
    assert_fails_in_one_line(
        run_command("data", "skip", data.directory, 12), "zmqraft: entry 12 is beyond the last index"
    )
