"""Leader discovery: chooses the next peer to probe. See docs/protocol.md, "Clients".

To *probe* a peer is to ask it who the leader is. The *seeds* are the peers that the application has given to the
client. The *members* are the peers that the cluster has reported. A *spare* may never have been added, so it is not
probed. It becomes a seed once a peer lists it as a member.

A search consists of passes, with a delay between them. A pass probes each peer at most once, so that two peers that
report each other as the leader cannot redirect the client forever.

If a peer responds at an address that no member has, the client probably connects *indirectly*, through a tunnel or a
proxy. The members' own addresses may then be unreachable, or lead to another cluster, so the seeds are probed first.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import parse_url, split_key

#: Maximum number of peers accepted from a reply, or kept from earlier ones. It bounds the cost of malicious replies.
PEERS_MAX = 1000
#: Maximum number of peers described in an error message.
_PROBLEMS_MAX = 5
#: Maximum multiplier of the probe timeout.
_BACKOFF_MAX = 4


class LeaderSearch:
    """The known peers in probe order, and the progress of the current search for the leader.

    The known peers are the seeds, which are permanent, and the members that peers have reported. Any peer but the
    leader may be outdated, so only the leader's report removes members, unless there are more than `PEERS_MAX`. Seeds
    and spares are given as pairs of id (or None) and URL.
    """

    def __init__(self, seeds: Sequence[tuple[str | None, str]], spares: Iterable[tuple[str, str]] = ()) -> None:
        self._seeds = list(seeds)
        self._spares = dict(spares)
        #: Whether the seed URLs include public keys. Only members whose URLs agree with the seeds in this are used.
        self.has_keys = any(_has_key(url) for _, url in seeds)
        #: The multiplier of the probe timeout.
        self.backoff = 1
        #: Whether a probe of this pass has timed out.
        self._has_timed_out = False
        self._url_by_id: dict[str, str] = {}
        #: The URLs of all known peers. A probed peer moves to the end.
        self._order: list[str] = []
        #: The peers that this pass has probed.
        self._probed: set[str] = set()
        #: The peers that this pass probes only if another peer reports them as the leader.
        self._skipped: set[str] = set()
        #: The peers that the next pass will skip.
        self._unresponsive: set[str] = set()
        #: Whether each peer responded to its latest probe in this search.
        self._responded: dict[str, bool] = {}
        #: The peers whose latest probe in this search has reached another cluster.
        self._foreign: set[str] = set()
        #: The connection diagnosis for each peer that did not respond.
        self._problems: dict[str, str] = {}
        #: The members that `learn` has last parsed, as pairs of id and URL. None makes `learn` parse them again.
        self._reported: list[tuple[str, str]] | None = None
        #: Whether the last peer that responded did so at an address that no member has.
        self.is_indirect = False
        #: The leader according to the last response in this search.
        self._leader_id: str | None = None
        self.learn(peers=())  # There are no members yet, so this fills the tables with the seeds.

    @property
    def urls(self) -> tuple[str, ...]:
        """The URLs of all known peers, in probe order."""
        return tuple(self._order)

    @property
    def spare_urls(self) -> tuple[str, ...]:
        """The URLs of the spares that no peer has listed as members."""
        return tuple(self._spares.values())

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
        new_urls = _unique(url for _, url in seeds if url not in self._order)
        self._order = new_urls + self._order

    def promote_spares(self, members: Iterable[tuple[str, str]]) -> bool:
        """Turn the spares among ``members`` into seeds. Return whether there were any."""
        added = [(peer_id, self._spares.pop(peer_id)) for peer_id, _ in members if peer_id in self._spares]
        if added:
            self.add_seeds(added)
        return bool(added)

    def learn(self, peers: Iterable[tuple[str, str]]) -> None:
        """Add the members that a peer has reported, ignoring unusable URLs."""
        reported = list(peers)[:PEERS_MAX]
        # The reply to every probe lists the members again. Parsing their URLs is slow, so skip it if nothing changed.
        if reported == self._reported:
            return
        self.promote_spares(reported)
        self._reported = reported
        member_urls = {}
        for peer_id, text in reported:
            with contextlib.suppress(ConfigurationError):
                url = parse_url(text)
                if _has_key(url) == self.has_keys:
                    member_urls[peer_id] = url
        named_seed_urls = {seed_id: url for seed_id, url in self._seeds if seed_id is not None}
        self._url_by_id = named_seed_urls | member_urls
        # New peers are probed first. Peers that were already known keep their order.
        known_before = set(self._order)
        seed_urls = [url for _, url in self._seeds]
        added = [url for url in _unique([*seed_urls, *member_urls.values()]) if url not in known_before]
        self._order = added + self._order
        if len(self._order) > PEERS_MAX:
            self.forget_former_members()

    def forget_former_members(self) -> None:
        """Keep only the seeds, and the members of the last call of `learn`."""
        current = {url for _, url in self._seeds}.union(self._url_by_id.values())
        self._order = [url for url in self._order if url in current]

    def begin(self, suspect: str | None) -> None:
        """Start a search. ``suspect`` is the former leader, which has timed out or stepped down.

        The first two passes skip the suspect, unless another peer still reports it as the leader.
        """
        self._probed = set()
        self._leader_id = None
        self._responded = {}
        self._foreign = set()
        self._problems = {}
        self._unresponsive = set() if suspect is None else {suspect}
        self._skipped = self._skippable(self._unresponsive)

    def next(self, leader_id: str | None = None) -> str | None:
        """Return the URL to probe next, or None at the end of the pass.

        ``leader_id`` is the leader according to the peer that was probed last, if it has named one.
        """
        hinted_url = self._url_by_id.get(leader_id) if leader_id is not None else None
        if self.is_indirect and not self.is_seed(hinted_url):
            # Try the seed that has the leader's id, if there is one, and then the other seeds.
            leader_seeds = [url for seed_id, url in self._seeds if leader_id is not None and seed_id == leader_id]
            unskipped_seeds = [url for _, url in self._seeds if url not in self._skipped]
            for url in leader_seeds + unskipped_seeds:
                if url not in self._probed:
                    return self._take(url)
        if hinted_url is not None and hinted_url not in self._probed:
            return self._take(hinted_url)
        for url in self._order:
            if url not in self._probed and url not in self._skipped:
                return self._take(url)
        # If no peer has responded, the network may just be slow, so the next pass waits longer. If any peer has
        # responded, the timeout is long enough, and the silent peers are probably down.
        if self._has_timed_out and not self._has_responses:
            self.backoff = min(2 * self.backoff, _BACKOFF_MAX)
        self._has_timed_out = False
        return None

    def on_response(self, url: str, leader_id: str | None, *, is_prompt: bool) -> None:
        """Record a peer's response. Call `learn` with its members first.

        ``is_prompt`` is whether the response arrived within the plain probe timeout, which ends the backoff.
        """
        self._responded[url] = True
        self._leader_id = leader_id
        member_addresses = {_address(member_url) for _, member_url in self._reported or ()}
        self.is_indirect = bool(member_addresses) and _address(url) not in member_addresses
        if is_prompt:
            self.backoff = 1

    def on_failure(self, url: str, problem: str | None, *, is_timeout: bool) -> None:
        """Record that a peer did not respond.

        The next pass skips this peer, unless another peer reports it as the leader. That keeps the client from waiting
        for a dead peer during an election. The pass after that probes the peer again.
        """
        self._unresponsive.add(url)
        self._has_timed_out |= is_timeout
        self._responded[url] = False
        self._foreign.discard(url)
        if problem is not None:
            self._problems[url] = problem

    def on_other_cluster(self, url: str) -> None:
        """Record that another cluster has responded at a URL. The peer is treated as if it were down."""
        self.on_failure(url, problem=None, is_timeout=False)
        self._foreign.add(url)

    @property
    def has_only_other_clusters(self) -> bool:
        """Whether this search has probed every peer, and all that responded belong to other clusters."""
        if not self._foreign or self._has_responses:
            return False
        return all(url in self._responded for url in self._order)

    def next_pass(self) -> None:
        """Start the next pass, which skips the peers that timed out in the current pass."""
        self._skipped = self._skippable(self._unresponsive)
        self._probed = set()
        self._unresponsive = set()

    @property
    def _has_responses(self) -> bool:
        """Whether any peer of the client's cluster responded to its latest probe in this search."""
        return any(self._responded.values())

    def has_responded(self, peer_id: str) -> bool:
        """Return whether a peer has responded to its last probe."""
        return self._responded.get(self._url_by_id.get(peer_id, ""), False)

    def explain(self) -> str | None:
        """Describe why the search has not succeeded: no leader, or the connection problems, if known."""
        if not self._has_responses:
            problems = [*self._problems.values()][:_PROBLEMS_MAX]
            # A diagnosis is a `Problem`, a string that also has the kind of failure. Joining would lose the kind.
            if len(problems) == 1:
                return problems[0]
            return "; ".join(problems) or None
        leader_url = self._url_by_id.get(self._leader_id or "")
        silent_urls = [url for url, responded in self._responded.items() if not responded]
        if leader_url is not None and leader_url in silent_urls:
            advice = "; if you connect through a tunnel, forward the port of every member" if self.is_indirect else ""
            return f"the leader, {self._leader_id}, cannot be reached at {_address(leader_url)}{advice}"
        ids = {url: peer_id for peer_id, url in self._url_by_id.items()}
        missing = [ids.get(url, _address(url)) for url in silent_urls]
        if missing:
            return f"the cluster has no leader; no response from {', '.join(sorted(missing))}"
        return "the cluster has no leader"

    def _skippable(self, urls: set[str]) -> set[str]:
        """Return the peers to skip: ``urls``, unless that would leave no peer to probe."""
        if all(url in urls for url in self._order):
            return set()
        return set(urls)

    def _take(self, url: str) -> str:
        """Mark a peer as probed, move it to the end of the probe order, and return its URL."""
        self._probed.add(url)
        self._order.remove(url)
        self._order.append(url)
        return url


def _address(url: str) -> str:
    """Return a URL without its public key."""
    address, _ = split_key(url)
    return address


def _has_key(url: str) -> bool:
    """Return whether a URL includes a public key, or the placeholder ``key=none``."""
    _, key = split_key(url)
    return bool(key)


def _unique(urls: Iterable[str]) -> list[str]:
    """Return the URLs in their order, without duplicates."""
    return list(dict.fromkeys(urls))
