"""A simulated process that repairs its log before it starts: the real `Repair` on the simulated network and disk."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from simulator.disk import PowerCut
from zmqraft.errors import CorruptionError, StorageError
from zmqraft.server.engine.repair import Repair
from zmqraft.storage import RaftPersistence

if TYPE_CHECKING:
    from simulator.cluster import SimulatedCluster
    from simulator.peer import SimulatedPeer


class SimulatedRepair:
    """Runs the repair of a stopped peer, until that is done, its disk fails, or the peer is started again.

    Args:
        cluster: Routes the peer's messages here meanwhile.
        peer: The peer, whose start has failed with ``error``.
        error: The corruption.
        on_end: Called with the error of the disk, or with None if the log can be opened again.

    Raises:
        CorruptionError: The corruption cannot be repaired.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        peer: SimulatedPeer,
        error: CorruptionError,
        on_end: Callable[[BaseException | None], None],
    ) -> None:
        self._cluster = cluster
        self._peer = peer
        self._on_end = on_end
        settings = peer.settings
        state = RaftPersistence.open(settings.data.raft_path, peer_id=peer.id, cluster=settings.secret, fs=peer.disk)
        random = Random(f"{cluster.seed} repair {peer.id} {cluster.now}")
        self._repair = Repair(settings, state, error, random, peer.disk)
        self.routing_id = self._repair.routing_id
        self.describe = self._repair.describe
        self._wakes_at = -1.0
        cluster.repairs[peer.id] = self
        cluster.network.reset_all(peer.id)
        cluster.call_at(cluster.now, self._step)

    def on_request(self, frames: list[bytes]) -> None:
        def respond() -> None:
            if (reply := self._repair.receive(frames, self._peer.wall_seconds())) is not None:
                self._cluster.network.reply(reply[0], reply[1:])

        self._step(respond)

    def on_reply(self, peer_id: str, frames: list[bytes]) -> None:
        self._step(lambda: self._repair.receive_reply(peer_id, frames, self._cluster.now))

    def _step(self, handle: Callable[[], None] = lambda: None) -> None:
        cluster = self._cluster
        if cluster.repairs.get(self._peer.id) is not self:
            return
        try:
            handle()
            for peer_id in self._repair.take_resets(cluster.now):
                cluster.network.close(self._peer.id, peer_id)
            for peer_id, frames in self._repair.take_requests(cluster.now):
                cluster.network.send(self._peer.id, peer_id, frames)
        except (PowerCut, StorageError, OSError) as failure:
            self._end(failure)
            return
        if self._repair.is_done:
            self._end(None)
        elif self._wakes_at != self._repair.deadline:
            self._wakes_at = self._repair.deadline
            cluster.call_at(self._wakes_at, self._step)

    def _end(self, failure: BaseException | None) -> None:
        cluster = self._cluster
        peer = self._peer
        cluster.trace.note(cluster.now, f"{peer.id} ends its repair: {failure or 'done'}")
        if not self._repair.is_restored:
            cluster.invariants.on_repair(peer.id)
        if isinstance(failure, PowerCut):
            cluster.power_cut(peer.id)
        else:
            cluster.kill(peer.id)
        self._on_end(failure)
