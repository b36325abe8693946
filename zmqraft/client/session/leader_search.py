"""Leader discovery: chooses the next peer to probe. See docs/protocol.md, "Clients".

A search consists of passes, with a delay between them. A pass probes each peer at most once. Otherwise, two peers that
each report the other as leader would redirect the client forever.

If a peer responds at an address that no member has, the client is probably behind a tunnel or a proxy. The members'
addresses may then lead nowhere, or to someone else, so the seeds come first.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import parse_url, split_key

#: Maximum number of peers accepted from a reply. It bounds the cost of a malicious configuration.
PEERS_MAX = 1000
#: Maximum number of peers described in an error message.
_PROBLEMS_MAX = 5
#: Maximum factor of the probe timeout.
_BACKOFF_MAX = 4


class LeaderSearch:
    """The known peers, in probe order.

    The list contains the seeds, which are permanent, and the members of the last configuration received.
    """

    def __init__(self, seeds: Sequence[tuple[str | None, str]]) -> None:
        self._seeds = list(seeds)
        #: A client with keys uses only URLs with a public key, and a client without keys only those without.
        self.has_keys = any(split_key(url)[1] for _, url in seeds)
        #: The factor of the probe timeout.
        self.backoff = 1
        #: Whether a probe of this pass has timed out.
        self._has_timed_out = False
        self._url_by_id: dict[str, str] = {}
        self._order: list[str] = []
        self._probed: set[str] = set()
        self._skipped: set[str] = set()
        self._unresponsive: set[str] = set()
        #: Whether each peer responded to its latest probe in this search.
        self._responded: dict[str, bool] = {}
        #: The peers whose latest probe in this search has reached another cluster.
        self._foreign: set[str] = set()
        #: The connection diagnosis for each peer that did not respond.
        self._problems: dict[str, str] = {}
        #: The members that `learn` has last parsed.
        self._reported: list[tuple[str, str]] | None = None
        #: Whether the last peer that responded did so at an address that no member has.
        self.is_indirect = False
        #: The leader according to the last response in this search.
        self._leader_id: str | None = None
        #: The reported leader that waits until the seeds have been probed.
        self._deferred_url: str | None = None
        self.learn(())

    @property
    def urls(self) -> tuple[str, ...]:
        """The URLs of all known peers, in probe order."""
        return tuple(self._order)

    def url_of(self, peer_id: str) -> str | None:
        """Return the URL of a peer, or None if it is unknown."""
        return self._url_by_id.get(peer_id)

    def is_seed(self, url: str | None) -> bool:
        """Return whether the application has provided this URL."""
        return any(url == seed_url for _, seed_url in self._seeds)

    def add_seeds(self, seeds: Sequence[tuple[str | None, str]]) -> None:
        """Add permanent peers, which are probed first."""
        self._seeds += seeds
        self._reported = None
        self._url_by_id.update((seed_id, url) for seed_id, url in seeds if seed_id is not None)
        self._order[:0] = dict.fromkeys(url for _, url in seeds if url not in self._order)

    def learn(self, peers: Iterable[tuple[str, str]]) -> None:
        """Replace the known members with the members that a peer has reported, ignoring unusable URLs."""
        reported = list(peers)[:PEERS_MAX]
        # Every probe repeats the members, and parsing their URLs would cost more than several calls.
        if reported == self._reported:
            return
        self._reported = reported
        current = {}
        for peer_id, text in reported:
            with contextlib.suppress(ConfigurationError):
                url = parse_url(text)
                if bool(split_key(url)[1]) == self.has_keys:
                    current[peer_id] = url
        self._url_by_id = {seed_id: url for seed_id, url in self._seeds if seed_id is not None} | current
        usable = dict.fromkeys([*(url for _, url in self._seeds), *current.values()])
        known_before = set(self._order)
        kept = [url for url in self._order if url in usable]
        self._order = [url for url in usable if url not in known_before] + kept

    def begin(self, suspect: str | None) -> None:
        """Start a search. ``suspect`` is the former leader, which has timed out or stepped down.

        The first two passes probe it only if another peer still reports it as the leader.
        """
        self._probed = set()
        self._leader_id = None
        self._deferred_url = None
        self._responded = {}
        self._foreign = set()
        self._problems = {}
        self._unresponsive = set() if suspect is None else {suspect}
        self._skipped = self._skippable(self._unresponsive)

    def next(self, leader_id: str | None = None) -> str | None:
        """Return the URL to probe next, or None at the end of the pass. ``leader_id`` is the last peer's hint."""
        hinted_url = self._url_by_id.get(leader_id) if leader_id is not None else None
        if self.is_indirect and not self.is_seed(hinted_url):
            self._deferred_url = hinted_url or self._deferred_url
            named = [url for seed_id, url in self._seeds if leader_id is not None and seed_id == leader_id]
            for url in [*named, *(url for _, url in self._seeds if url not in self._skipped)]:
                if url not in self._probed:
                    return self._take(url)
        if hinted_url is not None and hinted_url not in self._probed:
            return self._take(hinted_url)
        for url in self._order:
            if url not in self._probed and url not in self._skipped:
                return self._take(url)
        # A seed with an outdated configuration may have replaced the members since.
        deferred = self._deferred_url
        self._deferred_url = None
        if deferred is not None and deferred not in self._probed and deferred not in self._order:
            self._probed.add(deferred)
            return deferred
        # If every peer times out, the link may just be slow. If one responds, the rest are probably down.
        if self._has_timed_out and not self._has_responses:
            self.backoff = min(2 * self.backoff, _BACKOFF_MAX)
        self._has_timed_out = False
        return None

    def on_response(self, url: str, leader_id: str | None, *, is_prompt: bool) -> None:
        """Record a peer's response, after `learn`. ``is_prompt`` is whether it has needed no backoff."""
        self._responded[url] = True
        self._leader_id = leader_id
        addresses = {split_key(member_url)[0] for _, member_url in self._reported or ()}
        self.is_indirect = bool(addresses) and split_key(url)[0] not in addresses
        if is_prompt:
            self.backoff = 1

    def on_failure(self, url: str, problem: str | None, *, is_timeout: bool) -> None:
        """Record that a peer did not respond.

        The next pass probes it only if another peer reports it as the leader, so that the client does not wait for a
        dead peer during an election. The pass after that includes it again.
        """
        self._unresponsive.add(url)
        self._has_timed_out |= is_timeout
        self._responded[url] = False
        self._foreign.discard(url)
        if problem is not None:
            self._problems[url] = problem

    def on_other_cluster(self, url: str) -> None:
        """Record that another cluster has responded at a URL. It counts as a peer that is down."""
        self.on_failure(url, None, is_timeout=False)
        self._foreign.add(url)

    @property
    def has_only_other_clusters(self) -> bool:
        """Whether this search has probed every peer, and all that responded belong to other clusters."""
        return bool(self._foreign) and not self._has_responses and all(url in self._responded for url in self._order)

    def next_pass(self) -> None:
        """Start the next pass, which skips the peers that timed out in the current pass."""
        self._skipped = self._skippable(self._unresponsive)
        self._probed = set()
        self._unresponsive = set()

    @property
    def _has_responses(self) -> bool:
        """Whether any peer responded to its latest probe in this search."""
        return any(self._responded.values())

    def explain(self) -> str | None:
        """Describe why the search has not succeeded: no leader, or the connection problems, if known."""
        if not self._has_responses:
            problems = [*self._problems.values()][:_PROBLEMS_MAX]
            # Joining would turn a `Problem` into a plain string, without its kind of failure.
            if len(problems) == 1:
                return problems[0]
            return "; ".join(problems) or None
        leader_url = self._url_by_id.get(self._leader_id or "", "")
        if self._responded.get(leader_url) is False:
            advice = "; if you connect through a tunnel, forward the port of every member" if self.is_indirect else ""
            return f"the leader, {self._leader_id}, cannot be reached at {split_key(leader_url)[0]}{advice}"
        ids = {url: peer_id for peer_id, url in self._url_by_id.items()}
        missing = [ids.get(url, split_key(url)[0]) for url, responded in self._responded.items() if not responded]
        if missing:
            return f"the cluster has no leader; no response from {', '.join(sorted(missing))}"
        return "the cluster has no leader"

    def _skippable(self, urls: set[str]) -> set[str]:
        """Return the peers to skip: ``urls``, unless that would leave no peer to probe."""
        if all(url in urls for url in self._order):
            return set()
        return set(urls)

    def _take(self, url: str) -> str:
        self._probed.add(url)
        self._order.remove(url)
        self._order.append(url)
        return url
