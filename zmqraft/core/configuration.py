"""Cluster configurations, and their history in the log (Raft paper, §6).

The latest configuration in the log is active, committed or not. If its entry is truncated, the previous configuration
becomes active again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, TypeAlias

from zmqraft.errors import shown

#: The (id, URL) of each peer.
PeerList = tuple[tuple[str, str], ...]
#: A serialized configuration: ``[(id, url), ...]``, or ``{"old": [...], "new": [...]}`` during a membership change.
PeersValue: TypeAlias = "Sequence[tuple[str, str]] | dict[str, Any]"
#: The size in bytes of the longest string in a state file.
NAME_SIZE_MAX = 1 << 20


def check_name(value: object) -> str:
    """Return an id or URL, or raise ValueError if a state file could not hold it.

    Messages and files share this check, so that a peer never accepts what it cannot store. Null characters are refused,
    because in a state file they indicate a torn write.
    """
    if not isinstance(value, str) or not 0 < len(value.encode()) <= NAME_SIZE_MAX or "\0" in value:
        raise ValueError(f"{shown(value)} is not a valid peer id or URL")
    return value


def _check_peers(value: object) -> PeerList:
    if not isinstance(value, (list, tuple)):
        raise ValueError(f"peers must be a list of [id, url], not {shown(value)}")
    peers: list[tuple[str, str]] = []
    for pair in value:
        if not (isinstance(pair, (list, tuple)) and len(pair) == 2):
            raise ValueError(f"a peer must be a pair of strings [id, url], not {shown(pair)}")
        peer_id, url = pair
        peers.append((check_name(peer_id), check_name(url)))
    if not peers:
        raise ValueError("a cluster needs at least one peer")
    ids = [peer_id for peer_id, _ in peers]
    urls = [url for _, url in peers]
    for field, values in (("id", ids), ("url", urls)):
        if len(set(values)) != len(values):
            raise ValueError(f"duplicate peer {field}: {shown(values)}")
    return tuple(peers)


@dataclass(frozen=True)
class ClusterConfiguration:
    """The membership of a cluster.

    Attributes:
        peers: The members, as (id, URL).
        old: The previous members during a change (joint consensus), and otherwise None.
    """

    peers: PeerList
    old: PeerList | None = None

    @classmethod
    def from_value(cls, value: object) -> ClusterConfiguration:
        """Decode the format of CONFIG entries and state files (docs/protocol.md, "Log entry").

        Args:
            value: A `PeersValue`, typically decoded from MessagePack.

        Returns:
            The validated configuration.

        Raises:
            ValueError: The value is not a valid configuration.
        """
        if isinstance(value, dict):
            if set(value) != {"old", "new"}:
                raise ValueError(f"a joint configuration must have the keys old and new, not {sorted(map(str, value))}")
            old = cls(_check_peers(value["old"]))
            return old.joint_with(value["new"])
        return cls(_check_peers(value))

    def to_value(self) -> PeersValue:
        """Encode in the format of CONFIG entries and state files."""
        if self.old is not None:
            return {"old": list(self.old), "new": list(self.peers)}
        return list(self.peers)

    def joint_with(self, peers: PeerList) -> ClusterConfiguration:
        """Return the joint configuration for a change to ``peers``. Raise ValueError if it is invalid."""
        joint = ClusterConfiguration(_check_peers(peers), self.peers)
        old = dict(self.peers)
        for peer_id, url in joint.peers:
            # A URL may change only to add or rotate the peer's public key, which is part of the URL ("?key=...").
            has_new_url = peer_id in old and old[peer_id] != url
            if has_new_url and "?" not in url:
                raise ValueError(f"peer {peer_id!r} has two URLs: {old[peer_id]} and {url}")
        return joint

    @property
    def final(self) -> ClusterConfiguration:
        """The configuration that results from the current change. Unchanged if no change is in progress."""
        return replace(self, old=None)

    @property
    def fallback(self) -> ClusterConfiguration:
        """The configuration to use before this one's entry, if no earlier entry or snapshot tells.

        For a joint configuration, these are the old members. Any other one is appended only after its change is
        committed (§6), or by ``zmqraft data recover``, so it is safe to use early.
        """
        return ClusterConfiguration(self.old or self.peers)

    @property
    def removed(self) -> set[str]:
        """The ids of the peers that the current change removes."""
        return self.urls.keys() - dict(self.peers).keys()

    @property
    def is_joint(self) -> bool:
        """Whether this is a joint configuration, in which a quorum requires a majority of both lists."""
        return self.old is not None

    @cached_property
    def urls(self) -> dict[str, str]:
        """URLs of the peers in both lists, by id. The new list takes precedence."""
        return dict((self.old or ()) + self.peers)

    @cached_property
    def voters(self) -> tuple[frozenset[str], ...]:
        """The ids of the voters: one set, or during a change (old, new). A quorum requires a majority of each set."""
        new_ids = frozenset(peer_id for peer_id, _ in self.peers)
        if self.old is None:
            return (new_ids,)
        old_ids = frozenset(peer_id for peer_id, _ in self.old)
        return old_ids, new_ids

    def __contains__(self, peer_id: object) -> bool:
        return peer_id in self.urls


class ConfigurationHistory:
    """The configurations in the log, each with its index, in log order.

    The first one is the *base*. It is committed, so truncating the log never removes it.
    """

    def __init__(
        self, base: ClusterConfiguration, base_index: int = 0, entries: Sequence[tuple[int, ClusterConfiguration]] = ()
    ) -> None:
        self._stack: list[tuple[int, ClusterConfiguration]] = [(base_index, base)]
        #: The active configuration.
        self.current = base
        #: The log index of the active configuration.
        self.current_index = base_index
        self.append(entries)

    def __iter__(self) -> Iterator[tuple[int, ClusterConfiguration]]:
        return iter(self._stack)

    @property
    def base(self) -> tuple[int, ClusterConfiguration]:
        """The oldest configuration, with its index."""
        return self._stack[0]

    @property
    def previous(self) -> ClusterConfiguration | None:
        """The configuration before `current`, or None if `current` is committed."""
        if len(self._stack) < 2:
            return None
        _, configuration = self._stack[-2]
        return configuration

    @property
    def change_index(self) -> int:
        """The index of the latest joint configuration, or `current_index` if the history contains none."""
        for index, configuration in reversed(self._stack):
            if configuration.is_joint:
                return index
        return self.current_index

    def append(self, entries: Sequence[tuple[int, ClusterConfiguration]]) -> bool:
        """Add the CONFIG entries of a batch. Return whether there were any."""
        for index, configuration in entries:
            if index <= self.current_index:
                raise ValueError(f"configuration index {index} must be above {self.current_index}")
            self._stack.append((index, configuration))
            self.current_index = index
            self.current = configuration
        return bool(entries)

    def truncate_after(self, index: int) -> bool:
        """Remove the configurations after ``index``. Return whether there were any."""
        kept = sum(1 for entry_index, _ in self._stack if entry_index <= index)
        kept = max(kept, 1)  # The base always stays.
        if kept == len(self._stack):
            return False
        del self._stack[kept:]
        self.current_index, self.current = self._stack[-1]
        return True

    def compact(self, index: int) -> None:
        """Make the last configuration at or below ``index`` the base. ``index`` must be committed."""
        while len(self._stack) > 1:
            next_index, _ = self._stack[1]
            if next_index > index:
                break
            del self._stack[0]
