"""A virtual cluster that makes no progress by itself, so that a test can script any schedule step by step.

A message stays in its link until the test delivers or drops it. Each peer has its own clock, which only the test
advances. The peers are complete engines, as in `VirtualCluster`. They exchange zmq-raft's messages one at a time,
unless ``extended`` is set. RequestEntries is not delivered, so learners cannot catch up.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from support.storage.logs import to_append_entries
from support.virtual.virtual_cluster import Peer, VirtualCluster
from zmqraft import constants

_SHOWN = (
    constants.REQUEST_VOTE,
    constants.APPEND_ENTRIES,
    constants.INSTALL_SNAPSHOT,
    constants.EXTENDED_INSTALL_SNAPSHOT,
    constants.COMMIT_NOTICE,
    constants.TRANSFER_NOTICE,
    constants.PING,
)


@dataclass(frozen=True)
class Held:
    """A message in a link. Its first frame is the message id. A reply has the type of its request."""

    source: str
    target: str
    is_reply: bool
    identity: bytes
    message_type: bytes
    frames: list[bytes]
    #: For a reply: the frames of its request.
    request: list[bytes] | None = None


class ScriptedPeer(Peer):
    """A peer whose loop iterations are run by `ScriptedCluster.work`."""

    cluster: ScriptedCluster

    def schedule(self, when: float) -> None:
        if when <= self.cluster.now and self not in self.cluster.due:
            self.cluster.due.append(self)

    def schedule_sync(self, finish: Callable[[], None]) -> None:
        self.cluster.syncs[self.id] = finish


class ScriptedCluster(VirtualCluster):
    """Peers that act only when a message is delivered to them or their clock advances."""

    def __init__(self, size: int, *, extended: bool = False, **settings: object) -> None:
        # The high maximum timeout prevents unscripted elections. Pre-vote is off unless a test enables it.
        settings = {"election_timeout_max": 1.0, "prevent_spiral_elections": False, **settings}
        super().__init__(size, peer_type=ScriptedPeer, **settings)
        self.extended = extended
        self.clocks = dict.fromkeys(self.ids, self.now)
        self.links: dict[tuple[str, str], list[Held]] = {}
        #: The peers that sync in the background, and their unfinished syncs.
        self.slow: set[str] = set()
        self.syncs: dict[str, Callable[[], None]] = {}
        #: Hooks: for each message, with whether a partition dropped it; and around each loop iteration.
        self.on_message: Callable[[Held, bool], None] = lambda held, is_lost: None
        self.around_iteration: Callable[[Peer, Callable[[], None]], None] = lambda peer, iterate: iterate()
        #: The peers with a pending loop iteration.
        self.due: list[Peer] = []
        # The type of each request, by socket identity and message id.
        self._requests: dict[tuple[bytes, bytes], list[bytes]] = {}

    # --- time -------------------------------------------------------------------------------------------------------

    @contextmanager
    def clock_of(self, peer: Peer) -> Iterator[None]:
        """Set the time to that of a peer."""
        before, self.now = self.now, self.clocks[peer.id]
        try:
            yield
        finally:
            self.now = before

    def work(self) -> None:
        """Run loop iterations until no peer has pending work."""
        while self.due:
            peer = self.due.pop(0)
            if peer.engine is not None:
                with self.clock_of(peer):
                    # A scripted clock advance must not be detected as a stall.
                    peer.host.deadline = max(peer.host.deadline, self.now)
                    self.limits.background_size_min = 0 if peer.id in self.slow else math.inf
                    if self.extended and peer.role == "leader":
                        for other in peer.running.outbound.peers.values():
                            other.append_size_max = constants.PACKED_APPEND_SIZE_MAX
                    self.around_iteration(peer, lambda peer=peer: peer.run_step(peer.run_iteration))  # type: ignore[misc]

    def elapse(self, peer: Peer, until: float) -> None:
        """Move the clock of a peer forward to a time."""
        self.clocks[peer.id] = max(until, self.clocks[peer.id])
        peer.schedule(self.now)

    def start(self, *ids: str) -> None:
        for peer_id in ids or self.ids:
            self.clocks.setdefault(peer_id, self.now)
            with self.clock_of(self.peers[peer_id]):
                super().start(peer_id)
            # Polls are not delivered, so a change of members must not wait for them.
            self.peers[peer_id].running._promotion.can_start_change = lambda change, now: True

    def crash(self, *ids: str) -> None:
        super().crash(*ids)
        for peer_id in ids:
            self.syncs.pop(peer_id, None)

    def link_lost(self, peer: Peer, peer_id: str) -> None:
        """Do nothing: crashes go undetected, so that a crashed peer's messages can still be delivered."""

    def finish_sync(self, peer: Peer) -> None:
        """Finish the background sync of a peer."""
        self.syncs.pop(peer.id)()

    # --- links ------------------------------------------------------------------------------------------------------

    def cut_off(self, *groups: Iterable[str]) -> None:
        """Cut the links between these groups, and drop the messages in flight on them."""
        parts = [set(group) for group in groups]
        self.cut = {
            (a, b) for part in parts for other in parts if part is not other for a in part for b in other if a != b
        }
        for pair in self.cut:
            self.links.pop(pair, None)

    def deliver(self, source: str, target: str, frames: list[bytes]) -> None:
        frames = [frames[0], *to_append_entries(frames[1:])]
        held = Held(source, target, False, self.identity(source, target), frames[1], frames)
        self._requests[held.identity, frames[0]] = frames
        if held.message_type in _SHOWN:
            self._hold(held)

    def _deliver_reply(self, source: str, target: str, identity: int, frames: list[bytes]) -> None:
        name = self._routing_ids[target, source, identity]
        request = self._requests[name, frames[0]]
        self._hold(Held(source, target, True, name, request[1], frames, request))

    def _hold(self, held: Held) -> None:
        is_lost = (held.source, held.target) in self.cut
        self.on_message(held, is_lost)
        if not is_lost:
            self.links.setdefault((held.source, held.target), []).append(held)

    def hand_over(self, held: Held, *, identity: bytes | None = None) -> None:
        """Deliver a message over its own connection, or over a new one with this identity, and wake the receiver."""
        peer = self.peers[held.target]
        if not held.is_reply:
            peer.deliver("", [identity or held.identity, *held.frames])
        elif held.identity == self.identity(held.target, held.source):
            peer.deliver(held.source, held.frames)

    def is_stale(self, held: Held) -> bool:
        """Return whether a message is a reply to a connection that no longer exists."""
        return held.is_reply and held.identity != self.identity(held.target, held.source)
