"""The web server of docs/streaming.md gives each browser every event once and in order, with bounded memory.

To stream to 300 HTTP clients instead of 5, across a killed leader and a restarted worker::

    ZMQRAFT_SSE_CLIENTS=300 pytest tests/docs/test_server_sent_events.py
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from support.apps.totals import Totals
from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.command import WAIT_TIMEOUT_S, free_ports
from support.docs.browser import CHROMIUM, open_page
from support.process import PYTHON, Process, resident_kib
from zmqraft import ZmqRaftProducer
from zmqraft.testing import LocalCluster

EXAMPLE = Path(__file__).parents[2] / "examples/streaming/web.py"
CLIENT_COUNT = int(os.environ.get("ZMQRAFT_SSE_CLIENTS", "5"))


class Site(ProcessCluster):
    """Peers, and the example's worker."""

    def __init__(self, directory: Path, size: int) -> None:
        super().__init__(directory, size)
        (self.port,) = free_ports(1)
        (directory / "web").mkdir()
        shutil.copy(self.config, directory / "web/cluster.yaml")

    def start_worker(self) -> None:
        worker = Process(*PYTHON, EXAMPLE, str(self.port), cwd=self.directory / "web")
        self.adopt("web", worker).wait_logged("Uvicorn running")

    def write(self, events: list[str]) -> None:
        with ZmqRaftProducer.from_config(self.config, timeout=WAIT_TIMEOUT_S) as producer:
            for event in events:
                producer.send(event.encode())


class Listener:
    """An HTTP client that reads server-sent events only on demand."""

    def __init__(self, site: Site, last_id: str = "", first_event: str = "start") -> None:
        self.last_id = last_id
        connection = HTTPConnection("127.0.0.1", site.port, timeout=WAIT_TIMEOUT_S)
        site.enter_context(contextlib.closing(connection))
        connection.request("GET", "/events", headers={"Last-Event-ID": last_id} if last_id else {})
        self._response = connection.getresponse()
        assert self._read()["event"] == first_event

    def expect(self, events: list[str]) -> None:
        for event in events:
            assert json.loads(self._read()["data"]) == event

    def _read(self) -> dict[str, str]:
        fields = {}
        while line := self._response.readline().decode().strip():
            name, _, value = line.partition(":")
            fields[name] = value.strip()
        self.last_id = fields.get("id", self.last_id)
        return fields


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with Site(tmp_path, 1) as site:
        site.start()
        site.start_worker()
        yield site


@pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")
def test_killed_leader_and_restarted_worker(tmp_path: Path) -> None:
    events = [f"event {number}\n" for number in range(1000)]
    with Site(tmp_path, 3) as site:
        site.start()
        site.write(["before anyone listens"])
        site.start_worker()
        page = site.enter_context(open_page(f"http://127.0.0.1:{site.port}/", tmp_path / "browser"))
        wait_for(lambda: page.evaluate("source.readyState") == 1, "the EventSource")

        def has_position() -> bool:
            site.write(["."])
            return "." in page.text()

        wait_for(has_position, "the browser's first event")
        listeners = [Listener(site) for _ in range(CLIENT_COUNT - 1)]
        leader_id = site.client().request_log_info().leader_id
        site.write(events[:250])
        site.kill(leader_id)
        site.write(events[250:500])
        # Each listener resumes from another position, and the first has not seen any event.
        counts = [500 * number // (len(listeners) - 1) for number in range(len(listeners))]
        for listener, count in zip(listeners, counts, strict=True):
            listener.expect(events[:count])

        site.kill("web")
        site.write(events[500:750])
        site.start_worker()
        listeners = [Listener(site, listener.last_id) for listener in listeners]
        site.write(events[750:])
        for listener, count in zip(listeners, counts, strict=True):
            listener.expect(events[count:])
        page.wait_for(events[-1].strip())
        assert page.evaluate("log.textContent").lstrip(".") == "".join(events)


def test_slow_browser_takes_bounded_memory(site: Site) -> None:
    slow = Listener(site)
    fast = Listener(site)
    mebibyte = [str(number).ljust(4096) for number in range(256)]

    def resident_mib_after(size_mib: int) -> float:
        for _ in range(size_mib):
            site.write(mebibyte)
            fast.expect(mebibyte)
        return resident_kib(site.running["web"].pid) / 1024

    warm_mib = resident_mib_after(16)
    assert resident_mib_after(48) - warm_mib < 24
    slow.expect(mebibyte * 64)


def test_position_in_another_log_resets_the_browser(site: Site) -> None:
    index, term = map(int, Listener(site).last_id.split("-"))
    for last_id in (f"{index}-{term + 1}", f"{index + 1}-{term}", f"{index + 100}-{term}"):
        Listener(site, last_id, first_event="reset")


def test_worker_starts_at_the_end_of_a_snapshot(tmp_path: Path) -> None:
    with LocalCluster(Totals, size=1) as cluster, Site(tmp_path, 1) as site:
        shutil.copy(cluster.config, tmp_path / "web/cluster.yaml")
        client = cluster.client()
        client.request_update(b"1")
        cluster.leader().compact()
        site.start_worker()
        index, term = map(int, Listener(site).last_id.split("-"))
        Listener(site, f"{index - 1}-{term}", first_event="reset")
        listener = Listener(site, f"{index}-{term}")
        client.request_update(b"2")
        listener.expect(["2"])
