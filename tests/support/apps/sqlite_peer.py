"""A peer of examples/replicated_sqlite.py that compacts often, and freezes on request, so that a test can kill it.

Run it as ``python sqlite_peer.py -c CONFIG ID``. It freezes at the point that the file ``freeze-ID`` names.
"""

from __future__ import annotations

import contextlib
import importlib
import signal
import sqlite3
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

from zmqraft.api import SnapshotBase
from zmqraft.config.loading import load_settings
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.server import Settings, build_peer

with mock.patch.object(sys, "path", [str(Path(__file__).parents[3] / "examples"), *sys.path]):
    example: Any = importlib.import_module("replicated_sqlite")


def settings_in(directory: Path) -> Settings:
    """Return the argument for a database in the subdirectory ``sqlite``."""
    return Settings.from_mapping({"id": "a", "peers": [["a", "127.0.0.1"]], "data": {"path": str(directory)}})


def reach(point: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        if Path(f"freeze-{sys.argv[-1]}").read_text() == point:
            print("frozen", point, flush=True)
            # With `os.kill`, this thread would continue until the main thread has taken the signal.
            signal.raise_signal(signal.SIGSTOP)


class Connection(sqlite3.Connection):
    """Makes a backup in steps, so that it can be interrupted when some of the pages are written."""

    def backup(self, target: Any) -> None:
        is_restore = not self.in_transaction
        # A small cache makes the uncommitted pages reach the disk.
        target.execute("PRAGMA cache_size = 2")

        def progress(status: int, remaining: int, total: int) -> None:
            if 0 < remaining < total // 2:
                reach("restore: copying pages" if is_restore else "snapshot: copying pages")

        super().backup(target, pages=8, progress=progress)


class Database(example.Database):
    def apply(self, entry: LogEntry) -> bytes:
        result = super().apply(entry)
        reach("apply: before the commit")
        return result

    def apply_entries(self, entries: EntryBatch, term: int) -> Any:
        results = super().apply_entries(entries, term)
        reach("apply: after the commit")
        return results

    def snapshot(self) -> Iterator[bytes | None]:
        for number, chunk in enumerate(super().snapshot()):
            if number == 2:
                reach("snapshot: streaming")
            yield chunk

    def restore(self, snapshot: SnapshotBase) -> None:
        def chunks() -> Iterator[bytes]:
            for chunk in snapshot.chunks():
                yield chunk
                reach("restore: reading")

        super().restore(mock.Mock(index=snapshot.index, chunks=chunks))


def main(config: str, me: str) -> None:
    sqlite3.connect = partial(sqlite3.connect, factory=Connection)
    settings = load_settings(config, id=me)
    with build_peer(settings, state_machine=lambda _: Database(settings_in(Path(me)))) as peer:
        print(peer.url, flush=True)
        peer.wait_closed()
    sys.exit(f"stopped: {peer.error!r}")


if __name__ == "__main__":
    main(*sys.argv[2:])
