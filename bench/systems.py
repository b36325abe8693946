"""The systems that speak zmq-raft's protocol, so that the same load generator can measure them.

These are zmqraft, zmq-raft for Node.js, and the limit of the machine. `System.running` starts three peers on the
loopback interface, waits for a leader, and removes everything at the end.
"""

from __future__ import annotations

import abc
import contextlib
import json
import os
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import zmq
from zmq.utils import z85

from bench.processes import HOST, BenchError, Process, python, run
from bench.programs import Programs
from support.command import free_ports
from zmqraft._accel import EXTENSIONS

__all__ = [
    "Limit",
    "Measurement",
    "NodeZmqRaft",
    "Peer",
    "Running",
    "System",
    "ZmqRaft",
    "ZmqRaftWithKeys",
    "find_leader",
]

#: The public and the secret key of the benchmarks. The url of a peer with keys ends with ``?key=`` and its public key.
#: All keys are in the Z85 encoding of ZeroMQ.
KEYS = zmq.curve_keypair()
PEERS = 3
SECRET = "bench"
#: How long three peers may take to start and elect a leader, even on a slow machine.
START_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class Measurement:
    """The result of one run of a load."""

    count: int
    per_s: float
    p50_ms: float
    p99_ms: float
    max_ms: float

    @classmethod
    def parse(cls, text: str) -> Measurement:
        """Parse the output of a load generator. Raises BenchError if it is invalid, or if updates were refused."""
        try:
            value: dict[str, Any] = json.loads(text)
            if value["refused"]:
                raise BenchError(f"{value['refused']} of {value['n']} updates were refused")
            return cls(
                int(value["n"]),
                float(value["per_s"]),
                float(value["p50_ms"]),
                float(value["p99_ms"]),
                float(value["max_ms"]),
            )
        except (ValueError, KeyError, TypeError):
            raise BenchError(f"not what a load generator prints: {text[:200]!r}") from None

    @property
    def duration_s(self) -> float:
        return self.count / self.per_s if self.per_s > 0 else float("inf")


@dataclass
class Peer:
    """A peer: its id, its url and its process."""

    id: str
    url: str
    process: Process


#: ``measure(count, in_flight, size_bytes, timeout)`` sends ``count`` updates, ``in_flight`` of them at a time.
Measure = Callable[[int, int, int, float], Measurement]


@dataclass
class Running:
    """A running cluster with a leader."""

    peers: Sequence[Peer]
    measure: Measure
    secret: str = SECRET
    urls: list[str] = field(init=False)

    def __post_init__(self) -> None:
        self.urls = [peer.url for peer in self.peers]

    def leader(self, timeout: float = START_TIMEOUT_S) -> Peer:
        """Return the leader. Works only with systems that speak zmq-raft's protocol."""
        url = find_leader(self.urls, self.secret, timeout)
        return next(peer for peer in self.peers if peer.url == url)


def find_leader(urls: Sequence[str], secret: str, timeout: float) -> str:
    """Return the url of the leader. Raises BenchError if no peer leads within the timeout.

    The request is written out, because the benchmarks must not depend on the code that they measure.
    """
    deadline = time.monotonic() + timeout
    with zmq.Context() as context:
        while time.monotonic() < deadline:
            for url in urls:
                with context.socket(zmq.DEALER) as socket, contextlib.suppress(zmq.Again):
                    socket.linger = 0
                    socket.rcvtimeo = 500
                    place, _, key = url.partition("?key=")
                    if key:
                        socket.curve_serverkey = key.encode()
                        socket.curve_publickey, socket.curve_secretkey = KEYS
                    socket.connect(place)
                    socket.send_multipart([b"\x01", b"^", secret.encode()])
                    if socket.recv_multipart()[1] not in (b"", b"\x00"):
                        return url
            time.sleep(0.05)
    raise BenchError(f"no leader within {timeout:.0f} s among {', '.join(urls)}")


class System(abc.ABC):
    """A system to measure. ``name`` is for tables, and ``note`` says what to know before comparing its figures."""

    name: str
    note: str = ""

    def __init__(self, programs: Programs) -> None:
        self._programs = programs

    @abc.abstractmethod
    def _peers(self, directory: Path) -> list[Peer]:
        """Return three peers that are not started yet."""

    @contextlib.contextmanager
    def running(self, base: Path) -> Iterator[Running]:
        """Run three peers with their data in a new directory below ``base``, and remove it at the end."""
        with (
            tempfile.TemporaryDirectory(prefix=f"{self.name.split()[0]}-", dir=base.resolve()) as name,
            contextlib.ExitStack() as stack,
        ):
            directory = Path(name)
            peers = self._peers(directory)
            for peer in peers:
                stack.enter_context(peer.process)
            urls = self._urls(peers)
            try:
                find_leader(urls, SECRET, START_TIMEOUT_S)
            except BenchError:
                for peer in peers:
                    peer.check()
                raise
            yield Running(peers, self._load(urls, directory, peers))

    def _urls(self, peers: Sequence[Peer]) -> list[str]:
        """Return the urls where the load generator looks for the leader."""
        return [peer.url for peer in peers]

    def _load(self, urls: Sequence[str], directory: Path, peers: Sequence[Peer]) -> Measure:
        def measure(count: int, in_flight: int, size_bytes: int, timeout: float) -> Measurement:
            command = [self._programs.loadgen, count, in_flight, size_bytes, SECRET, ",".join(urls)]
            try:
                environment = {**os.environ, "LOADGEN_KEYS": b"".join(KEYS).decode()}
                text = run(list(map(str, command)), directory / "loadgen.out", timeout, env=environment)
            except BenchError:
                for peer in peers:
                    peer.check()
                raise
            return Measurement.parse(text)

        return measure


def write_config(directory: Path, urls: Sequence[str], name: str = "cluster.json", **settings: object) -> Path:
    """Write a configuration file that both zmqraft and zmq-raft understand. The peers are called "1" to "3"."""
    publishers = [f"tcp://{HOST}:{port}" for port in free_ports(len(urls))]
    peers = [
        {"id": str(number), "url": url, "pub": publisher}
        for number, (url, publisher) in enumerate(zip(urls, publishers, strict=True), 1)
    ]
    data = {"path": str(directory / "data"), "appendIdToPath": True}
    section = {"secret": SECRET, "peers": peers, "data": data, "webmonitor": {"enable": False}, **settings}
    path = directory / name
    path.write_text(json.dumps({"raft": section}, indent=2))
    return path


def _peer_urls() -> list[str]:
    return [f"tcp://{HOST}:{port}" for port in free_ports(PEERS)]


class ZmqRaft(System):
    """This project: three ``zmqraft run`` processes. They use the compiled modules if this process does."""

    name = "zmqraft" if EXTENSIONS else "zmqraft pure"

    def __init__(self, programs: Programs, **settings: object) -> None:
        """``settings`` are added to the configuration file."""
        super().__init__(programs)
        self._settings = settings
        self.python, self.environment = python()
        self._command = [*self.python, "-m", "zmqraft", "run"]

    def _peers(self, directory: Path) -> list[Peer]:
        urls = _peer_urls()
        config = write_config(directory, urls, **self._settings)
        return [
            Peer(peer_id, url, self.process(self._command, config, peer_id))
            for peer_id, url in zip(map(str, range(1, PEERS + 1)), urls, strict=True)
        ]

    def process(self, command: Sequence[str], config: Path, peer_id: str) -> Process:
        """Return the process of a peer. ``command`` is what comes before the options of ``zmqraft run``."""
        log = config.with_name(f"{peer_id}.out")
        return Process([*command, "-c", config, peer_id], log, env=self.environment)


class ZmqRaftWithKeys(ZmqRaft):
    """The same with encrypted connections."""

    name = "zmqraft with keys"

    def _peers(self, directory: Path) -> list[Peer]:
        folder = directory / "keys"
        folder.mkdir()
        (folder / "authorized_keys").write_text(f"writer {_hexadecimal(KEYS[0])} loadgen\n")
        places, keys = _peer_urls(), [zmq.curve_keypair() for _ in range(PEERS)]
        for number, (_, secret) in enumerate(keys, 1):
            path = folder / str(number)
            path.write_text(f"secret {_hexadecimal(secret)}\n")
            path.chmod(0o600)
        urls = [f"{place}?key={_hexadecimal(public)}" for place, (public, _) in zip(places, keys, strict=True)]
        config = write_config(directory, urls, keys="keys", **self._settings)
        return [
            Peer(str(number), f"{place}?key={public.decode()}", self.process(self._command, config, str(number)))
            for number, (place, (public, _)) in enumerate(zip(places, keys, strict=True), 1)
        ]


def _hexadecimal(key: bytes) -> str:
    return z85.decode(key).hex()


class NodeZmqRaft(System):
    """zmq-raft for Node.js, as installed by `programs.install_zmq_raft`."""

    name = "zmq-raft (Node)"

    def __init__(self, programs: Programs, directory: Path) -> None:
        """Raises BenchError if it cannot run."""
        super().__init__(programs)
        self._command = directory.resolve() / "node_modules" / ".bin" / "zmq-raft"
        if shutil.which("node") is None or not self._command.exists():
            raise BenchError(f"node or {self._command} is missing (see: python -m bench install-zmq-raft)")

    def _peers(self, directory: Path) -> list[Peer]:
        urls = _peer_urls()
        config = write_config(directory, urls)
        return [
            Peer(str(number), url, Process([self._command, "-c", config, str(number)], directory / f"{number}.out"))
            for number, url in enumerate(urls, 1)
        ]


class Limit(System):
    """The limit of the machine: a program that only sends, writes and syncs the bytes."""

    name = "limit"
    note = "moves, writes and syncs the same bytes without any consensus"

    def _peers(self, directory: Path) -> list[Peer]:
        ports = free_ports(PEERS)
        leader, *followers = map(str, ports)
        peers = [
            self._peer(f"follower{number}", port, directory, "follower", port, directory / f"{number}.log")
            for number, port in enumerate(followers, 1)
        ]
        peers.append(self._peer("leader", leader, directory, "leader", leader, directory / "0.log", *followers))
        return peers

    def _peer(self, name: str, port: str, directory: Path, *arguments: str | Path) -> Peer:
        process = Process([self._programs.limit, *arguments], directory / f"{name}.out")
        return Peer(name, f"tcp://{HOST}:{port}", process)

    def _urls(self, peers: Sequence[Peer]) -> list[str]:
        # A follower of this program would treat the question about the leader as data to write.
        return [peers[-1].url]
