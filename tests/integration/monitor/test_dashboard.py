"""The dashboard in a real browser, while peers stop and leave.

ZMQRAFT_SCREENSHOTS names a directory for screenshots of each state.
"""

from __future__ import annotations

import contextlib
import os
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from support.clusters.local_cluster import SECRET, cluster_settings, wait_for
from support.command import WAIT_TIMEOUT_S, free_ports, free_url, run_command
from support.docs.browser import CHROMIUM, Page, open_page
from zmqraft import JobQueue, Peer, Replicated, Table, command
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftClient
from zmqraft.config.loading import load_settings
from zmqraft.config.settings import DataSettings, Settings, WebMonitorSettings
from zmqraft.protocol import LogEntry
from zmqraft.server import build_peer
from zmqraft.server.monitor import app
from zmqraft.server.monitor.server import serving
from zmqraft.server.monitor.source import source_of

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")

_ROW_POSITIONS = """[...document.querySelectorAll("article")].map(
    (card) => [...card.querySelectorAll("dd")].map((value) => value.getBoundingClientRect().top))"""
_HAS_CHARTS = """parseFloat(byId("rate").innerText) > 0
    && ["throughput", "latency"].every((id) => byId(id).querySelector("polyline"))"""
#: Application data.
_PRIVATE = "ada@example.com"


@pytest.fixture(autouse=True)
def _update_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "INTERVAL", 0.25)


def take_screenshots(page: Page, name: str) -> None:
    """Take screenshots at three widths, in light and dark mode, if ZMQRAFT_SCREENSHOTS is set."""
    if (directory := os.environ.get("ZMQRAFT_SCREENSHOTS")) is not None:
        for width, dark in ((360, False), (800, True), (1400, False)):
            page.resize(width, dark=dark)
            page.screenshot(Path(directory, f"{name}-{width}.png"))


def test_tracks_failover_and_membership(tmp_path: Path) -> None:
    """The peers have real timeouts, because the leader must notice the loss of its quorum."""
    settings = {each.id: each for each in cluster_settings(tmp_path, 3)}
    urls, www = dict(settings["1"].peer_urls), WebMonitorSettings(host="127.0.0.1", port=free_ports(1)[0])
    with contextlib.ExitStack() as stack:
        peers = {peer_id: stack.enter_context(build_peer(each)) for peer_id, each in settings.items()}
        source = source_of(peers["1"])
        stack.enter_context(serving(www, lambda: source))
        page = stack.enter_context(open_page(www.url, tmp_path / "browser"))
        page.wait_for("is the leader", "3 of 3 peers are up", urls["2"], "entries/s", "became leader in term")
        take_screenshots(page, "complete")

        peers["3"].close()
        page.wait_for("Down for", "2 of 3 peers are up", "3 is not running", "cannot tolerate another failure")
        assert "3 is the leader" not in page.text()
        # The rows of all cards line up, and nothing overflows, even with a peer down.
        page.resize(1280)
        wait_for(lambda: (cards := page.evaluate(_ROW_POSITIONS)) == cards[:1] * 3 != [], "the wide layout")
        page.resize(360)
        wait_for(lambda: page.evaluate("document.documentElement.scrollWidth") == 360, "the narrow layout")
        take_screenshots(page, "peer-down")

        with ZmqRaftClient(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
            client.request_config_update(None, [(each, urls[each]) for each in "12"])
        page.wait_for("2 of 2 peers are up")
        wait_for(lambda: urls["3"] not in page.text(), "the removed member to disappear")

        peers["2"].close()
        page.wait_for("No leader", "1 of 2 peers are up", "Unavailable", "cannot accept writes")
        take_screenshots(page, "no-leader")

        # In an encrypted cluster, the members stop responding to a removed peer. That is no cause for alarm.
        peers["1"].close()
        outsider = Settings(
            id="4", peers=settings["1"].peers, router_bind=free_url(), data=DataSettings(tmp_path / "4")
        )
        source = source_of(stack.enter_context(build_peer(outsider)))
        page.wait_for("4 is not a member", "If it was removed, stop it.")


def test_marks_a_replica_that_is_cut_off(tmp_path: Path) -> None:
    a_port, d_port, www_port = free_ports(3)
    assert run_command("init", tmp_path, f"a=127.0.0.1:{a_port}", "--spare", f"d=127.0.0.1:{d_port}").returncode == 0
    www = WebMonitorSettings(host="127.0.0.1", port=www_port)
    with contextlib.ExitStack() as stack:
        a, _ = (stack.enter_context(build_peer(load_settings(tmp_path / "cluster.yaml", id=each))) for each in "ad")
        source = source_of(a)
        stack.enter_context(serving(www, lambda: source))
        page = stack.enter_context(open_page(www.url, tmp_path / "browser"))
        page.wait_for("a is the leader", "Read replica", "Cut off from the leader")
        wait_for(lambda: page.evaluate("document.querySelector('article.bad h2')?.innerText") == "d", "a red card")
        take_screenshots(page, "replica-cut-off")
        assert run_command("keys", "authorize", tmp_path / "keys/d").returncode == 0
        wait_for(lambda: "Read replica" in (text := page.text()) and "Cut off" not in text, "the replica to follow")


class Constant(StateMachineBase):
    def __init__(self, settings: Settings) -> None:
        self._result = b"odd" if settings.id == "3" else b"usual"

    def apply(self, entry: LogEntry) -> bytes:
        return self._result


def test_marks_diverged_members(tmp_path: Path) -> None:
    settings = cluster_settings(tmp_path, 3)
    www = WebMonitorSettings(host="127.0.0.1", port=free_ports(1)[0])
    with contextlib.ExitStack() as stack:
        peers = [stack.enter_context(build_peer(each, state_machine=Constant)) for each in settings]
        source = source_of(peers[0])
        stack.enter_context(serving(www, lambda: source))
        page = stack.enter_context(open_page(www.url, tmp_path / "browser"))
        page.wait_for("is the leader")
        assert "Diverged" not in page.text()
        peers[0].apply(b"x", timeout=WAIT_TIMEOUT_S)
        page.wait_for("Diverged from 3")
        take_screenshots(page, "diverged")
        transfer = ("member", "transfer", "--url", settings[0].url, "--secret", SECRET.decode(), "3")
        wait_for(lambda: run_command(*transfer).returncode == 0, "3 to lead")
        page.wait_for("Diverged from 1 and 2")
        peers[1].close()
        page.wait_for("Diverged from 1 and 2", "Down for")
        assert (page.text().count("Diverged from 3"), page.text().count("The replicas have diverged")) == (2, 1)
        take_screenshots(page, "diverged-down")


class Office(Replicated):
    def __init__(self) -> None:
        self.users: Table[str, str] = Table()
        self.emails = JobQueue()

    @command
    def add(self, user: str) -> str:
        self.users[user] = user
        self.emails.put(user)
        self.call_later(0, self.typo, user)
        return user

    @command
    def typo(self, user: str) -> None:
        getattr(self, user)


def served_text(url: str) -> str:
    """Return the response of an endpoint, or the first event of a stream."""
    try:
        response = urllib.request.urlopen(url, timeout=WAIT_TIMEOUT_S)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        if response.headers.get_content_type() == "text/event-stream":
            return str(next(line for line in response if line.startswith(b"data:")).decode())
        return str(response.read().decode())


@pytest.mark.quick
def test_embedded_peer_shows_charts_and_findings_but_no_application_data(tmp_path: Path) -> None:
    url, office = f"http://127.0.0.1:{free_ports(1)[0]}", Office()
    peer = Peer("a", {"a": free_url()}, office, data_dir=tmp_path / "data", secret="", www=url, timeout=WAIT_TIMEOUT_S)
    with peer, open_page(url, tmp_path / "browser") as page:
        peer.options(idempotency_key=_PRIVATE).apply(office.add, _PRIVATE)

        def has_charts() -> bool:
            with peer.lock(_PRIVATE, ttl=WAIT_TIMEOUT_S):
                return bool(page.evaluate(_HAS_CHARTS))

        wait_for(has_charts, "the charts")
        page.wait_for("calls/s", "Office.typo hit a bug", "A timer for Office.typo has failed")
        page.wait_for("Office.emails", "1 ready (the oldest for")
        take_screenshots(page, "jobs")
        peer._agent.local_copy.fail(_PRIVATE)
        page.wait_for("The replica of a has failed", "Unavailable")

        texts = {path: served_text(f"{url}/{path}") for path in ("monitor", "metrics", "livez", "readyz")}
        assert 'zmqraft_jobs{peer="a",queue="Office.emails",state="ready"} 1.0' in texts["metrics"]
        texts["page"] = page.evaluate("document.documentElement.outerHTML")

        def has_findings() -> bool:
            """An event lacks them if the peer was slow to respond in that round."""
            texts["cluster"] = served_text(f"{url}/cluster")
            return "Office.typo hit a bug" in texts["cluster"]

        wait_for(has_findings, "an event with findings")
        for hidden in (_PRIVATE, __file__, str(tmp_path)):
            assert [path for path, text in texts.items() if hidden in text] == []
        resources = page.evaluate("performance.getEntriesByType('resource').map((each) => each.name)")
        assert set(resources) <= {f"{url}/cluster"}

        peer.close()
        page.wait_for("Offline")
