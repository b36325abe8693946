"""Finds the leader of a client's cluster, and reports outages. It knows no requests, and sends nothing.

A *probe* is a RequestConfig on the main connection, which checks whether that peer is the leader. A *poll* is the same
message to another peer, which looks for a new leader while the current leader is silent. A *seed* is a peer that the
application has given to the client.

A session is IDLE until it has a request. It then probes one peer at a time (PROBING), in the order that `LeaderSearch`
chooses. If no peer is the leader, it waits for the grace delay and starts over (PAUSED). Once it has found the leader,
it sends all requests there (READY), until the leader times out or rejects them. A single-peer session is READY from its
first request on, and reconnects to the same peer instead of searching.

After a pass without a leader, a session with requests also polls the *spares*, which may have been added later. Polls
run beside the search, so a spare that does not exist delays nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from zmqraft._logging import get_logger
from zmqraft.client.session.failure_detector import FailureDetector
from zmqraft.client.session.leader_search import LeaderSearch
from zmqraft.client.session.link import Link, Phase
from zmqraft.client.session.requests import ClusterInfo

logger = get_logger("zmqraft.client")

#: Maximum number of other clusters to log a warning about.
_REPORTED_MAX = 16
#: Maximum number of members that such a warning lists.
_LISTED_MEMBERS_MAX = 5
#: Seconds without a leader after which a client logs a warning. An ordinary failover takes far less.
_OUTAGE_S = 10.0


class _Outage:
    """The time for which a client has needed a leader in vain. It is logged once, and so is its end."""

    def __init__(self, now: float) -> None:
        self._waited_s = 0.0
        self._counted_at = now
        self._is_reported = False

    def count(self, now: float, step_max_s: float, problem: str) -> None:
        """Add the time since the last call. Beyond ``step_max_s``, this process was paused or needed no leader."""
        self._waited_s += min(now - self._counted_at, step_max_s)
        self._counted_at = now
        if self._waited_s >= _OUTAGE_S and not self._is_reported:
            self._is_reported = True
            logger.warning("the cluster has been unavailable for %.0f s; retrying: %s", self._waited_s, problem)

    def end(self) -> None:
        """Log the recovery, at the level of the outage, so that whoever has seen that also sees its end."""
        if self._is_reported:
            logger.warning("the cluster is available again")


class Connector:
    """Chooses the next `Link` of a session. Sans-I/O, and not thread-safe; times are in seconds.

    When a method returns a link, the session must switch to it. None means that the session keeps its current link.
    Only `on_probe_reply` changes that link, which it makes READY once the leader is found. Other classes may read the
    public attributes, but only the connector assigns them.

    Args:
        peers: The seeds and the spares.
        detector: The session's failure detector, which the connector resets and starts for each link.
        needs_leader: Returns whether the session has anything to send to a leader.
        follows_leader: As for `ClientSession`.
        grace_delay_s: As for `ClientSession`.
        members_interval_s: As for `ClientSession`.
    """

    def __init__(
        self,
        peers: LeaderSearch,
        detector: FailureDetector,
        needs_leader: Callable[[], bool],
        *,
        follows_leader: bool,
        grace_delay_s: float,
        members_interval_s: float,
    ) -> None:
        self.peers = peers
        self._detector = detector
        self._needs_leader = needs_leader
        self._follows_leader = follows_leader
        self._grace_delay_s = grace_delay_s
        #: The interval at which an idle session searches, so that it learns of new members. Infinity disables that.
        self._members_interval_s = members_interval_s
        #: Whether those searches have begun.
        self._follows_members = False
        self._link_count = 0
        #: URLs to poll for the members while the search finds no leader.
        self.polled_spares: tuple[str, ...] = ()
        #: Whether there is a poll that the driver has not taken yet.
        self._is_poll_due = False

        #: Cluster id of the first leader that responded. Peers of another cluster are ignored.
        self.cluster_id: str | None = None
        #: Cluster id of the last seed that responded.
        self._seed_cluster_id: str | None = None
        #: The members of each foreign cluster about which a warning has been logged.
        self._reported_clusters: set[tuple[tuple[str, str], ...]] = set()

        #: Returns why the current connection gets no response, or None if that is unknown.
        self.diagnose: Callable[[], str | None] = lambda: None
        #: Why the peer does not respond, if known. Included in timeout errors.
        self.problem: str | None = None
        #: Why the search for a leader has failed so far, or None once it succeeds. Any thread may read this.
        self.search_problem: str | None = None
        #: Whether a search that finds no leader sets `search_problem` and counts as an outage.
        self._reports_failures = True
        #: The current outage, if any.
        self.outage: _Outage | None = None

    # --- events of the session ----------------------------------------------------------------------------------------

    def diagnose_with(self, diagnose: Callable[[], str | None]) -> None:
        """Replace `diagnose`. Only a driver knows the state of the connection."""
        self.diagnose = diagnose

    def on_response(self) -> None:
        """Record that the current peer responds, so that any earlier problem is over."""
        self.problem = None

    def on_refusal(self, reason: str) -> None:
        """Record why the current peer has refused a probe."""
        self.problem = reason

    def on_silence(self) -> None:
        """Record that the current peer has timed out. A single-peer session has no search that would explain why."""
        if not self._follows_leader:
            self.problem = self.diagnose()

    def on_routing(self, *, is_local_leader: bool) -> None:
        """Record the view of this process's own member, which reports new members from now on."""
        self._members_interval_s = math.inf
        # A search that began before this member was elected cannot succeed, since a member never connects to itself.
        self._reports_failures = not is_local_leader

    def on_local_leader(self) -> None:
        """Record that this process's own member serves the requests, so that no search is needed."""
        self.search_problem = None
        self.end_outage()

    def request_poll(self) -> None:
        """Make a poll due."""
        self._is_poll_due = True

    def take_poll(self) -> bool:
        """Return whether a poll is due, and count it as sent."""
        is_due = self._is_poll_due
        self._is_poll_due = False
        return is_due

    # --- choosing the next link ---------------------------------------------------------------------------------------

    def search(self, now: float, *, suspect: str | None = None, leader_id: str | None = None) -> Link:
        """Start a search for the leader. A single-peer session reconnects to its peer instead.

        Args:
            now: The current time.
            suspect: The URL of the former leader, which the search skips at first.
            leader_id: The peer that is reported to be the leader, which the search probes first.
        """
        self._follows_members = True
        self.peers.begin(suspect)
        if self._follows_leader:
            return self._probe_next(now, leader_id)
        return self._connect(self.peers.urls[0], now)

    def reconnect(self, link: Link, now: float) -> Link:
        """Connect to the same peer again. It may have restarted, so a search begins there."""
        if self._follows_leader:
            self.peers.begin(suspect=None)
        return self._connect(link.url, now)

    def follow(self, link: Link, leader_id: str | None, now: float) -> Link | None:
        """Switch to the leader that another peer reports, if that is not the current peer."""
        if link.phase is Phase.IDLE or leader_id is None:
            return None
        # Through a tunnel or a proxy, the link's URL is not the leader's advertised URL, so only ids can be compared.
        if link.phase is Phase.READY and self.peers.is_indirect and leader_id == link.leader_id:
            return None
        if self.peers.url_of(leader_id) in (None, link.url):
            return None
        return self.search(now, suspect=link.url, leader_id=leader_id)

    def set_seeds(self, link: Link, seeds: Sequence[tuple[str | None, str]], now: float) -> Link | None:
        """Replace all known peers, and leave the current peer if it is not among the new seeds."""
        had_keys = self.peers.has_keys
        self.peers = LeaderSearch(seeds)
        if not seeds:
            self.peers.has_keys = had_keys  # Otherwise, the search would ignore all members with keys.
        self._seed_cluster_id = None
        if link.phase is Phase.IDLE or link.url in self.peers.urls:
            return None
        return self.search(now)

    def follow_members(self, link: Link, now: float) -> Link | None:
        """Begin the searches for new members, even if there is never a request."""
        self._follows_members = True
        return self.idle(now) if link.phase is Phase.IDLE else None

    def idle(self, now: float) -> Link:
        """Disconnect until a leader is needed, or the next search for new members is due."""
        link = self._disconnect()
        if self._needs_members:
            link.deadline = now + self._members_interval_s
        return link

    def close(self) -> Link:
        """Disconnect for good."""
        self._members_interval_s = math.inf
        return self._disconnect()

    def end_phase(self, link: Link, now: float, *, is_timeout: bool) -> Link:
        """Move on from a link that is not READY, because its deadline has passed or its connection has failed."""
        if link.phase is Phase.IDLE:
            return self.search(now) if self._needs_members else self.idle(now)
        is_refreshing = self._needs_members and link.phase is Phase.PROBING
        if not self._needs_leader() and not is_refreshing:
            return self.idle(now)
        if link.phase is Phase.PAUSED:
            self.peers.next_pass()
            return self._probe_next(now)
        assert link.url is not None
        self.peers.on_failure(link.url, self.diagnose(), is_timeout=is_timeout)
        if self._needs_leader():
            self._report_failure(now)
        return self._probe_next(now)

    def on_probe_reply(self, link: Link, info: ClusterInfo, sent_at: float, now: float) -> Link | None:
        """Leave a peer that is not the leader. If the search has found the leader, ``link`` becomes READY."""
        if info.is_leader:
            self.cluster_id = self.cluster_id or info.cluster_id
            link.leader_id = info.leader_id
        if link.phase is not Phase.PROBING:
            if info.is_leader or not self._follows_leader:
                return None
            return self.search(now, suspect=link.url, leader_id=info.leader_id)
        assert link.url is not None
        is_prompt = now < sent_at + self._detector.base_timeout_s
        self.peers.on_response(link.url, info.leader_id, is_prompt=is_prompt)
        if self.peers.is_seed(link.url):
            self._seed_cluster_id = info.cluster_id
        if not info.is_leader:
            return self._probe_next(now, info.leader_id)
        self._make_ready(link, now)
        return None

    def on_other_cluster(self, link: Link, now: float) -> Link:
        """Skip the peer that is being probed, because it belongs to another cluster."""
        assert link.url is not None
        self.peers.on_other_cluster(link.url)
        return self._probe_next(now)

    def on_spare_reply(self, info: ClusterInfo, now: float) -> Link | None:
        """Search among the spares that are members. Anything may run at an unused address, so that is no problem."""
        own_id = self.cluster_id or self._seed_cluster_id
        is_own_cluster = own_id is None or info.cluster_id in (None, own_id)
        if is_own_cluster and self.peers.promote_spares(info.peers):
            return self.search(now, leader_id=info.leader_id)
        return None

    @property
    def _needs_members(self) -> bool:
        """Whether an idle session must search. Otherwise, every member that it knows might be replaced meanwhile."""
        return self._follows_members and self._members_interval_s < math.inf

    def _probe_next(self, now: float, leader_id: str | None = None) -> Link:
        """Probe the next peer, preferably the reported leader. Pause if this pass has probed all peers."""
        url = self.peers.next(leader_id)
        link = self._pause(now) if url is None else self._connect(url, now)
        if self.polled_spares:
            self._is_poll_due = True
        return link

    def _connect(self, url: str | None, now: float) -> Link:
        """Probe a peer. A single-peer session uses it at once, whether or not it is the leader."""
        link = self._new_link(Phase.PROBING, url)
        if self._follows_leader:
            link.deadline = now + self._detector.timeout_s * self.peers.backoff
        else:
            self._make_ready(link, now)
        return link

    def _make_ready(self, link: Link, now: float) -> None:
        link.phase = Phase.READY
        link.deadline = math.inf
        self.polled_spares = ()
        self.search_problem = None
        self._detector.start(link.url, now)

    def _pause(self, now: float) -> Link:
        link = self._new_link(Phase.PAUSED)
        link.deadline = now + self._grace_delay_s
        if self._needs_leader():
            self._report_failure(now)
            self.polled_spares = self.peers.spare_urls
        return link

    def _disconnect(self) -> Link:
        self.polled_spares = ()
        return self._new_link(Phase.IDLE)

    def _new_link(self, phase: Phase, url: str | None = None) -> Link:
        self._detector.reset()
        self._link_count += 1
        return Link(self._link_count, phase, url)

    # --- the cluster's identity ---------------------------------------------------------------------------------------

    def pin_cluster(self, cluster_id: str | None) -> None:
        """Accept only the peers of this cluster from now on. With None, the first leader that responds decides."""
        self.cluster_id = cluster_id

    @property
    def is_cluster_gone(self) -> bool:
        """Whether the session has known a cluster, but its search for the leader now finds only other clusters."""
        return self.cluster_id is not None and self.peers.has_only_other_clusters

    def is_misdirected(self, link: Link, info: ClusterInfo) -> bool:
        """Return whether a member's address has led to a different cluster than the seed that reported it.

        That can happen if the client is outside the members' network. This check is needed only until the first leader
        has responded. After that, `is_other_cluster` compares each peer with the leader's cluster id.
        """
        if self.cluster_id is not None or self.peers.is_seed(link.url):
            return False
        if self._seed_cluster_id is None or info.cluster_id is None:
            return False
        return info.cluster_id != self._seed_cluster_id

    def is_other_cluster(self, info: ClusterInfo) -> bool:
        """Return whether the peer belongs to a different cluster than this client. Logs one warning per cluster."""
        are_both_known = info.cluster_id is not None and self.cluster_id is not None
        if not are_both_known or info.cluster_id == self.cluster_id:
            return False
        self.problem = "a peer belongs to another cluster; if that has replaced the old one, restart this process"
        if info.peers not in self._reported_clusters and len(self._reported_clusters) < _REPORTED_MAX:
            self._reported_clusters.add(info.peers)
            logger.warning(
                "ignoring a peer of another cluster (members: %s): expected cluster %s, got %s; check the client's "
                "URLs, or restart the client if the cluster was recreated",
                ", ".join(url for _, url in info.peers[:_LISTED_MEMBERS_MAX]),
                self.cluster_id,
                info.cluster_id,
            )
        return True

    # --- outages ------------------------------------------------------------------------------------------------------

    def count_outage(self, now: float, problem: str) -> None:
        """Record that requests are still not served, because of ``problem``."""
        self.outage = self.outage or _Outage(now)
        step_max_s = self._grace_delay_s + 2 * self._detector.timeout_s * self.peers.backoff
        self.outage.count(now, step_max_s, problem)

    def end_outage(self) -> None:
        """Record that requests are served again."""
        if self.outage is not None:
            self.outage.end()
            self.outage = None

    def _report_failure(self, now: float) -> None:
        """Record that a probe or a whole pass has found no leader."""
        if self._reports_failures:
            self.search_problem = self.problem or self.peers.explain() or "no peer responds"
            self.count_outage(now, self.search_problem)
