"""Causes the planned faults in a cluster, and heals everything at the end.

The victim of a fault is chosen when the fault begins, so that it is a peer that is running. A fault counts as delivered
only when it has had an effect.
"""

from __future__ import annotations

import contextlib
import itertools
import struct
from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random

from zmqraft.constants import ENTRY_HEADER_SIZE
from zmqraft.core.quorum import is_quorum
from zmqraft.errors import CorruptionError, StorageError
from zmqraft.server.engine.peers.snapshot_transfer import requests_up_to
from zmqraft.server.runtime.repair import begin_snapshot
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile
from zmqraft.storage.recovery.repair import CorruptEntries, find_corrupt_entries, repair_entries
from zmqraft.testing.simulator.clients import SimulatedClient
from zmqraft.testing.simulator.cluster import SimulatedCluster
from zmqraft.testing.simulator.disk import DISK_SIZE, PowerCut, SimulatedDisk
from zmqraft.testing.simulator.fault_plan import Fault
from zmqraft.testing.simulator.peer import SimulatedPeer
from zmqraft.testing.simulator.programs import Programs
from zmqraft.testing.simulator.protocol_invariants import Violation

__all__ = ["Faults"]

#: New peers join only while the cluster has fewer peers than this.
_PEERS_MAX = 7
#: What a crash of zmq-raft leaves without data: the number of entries, and the size of each in bytes.
_UNWRITTEN_ENTRIES_MAX = 3
_UNWRITTEN_SIZE_MAX = 600


class Faults:
    """Causes faults in a cluster. ``delivered`` counts the faults that had an effect, by kind."""

    def __init__(self, cluster: SimulatedCluster, faults: list[Fault], programs: Programs | None = None) -> None:
        self.delivered: Counter[str] = Counter()
        self._begun: set[str] = set()
        self._cluster = cluster
        self._network = cluster.network
        self._programs = programs
        self._over = False
        # For each fault with a duration: its kind, and a function that returns whether it has had an effect.
        self._notes: list[tuple[str, Callable[[], bool]]] = []
        # When the peers that are down start again.
        self._starts: dict[str, float] = {}
        # The kinds of faults that may never find an occasion.
        self._impossible: set[str] = set()
        # The peers with a damaged entry, and the index of that entry.
        self._lost: dict[str, int] = {}
        self._failures: dict[str, int] = {}
        self._wipes_voter = False
        # Power cuts that wait for an occasion: the action, the number of changes to the disk after it, and the
        # duration.
        self._waiting: list[tuple[str, int, float]] = []
        #: The client that asks for membership changes. It is created by the first one.
        self.operator: SimulatedClient | None = None
        cluster.on_end = self._ended
        cluster.on_refusal = self._refused
        cluster.on_occasion = self._on_occasion
        for fault in faults:
            cluster.at(fault.at, lambda fault=fault: self._begin(fault))  # type: ignore[misc]

    # --- beginning and ending -----------------------------------------------------------------------------------------

    def _begin(self, fault: Fault) -> None:
        cluster = self._cluster
        if self._over:
            return
        if not cluster.alive:
            cluster.at(cluster.now + 0.1, lambda: self._begin(fault))
            return
        self._begun.add(fault.kind)
        cluster.trace.note(cluster.now, f"*** {fault}")
        getattr(self, "_" + fault.kind.replace(" ", "_"))(fault, Random(fault.number))

    def _last(
        self,
        fault: Fault,
        begin: Callable[[], None],
        end: Callable[[], None],
        has_come: Callable[[], bool] = lambda: True,
    ) -> None:
        """Begin a fault now, and end it after its duration. If it has had no effect by then, let it go on."""
        begin()

        def over() -> None:
            if self._over:
                return
            if has_come():
                self._cluster.trace.note(self._cluster.now, f"*** end of {fault.kind} (#{fault.number})")
                end()
            else:
                # Another fault may have ended this one.
                begin()
                self._cluster.at(self._cluster.now + 0.2, over)

        self._notes.append((fault.kind, has_come))
        self._cluster.at(self._cluster.now + fault.duration, over)

    def _retry(self, fault: Fault) -> None:
        """Try a fault again a little later. If it never becomes possible, that is no error."""
        self._impossible.add(fault.kind)
        self._cluster.at(self._cluster.now + 0.15, lambda: self._begin(fault))

    def _counted(self, *counters: str) -> Callable[[], bool]:
        """Return a function that says whether one of the network's counters has changed since now."""
        counts = self._network.counts
        before = [counts[counter] for counter in counters]
        return lambda: any(counts[counter] > was for counter, was in zip(counters, before, strict=True))

    def _victim(self, random: Random) -> SimulatedPeer:
        """Choose a running peer. Members are more likely than others, and the leader is the most likely."""
        candidates, leader = self._cluster.alive, self._cluster.leader()
        if leader is not None:
            members = leader.running.raft.configuration
            candidates += [leader, *(peer for peer in candidates if peer.id in members)]
        return random.choice(candidates)

    # --- links --------------------------------------------------------------------------------------------------------

    def _partition(self, fault: Fault, random: Random) -> None:
        cluster, network = self._cluster, self._network

        attempts = 0

        def begin() -> None:
            nonlocal attempts
            attempts += 1
            ids = random.sample(cluster.ids, len(cluster.ids))
            if (leader := cluster.leader()) is not None and (attempts > 1 or random.random() < 0.75):
                ids.sort(key=lambda peer_id: peer_id != leader.id)
            network.cut |= self._ways(int(fault.value), ids)
            if leader is None or not leader.running.link_urls:
                # A leader without links has no peers, so cut it off from the clients.
                network.cut |= {(name, ids[0]) for name in cluster.clients}

        self._last(
            fault,
            begin,
            lambda: network.heal(breaking=random.choice((0.0, 0.5, 1.0))),
            self._counted("stalled"),
        )

    @staticmethod
    def _ways(shape: int, ids: list[str]) -> set[tuple[str, str]]:
        """Return the links to cut: one peer isolated (most often), two halves, a ring, one peer that cannot send, two
        peers that cannot reach each other, one peer that cannot receive, or all links."""
        pairs = {(a, b) for a in ids for b in ids if a != b}
        if not pairs:
            return pairs
        first, half = ids[0], set(ids[: len(ids) // 2])
        if shape <= 0:
            return {(a, b) for a, b in pairs if first in (a, b)}
        if shape == 1:
            return {(a, b) for a, b in pairs if (a in half) != (b in half)}
        if shape == 2:
            near = {(ids[i], ids[(i + 1) % len(ids)]) for i in range(len(ids))}
            return {(a, b) for a, b in pairs if (a, b) not in near and (b, a) not in near} or {(first, ids[-1])}
        if shape == 3:
            return {(a, b) for a, b in pairs if a == first}
        if shape == 4:
            return {(first, ids[-1]), (ids[-1], first)}
        if shape == 5:
            return {(a, b) for a, b in pairs if b == first}
        return pairs

    def _rate_of(self, fault: Fault, attribute: str, counter: str) -> None:
        network = self._network
        values = itertools.chain((fault.value,), itertools.repeat(0.7))
        self._last(
            fault,
            lambda: setattr(network, attribute, next(values)),
            lambda: setattr(network, attribute, 0.0),
            self._counted(counter),
        )

    def _loss(self, fault: Fault, random: Random) -> None:
        self._rate_of(fault, "loss", "broken")

    def _reply_loss(self, fault: Fault, random: Random) -> None:
        self._rate_of(fault, "reply_loss", "dropped")

    def _duplicates(self, fault: Fault, random: Random) -> None:
        self._rate_of(fault, "duplicates", "duplicated")

    def _delay(self, fault: Fault, random: Random) -> None:
        network = self._network
        self._last(
            fault,
            lambda: setattr(network, "delay_max", max(fault.value, 0.02)),
            lambda: setattr(network, "delay_max", 0.001),
            self._counted("delayed"),
        )

    def _slow_link(self, fault: Fault, random: Random) -> None:
        """Slow down the links between a peer and all others or one other, in one or both directions."""
        network = self._network
        victim = self._victim(random).id
        others = [name for name in (*self._cluster.ids, *self._cluster.clients) if name != victim]
        if random.random() < 0.5:
            others = [random.choice(others)]
        ways = random.choice((1, 2, 3))
        slow = [(victim, other) for other in others if ways & 1] + [(other, victim) for other in others if ways & 2]

        def begin() -> None:
            network.slow.update(dict.fromkeys(slow, fault.value))

        def end() -> None:
            for way in slow:
                network.slow.pop(way, None)

        self._last(fault, begin, end)

    def _reconnect(self, fault: Fault, random: Random) -> None:
        for _ in range(int(fault.value)):
            source = random.choice([*self._cluster.ids, *self._cluster.clients])
            target = random.choice([peer_id for peer_id in self._cluster.ids if peer_id != source] or [source])
            self._network.reset(source, target)
            self.delivered["reconnect"] += 1

    def _misrouting(self, fault: Fault, random: Random) -> None:
        """Let links of a peer lead to the wrong peers. The connections outlast the fault."""
        network, source, ids = self._network, self._victim(random).id, self._cluster.ids
        wrong = random.choice(ids)
        links = [(source, target) for target in ids if target not in (source, wrong) and random.random() < 0.7]

        def begin() -> None:
            for link in links:
                network.misrouted[link] = wrong
                network.reset(*link)

        def end() -> None:
            for link in links:
                network.misrouted.pop(link, None)

        self._last(fault, begin, end)

    def _half_open(self, fault: Fault, random: Random) -> None:
        """Let a firewall forget the connections of a peer. TCP keepalive notices that after the fault's duration."""
        self._network.forget(self._victim(random).id, fault.duration)
        self.delivered["half open"] += 1

    def _low_bandwidth(self, fault: Fault, random: Random) -> None:
        bandwidth, victim = self._network.bandwidth, self._victim(random).id
        self._last(fault, lambda: bandwidth.update({victim: fault.value}), bandwidth.clear)

    # --- processes and machines ---------------------------------------------------------------------------------------

    def _kill(self, fault: Fault, random: Random) -> None:
        victim = self._victim(random)
        self._cluster.kill(victim.id)
        self.delivered["kill"] += 1
        self._start_later(victim.id, fault.duration)

    def _power_cut(self, fault: Fault, random: Random) -> None:
        victim = self._victim(random)
        if fault.value < 5:
            self._cut_power(victim.id, fault.duration)
            return
        # Cut the power at the n-th change to the disk from now on, or a little later if there are not so many.
        victim.disk.cut_after = int(fault.value) - 5
        incarnation = victim.incarnation

        def at_last() -> None:
            if victim.incarnation == incarnation and not self._over:
                self._cut_power(victim.id, fault.duration)
            elif not self.delivered["power cut"]:
                # Another fault has ended the process before.
                self._begin(fault)

        self._cluster.at(self._cluster.now + 0.3, at_last)

    def _power_cut_in_the_middle(self, fault: Fault, random: Random) -> None:
        """Cut the power of the next peer that does a certain thing, after a few more changes to its disk."""
        what = random.choice(("election", "file", *2 * ("configuration", "truncation", "installation")))
        # An installation takes the most changes.
        changes = fault.value * 2 if what == "installation" else fault.value
        self._waiting.append((what, int(changes), fault.duration))
        # The occasion may never come.
        self._impossible.add(fault.kind)

    def _on_occasion(self, peer: SimulatedPeer, what: str) -> None:
        if what == "vote" and self._wipes_voter:
            self._wipes_voter = False
            self._cluster.at(self._cluster.now + 0.003, partial(self._wipe, peer, 0.0))
        waiting = next((waiting for waiting in self._waiting if waiting[0] == what), None)
        if waiting is None or self._over:
            return
        self._waiting.remove(waiting)
        _, peer.disk.cut_after, seconds = waiting
        self._cluster.trace.note(self._cluster.now, f"*** {peer.id}: power cut in the middle of the {what}")
        self.delivered["power cut in the middle"] += 1
        incarnation = peer.incarnation

        def at_last() -> None:
            if peer.incarnation == incarnation and not self._over:
                self._cut_power(peer.id, seconds)

        self._cluster.at(self._cluster.now + 0.05, at_last)

    def _cut_power(self, peer_id: str, seconds: float) -> None:
        self._cluster.power_cut(peer_id)
        self.delivered["power cut"] += 1
        self._start_later(peer_id, seconds)

    def _power_cut_of_all(self, fault: Fault, random: Random) -> None:
        for peer in self._cluster.alive:
            self._cluster.power_cut(peer.id)
            self.delivered["power cut of all"] += 1
            self._start_later(peer.id, fault.duration * random.random())

    def _start_later(self, peer_id: str, seconds: float) -> None:
        cluster = self._cluster
        when = self._starts[peer_id] = cluster.now + max(seconds, 0.01)

        def start() -> None:
            peer = cluster.peers[peer_id]
            if self._starts.get(peer_id) == when and peer.engine is None and not peer.is_gone:
                del self._starts[peer_id]
                cluster.start(peer_id)
                self._started(peer)

        cluster.at(when, start)

    def _started(self, peer: SimulatedPeer) -> None:
        if peer.engine is not None and self._lost.pop(peer.id, None) is not None:
            # The peer has repaired the bit or asked the other peers, and `Invariants.log_opened` has found nothing
            # missing.
            self.delivered["flipped bit"] += 1

    def _ended(self, peer: SimulatedPeer, failure: BaseException) -> None:
        if isinstance(failure, PowerCut):
            self.delivered["power cut"] += 1
            self._start_later(peer.id, 0.2)
        elif self._is_excused(peer, failure):
            self._start_later(peer.id, 0.3)
        else:
            raise Violation("failure", f"{peer.id} stopped: {failure}") from failure

    def _is_excused(self, peer: SimulatedPeer, failure: BaseException) -> bool:
        """Return whether a peer had to stop, because its disk has failed since the last call."""
        failures = peer.disk.failed_syncs + peer.disk.refused_writes
        is_new = failures > self._failures.get(peer.id, 0)
        self._failures[peer.id] = failures
        return is_new and isinstance(failure, StorageError)

    def _refused(self, peer: SimulatedPeer, failure: BaseException) -> None:
        if isinstance(failure, CorruptionError) and self._is_doubtful(peer, failure):
            self._mend(peer, failure)
        elif self._is_excused(peer, failure):
            self._start_later(peer.id, 0.3)
        else:
            raise Violation("refusal", f"{peer.id} does not start: {failure}") from failure

    def _is_doubtful(self, peer: SimulatedPeer, failure: CorruptionError) -> bool:
        """Return whether a peer rightly distrusts an entry: a bit in it has flipped, or a torn write looks the same."""
        return peer.id in self._lost or not self._cluster.invariants.holds(peer.id, failure.index or 0)

    def _mend(self, peer: SimulatedPeer, failure: CorruptionError) -> None:
        """Repair the log like `open_repaired`, with the committed entries or the snapshot of another peer."""
        damage = find_corrupt_entries(failure, fs=peer.disk)
        if damage is None:
            raise Violation("refusal", f"{peer.id} cannot be repaired: {failure}") from failure
        others = [other for other in self._cluster.alive if self._cluster.invariants.holds(other.id, damage.last)]
        if others:
            # If the disk is full or fails meanwhile, the peer tries again later.
            with contextlib.suppress(StorageError, OSError):
                self._mend_from(others[0], peer, damage)
        # One bit may have damaged two entries, or no peer can help yet. Then the peer tries again.
        self._start_later(peer.id, 0.1)

    def _mend_from(self, other: SimulatedPeer, peer: SimulatedPeer, damage: CorruptEntries) -> None:
        if other.log.first_index <= damage.first:
            is_whole = False
            try:
                is_whole = repair_entries(damage.path, other.log.read(damage.first, damage.last, 1 << 20), fs=peer.disk)
            finally:
                if not is_whole:
                    self._cluster.invariants.log_cut(peer.id)
            return
        self._cluster.invariants.log_cut(peer.id)
        snapshot = other.log.snapshot
        peers = None if snapshot.context.peers is None else (snapshot.context.peers_index, snapshot.context.peers)
        requests = requests_up_to(other.log, snapshot.index, in_full=True)
        writer = begin_snapshot(
            peer.settings.data, peer.persistence, snapshot.index, snapshot.term, peers, requests, fs=peer.disk
        )
        for chunk in snapshot.chunks():
            writer.write(chunk)
        writer.finish().close()

    def _new_program(self, fault: Fault, random: Random) -> None:
        """Replace the program of a peer by the old or the new one. Other peers only restart."""
        victim = self._victim(random)
        if self._programs is not None:
            self._programs.change(victim, random)
        self._cluster.kill(victim.id)
        self.delivered["new program"] += 1
        self._start_later(victim.id, fault.duration)

    def _altered_state(self, fault: Fault, random: Random) -> None:
        if self._programs is None or not self._programs.alter(self._victim(random)):
            self._retry(fault)
        else:
            self.delivered["altered state"] += 1

    def _pause(self, fault: Fault, random: Random) -> None:
        victim = self._victim(random)
        victim.paused_until = self._cluster.now + fault.duration
        self.delivered["pause"] += 1

    # --- disks --------------------------------------------------------------------------------------------------------

    def _wiped_disk(self, fault: Fault, random: Random) -> None:
        """Replace the disk of a peer, now or right after its next vote, if the others can elect a leader without it."""
        if fault.value < 0.3:
            self._wipes_voter = True
            self._impossible.add(fault.kind)
        elif not self._wipe(self._victim(random), fault.duration):
            self._retry(fault)

    def _wipe(self, victim: SimulatedPeer, seconds: float) -> bool:
        cluster, invariants = self._cluster, self._cluster.invariants
        rest = [peer_id for peer_id in cluster.ids if peer_id != victim.id and invariants.is_admitted(peer_id)]
        known = [invariants.configurations[peer_id] for peer_id in cluster.ids if invariants.is_admitted(peer_id)]
        if (
            self._over
            or self._lost
            or victim.engine is None
            or not (self.operator is None or self.operator.is_idle)
            or not all(is_quorum(rest, each.voters) and min(map(len, each.voters)) > 1 for each in known)
        ):
            return False
        if len(victim.settings.peers) == 1:
            # A peer that lists only itself has nobody to ask.
            cluster.edit_list(victim.id, sorted({victim.id, *victim.running.raft.configuration.urls}))
        cluster.wipe(victim.id)
        self.delivered["wiped disk"] += 1
        self._start_later(victim.id, seconds)
        return True

    @property
    def _all_are_admitted(self) -> bool:
        return all(map(self._cluster.invariants.is_admitted, self._cluster.ids))

    def _slow_disk(self, fault: Fault, random: Random) -> None:
        victim = self._victim(random)
        before = victim.slow_iterations

        def begin() -> None:
            nonlocal victim, before
            if victim.disk.sync_s and self._cluster.alive:
                # Nothing has come of it: the peer has nothing to write, or another fault has stopped it.
                end()
                victim = self._victim(random)
                before = victim.slow_iterations
            victim.disk.sync_s = fault.value

        def end() -> None:
            victim.disk.sync_s = 0.0

        self._last(fault, begin, end, lambda: victim.slow_iterations > before)

    _hanging_disk = _slow_disk

    def _failed_sync(self, fault: Fault, random: Random) -> None:
        """Let the next sync fail, or the next sync of the state file. If there is none in time, let any sync fail."""
        peers = self._cluster.peers.values()
        before = sum(peer.disk.failed_syncs for peer in peers)
        failing = itertools.chain((random.choice(("", "raft.pers")),), itertools.repeat(""))

        def begin() -> None:
            if self._cluster.alive:
                disk = self._victim(random).disk
                disk.syncs_to_fail, disk.failing = 1, next(failing)
                # Linux drops the pages too: see `SimulatedDisk`.
                disk.drops_pages = fault.value < 0.5

        self._last(fault, begin, lambda: None, lambda: sum(peer.disk.failed_syncs for peer in peers) > before)

    def _full_disk(self, fault: Fault, random: Random) -> None:
        peers = self._cluster.peers.values()
        before = sum(peer.disk.refused_writes for peer in peers)

        def end() -> None:
            for peer in peers:
                peer.disk.is_full = False

        is_again = False

        def begin() -> None:
            nonlocal is_again
            alive = self._cluster.alive
            # Writes are refused only where a file has to grow. If none had to, fill the disks of all peers.
            for peer in [self._victim(random)] if alive and not is_again else alive:
                peer.disk.is_full = True
            is_again = True

        self._last(fault, begin, end, lambda: sum(peer.disk.refused_writes for peer in peers) > before)

    def _little_room(self, fault: Fault, random: Random) -> None:
        """Let some or all disks be nearly full. The leader must then hand over, or refuse updates for a while."""
        peers = list(self._cluster.peers.values())
        disks = [peer.disk for peer in random.sample(peers, random.randint(1, len(peers)))]

        def set_free_size(size: int) -> None:
            for disk in disks:
                disk.free_size = size

        self._last(fault, lambda: set_free_size(0), lambda: set_free_size(DISK_SIZE))

    def _foreign_crash(self, fault: Fault, random: Random) -> None:
        """Leave the data of a peer as if zmq-raft had run on it and crashed while appending."""
        victim = self._victim(random)
        if victim.in_iteration or victim.log.is_syncing or victim.disk.is_faulty:
            self._retry(fault)
            return
        self._cluster.close(victim.id)
        data, capacity = victim.settings.data, victim.settings.index_file_capacity
        self.delivered["foreign crash"] += _leave_as_crash(victim.disk, str(data.log_path), capacity, random)
        self._start_later(victim.id, fault.duration)

    def _flipped_bit(self, fault: Fault, random: Random) -> None:
        """Flip a bit in a committed entry, its checksum or its offset, on a stopped peer. All others have the entry."""
        cluster = self._cluster
        committed = len(cluster.invariants.committed)
        victim = self._victim(random)
        # Damage below the snapshot does no harm, so choose an entry above it.
        index = random.randint(min(victim.log.first_index, max(committed, 1)), max(committed, 1))
        others = [peer for peer in cluster.peers.values() if peer is not victim]
        spot = victim.log.spot_of(index)
        if (
            self._lost
            or spot is None
            or len(others) < 2
            # The leader may already count on what the victim has acknowledged.
            or len(cluster.invariants.logs[victim.id]) > committed
            or not all(cluster.invariants.holds(peer.id, index) for peer in cluster.peers.values())
        ):
            self._retry(fault)
            return
        path, start, stop = spot
        places = random.choice([range(start, stop), *victim.log.bookkeeping_of(index)])
        cluster.kill(victim.id)
        victim.disk.flip(path, random.choice(places), random.randrange(8))
        self._lost[victim.id] = index
        self._start_later(victim.id, fault.duration)

    # --- clocks -------------------------------------------------------------------------------------------------------

    def _clock_rate(self, fault: Fault, random: Random) -> None:
        cluster, clock = self._cluster, self._victim(random).clock
        self._last(fault, lambda: clock.set_rate(fault.value, cluster.now), lambda: clock.set_rate(1.0, cluster.now))

    def _clock_step(self, fault: Fault, random: Random) -> None:
        clock = self._victim(random).clock

        def begin() -> None:
            clock.wall_step += fault.value

        def end() -> None:
            clock.wall_step -= fault.value

        self._last(fault, begin, end)

    # --- operations ---------------------------------------------------------------------------------------------------

    def _compaction(self, fault: Fault, random: Random) -> None:
        """Compact the log of one peer, or of all peers at once."""
        victims = [self._victim(random)] if fault.value < 0.6 else self._cluster.alive
        victims = [each for each in victims if each.running.last_applied > each.log.snapshot.index]
        if not victims:
            self._retry(fault)
            return
        requests = []
        for each in victims:
            requests.append(each.compactor.request(force=False, install=False))
            each.wake()

        self._notes.append(("compaction", lambda: any(each.done() and each.exception() is None for each in requests)))
        # The process may end before the compaction is done.
        self._impossible.add(fault.kind)

    def _change_of_members(self, fault: Fault, random: Random) -> None:
        """Change the members to a random set, which may include new peers and peers that were removed before."""
        cluster, leader = self._cluster, self._cluster.leader()
        if (
            leader is None
            or leader.running.raft.is_changing
            or not self._operator().is_idle
            or not self._all_are_admitted
        ):
            self._retry(fault)
            return
        voters = set(leader.running.raft.configuration.urls)
        if random.random() < 0.7 and len(cluster.ids) < _PEERS_MAX:
            new = str(len(cluster.ids) + 1)
            cluster.add(new, sorted(voters))
            cluster.start(new)
        # Choose only peers that know all members. Others may ignore the members that they do not know
        # (docs/protocol.md, "Elections and commits").
        candidates = [peer.id for peer in cluster.alive if voters <= {peer.id, *peer.running.raft.configuration.urls}]
        ids = sorted(random.sample(candidates, min(int(fault.value), len(candidates))))
        self._operator().change_members(ids)
        self.delivered["change of members"] += 1

    def _edited_list(self, fault: Fault, random: Random) -> None:
        """Grow the cluster as a deployment does: start new peers with a list of all, and restart the others with it."""
        cluster = self._cluster
        if not cluster.invariants.committed:
            self._retry(fault)
            return
        old = [*cluster.ids]
        new = [str(number + 1) for number in range(len(old), min(len(old) + int(fault.value), _PEERS_MAX))]
        for peer_id in new:
            cluster.add(peer_id, old + new)
            cluster.start(peer_id)

        def restart(peer: SimulatedPeer) -> None:
            if peer.engine is not None and not self._over:
                cluster.kill(peer.id)
                self._start_later(peer.id, 0.05)

        for peer_id in old:
            cluster.edit_list(peer_id, old + new)
            cluster.at(cluster.now + fault.duration * random.random(), partial(restart, cluster.peers[peer_id]))
        self.delivered["edited list"] += 1

    def _operator(self) -> SimulatedClient:
        if self.operator is None:
            self.operator = SimulatedClient(self._cluster, "op", Random(0))
            self.operator.stop()
        return self.operator

    def _transfer(self, fault: Fault, random: Random) -> None:
        leader = self._cluster.leader()
        if leader is None or len(leader.running.link_urls) < 1:
            self._retry(fault)
            return
        target = random.choice([None, *sorted(leader.running.raft.configuration.urls)])

        def begin() -> None:
            local = leader.clock.local(self._cluster.now)
            with contextlib.suppress(ValueError):
                leader.running.transfer.begin(target, local, "a fault", force=False)

        leader.call_soon(begin)
        self.delivered["transfer"] += 1

    # --- healing ------------------------------------------------------------------------------------------------------

    def _leave_one(self) -> None:
        """Sometimes leave one peer down, if the others are still a healthy quorum (see `run.py`)."""
        cluster, random = self._cluster, Random(f"{self._cluster.seed} heal")
        if random.random() < 0.6:
            return
        victim = cluster.peers[random.choice(cluster.ids)]
        rest = [peer.id for peer in cluster.peers.values() if peer is not victim]
        known = cluster.invariants.configurations.values()
        is_changing = self.operator is not None and not self.operator.is_idle
        if (
            not is_changing
            and self._all_are_admitted
            and not self.delivered["edited list"]
            and all(is_quorum(rest, configuration.voters) for configuration in known)
        ):
            victim.is_gone = True
            if victim.engine is not None:
                cluster.kill(victim.id)
            cluster.trace.note(cluster.now, f"*** {victim.id} does not come back")

    def heal(self) -> None:
        """End all faults, and start all peers that are down, except for one at times."""
        self._over = True
        for kind, has_come in self._notes:
            self.delivered[kind] += has_come()
        self._notes.clear()
        cluster, network = self._cluster, self._network
        cluster.trace.note(cluster.now, "*** everything heals")
        self._leave_one()
        network.loss = network.reply_loss = network.duplicates = 0.0
        network.delay_max = 0.001
        network.slow.clear()
        network.misrouted.clear()
        network.bandwidth.clear()
        network.heal(breaking=0.5)
        for peer in cluster.peers.values():
            disk = peer.disk
            disk.syncs_to_fail, disk.is_full, disk.sync_s, disk.cut_after = 0, False, 0.0, None
            disk.free_size = DISK_SIZE
            peer.paused_until = 0.0
            peer.clock.set_rate(1.0, cluster.now)
            peer.clock.wall_step = 0.0
            if peer.engine is None and not peer.is_gone:
                self._start_later(peer.id, 0.01)
            elif peer.engine is not None:
                peer.wake()

    @property
    def all_have_come(self) -> bool:
        """Whether each kind of fault that has begun has had an effect."""
        come = {kind for kind, has_come in self._notes if has_come()}
        return self._begun - self._impossible <= come | {kind for kind, count in self.delivered.items() if count}

    @property
    def undelivered(self) -> list[str]:
        """The kinds of faults that have begun, but never had an effect."""
        return sorted(self._begun - self._impossible - {kind for kind, count in self.delivered.items() if count})


def _leave_as_crash(disk: SimulatedDisk, log_path: str, capacity: int, random: Random) -> bool:
    """Leave the end of a closed log as zmq-raft leaves it after a crash. Return False if the log has no files.

    zmq-raft writes no checksums. Its new files get their name before they are complete, and its files grow before they
    get their data. No acknowledged entry is affected. See docs/protocol.md, "Index files".
    """
    directory = LogDirectory(disk, log_path)
    files = directory.index_files()
    if not files:
        return False
    newest = IndexFile.open(files[-1][1], fs=disk)
    try:
        if newest.count == newest.capacity:
            _begin_a_file(disk, directory, newest.last_index + 1, capacity, random)
        else:
            _append_nothing(disk, newest, random)
    finally:
        newest.close()
    return True


def _begin_a_file(
    disk: SimulatedDisk, directory: LogDirectory, first_index: int, capacity: int, random: Random
) -> None:
    """Create the next file, but without a complete header."""
    file = directory.create_file(first_index, capacity)
    file.close()
    disk.cut(file.path, random.randrange(file.data_offset))


def _append_nothing(disk: SimulatedDisk, file: IndexFile, random: Random) -> None:
    """Add offsets of entries and extend the file, but leave out the data."""
    count = random.randint(1, min(_UNWRITTEN_ENTRIES_MAX, file.capacity - file.count))
    ends = []
    end = file.data_size
    for _ in range(count):
        end += ENTRY_HEADER_SIZE + random.randint(1, _UNWRITTEN_SIZE_MAX)
        ends.append(end)
    disk.put(file.path, file.data_offset + file.data_size, bytes(end - file.data_size))
    disk.put(file.path, TABLE_OFFSET + 4 * file.count, struct.pack(f"<{count}I", *ends))
