"""Checks the simulator's invariants on a virtual cluster after each event (tests/faults.md, "Invariants")."""

from __future__ import annotations

from simulator.invariants import Agreement, fingerprints
from support.virtual.virtual_cluster import VirtualCluster
from zmqraft.protocol import EntryBatch
from zmqraft.server.engine.peers.inbound import configurations_of


class Invariants(Agreement):
    def __init__(self, cluster: VirtualCluster) -> None:
        super().__init__()
        self._cluster = cluster
        # By peer: its incarnation, and how many of its applied entries were checked.
        self._checked: dict[str, tuple[int, int]] = {}

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated or a peer has failed."""
        for peer in self._cluster.peers.values():
            assert peer.failure is None, f"peer {peer.id}: {peer.failure}"
        self.check_running()

    def check_running(self) -> None:
        """Raise AssertionError if a running peer violates an invariant."""
        for peer in self._cluster.peers.values():
            if peer.engine is None:
                continue
            incarnation, count = self._checked.get(peer.id, (0, 0))
            if incarnation != peer.incarnation:
                self.on_restart(peer.id)
                count = 0
            self.check_state(peer.id, peer.engine)
            new = peer.applied[count:]
            for entry, found in zip(new, fingerprints(EntryBatch.from_entries(new)) if new else (), strict=True):
                self.check_committed(peer.id, entry.index, found)
            self._checked[peer.id] = (peer.incarnation, len(peer.applied))

    def forget(self, peer_id: str) -> None:
        """Forget a peer that starts again with an empty disk."""
        self._seen.pop(peer_id, None)

    def check_end(self) -> None:
        """Check that every peer uses the last configuration in its log."""
        for peer in self._cluster.peers.values():
            indexes = [index for index in peer.log.config_indexes() if index >= peer.log.first_index]
            raft = peer.running.raft
            if indexes and peer.log.last_index == raft.log.last_index:
                ((_, configuration),) = configurations_of(peer.log.read(indexes[-1], indexes[-1], 0))
                assert (raft.configuration, raft.configurations.current_index) == (configuration, indexes[-1])
