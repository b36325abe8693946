"""The state machine interface. On every peer, a state machine receives each committed entry once, in order."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Protocol

from zmqraft.api.snapshot import SnapshotBase
from zmqraft.errors import ConfigurationError
from zmqraft.protocol import EntryBatch

#: The address of a reply: the client's routing id, and the message id.
Route = tuple[bytes, bytes]


class PeerHandle(Protocol):
    """The part of a peer that is available to its state machine."""

    @property
    def id(self) -> str:
        """The id of the peer."""

    @property
    def secret(self) -> bytes:
        """The cluster secret."""

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Schedule ``callback`` in the peer's thread. Thread-safe."""

    def send(self, route: tuple[bytes, bytes], frames: Sequence[bytes]) -> None:
        """Reply to a client message. Thread-safe.

        Args:
            route: The route passed to `StateMachineBase.on_message`.
            frames: The frames of the reply, after the message id.
        """


class StateMachineBase(ABC):
    """Base class of state machines. Subclasses must implement `apply_entries`.

    `apply_entries` must be deterministic, because every peer derives its state from the same entries. Do not depend on
    the clock, random numbers or the iteration order of a set.

    The other methods are optional. Implement `snapshot` and `restore` to enable log compaction.

    The peer calls one method at a time. `start`, `on_message`, `on_role_change`, `tick` and `close` run in the peer's
    thread, so they must return quickly. `apply_entries` and `snapshot` run in a separate thread, unless ``inline`` is
    set. The initial `restore` runs in the thread that creates the peer.

    Attributes:
        inline: Whether to apply entries in the peer's thread. Set this only if `apply_entries` never blocks.
    """

    inline = False

    @property
    def last_applied(self) -> int:
        """The last index that a persistent state machine has stored, or 0 if it starts empty.

        The entry must be committed. At startup, the peer calls `restore` if necessary, reads this index, and resumes
        with the next entry.
        """
        return 0

    def start(self, peer: PeerHandle) -> None:
        """Initialize the state machine when the peer starts, before its loop runs.

        Args:
            peer: A handle for replying to messages and scheduling callbacks.
        """

    @abstractmethod
    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        """Apply a batch of committed entries.

        An exception stops the peer, because its state would have a gap. Clients can append arbitrary data, so handle
        invalid entries without raising. An entry that fails at every start stops the peer until the code is fixed.

        Args:
            entries: Consecutive entries of all types. Batch boundaries differ between peers and across restarts.
            term: The peer's current term.

        Returns:
            One result per entry, in order, or None if there are no results. `ZmqRaft.update` delivers the results of
            updates submitted through this peer.
        """

    def snapshot(self) -> bytes | Iterable[bytes] | None:
        """Capture the state after the last applied entry.

        This runs between calls to `apply_entries`, in the same thread, so it must return quickly. The chunks are
        consumed later, once, in another thread, while more entries are applied. They must therefore not depend on
        anything that `apply_entries` mutates. The options are:

        - Serialize a small state immediately.
        - Make shallow copies of containers whose values are never mutated: generate the chunks from
          ``dict(self.values)``, not from ``self.values``.
        - Read from a database transaction.
        - Fork a process.

        The format is opaque to the peer: it may be compressed, and may differ between peers. `restore` must also be
        able to read the snapshots of earlier versions. If this method or the iterator raises, the snapshot is abandoned
        and the peer keeps running.

        Returns:
            The state as bytes or as an iterable of chunks of any size. None, the default, disables compaction on this
            peer.
        """
        return None

    def restore(self, snapshot: SnapshotBase) -> None:
        """Replace the state with the contents of a snapshot.

        The peer calls this at startup if `last_applied` is below the snapshot's index, and after receiving a snapshot
        from the leader. A persistent state machine must store the new state durably before returning, so that
        `last_applied` equals the snapshot's index. An exception stops the peer, or prevents it from starting.

        Args:
            snapshot: The state after the entry at ``snapshot.index``. Read it with `SnapshotBase.chunks`.

        Raises:
            ConfigurationError: By default, because ignoring the snapshot would produce an incorrect state.
        """
        raise ConfigurationError(
            f"the log begins with a snapshot (index {snapshot.index}), but {type(self).__name__} does not implement "
            "restore()"
        )

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        """Handle a client message of an application-defined type. Reply with `PeerHandle.send`.

        Any client with the secret can send a message, so validate it. If this method raises, the exception is logged,
        and a zmqraft client gets a `RequestError` that names only its type. A zmq-raft client gets no reply.
        Only a `ZmqRaftError` other than `RemoteProtocolError` stops the peer.

        Args:
            route: ``(routing id, message id)``, which addresses the reply.
            message_type: The type frame.
            frames: The frames after the secret.
        """

    def status(self) -> Mapping[str, Any]:
        """Report on the state machine for operators.

        This runs in the peer's thread, possibly concurrently with `apply_entries`, and must return quickly.

        Returns:
            JSON-serializable fields to add to the peer's status.
        """
        return {}

    def on_role_change(self, role: str, term: int) -> None:
        """Handle a change in the peer's role or term.

        Args:
            role: "follower", "candidate", "leader" or "client".
            term: The current term.
        """

    def tick(self, now: float) -> float | None:
        """Run periodic work in the peer's thread.

        Args:
            now: The current `time.monotonic`.

        Returns:
            The monotonic deadline for the next call, or None for no deadline. The call may come earlier.
        """
        return None

    def close(self) -> None:
        """Release resources after the peer has stopped."""
