"""The event store in examples/ keeps the promises of docs/event-store.md."""

from __future__ import annotations

import contextlib
import importlib
import json
import re
import shutil
import sqlite3
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from support.command import WAIT_TIMEOUT_S, replace_ports
from support.docs.markdown import code_of
from support.process import PYTHON, ZMQRAFT, Process, run_checked, run_process
from zmqraft import CommandError, ZmqRaftClient
from zmqraft.errors import ResultForgottenError
from zmqraft.protocol import new_request_id
from zmqraft.testing import LocalCluster, check_state_machine

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "event_store.py"

with mock.patch.object(sys, "path", [str(EXAMPLE.parent), *sys.path]):
    store: Any = importlib.import_module(EXAMPLE.stem)
Append = store.Append


def encode(*items: object) -> bytes:
    return json.dumps(items).encode()


def deposits(count: int) -> list[Any]:
    return [Append(f"deposit-{version}", "ada", version, ["1"]) for version in range(count)]


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(store.EventStore) as cluster:
        yield cluster


def test_decisions_are_deterministic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(EXAMPLE.parent)
    first = Append("first", "ada", 0, ["1", "2"])
    early = Append("early", "ada", 3, ["4"])
    updates = [
        encode(first, early),
        encode(Append("third", "ada", 2, ["3"]), Append("huge", "ada", 2**70, ["5"])),
        encode(first, early, first._replace(events=["6"])),  # `early` now has the right version
    ]
    *outcomes, events = map(json.loads, check_state_machine(store.EventStore, updates, queries=[encode("all", 0, 0)]))
    assert outcomes == [
        [["accepted", 2], ["conflict", 2]],
        [["accepted", 3], ["conflict", 3]],
        [["accepted", 2], ["conflict", 2], ["id reused", 3]],
    ]
    assert [store.Event(*event).data for event in events] == ["1", "2", "3"]


def test_invalid_updates_change_nothing(cluster: LocalCluster) -> None:
    client = cluster.client()
    (valid,) = deposits(1)
    events = [[], "1", [1], ["\ud800"], ["x" * store.EVENT_SIZE_MAX], ["😀" * (store.EVENT_SIZE_MAX // 12)]]
    appends = [1, [], valid._replace(id="\ud800"), *(valid._replace(events=each) for each in events)]
    for update in (b"\xff", b"1", b"[" * 100_000, *(encode(valid, each) for each in appends)):
        with pytest.raises(CommandError):
            client.apply(update)
    assert list(store.read_stream(client, "ada")) == []

    largest = "x" * (store.EVENT_SIZE_MAX - len(encode("ada", "")))
    count = store.PAGE_LENGTH + 1
    assert store.append(client, valid._replace(events=[largest] * count)) == [("accepted", count)]
    assert [event.data for event in store.read_stream(client, "ada")] == [largest] * count


def test_outcomes_survive_a_lost_reply_and_a_crash_of_all_peers(cluster: LocalCluster) -> None:
    appends = [Append("winner", "ada", 0, ["1"]), Append("loser", "ada", 0, ["2"])]
    request_id = new_request_id()
    cluster.client().apply(encode(*appends), request_id=request_id)
    cluster.wait_applied()
    for peer_id in "abc":
        cluster.crash(peer_id)
    for peer_id in "abc":
        cluster.restart(peer_id)
    client = cluster.client()
    with pytest.raises(ResultForgottenError):
        client.apply(encode(*appends), request_id=request_id)

    # The first attempt is what a client sends by itself when it has got no reply.
    request_ids = iter([request_id, None])
    retrying = mock.Mock(apply=lambda data: client.apply(data, request_id=next(request_ids)))
    assert store.append(retrying, *appends) == [("accepted", 1), ("conflict", 1)]
    assert [event.data for event in store.read_stream(client, "ada")] == ["1"]


def test_import_resumes_and_reports_a_conflict(cluster: LocalCluster) -> None:
    client = cluster.client()
    appends = deposits(250)

    def interrupted() -> Iterator[Any]:
        yield from appends[:70]
        cluster.crash(cluster.leader().id)
        yield from appends[70:130]
        raise InterruptedError

    with pytest.raises(InterruptedError):
        store.import_appends(client, interrupted(), batch_length=50)
    assert len(list(store.read_stream(client, "ada"))) == 100
    store.import_appends(cluster.client(), appends, batch_length=80)
    assert [event.version for event in store.read_stream(client, "ada")] == list(range(1, 251))
    with pytest.raises(ValueError, match=r"'late' was not accepted.*conflict"):
        store.import_appends(client, [Append("late", "ada", 0, ["1"])])


def test_projection_resumes_and_counts_accepted_events_once(cluster: LocalCluster, tmp_path: Path) -> None:
    client = cluster.client()
    store.append(client, *deposits(250), Append("late", "ada", 0, ["1000"]), *deposits(10))
    with contextlib.closing(sqlite3.connect(tmp_path / "balances.db")) as database:
        database.executescript(store.PROJECTION_SCHEMA)
        database.execute(
            "CREATE TEMP TRIGGER crash BEFORE UPDATE ON balances WHEN new.balance = 150 "
            "BEGIN SELECT raise(FAIL, 'in the second page'); END"
        )
        with pytest.raises(sqlite3.IntegrityError):
            store.project(client, database)
    cluster.crash(cluster.leader().id)
    with contextlib.closing(sqlite3.connect(tmp_path / "balances.db")) as database:
        assert database.execute("SELECT * FROM balances").fetchall() == [("ada", 100)]
        store.project(client, database)
        assert database.execute("SELECT * FROM balances").fetchall() == [("ada", 250)]


def test_guide(tmp_path: Path) -> None:
    """Follow the guide on processes. Then kill them, wipe a peer, and restore the backup."""
    guide = replace_ports((ROOT / "docs/event-store.md").read_text(encoding="utf-8"))
    (program,) = code_of(guide, "python")
    (history,) = code_of(guide, "json")
    outcomes, balances = code_of(guide, "text")
    (tmp_path / "history.jsonl").write_text(history)
    shutil.copy(store.__file__, tmp_path)
    config = tmp_path / "cluster/cluster.yaml"
    data = tmp_path / "cluster/data"
    peers: dict[str, Process] = {}

    def documented(prefix: str) -> list[str]:
        (line,) = re.findall(rf"^    ({prefix} .*)", guide, re.MULTILINE)
        name, *arguments = line.split()
        return [*(PYTHON if name == "python" else ZMQRAFT), *arguments]

    def run(*command: str | Path) -> str:
        return run_checked(*command, cwd=tmp_path)

    def start(ids: str) -> None:
        for peer_id in ids:
            peers[peer_id] = stack.enter_context(Process(*documented("zmqraft run")[:-1], peer_id, cwd=tmp_path))
        for peer_id in ids:
            peers[peer_id].wait_ready()

    def kill(ids: str) -> None:
        for peer_id in ids:
            peers.pop(peer_id).close()

    def snapshot(peer_id: str) -> None:
        run(*documented("zmqraft snapshot")[:-1], "--timeout", str(WAIT_TIMEOUT_S), peer_id)

    def deposit(stream: str) -> None:
        with ZmqRaftClient.from_config(config, timeout=WAIT_TIMEOUT_S) as client:
            assert store.append(client, Append(stream, stream, 0, ["1"])) == [("accepted", 1)]

    def dump(peer_id: str) -> list[Any]:
        with contextlib.closing(sqlite3.connect(data / peer_id / "sqlite/database.sqlite")) as database:
            return [database.execute(f"SELECT * FROM {table}").fetchall() for table in ("events", "outcomes")]

    project = documented("python event_store.py project")
    with contextlib.ExitStack() as stack:
        run(*documented("zmqraft init"))
        start("abc")
        assert run(*PYTHON, "-c", program) == outcomes
        run(*documented("python event_store.py import"))
        assert run(*project) == balances

        kill("abc")
        start("abc")
        assert run(*PYTHON, "-c", program) == outcomes

        # The backup gets a snapshot, and an entry to replay.
        for peer_id in "abc":
            snapshot(peer_id)
        deposit("cy")
        run(*documented("zmqraft backup"))

        kill("c")
        shutil.rmtree(data / "c")
        deposit("lost")
        start("c")
        snapshot("c")  # waits until c has caught up
        assert run(*project) == balances + "cy 1\nlost 1\n"
        snapshot("a")
        kill("abc")
        assert dump("c") == dump("a")

        shutil.rmtree(data)
        run(*ZMQRAFT, "restore", "-c", config, "monday.backup", "a")
        start("abc")
        deposit("new")  # takes the position of the lost event
        assert run(*PYTHON, "-c", program) == outcomes
        assert "rebuild the projection" in run_process(*project, cwd=tmp_path).stderr
        (tmp_path / "balances.db").unlink()
        assert run(*project) == balances + "cy 1\nnew 1\n"
