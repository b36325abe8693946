"""The explanation of a search for the leader. test_session.py covers the search itself."""

from __future__ import annotations

from zmqraft.client.session.leader_search import LeaderSearch
from zmqraft.protocol.outgoing import Problem


def test_only_problem_keeps_its_kind() -> None:
    """The CLI needs it to suggest a missing secret."""
    search = LeaderSearch([(None, url := "tcp://127.0.0.1:8047")])
    search.on_failure(url, problem := Problem("no response"), is_timeout=True)
    assert search.explain() is problem
