"""The interface for a peer's durable state: its term, vote and configuration."""

from __future__ import annotations

from abc import ABC, abstractmethod

from zmqraft.core.configuration import PeersValue

__all__ = ["PeersValue", "PersistenceBase"]


class PersistenceBase(ABC):
    """Base class of storage for the term, the vote and the configuration (Raft paper, figure 2).

    Every update is atomic, and durable when the method returns. The standard implementation is
    `zmqraft.server.RaftPersistence`; see docs/protocol.md, "State files".
    """

    @property
    @abstractmethod
    def current_term(self) -> int:
        """The latest term that the peer has seen, initially 0."""

    @property
    @abstractmethod
    def voted_for(self) -> str | None:
        """The candidate that the peer has voted for in the current term, or None."""

    @property
    @abstractmethod
    def peers(self) -> PeersValue | None:
        """The most recently stored configuration, or None."""

    @property
    @abstractmethod
    def peers_update_request(self) -> bytes | None:
        """The request id of the CONFIG entry that contains `peers`, or None."""

    @property
    @abstractmethod
    def peers_index(self) -> int | None:
        """The index of the CONFIG entry that contains `peers`, or None."""

    @property
    @abstractmethod
    def cluster_id(self) -> str | None:
        """The id of the cluster that the data belongs to, or None if it is unknown."""

    @property
    @abstractmethod
    def admission(self) -> str | None:
        """The admission record that was last passed to `update_admission`, or None."""

    @property
    def is_identified(self) -> bool:
        """Whether the stored data records which peer and cluster it belongs to. That requires a non-empty secret."""
        return False

    @property
    def is_from_zmq_raft(self) -> bool:
        """Whether the Node.js package zmq-raft has written the last update.

        If so, `update_vote` must write even if nothing changes, to record that zmqraft has taken over the data.
        """
        return False

    @abstractmethod
    def update_vote(self, current_term: int, voted_for: str | None) -> None:
        """Store the term and the vote atomically.

        Args:
            current_term: The new term.
            voted_for: The id of the candidate, or None.

        Raises:
            ValueError: The term would decrease, or the vote in the current term would be withdrawn or changed.
            StorageFailedError: This or an earlier write failed.
        """

    @abstractmethod
    def update_peers(self, peers: PeersValue, request_id: bytes | None, index: int | None) -> None:
        """Store the configuration.

        Args:
            peers: The configuration.
            request_id: The request id of its CONFIG entry, or None if there is no entry.
            index: The index of that entry, or None.

        Raises:
            StorageFailedError: This or an earlier write failed.
        """

    @abstractmethod
    def update_cluster_id(self, cluster_id: str) -> None:
        """Store the cluster id.

        Args:
            cluster_id: The id, as hexadecimal digits.

        Raises:
            StorageFailedError: This or an earlier write failed.
        """

    @abstractmethod
    def update_admission(self, admission: str) -> None:
        """Store the admission record, which says whether the peer may vote.

        A peer that starts without data may have lost votes and entries, so it must not vote until it is *admitted*. See
        docs/protocol.md, "Admission".

        Args:
            admission: The record, as an opaque string.

        Raises:
            StorageFailedError: This or an earlier write failed.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the file. Idempotent."""
