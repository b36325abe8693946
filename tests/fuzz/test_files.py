"""Fuzz all file readers: a corrupt file yields either the original data or a clear StorageError.

The inputs come from zmq-raft (tests/compat) and from zmqraft.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from simulator.disk import SimulatedDisk
from support.fuzzing import fuzz, mutated
from support.storage.logs import read_all
from support.zmq_raft.golden import COMPAT
from zmqraft.errors import ConfigurationError, StorageError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.storage import FileLog, RaftPersistence, SnapshotFile, StatePersistence
from zmqraft.storage.fs.data_directory import ensure_directory
from zmqraft.storage.recovery.data_files import data_files, inspect_file
from zmqraft.storage.recovery.verification import verify

Files = dict[str, bytes]


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    """Suppress thousands of log lines about corrupt files during each test."""
    caplog.set_level(logging.CRITICAL, logger="zmqraft")


def zmq_raft_files(name: str) -> Files:
    """Return the files of a data directory of zmq-raft."""
    root = COMPAT / "data" / name
    return {f"/data/{path.relative_to(root)}": path.read_bytes() for path in sorted(root.rglob("*")) if path.is_file()}


def zmqraft_files() -> Files:
    """Return the files of a zmqraft data directory, with several index files, a snapshot and a state file."""
    disk = SimulatedDisk()
    log = FileLog.open("/data/log", "/data/snap", capacity=8, allocation_size=256, fs=disk)
    for first in range(1, 30, 5):
        entries = [
            LogEntry(index, first // 10 + 1, EntryType.STATE, index.to_bytes(12, "big"), b"x" * (index % 90 + 1))
            for index in range(first, first + 5)
        ]
        log.append(EntryBatch.from_entries(entries))
        log.sync()
    log.close()
    state = RaftPersistence.open("/data/raft.pers", peer_id="1", cluster=b"secret", fs=disk)
    state.update_vote(3, "2")
    state.update_peers([("1", "tcp://127.0.0.1:1")], bytes(12), 4)
    state.close()
    applied = StatePersistence.open("/data/state.pers", fs=disk)
    applied.update(7)
    applied.close()
    files: Files = {}

    def walk(path: str) -> None:
        for name in disk.listdir(path):
            child = f"{path.rstrip('/')}/{name}"
            if disk.kind(child) == "directory":
                walk(child)
            else:
                files[child] = disk.content(child)

    walk("/")
    return files


ALL: dict[str, Files] = {
    "zmqraft": zmqraft_files(),
    **{name: zmq_raft_files(name) for name in ("compacted", "multifile", "truncated", "installed")},
}
STATES = [(COMPAT / "data" / name).read_bytes() for name in ("raft.pers", "raft-torn.pers")] + [
    ALL["zmqraft"]["/data/raft.pers"],
    ALL["zmqraft"]["/data/state.pers"],
]
SNAPSHOTS = [content for files in ALL.values() for path, content in files.items() if Path(path).name == "snap"]


def disk_of(files: Files) -> SimulatedDisk:
    disk = SimulatedDisk()
    for path, content in files.items():
        ensure_directory(disk, str(Path(path).parent))
        disk.pwrite(disk.open(path, write=True, create=True), content, 0)
    return disk


def attempt(call: Callable[[], object]) -> object:
    """Return the result of a call, or None after an allowed error."""
    try:
        return call()
    except (StorageError, ConfigurationError, FileNotFoundError):
        return None


@pytest.mark.parametrize("name", ALL)
def test_logs(name: str, seed: int, fuzz_seconds: float | None) -> None:
    files = ALL[name]
    names = [path for path in files if path.endswith((".rlog", "/snap"))]

    def draw(random: Random) -> Files:
        changed = dict(files)
        for path in random.choices(names, k=random.choice((1, 1, 2))):
            changed[path] = mutated(random, changed[path], list(files.values()))
        if random.random() < 0.1:
            del changed[random.choice(names)]
        return changed

    def check(value: object) -> None:
        assert isinstance(value, dict)
        disk = disk_of(value)
        log = attempt(lambda: FileLog.open("/data/log", "/data/snap", capacity=8, allocation_size=256, fs=disk))
        if isinstance(log, FileLog):
            # If a log opens, it can be read to its end, extended, and opened again.
            read_all(log, 1 << 20)
            last = log.last_index
            entry = LogEntry(last + 1, log.last_term + 1, EntryType.STATE, b"n" * 12, b"new")
            log.append(EntryBatch.from_entries([entry]))
            log.sync()
            log.close()
            reopened = FileLog.open("/data/log", "/data/snap", capacity=8, allocation_size=256, fs=disk)
            assert (reopened.last_index, reopened.last_term) == (last + 1, entry.term)
            reopened.close()

    assert fuzz_some(seed, fuzz_seconds, draw, check, 40)


def fuzz_some(
    seed: int, seconds: float | None, draw: Callable[[Random], object], check: Callable[[object], None], count: int
) -> int:
    """Fuzz for ``seconds``, or else check ``count`` inputs, because these targets are slow."""
    if seconds is not None:
        return fuzz(seed, seconds, draw, check)
    for number in range(count):
        check(draw(Random(f"{seed} {number}")))
    return count


def test_inspection_tools(seed: int, fuzz_seconds: float | None) -> None:
    files = ALL["zmqraft"]

    def draw(random: Random) -> Files:
        path = random.choice(list(files))
        return {**files, path: mutated(random, files[path], list(files.values()))}

    def check(value: object) -> None:
        assert isinstance(value, dict)
        disk = disk_of(value)
        attempt(lambda: verify("/data", fs=disk))
        for file in attempt(lambda: list(data_files(disk, "/data"))) or []:  # type: ignore[attr-defined]
            attempt(lambda file=file: inspect_file(disk, file))

    assert fuzz_some(seed, fuzz_seconds, draw, check, 100)


def test_state_files(seed: int, fuzz_seconds: float | None) -> None:
    def draw(random: Random) -> bytes:
        return mutated(random, random.choice(STATES), STATES)

    def check(content: object) -> None:
        assert isinstance(content, bytes)
        for open_state in (
            lambda fs: RaftPersistence.open("/data/raft.pers", peer_id="1", cluster=b"secret", fs=fs),
            lambda fs: StatePersistence.open("/data/raft.pers", fs=fs),
        ):
            state = attempt(lambda o=open_state: o(disk_of({"/data/raft.pers": content})))
            if isinstance(state, RaftPersistence):
                term = state.current_term
                state.update_vote(term + 1, "9")
                assert (state.current_term, state.voted_for) == (term + 1, "9")
                state.close()
            elif isinstance(state, StatePersistence):
                state.close()

    assert fuzz(seed, fuzz_seconds, draw, check)


def test_snapshots(seed: int, fuzz_seconds: float | None) -> None:
    def draw(random: Random) -> bytes:
        return mutated(random, random.choice(SNAPSHOTS), SNAPSHOTS)

    def check(content: object) -> None:
        assert isinstance(content, bytes)
        disk = disk_of({"/data/snap": content})
        attempt(lambda: SnapshotFile.peek("/data/snap", fs=disk))
        snapshot = attempt(lambda: SnapshotFile.open("/data/snap", fs=disk))
        if isinstance(snapshot, SnapshotFile):
            assert len(b"".join(snapshot.chunks())) == snapshot.size
            attempt(lambda: snapshot.context)
            snapshot.close()

    assert fuzz(seed, fuzz_seconds, draw, check)
