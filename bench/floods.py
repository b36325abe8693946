"""Measure how long a well-behaved client waits, and how much memory the leader takes, while others flood the leader.

    python -m bench floods --seconds 5

Three peers run in separate processes. This process sends them updates, one after the other, while another process
causes each flood. That process also takes a processor from the peers, which an attacker elsewhere would not. So the
comparison is with a process that only computes. The goals are that p99 at most triples, and that the memory grows by
at most 64 MiB.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from support.floods import FLOODS, unread_replies
from support.process import resident_kib
from support.process_cluster import ProcessCluster
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import Protocols


def nothing_but_computing(url: str) -> Iterator[None]:
    while True:
        yield


ALL = (nothing_but_computing, *FLOODS)


def run_flood(name: str, url: str, has_begun: multiprocessing.synchronize.Event) -> None:
    """Repeat a flood until this process is killed."""
    flood = next(each for each in ALL if each.__name__ == name)
    # This one writes the entries that it reads, and must not do that again and again.
    options = {"count": sys.maxsize} if flood is unread_replies else {}
    while True:
        # The peer closes connections.
        with contextlib.suppress(OSError):
            for _ in flood(url, **options):
                has_begun.set()


def measure(client: ZmqRaftClient, seconds: float) -> list[float]:
    """Return the latencies of updates of 128 bytes in ms, in ascending order."""
    latencies, until = [], time.monotonic() + seconds
    while time.monotonic() < until:
        began = time.perf_counter()
        client.request_update(None, bytes(128))
        latencies.append((time.perf_counter() - began) * 1000)
    return sorted(latencies)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0, help="of each measurement")
    parser.add_argument("--data", type=Path, help="a directory on the disk that is meant")
    arguments = parser.parse_args()
    spawn = multiprocessing.get_context("spawn")
    with tempfile.TemporaryDirectory(dir=arguments.data) as directory, ProcessCluster(Path(directory), 3) as cluster:
        cluster.start()
        client = cluster.client()
        client.request_update(None, b"ready")
        usual = 0.0
        for name in (None, *(flood.__name__ for flood in ALL)):
            leader = client.request_config().leader_id
            assert leader is not None
            memory_kib = resident_kib(cluster.running[leader].pid)
            has_begun = spawn.Event()
            process = spawn.Process(target=run_flood, args=(name, cluster.urls[leader], has_begun), daemon=True)
            if name is not None:
                process.start()
                has_begun.wait()
            latencies = measure(client, arguments.seconds)
            if name is not None:
                process.kill()
                process.join()
            p50, p99 = (latencies[int(len(latencies) * part)] for part in (0.5, 0.99))
            if name in (None, nothing_but_computing.__name__):
                usual = p99
            grown_mib = (resident_kib(cluster.running[leader].pid) - memory_kib) / 1024
            (status,) = client.request(Protocols.PEER_STATUS)
            leaders = "the same leader"
            if status["leaderId"] != leader:
                leaders = f"another leader: {status['leaders'][-1][-1]}"
            print(
                f"{(name or 'in peace').replace('_', ' ')}: {len(latencies)} updates, p50 {p50:.2f} ms, "
                f"p99 {p99:.2f} ms ({p99 / usual:.1f} times), memory {grown_mib:+.0f} MiB, {leaders}",
                flush=True,
            )


if __name__ == "__main__":
    main()
