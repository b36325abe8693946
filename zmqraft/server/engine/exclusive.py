"""The internal interface for a state machine that is the only writer of its log, such as the replicated objects.

Its entries are valid only after the entries from which they were computed. It therefore appends them on the leader with
`Engine.append_local`, and the peer refuses all other updates. See docs/protocol.md, "Exclusive state machines".
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Protocol

from zmqraft.api import LogBase, PersistenceBase, SnapshotBase, StateMachineBase
from zmqraft.api.state_machine import PeerHandle
from zmqraft.errors import ConfigurationError
from zmqraft.protocol.keys import Caller
from zmqraft.server.config.settings import Settings
from zmqraft.server.engine.engine import Engine
from zmqraft.server.engine.peers.polling import AdmissionRecord

__all__ = ["Caller", "ExclusiveHandle", "ExclusiveStateMachine", "check_data"]


class ExclusiveHandle(PeerHandle, Protocol):
    """The part of a peer that is available to an exclusive state machine.

    In the peer's thread, `send` needs no wake-up: the reply leaves in the same iteration.
    """

    @property
    def engine(self) -> Engine:
        """The engine. Use it only in the peer's thread."""

    @property
    def settings(self) -> Settings:
        """The peer's settings."""

    def now(self) -> float:
        """Return the monotonic time, in seconds."""

    def wall_seconds(self) -> float:
        """Return the Unix time."""

    def in_peer_thread(self) -> bool:
        """Return whether the caller runs in the peer's thread."""

    def call_soon(self, callback: Callable[[], None], *, iterate: bool = True) -> None:
        """Schedule ``callback`` in the peer's thread.

        Without ``iterate``, an iteration follows only if the callback sends a reply or sets `Engine.needs_iteration`.
        """

    def compact(self, *, force: bool = False) -> Future[int]:
        """See `ZmqRaft.compact`."""


class ExclusiveStateMachine(StateMachineBase):
    """Base class of a state machine that is the only writer of its log.

    The methods that this class adds run in the peer's thread, except for `check_log` and `try_restore`. `tick` runs
    at the end of every iteration, so it sees the deadlines that the other methods have set.

    Attributes:
        inline_size_max: Batches up to this many bytes are applied in the peer's thread if the applier thread is idle.
            All other batches, snapshots and restores run in the applier thread. The order is kept.
    """

    inline_size_max: int = 0

    def check_log(self, log: LogBase) -> None:
        """Inspect the log at startup, before `restore` and before the peer stores anything.

        Raises:
            ConfigurationError: The log holds data that this state machine cannot use.
        """

    def try_restore(self, snapshot: SnapshotBase) -> bool:
        """Like `restore`, at startup, for a snapshot whose compaction is deferred.

        Returns:
            False, with the state unchanged, if the snapshot is unusable. The peer then replays the log instead.
        """
        self.restore(snapshot)
        return True

    def start(self, peer: ExclusiveHandle) -> None:  # type: ignore[override]
        """Initialize the state machine when the peer starts, before its loop runs."""

    def on_request(
        self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes], caller: Caller
    ) -> bool | None:
        """Like `on_message`, for `constants.OBJECT_TYPES`. There are one or two ``frames``.

        Returns:
            True if the request was only handed to another thread. The peer then skips its iteration and `tick`, which
            would compete with that thread for the GIL.
        """

    def on_leader_change(self) -> None:
        """Handle a change of the role, the term, the known leader, the configuration or the links."""

    def retention_reason(self, index: int) -> str | None:
        """Return why the log must not be compacted up to ``index`` yet, or None. A forced compaction ignores it."""
        return None

    def wants_snapshot(self) -> bool:
        """Return whether a snapshot is due, regardless of the thresholds. Not called while a snapshot is deferred."""
        return False


def check_data(settings: Settings, machine: StateMachineBase, log: LogBase, persistence: PersistenceBase) -> None:
    """Check that a state machine may use a peer's data. Call this before it sees the snapshot or any entry.

    Raises:
        ConfigurationError: The log was written with the other kind of state machine, or `check_log` refuses it.
    """
    is_exclusive = isinstance(machine, ExclusiveStateMachine)
    if isinstance(machine, ExclusiveStateMachine):
        machine.check_log(log)
    if log.last_index == 0 or AdmissionRecord.decode(persistence.admission).is_exclusive == is_exclusive:
        return
    directory = settings.data.directory
    if is_exclusive:
        raise ConfigurationError(
            f"{directory} holds the log of a cluster without replicated objects; start the peer without objects, or "
            "use an empty data directory"
        )
    raise ConfigurationError(
        f"{directory} holds replicated objects, which another state machine would corrupt; start the peer with its "
        "objects (zmqraft run --object), or use an empty data directory"
    )
