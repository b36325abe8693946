"""A peer's two state files (docs/protocol.md, "State files").

``raft.pers`` holds the term, vote and configuration, which a peer must never lose. ``state.pers`` holds the last index
that the state machine has applied, if that state machine broadcasts entries to subscribers.
"""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Mapping
from pathlib import PurePath
from typing import Final, cast

from zmqraft.api.persistence import PeersValue, PersistenceBase
from zmqraft.core.configuration import ClusterConfiguration, check_name
from zmqraft.errors import CorruptionError
from zmqraft.protocol.request_id import request_id_from_text, request_id_to_base64
from zmqraft.storage.fs.file_system import OS_FILE_SYSTEM, FileSystem
from zmqraft.storage.fs.token_file import corruption_error
from zmqraft.storage.state.file_persistence import STATE_FILE_SIZE_MAX, FilePersistence, decode_integer, encode_integer
from zmqraft.storage.state.records import STATE_READ_SIZE_MAX, Field, StateRecord, TornRecord, read_records


def check_vote(stored: tuple[int, str | None], current_term: int, voted_for: str | None) -> None:
    """Raise ValueError if the term would decrease, or a vote would change within its term (Raft paper, §5.2)."""
    stored_term, stored_vote = stored
    if current_term < stored_term:
        raise ValueError(f"the term cannot decrease from {stored_term} to {current_term}")
    if current_term == stored_term and stored_vote is not None and voted_for != stored_vote:
        raise ValueError(f"the vote of term {current_term} is {stored_vote!r}; it cannot become {voted_for!r}")


def lost_term_error(path: str, stored_term: int, log_term: int) -> CorruptionError:
    """Build the error for a state file that is behind the log. A peer stores a term before any entry of that term."""
    problem = f"it ends in term {stored_term}, but the log has entries of term {log_term}, so it may have lost a vote"
    return corruption_error(path, problem)


def cluster_hash(secret: bytes) -> str:
    """Return the fingerprint of a cluster's secret: the first 16 hex digits of its SHA-256."""
    return hashlib.sha256(secret).hexdigest()[:16]


def _peers(value: object) -> PeersValue:
    """Validate a configuration, and return it in its canonical form."""
    # Unlike a configuration, the file format allows an empty list.
    if value in ([], ()):
        return []
    return ClusterConfiguration.from_value(value).to_value()


def _request_id(value: object) -> bytes:
    if not isinstance(value, str):
        raise ValueError(f"{value!r} is not the text of a request id")
    return request_id_from_text(value)


#: The schema of ``raft.pers``. The arguments of `Field` are the default value, the decoder and the encoder.
_RAFT_FIELDS: Final[Mapping[str, Field]] = {
    "currentTerm": Field(0, decode_integer, encode_integer, monotonic=True),
    "votedFor": Field(None, check_name, check_name, nullable=True),
    "peers": Field(None, _peers, _peers),
    "peersUpdateRequest": Field(None, _request_id, request_id_to_base64, nullable=True),
    "peersIndex": Field(None, decode_integer, encode_integer, nullable=True),
    "clusterId": Field(None, check_name, check_name),
    # The encoded admission record, which says whether a peer that started without data may take part in Raft yet.
    "admission": Field(None, check_name, check_name),
}

#: The schema of ``state.pers``.
_STATE_FIELDS: Final[Mapping[str, Field]] = {"lastApplied": Field(0, decode_integer, encode_integer)}


def is_state_file(fs: FileSystem, path: str) -> bool:
    """Return whether a file begins with an intact record that has a checksum, or a field of either state file."""
    with fs.open_scoped(path) as handle:
        content = fs.pread(handle, STATE_READ_SIZE_MAX, 0)
    first = next(read_records(path, content, {**_RAFT_FIELDS, **_STATE_FIELDS}, always_durable=False), None)
    return isinstance(first, StateRecord) and (first.has_checksum or bool(first.values))


def read_state_file(fs: FileSystem, path: str) -> tuple[int, list[StateRecord | TornRecord | CorruptionError]]:
    """Return a state file's size and the output of `read_records`. The file name selects the schema."""
    with fs.open_scoped(path) as handle:
        size = fs.size(handle)
        # One byte more than the limit is enough for `read_records` to reject an oversized file.
        content = fs.pread(handle, STATE_READ_SIZE_MAX + 1, 0)
    if PurePath(path).name.startswith("state."):
        return size, list(read_records(path, content, _STATE_FIELDS, always_durable=False))
    return size, list(read_records(path, content, _RAFT_FIELDS, always_durable=True))


class RaftPersistence(FilePersistence, PersistenceBase):
    """A peer's term, vote and configuration, stored in a file. Create it with `open`."""

    # Whether the cluster has a secret that is not empty.
    _has_secret = False

    @classmethod
    def open(
        cls,
        path: str | PurePath,
        *,
        peer_id: str,
        cluster: bytes | None,
        size_max: int = STATE_FILE_SIZE_MAX,
        fs: FileSystem = OS_FILE_SYSTEM,
    ) -> RaftPersistence:
        """Open or create a peer's state file.

        The file records which peer and cluster own it. zmq-raft records no owner, so its files are always accepted.

        Args:
            path: The state file, usually ``raft.pers``.
            peer_id: The id of the peer that owns the file.
            cluster: The cluster's secret. Only its hash is stored. None accepts a file with any secret.
            size_max: The size limit in bytes, at which the file is rotated.
            fs: The file system to use.

        Returns:
            The open state file.

        Raises:
            ConfigurationError: The file belongs to another peer or cluster.
            CorruptionError: The file is corrupt.
            StorageError: The file cannot be opened or created.
        """
        identity = {"peerId": peer_id}
        if cluster is not None:
            identity["clusterHash"] = cluster_hash(cluster)
        state = cls(path, _RAFT_FIELDS, identity=identity, size_max=size_max, fs=fs)
        state._has_secret = bool(cluster)
        return state

    def change_secret(self, cluster: bytes) -> None:
        """Assign the file to a cluster with another secret.

        Raises:
            StorageFailedError: This or an earlier write failed.
        """
        self._identity = {**self._identity, "clusterHash": cluster_hash(cluster)}
        self._has_secret = bool(cluster)
        self.rotate()

    @property
    def is_identified(self) -> bool:
        return self._has_secret and self._identity_stored

    @property
    def is_from_zmq_raft(self) -> bool:
        # Only zmq-raft writes records without a checksum.
        return self._is_unverified

    @property
    def current_term(self) -> int:
        return cast("int", self["currentTerm"])

    @property
    def voted_for(self) -> str | None:
        return cast("str | None", self["votedFor"])

    @property
    def peers(self) -> PeersValue | None:
        return copy.deepcopy(cast("PeersValue | None", self["peers"]))

    @property
    def peers_update_request(self) -> bytes | None:
        return cast("bytes | None", self["peersUpdateRequest"])

    @property
    def peers_index(self) -> int | None:
        return cast("int | None", self["peersIndex"])

    @property
    def cluster_id(self) -> str | None:
        return cast("str | None", self["clusterId"])

    @property
    def admission(self) -> str | None:
        return cast("str | None", self["admission"])

    def update_vote(self, current_term: int, voted_for: str | None) -> None:
        check_vote((self.current_term, self.voted_for), current_term, voted_for)
        self.store({"currentTerm": current_term, "votedFor": voted_for})

    def update_peers(self, peers: PeersValue, request_id: bytes | None, index: int | None) -> None:
        self.store({"peers": _peers(peers), "peersUpdateRequest": request_id, "peersIndex": index})

    def update_cluster_id(self, cluster_id: str) -> None:
        self.store({"clusterId": cluster_id})

    def update_admission(self, admission: str) -> None:
        self.store({"admission": admission})


class StatePersistence(FilePersistence):
    """The last index applied by a state machine, stored in a file. Create it with `open`."""

    @classmethod
    def open(
        cls, path: str | PurePath, *, size_max: int = STATE_FILE_SIZE_MAX, fs: FileSystem = OS_FILE_SYSTEM
    ) -> StatePersistence:
        """Open or create the file.

        Args:
            path: The state file, usually ``state.pers``.
            size_max: The size limit in bytes, at which the file is rotated.
            fs: The file system to use.

        Returns:
            The open state file.

        Raises:
            CorruptionError: The file is corrupt.
            StorageError: The file cannot be opened or created.
        """
        return cls(path, _STATE_FIELDS, size_max=size_max, always_durable=False, fs=fs)

    @property
    def last_applied(self) -> int:
        """The most recently stored index, or 0."""
        return cast("int", self["lastApplied"])

    def update(self, last_applied: int, *, durable: bool = True) -> None:
        """Store the last applied index.

        Args:
            last_applied: The index to store.
            durable: Whether to sync. If False, a crash may revert to an earlier index.

        Raises:
            StorageFailedError: This or an earlier write failed.
        """
        self.store({"lastApplied": last_applied}, durable=durable)
