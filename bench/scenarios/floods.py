"""Client latency and leader memory during denial-of-service floods."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

from bench.harness.latency import after, sequential_updates
from bench.harness.options import scenario, seconds_option
from bench.harness.processes import Worker
from bench.systems.zmqraft import ZmqRaft
from support.floods import FLOODS, unread_replies
from support.process import resident_kib
from support.process_cluster import SECRET


def busy_loop(url: str) -> Iterator[None]:
    while True:
        yield


def _run_flood(connection: Connection, flood: Callable[..., Iterator[None]], url: str) -> None:
    """Repeat a flood until killed. Send a message once it has started."""
    # This flood first writes the entries that it requests, which must happen only once.
    options = {"count": sys.maxsize} if flood is unread_replies else {}
    started = False
    while True:
        with contextlib.suppress(OSError):  # the peer closes connections
            for _ in flood(url, **options):
                if not started:
                    connection.send(started := True)


@scenario
@seconds_option(default=5.0)
def floods(directory: Path, seconds: float) -> None:
    """Measure latency and memory during floods.

    A client sends sequential updates while another process floods the leader. Unlike a remote attacker, that process
    competes with the peers for CPU, so the reference is a busy loop. The goals are that p99 at most triples, and that
    the leader's memory grows by at most 64 MiB.
    """
    cluster = ZmqRaft()
    cluster.secret = SECRET
    with cluster.running(directory), cluster.blocking_client() as client:
        client.request_update(None, b"warm-up")
        print(f"no flood: {sequential_updates(client, after(seconds))}")
        reference_p99 = 0.0
        for flood in (busy_loop, *FLOODS):
            leader = cluster.leader()
            before_kib = resident_kib(cluster.servers[leader].pid)
            with Worker(directory / "flood.out", _run_flood, flood, cluster.urls[leader]) as worker:
                worker.receive()
                latencies = sequential_updates(client, after(seconds))
            reference_p99 = reference_p99 or latencies.percentile(99)
            print(
                f"{flood.__name__.replace('_', ' ')}: {latencies}, "
                f"{latencies.percentile(99) / reference_p99:.1f}x reference p99, "
                f"memory {(resident_kib(cluster.servers[leader].pid) - before_kib) / 1024:+.0f} MiB, "
                f"leader {'unchanged' if cluster.leader() == leader else 'changed'}",
                flush=True,
            )
