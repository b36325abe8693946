"""Explanations, spares and idle sessions in the search for the leader. test_session.py covers the search itself."""

from __future__ import annotations

import pytest

from support.command import WAIT_TIMEOUT_S
from support.virtual.session_driver import PEERS, TIMEOUT_S, URLS, Driver
from zmqraft._logging import LOG_QUEUE
from zmqraft.client.session.leader_search import PEERS_MAX, LeaderSearch
from zmqraft.protocol import Protocols
from zmqraft.protocol.outgoing import Problem


def test_only_problem_keeps_its_kind() -> None:
    """The CLI needs it to suggest a missing secret."""
    search = LeaderSearch([(None, url := "tcp://127.0.0.1:8047")])
    search.on_failure(url, problem := Problem("no response"), is_timeout=True)
    assert search.explain() is problem


def test_explanation_follows_the_latest_probes() -> None:
    urls = {"a": "tcp://10.0.0.1:8047", "b": "tcp://10.0.0.2:8047"}
    search = LeaderSearch(list(urls.items()))
    search.on_failure(urls["b"], "b is down", is_timeout=False)
    for _ in range(2):
        search.on_response(urls["a"], leader_id=None, is_prompt=True)
        assert search.explain() == "the cluster has no leader; no response from b"
        search.on_failure(urls["a"], "a is silent", is_timeout=True)
        assert search.explain() == "b is down; a is silent"


def test_outdated_seed_does_not_hide_the_leader() -> None:
    """Both seeds were removed from the cluster, and only the first one knows that."""
    first, second, leader = ((name, f"tcp://10.0.0.{name}:8047") for name in "123")
    search, hint = LeaderSearch([first, second]), None
    for (_, url), members, leader_id in ((first, [leader], "3"), (second, [first, second], None)):
        assert search.next(hint) == url
        search.learn(members)
        search.on_response(url, hint := leader_id, is_prompt=True)
    assert [search.next(), search.next()] == [leader[1], None]


@pytest.mark.parametrize("is_polled", [False, True], ids=["probed", "polled"])
def test_only_the_leader_makes_the_client_forget_members(is_polled: bool) -> None:
    """Member 2 has moved, and then the leader goes away. Seed 3 still reports the old addresses."""
    moved_url = "tcp://10.0.1.2:8047"
    members = [["1", URLS["1"]], ["2", moved_url]]
    driver = Driver.following(peers=[("1", URLS["1"]), ("3", URLS["3"])])
    driver.update()
    driver.reply(driver.read_one(b"^"), Protocols.REQUEST_CONFIGURATION, True, "1", members, None)
    if is_polled:
        driver.hint(None)

    for _ in range(20):
        driver.advance(TIMEOUT_S)
        while driver.session.link.url == URLS["3"]:
            driver.cluster_info(driver.read()[-1], None)
        if URLS["3"] in driver.links and driver.session.link.url == moved_url:
            break
    else:
        pytest.fail("the client has forgotten the moved member")

    assert URLS["2"] in driver.session.peer_urls
    driver.reply(driver.read()[-1], Protocols.REQUEST_CONFIGURATION, True, "2", members, None)
    assert set(driver.session.peer_urls) == {URLS["1"], URLS["3"], moved_url}


def test_reports_without_a_leader_take_bounded_memory() -> None:
    search = LeaderSearch([(None, URLS["1"])])
    for port in range(1, 2 * PEERS_MAX):
        search.learn([("2", url := f"tcp://10.0.0.2:{port}")])
        assert {URLS["1"], url} <= set(search.urls)
        assert len(search.urls) <= PEERS_MAX


def test_added_spare_is_asked_last() -> None:
    driver = Driver.following(peers=[("1", URLS["1"])], spares={"2": URLS["2"]})
    driver.update()
    assert (driver.read_one(b"^").url, driver.polled) == (URLS["1"], [])
    driver.advance(TIMEOUT_S)
    assert driver.polled == [URLS["2"]]
    driver.hint("2")
    driver.find_leader("2")
    assert (driver.read_one(b"=").url, driver.session.poll_urls) == (URLS["2"], ())


@pytest.mark.parametrize(("spare_id", "cluster_id"), [("4", "ours"), ("2", "theirs")], ids=["unused", "foreign"])
def test_other_spare_changes_nothing(spare_id: str, cluster_id: str) -> None:
    def search(spares: dict[str, str]) -> object:
        driver = Driver.following(peers=[("1", URLS["1"])], spares=spares)
        driver.update()
        driver.reply(driver.read_one(b"^"), Protocols.REQUEST_CONFIGURATION, False, None, PEERS[:1], "ours")
        if spares:
            driver.hint("2", cluster_id=cluster_id)
        driver.advance(5)
        return driver.links, driver.session.explain()

    assert search({spare_id: "tcp://10.0.0.4:8047"}) == search({})


def answer_at(driver: Driver, peer_id: str, seconds: int, members: list[list[str]], cluster_id: str = "ours") -> None:
    """Let only one peer respond to probes, as the leader."""
    for _ in range(10 * seconds):
        driver.advance(0.1)
        for message in driver.read():
            if (message.type, message.url) == (b"^", URLS[peer_id]):
                driver.reply(message, Protocols.REQUEST_CONFIGURATION, True, peer_id, members, cluster_id)


@pytest.mark.parametrize("uptime", [0, 2])
def test_idle_session_follows_the_members_after_an_outage(uptime: int, caplog: pytest.LogCaptureFixture) -> None:
    driver = Driver.following(peers=[("1", URLS["1"])], members_interval_s=10)
    driver.update(timeout=1)
    answer_at(driver, "1", uptime, PEERS[:1])
    driver.advance(600)
    assert len(driver.read()) <= 60
    answer_at(driver, "1", 15, PEERS[:2])
    answer_at(driver, "2", 15, PEERS[1:2])
    driver.update()
    assert driver.read_one(b"=").url == URLS["2"]
    LOG_QUEUE.flush(WAIT_TIMEOUT_S)
    assert not [message for message in caplog.messages if "available" in message]


def test_unused_producer_follows_the_members_of_any_cluster() -> None:
    driver = Driver.following(peers=[("1", URLS["1"])], members_interval_s=10, spares={"3": URLS["3"]})
    driver.session.is_producer = True
    driver.session.follow_members(driver.now)
    answer_at(driver, "1", 15, PEERS[:2])
    assert URLS["2"] in driver.session.peer_urls
    driver.advance(30)
    assert driver.polled == [], "a spare could lead it to another cluster"
    update = driver.update()
    answer_at(driver, "1", 2, PEERS[:1], cluster_id="restored")
    assert (update.pending, driver.session.connector.cluster_id) == (True, "restored")
