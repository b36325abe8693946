"""The state machine in ``recorded/0.3.0``, and the program with which that release wrote the directory.

Real peers wrote these files, so they cannot be written again byte for byte. ``member`` has a database that is ahead of
its snapshot. ``replica`` is a read replica whose code returned other results, so it has an alarm.
"""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from pathlib import Path

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_url, run_command, write_config
from zmqraft import LogEntry, ZmqRaft
from zmqraft.contrib.sqlite import SqliteMachine

SECRET = "golden"
BEFORE_SNAPSHOT = ["A1 A2", "B1 A1", "é"]
AFTER_SNAPSHOT = ["B1", "C1 C2"]


class Seats(SqliteMachine):
    schema = """
        CREATE TABLE booked (id INTEGER PRIMARY KEY AUTOINCREMENT, seat TEXT UNIQUE, entry BLOB);
        CREATE INDEX by_entry ON booked (entry);
        CREATE TABLE audit (seat);
        CREATE TRIGGER note AFTER INSERT ON booked BEGIN INSERT INTO audit VALUES (new.seat); END;
        CREATE VIEW audited AS SELECT id, seat FROM booked JOIN audit USING (seat);
    """

    def apply(self, entry: LogEntry) -> bytes:
        try:
            with self.savepoint():
                for seat in entry.data.decode().split():
                    self.db.execute("INSERT INTO booked (seat, entry) VALUES (?, ?)", [seat, entry.data])
        except self.db.IntegrityError:
            return b"taken"
        return b"booked"

    def query(self, data: bytes) -> bytes:
        return json.dumps(self.db.execute("SELECT * FROM audited ORDER BY id").fetchall()).encode()


class ShoutingSeats(Seats):
    def apply(self, entry: LogEntry) -> bytes:
        return super().apply(entry).upper()


def write_cluster_config(directory: Path) -> Path:
    peers = [{"id": "member", "url": free_url()}]
    spares = [{"id": "replica", "url": free_url()}]
    return write_config(directory, peers, spares=spares, secret=SECRET, indexFileCapacity=256)


def record(target: Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        config = write_cluster_config(Path(directory))
        with (
            ZmqRaft.from_config(config, Seats, id="member") as member,
            ZmqRaft.from_config(config, ShoutingSeats, id="replica") as replica,
        ):
            for seats in BEFORE_SNAPSHOT:
                member.apply(seats.encode(), timeout=WAIT_TIMEOUT_S)
            wait_for(lambda: replica.status()["diverged"], "the alarm")
            member.compact(force=True, timeout=WAIT_TIMEOUT_S)
            for seats in AFTER_SNAPSHOT:
                member.apply(seats.encode(), timeout=WAIT_TIMEOUT_S)
            wait_for(lambda: replica.last_applied == member.last_applied, "the replica")
            assert run_command("backup", "-c", config, Path(directory, "data/seats.backup")).returncode == 0
        shutil.copytree(Path(directory, "data"), target)


if __name__ == "__main__":
    record(Path(sys.argv[1]))
