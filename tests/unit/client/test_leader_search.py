"""The explanation of a search for the leader. test_session.py covers the search itself."""

from __future__ import annotations

from zmqraft.client.session.leader_search import LeaderSearch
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
