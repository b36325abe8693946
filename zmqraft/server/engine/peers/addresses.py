"""Decides whose address and key count: where a peer connects, and which keys get the peer role.

A peer learns URLs from its configuration file, from its log, and from other peers, and each of these can be outdated.
A file misses every change since it was written. A partly copied log has keys that were replaced later, even the key of
the leader that is being copied. A former key or a spare must not be trusted either, because a learner stores whatever
its source sends.

These rules concern only links and keys. Quorums always come from the log. The table in docs/decisions.md, "Addresses
and keys", gives the order of the sources.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from zmqraft.config.settings import PeerAddress, Settings, stored_facts
from zmqraft.core.configuration import ClusterConfiguration, ConfigurationHistory
from zmqraft.core.raft import Raft, Role
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import NO_KEY, parse_url, split_key, with_key
from zmqraft.server.engine.peers.identities import Identities


@dataclass(frozen=True, slots=True)
class MemberReport:
    """What another peer has told a learner about the members."""

    configuration: ClusterConfiguration
    #: The log index of the configuration. None from zmq-raft.
    configuration_index: int | None
    commit_index: int
    term: int
    is_leader: bool
    #: The sender's permanent cluster id, or "".
    cluster_id: str

    @property
    def ordinal(self) -> int | None:
        """The index by which to compare the configuration, or None if it is missing or might still be undone."""
        index = self.configuration_index
        return index if self.is_leader or (index or 0) <= self.commit_index else None

    @property
    def rank(self) -> tuple[int, int]:
        """A sort key, by which the newest report comes last."""
        return self.term, self.ordinal or 0


def trusted_entries(settings: Settings, removed: Collection[str]) -> list[PeerAddress]:
    """Return the entries of the configuration file from which a peer with data may copy, even if they are no members.

    A log or a snapshot names the members, so a spare or a removed peer could give itself the peer role. Without keys,
    everyone has that role anyway.
    """
    if settings.keys is None:
        return [*settings.known_peers]
    return [peer for peer in settings.peers if peer.id not in removed]


def has_moved(old_url: str, new_url: str) -> bool:
    """Return whether two URLs have the same public key but different addresses."""
    old_address, old_key = split_key(old_url)
    new_address, new_key = split_key(new_url)
    return old_address != new_address and old_key == new_key and new_key != ""


def moved_urls(settings: Settings, stored: Mapping[str, str]) -> dict[str, str]:
    """Map the stored URL of each member that the file has at another address, with the same key, to its new URL."""
    urls = {stored[peer.id]: peer.url for peer in settings.known_peers if peer.id in stored}
    return {old: new for old, new in urls.items() if has_moved(old, new)}


def keys_of(settings: Settings, members: Iterable[tuple[str, str]]) -> frozenset[str]:
    """Return the public keys of ``members``, given as ``(id, url)`` pairs from the cluster configuration."""
    configured_urls = {peer.id: peer.url for peer in settings.known_peers}
    keys = set()
    for peer_id, url in members:
        _, key = split_key(url)
        if not key and peer_id in configured_urls:
            # The stored URL has no key, so use the key that the settings give for this peer.
            _, key = split_key(configured_urls[peer_id])
        if key and key != NO_KEY:
            keys.add(key)
    return frozenset(keys)


def resolve_urls(settings: Settings, members: Mapping[str, str]) -> dict[str, str]:
    """Translate ``members``, the URLs by id in the cluster configuration, to the URLs to connect to."""
    # Omit a member whose URL is invalid, instead of raising an error. The configuration comes from the leader's
    # log, and a follower that refused it would halt replication.
    urls = {}
    for peer_id, url in members.items():
        with contextlib.suppress(ConfigurationError):
            link_url = _resolve_url(settings, peer_id, url)
            parse_url(link_url)  # Raises ConfigurationError if the URL is invalid.
            urls[peer_id] = link_url
    return urls


def _resolve_url(settings: Settings, peer_id: str, url: str) -> str:
    """Return the URL to connect to, for a member whose URL in the cluster configuration is ``url``."""
    if settings.keys is None or _key_of(url):
        return stored_facts(settings).moved_urls.get(url, url)
    if any(peer.plain is not None for peer in settings.peers):
        # This cluster stores plaintext URLs on purpose; see `Settings.peer_urls`.
        return with_key(url, NO_KEY)
    # The configuration was stored before the cluster had keys, so take the member's key from the settings.
    known_keys = keys_of(settings, [(peer_id, url)])
    if known_keys:
        (key,) = known_keys
        return with_key(url, key)
    # The member's key is unknown. With this peer's own key in its place, the handshake fails with a warning that
    # explains the problem.
    return with_key(url, settings.keys.public)


def local_urls(settings: Settings) -> dict[str, str]:
    """Return the URLs that clients on this host use instead of the advertised ones, by peer id.

    If this peer has an explicit bind address, local clients connect to that address, because a host behind NAT may
    be unable to reach its own public address. Otherwise, the result is empty.
    """
    if settings.router_bind is None:
        return {}
    host, _, port = settings.router_bind.removeprefix("tcp://").rpartition(":")
    # A wildcard is not an address to connect to, so use loopback instead.
    if host in ("*", "0.0.0.0"):
        host = "127.0.0.1"
    elif host == "[::]":
        host = "[::1]"
    return {settings.id: with_key(f"tcp://{host}:{port}", settings.keys.public if settings.keys else "")}


def _key_of(url: str) -> str:
    _, key = split_key(url)
    return key


def _pairs(configuration: ClusterConfiguration) -> list[tuple[str, str]]:
    """Return the (id, URL) of each member. A member whose URL is changing appears twice."""
    return [*(configuration.old or ()), *configuration.peers]


def _replaced_keys(configurations: ConfigurationHistory) -> set[str]:
    """Return the keys that a later configuration in the log has replaced."""
    keys = set()
    last_keys = {}
    for index, configuration in configurations:
        if index == 0:
            continue  # This may be only the peer's own file.
        for peer_id, url in _pairs(configuration):
            keys.add(_key_of(url))
            last_keys[peer_id] = _key_of(url)
    return keys - {"", *last_keys.values()}


class AddressBook:
    """The URLs that one peer uses and trusts, by peer id.

    Args:
        raft: The peer's Raft core.
        settings: The peer's settings.
        identities: The source of the peer's cluster id.
        has_caught_up: False if this peer has started without data, and has not had the whole log since.
        outdated_keys: The value of that attribute before the restart.
    """

    def __init__(
        self,
        raft: Raft,
        settings: Settings,
        identities: Identities,
        *,
        has_caught_up: bool,
        outdated_keys: Iterable[str],
    ) -> None:
        self._raft = raft
        self._settings = settings
        self._identities = identities
        self._is_spare = settings.is_spare
        self._listed = dict(settings.peer_urls)
        self.has_caught_up = has_caught_up
        #: The keys in the file that the last leader has contradicted, sorted. A snapshot would not show that they were
        #: replaced, so a new peer stores them.
        self.outdated_keys = sorted(outdated_keys)
        # Later entries come from a leader, whose report then outranks the file anyway.
        self._replaced_keys = _replaced_keys(raft.configurations)
        # The report of the latest leader that this learner has reached, and that leader's own URL.
        self._leader: MemberReport | None = None
        self._leader_url: dict[str, str] = {}
        # The reports of other peers that are newer than that leader's, by sender. They lead to the next leader. Each
        # change replaces the dict, because other threads read it.
        self._hints: dict[str, MemberReport] = {}
        # A leader that has contacted this peer while no other peer was responding.
        self._caller_url: dict[str, str] = {}
        # The inputs from which the following URLs were last computed.
        self._inputs: tuple[object, ...] = ()
        #: The peers to which the host keeps a link. `resolve_urls` translates these URLs after a move.
        self.link_urls: dict[str, str] = {}
        #: The part of `link_urls` that this peer polls; see `Poller`.
        self.polled_urls: dict[str, str] = {}
        #: The part of `link_urls` that may take part in Raft.
        self.member_urls: dict[str, str] = {}

    # --- inputs -----------------------------------------------------------------------------------------------------

    def observe(self, peer_id: str, report: MemberReport) -> None:
        """Record the members that a peer has reported over its link. Only a learner uses such reports."""
        own_cluster_id = self._identities.cluster_id
        is_foreign = own_cluster_id != "" and report.cluster_id not in ("", own_cluster_id)
        if self._raft.role is not Role.LEARNER or peer_id not in self.link_urls or is_foreign:
            return
        leader = self._leader
        if leader is not None and leader.cluster_id != report.cluster_id:
            leader = None  # The terms and indexes of two clusters are unrelated.
        if report.is_leader and (leader is None or report.term >= leader.term):
            self._follow(peer_id, report)
        elif not report.is_leader and (leader is None or report.rank > leader.rank):
            self._hints = self._hints | {peer_id: report}

    def _follow(self, leader_id: str, report: MemberReport) -> None:
        # A leader that has moved reports its old address until ``zmqraft member update``.
        url = self.link_urls[leader_id]
        url = stored_facts(self._settings).moved_urls.get(url, url)
        is_current = (leader_id, _key_of(url)) in {(id, _key_of(each)) for id, each in report.configuration.peers}
        self._leader_url = {leader_id: url} if is_current else {}
        self._leader = report
        self._hints = {}
        keys = {_key_of(each) for _, each in _pairs(report.configuration)}
        file_keys = {_key_of(peer.url) for peer in self._settings.known_peers if peer.id in report.configuration}
        # A cluster that is enabling encryption has no keys in its configuration yet.
        self.outdated_keys = [] if "" in keys else sorted(file_keys - keys)

    def poll_caller(self, leader_id: str, url: str) -> None:
        """Also poll a leader that has contacted this peer, unless a better source has a URL for it."""
        self._caller_url = {leader_id: url}

    # --- whom this peer trusts --------------------------------------------------------------------------------------

    @property
    def is_new(self) -> bool:
        """Whether this peer has started without data, and has never had the whole log since."""
        return not (self._raft.is_admitted or self.has_caught_up)

    @property
    def is_replica(self) -> bool:
        """Whether this peer is a spare that is not known to be a member. Thread-safe."""
        if not self._is_spare:
            return False
        own_id = self._raft.id
        if (report := self._followed_report()) is not None:
            return own_id not in report.configuration
        leader = self._leader
        if leader is not None and leader.ordinal is None and own_id in leader.configuration:
            return False
        # A partly copied log may end at a time when this peer was a member.
        return self.is_new or own_id not in self._raft.configuration

    def _followed_report(self) -> MemberReport | None:
        """Return the report that this peer follows instead of its log, if any."""
        raft = self._raft
        if raft.role is not Role.LEARNER:
            return None
        leader = self._leader
        if leader is not None and leader.ordinal is not None and not self._is_log_newer(leader.ordinal, leader.term):
            followed: MemberReport | None = leader
            index = leader.ordinal
        elif self.is_new and leader is None:
            return None  # The file may be newer than any follower.
        else:
            followed = None
            index = raft.configurations.current_index
        for hint in self._hints.values():
            if hint.ordinal is not None and hint.ordinal > index:
                followed = hint
                index = hint.ordinal
        return followed

    def _is_log_newer(self, index: int, term: int) -> bool:
        """Return whether this peer's log has outrun a leader's report of the configuration at ``index``."""
        raft = self._raft
        if raft.log.last_term > term:
            return True
        return any(index < own_index <= raft.commit_index for own_index, _ in raft.configurations)

    def members(self) -> list[tuple[str, str]]:
        """Return the (id, URL) pairs whose keys have the peer role. A member whose URL is changing appears twice."""
        raft = self._raft
        if (report := self._followed_report()) is not None:
            return _pairs(report.configuration)
        if not self._prefers_file:
            return _pairs(raft.configuration)
        listed = self._file_urls(peer for peer in self._settings.peers if peer.id not in raft.removed)
        return [*(raft.configuration.urls | listed).items()]

    def presumed_members(self, *, has_leader: bool) -> dict[str, str]:
        """Return the URLs of the non-members whose keys are authorized like those of members.

        This peer may have missed a membership change that added a peer from its ``peers`` setting. While there is no
        leader, nobody can tell this peer about the change, and the new member may need its vote. So all such peers are
        presumed to be members. Once there is a leader, only the leader is, so that it can replicate the change.
        """
        raft = self._raft
        if not raft.is_admitted:
            return {}  # This peer takes no part in elections.
        listed = self.listed_non_members()
        if not has_leader:
            return listed
        return {peer_id: url for peer_id, url in listed.items() if peer_id == raft.leader_id}

    def listed_non_members(self) -> dict[str, str]:
        """Return the URLs of the peers in the ``peers`` setting that are not members and were never removed."""
        raft = self._raft
        known = {raft.id, *raft.configuration.urls, *raft.removed}
        return {peer_id: url for peer_id, url in self._listed.items() if peer_id not in known}

    @property
    def _prefers_file(self) -> bool:
        """Whether the file outranks the log, because that is incomplete and no zmqraft leader has reported yet."""
        return self.is_new and (self._leader is None or self._leader.ordinal is None)

    def _usable(self, pairs: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Return the URLs by id, without those about which this peer's log knows better."""
        known_ids = () if self.is_new else self._raft.configuration.urls
        return {id: url for id, url in pairs if id not in known_ids and _key_of(url) not in self._replaced_keys}

    # --- links ------------------------------------------------------------------------------------------------------

    def update(self, polled_urls: dict[str, str], *, seeks_admission: bool, has_leader: bool) -> bool:
        """Recompute the links if any input has changed, and return whether that was so.

        Args:
            polled_urls: The peers that this peer polls as the leader, or after a restore.
            seeks_admission: Whether this peer polls all other peers; see `Admission`.
            has_leader: Whether a leader serves this peer.
        """
        raft = self._raft
        is_learner = raft.role is Role.LEARNER
        inputs: tuple[object, ...] = (raft.configuration, [*raft.progress.values()], polled_urls)
        if is_learner:
            reports = (self._followed_report(), self._leader, self._leader_url, self._hints, self._caller_url)
            inputs += (*reports, len(raft.removed), self.is_new, seeks_admission, has_leader)
        if inputs == self._inputs:
            return False
        self._inputs = inputs
        if is_learner:
            members, urls = self._learner_urls(seeks_admission=seeks_admission, has_leader=has_leader)
        else:
            self._leader = None
            self._hints = {}
            members = urls = raft.peer_urls
        if seeks_admission:
            polled_urls = urls
        self.link_urls = {id: url for id, url in (urls | polled_urls).items() if id != raft.id}
        self.polled_urls = {id: url for id, url in self.link_urls.items() if id in polled_urls}
        self.member_urls = {id: url for id, url in self.link_urls.items() if id in members}
        self._end_moves()
        return True

    def _learner_urls(self, *, seeks_admission: bool, has_leader: bool) -> tuple[dict[str, str], dict[str, str]]:
        """Return the URLs of a learner's members, and those of all peers that it may copy from."""
        followed = self._followed_report()
        members = (self._raft.configuration if followed is None else followed.configuration).urls
        if followed is not None and followed is self._leader:
            members = members | self._leader_url
        reported = self._reported_urls()
        configured = self._configured_urls()
        if followed is None and self._prefers_file:
            members = members | reported
            members |= {peer_id: url for peer_id, url in configured.items() if peer_id in members}
        else:
            members = reported | members
        if seeks_admission and self.is_new:
            return members, self._caller_url | configured | members
        if has_leader:
            return members, members
        return members, (self._caller_url if seeks_admission else {}) | configured | members

    def _reported_urls(self) -> dict[str, str]:
        """Return the URLs from the reports that cannot be compared with the log. Newer reports take precedence."""
        reports = [*self._hints.values()]
        if self._leader is not None and self._leader.ordinal is None:
            reports.append(self._leader)
        urls: dict[str, str] = {}
        for report in sorted(reports, key=lambda report: report.rank):
            if report.term:  # A peer in term 0 has no data.
                urls |= report.configuration.urls
        if self._settings.keys is not None and not self.is_new:
            urls = {peer_id: url for peer_id, url in urls.items() if peer_id not in self._raft.removed}
        return self._usable(urls.items())

    def _configured_urls(self) -> dict[str, str]:
        """Return the URLs in the file that a learner may use. Any spare may be a member by now."""
        settings = self._settings
        entries = settings.known_peers if self.is_new else trusted_entries(settings, self._raft.removed)
        return self._file_urls(entries)

    def _file_urls(self, entries: Iterable[PeerAddress]) -> dict[str, str]:
        current = [peer for peer in entries if _key_of(peer.url) not in self.outdated_keys]
        return self._usable((peer.id, self._listed.get(peer.id, peer.url)) for peer in current)

    def _end_moves(self) -> None:
        """Stop translating an old URL once the configuration has the new one, because the member may move back."""
        configuration = self._raft.configuration
        if configuration.is_joint:
            return
        moved = stored_facts(self._settings).moved_urls
        for old_url, new_url in [*moved.items()]:
            if new_url in configuration.urls.values():
                del moved[old_url]
