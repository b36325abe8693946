"""Parses lists of members such as ``tcp://host:port/id,...``, and turns them into a change of a cluster's members.

Changes that a leader would refuse, and changes that must be mistakes, are rejected here, with the name of the peer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import unquote

from zmqraft.errors import ConfigurationError
from zmqraft.protocol.url import parse_url, split_key
from zmqraft.server.config.settings import PeerAddress

#: The id and the url of each peer.
Peers = tuple[tuple[str, str], ...]


@dataclass(frozen=True)
class MemberChange:
    """The members before and after a change."""

    before: Peers
    after: Peers

    @property
    def added(self) -> Peers:
        """The peers that become members."""
        return tuple(peer for peer in self.after if peer[0] not in dict(self.before))

    @property
    def removed(self) -> Peers:
        """The peers that are no longer members."""
        return tuple(peer for peer in self.before if peer[0] not in dict(self.after))

    @property
    def moved(self) -> Peers:
        """The members that get another key, and perhaps another url."""
        return tuple(peer for peer in self.after if peer not in self.before and peer not in self.added)

    def renamed(self, ids: Mapping[str, str]) -> MemberChange:
        """Return the change with other ids for the new members with these urls.

        Raises ConfigurationError if a leader would not accept the change.
        """
        change = MemberChange(self.before, tuple((ids.get(url, peer_id), url) for peer_id, url in self.after))
        _check_consistent(change)
        return change

    def describe(self) -> str:
        """Describe the change for people."""
        parts = [("added", self.added), ("removed", self.removed), ("changed the address of", self.moved)]
        return "; ".join(f"{what} {describe_peers(peers)}" for what, peers in parts if peers)


def describe_peers(peers: Peers) -> str:
    """Return the ids of the peers, for people."""
    return ", ".join(peer_id for peer_id, _ in peers)


def parse_peers(texts: Sequence[str]) -> Peers:
    """Return the peers in the values of an option. Each value is a list such as ``tcp://host:port/id,...``.

    If a peer has a key, ``?key=...`` comes last. Special characters in an id are percent-encoded, such as ``%2C`` for a
    comma. Without an id, the url is the id, as in configuration files. Raises ConfigurationError if a peer is invalid,
    or if an id or a url occurs twice.
    """
    peers = tuple(_parse_peer(item) for text in texts for item in text.split(","))
    for position, what in enumerate(("id", "url")):
        values = [split_key(peer[position])[0] for peer in peers]
        for value in values:
            if values.count(value) > 1:
                raise ConfigurationError(f"the {what} {value!r} is in the list twice")
    return peers


def _parse_peer(text: str) -> tuple[str, str]:
    url, peer_id = _split(text.strip())
    address = PeerAddress(split_key(url)[0] if peer_id is None else peer_id, url)
    return address.id, address.url


def _split(text: str) -> tuple[str, str | None]:
    """Return the url and the id of ``tcp://host:port/id?key=...``. The id is None if it is missing."""
    address, mark, key = text.partition("?")
    scheme, separator, rest = address.rpartition("://")
    place, _, peer_id = rest.partition("/")
    try:
        return parse_url(scheme + separator + place + mark + key), unquote(
            peer_id, errors="strict"
        ) if peer_id else None
    except ConfigurationError as error:
        raise ConfigurationError(f"invalid peer {text!r}, expected tcp://host:port/id ({error})") from None
    except UnicodeDecodeError:
        raise ConfigurationError(f"invalid peer {text!r}: the id is not UTF-8") from None


def member_change(
    members: Peers,
    *,
    add: Sequence[str] = (),
    delete: Sequence[str] = (),
    replace: Sequence[str] = (),
    addresses: Mapping[str, str] | None = None,
) -> MemberChange:
    """Return the change that the options describe. ``delete`` may name a peer by its id or its url.

    ``addresses`` are new urls of members, by id. Raises ConfigurationError if a leader would not accept the change.
    """
    if addresses is not None:
        after = tuple((peer_id, addresses.get(peer_id, url)) for peer_id, url in members)
    elif replace:
        # Without an id, the url is the id, but members keep theirs.
        ids = {split_key(url)[0]: peer_id for peer_id, url in members}
        after = tuple((ids.get(peer_id, peer_id), url) for peer_id, url in parse_peers(replace))
    else:
        removed = _members_named(members, delete)
        added = parse_peers(add)
        for peer in added:
            if peer in members:
                raise ConfigurationError(f"{peer[0]!r} is already a member")
        after = (*(peer for peer in members if peer not in removed), *added)
    change = MemberChange(members, after)
    _check_consistent(change)
    return change


def _members_named(members: Peers, texts: Sequence[str]) -> Peers:
    found: list[tuple[str, str]] = []
    for text in (item.strip() for value in texts for item in value.split(",")):
        peer = _member_named(members, text)
        if peer in found:
            raise ConfigurationError(f"--delete names {peer[0]!r} twice")
        found.append(peer)
    return tuple(found)


def _member_named(members: Peers, text: str) -> tuple[str, str]:
    for peer in members:
        if peer[0] == text:
            return peer
    try:
        url, peer_id = _split(text)
    except ConfigurationError:
        url, peer_id = "", None
    for peer in members:
        if split_key(peer[1])[0] == split_key(url)[0] and peer_id in (None, peer[0]):
            return peer
    raise ConfigurationError(f"{text!r} is not a member; the members are {describe_peers(members)}")


def _check_consistent(change: MemberChange) -> None:
    if not change.after:
        raise ConfigurationError("a cluster needs at least one member")
    urls = dict(change.before)
    ids = {split_key(url)[0]: peer_id for peer_id, url in change.before}
    for peer_id, url in change.after:
        place, key = split_key(url)
        if urls.get(peer_id, url) != url and not key:
            raise ConfigurationError(
                f"the url of {peer_id!r} is {urls[peer_id]} and cannot change; add {url} under a new id"
            )
        if ids.get(place, peer_id) != peer_id:
            raise ConfigurationError(
                f"{place} is the url of the member {ids[place]!r}; remove that member first, in a separate change"
            )
    if len(dict(change.after)) < len(change.after):
        raise ConfigurationError(f"two peers have the same id: {describe_peers(change.after)}")
    if set(change.before) == set(change.after):
        raise ConfigurationError("nothing to change: these are already the members")
