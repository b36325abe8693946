"""The database of an `SqliteMachine` is a function of the log.

Peers get one random log, in random batches, between restarts, kills, power cuts, queries, snapshots, new disks, deploys
and rollbacks. After each step, a peer's results and tables must equal those of plain SQLite. For a longer run:

    ZMQRAFT_SQLITE_SEEDS=5000:7000 pytest tests/unit/contrib/test_sqlite_oracle.py
"""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import shutil
import signal
import sqlite3
import traceback
from pathlib import Path

import pytest

from support.apps import sqlite_model as model
from support.apps.sqlite_model import LOG_LENGTH, History
from support.apps.sqlite_numbers import settings_in
from zmqraft import CommandError, ConfigurationError
from zmqraft.contrib.sqlite import SqliteMachine
from zmqraft.storage.memory import MemorySnapshot

SEEDS = range(*map(int, os.environ.get("ZMQRAFT_SQLITE_SEEDS", "0:40").split(":")))
QUERIES = [
    "SELECT count(*), random(), changes(), datetime('now', 'localtime'), CURRENT_TIMESTAMP FROM users",
    "SELECT * FROM search('w1')",
    "SELECT * FROM sqlite_master",
    "DELETE FROM users",
    "PRAGMA foreign_keys = OFF",
    "PRAGMA query_only = OFF",
    "SAVEPOINT a",
    *(sql for feature in ("refused", "temp", "analyze") for step in model.STEPS[feature] for sql in step.split("|")),
]
QUERIES.remove("PRAGMA wal_checkpoint -- query")  # `cut_power` assumes that the write-ahead log was never synced.


def release(schema, scripts, *, has_foreign_keys=True):
    class Machine(SqliteMachine):
        def connect(self):
            return model.configure(super().connect(), has_foreign_keys=has_foreign_keys)

        def apply(self, entry):
            if entry.data in model.SCRIPTS:
                raise CommandError("unknown entry")
            # This ends the savepoints of an earlier entry, as the garbage collector might.
            for savepoint in self.abandoned:
                savepoint.__exit__(GeneratorExit, GeneratorExit(), None)
            self.abandoned = []
            return model.run_entry(entry.data, self.db.execute, self.savepoint, self.abandoned)

        def query(self, data):
            self.unfinished = self.db.execute(data.decode())
            self.unfinished.fetchone()

    Machine.abandoned = ()
    Machine.schema = schema
    Machine.migrations = scripts
    return Machine


def outcome_of(data, result):
    """Return a result in the form of the model."""
    if not isinstance(result, CommandError):
        return model.MIGRATED if data in model.SCRIPTS else result
    if "changed nothing" in str(result) or "were undone" in str(result):
        return model.UNDONE
    return model.LEFT_TEMP if "use an ordinary table" in str(result) else ("rejected", str(result))


class Peer:
    """The disk of a peer. Each public method is a random step."""

    def __init__(self, directory: Path, history: History, draw: random.Random, snapshots: list, results: dict):
        self._directory = directory
        self._history = history
        self._draw = draw
        self._snapshots = snapshots
        self._results = results
        self._running = contextlib.ExitStack()
        self.restart()

    def close(self):
        self._running.close()

    def _start(self, cls):
        self.close()
        self._capture = None
        self.machine = self._running.enter_context(contextlib.closing(cls(settings_in(self._directory))))
        self.index = self.machine.last_applied

    def restart(self):
        """Start any release, even in a rollback."""
        scripts = [*self._history.scripts.items()]
        self._start(release(self._history.schema, dict(scripts[: self._draw.randint(0, len(scripts))])))

    def _next_batch(self):
        """Draw a batch, after a deploy if it has a migration that neither the code nor the database knows."""
        history = self._history
        batch = history.log.slice(self.index + 1, min(self.index + self._draw.choice([1, 1, 2, 5, 20, 60]), LOG_LENGTH))
        known = {*self.machine.migrations, *history.data[: self.index + 1]}
        if {entry.data for entry in batch} & history.scripts.keys() - known:
            self._start(release(history.schema, history.scripts))
        return batch

    def apply(self):
        if self.index == LOG_LENGTH:
            return
        batch = self._next_batch()
        for entry, result in zip(batch, self.machine.apply_entries(batch, 1), strict=True):
            assert outcome_of(entry.data, result) == self._history.outcomes[entry.index], entry.data
            assert self._results.setdefault(entry.index, repr(result)) == repr(result), entry.data
        self.index = batch.last_index

    def kill(self):
        """Let a process die at a random statement of a batch, counted from its first migration if it has one."""
        if self.index == LOG_LENGTH:
            return
        batch = self._next_batch()
        has_migration = any(entry.data in model.SCRIPTS for entry in batch)
        remaining = itertools.count(self._draw.randrange(12 if has_migration else 4 * len(batch)), -1)
        is_counting = not has_migration
        cls = type(self.machine)
        self.close()

        def count(sql):
            nonlocal is_counting
            is_counting |= "raft_migrations" in sql
            if is_counting and next(remaining) == 0:
                signal.raise_signal(signal.SIGKILL)

        if (pid := os.fork()) == 0:
            try:
                self._start(cls)
                self.machine.db.set_trace_callback(count)
                self.machine.apply_entries(batch, 1)
                signal.raise_signal(signal.SIGKILL)
            finally:
                traceback.print_exc()
                os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL
        self.restart()
        assert batch.first_index - 1 <= self.index <= batch.last_index

    def cut_power(self):
        """Lose the end of the write-ahead log, or one of its sectors. None of it was synced."""
        path = self.machine.path
        wal_path = Path(f"{path}-wal")
        # Closing a file in this process would release SQLite's locks, but the connections end here anyway.
        database, wal = path.read_bytes(), bytearray(wal_path.read_bytes())
        self.close()
        start = self._draw.randrange(len(wal) // 512 + 1) * 512
        wal[start:] = self._draw.choice([b"", bytes(512) + wal[start + 512 :]])
        path.write_bytes(database)
        wal_path.write_bytes(wal)
        index = self.index
        self.restart()
        assert self.index <= index

    def replace_disk(self):
        self.close()
        shutil.rmtree(self._directory)
        self.restart()

    def snapshot(self):
        """Begin a snapshot, or finish the one that has begun."""
        if self._capture is None:
            chunks = self._running.enter_context(contextlib.closing(self.machine.snapshot()))
            next(chunks)
            self._capture = self.index, chunks
        else:
            index, chunks = self._capture
            self._snapshots.append(MemorySnapshot(index, term=1, data=b"".join(chunks)))
            self._capture = None

    def restore(self):
        if newer := [each for each in self._snapshots if each.index > self.index]:
            snapshot = self._draw.choice(newer)
            self.machine.restore(snapshot)
            self.index = snapshot.index

    def query(self):
        with contextlib.suppress(sqlite3.Error):
            self.machine.query(self._draw.choice(QUERIES).replace("#", "1").encode())

    def edit(self):
        """Try to deploy what would change a replay."""
        schema, scripts = self._history.schema, self._history.scripts
        sent = [name for name in scripts if name in self._history.data[: self.index + 1]]
        releases = [
            release(f"{schema}; CREATE TABLE extra (x)", scripts),
            release(schema.replace("DEFAULT 0", "DEFAULT 1"), scripts),
            release(schema.replace(model.SCHEMA[5], ""), scripts),
            release(schema, scripts, has_foreign_keys=False),
            *(release(schema, scripts | {name: "DELETE FROM audit"}) for name in sent),
        ]
        with pytest.raises(ConfigurationError, match="diverge"):
            self._start(self._draw.choice(releases))
        self.restart()

    def check(self):
        assert self.machine.last_applied == self.index
        with self.machine.read() as db:
            assert model.dump(db) == self._history.tables[self.index]


WEIGHTS = {
    Peer.apply: 14,
    Peer.query: 5,
    Peer.snapshot: 4,
    Peer.restore: 2,
    Peer.restart: 1,
    Peer.kill: 1,
    Peer.cut_power: 1,
    Peer.replace_disk: 1,
    Peer.edit: 0.5,
}


@pytest.mark.parametrize("seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed >= 4)) for seed in SEEDS])
def test_peers_equal_plain_sqlite(seed: int, tmp_path: Path) -> None:
    draw = random.Random(seed)
    history = model.draw_history(draw, tmp_path)
    snapshots, results = [], {}
    with contextlib.ExitStack() as stack:
        peers = [
            stack.enter_context(contextlib.closing(Peer(tmp_path / name, history, draw, snapshots, results)))
            for name in "ab"
        ]
        for step in draw.choices([*WEIGHTS], [*WEIGHTS.values()], k=40):
            peer = draw.choice(peers)
            step(peer)
            peer.check()
        for peer in peers:
            while peer.index < LOG_LENGTH:
                peer.apply()
                peer.check()
            assert peer.machine.db.execute("PRAGMA main.integrity_check").fetchall() == [("ok",)]
    shutil.rmtree(tmp_path)  # A long run would fill the disk.
