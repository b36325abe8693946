"""Replicated SQLite: `SqliteMachine` and dqlite, with the same table and statements.

``put`` inserts a row, and returns the number of changed rows. ``get`` returns the text of one of the first rows.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import ctypes.util
import enum
import struct
from collections.abc import AsyncIterator, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Self

from bench.harness.cluster import HOST, KEYS, VALUE, BenchmarkCluster, Calls
from bench.harness.loadgen import SECRET
from bench.harness.processes import BenchError, Worker, run, wait_until
from bench.systems.zmqraft import Embedded, Member
from zmqraft import LogEntry, ZmqRaft
from zmqraft.asyncio import ZmqRaftClient
from zmqraft.contrib.sqlite import SqliteMachine

_CREATE = "CREATE TABLE items (id INTEGER PRIMARY KEY, name TEXT)"
_INSERT = "INSERT INTO items (name) VALUES (?)"
_SELECT = "SELECT name FROM items WHERE id = ?"
_ROW_IDS = {key: number for number, key in enumerate(KEYS, 1)}


class Items(SqliteMachine):
    """An update is the text of a new row, and a query is the id of a row."""

    schema = _CREATE

    def apply(self, entry: LogEntry) -> bytes:
        return b"%d" % self.db.execute(_INSERT, [entry.data.decode()]).rowcount

    def query(self, data: bytes) -> bytes:
        (name,) = self.db.execute(_SELECT, [int(data)]).fetchone()
        return str(name).encode()


class SqliteServer(Embedded):
    """Peers with `Items`, for an asyncio client."""

    def __init__(self) -> None:
        super().__init__(_run_peer)

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        async def insert(_: str) -> int:
            return int(await client.apply(VALUE.encode()))

        async with ZmqRaftClient(self.urls, secret=SECRET, timeout=60) as client:
            yield Calls(insert, lambda key: client.query(b"%d" % _ROW_IDS[key]))


def _run_peer(connection: Connection, member: Member) -> None:
    with ZmqRaft(member.id, member.peers, Items, data_dir=member.data_dir, secret=SECRET):
        connection.recv()


class _Request(enum.IntEnum):
    """The message types of dqlite's wire protocol."""

    LEADER = 0
    OPEN = 3
    PREPARE = 4
    EXEC = 5
    QUERY = 6
    ADD = 12
    ASSIGN = 13


_PROTOCOL_VERSION = 1
_FAILURE = 0
_VOTER = 0
_INTEGER = 1
_TEXT = 3
#: The length of the body in words, and the message type.
_HEADER = struct.Struct("<IBxxx")
_WORD = struct.Struct("<Q")
#: The number of parameters, which is always 1 here, and the type of that parameter.
_PARAMETER_HEADER = struct.Struct("<BB6x")
#: The id of the last inserted row, and the number of changed rows.
_RESULT = struct.Struct("<QQ")
#: In the response to `_SELECT`, the text follows three words: the number of columns, the column's name, and its type.
_TEXT_OFFSET = 3 * _WORD.size


def _encode(*values: int | str) -> bytes:
    """Encode integers as words, and strings with a terminator and padding."""
    parts = []
    for value in values:
        data = _WORD.pack(value) if isinstance(value, int) else value.encode() + b"\0"
        parts.append(data + bytes(-len(data) % _WORD.size))
    return b"".join(parts)


class _Session:
    """A connection to a dqlite node, which takes one request at a time."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._statements: dict[str, bytes] = {}

    async def request(self, kind: _Request, body: bytes) -> bytes:
        self._writer.write(_HEADER.pack(len(body) // _WORD.size, kind) + body)
        words, response_kind = _HEADER.unpack(await self._reader.readexactly(_HEADER.size))
        response = await self._reader.readexactly(words * _WORD.size)
        if response_kind == _FAILURE:
            raise BenchError(f"dqlite refused {kind.name}: {_first_text(response[_WORD.size :])!r}")
        return response

    async def execute(self, kind: _Request, sql: str, parameter: int | str | None = None) -> bytes:
        """Run a statement, which is prepared on first use."""
        if not self._statements:
            await self.request(_Request.OPEN, _encode("bench", 0, "volatile"))
        if sql not in self._statements:
            self._statements[sql] = (await self.request(_Request.PREPARE, _encode(0, sql)))[: _WORD.size]
        body = self._statements[sql]
        if parameter is not None:
            body += _PARAMETER_HEADER.pack(1, _INTEGER if isinstance(parameter, int) else _TEXT) + _encode(parameter)
        return await self.request(kind, body)


def _first_text(data: bytes) -> bytes:
    return data.partition(b"\0")[0]


class Dqlite(BenchmarkCluster):
    """Nodes of Debian's libdqlite with their default settings, and a minimal asyncio client."""

    name = "dqlite"

    def missing_dependency(self) -> str | None:
        return None if ctypes.util.find_library("dqlite") else "libdqlite is not installed (Debian: libdqlite0)"

    def version(self) -> str:
        # The library does not report its version.
        command = ["dpkg-query", "--show", "--showformat=${source:Upstream-Version}", "libdqlite0"]
        return run(command, self.directory / "version.out", 60)

    def create_servers(self) -> list[Worker]:
        return [
            Worker(self.log(index), _run_node, index + 1, f"{HOST}:{port}", self.directory / str(index))
            for index, port in enumerate(self.ports)
        ]

    @contextlib.contextmanager
    def running(self, base: Path) -> Iterator[Self]:
        # The first node starts as a cluster of one, which the others must join.
        with super().running(base):
            for index in range(1, self.size):
                self._add_voter(index)
            asyncio.run(self._create_table())
            yield self

    def _add_voter(self, index: int) -> None:
        wait_until(lambda: self._leader_id(index) is not None, "a node of dqlite", self.servers)
        asyncio.run(self._request(0, _Request.ADD, index + 1, f"{HOST}:{self.ports[index]}"))
        asyncio.run(self._request(0, _Request.ASSIGN, index + 1, _VOTER))

    async def _create_table(self) -> None:
        async with self._session(0) as session:
            await session.execute(_Request.EXEC, _CREATE)

    def find_leader(self) -> int | None:
        leader_id = self._leader_id(0)
        return leader_id - 1 if leader_id else None

    def _leader_id(self, server: int) -> int | None:
        """Return 0 if the node knows no leader, and None if it does not listen yet."""
        with contextlib.suppress(OSError):
            return int(_WORD.unpack_from(asyncio.run(self._request(server, _Request.LEADER, 0)))[0])
        return None

    async def _request(self, server: int, kind: _Request, *values: int | str) -> bytes:
        async with self._session(server) as session:
            return await session.request(kind, _encode(*values))

    @contextlib.asynccontextmanager
    async def _session(self, server: int) -> AsyncIterator[_Session]:
        reader, writer = await asyncio.open_connection(HOST, self.ports[server])
        with contextlib.closing(writer):
            writer.write(_encode(_PROTOCOL_VERSION))
            yield _Session(reader, writer)

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        async def insert(key: str) -> int:
            # dqlite refuses a write while it replicates another one.
            async with writing:
                _, changed = _RESULT.unpack(await writer.execute(_Request.EXEC, _INSERT, VALUE))
            return int(changed)

        async def select(key: str) -> bytes:
            reader = idle.pop() if idle else await stack.enter_async_context(self._session(server))
            response = await reader.execute(_Request.QUERY, _SELECT, _ROW_IDS[key])
            idle.append(reader)
            return _first_text(response[_TEXT_OFFSET:])

        idle: list[_Session] = []
        writing = asyncio.Lock()
        async with contextlib.AsyncExitStack() as stack:
            writer = await stack.enter_async_context(self._session(server))
            yield Calls(insert, select)


def _run_node(_: Connection, node_id: int, address: str, directory: Path) -> None:
    """Start a node, which runs in its own thread until the process is killed."""
    directory.mkdir()
    library = ctypes.CDLL(ctypes.util.find_library("dqlite"))
    node = ctypes.c_void_p()
    if (
        library.dqlite_node_create(ctypes.c_uint64(node_id), address.encode(), bytes(directory), ctypes.byref(node))
        or library.dqlite_node_set_bind_address(node, address.encode())
        or library.dqlite_node_start(node)
    ):
        raise BenchError(f"cannot start a node of dqlite at {address}")
