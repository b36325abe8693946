"""The overhead of metrics scraping and the dashboard."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import mean, median
from urllib.request import urlopen

from bench.harness.cluster import HOST
from bench.harness.options import rounds_option, scenario, seconds_option
from bench.harness.processes import Process, Worker, cpu_usage
from bench.harness.report import spread
from bench.systems.zmqraft import ZmqRaft
from support.command import free_ports


class Monitored(ZmqRaft):
    """A cluster whose peers serve the web monitor."""

    def create_servers(self) -> Sequence[Process]:
        self.www = [f"http://{HOST}:{port}" for port in free_ports(self.size)]
        config = self.write_config(self.urls)
        return [self.server(index, config, "--www", url) for index, url in enumerate(self.www)]

    @contextlib.contextmanager
    def scraped(self) -> Iterator[None]:
        with Worker(self.directory / "scraper.out", _scrape, self.www) as scraper:
            scraper.receive()
            yield
            scraper.check()


def _scrape(connection: Connection, urls: Sequence[str]) -> None:
    """Read all metrics and the first peer's dashboard events every second, and send a message each time."""
    with urlopen(f"{urls[0]}/cluster") as events:
        while True:
            for url in urls:
                with urlopen(f"{url}/metrics") as metrics:
                    metrics.read()
            events.read1()
            connection.send(None)
            time.sleep(1)


def _updates_per_s(cluster: ZmqRaft, in_flight: int, seconds: float) -> float:
    with cluster.producer(in_flight) as producer:
        producer.send(b"warm-up")
        first_index = producer.flush()
        started = time.perf_counter()
        while time.perf_counter() < started + seconds:
            producer.send(bytes(128))
        count = producer.flush() - first_index
        return count / (time.perf_counter() - started)


@scenario
@rounds_option(default=7)
@seconds_option(default=3.0)
def monitoring(directory: Path, rounds: int, seconds: float) -> None:
    """Measure the overhead of monitoring.

    Another process scrapes the metrics of every peer each second, and keeps the dashboard open. This reports the
    additional CPU usage of an idle cluster, which barely depends on the load of the machine, and then the throughput
    relative to an unmonitored cluster.
    """
    with ZmqRaft().running(directory) as plain, Monitored().running(directory) as monitored:
        overheads = []
        for _ in range(rounds):
            idle = cpu_usage(monitored.servers, seconds)
            with monitored.scraped():
                busy = cpu_usage(monitored.servers, seconds)
            overheads.append([after - before for before, after in zip(idle, busy, strict=True)])
        first, *others = (f"{median(overhead):.2%}" for overhead in zip(*overheads, strict=True))
        print(f"CPU overhead: {first} of a core on the dashboard's peer, {' and '.join(others)} on the others")
        for in_flight in (1, 1024):
            ratios = []
            for _ in range(rounds):
                before = _updates_per_s(plain, in_flight, seconds / 2)
                with monitored.scraped():
                    rate = _updates_per_s(monitored, in_flight, seconds)
                ratios.append(rate / mean((before, _updates_per_s(plain, in_flight, seconds / 2))))
            print(f"relative throughput with {in_flight} in flight: {spread(ratios, 3)}", flush=True)
