"""The code blocks that are not complete programs work. Each test supplies the names that its page leaves open."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import itertools
import re
import shlex
import shutil
import sqlite3
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from prometheus_client import CollectorRegistry

import zmqraft.asyncio
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, run_command
from support.docs.markdown import code_of
from zmqraft import JobQueue, KeyValue, Peer
from zmqraft.errors import RequestTimeoutError
from zmqraft.testing import LocalCluster, MemoryPeer, check_state_machine


@dataclass
class Email:
    to: str


@pytest.fixture(autouse=True)
def working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def blocks(page: str) -> list[str]:
    text = (Path(__file__).parents[2] / f"docs/{page}.md").read_text(encoding="utf-8")
    return code_of(text, "python")


def run(source: str, /, **given: Any) -> dict[str, Any]:
    """Run a block, and return its names."""
    names = {**{name: getattr(zmqraft, name) for name in zmqraft.__all__}, "__name__": __name__, **given}
    if coroutine := eval(compile(source, "page", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True), names):
        asyncio.run(asyncio.wait_for(coroutine, WAIT_TIMEOUT_S))
    return names


def test_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    _, worker, put, retry, nested, test, waiting = blocks("jobs")
    sent: list[Email] = []
    run(test, MemoryPeer=MemoryPeer, jobs=JobQueue[Email](), Email=Email, send=sent.append)["test_delayed_email"]()
    assert sent == [Email("ada")]

    definition, _, take = waiting.rpartition("\n\n")
    jobs, shop, inbox = JobQueue[Email](), run(nested, Email=Email)["Shop"](), run(definition)["Inbox"]()
    inbox.normal.append("hello")
    with Peer.local([jobs, shop, inbox], "data", timeout=WAIT_TIMEOUT_S) as peer:
        assert run(take, peer=peer, inbox=inbox)["message"] == "hello"
        peer.apply(shop.order, "tea", "ada")
        assert shop.emails.counts()["ready"] == 1

        async def send(email: Email) -> None:
            raise OSError(f"cannot reach {email.to}")

        peer.apply(jobs.put, Email("bob"), attempts=1)
        monkeypatch.setenv("ZMQRAFT_CONFIG", "data/zmqraft.json")
        run(worker.replace("(client)", "(client, wait=0)"), zmqraft=zmqraft, Email=Email, send=send)
        peer.refresh()
        assert jobs.counts()["dead"] == 1
        run(retry + put, peer=peer, jobs=jobs, Email=Email)
        assert jobs.counts() == {"delayed": 1, "ready": 1, "running": 0, "dead": 0}


def test_monitoring(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("prometheus_client.REGISTRY", CollectorRegistry())
    url = f"127.0.0.1:{free_ports(1)[0]}"
    for source in blocks("monitoring"):
        run(re.sub(r"[\d.]+:8047", url, source))
    assert "leader: a (a is the only member)\n" in capsys.readouterr().out


def test_partitioning() -> None:
    (source,) = blocks("sizing")
    with Peer.local(store := KeyValue(), "data") as peer:
        names = run(re.sub(r"\w+\.yaml", "data/zmqraft.json", source))
        with names["first"], names["second"]:
            names["put"]("acme", "color", "red")
        peer.refresh()
        assert [*store.items().values()] == ["red"]


def test_status_request() -> None:
    url = f"127.0.0.1:{free_ports(1)[0]}"
    (source,) = blocks("status")
    source = source.replace("127.0.0.1:8047", url).replace("timeout=1", f"timeout={WAIT_TIMEOUT_S}")
    with Peer("a", {"a": url}, [], data_dir="data", secret="demo"):
        assert run(source)["status"]["state"] == "Leader"


def test_constructors_with_keys() -> None:
    assert run_command("init", ".", f"127.0.0.1:{free_ports(1)[0]}").returncode == 0
    for name in ("web", "worker"):
        assert run_command("keys", "new", f"keys/{name}").returncode == 0
    shutil.copytree("keys", "cluster/keys")
    (url,) = re.findall(r"127\.0\.0\.1:\d+\?key=\w+", Path("cluster.yaml").read_text(encoding="utf-8"))
    calls = re.findall(r"\b(?:Peer|Observer|Client)[.(].*", "".join(blocks("configuration") + blocks("security")))
    assert len(calls) == 5
    for call in calls:
        run(f"{call}.close()", office=KeyValue(), PEERS={"a": url})


def test_word_counter_variants() -> None:
    program, validation, generator, *_ = blocks("log-layer")
    _, _, producer, *_, messages = blocks("log-clients")
    names = run(program + validation + generator + messages, itertools=itertools)

    class Words(names["VersionedWords"]):
        apply = names["apply"]
        snapshot = names["snapshot"]
        restore = names["restore"]

    original, copy = Words(), Words()
    original.counts.update(map(str, range(1234)))
    copy.counts["outdated"] = 1
    copy.restore(Mock(chunks=lambda: filter(None, original.snapshot())))
    assert copy.counts == original.counts
    first, rejected, second = check_state_machine(Words, [b"tea", b"\xff", b"tea"])
    assert (first, second) == (b"1", b"2")
    assert isinstance(rejected, zmqraft.CommandError)
    with LocalCluster(Words, size=1) as cluster:
        client = cluster.client()
        shutil.copy(cluster.config, "cluster.yaml")
        run(producer)
        assert client.query(b"sugar") == b"1"
        assert client.request_message(b"version") == [b"2.1"]


def test_sqlite_machine() -> None:
    seats = run(blocks("sqlite")[0])["Seats"]
    bad = [b"[%d]" % 2**63, b'["\\ud800"]', b"\xff", b"1", b'["1D", []]', b"[" * 100_000]
    updates = [b'["1A", "1B"]', b'["1C", "1B"]', b'["1C"]', *bad]
    results = check_state_machine(lambda settings: seats(settings), updates, queries=[b""])
    assert [*map(str, results[3:-1])] == ["expected a JSON array of seats"] * len(bad)
    assert [*results[:3], results[-1]] == [b"booked", b"taken", b"booked", b"3"]
    for expected in (b"booked", b"taken"):
        with zmqraft.ZmqRaft.local(seats, "data") as peer:
            assert peer.apply(b'["1A"]', timeout=WAIT_TIMEOUT_S) == expected


def test_sqlite_migration() -> None:
    names = run("\n".join(blocks("sqlite")))
    page = (Path(__file__).parents[2] / "docs/sqlite.md").read_text(encoding="utf-8")
    priced = b'{"prices": {"2A": 30}}'
    with LocalCluster(names["Seats"], timeout=WAIT_TIMEOUT_S) as cluster:
        client = cluster.client()
        client.apply(b'["1A"]')
        for peer_id in "abc":
            cluster.restart(peer_id, names["PricedSeats"])
        with pytest.raises(zmqraft.CommandError):
            client.apply(priced)
        commands = re.findall(r"^ +zmqraft (.*)", page.replace("cluster.yaml", str(cluster.config)), re.MULTILINE)
        assert [run_command(*shlex.split(command)).returncode for command in commands] == [0, 0]
        assert client.apply(priced) == b"booked"
        cluster.crash("c")
        shutil.rmtree(cluster.machines["c"].path.parents[1])
        cluster.restart("c")
        cluster.wait_applied()
        rows = []
        for machine in cluster.machines.values():
            with machine.read() as db:
                rows.append(db.execute("SELECT seat, price, booked_at FROM booked").fetchall())
        assert [row[:2] for row in rows[0]] == [("1A", None), ("2A", 30)]
        assert rows == [rows[0]] * 3


def test_storing_outcomes() -> None:
    (block,) = [block for block in blocks("log-layer") if "INTO outcomes" in block]
    names = run(block)

    def execute(data: bytes) -> bytes:
        if data == b"bad":
            raise zmqraft.CommandError("too bad")
        return data

    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE outcomes (request_id PRIMARY KEY, outcome)")
        machine = SimpleNamespace(db=db, execute=execute)
        assert names["apply"](machine, SimpleNamespace(request_id=b"1", data=b"tea")) == b"tea"
        with pytest.raises(zmqraft.CommandError):
            names["apply"](machine, SimpleNamespace(request_id=b"2", data=b"bad"))
        outcomes = [names["query"](machine, request_id) for request_id in (b"1", b"2", b"3")]
    assert outcomes == [b"accepted", b"rejected: too bad", None]


def test_continuing_after_a_producer_error() -> None:
    (block,) = [block for block in blocks("log-clients") if "def deliver" in block]
    # With this capacity, some updates are unconfirmed, and the others are never accepted.
    deliver = run(block.replace("timeout=timeout", "timeout=timeout, in_flight_max=4"))["deliver"]
    events = [b"%d" % number for number in range(10)]
    outbox = [(None, event) for event in events]
    with LocalCluster(size=2) as cluster:
        client = cluster.client()
        index = client.request_update(b"first")
        (follower_id,) = set(cluster.peers) - {cluster.leader().id}
        cluster.crash(follower_id)

        def has_failed_after_appending() -> bool:
            with pytest.raises(RequestTimeoutError):
                deliver(cluster.config, outbox, timeout=0.1)
            return client.request_log_info().last_index > index

        wait_for(has_failed_after_appending, "an uncommitted entry")
        cluster.restart(follower_id)
        deliver(cluster.config, outbox, timeout=WAIT_TIMEOUT_S)
        assert not outbox
        assert [entry.data for entry in client.request_entries(index) if entry.is_state] == events


def test_deadlines() -> None:
    (block,) = [block for block in blocks("log-layer") if "def tick" in block]
    clock = SimpleNamespace(time=lambda: 0.0)

    class Auctions(run(block, time=clock)["Auctions"]):
        def __init__(self) -> None:
            super().__init__()
            self.ends_at = dict.fromkeys(range(1000), 10.0) | {1000: 20.0}
            self.entry_count = 0

        def apply(self, entry: zmqraft.LogEntry) -> None:
            self.entry_count += 1
            self.apply_close(float(entry.data.removeprefix(b"close")))

        def query(self, data: bytes) -> bytes:
            return b"%d open after entry %d" % (len(self.ends_at), self.entry_count)

    with LocalCluster(Auctions) as cluster:
        client = cluster.client()
        client.apply(b"close 9")
        first_id = cluster.leader().id
        cluster.crash(first_id)
        assert client.query(b"") == b"1001 open after entry 1"
        clock.time = lambda: 10.0
        wait_for(lambda: len(cluster.leader().state_machine.ends_at) == 1, "the deadline")
        assert cluster.restart(first_id).query(b"") == b"1 open after entry 2"


@pytest.mark.quick
def test_deadlines_reject_late_bids() -> None:
    (block,) = [block for block in blocks("log-layer") if "def tick" in block]

    class Auctions(run(block, time=SimpleNamespace(time=lambda: 0.0))["Auctions"]):
        def apply(self, entry: zmqraft.LogEntry) -> bytes | None:
            if entry.data == b"open":
                self.ends_at["lot"] = 1000
            elif entry.data == b"close":
                self.apply_close(1000.0)
            else:
                return b"accepted" if self.is_open("lot", entry) else b"closed"
            return None

    # The late bids precede the "close" entry, and the one from a fast clock does not close the lot for the next.
    results = check_state_machine(
        Auctions, [b"open", (b"bid", 1000), (b"bid", 1800), (b"bid", 999.9), b"close", (b"bid", 999)]
    )
    assert results == [None, b"closed", b"closed", b"accepted", None, b"closed"]


def test_own_lifespan_is_the_one_that_ends_a_failed_process() -> None:
    root = Path(__file__).parents[2]
    (line,) = re.findall(r"own lifespan function.*`(async with .*?)`", (root / "docs/web.md").read_text("utf-8"))
    for program in ("failing_asgi_peer", "asgi_log_peer"):
        assert line in (root / f"tests/programs/{program}.py").read_text("utf-8")
