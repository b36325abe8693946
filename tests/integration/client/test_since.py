"""``since`` and ``zmqraft log read --since`` on real peers (docs/log-subscribers.md, "Starting at a time")."""

from __future__ import annotations

import asyncio
import contextlib
import json
import tempfile
import time
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta, timezone
from itertools import dropwhile
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

import zmqraft.asyncio
from support.apps.sqlite_stores import SqliteLogWithSnapshots
from support.clusters.local_cluster import SECRET, SteadyCluster
from support.command import WAIT_TIMEOUT_S, free_url, write_config
from zmqraft.api import LogBase, SnapshotBase, StateMachineBase
from zmqraft.backup.download import download
from zmqraft.backup.file import Backup
from zmqraft.backup.restore import restored_data
from zmqraft.cli.log import read as read_command
from zmqraft.client import ZmqRaftSubscriber
from zmqraft.client.io.base import SubscriberBase
from zmqraft.config.loading import load_settings
from zmqraft.errors import EntriesCompactedError, LocalProtocolError, RequestTimeoutError
from zmqraft.protocol import LogEntry, new_request_id
from zmqraft.server.offline.compact import compact_offline
from zmqraft.server.offline.recover import recover_offline
from zmqraft.server.offline.restore import restore_offline
from zmqraft.storage import MemoryLog


class Stateless(StateMachineBase):
    def apply(self, entry: LogEntry) -> None:
        pass

    def snapshot(self) -> bytes:
        return b"state"

    def restore(self, snapshot: SnapshotBase) -> None:
        pass


class UnindexedLog(MemoryLog):
    """Like a custom `LogBase`, it has only the default methods for timestamps."""

    last_before = LogBase.last_before
    timestamp_max = LogBase.timestamp_max


class Deployment(contextlib.ExitStack):
    """A cluster of one peer, and the timestamps of all entries that its log has ever had."""

    timeout = WAIT_TIMEOUT_S

    def __init__(self, storage: str = "files", *, discards: bool = False) -> None:
        super().__init__()
        #: Timestamps are given relative to this one.
        self.now = int(time.time())
        self.urls = (free_url(),)
        self.client_options = {"secret": SECRET}
        self._storage = storage
        self._discards = discards
        self._timestamps: dict[int, int] = {}
        self._memory_log = UnindexedLog()
        self._root = self.enter_context(tempfile.TemporaryDirectory())
        self._cluster = self.enter_context(SteadyCluster())
        self._configure()
        self._start()

    def _configure(self) -> None:
        self._directory = Path(tempfile.mkdtemp(dir=self._root))
        compact = {"discard": True, "keepBytes": 1} if self._discards else {}
        data = {"path": str(self._directory / "data"), "compact": compact}
        self.config = write_config(self._directory, [["a", self.urls[0]]], secret=SECRET.decode(), data=data)
        self._settings = load_settings(self.config, id="a")

    def _start(self) -> None:
        factories: dict[str, Any] = {}
        if self._storage == "LogStore":
            factories["log"] = lambda _: SqliteLogWithSnapshots(self._directory / "log.db")
        elif self._storage == "LogBase":
            factories["log"] = lambda _: self._memory_log
        self._peer = self._cluster.add(self._settings, None if self._discards else Stateless(), **factories)
        self._cluster.wait_applied()
        self._scan()

    def _scan(self) -> None:
        self._timestamps |= {entry.index: entry.timestamp for entry in self.read(last_index="oldest")}

    def read(self, **options: Any) -> list[LogEntry]:
        with ZmqRaftSubscriber(self.urls, secret=SECRET, follow=False, timeout=self.timeout, **options) as entries:
            return list(entries)

    def write(self, offsets: Iterable[int]) -> None:
        with self._cluster.client() as client:
            for offset in offsets:
                client.request_update(new_request_id(self.now + offset), b"%d" % offset)
        self._scan()

    def restart(self) -> None:
        self._peer.close()
        self._start()

    def compact(self) -> None:
        self._peer.compact(force=True, timeout=self.timeout)

    def compact_offline(self) -> None:
        self._peer.close()
        compact_offline(self._settings, Stateless, index=max(self._timestamps), force=True, prune=True)
        self._start()

    def recover(self) -> None:
        self._peer.close()
        recover_offline(self._settings, lambda _: True)
        self._start()

    def restore(self) -> None:
        with (self._directory / "backup").open("w+b") as file:
            download(self, file)
            self._peer.close()
            self._configure()
            restore_offline(self._settings, lambda: restored_data(Backup(file, "backup"), None)[0])
        self._start()

    def check(self, offsets: Iterable[int] = ()) -> None:
        """Compare searches with a full scan, at these times and around the latest compacted one."""
        with self._cluster.client() as client:
            first_index = client.request_log_info().first_index
        edge = max((each for index, each in self._timestamps.items() if index < first_index), default=0)
        for since in {edge, edge + 1, *(self.now + offset for offset in offsets)}:
            expected = self._full_scan(since, 1)
            if expected and expected[0] < first_index:
                with pytest.raises(EntriesCompactedError):
                    self.read(since=since)
                found = self.read(since=since, last_index="oldest")
                expected = self._full_scan(since, first_index)
            else:
                found = self.read(since=since)
            assert [entry.index for entry in found] == expected

    def _full_scan(self, since: int, first_index: int) -> list[int]:
        indexes = range(first_index, max(self._timestamps) + 1)
        return list(dropwhile(lambda index: self._timestamps[index] < since, indexes))


#: The steps that each kind of storage supports. The offline commands need files.
STEPS = {
    "files": ["compact", "restart", "compact_offline", "recover", "restore"],
    "LogStore": ["compact", "restart"],
    "LogBase": ["compact", "restart"],
}
#: Some are later than the timestamps of the CONFIG entries that a recovery or a restore appends.
OFFSETS = st.integers(-8, 8).map(lambda number: 100 * number)


@pytest.mark.parametrize("discards", [False, True], ids=["snapshots", "discard"])
@pytest.mark.parametrize("storage", STEPS)
@settings(max_examples=5)
@given(data=st.data())
def test_matches_a_full_scan(storage: str, discards: bool, data: st.DataObject) -> None:
    steps = [step for step in STEPS[storage] if not (discards and step == "compact_offline")]
    with Deployment(storage, discards=discards) as deployment:
        for step in data.draw(st.permutations(["compact", *steps])):
            deployment.write(data.draw(st.lists(OFFSETS, min_size=2, max_size=6)))
            getattr(deployment, step)()
            deployment.check(data.draw(st.lists(OFFSETS, max_size=2)))


@pytest.mark.quick
@pytest.mark.parametrize(
    ("storage", "steps"),
    [("files", ["compact_offline", "recover", "restore"]), ("LogStore", ["compact", "restart"])],
    ids=["files", "LogStore"],
)
def test_compacted_maximum_survives(storage: str, steps: list[str]) -> None:
    with Deployment(storage) as deployment:
        deployment.write([-300, 500, -200])
        for step in steps:
            getattr(deployment, step)()
        deployment.write([400, 600, -100])
        deployment.check()


@pytest.fixture(scope="module")
def trimmed() -> Iterator[Deployment]:
    """A plain log that has discarded the offsets -50 and -60."""
    with Deployment(discards=True) as deployment:
        deployment.write([-50, -60, -70])
        deployment.compact()
        deployment.write([-55, -40, -45, -30])
        yield deployment


@pytest.mark.quick
def test_takes_fractions_and_datetimes(trimmed: Deployment) -> None:
    since = trimmed.now - 39.1
    moment = datetime.fromtimestamp(since, timezone(timedelta(hours=5)))

    async def read() -> list[LogEntry]:
        async with zmqraft.asyncio.ZmqRaftSubscriber.from_config(trimmed.config, since=moment, follow=False) as entries:
            return [entry async for entry in entries]

    for found in trimmed.read(since=since), asyncio.run(read()):
        assert [entry.data for entry in found] == [b"-40", b"-45", b"-30"]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"since": datetime(2030, 1, 31)}, "must have a time zone"),
        ({"since": True}, "must be a Unix time or a datetime"),
        ({"since": "1h"}, "must be a Unix time or a datetime"),
        ({"since": timedelta(hours=1)}, "must be a Unix time or a datetime"),
        ({"since": float("nan")}, "between the years"),
        ({"since": -3600}, "between the years"),
        ({"since": 1_800_000_000_000}, "not milliseconds"),
        ({"since": 0, "last_index": 5}, "cannot be combined with a position"),
        ({"since": 1, "last_term": 5}, "cannot be combined with a position"),
    ],
)
def test_refuses_invalid_arguments(options: dict[str, Any], message: str) -> None:
    with pytest.raises(LocalProtocolError, match=message):
        ZmqRaftSubscriber("127.0.0.1:1", **options)


@pytest.mark.quick
def test_timeout_starts_over_while_entries_are_skipped() -> None:
    subscriber = Mock(**{"_driver.now.return_value": 10.0, "_session.detector.transfer_at": 0.0})
    start_indexes = [100, 200, 200]

    async def time_out(_timeout: float | None) -> None:
        subscriber._receiver.start_index = start_indexes.pop(0)
        raise RequestTimeoutError("timed out")

    with pytest.raises(RequestTimeoutError):
        asyncio.run(SubscriberBase._read(subscriber, time_out))
    assert start_indexes == []


@pytest.mark.quick
def test_command(trimmed: Deployment) -> None:
    def read(offset: int, *arguments: str) -> tuple[int, str]:
        since = datetime.fromtimestamp(trimmed.now + offset, UTC).strftime("%Y-%m-%dT%H:%M:%S")
        result = CliRunner().invoke(read_command, ["-c", str(trimmed.config), "--since", since, *arguments])
        return result.exit_code, result.stderr if result.exit_code else result.stdout

    assert read(-49) == (0, "-40\n-45\n-30\n")
    assert read(-55, "--skip-compacted") == (0, "-55\n-40\n-45\n-30\n")
    _, line = read(-49, "--json", "--count", "1")
    assert json.loads(line)["timestamp"] == trimmed.now - 40
    assert read(0, "--since", str(json.loads(line)["timestamp"])) == (0, "-40\n-45\n-30\n")
    for arguments in [], ["--json"]:
        status, message = read(-50, *arguments)
        assert (status, "add --skip-compacted" in message) == (1, True)
    for arguments in ["--tail", "1"], ["--from", "1"]:
        status, message = read(-49, *arguments)
        assert (status, "--since cannot be combined" in message) == (2, True)
    assert "needs --since" in CliRunner().invoke(read_command, ["-c", str(trimmed.config), "--skip-compacted"]).stderr
