"""Jobs, sessions and rate limits on three hosts under gunicorn, set up as in docs/django.md.

Web workers are recycled all the time. In each round, a job worker gets SIGTERM during a long job, and then the leader's
host is killed and restarted. Host c is never killed, because a restart would hide a memory leak.

To run jobs, sessions and rate limits under gunicorn, with faults, and print memory and disk usage::

    ZMQRAFT_SOAK_MINUTES=20 pytest tests/chaos/test_web_soak.py -s
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shutil
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path

import pytest

from support.clusters.applications import ScriptCluster
from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET
from support.command import WAIT_TIMEOUT_S
from support.docs.web import DJANGO, Browser, cluster_env, django_site, documented_arguments, gunicorn
from support.process import ZMQRAFT, disk_usage_mib, resident_kib, run_checked
from zmqraft import Client, JobQueue, KeyValue

DURATION_S = 60 * float(os.environ.get("ZMQRAFT_SOAK_MINUTES", "0.1"))
ROUND_S = 40.0
#: Longer than the lease of a job worker.
LONG_JOB_S = 12.0
VISITORS, VISIT_INTERVAL_S = 4, 0.4


class Soak:
    """The hosts, and what their visitors have seen."""

    def __init__(self, cluster: ScriptCluster) -> None:
        self.cluster = cluster
        self.client = cluster.enter_context(Client(cluster.peers, secret=SECRET, timeout=WAIT_TIMEOUT_S))
        self.log_client = cluster.client()
        self.stop = threading.Event()
        self.ports: dict[str, int] = {}
        #: From the acknowledged requests: the names of their jobs, and the values of the shared counter.
        self.jobs: list[str] = []
        self.totals: list[int] = []
        #: The errors of the visits that may or may not have taken effect.
        self.unknown: list[str] = []
        #: In seconds, since the last sample.
        self.latencies: list[float] = []

    def start_host(self, host: str) -> None:
        arguments = *documented_arguments("django.md"), "--max-requests", "50"
        self.ports[host] = gunicorn(self.cluster, host, *arguments, **self._env(host))
        self._start_job_worker(host)

    def _start_job_worker(self, host: str) -> None:
        self.cluster.python(f"jobs {host}", "urls.py", **self._env(host))

    def _env(self, host: str) -> dict[str, str]:
        return {"CACHE_LOCATION": "env", **DJANGO, **cluster_env(self.cluster, host)}

    def browse(self, user: str) -> None:
        """Visit the hosts in turn. Each counter must grow by one, plus at most one for each failed visit."""
        browser, last, failures = Browser(), {"session": 0, "hits": 0}, 0
        for number in itertools.count():
            started, ports = time.monotonic(), [*self.ports.values()]
            port = ports[number % len(ports)]
            try:
                status, body = browser.request(port, "GET", f"/visit/{user}/{number}")
                if status != 200:
                    raise HTTPException(status)
                counts = json.loads(body)
            except (ConnectionError, HTTPException) as error:
                failures += 1
                self.unknown.append(repr(error))
            else:
                for name in ("session", "hits"):
                    assert 1 <= counts[name] - last[name] <= 1 + failures, f"{user} saw {last}, and then {counts}"
                last, failures = counts, 0
                self.jobs.append(f"{user}/{number}")
                self.totals.append(counts["total"])
            self.latencies.append(time.monotonic() - started)
            if number % 5 == 0:
                with contextlib.suppress(ConnectionError, HTTPException):
                    Browser().request(port, "GET", f"/pass/{user}/{number}")
            if self.stop.wait(started + VISIT_INTERVAL_S - time.monotonic()):
                return

    def terminate_during_job(self, name: str) -> None:
        def hosts() -> list[str]:
            return [each for each in self.ports if f"started {name}" in self.cluster.running[f"jobs {each}"].output]

        self.client.apply(JobQueue.put, {"name": name, "seconds": LONG_JOB_S})
        self.jobs.append(name)
        wait_for(hosts, f"the start of {name}")
        host = hosts()[0]
        self.cluster.stop(f"jobs {host}")
        assert f"done {name}" in self.cluster.lines(f"jobs {host}")
        self._start_job_worker(host)

    def kill_leader(self) -> None:
        while (host := self.log_client.request_config().leader_id) == "c":
            run_checked(*ZMQRAFT, "member", "transfer", "-c", self.cluster.config)
        del self.ports[host]
        self.cluster.kill(host)
        self.cluster.kill(f"jobs {host}")
        goal = len(self.totals) + 50
        wait_for(lambda: len(self.totals) >= goal or self.stop.is_set(), "visits after the failover")
        self.start_host(host)
        self.cluster.wait_applied(self.log_client.read_index(), host)

    def print_sample(self, seconds: float) -> None:
        """Print the memory (RSS) of the gunicorn masters, which run the peers, and the size of their data."""
        latencies, self.latencies = self.latencies, []
        memory = " ".join(f"{host} {resident_kib(self.cluster.running[host].pid) / 1024:3.0f}" for host in "abc")
        disk = " ".join(f"{host} {disk_usage_mib(self.cluster.data(host)):3.0f}" for host in "abc")
        print(
            f"{seconds:4.0f} s | {len(self.totals):5} visits, slowest {max(latencies, default=0):4.1f} s | "
            f"{sum(self.client.query(JobQueue.counts).values()):3} jobs | memory MiB: {memory} | disk MiB: {disk}",
            flush=True,
        )

    def check_nothing_is_lost(self, rounds: int) -> None:
        def runs() -> Counter[str]:
            lines = (line for host in "abc" for line in self.cluster.lines(f"jobs {host}"))
            return Counter(line.removeprefix("done ") for line in lines if line.startswith("done "))

        wait_for(lambda: not any(self.client.query(JobQueue.counts).values()), "an empty queue without dead letters")
        wait_for(lambda: runs().keys() >= {*self.jobs}, "every acknowledged job to have run")
        total = self.client.query(KeyValue.get, "limits/everyone")
        recycled = sum("Autorestarting" in line for host in "abc" for line in self.cluster.lines(host))
        print(f"{rounds} leader kills, {rounds} SIGTERMs, {recycled} recycled workers")
        print(f"{len(self.jobs)} acknowledged jobs have all run, with {runs().total() - len(runs())} repetitions")
        print(f"counted {total} of {len(self.totals)} acknowledged visits; unknown: {dict(Counter(self.unknown))}")
        assert len({*self.totals}) == len(self.totals) <= total <= len(self.totals) + len(self.unknown)
        assert len(self.unknown) <= rounds * VISITORS, "more visits have failed than the kills can have interrupted"


@pytest.mark.timeout(DURATION_S + 600)
def test_web_soak(tmp_path: Path) -> None:
    with django_site(tmp_path) as cluster, ThreadPoolExecutor(VISITORS) as pool:
        shutil.copy(Path(__file__).with_name("soak_site.py"), tmp_path / "urls.py")
        with (tmp_path / "settings.py").open("a") as file:
            file.write("ZMQRAFT_OBJECTS = ['zmqraft.JobQueue']\nLOGGING_CONFIG = None  # errors go to stderr\n")
        print(f"\nthe logs will be in {tmp_path}")
        soak = Soak(cluster)
        for host in "abc":
            soak.start_host(host)
        soak.print_sample(0)
        visitors = [pool.submit(soak.browse, f"user{number}") for number in range(VISITORS)]
        for visitor in visitors:
            visitor.add_done_callback(lambda _: soak.stop.set())
        started, rounds = time.monotonic(), 0
        try:
            while time.monotonic() < started + DURATION_S and not soak.stop.is_set():
                rounds += 1
                soak.terminate_during_job(f"long/{rounds}")
                soak.kill_leader()
                soak.stop.wait(started + min(rounds * ROUND_S, DURATION_S) - time.monotonic())
                cluster.check_alive()
                soak.print_sample(time.monotonic() - started)
        finally:
            soak.stop.set()
            for name in cluster.history:
                (tmp_path / f"{name}.log").write_text("\n".join(cluster.lines(name)))
        for visitor in visitors:
            visitor.result()
        soak.check_nothing_is_lost(rounds)
