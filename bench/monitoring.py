"""Measure what it costs to watch a cluster.

    python -m bench monitoring --seconds 3 --rounds 7

Two clusters of three peers take turns. One has no web monitor. The peers of the other one serve it. Another process
reads their metrics every second and keeps the live page open.

First, the watched cluster has nothing else to do, which shows the processor time of watching. That hardly depends on
what else the machine does. If all processors are busy, updates/s fall by this share.
"""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.request import urlopen

from bench.processes import cpu_s
from support.command import free_ports
from support.process_cluster import ProcessCluster
from zmqraft.client import ZmqRaftClient

IN_FLIGHT = (1, 1024)


class WatchedCluster(ProcessCluster):
    def begin(self) -> None:
        self.www = {peer_id: f"http://127.0.0.1:{port}" for peer_id, port in zip(self.ids, free_ports(3), strict=True)}
        for peer_id, www in self.www.items():
            self.launch(peer_id, "--www", www)


def watch(urls: Sequence[str], has_begun: multiprocessing.synchronize.Event) -> None:
    """Read all metrics every second, and the events of the live page, until this process is killed."""
    with urlopen(f"{urls[0]}/cluster") as events:
        while True:
            for url in urls:
                with urlopen(f"{url}/metrics") as metrics:
                    metrics.read()
            events.read1()
            has_begun.set()
            time.sleep(1)


@contextlib.contextmanager
def watching(urls: Sequence[str]) -> Iterator[None]:
    spawn = multiprocessing.get_context("spawn")
    has_begun = spawn.Event()
    process = spawn.Process(target=watch, args=(urls, has_begun), daemon=True)
    process.start()
    try:
        has_begun.wait()
        yield
        assert process.is_alive()
    finally:
        process.kill()
        process.join()


def busy_shares(cluster: ProcessCluster, seconds: float) -> list[float]:
    """Return how busy each peer keeps a processor."""
    pids = [peer.pid for peer in cluster.running.values()]
    began, before = time.perf_counter(), [cpu_s(pid) for pid in pids]
    time.sleep(seconds)
    after, elapsed = [cpu_s(pid) for pid in pids], time.perf_counter() - began
    return [(end - start) / elapsed for start, end in zip(before, after, strict=True)]


def updates_per_s(client: ZmqRaftClient, in_flight: int, seconds: float) -> float:
    began = time.perf_counter()
    count = 0
    while time.perf_counter() < began + seconds:
        if in_flight == 1:
            client.request_update(None, bytes(128))
            count += 1
        else:
            count += sum(1 for _ in client.request_updates([bytes(128)] * 20 * in_flight, in_flight=in_flight))
    return count / (time.perf_counter() - began)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each measurement")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--data", type=Path, help="a directory on the disk that is meant")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.data) as name, contextlib.ExitStack() as stack:
        clusters = []
        for kind in (ProcessCluster, WatchedCluster):
            directory = Path(name) / kind.__name__
            directory.mkdir()
            clusters.append(stack.enter_context(kind(directory, 3)))
            clusters[-1].start()
        plain, watched = (cluster.client() for cluster in clusters)
        assert isinstance(clusters[1], WatchedCluster)
        urls = list(clusters[1].www.values())
        watched.request_update(None, b"first")  # so that there is a leader
        costs = []
        for _ in range(arguments.rounds):
            idle = busy_shares(clusters[1], arguments.seconds)
            with watching(urls):
                busy = busy_shares(clusters[1], arguments.seconds)
            costs.append([after - before for before, after in zip(idle, busy, strict=True)])
        first, *others = (statistics.median(cost) for cost in zip(*costs, strict=True))
        print(
            f"watching takes {first:.2%} of a processor from the peer with the page, and "
            f"{' and '.join(f'{cost:.2%}' for cost in others)} from the others (medians of {len(costs)})",
            flush=True,
        )
        for in_flight in IN_FLIGHT:
            shares = []
            for _ in range(arguments.rounds):
                before = updates_per_s(plain, in_flight, arguments.seconds / 2)
                with watching(urls):
                    rate = updates_per_s(watched, in_flight, arguments.seconds)
                after = updates_per_s(plain, in_flight, arguments.seconds / 2)
                shares.append(rate / statistics.mean((before, after)))
            print(
                f"{in_flight} in flight: the watched cluster reaches {statistics.median(shares):.3f} times the "
                f"updates/s of the other (median of {len(shares)}, from {min(shares):.3f} to {max(shares):.3f})",
                flush=True,
            )


if __name__ == "__main__":
    main()
