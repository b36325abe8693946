"""The dashboard in a real browser, while peers stop and leave.

ZMQRAFT_SCREENSHOTS names a directory for screenshots of each state.
"""

from __future__ import annotations

import contextlib
import os
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings, wait_for
from support.clusters.process_cluster import ProcessCluster
from support.command import WAIT_TIMEOUT_S, free_ports, free_url, run_command
from support.docs.browser import CHROMIUM, PHONE, Page, open_page
from support.storage.loop_file_system import mounted
from zmqraft import JobQueue, Peer, Replicated, Table, command
from zmqraft.api import StateMachineBase
from zmqraft.client import ZmqRaftClient
from zmqraft.config.loading import load_settings
from zmqraft.config.settings import Settings, WebMonitorSettings
from zmqraft.protocol import LogEntry
from zmqraft.server import build_peer
from zmqraft.server.monitor import app
from zmqraft.server.monitor.server import serving
from zmqraft.server.monitor.source import Monitored, source_of

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")

_ROW_POSITIONS = """[...document.querySelectorAll("article")].map(
    (card) => [...card.querySelectorAll("dd")].map((value) => value.getBoundingClientRect().top))"""
_HAS_CHARTS = """parseFloat(byId("rates").innerText) > 0
    && ["throughput", "latency"].every((id) => byId(id).querySelector("polyline"))"""
#: Application data.
_PRIVATE = "ada@example.com"


@pytest.fixture(autouse=True)
def _update_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "INTERVAL", 0.25)


@contextlib.contextmanager
def page_of(peer: Monitored, directory: Path) -> Iterator[Page]:
    """Serve the dashboard of a peer, and open it."""
    www = WebMonitorSettings(host="127.0.0.1", port=free_ports(1)[0])
    source = source_of(peer)
    with serving(www, lambda: source), open_page(www.url, directory / "browser") as page:
        yield page


def init(directory: Path, members: str) -> dict[str, Settings]:
    """Return the settings of an encrypted cluster with these members, and the spare "d", by ID."""
    ids = f"{members}d"
    *peers, spare = (f"{name}=127.0.0.1:{port}" for name, port in zip(ids, free_ports(len(ids)), strict=True))
    assert run_command("init", directory, *peers, "--spare", spare).returncode == 0
    return {name: load_settings(directory / "cluster.yaml", id=name) for name in ids}


def authorize_spare(directory: Path) -> None:
    assert run_command("keys", "authorize", directory / "keys/d").returncode == 0


def roles(page: Page) -> dict[str, str]:
    """Return the badge of each card, by ID."""
    texts = page.texts("article header > *")
    return dict(zip(texts[::2], texts[1::2], strict=True))


def assert_state_is_unknown(page: Page) -> None:
    page.wait_for("The members refuse this key, so the cluster's state is unknown.")
    text = page.text()
    assert page.texts("#health") == ["Unknown"]
    assert [roles(page)[peer_id] for peer_id in "ab"] == ["Unknown"] * 2
    assert [each for each in ("Down", "cannot accept writes", "Restart", "data recover") if each in text] == []


def test_first_peer_of_a_new_cluster_waits_for_the_others(tmp_path: Path) -> None:
    with SteadyCluster([init(tmp_path, "abc")["a"]]) as cluster, page_of(cluster.peers["a"], tmp_path) as page:
        wait_for(lambda: "is waiting for b and c" in page.text().partition("Throughput")[0], "the headline")
        page.wait_for("Start b and c")
        assert roles(page)["a"] == "Waiting to join"
        assert "not a member" not in page.text().lower()
        assert "stop it" not in page.text()
        page.assert_legible("first-peer")


def test_unauthorized_replica_cannot_tell_the_state(tmp_path: Path) -> None:
    settings = init(tmp_path, "abc")
    with SteadyCluster(settings[each] for each in "abc") as cluster:
        cluster.wait_applied()
        with page_of(cluster.add(settings["d"]), tmp_path) as page:
            assert_state_is_unknown(page)
            page.assert_legible("unauthorized")


def test_removed_member_cannot_tell_the_state(tmp_path: Path) -> None:
    settings = init(tmp_path, "abc")
    with SteadyCluster(settings[each] for each in "abc") as cluster:
        cluster.wait_applied()
        with page_of(cluster.peers["c"], tmp_path) as page:
            page.wait_for("3 of 3 members are up")
            remove = ("member", "remove", "-c", tmp_path / "cluster.yaml", "--timeout", str(WAIT_TIMEOUT_S), "c")
            assert run_command(*remove).returncode == 0
            assert_state_is_unknown(page)
            page.wait_for("This peer may have been removed")
            page.assert_legible("removed")


def test_stopped_replica_keeps_its_card(tmp_path: Path) -> None:
    settings = init(tmp_path, "a")
    authorize_spare(tmp_path)
    with SteadyCluster(settings.values()) as cluster, page_of(cluster.peers["a"], tmp_path) as page:
        wait_for(lambda: "Read replica" in page.text() and "Cut off" not in page.text(), "the replica to follow")
        cluster.peers["d"].close()
        page.wait_for("The spare d does not respond.", "1 of 1 members")
        assert roles(page) == {"a": "Leader", "d": "Not responding"}
        assert "No problems found" not in page.text()
        assert "Healthy" not in page.text()
        page.assert_legible("replica-stopped")


def test_lost_quorum_counts_only_members_and_has_its_remedy_on_top(tmp_path: Path) -> None:
    """The peers have real timeouts, because the leader must notice the loss of its quorum."""
    settings = init(tmp_path, "abc")
    authorize_spare(tmp_path)
    with contextlib.ExitStack() as stack:
        peers = {peer_id: stack.enter_context(build_peer(each)) for peer_id, each in settings.items()}
        page = stack.enter_context(page_of(peers["a"], tmp_path))
        page.wait_for("Leader: ", "3 of 3 members are up", "Read replica")
        peers["b"].close()
        peers["c"].close()
        page.wait_for("No quorum: 1 of 3 members are up.", "Unavailable")
        assert page.texts("#remedy")[0].startswith("Restart b and c with the existing data.")
        assert "needs free space" in page.texts("#remedy")[0]
        assert "until a leader is elected" not in page.text()
        page.resize(*PHONE)
        assert page.run("byId('remedy').getBoundingClientRect().bottom") < PHONE[1]
        page.assert_legible("no-quorum")


def test_tracks_failover_and_membership(tmp_path: Path) -> None:
    """The peers have real timeouts, because the leader must notice the loss of its quorum."""
    settings = {each.id: each for each in cluster_settings(tmp_path, 3)}
    urls = dict(settings["1"].peer_urls)
    with contextlib.ExitStack() as stack:
        peers = {peer_id: stack.enter_context(build_peer(each)) for peer_id, each in settings.items()}
        page = stack.enter_context(page_of(peers["1"], tmp_path))
        page.wait_for("Leader: ", "3 of 3 members are up", urls["2"], "entries/s", "became leader in term")
        page.assert_legible("complete")

        peers["3"].close()
        page.wait_for(
            "Down for", "2 of 3 members are up", "3 accepts no connections", "cannot tolerate another failure"
        )
        assert "Leader: 3" not in page.text()
        # The rows of all cards line up, and nothing overflows, even with a peer down.
        page.resize(1280)
        wait_for(lambda: (cards := page.evaluate(_ROW_POSITIONS)) == cards[:1] * 3 != [], "the wide layout")
        page.resize(360)
        wait_for(lambda: page.evaluate("document.documentElement.scrollWidth") == 360, "the narrow layout")
        page.assert_legible("peer-down")

        with ZmqRaftClient(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
            client.request_config_update(None, [(each, urls[each]) for each in "12"])
        page.wait_for("2 of 2 members are up")
        wait_for(lambda: urls["3"] not in page.text(), "the removed member to disappear")

        peers["2"].close()
        page.wait_for("No quorum: 1 of 2 members are up", "Unavailable", "cannot accept writes")
        page.assert_legible("no-leader")


def test_marks_a_replica_that_is_cut_off(tmp_path: Path) -> None:
    with SteadyCluster(init(tmp_path, "a").values()) as cluster, page_of(cluster.peers["a"], tmp_path) as page:
        page.wait_for("Leader: a", "Read replica", "Cut off from the leader")
        wait_for(lambda: page.evaluate("document.querySelector('article.bad h2')?.innerText") == "d", "a red card")
        page.assert_legible("replica-cut-off")
        authorize_spare(tmp_path)
        wait_for(lambda: "Read replica" in (text := page.text()) and "Cut off" not in text, "the replica to follow")


class Constant(StateMachineBase):
    def __init__(self, settings: Settings) -> None:
        self._result = b"odd" if settings.id == "3" else b"usual"

    def apply(self, entry: LogEntry) -> bytes:
        return self._result


def test_marks_diverged_members(tmp_path: Path) -> None:
    settings = cluster_settings(tmp_path, 3)
    with contextlib.ExitStack() as stack:
        peers = [stack.enter_context(build_peer(each, state_machine=Constant)) for each in settings]
        page = stack.enter_context(page_of(peers[0], tmp_path))
        page.wait_for("Leader: ")
        assert "Diverged" not in page.text()
        peers[0].apply(b"x", timeout=WAIT_TIMEOUT_S)
        page.wait_for("Diverged from 3")
        page.assert_legible("diverged")
        transfer = ("member", "transfer", "--url", settings[0].url, "--secret", SECRET.decode(), "3")
        wait_for(lambda: run_command(*transfer).returncode == 0, "3 to lead")
        page.wait_for("Diverged from 1 and 2")
        peers[1].close()
        page.wait_for("Diverged from 1 and 2", "Down for")
        assert (page.text().count("Diverged from 3"), page.text().count("The replicas have diverged")) == (2, 1)
        page.assert_legible("diverged-down")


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
        page.wait_for("writes/s", "Office.typo hit a bug", "A timer for Office.typo has failed")
        page.wait_for("Office.emails", "1 ready (the oldest for")
        page.assert_legible("jobs")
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


@pytest.mark.loop_file_system
def test_peer_that_waits_for_space_names_the_disk(tmp_path: Path) -> None:
    url = f"http://127.0.0.1:{free_ports(1)[0]}"
    with mounted(tmp_path / "data/1", size_mib=64) as disk, ProcessCluster(tmp_path, 1) as cluster:
        ballast = disk / "ballast"
        with ballast.open("wb", buffering=0) as file:
            for size in (1 << 20, 1 << 10):
                with contextlib.suppress(OSError):
                    while file.write(bytes(size)):
                        pass
                os.fsync(file.fileno())
        cluster.launch("1", "--www", url).wait_logged("a disk is full")
        with open_page(url, tmp_path / "browser") as page:
            page.wait_for("This peer's disk is full", "resumes by itself")
            assert page.texts("#health") == ["Disk full"]
            assert [each for each in ("starting", str(tmp_path)) if each in page.text()] == []
            page.assert_legible("disk-full")
            assert served_text(f"{url}/readyz") == "the peer's disk is full; it resumes once there is space\n"
            assert served_text(f"{url}/livez") == "ok\n"
            ballast.unlink()
            page.wait_for("1 of 1 members are up")
