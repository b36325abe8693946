"""A lossy broadcast: the real `BroadcastStateMachine`, without its socket."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random

from simulator.cluster import SECRET, SimulatedCluster
from simulator.peer import SimulatedPeer
from zmqraft.api import PeerHandle
from zmqraft.constants import BROADCAST_HEARTBEAT_INTERVAL
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.server.transport.broadcast import BroadcastStateMachine
from zmqraft.storage import StatePersistence

#: The choices for the probability that a message is lost. With 1, the publisher is named, but unreachable.
_LOSSES = (0.0, 0.05, 0.3, 0.3, 1.0)
#: The latencies of messages, in seconds. The long one lets a fetch overtake the broadcast.
_DELAYS_S = (0.001,) * 9 + (0.03,)


@dataclass(slots=True)
class SubSocket:
    """A connection from the machine ``host_id`` to the publisher in one process of a peer."""

    host_id: str
    peer: SimulatedPeer
    incarnation: int
    on_message: Callable[[list[bytes]], None]
    #: The arrival time of the latest message, which keeps delivery in order.
    arrives_at: float = 0.0

    @property
    def is_broken(self) -> bool:
        """Whether the publisher's process has ended."""
        return self.peer.incarnation != self.incarnation


class LossyBroadcast:
    """Carries published messages to the open ``sockets``. Its losses continue after the faults are healed."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.sockets: list[SubSocket] = []
        self._cluster = cluster
        self._random = Random(f"{cluster.seed} broadcast")
        self._loss = self._random.choice(_LOSSES)

    def new_publisher(self, peer: SimulatedPeer, persistence: StatePersistence | None = None) -> BroadcastStateMachine:
        """Return a publisher for a peer that is starting."""
        return _Publisher(peer, self._cluster.url_of(peer.id), partial(self._send, peer), persistence)

    def _send(self, peer: SimulatedPeer, frames: list[bytes]) -> None:
        cluster = self._cluster
        for socket in self.sockets:
            if socket.peer is not peer or socket.is_broken:
                continue
            direction = (peer.id, socket.host_id)
            if direction in cluster.network.cut or self._random.random() < self._loss:
                continue
            delay = self._random.choice(_DELAYS_S) + cluster.network.slow.get(direction, 0.0)
            socket.arrives_at = max(socket.arrives_at, cluster.now + delay)
            cluster.call_at(socket.arrives_at, partial(socket.on_message, frames))


class _Publisher(BroadcastStateMachine):
    # Otherwise, the override of `start` would count as application code, which runs in the applier thread.
    _runs_in_peer_thread = True

    def __init__(
        self, peer: SimulatedPeer, url: str, send: Callable[[list[bytes]], None], persistence: StatePersistence | None
    ) -> None:
        super().__init__(url, persistence=persistence)
        self._now = peer.now
        self._send = send

    def start(self, peer: PeerHandle) -> None:
        self._peer = peer
        self._has_had_subscribers = True

    def _publish(self, entries: EntryBatch | None) -> None:
        frames = [] if entries is None else entries.frames()
        self._send(Protocols.STATE_BROADCAST.encode_request(SECRET, self._term, self._last_applied, frames))
        self._heartbeat_at = self._now() + BROADCAST_HEARTBEAT_INTERVAL
