"""The code blocks in docs/coordination.md work as written. Each test supplies the names that its block leaves open."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import re
import sqlite3
from collections.abc import Callable, Coroutine, Iterator
from functools import wraps
from pathlib import Path
from typing import Any

import pytest

import zmqraft
import zmqraft.asyncio
from support.clusters.embedded import EmbeddedCluster
from support.command import WAIT_TIMEOUT_S
from support.docs.markdown import code_of
from zmqraft import KeyValue, LeaseLostError, Replicated, Table, command

pytestmark = pytest.mark.quick

PAGE = (Path(__file__).parents[2] / "docs/coordination.md").read_text(encoding="utf-8")
BLOCKS = code_of(PAGE, "python", "sql")


class Office(Replicated):
    def __init__(self) -> None:
        self.seats: Table[str, str] = Table({"A1": "Ada", "B1": "Bob"})

    @command
    def assign(self, seat: str, name: str | None) -> None:
        if name is None:
            del self.seats[seat]
        else:
            self.seats[seat] = name


def block(text: str) -> str:
    (source,) = (source for source in BLOCKS if text in source)
    return str(source)


def run(text: str, /, **names: Any) -> Any:
    """Run the block that contains ``text``. If it awaits, return its coroutine."""
    code = compile(block(text), "coordination.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return eval(code, {**{name: getattr(zmqraft, name) for name in zmqraft.__all__}, "__name__": __name__, **names})


@contextlib.contextmanager
def running(text: str, group: asyncio.TaskGroup, /, **names: Any) -> Iterator[None]:
    """Run an endless block in a task."""
    task = group.create_task(run(text, **names))
    yield
    task.cancel()


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.01)


def in_event_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    return wraps(test)(lambda **fixtures: asyncio.run(asyncio.wait_for(test(**fixtures), WAIT_TIMEOUT_S)))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[EmbeddedCluster]:
    with EmbeddedCluster(tmp_path, "a") as cluster:
        yield cluster


def test_every_block_is_run() -> None:
    texts = re.findall(r'\b(?:run|running|block)\(\s*"([^"]+)"', Path(__file__).read_text(encoding="utf-8"))
    assert {*map(block, texts)} == {*BLOCKS}


@in_event_loop
async def test_asyncio_lock_election_and_lease(cluster: EmbeddedCluster) -> None:
    seen: list[object] = []

    async def record(fencing_token: int | None = None) -> None:
        seen.append(({name: info.holder.token == fencing_token for name, info in (await peer.locks()).items()}, {**kv}))

    async with cluster.peer("a", kv := KeyValue(), zmqraft.asyncio.Peer) as peer:
        await run("write_report", peer=peer, write_report=record)
        await run("run_on_one", peer=peer, run_scheduler=record)
        await run("serve()", peer=peer, kv=kv, url="here", serve=record)
        await record()
    assert seen == [({"report": True}, {}), ({"scheduler": False}, {}), ({}, {"services/api/1": "here"}), ({}, {})]


def test_blocking_lock_and_fencing(cluster: EmbeddedCluster) -> None:
    peer, _ = cluster.start(list)
    tokens: list[int] = []
    for _ in range(2):
        run("lock.check()", peer=peer, batches=[1], load=lambda _, fencing_token: tokens.append(fencing_token))
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE reports AS SELECT 1 AS id, '' AS body, 0 AS token")
        rows = [{"id": 1, "body": "", "token": token} for token in tokens * 2]
        assert [database.execute(block("UPDATE"), row).rowcount for row in rows] == [1, 1, 0, 1]


def test_inspecting_and_breaking(cluster: EmbeddedCluster, capsys: pytest.CaptureFixture[str]) -> None:
    peer, _ = cluster.start(list)
    with contextlib.suppress(LeaseLostError), peer.lock("report", ttl=600, label="me"):
        run("break_lock", peer=peer)
        holder = peer.locks()["report"].holder
    assert (capsys.readouterr().out, holder.is_broken) == (f"report me {holder.since} []\n", True)


def test_own_object_uses_lease(cluster: EmbeddedCluster) -> None:
    names = {"__name__": __name__, "Replicated": Replicated, "Table": Table, "command": command}
    exec(block("class Workers"), names)
    peer, workers = cluster.start(names["Workers"])
    with peer.lease(ttl=600) as lease:
        peer.apply(workers.join, lease.id, "host")
        assert {**workers.hosts} == {lease.id: "host"}
    assert not workers.hosts


@in_event_loop
async def test_watch(cluster: EmbeddedCluster) -> None:
    seat_map: dict[str, str] = {}
    async with cluster.peer("a", office := Office(), zmqraft.asyncio.Peer) as peer, asyncio.TaskGroup() as group:
        with running("seat_map.pop", group, peer=peer, office=office, seat_map=seat_map):
            await until(lambda: seat_map == {"A1": "Ada"})
            await peer.apply(office.assign, "A2", "Eve")
            await peer.apply(office.assign, "A1", None)
            await until(lambda: seat_map == {"A2": "Eve"})


@in_event_loop
async def test_watch_starts_over(cluster: EmbeddedCluster) -> None:
    seat_map: dict[str, str] = {}
    peer, office = cluster.start(Office)

    def update(seats: dict[str, str], change: zmqraft.Change[str, str]) -> None:
        seats[change.key] = change.value or "a deletion that should have been compacted"
        if change.key == "A1":
            peer.apply(office.assign, "A1", None)
            peer.apply(office.assign, "C1", "Eve")
            cluster.compact("a")

    observer = zmqraft.asyncio.Observer(cluster.urls, observed := Office(), **cluster.options())
    async with observer, asyncio.TaskGroup() as group:
        with running("except HistoryLost", group, peer=observer, office=observed, seat_map=seat_map, update=update):
            await until(lambda: "C1" in seat_map)
    assert seat_map == {"B1": "Bob", "C1": "Eve"}


@in_event_loop
async def test_key_value(cluster: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(cluster.directory)
    lines: list[tuple[object, ...]] = []
    names = {"Peer": zmqraft.asyncio.Peer, "me": "a", "PEERS": cluster.urls, "print": lambda *line: lines.append(line)}
    client = zmqraft.asyncio.Client(cluster.urls, secret="demo", timeout=None)
    async with client, asyncio.TaskGroup() as group:
        with running("kv = KeyValue()", group, **names):
            await client.apply(KeyValue.put, "services/api", 1)
            await until(lambda: len(lines) == 2)
            await client.apply(KeyValue.delete, "services/api")
            await until(lambda: len(lines) == 3)
    assert lines == [("blue", {"config/color": "blue"}), ("up:", "services/api"), ("down:", "services/api")]


def test_compare_and_swap_and_pagination(cluster: EmbeddedCluster, capsys: pytest.CaptureFixture[str]) -> None:
    cluster.start(KeyValue)
    client = cluster.client()
    for count in (1, 2):
        run("get_with_revision", client=client)
        assert client.query(KeyValue.get, "visits") == count
    users = {f"users/{number:04}": number for number in range(1001)}
    revision = client.apply(KeyValue.update, users)
    run("next_key", client=client)
    assert capsys.readouterr().out == "".join(f"{key} {value} {revision}\n" for key, value in users.items())
