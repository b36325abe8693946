"""A small `SqliteMachine`. As a program, it is killed at random points, and checks its database after each kill.

Run it with a directory, and with "apply", "snapshot" or "restore". It prints the number of kills.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import sys
import time
import traceback
from pathlib import Path
from typing import Any

from zmqraft import LogEntry, Settings
from zmqraft.contrib.sqlite import SqliteMachine
from zmqraft.protocol import EntryType, new_request_id
from zmqraft.protocol.log_index import BatchBuilder
from zmqraft.storage.memory import MemorySnapshot

KILL_COUNT = 20
BATCH = [b"x" * 5000] * 10


class Numbers(SqliteMachine):
    """Stores each entry under its index."""

    schema = "CREATE TABLE IF NOT EXISTS numbers (number INTEGER PRIMARY KEY, data)"

    def apply(self, entry: LogEntry) -> None:
        self.db.execute("INSERT INTO numbers VALUES (?, ?)", [entry.index, entry.data])


def settings_in(directory: Path) -> Settings:
    return Settings.from_mapping({"id": "a", "peers": [["a", "127.0.0.1"]], "data": {"path": str(directory)}})


def apply(machine: SqliteMachine, *updates: bytes) -> Any:
    builder = BatchBuilder()
    for update in updates:
        builder.append_entry(new_request_id(), EntryType.STATE, 1, update)
    return machine.apply_entries(builder.finish(machine.last_applied + 1), 1)


def numbers(machine: SqliteMachine) -> list[int]:
    with machine.read() as db:
        return [number for (number,) in db.execute("SELECT number FROM numbers ORDER BY number")]


def take_snapshot(machine: SqliteMachine) -> MemorySnapshot:
    """Return a snapshot, during which another batch was applied."""
    index = machine.last_applied
    chunks = machine.snapshot()
    next(chunks)
    apply(machine, *BATCH)
    return MemorySnapshot(index, term=1, data=b"".join(chunks))


def work_until_killed(directory: Path, activity: str, snapshots: list[MemorySnapshot]) -> None:
    machine = Numbers(settings_in(directory))
    step = {
        "apply": lambda: apply(machine, *BATCH),
        "snapshot": lambda: take_snapshot(machine),
        "restore": lambda: [machine.restore(snapshot) for snapshot in snapshots],
    }[activity]
    began_at = time.monotonic()
    step()
    # Without a handler, the signal ends the process at once, even inside SQLite.
    signal.setitimer(signal.ITIMER_REAL, random.uniform(0.01, 2) * (time.monotonic() - began_at))
    while True:
        step()


def main(directory: Path, activity: str) -> None:
    with contextlib.closing(Numbers(settings_in(directory))) as machine:
        apply(machine, *BATCH)
        snapshots = [take_snapshot(machine), take_snapshot(machine)]
        index = machine.last_applied
    for _ in range(KILL_COUNT):
        if (pid := os.fork()) == 0:
            try:
                work_until_killed(directory, activity, snapshots)
            finally:
                traceback.print_exc()
                os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGALRM
        with contextlib.closing(Numbers(settings_in(directory))) as machine:
            if activity == "restore":
                assert machine.last_applied in [snapshot.index for snapshot in snapshots]
            else:
                assert machine.last_applied > index
            index = machine.last_applied
            assert numbers(machine) == [*range(1, index + 1)]
            assert machine.db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            assert not [*machine.path.with_name("scratch").iterdir()]
    print(KILL_COUNT)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
