"""The dashboard in a real browser, while peers crash, restart, join and leave.

ZMQRAFT_SCREENSHOTS names a directory for screenshots of each state.
"""

from __future__ import annotations

import contextlib
import os
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from support.browser import CHROMIUM, Page, open_page
from support.command import WAIT_TIMEOUT_S, free_ports, free_url, write_config
from support.local_cluster import admitted, wait_for
from support.process import Process, running_peer
from zmqraft import Peer, Replicated, Table, command
from zmqraft.client import ZmqRaftClient
from zmqraft.server.config.loading import load_settings

pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="chromium is not installed")

#: The leader must not change while the browser starts.
_TIMEOUTS = {"electionTimeoutMin": 3000, "electionTimeoutMax": 4000}
_ROW_POSITIONS = """[...document.querySelectorAll("article")].map(
    (card) => [...card.querySelectorAll("dd")].map((value) => value.getBoundingClientRect().top))"""
_HAS_CHARTS = """parseFloat(byId("rate").innerText) > 0
    && ["throughput", "latency"].every((id) => byId(id).querySelector("polyline"))"""
#: Application data.
_PRIVATE = "ada@example.com"


def take_screenshots(page: Page, name: str) -> None:
    """Take screenshots at three widths, in light and dark mode, if ZMQRAFT_SCREENSHOTS is set."""
    if (directory := os.environ.get("ZMQRAFT_SCREENSHOTS")) is not None:
        for width, dark in ((360, False), (800, True), (1400, False)):
            page.resize(width, dark=dark)
            page.screenshot(Path(directory, f"{name}-{width}.png"))


def test_tracks_failover_and_membership(tmp_path: Path) -> None:
    urls = {peer_id: f"tcp://127.0.0.1:{port}" for peer_id, port in zip("abcd", free_ports(4), strict=True)}
    www = {peer_id: f"http://127.0.0.1:{port}" for peer_id, port in zip("abc", free_ports(3), strict=True)}
    config = write_config(
        tmp_path, [{"id": each, "url": urls[each], "www": www[each]} for each in "abc"], secret="page", **_TIMEOUTS
    )
    with contextlib.ExitStack() as stack:

        def start(peer_id: str, *options: str) -> Process:
            return stack.enter_context(running_peer(config, *options, "--log-level=error", peer_id))

        peers = {peer_id: start(peer_id) for peer_id in "abc"}
        client = stack.enter_context(ZmqRaftClient(list(urls.values()), secret="page", timeout=WAIT_TIMEOUT_S))
        client.request_update(None, b"data")
        leader = client.request_config().leader_id
        assert leader is not None
        follower = min({"a", "b", "c"} - {leader})

        page = stack.enter_context(open_page(www[follower], tmp_path / "browser"))
        page.wait_for(f"{leader} is the leader", "3 of 3 peers are up", urls[follower], "entries/s")
        take_screenshots(page, "complete")

        peers[leader].close()
        page.wait_for("Down for", "2 of 3 peers are up")
        # The election timeout may expire before the followers notice the closed connection.
        reasons = (f"{leader} closed its connection", f"no heartbeat from {leader} for ")
        wait_for(lambda: any(reason in page.text() for reason in reasons), "the reason for the leader change")
        page.wait_for(f"{leader} is not running", "cannot tolerate another failure")
        assert f"{leader} is the leader" not in page.text()
        # The rows of all cards line up, and nothing overflows, even with a peer down.
        page.resize(1280)
        wait_for(lambda: (cards := page.evaluate(_ROW_POSITIONS)) == cards[:1] * 3 != [], "the wide layout")
        page.resize(360)
        wait_for(lambda: page.evaluate("document.documentElement.scrollWidth") == 360, "the narrow layout")
        take_screenshots(page, "leader-killed")

        start(leader)
        start("d", "-b", urls["d"])
        client.request_config_update(None, urls.items())
        page.wait_for("4 of 4 peers are up", urls["d"])
        take_screenshots(page, "member-added")

        client.request_config_update(None, [(each, urls[each]) for each in "abc"])
        page.wait_for("3 of 3 peers are up")
        wait_for(lambda: urls["d"] not in page.text(), "d to disappear")
        take_screenshots(page, "member-removed")


def test_removed_peer_shows_no_alarm(tmp_path: Path) -> None:
    """In an encrypted cluster, the members stop responding to a removed peer."""
    *ports, bind, www = free_ports(4)
    peers = [[peer_id, f"tcp://127.0.0.1:{port}"] for peer_id, port in zip("ab", ports, strict=True)]
    url, config = f"http://127.0.0.1:{www}", write_config(tmp_path, peers)
    with (
        running_peer(config, "-w", url, "-b", f"tcp://127.0.0.1:{bind}", "c"),
        open_page(url, tmp_path / "browser") as page,
    ):
        page.wait_for("c is not a member", "If it was removed, stop it.")


def test_shows_missing_leader(tmp_path: Path) -> None:
    ports, (www,) = free_ports(3), free_ports(1)
    peers = [[peer_id, f"tcp://127.0.0.1:{port}"] for peer_id, port in zip("abc", ports, strict=True)]
    url = f"http://127.0.0.1:{www}"
    config = write_config(tmp_path, peers)
    admitted(load_settings(config, id="a"))
    with running_peer(config, "-w", url, "a"), open_page(url, tmp_path / "browser") as page:
        page.wait_for("No leader", "1 of 3 peers are up", "Unavailable", "cannot accept writes")
        take_screenshots(page, "no-leader")


class Office(Replicated):
    def __init__(self) -> None:
        self.users: Table[str, str] = Table()

    @command
    def add(self, user: str) -> str:
        self.users[user] = user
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
        peer._node.replica.fail(_PRIVATE)
        page.wait_for("The replica of a has failed", "Unavailable")

        texts = {path: served_text(f"{url}/{path}") for path in ("monitor", "metrics", "livez", "readyz")}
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
