"""Calls and transfers between zones and regions, beside etcd and plain TCP."""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

import click

from bench.harness import machine
from bench.harness.cluster import HOST, KEYS, BenchmarkCluster, Connect
from bench.harness.delay import delayed_loopback, enter_network_namespace
from bench.harness.latency import after, concurrent_calls, sequential_calls
from bench.harness.options import POSITIVE, docs_option, rounds_option, scenario, seconds_option
from bench.harness.processes import BenchError, Worker, run, wait_until
from bench.harness.report import DOCS, markdown_table, progress, replace_table
from bench.systems.third_party import Etcd
from bench.systems.zmqraft import KeyValueServer
from zmqraft import KeyValue, Observer
from zmqraft import asyncio as aio
from zmqraft.client import ZmqRaftPeerClient

ROUND_TRIPS_MS = (2, 70)
#: The advice of docs/sizing.md, "Zones and regions".
_ELECTIONS = {"electionTimeoutMin": 1000, "electionTimeoutMax": 1500}
#: The format of each row's figures, in the order of the table.
_ROWS = {
    "round trip: plain TCP": "{:.1f} ms",
    "write: zmqraft": "{:.1f} ms",
    "write: etcd": "{:.1f} ms",
    "linearizable read: zmqraft": "{:.1f} ms",
    "linearizable read: etcd": "{:.1f} ms",
    "copy: plain TCP": "{:.1f} s",
    "backup: zmqraft": "{:.1f} s",
    "backup: etcd": "{:.1f} s",
    "start on a new disk: zmqraft": "{:.1f} s",
    "start of an observer: zmqraft": "{:.1f} s",
}
_MIB = 1 << 20
_VALUE_SIZE = 64 * 1024
_BATCH_VALUES = 128
_TIMEOUT_S = 300.0

#: The name of a row, and one measurement for it.
Samples = Iterator[tuple[str, float]]


def _elapsed_s(function: Callable[..., object], *arguments: object) -> float:
    started = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - started


def _batches(mib: int) -> Iterator[dict[str, bytes]]:
    """Yield the data of a store. It is random, so that compression cannot shorten a transfer."""
    keys = [f"large{number}" for number in range(mib * _MIB // _VALUE_SIZE)]
    for start in range(0, len(keys), _BATCH_VALUES):
        yield {key: os.urandom(_VALUE_SIZE) for key in keys[start : start + _BATCH_VALUES]}


async def _latency_ms(connect: Connect, operation: str, seconds: float) -> float:
    async with connect() as calls:
        await calls.put(KEYS[0])
        latencies, _ = await concurrent_calls(partial(getattr(calls, operation), KEYS[0]), 1, seconds)
        return median(latencies)


def _measure_calls(name: str, cluster: BenchmarkCluster, rounds: int, seconds: float) -> Samples:
    leader = cluster.leader()
    for _ in range(rounds):
        yield f"write: {name}", cluster.drive(leader, _latency_ms, "put", seconds)
        yield f"linearizable read: {name}", cluster.drive(leader, _latency_ms, "get", seconds)


def _backup_s(cluster: BenchmarkCluster, *command: object) -> float:
    file = cluster.directory / "backup"
    file.unlink(missing_ok=True)
    return _elapsed_s(run, [*command, file], cluster.directory / "backup.out", _TIMEOUT_S)


def _serve_tcp(connection: Connection, mib: int) -> None:
    """Echo each client's bytes until it stops sending, and then send it the data."""
    data = bytes(mib * _MIB)
    with socket.create_server((HOST, 0)) as server:
        connection.send(server.getsockname())
        while True:
            client, _ = server.accept()
            with client:
                while byte := client.recv(1):
                    client.sendall(byte)
                client.sendall(data)


def _ping(client: socket.socket) -> None:
    client.sendall(b"?")
    client.recv(1)


def _download(client: socket.socket) -> None:
    client.shutdown(socket.SHUT_WR)
    while client.recv(_MIB):
        pass


def _measure_tcp(directory: Path, mib: int, rounds: int, seconds: float) -> Samples:
    with Worker(directory / "tcp.out", _serve_tcp, mib) as server:
        address = server.receive()
        for _ in range(rounds):
            with socket.create_connection(address, _TIMEOUT_S) as client:
                yield "round trip: plain TCP", median(sequential_calls(partial(_ping, client), after(seconds)))
                yield "copy: plain TCP", _elapsed_s(_download, client)


async def _fill_zmqraft(cluster: KeyValueServer, mib: int) -> None:
    async with aio.Client(cluster.urls, secret=cluster.secret, timeout=_TIMEOUT_S) as client:
        for batch in _batches(mib):
            await asyncio.gather(*(client.apply(KeyValue.put, key, value) for key, value in batch.items()))


def _new_disk_s(cluster: KeyValueServer) -> float:
    """Restart a follower without its data, and return the time until it has applied every write."""
    with cluster.blocking_client() as client:
        last = client.read_index()
    follower = (cluster.leader() + 1) % cluster.size
    cluster.servers[follower].kill()
    shutil.rmtree(cluster.directory / "data" / str(follower + 1))
    started = time.perf_counter()
    cluster.servers[follower].start()
    with ZmqRaftPeerClient(cluster.urls[follower], secret=cluster.secret, timeout=_TIMEOUT_S) as peer:
        wait_until(lambda: peer.request_log_info().last_applied >= last, "the copy", cluster.servers, 0.05)
        return time.perf_counter() - started


def _observer_s(cluster: KeyValueServer) -> float:
    peers = {str(number): url for number, url in enumerate(cluster.urls, 1)}
    started = time.perf_counter()
    with Observer(peers, KeyValue(), secret=cluster.secret, timeout=_TIMEOUT_S):
        return time.perf_counter() - started


def _measure_zmqraft(directory: Path, mib: int, rounds: int, seconds: float) -> Samples:
    with KeyValueServer(**_ELECTIONS).running(directory) as cluster:
        yield from _measure_calls("zmqraft", cluster, rounds, seconds)
        asyncio.run(_fill_zmqraft(cluster, mib))
        command = [sys.executable, "-m", "zmqraft"]
        config = f"--config={cluster.directory / 'cluster.json'}"
        # Otherwise, a transfer would include the data twice: in the snapshot, and in the retained log.
        run([*command, "snapshot", config, "--yes", cluster.leader() + 1], directory / "snapshot.out", _TIMEOUT_S)
        for _ in range(rounds):
            yield "backup: zmqraft", _backup_s(cluster, *command, "backup", config)
            yield "start on a new disk: zmqraft", _new_disk_s(cluster)
            yield "start of an observer: zmqraft", _observer_s(cluster)


async def _fill_etcd(port: int, mib: int) -> None:
    import aetcd

    async with aetcd.Client(HOST, port) as client:
        for batch in _batches(mib):
            await asyncio.gather(*(client.put(key.encode(), value) for key, value in batch.items()))


def _measure_etcd(directory: Path, mib: int, rounds: int, seconds: float) -> Samples:
    with Etcd().running(directory) as cluster:
        yield from _measure_calls("etcd", cluster, rounds, seconds)
        port = cluster.ports[cluster.leader()]
        asyncio.run(_fill_etcd(port, mib))
        for _ in range(rounds):
            yield "backup: etcd", _backup_s(cluster, "etcdctl", f"--endpoints={HOST}:{port}", "snapshot", "save")


def _missing_for_etcd() -> str | None:
    if missing := Etcd().missing_dependency():
        return missing
    return None if shutil.which("etcdctl") else "etcdctl is not installed"


@scenario
@click.option("--mib", type=POSITIVE, default=64, help="Size of the data to transfer.")
@rounds_option(default=3)
@seconds_option(default=0.7, help="Duration of one measurement of latency.")
@docs_option
def distance(directory: Path, mib: int, rounds: int, seconds: float, docs: bool) -> None:
    """Measure calls and transfers with a round trip of 2 and 70 ms on every connection. Requires root."""
    systems = [_measure_tcp, _measure_zmqraft, _measure_etcd]
    if missing := _missing_for_etcd():
        if docs:
            raise BenchError(f"--docs needs etcd, but {missing}")
        progress(f"skipping etcd: {missing}")
        systems.remove(_measure_etcd)
    enter_network_namespace(directory)
    environment = machine.describe(directory, rounds)
    samples: dict[str, dict[int, list[float]]] = {row: defaultdict(list) for row in _ROWS}
    for round_trip_ms in ROUND_TRIPS_MS:
        with delayed_loopback(round_trip_ms, directory) as mechanism:
            for measure in systems:
                for row, value in measure(directory, mib, rounds, seconds):
                    progress(f"at {round_trip_ms} ms, {row}: {_ROWS[row].format(value)}")
                    samples[row][round_trip_ms].append(value)
    rows = [
        [row, *(_ROWS[row].format(median(values)) for values in columns.values())]
        for row, columns in samples.items()
        if columns
    ]
    table = markdown_table(["operation", *(f"at {each} ms" for each in ROUND_TRIPS_MS)], rows)
    text = f"{table}\n\n{environment} Each transfer copies {mib} MiB, and {mechanism} delays the packets."
    print(text)
    if docs:
        replace_table(DOCS / "performance.md", text)
