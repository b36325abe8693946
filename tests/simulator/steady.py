"""Load without crashes or partitions, for comparing the commit loop with the engine (``--steady --compare``).

The other kinds of run are short, have small entries and fast links, and leave the loop at each fault. This one stays in
the loop while sizes, speeds and pauses vary, so it reaches the rules that adapt to them.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from simulator.cluster import SECRET, SimulatedCluster
from simulator.machine import KeyValueMachine, encode_command
from simulator.peer import SimulatedPeer
from simulator.thresholds import shrunk
from zmqraft import constants
from zmqraft.protocol import Protocols
from zmqraft.protocol.packing import pack_updates
from zmqraft.protocol.results import pack_queries
from zmqraft.server.engine.peers.remote_peer import BANDWIDTH_TTL

#: The loop keeps only ReadIndex requests with short identities, and an identity contains this name.
_CLIENT = "c"
#: The number of phases in a run. Each has its own speeds and sizes.
_PHASE_COUNT = 6
#: The number of requests in a phase.
_REQUEST_COUNT = 30
#: The choices for the size of a phase's largest update, in bytes.
_SIZES = (50, 50, 3000, 8000, 16_000, 32_000, 100_000)
#: The choices for the size from which the leader syncs in the background, in bytes.
_BACKGROUND_SIZES = (0, 10_000, 10_000, 512 * 1024, 512 * 1024)
#: The choices for the leader's bandwidth, in bytes per second.
_BANDWIDTHS = (1e9, 1e9, 2e6, 7e5, 4e5)
#: The choices for the extra latency of a follower's link, and for the duration of a peer's syncs, in seconds.
_LATENCIES_S = (0.0, 0.0, 0.004, 0.02, 0.04)
_SYNCS_S = (0.0,) * 8 + (0.002, 0.03, 0.06, 0.12)
#: The choices for the time between two requests, in seconds.
_GAPS_S = (0.0, 0.0, 0.001, 0.003, 0.01, 0.03, 0.1)
_QUERY_FRAMES = pack_queries([encode_command("get", "k")])
#: The default is far beyond what a run writes.
_THRESHOLDS = {("server.host.host", "_APPLY_QUEUE_SIZE_MAX"): 16_000}


class SteadyLoad:
    """A cluster and a client that never retries, so its requests do not depend on the replies."""

    def __init__(self, seed: int, trace_kept: int | None) -> None:
        random = self._random = Random(f"{seed} steady")
        cluster = self.cluster = SimulatedCluster(
            random.choice((2, 3, 3, 4)),
            seed,
            trace_kept=trace_kept,
            index_file_capacity=1024,
            peer_msg_data_size=random.choice((4096, 65536)),
        )
        cluster.make_machine = lambda peer: KeyValueMachine(inline=seed % 2 == 0)
        cluster.limits.background_size_min = random.choice(_BACKGROUND_SIZES)
        cluster.limits.uncommitted_count_max = random.choice((4, 64))
        for peer in cluster.peers.values():
            peer.allocation_size = 1024 * 1024  # The engine writes any batch that exceeds the preallocated space.
        self._size_max = 0

    def run(self) -> None:
        """Run all phases. Raises `Violation`."""
        with shrunk(_THRESHOLDS):
            self._run_phases()

    def _run_phases(self) -> None:
        cluster = self.cluster
        random = self._random
        cluster.start()
        long_pause = random.randrange(_PHASE_COUNT - 1)
        for phase in range(_PHASE_COUNT):
            leader = self._await_leader()
            self._vary_speeds(leader)
            self._size_max = random.choice(_SIZES)
            for _ in range(_REQUEST_COUNT):
                self._draw_request()(leader)
                cluster.run(random.choice(_GAPS_S))
            cluster.run(1.05 * BANDWIDTH_TTL if phase == long_pause else 0.3)
        self._stall_leader_disk()

    def _await_leader(self) -> SimulatedPeer:
        self.cluster.run_until(self.cluster.leader)
        leader = self.cluster.leader()
        assert leader is not None
        return leader

    def _stall_leader_disk(self) -> None:
        """Let the sync of one update exceed its timeout. Depending on the limit, it runs in the background."""
        leader = self._await_leader()
        leader.disk.sync_s = 2 * leader.settings.election_timeout_max
        self._size_max = _SIZES[0]
        self._update(leader)
        self.cluster.run(2 * leader.disk.sync_s)

    def _vary_speeds(self, leader: SimulatedPeer) -> None:
        network = self.cluster.network
        network.bandwidth[leader.id] = self._random.choice(_BANDWIDTHS)
        network.reply_loss = self._random.choice((0.0, 0.0, 0.05))
        for peer in self.cluster.alive:
            network.slow[leader.id, peer.id] = self._random.choice(_LATENCIES_S)
            peer.disk.sync_s = self._random.choice(_SYNCS_S)

    def _draw_request(self) -> Callable[[SimulatedPeer], None]:
        reads = (self._query, self._query_locally, self._read_index)
        requests = (self._update, self._update_directly, self._await_notice, *reads)
        return self._random.choices(requests, weights=(9, 2, 2, 1, 1, 1))[0]

    def _send(self, leader: SimulatedPeer, frames: list[bytes], id_size: int = 4) -> None:
        self.cluster.network.send(_CLIENT, leader.id, [self._random.randbytes(id_size), *frames])

    def _new_update(self, leader: SimulatedPeer) -> list[bytes]:
        """Return the frames of an update. Its timestamp may be from a clock that is far off."""
        random = self._random
        offset = leader.settings.request_id_ttl_accept_margin * random.choice((0, 0, 0, 0, 0, 0, 0.9, 1.1))
        request_id = int(leader.wall_seconds() + offset).to_bytes(4, "big") + random.randbytes(8)
        data = encode_command("get", "k" * random.randint(self._size_max // 3, self._size_max))
        return [request_id, *Protocols.REQUEST_UPDATE.encode_request(constants.REQUEST_UPDATE, SECRET, data)]

    def _update(self, leader: SimulatedPeer) -> None:
        self.cluster.network.send(_CLIENT, leader.id, self._new_update(leader))

    def _update_directly(self, leader: SimulatedPeer) -> None:
        request_id, _, secret, data = self._new_update(leader)
        if leader.host.loop is not None and leader.host.loop.inbox is not None:
            leader.host.loop.inbox.put(request_id, secret, *pack_updates([(request_id, data)]))

    def _query(self, leader: SimulatedPeer) -> None:
        id_size = self._random.choice((4, constants.ECHOED_ID_SIZE_MAX))
        self._send(leader, [constants.QUERY, SECRET, *_QUERY_FRAMES], id_size)

    def _query_locally(self, leader: SimulatedPeer) -> None:
        cluster = self.cluster
        if (reads := leader.running.open_reads) is not None:
            reads.on_local_reply = lambda *frames: cluster.trace.note(cluster.now, f"{leader.id} reads", frames)
            reads.add_local(self._random.randbytes(4), *_QUERY_FRAMES, leader.now())

    def _read_index(self, leader: SimulatedPeer) -> None:
        self._send(leader, [constants.READ_INDEX, SECRET])

    def _await_notice(self, leader: SimulatedPeer) -> None:
        peer_id = self._random.choice(self.cluster.ids)
        self._send(leader, Protocols.AWAIT_NOTICE.encode_request(constants.AWAIT_NOTICE, SECRET, peer_id))
