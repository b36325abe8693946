"""The environment of a simulated peer: virtual time, message delivery and event hooks.

Every action must be an event in the queue, and all randomness must derive from the seed. Otherwise, runs are not
reproducible.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from zmqraft.api import SnapshotBase
from zmqraft.config.settings import Limits
from zmqraft.protocol import EntryBatch
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.server.transport.broadcast import BroadcastStateMachine

_Peer = TypeVar("_Peer")

#: The maximum number of events per run (livelock detection).
_EVENTS_MAX = 200_000


class Violation(AssertionError):  # noqa: N818
    """An invariant was violated.

    Args:
        name: Identifies the invariant, such as ``"election safety"``. Stable across runs, and kept as an attribute.
        message: The details.
    """

    def __init__(self, name: str, message: str) -> None:
        super().__init__(f"{name}: {message}")
        self.name = name


class Environment(Generic[_Peer]):
    """An event queue in virtual time. Subclasses implement `send` and `reply`, and may override the hooks.

    Attributes:
        now: The virtual time, in seconds.
        limits: The resource limits of all peers.
        uses_commit_loop: Whether peers that start use the compiled commit loop, if there is one.
        make_publisher: Returns the publisher that runs beside the state machine of a starting peer, if any.
        written_entries: The number of entries that peers have written to their logs.
        loop_entries: How many of them the commit loop has written.
    """

    def __init__(self, limits: Limits) -> None:
        self.now = 0.0
        self.limits = limits
        self.uses_commit_loop = True
        self.make_publisher: Callable[[_Peer], BroadcastStateMachine | None] = lambda peer: None
        self.written_entries = self.loop_entries = 0
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._sequence = itertools.count()

    # --- virtual time -------------------------------------------------------------------------------------------------

    def call_at(self, when: float, action: Callable[[], object]) -> None:
        """Schedule ``action`` for the virtual time ``when``."""
        heapq.heappush(self._events, (when, next(self._sequence), action))

    def step(self) -> None:
        """Run the next event.

        Raises:
            Violation: The event violates an invariant, or the run has exceeded its event limit.
        """
        when, number, action = heapq.heappop(self._events)
        if number > _EVENTS_MAX:
            raise Violation("livelock", f"more than {_EVENTS_MAX} events by time {self.now}")
        self.now = max(self.now, when)
        action()

    def run(self, seconds: float) -> None:
        """Advance virtual time by ``seconds``, running all events that become due."""
        end = self.now + seconds
        while self._events and self._events[0][0] <= end:
            self.step()
        self.now = end

    def run_until(self, condition: Callable[[], object], seconds: float = 60.0, what: str = "the condition") -> None:
        """Run events until a condition holds.

        Args:
            condition: Evaluated after every event.
            seconds: The timeout, in virtual seconds.
            what: Describes the condition in the error message.

        Raises:
            Violation: The timeout expired, or an event violated an invariant.
        """
        end = self.now + seconds
        while not condition():
            if not self._events or self._events[0][0] > end:
                raise Violation("liveness", f"timed out after {seconds} virtual seconds waiting for {what}")
            self.step()

    # --- message delivery ---------------------------------------------------------------------------------------------

    def send(self, peer: _Peer, actions: Sequence[LinkAction]) -> None:
        """Send requests to other peers, or reset the links to them."""
        raise NotImplementedError

    def reply(self, peer: _Peer, frames: Sequence[bytes]) -> None:
        """Send a response from the peer's ROUTER socket."""
        raise NotImplementedError

    # --- hooks --------------------------------------------------------------------------------------------------------

    def after_iteration(self, peer: _Peer) -> None:
        """Called after each step of the peer's thread, when its invariants must hold."""

    def before_crash(self, peer: _Peer) -> None:
        """Called when a fatal error or a power cut has interrupted a step, while the peer's state is still there."""

    def on_crash(self, peer: _Peer, failure: BaseException) -> None:
        """Called after a fatal error or a power cut has stopped the peer."""

    def on_link_close(self, peer: _Peer, peer_id: str) -> None:
        """Called after the peer has closed its DEALER socket to ``peer_id``."""

    def on_role_change(self, peer: _Peer) -> None:
        """Called after the peer's role or term has changed."""

    def on_apply(self, peer: _Peer, batch: EntryBatch) -> None:
        """Called after the state machine has applied a batch."""

    def on_applied(self, peer: _Peer, batch: EntryBatch) -> None:
        """Called when the peer's thread learns that a batch is applied."""

    def on_restore(self, peer: _Peer, index: int) -> None:
        """Called after the state machine has restored the snapshot at ``index``."""

    def before_preallocate(self, peer: _Peer) -> None:
        """Called before the peer creates or extends a log file."""

    def on_append(self, peer: _Peer, batch: EntryBatch) -> None:
        """Called after a batch was appended to the log."""

    def on_truncate(self, peer: _Peer, index: int) -> None:
        """Called after the entries following ``index`` were removed from the log."""

    def before_install(self, peer: _Peer, snapshot: SnapshotBase) -> None:
        """Called before the log installs a snapshot from the leader."""
