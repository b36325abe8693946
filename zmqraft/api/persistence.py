"""The interface of a peer's durable state: its term, vote and configuration."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, TypeAlias

#: ``[(id, url), ...]``, or ``{"old": [...], "new": [...]}`` during a membership change. If the cluster has consumers,
#: it is ``{"peers": [...], "consumers": {name: index, ...}}``, and during a change there is the key "consumers", too.
PeersValue: TypeAlias = "Sequence[tuple[str, str]] | dict[str, Any]"


class PersistenceBase(ABC):
    """Term, vote and configuration on disk (docs/protocol.md, "State files"; figure 2 of the Raft paper).

    Each update is durable when the method returns, and a crash never leaves half of it. The standard
    implementation is `zmqraft.server.RaftPersistence`.
    """

    @property
    @abstractmethod
    def current_term(self) -> int:
        """The latest term that the peer has seen; 0 at first."""

    @property
    @abstractmethod
    def voted_for(self) -> str | None:
        """The candidate that the peer has voted for in the current term, or None."""

    @property
    @abstractmethod
    def peers(self) -> PeersValue | None:
        """The configuration that was stored last, or None if there never was one."""

    @property
    @abstractmethod
    def peers_update_request(self) -> bytes | None:
        """The request id of the CONFIG entry with that configuration, or None."""

    @property
    @abstractmethod
    def peers_index(self) -> int | None:
        """The index of that CONFIG entry, or None."""

    @property
    @abstractmethod
    def cluster_id(self) -> str | None:
        """The id of the cluster that the data belongs to, or None if it is unknown."""

    @property
    @abstractmethod
    def admission(self) -> str | None:
        """The text that `update_admission` has stored last, or None."""

    @property
    def is_identified(self) -> bool:
        """Whether the stored data itself shows that it belongs to this peer, in a cluster with a secret of its own."""
        return False

    @abstractmethod
    def update_vote(self, current_term: int, voted_for: str | None) -> None:
        """Store the term and the vote in one record.

        Raises ValueError if the term is below the current one, or if the vote in the current term would be withdrawn or
        changed. Raises StorageFailedError if this or an earlier write failed.
        """

    @abstractmethod
    def update_peers(self, peers: PeersValue, request_id: bytes | None, index: int | None) -> None:
        """Store the configuration. Raises StorageFailedError like `update_vote`."""

    @abstractmethod
    def update_cluster_id(self, cluster_id: str) -> None:
        """Store the id of the cluster. Raises StorageFailedError like `update_vote`."""

    @abstractmethod
    def update_admission(self, admission: str) -> None:
        """Store an opaque text that says, among other things, whether the peer may vote.

        Raises:
            StorageFailedError: This or an earlier write failed.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the file. May be called twice."""
