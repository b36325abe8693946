"""The cost of writing a snapshot, and of sending one to a lagging peer."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path

import click

from bench.harness.latency import after, sequential_updates
from bench.harness.options import POSITIVE, scenario, seconds_option
from bench.harness.processes import wait_until
from bench.systems.zmqraft import Embedded, Member
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.constants import INDEX_FILE_CAPACITY
from zmqraft.protocol import EntryBatch
from zmqraft.server import CompactSettings, build_peer

_MIB = 1 << 20
_UPDATE = bytes(128)


class Blob(StateMachineBase):
    """A state machine with a fixed amount of incompressible state."""

    def __init__(self, mib: int) -> None:
        self._chunks = [os.urandom(_MIB)] * mib

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        """Ignore the entries: only the size of the state matters."""

    def snapshot(self) -> Iterator[bytes]:
        return iter(self._chunks)

    def restore(self, snapshot: SnapshotBase) -> None:
        for _ in snapshot.chunks(_MIB):
            pass


def _run_peer(connection: Connection, member: Member, mib: int) -> None:
    """Run a peer. Respond to "compact" with the duration of the compaction, and to anything else immediately."""
    settings = member.settings()
    # An automatic snapshot would disturb the measurement.
    settings = replace(settings, data=replace(settings.data, compact=CompactSettings(after_bytes=None)))
    with build_peer(settings, state_machine=lambda _: Blob(mib)) as peer:
        while True:
            request, started = connection.recv(), time.monotonic()
            if request == "compact":
                peer.compact(force=True)
            connection.send(time.monotonic() - started)


@scenario
@click.option("--mib", type=POSITIVE, default=1024, help="Snapshot size.")
@seconds_option(default=5.0, help="Duration of the measurement before the snapshot.")
def snapshot_latency(directory: Path, mib: int, seconds: float) -> None:
    """Measure latency while a snapshot is written.

    A client sends sequential updates to a single-peer cluster. The goal is that p99 at most doubles.
    """
    with Embedded(_run_peer, mib, size=1).running(directory) as cluster, cluster.blocking_client() as client:
        client.request_update(None, b"warm-up")
        print(f"before: {sequential_updates(client, after(seconds))}")
        compaction = ThreadPoolExecutor(1).submit(cluster.servers[0].request, "compact")
        print(f"during: {sequential_updates(client, compaction.done)}")
        print(f"{mib} MiB in {compaction.result():.1f} s, {mib / compaction.result():.0f} MiB/s")


class BackgroundLoad(threading.Thread):
    """A client that keeps 64 updates in flight for the duration of a ``with`` block."""

    def __init__(self, cluster: Embedded) -> None:
        super().__init__(daemon=True)
        self._cluster = cluster
        self._stopping = False
        self.count = 0

    def __enter__(self) -> BackgroundLoad:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping = True
        self.join()

    def run(self) -> None:
        with self._cluster.producer(in_flight_max=64) as producer:
            while not self._stopping:
                producer.send(_UPDATE)
                self.count += 1


def _append(cluster: Embedded, count: int) -> int:
    """Commit ``count`` updates, and return the index of the last one."""
    with cluster.producer() as producer:
        for _ in range(count):
            producer.send(_UPDATE)
        return producer.flush()


@scenario
@click.option("--mib", type=POSITIVE, default=100, help="Snapshot size.")
@click.option("--entries", type=POSITIVE, default=200_000, help="Number of entries after the snapshot.")
@seconds_option(default=5.0, help="Duration of the measurement before the restart.")
def catch_up(directory: Path, mib: int, entries: int, seconds: float) -> None:
    """Measure how fast a lagging peer catches up.

    While one of three peers is down, the others take a snapshot and append entries of 128 bytes. The peer then
    restarts, while a client keeps 64 updates in flight.
    """
    with Embedded(_run_peer, mib).running(directory) as cluster, cluster.blocking_client() as client:
        client.request_update(None, b"warm-up")
        index = cluster.leader() - 1
        lagging = cluster.servers[index]
        lagging.kill()
        # Enough entries that compaction removes a whole index file, so the lagging peer needs the snapshot.
        compacted = _append(cluster, 2 * INDEX_FILE_CAPACITY)
        for server in cluster.servers:
            if server is not lagging:
                server.request("compact")
        last = _append(cluster, entries)
        with BackgroundLoad(cluster) as load:
            time.sleep(seconds)
            rate_before = load.count / seconds
            lagging.start()
            lagging.request("ping")
            count, started = load.count, time.monotonic()
            with ZmqRaftPeerClient(cluster.urls[index], secret=cluster.secret, timeout=60.0) as peer:
                wait_until(lambda: peer.request_log_info().first_index > compacted, "the snapshot", cluster.servers)
                snapshot_s = time.monotonic() - started
                wait_until(lambda: peer.request_log_info().last_applied >= last, "the entries", cluster.servers)
            total_s = time.monotonic() - started
            rate = (load.count - count) / total_s
    print(f"snapshot: {snapshot_s:.2f} s, {mib / snapshot_s:.0f} MiB/s")
    print(f"entries: {entries / (total_s - snapshot_s):,.0f}/s")
    print(f"client updates: {rate:,.0f}/s during the catch-up, {rate_before:,.0f}/s before ({rate / rate_before:.2f})")
