"""Outages that test the documented disk size. Each peer must catch up unaided, while the writes continue.

Random faults rarely fill a disk. So an outage begins when the peer is about to delete entries, and usually ends while
the leader still has all that the peer has missed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Final

from simulator.cluster import SPARE_ID
from simulator.disk_services import (
    MIB,
    WRITE_RATE,
    Defaults,
    Objects,
    PlainLog,
    Service,
    Setup,
    StateInMemory,
    StateOnDisk,
)
from simulator.environment import Violation
from simulator.peer import SimulatedPeer

#: The time limit for each step of a story, in virtual seconds.
_STEP_S: Final = 400.0
#: A peer has caught up if it lags by fewer entries.
_LAG_MAX: Final = 4
#: The number of disks that `Story.new_disks` replaces.
_REPLACEMENT_COUNT: Final = 3
#: The bytes that `Story.disks_fill` sends at once: twice what a leader may hold uncommitted.
_BURST_SIZE: Final = 256 * MIB
#: How often that story fills the disks.
_FILL_COUNT: Final = 2
#: The bytes of the reserve that ordinary updates must leave.
_RESERVE_LEFT: Final = 16 * MIB
_LARGE_DISK_SIZE: Final = 1024 * MIB


@dataclass(frozen=True)
class Plan:
    """What happens in one run. ``before`` and ``missed`` are the writes before and during the outage, in intervals."""

    kind: type[Service]
    story: str
    setup: Setup
    before: float
    missed: float

    @classmethod
    def draw(cls, seed: int) -> Plan:
        """Return the plan of a seed. Consecutive seeds go through all pairs of a kind and a story."""
        random = Random(f"{seed} disks")
        kind = KINDS[seed % len(KINDS)]
        story = list(STORIES)[seed // len(KINDS) % len(STORIES)]
        # These stories are long, so they leave out the large sizes.
        is_long = story in ("new disks", "dead member")
        kept_mib, state_mib = random.choice([each for each in kind.SIZES if not is_long or sum(each) <= 400])
        # The guide's condition: a snapshot takes no longer than it takes to write the retained entries.
        slowest_s = kept_mib * MIB / WRITE_RATE
        snapshot_s = slowest_s if story == "new disks" else random.choice((0.0, 0.0, slowest_s))
        setup = Setup(kept_mib, state_mib, random.choice((2, 2, 10)), random.choice((2, 20, 20)), snapshot_s)
        missed = random.choice((1, 1, 1, 1.7)) * random.uniform(0.85, 1.2)
        return cls(kind, story, setup, random.uniform(1.5, 2.3), missed)


class Story:
    """Runs a plan. `STORIES` lists the methods that cause an outage."""

    def __init__(self, service: Service, plan: Plan) -> None:
        self._service = service
        self._plan = plan

    def run(self) -> None:
        """Raise Violation if a disk fills, a write is refused, or a peer does not catch up."""
        self._service.start()
        STORIES[self._plan.story](self)
        self.finish()

    def finish(self) -> None:
        """Wait until the running peers have caught up, and keep writing for a while."""
        self._catch_up()
        # A late snapshot takes its toll only afterward.
        self._write(1.0)

    def follower_returns(self) -> None:
        """A follower is down for a while."""
        _, follower, _ = self._leave_follower_behind()
        self._service.start(follower.id)

    def leader_dies(self) -> None:
        """The quorum needs the follower as soon as it returns."""
        leader, follower, _ = self._leave_follower_behind()
        self._service.kill(leader.id)
        self._service.start(follower.id)

    def cold_start(self) -> None:
        """A restarted leader knows of no commits, so the follower can apply nothing before it has stored everything."""
        leader, follower, other = self._leave_follower_behind()
        self._service.kill(leader.id)
        self._service.kill(other.id)
        self._service.start(follower.id, other.id)

    def leader_is_cut_off(self) -> None:
        """The peer that falls behind keeps running, and has uncommitted entries."""
        self._write(self._plan.before)
        _, *followers = self._peers()
        self._service.partition([peer.id for peer in followers])
        self._write(self._plan.missed)
        self._service.heal()

    def non_member_returns(self) -> None:
        """A peer that waits to be added is down for a while."""
        self._service.add("4", [*self._service.ids])
        self._interrupt_non_member("4")

    def replica_returns(self) -> None:
        """A read replica is down for a while."""
        self._service.add_spare()
        self._interrupt_non_member(SPARE_ID)

    def _interrupt_non_member(self, peer_id: str) -> None:
        service = self._service
        service.start(peer_id)
        self._write(self._plan.before)
        self._catch_up()
        service.kill(peer_id)
        self._write(self._plan.missed)
        service.start(peer_id)

    def new_disks(self) -> None:
        """One leader after another loses its disk. Each copies its successor's log, so any excess could add up."""
        self._write(self._plan.before)
        for _ in range(_REPLACEMENT_COUNT):
            leader, *_ = self._peers()
            self._service.wipe(leader.id)
            self._service.start(leader.id)
            self._catch_up()
            # The guide asks for this wait. Without it, slow snapshots let each copy grow beyond the previous one.
            self._service.run_until(self._has_normal_logs, _STEP_S, "the logs to shrink")

    def dead_member(self) -> None:
        """A member dies before the first snapshot, and the others restart. They must keep deleting entries."""
        service = self._service
        service.is_writing = False
        *others, dead = self._peers()
        service.run(3.0)
        service.kill(dead.id)
        for peer in others:
            service.kill(peer.id)
            service.start(peer.id)
        service.is_writing = True
        # `finish` writes the last interval.
        self._write(service.disk_size() / self._plan.setup.interval_size - 1)

    def disks_fill(self) -> None:
        """Other files take the space on all disks, or on the followers'. Bursts of writes go to changing leaders."""
        service = self._service
        random = Random(f"{service.seed} bursts")
        self._write(self._plan.before)
        service.is_writing = False
        for _ in range(_FILL_COUNT):
            service.run(self._plan.setup.snapshot_s + 10.0)
            peers = self._peers()[random.choice((0, 0, 1)) :]
            free_size = (random.randint(100, 250) + self._plan.setup.state_mib) * MIB
            # The leader protects only a quorum's reserves, so no peer may get more room than another.
            waiting_size_min = min(map(_waiting_size, peers))
            for peer in peers:
                # Large disks have the full reserve.
                peer.disk.foreign_size = _LARGE_DISK_SIZE
                free, size = peer.disk.free_space("/")
                lead = _waiting_size(peer) - waiting_size_min
                peer.disk.capacity = size - _LARGE_DISK_SIZE - free + free_size - lead
            self._write_bursts(random)
            for peer in service.alive:
                peer.disk.capacity = 4 * service.disk_size()
        service.run(10.0)
        service.is_writing = True

    def _write_bursts(self, random: Random) -> None:
        """Watch the reserves until a peer frees space. From then on, a majority may outgrow the disk of the third."""
        service = self._service
        snapshots = [peer.log.snapshot.index for peer in service.alive]

        def has_compacted() -> bool:
            return snapshots != [peer.log.snapshot.index for peer in service.alive]

        def is_over(end: float) -> bool:
            for peer in service.alive:
                free, _ = peer.disk.free_space("/")
                if free < _RESERVE_LEFT:
                    raise Violation("reserve used up", f"{peer.id} has {free / MIB:.0f} MiB left")
            return service.now >= end or has_compacted()

        for action in (self._burst, self._change_leader) * 3:
            service.run_until(partial(is_over, service.now + random.uniform(1.0, 3.0)), _STEP_S, "the next burst")
            if has_compacted():
                return
            action()

    def _burst(self) -> None:
        self._service.write_burst(_BURST_SIZE)

    def _change_leader(self) -> None:
        if (leader := self._service.leader()) is not None:
            leader.call_soon(lambda: leader.running.transfer.begin(None, leader.now(), "a test", force=False))

    def _has_normal_logs(self) -> bool:
        setup = self._plan.setup
        size_max = setup.kept_mib * MIB + 1.5 * setup.interval_size + 2 * WRITE_RATE
        logs = (peer.log for peer in self._service.alive)
        return all(log.size_between(log.first_index, log.last_index) <= size_max for log in logs)

    def _leave_follower_behind(self) -> list[SimulatedPeer]:
        """Return the leader, a stopped follower that has missed entries, and the other follower."""
        self._write(self._plan.before)
        peers = self._peers()
        self._service.kill(peers[1].id)
        self._write(self._plan.missed)
        return peers

    def _peers(self) -> list[SimulatedPeer]:
        """Return the running peers, with the leader first."""
        service = self._service
        service.run_until(service.leader, _STEP_S, "a leader")
        return sorted(service.alive, key=lambda peer: peer is not service.leader())

    def _write(self, interval_count: float) -> None:
        service = self._service
        end = service.written_size + interval_count * self._plan.setup.interval_size
        service.run_until(lambda: service.written_size >= end, _STEP_S, "the writes")

    def _catch_up(self) -> None:
        service = self._service
        committed = service.invariants.committed
        old_count = len(committed)

        def is_current(peer: SimulatedPeer) -> bool:
            is_admitted = peer.running.raft.is_admitted or peer.id in ("4", SPARE_ID)
            return peer.running.last_applied > max(old_count, len(committed) - _LAG_MAX) and is_admitted

        service.run_until(lambda: all(map(is_current, service.alive)), _STEP_S, "all peers to catch up")


def _waiting_size(peer: SimulatedPeer) -> int:
    """Return the bytes that a peer need not keep free, because it has already written its next snapshot."""
    return 0 if peer.host.compactor.policy.waiting is None else peer.log.snapshot.size


KINDS: Final = (PlainLog, StateInMemory, StateOnDisk, Defaults, Objects)
STORIES: Final[dict[str, Callable[[Story], None]]] = {
    "follower returns": Story.follower_returns,
    "leader dies": Story.leader_dies,
    "cold start": Story.cold_start,
    "leader is cut off": Story.leader_is_cut_off,
    "non-member returns": Story.non_member_returns,
    "new disks": Story.new_disks,
    "dead member": Story.dead_member,
    "replica returns": Story.replica_returns,
    "disks fill": Story.disks_fill,
}
