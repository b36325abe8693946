"""A cluster of ``zmqraft run`` processes, and the clients and commands that the rows use on it."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

from bench.features import applications
from bench.features.row import Trial
from bench.harness.processes import Process, wait_until
from bench.systems.zmqraft import EncryptedZmqRaft, ZmqRaft
from zmqraft import Client, KeyValue, ZmqRaftClient, ZmqRaftProducer
from zmqraft import asyncio as aio

TIMEOUT_S = 180
CLI = (sys.executable, "-m", "zmqraft")
#: What the peers run, as options of ``zmqraft run``.
OBJECTS = ("--object=zmqraft:KeyValue", "--object=zmqraft:JobQueue", f"--object={applications.__file__}:App")
#: Like `OBJECTS`, for values that are dataclasses.
TYPED_OBJECTS = tuple(f"--object={applications.__file__}:{name}" for name in ("KeyValue", "JobQueue", "App"))
MACHINE = (f"--state-machine={applications.__file__}:Tally",)

_BATCH_SIZE = 1000


class Peers(ZmqRaft):
    """Peers that run `OBJECTS`, `MACHINE`, or a plain log."""

    def __init__(self, code: Sequence[str] = (), size: int = 3, **settings: object) -> None:
        super().__init__(**settings)
        self.command = (*ZmqRaft.command, *code)
        self.size = size

    @property
    def config(self) -> Path:
        return self.directory / "cluster.json"

    def cli(self, *arguments: object) -> list[object]:
        """Return the command line of a command that connects to the cluster."""
        return [*CLI, *arguments, "-c", self.config, "--timeout", TIMEOUT_S]

    def connect(self, kind: Any = ZmqRaftClient, **options: object) -> Any:
        """Return a new client, producer, subscriber or observer."""
        if key := self.key_file("client"):
            options["keys"] = key
        return kind.from_config(self.config, timeout=TIMEOUT_S, **options)

    def objects_client(self, kind: Any = Client) -> Any:
        return self.connect(kind, types=[applications.Line])

    def last_index(self) -> int:
        with self.connect() as client:
            return int(client.read_index())

    def produce(self, entry: bytes, count: int) -> None:
        with self.connect(ZmqRaftProducer) as producer:
            for _ in range(count):
                producer.send(entry)

    def start(self, server: Process, index: int) -> None:
        """Start a server, and wait until it has printed its URL."""
        self.log(index).unlink(missing_ok=True)
        server.start()
        wait_until(lambda: b"tcp://" in self.log(index).read_bytes(), "a peer to start", [server], 0.005)

    def spare(self, index: int, url: str) -> Process:
        """Return a server that is not a member, without starting it."""
        config = json.loads(self.config.read_text())
        config["raft"]["spares"] = [{"id": str(index + 1), "url": url}]
        (path := self.directory / "spare.json").write_text(json.dumps(config))
        return self.server(index, path)


class EncryptedPeers(EncryptedZmqRaft, Peers):
    """`Peers` with keys."""


def call_many(
    connect: Callable[[], Any], trial: Trial, call: Callable[[Any, int], Awaitable[Any]], in_flight: int = 1000
) -> list[Any]:
    """Time ``call(client, number)`` for `Trial.count` numbers, and return the results as they have arrived."""
    numbers = iter(range(trial.count))
    results = []

    async def work(client: Any) -> None:
        for number in numbers:
            results.append(await call(client, number))

    async def main() -> None:
        async with connect() as client:
            with trial.timed():
                await asyncio.gather(*(work(client) for _ in range(in_flight)))

    asyncio.run(main())
    return results


def call_objects(peers: Peers, trial: Trial, call: Callable[[Any, int], Awaitable[Any]]) -> list[Any]:
    """Run `call_many` with a client of replicated objects."""
    return call_many(lambda: peers.objects_client(aio.Client), trial, call)


def batches(items: Mapping[Any, Any], size: int = _BATCH_SIZE) -> Iterator[dict[Any, Any]]:
    remaining = iter(items.items())
    while batch := dict(islice(remaining, size)):
        yield batch


def put_keys(client: Client, items: Mapping[str, Any], **options: Any) -> None:
    for batch in batches(items):
        client.apply(KeyValue.update, batch, **options)


def delete_keys(client: Client, prefix: str) -> int:
    """Delete all keys with a prefix, and return their number."""
    return sum(iter(lambda: client.apply(KeyValue.delete_prefix, prefix, limit=_BATCH_SIZE), 0))
