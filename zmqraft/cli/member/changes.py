"""Parsing and validation of membership changes, without I/O.

This module catches obvious mistakes, and changes that the leader would reject, before anything is sent. Its messages
name the peer that is at fault.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import unquote

from zmqraft.client.io.quorum_check import quorum_error
from zmqraft.config.settings import PeerAddress
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import parse_url, split_key

#: (ID, URL) pairs.
Peers = tuple[tuple[str, str], ...]

#: The problem reported for a joining peer that is already a leader.
LEADS_OTHER_CLUSTER = "leads another cluster"


@dataclass(frozen=True)
class MemberChange:
    """The members before and after a change. Raises ConfigurationError if the leader would reject the change."""

    before: Peers
    after: Peers

    def __post_init__(self) -> None:
        if not self.after:
            raise ConfigurationError("a cluster needs at least one member")
        urls = dict(self.before)
        ids = {split_key(url)[0]: peer_id for peer_id, url in self.before}
        for peer_id, url in self.after:
            address, key = split_key(url)
            is_url_changed = peer_id in urls and urls[peer_id] != url
            # Only a member with a key can change its URL.
            if is_url_changed and not key:
                raise ConfigurationError(
                    f"the URL of {peer_id!r} is {urls[peer_id]} and cannot change; add {url} under a new ID"
                )
            if address in ids and ids[address] != peer_id:
                raise ConfigurationError(
                    f"{address} is the URL of member {ids[address]!r}; remove that member first, in a separate change"
                )
        if len(dict(self.after)) < len(self.after):
            raise ConfigurationError(f"two peers have the same ID: {describe_peers(self.after)}")
        if set(self.before) == set(self.after):
            raise ConfigurationError("nothing to change: these are already the members")

    @property
    def added(self) -> Peers:
        """The new members."""
        return tuple((peer_id, url) for peer_id, url in self.after if peer_id not in dict(self.before))

    @property
    def removed(self) -> Peers:
        """The former members."""
        return tuple((peer_id, url) for peer_id, url in self.before if peer_id not in dict(self.after))

    @property
    def moved(self) -> Peers:
        """The members whose address or key changes."""
        return tuple(peer for peer in self.after if peer not in self.before and peer not in self.added)

    def describe(self) -> str:
        """Return a summary such as "added d; removed a"."""
        parts = [("added", self.added), ("removed", self.removed), ("changed the address of", self.moved)]
        return "; ".join(f"{action} {describe_peers(peers)}" for action, peers in parts if peers)

    def availability_error(self, problems: Mapping[str, str]) -> str:
        """Return why the change is unsafe now, or "". ``problems`` maps each ID to why it is unavailable, or to ""."""
        for peer_id, url in self.added:
            if problems[peer_id] == LEADS_OTHER_CLUSTER:
                return (
                    f"{peer_id!r} at {url} {LEADS_OTHER_CLUSTER}; check the address. If you no longer need that "
                    "cluster, restart the peer with an empty data directory and the current members as its peers"
                )
        return quorum_error(dict(self.before), dict(self.after), problems)


def describe_peers(peers: Peers) -> str:
    """Return the comma-separated IDs."""
    return ", ".join(peer_id for peer_id, _ in peers)


def parse_peers(texts: Sequence[str]) -> Peers:
    """Parse comma-separated lists of peers, each written as ``tcp://host:port/id?key=...``.

    Special characters in an ID are percent-encoded, such as ``%2C`` for a comma. The ID defaults to the URL, as in
    configuration files. Raises ConfigurationError if a peer is invalid, or if an ID or URL occurs twice.
    """
    peers = []
    for url, peer_id in map(_parse_peer, _items(texts)):
        peer = PeerAddress(split_key(url)[0] if peer_id is None else peer_id, url)
        peers.append((peer.id, peer.url))
    _check_unique("ID", [peer_id for peer_id, _ in peers])
    _check_unique("URL", [url for _, url in peers])
    return tuple(peers)


def _check_unique(field: str, texts: Sequence[str]) -> None:
    """Raise ConfigurationError if two IDs or URLs are equal, apart from a ``?key=`` suffix."""
    values = [split_key(text)[0] for text in texts]
    for value in values:
        if values.count(value) > 1:
            raise ConfigurationError(f"duplicate {field} {value!r}")


def _items(texts: Sequence[str]) -> list[str]:
    """Split comma-separated lists into one list of items."""
    return [item.strip() for text in texts for item in text.split(",")]


def _parse_peer(text: str) -> tuple[str, str | None]:
    """Return the URL and, if present, the ID of ``tcp://host:port/id?key=...``."""
    address, mark, key = text.partition("?")
    scheme, separator, rest = address.rpartition("://")
    host, _, peer_id = rest.partition("/")
    try:
        url = parse_url(scheme + separator + host + mark + key)
        return url, unquote(peer_id, errors="strict") or None
    except ConfigurationError as error:
        raise ConfigurationError(f"invalid peer {text!r}, expected tcp://host:port/id ({error})") from None
    except UnicodeDecodeError:
        raise ConfigurationError(f"invalid peer {text!r}: the ID is not UTF-8") from None


def edit_members(
    members: Peers, add: Sequence[str] = (), remove: Sequence[str] = (), known: Sequence[PeerAddress] = ()
) -> Peers:
    """Add and remove peers.

    Args:
        members: The current members.
        add: The peers to add, each as the ID of a peer in ``known``, or in the format of `parse_peers`.
        remove: The IDs or URLs of the members to remove.
        known: The peers in the configuration file.

    Returns:
        The new members.
    """
    removed = {_find_member(members, text) for text in _items(remove)}
    urls = {peer.id: peer.url for peer in known}
    named = [(item, urls[item]) for item in _items(add) if item in urls]
    parsed = parse_peers([item for item in _items(add) if item not in urls])
    added = (*named, *parsed)
    for peer_id, url in added:
        if (peer_id, url) in members:
            raise ConfigurationError(f"{peer_id!r} is already a member")
    kept = [peer for peer in members if peer not in removed]
    return (*kept, *added)


def set_members(members: Peers, texts: Sequence[str]) -> Peers:
    """Parse a complete member list. Current members keep their IDs if only their URLs are given."""
    ids = {split_key(url)[0]: peer_id for peer_id, url in members}
    # A peer that was given without an ID has its address as its ID, so it is found in `ids` if it is a member.
    return tuple((ids.get(peer_id, peer_id), url) for peer_id, url in parse_peers(texts))


def _find_member(members: Peers, text: str) -> tuple[str, str]:
    """Return the member that has the ID or the URL ``text``. Raises ConfigurationError if there is none."""
    for member_id, member_url in members:
        if member_id == text:
            return member_id, member_url
    try:
        url, peer_id = _parse_peer(text)
    except ConfigurationError:
        url = ""  # Matches no member.
        peer_id = None
    for member_id, member_url in members:
        has_same_address = split_key(member_url)[0] == split_key(url)[0]
        if has_same_address and peer_id in (None, member_id):
            return member_id, member_url
    raise ConfigurationError(f"{text!r} is not a member; the members are {describe_peers(members)}")
