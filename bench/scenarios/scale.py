"""How the cost of a write grows with peers, observers, connections and overload. See docs/performance.md.

All processes share one machine, so throughput falls whenever some are added. The leader's CPU time per write shows what
would happen on separate machines.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import click

from bench.harness import machine
from bench.harness.cluster import KEYS
from bench.harness.loadgen import SECRET
from bench.harness.options import docs_option, scenario, seconds_option
from bench.harness.processes import Worker, cpu_time
from bench.harness.report import DOCS, markdown_table, progress, replace_table
from bench.harness.workloads import over_keys
from bench.systems.zmqraft import KeyValueServer, connect
from support.process import resident_kib
from zmqraft import KeyValue, Observer, ZmqRaftError

#: ZeroMQ allows 1,023 sockets per process by default.
_CLIENTS_PER_PROCESS_MAX = 250


class Setup(NamedTuple):
    """A cluster and its load."""

    label: str
    peers: int = 3
    observers: int = 0
    #: The number of clients that write, and the concurrent calls of each.
    clients: int = 1
    in_flight: int = 1000
    idle_clients: int = 0


SETUPS = {
    "3-peers": Setup("3 peers"),
    "5-peers": Setup("5 peers", peers=5),
    "observers": Setup("20 observers", observers=20),
    "idle-clients": Setup("1,000 idle clients", idle_clients=1000),
    "clients": Setup("1,000 clients with one call each", clients=1000, in_flight=1),
    "overload": Setup("overload: 100,000 calls from 20 clients", clients=20, in_flight=5000),
}


@scenario
@click.argument("names", nargs=-1, type=click.Choice([*SETUPS]))
@seconds_option(default=10.0)
@docs_option
def scale(directory: Path, names: Sequence[str], seconds: float, docs: bool) -> None:
    """Measure how the cost of a write grows with the size of the cluster and its load.

    Unless a setup says otherwise, one client keeps 1,000 calls of KeyValue.put in flight to three peers.
    """
    if docs and names:
        raise click.UsageError("--docs replaces the whole table, so it cannot be combined with names")
    environment, rows = machine.describe(directory, 1), []
    for name in names or SETUPS:
        rows.append([SETUPS[name].label, *_measure(SETUPS[name], directory, seconds)])
        progress(", ".join(rows[-1]))
    header = ["setup", "writes", "leader's CPU time per write", "leader's peak memory", "failed calls", "elections"]
    print(f"{markdown_table(header, rows)}\n\n{environment}")
    if docs:
        # The write rate only shows how many processes share the cores.
        header, *rows = ([label, *costs] for label, _, *costs in (header, *rows))
        replace_table(DOCS / "performance.md", f"{markdown_table(header, rows)}\n\n{environment}")


def _measure(setup: Setup, directory: Path, seconds: float) -> list[str]:
    def start(function: Callable[..., object], *arguments: object) -> Worker:
        return stack.enter_context(Worker(cluster.directory / "workers.out", function, *arguments))

    def start_clients(count: int, in_flight: int) -> list[Worker]:
        shares = (min(count - first, _CLIENTS_PER_PROCESS_MAX) for first in range(0, count, _CLIENTS_PER_PROCESS_MAX))
        return [start(_run_clients, cluster.urls, share, in_flight) for share in shares]

    def sample() -> tuple[float, list[float], Counter[str]]:
        for writer in writers:
            writer.send(None)
        outcomes = sum((writer.receive() for writer in writers), Counter[str]())
        return time.perf_counter(), [*map(cpu_time, cluster.servers)], outcomes

    cluster = KeyValueServer()
    cluster.size = setup.peers
    with cluster.running(directory), contextlib.ExitStack() as stack:
        peers = {str(number): url for number, url in enumerate(cluster.urls, 1)}
        writers = start_clients(setup.clients, setup.in_flight)
        others = [*start_clients(setup.idle_clients, 0), *(start(_observe, peers) for _ in range(setup.observers))]
        for worker in writers + others:
            worker.receive()
        client = stack.enter_context(cluster.blocking_client())
        term = client.request_log_info().term
        sample()  # starts the load
        time.sleep(seconds / 4)
        started, cpu_before, before = sample()
        time.sleep(seconds)
        ended, cpu_after, after = sample()
        for worker in others:
            worker.check()
        for writer in writers:
            writer.kill()
        count = after["done"] - before["done"]
        # An election can replace the leader, so take the busiest peer.
        cpu_s, leader = max((cpu_after[index] - cpu_before[index], index) for index in range(cluster.size))
        return [
            f"{count / (ended - started):,.0f}/s",
            f"{cpu_s / count * 1e6:,.0f} µs" if count else "-",
            f"{resident_kib(cluster.servers[leader].pid, peak=True) / 1024:,.0f} MiB",
            f"{after['failed']:,}",
            str(client.request_log_info().term - term),
        ]


async def _run_clients(connection: Connection, urls: Sequence[str], count: int, in_flight: int) -> None:
    """Connect, and report that. Start the load on the first request, and respond to each with the outcomes so far."""

    async def repeat(put: Callable[[], Awaitable[object]]) -> None:
        while True:
            try:
                await put()
                outcomes["done"] += 1
            except ZmqRaftError:
                outcomes["failed"] += 1

    outcomes = Counter[str]()
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        clients = [await stack.enter_async_context(connect(urls)) for _ in range(count)]
        await asyncio.gather(*(calls.put(KEYS[0]) for calls in clients))
        connection.send(None)
        await asyncio.to_thread(connection.recv)
        for calls in clients:
            put = over_keys(calls.put)
            for _ in range(in_flight):
                tasks.create_task(repeat(put))
        while True:
            connection.send(outcomes)
            await asyncio.to_thread(connection.recv)


def _observe(connection: Connection, peers: Mapping[str, str]) -> None:
    with Observer(peers, KeyValue(), secret=SECRET, timeout=60):
        connection.send(None)
        connection.poll(None)
