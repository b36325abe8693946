"""The replicated SQLite database in examples/ keeps its replicas identical, whatever the statements and the crashes."""

from __future__ import annotations

import contextlib
import json
import signal
import sqlite3
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from support import sqlite_peer
from support.command import WAIT_TIMEOUT_S, free_ports
from support.local_cluster import wait_for
from support.process import PYTHON, Process
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.errors import CommandError
from zmqraft.protocol import EntryType
from zmqraft.protocol.log_index import BatchBuilder
from zmqraft.testing import check_state_machine
from zmqraft.utils.id import new_request_id

Database = sqlite_peer.example.Database
statement = sqlite_peer.example.statement

SCHEMA = [
    statement("CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT UNIQUE)"),
    statement("CREATE TABLE events (name, at DEFAULT CURRENT_TIMESTAMP, token DEFAULT (random()))"),
    statement("INSERT INTO users (name) VALUES (?) RETURNING id", "Ada"),
]
#: Updates that must fail and change nothing, with a part of their error message.
REFUSED = {
    b"\xff": "expected a JSON array",
    b"1": "expected a JSON array",
    b"[1]": "expected a JSON array",
    b"[" * 100_000: "expected a JSON array",
    statement("SELECT ?", 2**70): "expected a JSON array",
    statement("SELECT ?", "\ud800"): "expected a JSON array",
    statement("SELECT ?"): "number of bindings",
    statement("SELECT * FROM missing"): "no such table",
    statement("SELECT zeroblob(2000000000)"): "too big",
    statement("INSERT INTO users VALUES ('x', 'Eve')"): "mismatch",
    statement("INSERT OR FAIL INTO users (name) VALUES ('Eve'), ('Ada')"): "UNIQUE",
    statement("INSERT INTO users (name) VALUES ('Eve'), (CAST(x'ff' AS TEXT)), ('Joe') RETURNING name"): "decode",
    statement("DELETE FROM users; COMMIT"): "one statement",
    statement("COMMIT"): "begin with",
    statement("/* SELECT */ END"): "begin with",
    statement("RELEASE entry"): "begin with",
    statement("ATTACH ':memory:' AS other"): "begin with",
    statement("PRAGMA foreign_keys = ON"): "begin with",
    statement("VACUUM"): "begin with",
    statement("SELECT * FROM pragma_database_list"): "pragma_database_list is not allowed",
    statement("CREATE VIRTUAL TABLE f USING fts5(name, content=users)"): "VIRTUAL is not allowed",
    statement('DROP TABLE "RAFT_progress"'): "RAFT_progress is not allowed",
    statement("INSERT OR ROLLBACK INTO users (name) VALUES ('Ada')"): "ROLLBACK is not allowed",
    statement("CREATE TABLE t (x UNIQUE ON CONFLICT ROLLBACK)"): "ROLLBACK is not allowed",
    statement("CREATE TRIGGER t AFTER INSERT ON users BEGIN SELECT RAISE(rollback, ''); END"): "rollback is not",
    statement("CREATE TEMP TABLE users (name)"): "TEMP",
    statement("CREATE TRIGGER temp.t AFTER INSERT ON users BEGIN DELETE FROM users; END"): "TEMP",
    statement("UPDATE users SET name = random()"): "nondeterministic",
    statement("UPDATE users SET name = datetime(?)", "now"): "nondeterministic",
    statement("UPDATE users SET name = last_insert_rowid()"): "nondeterministic",
    statement("INSERT INTO events (name, at) VALUES (1, 1)"): "nondeterministic",
    statement("INSERT INTO events (name, token) VALUES (1, 1)"): "nondeterministic",
}


@pytest.mark.slow
def test_updates_are_deterministic() -> None:
    updates = [*SCHEMA, *REFUSED, statement("INSERT INTO users (name) VALUES (?) RETURNING id, x'ff'", "rollback")]
    queries = [statement("SELECT * FROM users"), statement("SELECT count(*) FROM events")]
    results = check_state_machine(Database, updates, queries=queries)
    assert results[:3] == [b"[]", b"[]", b"[[1]]"]
    for message, result in zip(REFUSED.values(), results[3:-3], strict=True):
        assert isinstance(result, CommandError), message
        assert message in str(result)
    assert results[-3:] == [b'[[2, "ff"]]', b'[[1, "Ada"], [2, "rollback"]]', b"[[0]]"]


def apply(database: Any, *updates: bytes) -> Any:
    builder = BatchBuilder()
    for update in updates:
        builder.append_entry(new_request_id(), EntryType.STATE, 1, update)
    return database.apply_entries(builder.finish(database.last_applied + 1), 1)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Any]:
    with contextlib.closing(Database(tmp_path)) as opened:
        apply(opened, *SCHEMA)
        yield opened


@pytest.mark.parametrize(
    "sql", ["DELETE FROM users", "CREATE TEMP TABLE users (name)", "PRAGMA query_only = OFF", "BEGIN"]
)
def test_queries_cannot_write(database: Any, sql: str) -> None:
    with pytest.raises(CommandError, match=r"readonly|begin with"):
        database.query(statement(sql))
    assert database.query(statement("SELECT name, date('now') > '2000' FROM users")) == b'[["Ada", 1]]'


def test_full_disk_is_not_a_result(database: Any) -> None:
    """Any exception other than CommandError stops the peer. After a restart, it applies the whole batch."""
    updates = [statement("INSERT INTO users (name) VALUES (?) RETURNING id", name) for name in ("Bob", "x" * 100_000)]
    database.writer.execute("PRAGMA max_page_count = 10")
    with pytest.raises(sqlite3.OperationalError, match="disk is full"):
        apply(database, *updates)
    assert database.last_applied == len(SCHEMA)
    database.writer.execute("PRAGMA max_page_count = 1000")
    assert apply(database, *updates) == [b"[[2]]", b"[[3]]"]


def test_damaged_file_is_not_a_result(database: Any, tmp_path: Path) -> None:
    ((page,),) = database.writer.execute("SELECT rootpage FROM sqlite_master WHERE name = 'users'")
    ((page_size,),) = database.writer.execute("PRAGMA page_size")
    database.close()
    with database.path.open("r+b") as file:
        file.seek((page - 1) * page_size)
        file.write(b"\xff" * page_size)
    with contextlib.closing(Database(tmp_path)) as reopened, pytest.raises(sqlite3.DatabaseError, match="malformed"):
        apply(reopened, statement("INSERT INTO users (name) VALUES ('Bob')"))


def test_program(tmp_path: Path) -> None:
    """Run the example as written, with a single peer."""
    (port,) = free_ports(1)
    source = (Path(__file__).parents[2] / "examples" / "replicated_sqlite.py").read_text(encoding="utf-8")
    peers = {"a": f"127.0.0.1:{port}"}
    (tmp_path / "main.py").write_text(source.replace("\nPEERS = ", f"\nPEERS = {peers}  # "))
    with Process(*PYTHON, "main.py", "a", cwd=tmp_path) as process:
        assert process.readline().startswith("listening")
        with ZmqRaftClient(peers, secret="sqlite", timeout=WAIT_TIMEOUT_S) as client:
            assert [client.apply(update) for update in SCHEMA] == [b"[]", b"[]", b"[[1]]"]
            with pytest.raises(CommandError, match=r"UNIQUE constraint failed: users\.name"):
                client.apply(SCHEMA[-1])
            assert client.query(statement("SELECT * FROM users")) == b'[[1, "Ada"]]'


class SqliteCluster:
    """Three processes of `support.sqlite_peer`."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        self._directory = directory
        self._stack = stack
        self._ports = [str(port) for port in free_ports(3)]
        self.urls = {name: f"tcp://127.0.0.1:{port}" for name, port in zip("abc", self._ports, strict=True)}
        self._processes: dict[str, Process] = {}
        self.kill_count = 0
        self._clients: dict[str, ZmqRaftPeerClient] = {}
        for name, url in self.urls.items():
            self._clients[name] = stack.enter_context(ZmqRaftPeerClient(url, secret="sqlite", timeout=WAIT_TIMEOUT_S))
            self.start(name)

    def start(self, name: str) -> None:
        process = Process(*PYTHON, "-m", sqlite_peer.__name__, name, *self._ports, cwd=self._directory)
        self._processes[name] = self._stack.enter_context(process)

    def kill(self, name: str) -> None:
        process = self._processes[name].wait_ready()
        assert process.close() == -signal.SIGKILL, process
        self.kill_count += 1

    def kill_at(self, name: str, point: str, *, is_down: bool = False) -> None:
        """Kill a peer once it has frozen at a point."""
        request = self._directory / f"freeze-{name}"
        request.write_text(point)
        if is_down:
            self.start(name)
        process = self._processes[name]
        process.wait_until(lambda: f"frozen {point}" in process.output, point)
        assert process.close() == -signal.SIGKILL, process
        self.kill_count += 1
        request.unlink()

    def log_info(self, name: str) -> Any:
        self._processes[name].wait_ready()
        return self._clients[name].request_log_info()

    def wait_applied(self, index: int) -> None:
        wait_for(lambda: all(self.log_info(name).last_applied >= index for name in self.urls), f"entry {index}")

    def wait_compacted(self, names: set[str]) -> None:
        """Wait until only a snapshot can bring another peer up to date."""
        index = max(self.log_info(name).last_index for name in names) + 10
        wait_for(lambda: all(self.log_info(name).first_index > index for name in names), "a compaction")

    def dump(self, name: str) -> list[Any]:
        with contextlib.closing(sqlite3.connect(self._directory / name / "database.sqlite")) as connection:
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            return connection.execute("SELECT rowid, * FROM writes").fetchall()


@pytest.mark.slow
def test_survives_kills(tmp_path: Path) -> None:
    stop = threading.Event()
    # The rowid that was returned, the writer, and its sequence number.
    acknowledged: list[tuple[int, int, int]] = []

    def write(writer: int) -> None:
        number = 0
        while not stop.wait(0.05):
            number += 1
            result = client.apply(statement("INSERT INTO writes VALUES (?, ?) RETURNING rowid", writer, number))
            ((rowid,),) = json.loads(result)
            acknowledged.append((rowid, writer, number))

    with contextlib.ExitStack() as processes, contextlib.ExitStack() as stack:
        cluster = SqliteCluster(tmp_path, processes)
        client = stack.enter_context(ZmqRaftClient(cluster.urls, secret="sqlite", timeout=WAIT_TIMEOUT_S))
        # Without a unique key, a write that is applied twice leaves two rows.
        client.apply(statement("CREATE TABLE writes (writer, number)"))
        client.apply(statement("CREATE TABLE ballast AS SELECT zeroblob(300000) AS data"))
        executor = stack.enter_context(ThreadPoolExecutor())
        stack.callback(stop.set)
        writers = [executor.submit(write, writer) for writer in range(4)]

        def leader() -> str:
            client.query(statement("SELECT 1"))
            cluster.wait_applied(client.request_log_info().commit_index)
            return client.request_config().leader_id or "a"

        points = [
            "apply: before the commit",
            "apply: after the commit",
            "snapshot: copying pages",
            "snapshot: streaming",
        ]
        for point in points:
            name = leader()
            cluster.kill_at(name, point)
            cluster.wait_compacted(set(cluster.urls) - {name})
            cluster.kill_at(name, "restore: reading", is_down=True)
            cluster.kill_at(name, "restore: copying pages", is_down=True)
            cluster.start(name)
            name = min(set(cluster.urls) - {name, leader()})
            cluster.kill_at(name, point)
            cluster.start(name)
            name = leader()
            cluster.kill(name)
            cluster.start(name)
        assert cluster.kill_count == 20

        stop.set()
        for writer in writers:
            writer.result()
        leader()
        assert {writer for _, writer, _ in acknowledged} == {0, 1, 2, 3}
        for name in cluster.urls:
            assert cluster.dump(name) == sorted(acknowledged)
