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
from zmqraft import constants
from zmqraft.protocol import Protocols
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
#: The choices for the leader's bandwidth, in bytes per second.
_BANDWIDTHS = (1e9, 1e9, 2e6, 7e5, 4e5)
#: The choices for the extra latency of a follower's link, and for the duration of a peer's syncs, in seconds.
_LATENCIES_S = (0.0, 0.0, 0.004, 0.02, 0.04)
_SYNCS_S = (0.0,) * 6 + (0.002, 0.03, 0.06)
#: The choices for the time between two requests, in seconds.
_GAPS_S = (0.0, 0.0, 0.001, 0.003, 0.01, 0.03, 0.1)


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
        cluster.limits.background_size_min = random.choice((10_000, 512 * 1024))
        cluster.limits.uncommitted_count_max = random.choice((4, 64))
        for peer in cluster.peers.values():
            peer.allocation_size = 1024 * 1024  # The engine writes any batch that exceeds the preallocated space.
        self._size_max = 0

    def run(self) -> None:
        """Run all phases. Raises `Violation`."""
        cluster = self.cluster
        random = self._random
        cluster.start()
        long_pause = random.randrange(_PHASE_COUNT - 1)
        for phase in range(_PHASE_COUNT):
            cluster.run_until(cluster.leader)
            leader = cluster.leader()
            assert leader is not None
            self._vary_speeds(leader)
            self._size_max = random.choice(_SIZES)
            for _ in range(_REQUEST_COUNT):
                self._draw_request()(leader)
                cluster.run(random.choice(_GAPS_S))
            cluster.run(1.05 * BANDWIDTH_TTL if phase == long_pause else 0.3)

    def _vary_speeds(self, leader: SimulatedPeer) -> None:
        network = self.cluster.network
        network.bandwidth[leader.id] = self._random.choice(_BANDWIDTHS)
        network.reply_loss = self._random.choice((0.0, 0.0, 0.05))
        for peer in self.cluster.alive:
            network.slow[leader.id, peer.id] = self._random.choice(_LATENCIES_S)
            peer.disk.sync_s = self._random.choice(_SYNCS_S)
        if self._random.random() < 0.15:
            leader.disk.sync_s = 1.1 * leader.settings.election_timeout_max

    def _draw_request(self) -> Callable[[SimulatedPeer], None]:
        requests = (self._update, self._update_directly, self._query, self._read_index, self._await_notice)
        return self._random.choices(requests, weights=(8, 2, 1, 1, 2))[0]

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
        frames = self._new_update(leader)
        if leader.host.loop is not None:
            leader.host.loop.inbox.put([constants.LOCAL_IDENTITY, *frames])

    def _query(self, leader: SimulatedPeer) -> None:
        id_size = self._random.choice((4, constants.ECHOED_ID_SIZE_MAX))
        self._send(leader, [constants.QUERY, SECRET, *pack_queries([encode_command("get", "k")])], id_size)

    def _read_index(self, leader: SimulatedPeer) -> None:
        self._send(leader, [constants.READ_INDEX, SECRET])

    def _await_notice(self, leader: SimulatedPeer) -> None:
        peer_id = self._random.choice(self.cluster.ids)
        self._send(leader, Protocols.AWAIT_NOTICE.encode_request(constants.AWAIT_NOTICE, SECRET, peer_id))
