"""The dashboard's page in a real browser: its outages, its figures and its layout."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import SteadyCluster, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, free_url
from support.docs.browser import CHROMIUM, Page, open_page
from support.network.nginx import NGINX, reverse_proxy
from support.network.tcp_proxy import Links
from zmqraft import Client, Peer, Replicated, command, query
from zmqraft.config.settings import DataSettings, PeerAddress, Settings, WebMonitorSettings
from zmqraft.errors import RequestTimeoutError
from zmqraft.server.monitor import app
from zmqraft.server.monitor.probe import Cluster
from zmqraft.server.monitor.server import serving
from zmqraft.server.monitor.source import PeerHealth

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")


class Monitor(PeerHealth):
    """The monitor of a peer, which a test can stop and start while the peer keeps running."""

    def __init__(self, peer: Any) -> None:
        super().__init__(lambda: peer)
        self.www = WebMonitorSettings(host="127.0.0.1", port=free_ports(1)[0])
        #: Returns the fields to replace in a peer's status.
        self.edit: Callable[[Any], dict[str, Any]] = lambda status: {}
        self._probe_count = 0
        self._server = contextlib.ExitStack()

    def start(self) -> None:
        self._server.enter_context(serving(self.www, lambda: self))

    def stop(self) -> None:
        self._server.close()

    def probe(self, timeout: float) -> Cluster:
        cluster = super().probe(timeout)
        self._probe_count += 1
        peers = [
            replace(peer, status={**peer.status, **self.edit(peer.status)}) if peer.status else peer
            for peer in cluster.peers
        ]
        return replace(cluster, peers=peers)

    def wait_for_events(self) -> None:
        """Wait until the monitor has sent the result of a probe that began after this call."""
        count = self._probe_count
        wait_for(lambda: self._probe_count >= count + 3, "further probes")


@pytest.fixture(autouse=True)
def _update_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "INTERVAL", 0.1)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[SteadyCluster]:
    with SteadyCluster(cluster_settings(tmp_path, 3)) as cluster:
        cluster.wait_applied()
        yield cluster


@pytest.fixture
def monitor(cluster: SteadyCluster) -> Iterator[Monitor]:
    """The running monitor of the leader."""
    monitor = Monitor(cluster.leader())
    monitor.start()
    yield monitor
    monitor.stop()


@pytest.fixture
def page(monitor: Monitor, tmp_path: Path) -> Iterator[Page]:
    with open_page(monitor.www.url, tmp_path / "browser") as page:
        page.wait_for("3 of 3 members")
        yield page


def close_a_follower(cluster: SteadyCluster) -> None:
    next(peer for peer in cluster.peers.values() if peer is not cluster.leader()).close()


# --- outages ------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(NGINX is None, reason="nginx is not installed")
def test_survives_502_from_a_proxy(monitor: Monitor, tmp_path: Path) -> None:
    with reverse_proxy(monitor.www.url, tmp_path / "nginx") as url, open_page(url, tmp_path / "browser") as page:
        page.wait_for("3 of 3 members")
        page.run("window.isFirstLoad = true")
        monitor.stop()
        log = tmp_path / "nginx/access.log"
        wait_for(lambda: log.read_text().count("502 /raft/cluster") >= 2, "a retry after a 502")
        page.wait_for("Offline", "This monitor is unavailable")
        monitor.start()
        page.wait_for("3 of 3 members")
        assert page.run("window.isFirstLoad")
        assert "Offline" not in page.text()


def test_replaces_a_silent_connection(monitor: Monitor, tmp_path: Path) -> None:
    with Links() as links:
        link = links.open(monitor.www.port)
        requests: list[bytes] = []
        link.recorder = requests.append
        with open_page(f"http://127.0.0.1:{link.port}", tmp_path / "browser") as page:
            page.wait_for("3 of 3 members")
            # The stream stays stuck in this delay, whereas later connections work.
            link.chunk_delay_s = 1e9
            monitor.wait_for_events()
            link.chunk_delay_s = 0
            page.advance_clock(9)
            page.wait_for("Offline", "This peer is not responding")
            page.advance_clock(12)
            page.wait_for("3 of 3 members")
            assert b"".join(requests).count(b"GET /cluster") >= 2


def test_offline_page_tells_its_age_and_links_to_the_other_dashboards(tmp_path: Path) -> None:
    hosts = {"1": "127.0.0.1", "2": "127.0.0.1", "3": "0.0.0.0"}
    ports = dict(zip(hosts, free_ports(3), strict=True))
    with SteadyCluster() as cluster:
        for each in cluster_settings(tmp_path, 3):
            # A peer that listens on all interfaces announces this address. The test binds only the loopback interface.
            www = WebMonitorSettings().with_url(f"http://{hosts[each.id]}:{ports[each.id]}")
            cluster.add(replace(each, webmonitor=replace(www, bind=replace(www.bind, host="127.0.0.1"))))
        with open_page(f"http://127.0.0.1:{ports['1']}", tmp_path / "browser") as page:
            page.wait_for("3 of 3 members")
            wait_for(lambda: page.run("dashboardLinks().length") == 2, "the lookups")
            cluster.peers["1"].close()
            page.wait_for("Offline", "The figures below are from", "seconds ago")
            page.advance_clock(300)
            page.wait_for("The figures below are from 5 minutes ago.")
            urls = page.run("[...document.links].map((link) => link.href)")
            assert urls == [f"http://127.0.0.1:{ports[each]}/" for each in "23"]
            page.assert_legible("offline")


def test_failed_lookup_of_a_dashboard_is_soon_repeated(
    monitor: Monitor, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked_ids: list[str] = []

    def fail_once(source: PeerHealth, peer_id: str, url: str) -> str:
        asked_ids.append(peer_id)
        if asked_ids.count(peer_id) == 1:
            raise RequestTimeoutError("no response")
        return monitor.www.url

    monkeypatch.setattr(app, "_web_url", fail_once)
    with open_page(monitor.www.url, tmp_path / "browser") as page:
        page.wait_for("3 of 3 members")
        # The clock stands still from here on, so that the regular lookup never becomes due.
        wait_for(lambda: page.run("dashboards.size") == 2, "the first lookups")
        page.run("{ const time = Date.now() + 3000; Date.now = () => time; }")
        monitor.wait_for_events()
        wait_for(lambda: not page.run("isLookingUp") and len(asked_ids) == 4, "the second lookups")
        monitor.stop()
        page.wait_for("Offline", "use another peer's dashboard")
        assert len(page.texts("#links a")) == 2


# --- figures ------------------------------------------------------------------------------------------------------


class Counter(Replicated):
    def __init__(self) -> None:
        self.value = 0

    @command
    def add(self) -> None:
        self.value += 1

    @query
    def get(self) -> int:
        return self.value


@pytest.mark.parametrize(("kind", "other"), [("writes", "reads"), ("reads", "writes")])
def test_writes_and_reads_have_separate_rates(tmp_path: Path, kind: str, other: str) -> None:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    peers = {"a": free_url()}
    with (
        Peer("a", peers, Counter(), data_dir=tmp_path / "a", secret="", www=url, timeout=WAIT_TIMEOUT_S),
        Client(peers, secret="", timeout=WAIT_TIMEOUT_S) as client,
        open_page(url, tmp_path / "browser") as page,
    ):
        page.wait_for("writes/s", "reads/s")

        def shows_only_this_kind() -> bool:
            if kind == "writes":
                client.apply(Counter.add)
            else:
                client.query(Counter.get)
            rates = {unit: value for value, unit in map(str.split, page.texts("#rates > span"))}
            return rates[f"{kind}/s"] not in ("0", "\N{EN DASH}") and rates[f"{other}/s"] == "0"

        wait_for(shows_only_this_kind, f"the rate of {kind}")
        page.assert_legible(kind)


def test_downtime_excludes_the_time_offline(cluster: SteadyCluster, monitor: Monitor, page: Page) -> None:
    monitor.stop()
    page.wait_for("Offline")
    page.advance_clock(3600)
    close_a_follower(cluster)
    monitor.start()
    page.wait_for("Down for")
    (badge,) = page.texts("article.bad .badge")
    assert re.fullmatch(r"Down for at least \d+ s", badge)


def test_time_of_an_election_does_not_move(monitor: Monitor, page: Page) -> None:
    page.wait_for("became leader")
    times = page.texts("#leaders time")

    def restarted(status: Any) -> dict[str, Any]:
        """A restarted peer reports the time at which it has learned of the leader again."""
        return {"leaders": [[leader, term, seconds + 600, "late"] for leader, term, seconds, _ in status["leaders"]]}

    monitor.stop()
    monitor.edit = restarted
    monitor.start()
    wait_for(lambda: "late" in page.texts("#leaders .faint"), "the later reports")
    assert page.texts("#leaders time") == times


def test_chart_marks_an_election_at_its_own_time(cluster: SteadyCluster, monitor: Monitor, page: Page) -> None:
    monitor.stop()
    page.wait_for("Offline")
    page.advance_clock(200)
    cluster.client().transfer_leadership()
    cluster.wait_applied()
    monitor.edit = lambda status: {"leaderSeconds": status["leaderSeconds"] + 150}
    monitor.start()
    page.wait_for("3 of 3 members", "new leader")
    position = """document.querySelector("line.election").x1.baseVal.value / byId("throughput").clientWidth"""
    assert page.run(position) < 0.5


# --- layout -------------------------------------------------------------------------------------------------------


def test_selection_survives_updates(cluster: SteadyCluster, page: Page) -> None:
    def select(selector: str) -> str:
        page.run(f"getSelection().selectAllChildren(document.querySelector({selector!r}))")
        return str(page.run("getSelection().toString()"))

    client = cluster.client()

    def write_and_wait() -> None:
        index = client.request_update(b"data")
        wait_for(lambda: page.texts("article:last-child dd")[0] == str(index), "the update")

    # The first figure of a card is the applied index, which changes with each write.
    for selector in ("article .url", "article h2", "article dd", "#title", "#leaders b"):
        selected = select(selector)
        write_and_wait()
        assert page.run("getSelection().toString()") == selected != ""

    close_a_follower(cluster)
    page.wait_for("Down for", "cannot tolerate another failure")
    selected = select("#findings li:last-child")
    badges = page.texts(".badge")
    wait_for(lambda: page.texts(".badge") != badges, "the downtime to grow")
    assert page.run("getSelection().toString()") == selected != ""


def test_labels_of_close_elections_do_not_overlap(cluster: SteadyCluster, page: Page) -> None:
    def elect_another() -> None:
        marks = page.texts("line.election")
        cluster.client().transfer_leadership()
        wait_for(lambda: len(page.texts("line.election")) > len(marks), "the mark of the election")

    for _ in range(3):
        elect_another()
    page.wait_for("new leader")
    page.assert_legible("elections")


def test_long_ids_are_shown_in_full(tmp_path: Path) -> None:
    ids = [f"orders-production-eu-central-1-statefulset-raft-{number}" for number in range(2)] + ["z"]
    peers = tuple(PeerAddress(peer_id, free_url()) for peer_id in ids)
    with SteadyCluster(Settings(id=each, peers=peers, data=DataSettings(tmp_path / each)) for each in ids) as cluster:
        cluster.wait_applied()
        monitor = Monitor(cluster.leader())
        with serving(monitor.www, lambda: monitor), open_page(monitor.www.url, tmp_path / "browser") as page:
            page.wait_for("3 of 3 members")
            close_a_follower(cluster)
            page.wait_for("Down for")
            assert page.texts("article h2") == ids
            page.assert_legible("long-ids")
            tops = page.run("""[...document.querySelectorAll("dl")].map((each) => each.getBoundingClientRect().top)""")
            assert tops == tops[:1] * 3
