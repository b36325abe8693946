"""Compares zmqraft with the limit of the machine, and with other systems that keep data on several machines.

Each system runs on three servers on this machine, which sync every change to disk, and stores the same value of 128
bytes again and again. The program that does it uses the system as its documentation says, with asyncio where possible.
It is connected to a server that does not lead, except that clients of zmqraft find the leader by themselves. With
zmqraft and PySyncObj, the program can itself be one of the three.

The limit has a client in C++, and so has zmqraft once more, to be compared with it.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import functools
import logging
import math
import shutil
import signal
import socket
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

from bench import programs, systems
from bench.ladder import Load, measure_for
from bench.processes import HOST, BenchError, Process, python
from bench.report import COLORS, markdown_table, svg, svg_text
from bench.systems import SECRET, write_config
from support.command import free_ports

__all__ = ["SYSTEMS", "NodeZmqRaft", "Result", "System", "chart", "run_rounds", "share", "table"]

#: How many coroutines store values at the same time.
CONCURRENT = (1, 100, 1000)
VALUE = "a" * 128
_START_TIMEOUT_S = 60.0
#: After the leader was killed, a new call begins this often.
_PROBE_INTERVAL_S = 0.02

Put = Callable[[], Awaitable[object]]


@dataclass
class Result:
    """The results of all rounds with one system."""

    #: Changes per second by the number of coroutines.
    per_s: dict[int, list[float]] = field(default_factory=dict)
    #: How long a change takes if they are made one after the other.
    time_ms: list[float] = field(default_factory=list)
    #: How long no change was possible after the leader was killed.
    pause_s: list[float] = field(default_factory=list)
    #: How many calls have failed because of that, and how many were made.
    failed: int = 0
    calls: int = 0

    def add(self, concurrent: int, per_s: float, time_ms: float) -> None:
        self.per_s.setdefault(concurrent, []).append(per_s)
        if concurrent == 1:
            self.time_ms.append(time_ms)

    def last(self) -> str:
        """Return the results of the last round as a line."""
        rates = ", ".join(f"{rates[-1]:,.0f}/s with {count}" for count, rates in self.per_s.items())
        return f"{rates}, {self.pause_s[-1]:.2f} s without a leader" if self.pause_s else rates


class Measured(abc.ABC):
    """Something that gets a line in the table."""

    name: str

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    @classmethod
    @abc.abstractmethod
    def missing(cls) -> str | None:
        """Return what has to be installed, or None."""

    @abc.abstractmethod
    async def measure(self, result: Result, seconds: float) -> None:
        """Measure one round with new servers."""


class FromCpp(Measured):
    """A system that the load generator in C++ measures."""

    system: type[systems.System]

    @classmethod
    def missing(cls) -> str | None:
        return programs.missing_tools()

    async def measure(self, result: Result, seconds: float) -> None:
        with self.system(_compiled(self.directory.parent)).running(self.directory) as running:
            for concurrent in CONCURRENT:
                measured = measure_for(running.measure, Load(concurrent, len(VALUE)), seconds)
                result.add(concurrent, measured.per_s, measured.p50_ms)


#: Compile them only once.
_compiled = functools.cache(programs.build_programs)


class Limit(FromCpp):
    name = "the limit (C++)"
    system = systems.Limit


class ZmqRaftFromCpp(FromCpp):
    name = "log of zmqraft (C++)"
    system = systems.ZmqRaft


class System(Measured):
    """Three servers, and a program that stores values in them."""

    #: Python packages that must be installed.
    packages: Sequence[str] = ()

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.ports = free_ports(3)
        self.environment = python()[1]

    @classmethod
    def missing(cls) -> str | None:
        missing = [package for package in cls.packages if find_spec(package) is None]
        return f"the package {missing[0]} is missing" if missing else None

    async def measure(self, result: Result, seconds: float) -> None:
        with contextlib.ExitStack() as stack:
            servers = [
                stack.enter_context(Process(command, self.directory / f"{number}.out", env=self.environment))
                for number, command in enumerate(self.commands())
            ]
            await asyncio.wait_for(self.bootstrap(), _START_TIMEOUT_S)
            leader = await _leader(self, servers)
            async with self.client((leader + 1) % 3) as put:
                await _first(put, servers)
                for coroutines in CONCURRENT:
                    times_s, elapsed_s = await _repeat(put, coroutines, seconds)
                    result.add(coroutines, len(times_s) / elapsed_s, median(times_s) * 1000)
                await _lose(put, servers[await _leader(self, servers)], result)

    async def bootstrap(self) -> None:
        """Do what the servers need to elect their first leader."""

    @abc.abstractmethod
    def commands(self) -> list[list[str]]:
        """Return the commands that run the servers."""

    @abc.abstractmethod
    async def leader(self) -> int | None:
        """Return the number of the server that leads, or None."""

    @abc.abstractmethod
    def client(self, server: int) -> contextlib.AbstractAsyncContextManager[Put]:
        """Connect to a server, and return the function that stores the value."""


class ZmqRaftClient(System):
    name = "zmqraft, with a client"
    command: Sequence[str] = ("kv", "run")

    def commands(self) -> list[list[str]]:
        config = write_config(self.directory, self.urls)
        return [[sys.executable, "-m", "zmqraft", *self.command, "-c", str(config), each] for each in "123"]

    @property
    def urls(self) -> list[str]:
        return [f"tcp://{HOST}:{port}" for port in self.ports]

    async def leader(self) -> int | None:
        with contextlib.suppress(BenchError):
            return self.urls.index(await asyncio.to_thread(systems.find_leader, self.urls, SECRET, 1.0))
        return None

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Put]:
        from zmqraft import KeyValue
        from zmqraft.asyncio import Client

        async with Client(self.urls, secret=SECRET) as client:
            yield lambda: client.apply(KeyValue.put, "key", VALUE)


class ZmqRaftLog(ZmqRaftClient):
    """The program appends the values to the log, without a key-value store."""

    name = "log of zmqraft"
    command = ("run",)

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Put]:
        from zmqraft import asyncio as zmqraft_asyncio

        async with zmqraft_asyncio.ZmqRaftClient(self.urls, secret=SECRET, timeout=10) as client:
            yield lambda: client.request_update(None, VALUE.encode())


class NodeZmqRaft(ZmqRaftLog):
    """zmq-raft for Node.js, which has no key-value store."""

    name = "zmq-raft"
    #: Where `install_zmq_raft` has put it.
    installed: Path | None = None

    @classmethod
    def missing(cls) -> str | None:
        return None if cls.installed else "no --zmq-raft DIRECTORY was given (see: python -m bench install-zmq-raft)"

    def commands(self) -> list[list[str]]:
        assert self.installed is not None
        program = str(self.installed.resolve() / "node_modules/.bin/zmq-raft")
        config = write_config(self.directory, self.urls)
        return [[program, "-c", str(config), each] for each in "123"]


class Embedded(System):
    """The program is one of the three peers. The other two run `run_peer` in processes of their own."""

    kind: str

    def commands(self) -> list[list[str]]:
        ports = ",".join(map(str, self.ports))
        return [[sys.executable, "-m", "bench.compare", self.kind, str(each), ports] for each in range(2)]


class ZmqRaftPeer(Embedded, ZmqRaftClient):
    name = "zmqraft"
    kind = "zmqraft"

    async def bootstrap(self) -> None:
        """Take part in the first start, which needs every peer, and leave so that another one leads."""
        async with self.client(2):
            pass

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Put]:
        from zmqraft import KeyValue
        from zmqraft.asyncio import Peer

        store = KeyValue()
        async with Peer("2", _peers(self.ports), store, data_dir=self.directory, secret=SECRET) as peer:
            yield lambda: peer.apply(store.put, "key", VALUE)


class PySyncObj(Embedded):
    name = "PySyncObj"
    kind = "pysyncobj"
    packages = ("pysyncobj",)
    _store: Any = None

    async def leader(self) -> int | None:
        if self._store is None:
            return 0
        leader = self._store.getStatus()["leader"]
        return None if leader is None else self.ports.index(int(str(leader).rpartition(":")[2]))

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Put]:
        while True:
            self._store, values = _pysyncobj(2, self.ports, self.directory)
            while (leader := await self.leader()) is None:
                await asyncio.sleep(0.1)
            if leader != 2:
                break
            # The leader will be killed, so it must not be this process.
            self._store.destroy()
            await asyncio.sleep(2)

        def put() -> Awaitable[object]:
            done = _Done()
            values.set("key", VALUE, callback=lambda _, error: done.set(RuntimeError(error) if error else None))
            return done.future

        try:
            yield put
        finally:
            self._store.destroy()


class Etcd(System):
    name = "etcd"
    packages = ("aetcd",)

    @classmethod
    def missing(cls) -> str | None:
        return super().missing() or _missing_program("etcd")

    def commands(self) -> list[list[str]]:
        others = [f"http://{HOST}:{port}" for port in free_ports(3)]
        cluster = ",".join(f"{number}={url}" for number, url in enumerate(others))
        commands = []
        for number, port in enumerate(self.ports):
            options = {
                "name": str(number),
                "data-dir": str(self.directory / str(number)),
                "listen-client-urls": f"http://{HOST}:{port}",
                "advertise-client-urls": f"http://{HOST}:{port}",
                "listen-peer-urls": others[number],
                "initial-advertise-peer-urls": others[number],
                "initial-cluster": cluster,
                "log-level": "error",
            }
            commands.append([_program("etcd"), *(f"--{name}={value}" for name, value in options.items())])
        return commands

    async def leader(self) -> int | None:
        import aetcd

        with contextlib.suppress(aetcd.ClientError, asyncio.TimeoutError):
            async with aetcd.Client(HOST, self.ports[0], timeout=1) as client:
                leader = (await client.status()).leader
                return None if leader is None else int(leader.name)
        return None

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Put]:
        import aetcd

        async with aetcd.Client(HOST, self.ports[server]) as client:
            yield lambda: client.put(b"key", VALUE.encode())


class Nats(System):
    name = "NATS JetStream"
    packages = ("nats",)

    @classmethod
    def missing(cls) -> str | None:
        return super().missing() or _missing_program("nats-server")

    def commands(self) -> list[list[str]]:
        others = free_ports(3)
        routes = ", ".join(f'"nats://{HOST}:{port}"' for port in others)
        for number, port in enumerate(self.ports):
            (self.directory / f"{number}.conf").write_text(
                f"""server_name: "{number}", listen: "{HOST}:{port}"
                jetstream {{ store_dir: "{self.directory / str(number)}", sync_interval: always }}
                cluster {{ name: bench, listen: "{HOST}:{others[number]}", routes: [{routes}] }}"""
            )
        return [[_program("nats-server"), "-c", str(self.directory / f"{number}.conf")] for number in range(3)]

    async def leader(self) -> int | None:
        """Create the bucket if necessary, because each one has a leader of its own."""
        import nats
        from nats.js.errors import NotFoundError

        servers = [f"nats://{HOST}:{port}" for port in self.ports]
        with contextlib.suppress(OSError, nats.errors.Error, asyncio.TimeoutError):
            client = await nats.connect(servers, allow_reconnect=False, error_cb=_ignore)
            async with contextlib.AsyncExitStack() as stack:
                stack.push_async_callback(client.close)
                stream = client.jetstream()
                try:
                    info = await stream.stream_info("KV_bench")
                except NotFoundError:
                    await stream.create_key_value(bucket="bench", replicas=3)
                    info = await stream.stream_info("KV_bench")
                if info.cluster is not None and info.cluster.leader:
                    return int(info.cluster.leader)
        return None

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Put]:
        import nats

        servers = [f"nats://{HOST}:{port}" for port in _from(server, self.ports)]
        client = await nats.connect(servers, dont_randomize=True, reconnect_time_wait=0.1, error_cb=_ignore)
        try:
            bucket = await client.jetstream().key_value("bench")
            yield lambda: bucket.put("key", VALUE.encode())
        finally:
            await client.close()


class ZooKeeper(System):
    name = "ZooKeeper"
    packages = ("kazoo",)
    _JARS = "/usr/share/java/zookeeper.jar"

    @classmethod
    def missing(cls) -> str | None:
        if not Path(cls._JARS).exists():
            return f"{cls._JARS} is missing (Debian: zookeeper)"
        return super().missing() or _missing_program("java")

    def commands(self) -> list[list[str]]:
        others = free_ports(6)
        servers = "\n".join(f"server.{n}={HOST}:{others[n]}:{others[n + 3]}" for n in range(3))
        for number, port in enumerate(self.ports):
            data = self.directory / str(number)
            data.mkdir()
            (data / "myid").write_text(str(number))
            (self.directory / f"{number}.cfg").write_text(
                f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={data}\nclientPort={port}\n"
                f"clientPortAddress={HOST}\nadmin.enableServer=false\n{servers}\n"
            )
        java = [_program("java"), "-cp", self._JARS, "org.apache.zookeeper.server.quorum.QuorumPeerMain"]
        return [[*java, str(self.directory / f"{number}.cfg")] for number in range(3)]

    async def leader(self) -> int | None:
        for number, port in enumerate(self.ports):
            with contextlib.suppress(OSError), socket.create_connection((HOST, port), 1.0) as connection:
                connection.sendall(b"srvr")
                if b"Mode: leader" in connection.makefile("rb").read():
                    return number
        return None

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Put]:
        from kazoo.client import KazooClient

        logging.getLogger("kazoo").addHandler(logging.NullHandler())
        hosts = ",".join(f"{HOST}:{port}" for port in _from(server, self.ports))
        client = KazooClient(hosts, randomize_hosts=False)
        await asyncio.to_thread(client.start, _START_TIMEOUT_S)
        await asyncio.to_thread(client.ensure_path, "/key")

        def put() -> Awaitable[object]:
            done = _Done()
            client.set_async("/key", VALUE.encode()).rawlink(lambda result: done.set(result.exception))
            return done.future

        try:
            yield put
        finally:
            await asyncio.to_thread(client.stop)


class _Done:
    """A future that is set in another thread."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.future: asyncio.Future[None] = self._loop.create_future()

    def set(self, error: BaseException | None) -> None:
        def finish() -> None:
            if not self.future.done():
                self.future.set_result(None) if error is None else self.future.set_exception(error)

        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(finish)


async def _ignore(_: object) -> None:
    """Print no errors of connections that end."""


def _from(server: int, ports: Sequence[int]) -> list[int]:
    """Return all ports, beginning with that of a certain server."""
    return [*ports[server:], *ports[:server]]


def _program(name: str) -> str:
    """Return the path of a program, which may have come with a Python package."""
    return shutil.which(name, path=str(Path(sys.executable).parent)) or shutil.which(name) or name


def _missing_program(name: str) -> str | None:
    return None if shutil.which(_program(name)) else f"the program {name} is missing"


def _peers(ports: Sequence[int]) -> dict[str, str]:
    return {str(number): f"{HOST}:{port}" for number, port in enumerate(ports)}


def _pysyncobj(me: int, ports: Sequence[int], directory: Path) -> tuple[Any, Any]:
    """Start a peer of PySyncObj. Return it and its dictionary."""
    from pysyncobj import SyncObj, SyncObjConf
    from pysyncobj.batteries import ReplDict

    addresses = list(_peers(ports).values())
    own, values = addresses.pop(me), ReplDict()
    files = SyncObjConf(journalFile=str(directory / f"{me}.journal"), fullDumpFile=str(directory / f"{me}.dump"))
    return SyncObj(own, addresses, files, consumers=[values]), values


def run_peer(kind: str, me: int, ports: Sequence[int]) -> None:
    """Run a peer for `Embedded` until the process is killed, with its data in the working directory."""
    if kind == "pysyncobj":
        _pysyncobj(me, ports, Path.cwd())
        signal.pause()
    from zmqraft import KeyValue, Peer

    with Peer(str(me), _peers(ports), KeyValue(), data_dir=Path.cwd(), secret=SECRET):
        signal.pause()


SYSTEMS: tuple[type[Measured], ...] = (
    Limit,
    ZmqRaftFromCpp,
    ZmqRaftLog,
    ZmqRaftPeer,
    ZmqRaftClient,
    Etcd,
    Nats,
    ZooKeeper,
    PySyncObj,
    NodeZmqRaft,
)


async def _leader(system: System, servers: Sequence[Process]) -> int:
    """Wait for a leader that is not this process."""
    deadline = time.monotonic() + _START_TIMEOUT_S
    while (leader := await system.leader()) is None or leader >= len(servers):
        for server in servers:
            server.check()
        if time.monotonic() > deadline:
            raise BenchError(f"no leader within {_START_TIMEOUT_S:.0f} s")
        await asyncio.sleep(0.1)
    return leader


async def _first(put: Put, servers: Sequence[Process]) -> None:
    """Wait until a change succeeds."""
    deadline = time.monotonic() + _START_TIMEOUT_S
    while True:
        try:
            await asyncio.wait_for(put(), 5.0)
            return
        except Exception as error:
            for server in servers:
                server.check()
            if time.monotonic() > deadline:
                raise BenchError(f"no change is possible: {error!r}") from None
            await asyncio.sleep(0.1)


async def _repeat(put: Put, coroutines: int, seconds: float) -> tuple[list[float], float]:
    """Return how long each change took, and all of them together."""
    began, times_s = time.perf_counter(), []

    async def repeat() -> None:
        now = began
        while now < began + seconds:
            start = time.perf_counter()
            await put()
            now = time.perf_counter()
            times_s.append(now - start)

    await asyncio.gather(*(repeat() for _ in range(coroutines)))
    return times_s, time.perf_counter() - began


async def _lose(put: Put, leader: Process, result: Result) -> None:
    """Kill the leader during some calls, and make more until one of the new ones succeeds."""
    succeeded_at: list[float] = []

    async def call(is_new: bool) -> None:
        result.calls += 1
        try:
            await put()
            if is_new:
                succeeded_at.append(time.perf_counter())
        except Exception:
            result.failed += 1

    calls = [asyncio.create_task(call(False)) for _ in range(10)]
    await asyncio.sleep(0)
    leader.kill()
    killed_at = time.perf_counter()
    while not succeeded_at and time.perf_counter() < killed_at + _START_TIMEOUT_S:
        calls.append(asyncio.create_task(call(True)))
        await asyncio.sleep(_PROBE_INTERVAL_S)
    await asyncio.wait(calls, timeout=_START_TIMEOUT_S)
    if not succeeded_at:
        raise BenchError(f"no change within {_START_TIMEOUT_S:.0f} s after the leader was killed")
    result.pause_s.append(succeeded_at[0] - killed_at)


async def run_rounds(
    base: Path, rounds: int, seconds: float, results: dict[str, Result], progress: Callable[[str], None]
) -> None:
    """Measure all systems that are installed, in turns. A system that fails is left out of that round."""
    installed = []
    for system in SYSTEMS:
        if missing := system.missing():
            progress(f"without {system.name}: {missing}")
        else:
            installed.append(system)
    for number in range(rounds):
        for system in installed:
            directory = base / f"{system.__name__}-{number}"
            directory.mkdir()
            result = results.get(system.name) or Result()
            try:
                await system(directory).measure(result, seconds)
            except Exception as error:
                # The clients raise all kinds of exceptions.
                progress(f"round {number + 1}: {system.name} failed: {error!r}")
                continue
            results[system.name] = result
            progress(f"round {number + 1}: {system.name}: {result.last()}")


def table(results: dict[str, Result]) -> str:
    """Return the medians of all rounds as a Markdown table."""
    rows = [
        [
            name,
            f"{median(result.time_ms):.2f} ms",
            *(f"{median(result.per_s[concurrent]):,.0f}/s" for concurrent in CONCURRENT[1:]),
            *([f"{median(result.pause_s):.2f} s", f"{result.failed} of {result.calls}"] if result.pause_s else "--"),
        ]
        for name, result in results.items()
    ]
    rates = [f"{concurrent:,} at a time" for concurrent in CONCURRENT[1:]]
    return markdown_table(["system", "one change", *rates, "pause", "failed calls"], rows)


def share(results: dict[str, Result]) -> str:
    """Return a sentence about the share of the limit that zmqraft reaches, or "" if that was not measured."""
    if not {Limit.name, ZmqRaftFromCpp.name} <= results.keys():
        return ""
    ours, limit = (results[system.name].per_s for system in (ZmqRaftFromCpp, Limit))
    shares = ", ".join(f"{median(ours[count]) / median(limit[count]):.2f} with {count:,}" for count in CONCURRENT)
    return f"\nThe log of zmqraft reached this share of the limit: {shares} at a time."


def chart(results: dict[str, Result]) -> str:
    """Return an SVG with the changes per second of each system, on a logarithmic scale."""
    rates = {name: [median(result.per_s[concurrent]) for concurrent in CONCURRENT] for name, result in results.items()}
    lowest = math.floor(math.log10(min(map(min, rates.values()))))
    highest = math.ceil(math.log10(max(map(max, rates.values()))))
    left, right, top, row = 160, 660, 36, 26
    bottom = top + row * len(rates)

    def x(rate: float) -> float:
        return left + (math.log10(rate) - lowest) / (highest - lowest) * (right - left)

    parts = [svg_text(left, 20, "changes per second (logarithmic)", "start")]
    for position, (concurrent, color) in enumerate(zip(CONCURRENT, COLORS, strict=True)):
        place = right - 100 * (len(CONCURRENT) - 1 - position)
        parts.append(svg_text(place, 20, f"{concurrent:,} at a time", "end", color))
    for power in range(lowest, highest + 1):
        parts.append(f'<path d="M{x(10**power):.0f} {top}V{bottom}" stroke="#ddd"/>')
        parts.append(svg_text(x(10**power), bottom + 16, f"{10**power:,}"))
    for number, (name, values) in enumerate(rates.items()):
        y = top + row * (number + 0.5)
        parts.append(svg_text(left - 12, y + 4, name, "end"))
        parts.append(f'<path d="M{x(min(values)):.1f} {y}H{x(max(values)):.1f}" stroke="#999"/>')
        for value, color in zip(values, COLORS, strict=True):
            parts.append(f'<circle cx="{x(value):.1f}" cy="{y}" r="5" fill="{color}"/>')
        parts.append(svg_text(x(max(values)) + 10, y + 4, f"{max(values):,.0f}", "start"))
    return svg(720, bottom + 30, parts)


if __name__ == "__main__":
    run_peer(sys.argv[1], int(sys.argv[2]), [int(port) for port in sys.argv[3].split(",")])
