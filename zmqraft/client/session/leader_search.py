"""Decides which peer to ask next whether it leads. See docs/protocol.md, "Clients".

A search consists of passes, and the client waits between them. Within a pass, no peer is asked twice. Otherwise, two
peers that name each other as the leader could keep a client running in circles.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import parse_url, split_key

#: A configuration with more peers than this must be malicious. The rest of it is ignored.
PEERS_MAX = 1000
#: An error message describes at most this many peers.
_PROBLEMS_MAX = 5


class LeaderSearch:
    """The peers that a client knows, in the order in which it asks them.

    They come from the client's arguments, which are never forgotten, and from the configurations in the peers' answers.
    """

    def __init__(self, seeds: Sequence[tuple[str | None, str]]) -> None:
        self._seeds = list(seeds)
        #: Programs with keys were given urls with keys. They use no others, and programs without keys use only others.
        self.has_keys = any(split_key(url)[1] for _, url in seeds)
        self._url_by_id: dict[str, str] = {}
        self._order: list[str] = []
        self._asked: set[str] = set()
        self._passed_over: set[str] = set()
        self._silent: set[str] = set()
        #: Whether each peer has answered when this search last asked it.
        self._answers: dict[str, bool] = {}
        #: What was observed on the connections to those that have not.
        self._problems: dict[str, str] = {}
        self.learn(())

    @property
    def urls(self) -> tuple[str, ...]:
        """The urls of all known peers, starting with the one to ask next."""
        return tuple(self._order)

    def url_of(self, peer_id: str) -> str | None:
        """Return the url of a peer, or None if it is not known."""
        return self._url_by_id.get(peer_id)

    def add_seeds(self, seeds: Sequence[tuple[str | None, str]]) -> None:
        """Add peers that are never forgotten. They are asked first."""
        self._seeds += seeds
        self._url_by_id.update((seed_id, url) for seed_id, url in seeds if seed_id is not None)
        self._order[:0] = dict.fromkeys(url for _, url in seeds if url not in self._order)

    def learn(self, peers: Iterable[tuple[str, str]]) -> None:
        """Replace the known configuration with the one that a peer has sent. Urls that cannot be used are ignored."""
        current = {}
        for peer_id, text in list(peers)[:PEERS_MAX]:
            with contextlib.suppress(ConfigurationError):
                url = parse_url(text)
                if bool(split_key(url)[1]) == self.has_keys:
                    current[peer_id] = url
        self._url_by_id = {seed_id: url for seed_id, url in self._seeds if seed_id is not None} | current
        wanted = dict.fromkeys([*(url for _, url in self._seeds), *current.values()])
        known_before = set(self._order)
        kept = [url for url in self._order if url in wanted]
        self._order = [url for url in wanted if url not in known_before] + kept

    def begin(self, suspect: str | None) -> None:
        """Start a search. ``suspect`` is the peer that no longer answers or leads.

        The first two passes ask it only if another peer still names it as the leader.
        """
        self._asked = set()
        self._answers = {}
        self._problems = {}
        self._silent = set() if suspect is None else {suspect}
        self._passed_over = self._unless_all(self._silent)

    def next(self, leader_id: str | None = None) -> str | None:
        """Return the url to ask next, or None at the end of the pass. ``leader_id`` is what the last peer answered."""
        named = self._url_by_id.get(leader_id) if leader_id is not None else None
        if named is not None and named not in self._asked:
            return self._ask(named)
        for url in self._order:
            if url not in self._asked and url not in self._passed_over:
                return self._ask(url)
        return None

    def answered(self, url: str) -> None:
        """Note that a peer has answered."""
        self._answers[url] = True

    def silent(self, url: str, problem: str | None = None) -> None:
        """Note that a peer did not answer.

        The next pass asks it only if another peer names it as the leader, so that the client does not wait for a dead
        peer while the others elect a new leader. The pass after that asks it again.
        """
        self._silent.add(url)
        self._answers[url] = False
        if problem is not None:
            self._problems[url] = problem

    def next_pass(self) -> None:
        """Start the next pass. It skips peers that were silent in the last one."""
        self._passed_over = self._unless_all(self._silent)
        self._asked = set()
        self._silent = set()

    @property
    def has_responses(self) -> bool:
        """Whether any peer responded to its latest request in this search."""
        return any(self._answers.values())

    def explain(self) -> str | None:
        """Say that there is no leader and which peers are missing, or why no peer responds, if that is known."""
        if not self.has_responses:
            return "; ".join([*self._problems.values()][:_PROBLEMS_MAX]) or None
        ids = {url: peer_id for peer_id, url in self._url_by_id.items()}
        missing = [ids.get(url, split_key(url)[0]) for url, answered in self._answers.items() if not answered]
        return "there is no leader" + (f"; no answer from {', '.join(sorted(missing))}" if missing else "")

    def _unless_all(self, urls: set[str]) -> set[str]:
        return set(urls) if any(url not in urls for url in self._order) else set()

    def _ask(self, url: str) -> str:
        self._asked.add(url)
        self._order.remove(url)
        self._order.append(url)
        return url
