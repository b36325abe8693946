"""``zmqraft state``, ``history``, ``backup`` and ``restore``. docs/test_tutorial.py undoes a command with them."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from support.command import WAIT_TIMEOUT_S, assert_fails_in_one_line, free_url, printed, run_command, write_config
from support.local_cluster import SECRET as LOG_SECRET
from support.local_cluster import running_cluster
from support.logs import batch_of, make_entry
from support.process import ZMQRAFT
from support.process_cluster import SECRET, ProcessCluster
from zmqraft import Client, HistoryLostError, KeyValue, Peer, Replicated, command
from zmqraft.cli import archive
from zmqraft.client import SnapshotChunk
from zmqraft.replicated import Queue, Table
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.records import SNAPSHOT_MAGIC, Store
from zmqraft.storage import lock_directory


def succeeds(*arguments: str | Path) -> bytes:
    result = run_command(*arguments)
    assert result.returncode == 0, result
    return result.stdout


def records(*arguments: str | Path) -> list[Any]:
    return [json.loads(line) for line in succeeds(*arguments, "--json").splitlines()]


class KeyValueCluster(ProcessCluster):
    command = (*ZMQRAFT, "kv", "run")


def test_restore_ends_watches_and_leases_and_never_repeats_tokens(tmp_path: Path) -> None:
    with KeyValueCluster(tmp_path, 1) as cluster:
        file, tokens, cluster_ids, lost = tmp_path / "backup", [], set(), 0
        for attempt in range(3):
            cluster.start()
            cluster_ids.add(cluster.client().request_config().cluster_id)
            with Client(cluster.endpoints, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
                # The backup has this lock as held.
                with client.lock("lock", ttl=2, timeout=WAIT_TIMEOUT_S) as lock:
                    tokens.append(lock.token)
                    if attempt == 0:
                        succeeds("backup", "-c", cluster.config, file)
                if lost:
                    assert tokens[0] + 10**9 < lock.token < 2**53
                    assert records("history", "-c", cluster.config)[0]["command"] == "#jump"
                    with pytest.raises(HistoryLostError, match="another history"):
                        next(KeyValue.watch(client, revision=lost, timeout=WAIT_TIMEOUT_S))
                lost = client.apply(KeyValue.put, "key", "lost")
            cluster.stop()
            (tmp_path / "data").rename(tmp_path / f"old {attempt}")
            succeeds("restore", "-c", cluster.config, file, "1")
        assert tokens == sorted(set(tokens))
        assert len(cluster_ids) == 3


# --- the output -------------------------------------------------------------------------------------------------------


@dataclass
class Item:
    count: int


class Till(Replicated):
    def __init__(self) -> None:
        self.total = 0


class Shop(Replicated):
    def __init__(self) -> None:
        self.notes = "n" * 1000
        self.orders: Queue[str] = Queue()
        self.stock: Table[tuple[str, date], Item] = Table()
        self.till = Till()

    @command
    def deliver(self, name: str, count: int) -> int:
        self.stock[name, date(2030, 1, 31)] = Item(count)
        self.till.total -= count
        return self.revision

    @command
    def note(self, text: str) -> int:
        self.notes += text
        return self.revision


@dataclass
class Backup:
    file: Path
    revisions: list[int]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Peer, Shop, str]]:
    url, objects = free_url(), Shop()
    directory = tmp_path_factory.mktemp("shop")
    with Peer("a", {"a": url}, objects, data_dir=directory, secret=SECRET, timeout=WAIT_TIMEOUT_S) as peer:
        yield peer, objects, url


@pytest.fixture(scope="module")
def backup(shop: tuple[Peer, Shop, str], tmp_path_factory: pytest.TempPathFactory) -> Backup:
    peer, objects, url = shop
    revisions = [peer.apply(objects.deliver, "pear", 1)]
    peer._node.peer.compact(force=True).result(WAIT_TIMEOUT_S)  # type: ignore[union-attr]
    revisions += [peer.apply(objects.deliver, "apple", count) for count in (2, 3)]
    # The first is a splice, and the second needs several fragments.
    revisions += [peer.apply(objects.note, text) for text in ("!", "?" * 200_000)]
    succeeds("backup", "-u", url, "-k", SECRET, file := tmp_path_factory.mktemp("backups") / "backup")
    assert [*file.parent.iterdir()] == [file]
    return Backup(file, revisions)


def test_prints_state(backup: Backup) -> None:
    assert printed("state", "--backup", backup.file, "--before", str(backup.revisions[2])).decode().splitlines() == [
        f'Shop.notes = "{"n" * 1000}"',
        "Shop.orders = []",
        'Shop.stock[["pear", "2030-01-31"]] = {"__class__": "Item", "count": 1}',
        'Shop.stock[["apple", "2030-01-31"]] = {"__class__": "Item", "count": 2}',
        "Shop.till.total = -3",
    ]
    assert records("state", "--backup", backup.file, "Shop.till") == [{"path": "Shop.till.total", "value": -6}]
    assert records("state", "--backup", backup.file, "Shop.notes")[0]["value"] == "n" * 1000 + "!" + "?" * 200_000
    assert_fails_in_one_line(run_command("state", "--backup", backup.file, "Shop.typo"), "the objects are: Shop")


def test_finds_state_in_the_middle_of_an_entry() -> None:
    transactions = [entries.Committed(n, "", "", [("s", b"k", b"%d" % n)]) for n in (1, 3, 0, 4)]
    steps = [archive.Step(Store({}), [], Store({})), archive.Step(Store({}), transactions, Store({}, revision=4))]
    stores = [archive.state_before(iter(steps), revision) for revision in (1, 2, 3, 4)]
    assert [(each.revision, each.space("s").get(b"k")) for each in stores] == [
        (0, None),
        (1, b"1"),
        (1, b"1"),
        (3, b"0"),
    ]


def test_filters_history(backup: Backup) -> None:
    history = ("history", "--backup", backup.file)
    everything = records(*history)
    assert [each["revision"] for each in everything] == backup.revisions[1:]
    splice = records(*history, "Shop.notes")[0]
    assert splice["writes"] == [{"path": "Shop.notes", "old": "n" * 1000, "new": "n" * 1000 + "!"}]
    for option, is_after in (("--since", True), ("--until", False)):
        expected = [each for each in everything if (each["time"] >= splice["time"]) == is_after]
        assert records(*history, option, splice["time"]) == expected
    result = run_command(*history, "--key", '["apple", "2030-01-31"]')
    assert f"starts after revision {backup.revisions[0]}," in result.stderr.decode()
    assert result.stdout.decode().splitlines()[2:5] == [
        f"{backup.revisions[2]}  {everything[1]['time']}  a  Shop.deliver",
        '  - Shop.stock[["apple", "2030-01-31"]] = {"__class__": "Item", "count": 2}',
        '  + Shop.stock[["apple", "2030-01-31"]] = {"__class__": "Item", "count": 3}',
    ]
    assert_fails_in_one_line(run_command(*history, "--since", "yesterday"), "ISO 8601")


def test_shows_progress_on_terminal(shop: tuple[Peer, Shop, str], tmp_path: Path) -> None:
    reader, writer = pty.openpty()
    arguments = [*ZMQRAFT, "backup", "-u", shop[2], "-k", SECRET, str(tmp_path / "backup")]
    with subprocess.Popen(arguments, stderr=writer, env=os.environ | {"TERM": "xterm"}) as process:
        os.close(writer)
        output = b""
        # Linux reports the end as an error.
        with contextlib.suppress(OSError), open(reader, "rb", buffering=0) as terminal:
            while data := terminal.read(4096):
                output += data
    assert process.returncode == 0
    assert b"100%" in output


# --- failures ---------------------------------------------------------------------------------------------------------


def test_never_overwrites(backup: Backup, tmp_path: Path) -> None:
    assert_fails_in_one_line(run_command("backup", backup.file), "exists")
    restore = ("restore", "-c", write_config(tmp_path, [["a", free_url()]]), backup.file, "a")
    with lock_directory(tmp_path / "data" / "a"):
        assert_fails_in_one_line(run_command(*restore), "in use")
    succeeds(*restore)
    files = {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}
    assert_fails_in_one_line(run_command(*restore), "never overwrites")
    assert {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()} == files


def test_failed_restore_writes_nothing(backup: Backup, tmp_path: Path) -> None:
    restore, data = ("restore", "-c", write_config(tmp_path, [["a", free_url()]])), backup.file.read_bytes()
    for damaged in (b"", data[1:], data[:20], data[:-1], data + b"\0", data[:-99] + b"x" + data[-98:]):
        (file := tmp_path / "damaged").write_bytes(damaged)
        assert_fails_in_one_line(run_command(*restore, file, "a"), str(file), "damaged")
    for revision, problem in ((backup.revisions[0], "too old"), (backup.revisions[-1] + 1, "too new")):
        assert_fails_in_one_line(run_command(*restore, "--before", str(revision), backup.file, "a"), problem)
    assert [*(tmp_path / "data" / "a").iterdir()] == []


def test_failed_backup_leaves_no_file(tmp_path: Path) -> None:
    (directory := tmp_path / "backups").mkdir()
    result = run_command("backup", "-u", free_url(), "--timeout", "0.05", directory / "backup")
    assert_fails_in_one_line(result, "timed out")
    with running_cluster(tmp_path, 1) as (peer,):
        options = ("-u", peer.url, "-k", LOG_SECRET.decode(), "--timeout", str(WAIT_TIMEOUT_S))
        printed("log", "append", *options, "entry")
        assert_fails_in_one_line(run_command("backup", *options, directory / "backup"), "no replicated objects")
    assert [*directory.iterdir()] == []


def test_download_starts_over_after_compaction_or_failover(tmp_path: Path) -> None:
    stores = [Store({}, b"1" * bool(n), b"%d" % n * bool(n), n, term=bool(n) * 1) for n in range(4)]
    payloads = [entries.encode(1, stores[n - 1].entry_id, stores[n], [], 1000)[0] for n in range(1, 4)]
    first, second, third = (batch_of(make_entry(n, 1, payload)) for n, payload in enumerate(payloads, 1))
    data = b"".join([SNAPSHOT_MAGIC, *stores[2].parts()])
    head, tail = SnapshotChunk(2, 1, 0, len(data), data[:5]), SnapshotChunk(2, 1, 5, len(data), data[5:])
    for items in ([first, head, head, tail, third], [head, first, second, third], [first, head, second, third]):
        with mock.patch.object(archive, "ZmqRaftSubscriber") as subscriber:
            log = subscriber.return_value.__enter__.return_value
            log.read_index.return_value, log.get_batch.side_effect = 3, items
            with archive.open_history(mock.Mock(credentials={}), None) as steps:
                assert archive.state_before(steps, None) == stores[3]
