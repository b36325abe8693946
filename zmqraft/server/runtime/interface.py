"""What a host offers its state machine. Replicated objects reach the peer through nothing else.

The engine and Raft belong to the peer's thread, and their attributes are stale while the commit loop runs. So a state
machine never sees them. It gets a `MachineHost`, whose members are grouped by the threads that may use them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from zmqraft.api import LogBase
from zmqraft.api.state_machine import Route
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.protocol.keys import Caller
from zmqraft.server.config.settings import Settings
from zmqraft.server.engine.engine import Changes
from zmqraft.server.engine.queues import CommandQueue, ReadQueue, Wakeup

__all__ = ["Changes", "ClusterView", "MachineHost", "PeerSurvey"]


class ClusterView(NamedTuple):
    """The cluster as one peer saw it at one moment. Immutable, so any thread may keep it."""

    term: int
    is_leader: bool
    #: The leader to which clients are redirected, and the reason for the last change of that.
    leader_id: str | None
    leader_change_reason: str
    configuration: ClusterConfiguration
    #: None while it is unknown.
    cluster_id: str | None
    #: Whether this peer may take part in Raft; see docs/protocol.md, "Admission".
    is_admitted: bool
    #: Whether this peer has taken part in the bootstrap of the cluster.
    is_founder: bool
    #: Whether this peer is transferring its leadership.
    is_transferring: bool


class PeerSurvey(NamedTuple):
    """What one peer knows about the others. It takes longer to collect than a `ClusterView`."""

    #: The peers that have acknowledged an entry of this leader.
    acknowledged: frozenset[str]
    #: The peers at whose addresses another cluster has recently responded.
    foreign: frozenset[str]
    #: The foreign peers for which the admission of this peer is waiting.
    awaited_foreign: frozenset[str]


class MachineHost(Protocol):
    """The part of a `Host` that its `HostedMachine` may use. Times are in seconds, and sizes in bytes."""

    # --- any thread ---------------------------------------------------------------------------------------------------

    settings: Settings
    #: Wakes the peer's thread. The queues need it.
    wakeup: Wakeup
    #: When each key has last written, for a `ReadBudget`. The state machine records the writes that it runs.
    written_at: dict[str, float]

    @property
    def is_leader(self) -> bool:
        """Whether this peer leads. Outside the peer's thread, that may change at any moment."""

    @property
    def commit_index(self) -> int:
        """The highest index that this peer knows to be committed."""

    def now(self) -> float:
        """Return the monotonic time."""

    def wall_seconds(self) -> float:
        """Return the Unix time."""

    def identify(self, key: str) -> Caller | None:
        """Return the caller with this public key, or None if it is revoked."""

    def disk_shortage(self) -> str | None:
        """Return why this leader must reject writes that need more disk space, or None."""

    def spare_size(self) -> float:
        """Return how much may still be written in order to free disk space, or infinity if there is no shortage."""

    def hurry(self) -> None:
        """Suspend `HostedMachine.apply_delay` for a moment, because someone waits for the next entries."""

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Schedule ``callback`` in the peer's thread. It is dropped if the peer stops first."""

    def send(self, route: Route, frames: Sequence[bytes]) -> None:
        """Reply to a message that the state machine has received."""

    def fail(self, error: BaseException) -> None:
        """Stop the peer by raising an exception in its thread."""

    # --- only the peer's thread, or while `HostedMachine.start` or `HostedMachine.close` runs -------------------------

    #: The state machine must only read it.
    log: LogBase

    def cluster(self) -> ClusterView:
        """Return the current view of the cluster."""

    def survey(self, now: float) -> PeerSurvey:
        """Return which other peers have joined this cluster, and which belong to another one."""

    def link_urls(self) -> dict[str, str]:
        """Return the URLs to connect to, by id, for the members and all other peers that this one may need."""

    def open_queues(self, commands: CommandQueue, reads: ReadQueue) -> None:
        """Put calls and queries into these queues instead of passing them to `HostedMachine.on_request`."""

    def close_queues(self) -> None:
        """Stop using the queues. The state machine must respond to the requests that remain in them."""

    def enqueue(
        self, route: Route, message_type: bytes, frames: Sequence[bytes], caller: Caller, *, is_read: bool
    ) -> None:
        """Put a request into one of the open queues, or drop it if that is full."""

    def accept_proposals(self) -> None:
        """Append the proposals in the command queue now. If the log refuses one, call `HostedMachine.on_refusal`."""

    def begin_read(self, callback: Callable[[int | None], None]) -> None:
        """Begin a linearizable read (ReadIndex; Raft thesis, §6.4).

        ``callback`` gets the read index once a quorum has confirmed this leader. It gets None, possibly at once, if
        this peer does not lead or is overloaded.
        """

    def admit_reply(self, route: Route, size: int = ...) -> bool:
        """Return whether a client has room for a reply, by default for a large one. If not, count that as dropped."""

    def count_dropped(self, reason: str) -> None:
        """Count a dropped message for the status."""

    def retain_log(self, route: Route, name: str, index: int, *, is_copying: bool) -> None:
        """Delay compaction, because a client needs the entries after ``index``. Operators see its ``name``."""

    def transfer_leadership(self, target_id: str | None, now: float, reason: str, *, is_planned: bool) -> None:
        """Begin to hand over to a member, or with None, to any that has the whole log.

        Does nothing if this peer does not lead, or is already transferring. A planned transfer counts as no failover.
        """

    def start_new_term(self, reason: str) -> None:
        """Step down, and campaign at once. Test peers imitate a failover with this."""
