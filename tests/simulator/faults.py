"""Fault injection: applies a fault plan to a cluster, and heals all faults at the end.

The victim is chosen when a fault begins, so that it is a running peer. A fault counts as delivered only once it has had
an effect.
"""

from __future__ import annotations

import contextlib
import itertools
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from random import Random

from simulator.applications import Applications
from simulator.clients import SimulatedClient
from simulator.cluster import SPARE_ID, SimulatedCluster
from simulator.disk import DISK_SIZE, SECTOR_SIZE, PowerCut, ProcessKilled, SimulatedDisk
from simulator.environment import Violation
from simulator.fault_plan import Fault
from simulator.peer import SimulatedPeer
from simulator.repair import SimulatedRepair
from support.storage.logs import metadata_ranges
from zmqraft.constants import ENTRY_HEADER_SIZE
from zmqraft.core.quorum import is_quorum
from zmqraft.errors import RESYNC_REMEDY, ConfigurationError, CorruptionError, StorageError
from zmqraft.server.engine.peers.polling import REPORT_TTL
from zmqraft.server.engine.repair import stored_members
from zmqraft.storage.log.checksum_segment import MARK_DURABLE, mark_of
from zmqraft.storage.log.directory import LogDirectory
from zmqraft.storage.log.index_file import TABLE_OFFSET, IndexFile
from zmqraft.storage.log.snapshots import DamagedSnapshotError
from zmqraft.storage.log.torn_tail import SuspectEntryError

__all__ = ["Faults"]

#: The maximum number of peers, including added peers but not the spare.
_PEERS_MAX = 7
#: The maximum number of entries without data in a torn zmq-raft append.
_UNWRITTEN_ENTRIES_MAX = 3
#: The maximum size of such an entry, in bytes.
_UNWRITTEN_SIZE_MAX = 600
#: A sustained fault must have had an effect if the network has carried this many responses since it began.
_REPLIES_MIN = 20


class Faults:
    """Injects faults into a cluster. ``delivered`` counts the faults that had an effect, by kind."""

    def __init__(
        self, cluster: SimulatedCluster, faults: list[Fault], applications: Applications | None = None
    ) -> None:
        self.delivered: Counter[str] = Counter()
        self._begun: set[str] = set()
        self._cluster = cluster
        self._network = cluster.network
        self._applications = applications
        self._is_healed = False
        self._wiped_at: dict[str, float] = {}
        # For each fault with a duration: its kind, and a predicate for whether it has had an effect.
        self._active: list[tuple[str, Callable[[], bool]]] = []
        # The scheduled restart time of each stopped peer.
        self._starts: dict[str, float] = {}
        # The fault kinds whose preconditions may never be met.
        self._optional: set[str] = set()
        # By sustained fault kind: the number of responses on the network when it last began.
        self._replies_before: dict[str, int] = {}
        # The kind of fault that has damaged a peer's disk, until that peer runs again.
        self._damaged: dict[str, str] = {}
        self._failures: dict[str, int] = {}
        self._wipes_voter = False
        # The member that has two disks, until the operator has erased the older one or given up on it.
        self._two_disks_id: str | None = None
        # That member, while it uses the older disk.
        self._older_disk_id: str | None = None
        # The peers that stay down until `_older_disk` or `heal` starts them.
        self._held_down: set[str] = set()
        # The members that the operator has requested last.
        self._requested_members: list[str] = []
        # Whether to wipe a disk once the next configuration entry is written.
        self._wipes_during_change = False
        # Power cuts that await an operation: its name, the number of disk changes after it, and the downtime.
        self._waiting: list[tuple[str, int, float]] = []
        # For each of the next snapshot installations: the number of directory syncs before the process is killed.
        self._installation_kills: list[int] = []
        #: The client for membership changes, created on first use.
        self.operator: SimulatedClient | None = None
        cluster.crash_handler = self._on_crash
        cluster.on_start_failure = self._on_start_failure
        cluster.on_operation = self._on_operation
        if applications is not None:
            applications.start_peer = self._start
        for fault in faults:
            cluster.call_at(fault.at, lambda fault=fault: self._begin(fault))  # type: ignore[misc]

    # --- beginning and ending -----------------------------------------------------------------------------------------

    def _begin(self, fault: Fault) -> None:
        cluster = self._cluster
        if self._is_healed:
            return
        if not cluster.alive:
            cluster.call_at(cluster.now + 0.1, lambda: self._begin(fault))
            return
        self._begun.add(fault.kind)
        cluster.trace.note(cluster.now, f"*** {fault}")
        getattr(self, "_" + fault.kind.replace(" ", "_").replace("-", "_"))(fault, Random(fault.number))

    def _sustain(
        self,
        fault: Fault,
        begin: Callable[[], None],
        end: Callable[[], None],
        is_delivered: Callable[[], bool] = lambda: True,
    ) -> None:
        """Begin a fault, and end it after its duration. Extend it until it has had an effect."""
        begin()

        def try_end() -> None:
            if self._is_healed:
                return
            if is_delivered():
                self._cluster.trace.note(self._cluster.now, f"*** end of {fault.kind} (#{fault.number})")
                end()
            else:
                # Another fault may have undone the injection.
                begin()
                self._cluster.call_at(self._cluster.now + 0.2, try_end)

        self._active.append((fault.kind, is_delivered))
        self._replies_before[fault.kind] = self._network.counts["replies"]
        self._cluster.call_at(self._cluster.now + fault.duration, try_end)

    def _retry(self, fault: Fault) -> None:
        """Retry a fault shortly. It is not an error if its preconditions are never met."""
        self._optional.add(fault.kind)
        self._cluster.call_at(self._cluster.now + 0.15, lambda: self._begin(fault))

    def _watch_counters(self, *counters: str) -> Callable[[], bool]:
        """Return a predicate for whether any of these network counters has increased since this call."""
        counts = self._network.counts
        before = [counts[counter] for counter in counters]
        return lambda: any(counts[counter] > initial for counter, initial in zip(counters, before, strict=True))

    def _victim(self, random: Random) -> SimulatedPeer:
        """Choose a running peer, weighted toward members and most of all the leader."""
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
            network.cut |= self._partition_links(int(fault.value), ids)
            if leader is None or not leader.running.link_urls:
                # A single-peer cluster has no links to cut, so isolate it from the clients.
                network.cut |= {(name.partition("/")[0], ids[0]) for name in cluster.clients}

        self._sustain(
            fault, begin, lambda: network.heal(breaking=random.choice((0.0, 0.5, 1.0))), self._watch_counters("stalled")
        )

    @staticmethod
    def _partition_links(shape: int, ids: list[str]) -> set[tuple[str, str]]:
        """Return the directed links to cut for a partition shape.

        The shapes are: one isolated peer (up to 0), two halves (1), a ring (2), a peer that cannot send (3), one broken
        pair (4), a peer that cannot receive (5), and all links.
        """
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

    def _sustain_rate(self, fault: Fault, attribute: str, counter: str) -> None:
        network = self._network
        values = itertools.chain((fault.value,), itertools.repeat(0.7))
        self._sustain(
            fault,
            lambda: setattr(network, attribute, next(values)),
            lambda: setattr(network, attribute, 0.0),
            self._watch_counters(counter),
        )

    def _connection_loss(self, fault: Fault, random: Random) -> None:
        self._sustain_rate(fault, "loss", "broken")

    def _reply_loss(self, fault: Fault, random: Random) -> None:
        self._sustain_rate(fault, "reply_loss", "dropped")

    def _duplicates(self, fault: Fault, random: Random) -> None:
        self._sustain_rate(fault, "duplicates", "duplicated")

    def _delay(self, fault: Fault, random: Random) -> None:
        network = self._network
        self._sustain(
            fault,
            lambda: setattr(network, "delay_max", max(fault.value, 0.02)),
            lambda: setattr(network, "delay_max", 0.001),
            self._watch_counters("delayed"),
        )

    def _slow_link(self, fault: Fault, random: Random) -> None:
        """Add latency between a peer and one or all other endpoints, in one or both directions."""
        network = self._network
        victim = self._victim(random).id
        others = [name for name in (*self._cluster.ids, *self._cluster.clients) if name != victim]
        if random.random() < 0.5:
            others = [random.choice(others)]
        mask = random.choice((1, 2, 3))
        slow = [(victim, other) for other in others if mask & 1] + [(other, victim) for other in others if mask & 2]

        def end() -> None:
            for link in slow:
                network.slow.pop(link, None)

        self._sustain(fault, lambda: network.slow.update(dict.fromkeys(slow, fault.value)), end)

    def _reconnect(self, fault: Fault, random: Random) -> None:
        for _ in range(int(fault.value)):
            source = random.choice([*self._cluster.ids, *self._cluster.clients])
            target = random.choice([peer_id for peer_id in self._cluster.ids if peer_id != source] or [source])
            self._network.reset(source, target)
            self.delivered["reconnect"] += 1
        # A firewall may also refuse the next attempts, so that a running peer seems to be down.
        victim = self._victim(random)
        for peer in self._cluster.alive:
            if peer is not victim and random.random() < 0.5:
                self._network.reset(peer.id, victim.id)
                self._cluster.report_down(peer, victim.id)

    def _misrouting(self, fault: Fault, random: Random) -> None:
        """Route some of a peer's links to the wrong peer. Established connections outlast the fault."""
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

        self._sustain(fault, begin, end)

    def _half_open_connection(self, fault: Fault, random: Random) -> None:
        """Silently drop a peer's connections, like a firewall. TCP keepalive detects it after the duration."""
        self._network.make_half_open(self._victim(random).id, fault.duration)
        self.delivered["half-open connection"] += 1

    def _low_bandwidth(self, fault: Fault, random: Random) -> None:
        bandwidth, victim = self._network.bandwidth, self._victim(random).id
        self._sustain(fault, lambda: bandwidth.update({victim: fault.value}), bandwidth.clear)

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
        # Cut the power at the n-th disk change from now, or after a timeout if there are fewer.
        victim.disk.cut_after = int(fault.value) - 5
        incarnation = victim.incarnation

        def on_timeout() -> None:
            if victim.incarnation == incarnation and not self._is_healed:
                self._cut_power(victim.id, fault.duration)
            elif not self.delivered["power cut"]:
                # Another fault stopped the process first.
                self._begin(fault)

        self._cluster.call_at(self._cluster.now + 0.3, on_timeout)

    def _targeted_power_cut(self, fault: Fault, random: Random) -> None:
        """Cut the power of the next peer that performs a chosen operation, a few disk changes into it."""
        operation = random.choice(("election", "file allocation", *2 * ("configuration", "truncation", "installation")))
        # The operation may never happen.
        self._optional.add(fault.kind)
        if operation == "installation" and random.random() < 0.5:
            # Kill the process first. An installation creates, renames and deletes, with about ten directory syncs.
            self._installation_kills.append(random.randrange(10))
            return
        # A snapshot installation makes the most disk changes.
        changes = fault.value * 2 if operation == "installation" else fault.value
        self._waiting.append((operation, int(changes), fault.duration))

    def _on_operation(self, peer: SimulatedPeer, operation: str) -> None:
        if operation == "vote" and self._wipes_voter:
            self._wipes_voter = False
            self._cluster.call_at(self._cluster.now + 0.003, partial(self._wipe, peer, 0.0))
        if operation == "configuration" and self._wipes_during_change:
            self._wipes_during_change = False
            self._wipe_during_change()
        if operation == "installation" and self._installation_kills and not self._is_healed:
            peer.disk.kill_after = self._installation_kills.pop()
            return
        waiting = next((waiting for waiting in self._waiting if waiting[0] == operation), None)
        if waiting is None or self._is_healed:
            return
        self._waiting.remove(waiting)
        _, peer.disk.cut_after, seconds = waiting
        self._cluster.trace.note(self._cluster.now, f"*** {peer.id}: power cut during {operation}")
        self.delivered["targeted power cut"] += 1
        incarnation = peer.incarnation

        def on_timeout() -> None:
            if peer.incarnation == incarnation and not self._is_healed:
                self._cut_power(peer.id, seconds)

        self._cluster.call_at(self._cluster.now + 0.05, on_timeout)

    def _cut_power(self, peer_id: str, seconds: float) -> None:
        self._cluster.power_cut(peer_id)
        self.delivered["power cut"] += 1
        self._start_later(peer_id, seconds)

    def _cut_power_after_restart(self, peer: SimulatedPeer) -> None:
        """Restart a killed peer, and cut its power once it has had time to acknowledge writes."""

        def cut() -> None:
            if peer.engine is not None and not self._is_healed:
                self._cut_power(peer.id, 0.2)
                self.delivered["power cut after a kill"] += 1

        self._start_later(peer.id, 0.05)
        self._cluster.call_at(self._cluster.now + 0.5, cut)

    def _cluster_power_cut(self, fault: Fault, random: Random) -> None:
        for peer in self._cluster.alive:
            self._cluster.power_cut(peer.id)
            self.delivered["cluster power cut"] += 1
            self._start_later(peer.id, fault.duration * random.random())

    def _start_later(self, peer_id: str, seconds: float) -> None:
        cluster = self._cluster
        when = self._starts[peer_id] = cluster.now + max(seconds, 0.01)

        def start() -> None:
            peer = cluster.peers[peer_id]
            if self._starts.get(peer_id) == when and peer.engine is None and not peer.is_down_permanently:
                del self._starts[peer_id]
                self._start(peer_id)

        cluster.call_at(when, start)

    def _start(self, peer_id: str) -> None:
        if peer_id in self._held_down:
            return
        self._cluster.start(peer_id)
        peer = self._cluster.peers[peer_id]
        if peer.engine is not None and (kind := self._damaged.pop(peer.id, None)) is not None:
            # `Invariants.on_log_open` has found nothing missing.
            self.delivered[kind] += 1

    def _on_crash(self, peer: SimulatedPeer, failure: BaseException) -> None:
        if isinstance(failure, ProcessKilled):
            self.delivered["kill before a directory sync"] += 1
            self._cut_power_after_restart(peer)
        elif isinstance(failure, PowerCut):
            self.delivered["power cut"] += 1
            self._start_later(peer.id, 0.2)
        elif self._is_injected_failure(peer, failure):
            self._start_later(peer.id, 0.3)
        elif peer.id == self._older_disk_id and "is outdated" in str(failure):
            self.delivered["refused older disk"] += 1
            self._erase_older_disk()
        else:
            raise Violation("failure", f"{peer.id} stopped: {failure}") from failure

    def _is_injected_failure(self, peer: SimulatedPeer, failure: BaseException) -> bool:
        """Return whether a disk error injected since the last call explains the failure."""
        failures = peer.disk.failed_syncs + peer.disk.rejected_writes
        has_increased = failures > self._failures.get(peer.id, 0)
        self._failures[peer.id] = failures
        return has_increased and isinstance(failure, StorageError)

    def _on_start_failure(self, peer: SimulatedPeer, failure: BaseException) -> None:
        if isinstance(failure, CorruptionError) and (
            peer.id in self._damaged or isinstance(failure, SuspectEntryError)
        ):
            self._repair(peer, failure)
        elif isinstance(failure, ConfigurationError) and peer.id in self._damaged:
            self._resync(peer, failure)
        elif self._is_injected_failure(peer, failure):
            self._start_later(peer.id, 0.3)
        else:
            raise Violation("startup failure", f"{peer.id} failed to start: {failure}") from failure

    def _repair(self, peer: SimulatedPeer, corruption: CorruptionError) -> None:
        def on_end(failure: BaseException | None) -> None:
            if isinstance(failure, OSError):
                # As in `open_repaired`.
                failure = StorageError(str(failure))
            if failure is None:
                self.delivered["repair"] += 1
                if isinstance(corruption, DamagedSnapshotError):
                    self.delivered["snapshot repair"] += 1
                self._start_later(peer.id, 0.0)
            else:
                self._on_crash(peer, failure)

        try:
            repair = SimulatedRepair(self._cluster, peer, corruption, on_end)
            if isinstance(corruption, DamagedSnapshotError):
                self._force_snapshots_later(repair)
        except CorruptionError as refusal:
            self._resync(peer, refusal)
        except (PowerCut, StorageError) as failure:
            peer.disk.kill()
            on_end(failure)

    def _force_snapshots_later(self, repair: SimulatedRepair) -> None:
        """Follow the advice of a peer that waits for a recent snapshot."""
        cluster = self._cluster

        def force() -> None:
            if repair not in cluster.repairs.values():
                return
            if "zmqraft snapshot" in repair.describe():
                for peer in cluster.alive:
                    peer.host.compactor.request(force=True, install=False)
                    peer.wake()
            self._force_snapshots_later(repair)

        cluster.call_at(cluster.now + 1.2, force)

    def _resync(self, peer: SimulatedPeer, refusal: Exception) -> None:
        """Follow the advice of a peer that refuses to start."""
        if self._damaged.get(peer.id) != "disk damage" or RESYNC_REMEDY not in str(refusal):
            raise Violation("startup failure", f"{peer.id} cannot be repaired: {refusal}") from refusal
        self.delivered[self._damaged.pop(peer.id)] += 1
        self.delivered["resync"] += 1
        self._erase(peer, 0.0)

    def _pause(self, fault: Fault, random: Random) -> None:
        victim = self._victim(random)
        victim.paused_until = self._cluster.now + fault.duration
        self.delivered["pause"] += 1

    # --- applications -------------------------------------------------------------------------------------------------

    @property
    def _apps(self) -> Applications:
        assert self._applications is not None
        return self._applications

    def _deploy(self, peer: SimulatedPeer, code: int, seconds: float) -> None:
        if not self._is_healed:
            self._apps.set_code(peer.id, code)
            if peer.engine is not None:
                self._cluster.kill(peer.id)
                self._start_later(peer.id, seconds)

    def _code_version_change(self, fault: Fault, random: Random) -> None:
        """Restart one peer with any code version, which may be a rollback."""
        self._deploy(self._victim(random), int(fault.value), fault.duration)
        self.delivered[fault.kind] += 1

    def _rolling_deploy(self, fault: Fault, random: Random) -> None:
        cluster, code = self._cluster, min(int(fault.value) + 1, 3)
        for peer in cluster.peers.values():
            cluster.call_at(cluster.now + fault.duration * random.random(), partial(self._deploy, peer, code, 0.05))
        self.delivered[fault.kind] += 1

    def _state_corruption(self, fault: Fault, random: Random) -> None:
        self._apps.corrupt_local_copy(random)
        self.delivered[fault.kind] += 1

    def _application_restart(self, fault: Fault, random: Random) -> None:
        self._apps.restart_remote(random)
        self.delivered[fault.kind] += 1

    def _application_pause(self, fault: Fault, random: Random) -> None:
        self._apps.pause_remote(random, fault.duration)
        self.delivered[fault.kind] += 1

    def _cluster_recovery(self, fault: Fault, random: Random) -> None:
        """Plan a recovery for the end of the run, which needs three members. It loses a few entries."""
        self._apps.lost_count = int(fault.value)
        self._optional.add(fault.kind)

    def _raw_update(self, fault: Fault, random: Random) -> None:
        self._apps.send_raw_update((self._cluster.leader() or self._victim(random)).id, random)
        self.delivered[fault.kind] += 1

    # --- disks --------------------------------------------------------------------------------------------------------

    def _disk_wipe(self, fault: Fault, random: Random) -> None:
        """Wipe a peer's disk, now or right after its next vote, provided that the other peers form a quorum."""
        if fault.value < 0.3:
            self._wipes_voter = True
            self._optional.add(fault.kind)
        elif not self._wipe(self._victim(random), fault.duration):
            self._retry(fault)

    def _wipe_during_change(self) -> None:
        """Wipe a disk within the next few round trips, in which the joint and the final configuration are committed."""
        cluster = self._cluster
        random = Random(f"{cluster.seed} wipe at {cluster.now}")

        def wipe() -> None:
            for victim in random.sample(cluster.alive, len(cluster.alive)):
                if self._wipe(victim, random.choice((0.0, 0.3))):
                    return

        cluster.call_at(cluster.now + random.uniform(0.0, 0.006), wipe)

    def _wipe(self, victim: SimulatedPeer, seconds: float) -> bool:
        if not self._can_lose_disk(victim):
            return False
        self._list_other_members(victim)
        self._erase(victim, seconds)
        self.delivered["disk wipe"] += 1
        return True

    def _can_lose_disk(self, victim: SimulatedPeer) -> bool:
        """Return whether the other peers would still be a quorum, in every configuration that may matter."""
        cluster, invariants = self._cluster, self._cluster.invariants
        rest = [peer_id for peer_id in cluster.ids if peer_id != victim.id and invariants.is_admitted(peer_id)]
        configs = [invariants.configurations[peer_id] for peer_id in cluster.ids if invariants.is_admitted(peer_id)]
        configs += filter(None, (cluster.peers[id].last_configuration for id in rest if not cluster.peers[id].engine))
        # A leader may still promote a learner on a report from before its wipe, and no protocol can rule that out.
        wiped = {victim.id, *(id for id, when in self._wiped_at.items() if cluster.now < when + REPORT_TTL)}
        is_change_pending = self.operator is not None and not self.operator.is_idle
        return not (
            self._is_healed
            or self._damaged
            or self._two_disks_id is not None
            or cluster.repairs
            or victim.engine is None
            or (is_change_pending and not is_quorum(rest, [set(self._requested_members)]))
            or not all(is_quorum(rest, config.voters) and min(map(len, config.voters)) > 1 for config in configs)
            or not all(is_quorum(rest, [wiped.union(config.voters[-1])]) for config in configs)
        )

    def _list_other_members(self, victim: SimulatedPeer) -> None:
        """A peer that lists only itself could not rejoin without its data."""
        if len(victim.settings.peers) == 1 and victim.id != SPARE_ID:
            self._cluster.set_peer_list(victim.id, sorted({victim.id, *victim.running.raft.configuration.urls}))

    def _erase(self, victim: SimulatedPeer, seconds: float) -> None:
        cluster = self._cluster
        self._wiped_at[victim.id] = cluster.now
        if any(peer.running.raft.is_reconfiguring for peer in cluster.alive if peer.running.raft.is_leader):
            self.delivered["disk wipe during a membership change"] += 1
        cluster.wipe(victim.id)
        self._start_later(victim.id, seconds)

    def _older_disk(self, fault: Fault, random: Random) -> None:
        """Readmit a member without its disk, and later give it that disk back."""
        cluster = self._cluster
        members = sorted(self._changeable_members())
        self._optional.add(fault.kind)
        # Members that a leader adds meanwhile would not know of the readmission.
        is_stable = members == sorted(cluster.regular_ids) and "peer list change" not in self._begun
        if not is_stable or not self._can_lose_disk(victim := cluster.peers[random.choice(members)]):
            self._retry(fault)
            return
        self._two_disks_id = victim.id
        others = random.sample([peer_id for peer_id in members if peer_id != victim.id], len(members) - 1)
        steps = self._older_disk_steps(fault, victim, others, random)

        def advance() -> None:
            if not self._is_healed and (delay := next(steps, None)) is not None:
                cluster.call_at(cluster.now + delay, advance)

        advance()

    def _older_disk_steps(
        self, fault: Fault, victim: SimulatedPeer, others: list[str], random: Random
    ) -> Iterator[float]:
        """Yield the seconds to wait after each step. The older disk meets the members that lack the latest entries."""
        cluster, invariants = self._cluster, self._cluster.invariants
        # The readmission needs a quorum of the others.
        absent = others[:1] if len(others) > 3 and fault.value < 0.9 else []
        self._hold_down(absent)
        self._list_other_members(victim)
        mount = cluster.unmount(victim.id)
        self._wiped_at[victim.id] = cluster.now
        self._start_later(victim.id, 0.0)
        while not invariants.is_admitted(victim.id):
            yield 0.05
        self._release(absent)
        yield random.choice((0.0, 0.3, 0.3, 0.6))
        # With the victim, these are a quorum. The leader is the last choice, so that it goes on committing.
        leader = cluster.leader()
        lagging = sorted(others, key=lambda peer_id: cluster.peers[peer_id] is leader)[: (len(others) + 1) // 2]
        self._hold_down(lagging)
        committed_count = len(invariants.committed)
        for _ in range(10):
            yield 0.1
            if len(invariants.committed) > committed_count:
                break
        self._hold_down([victim.id, *others])
        mount()
        self._older_disk_id = victim.id
        self.delivered[fault.kind] += 1
        # Whoever starts first is likely to campaign first.
        self._release([random.choice([victim.id, *lagging, *8 * absent])])
        yield 0.3
        self._release([victim.id, *lagging])
        yield fault.duration
        self._release(others)

    def _hold_down(self, peer_ids: list[str]) -> None:
        self._held_down.update(peer_ids)
        for peer_id in peer_ids:
            if self._cluster.peers[peer_id].engine is not None:
                self._cluster.power_cut(peer_id)

    def _release(self, peer_ids: list[str]) -> None:
        for peer_id in peer_ids:
            if peer_id in self._held_down:
                self._held_down.remove(peer_id)
                self._start_later(peer_id, 0.0)

    def _erase_older_disk(self) -> None:
        if self._older_disk_id is not None:
            self._erase(self._cluster.peers[self._older_disk_id], 0.0)
        self._older_disk_id = None
        self._two_disks_id = None

    def _disk_damage(self, fault: Fault, random: Random) -> None:
        """Stop a peer, damage one sector or file, and restart it. If it refuses to start, the operator resyncs it."""
        cluster = self._cluster
        victim = self._victim(random)
        is_busy = victim.in_iteration or victim.log.is_syncing or victim.disk.is_faulty
        is_busy = is_busy or victim.disk.cut_after is not None or victim.disk.kill_after is not None
        if is_busy or not victim.log.last_index or not self._can_lose_disk(victim):
            self._retry(fault)
            return
        self._list_other_members(victim)
        is_killed = fault.value < 0.5
        if is_killed:
            cluster.kill(victim.id)
        else:
            cluster.close(victim.id)
        cluster.trace.note(cluster.now, f"*** {victim.id}: {_damage(victim, random, is_killed=is_killed)}")
        self._damaged[victim.id] = fault.kind
        # The repair may outlast the faults.
        self._optional.add(fault.kind)
        self._start(victim.id)

    @property
    def _all_are_admitted(self) -> bool:
        """Whether all peers are admitted, except a spare that is nobody's member."""
        cluster = self._cluster
        may_vote = any(SPARE_ID in configuration for configuration in cluster.invariants.configurations.values())
        return all(map(cluster.invariants.is_admitted, cluster.ids if may_vote else cluster.regular_ids))

    def _slow_disk(self, fault: Fault, random: Random) -> None:
        victim = self._victim(random)
        before = victim.slow_iterations

        def begin() -> None:
            nonlocal victim, before
            if victim.disk.sync_s and self._cluster.alive:
                # No effect so far: the peer has nothing to write, or another fault stopped it.
                end()
                victim = self._victim(random)
                before = victim.slow_iterations
            victim.disk.sync_s = fault.value

        def end() -> None:
            victim.disk.sync_s = 0.0

        self._sustain(fault, begin, end, lambda: victim.slow_iterations > before)

    _stalled_disk = _slow_disk

    def _failed_sync(self, fault: Fault, random: Random) -> None:
        """Fail the next sync, or the next sync of the state file. Fall back to any sync after the duration."""
        peers = self._cluster.peers.values()
        before = sum(peer.disk.failed_syncs for peer in peers)
        failing = itertools.chain((random.choice(("", "raft.pers")),), itertools.repeat(""))

        def begin() -> None:
            if self._cluster.alive:
                disk = self._victim(random).disk
                disk.syncs_to_fail, disk.failing = 1, next(failing)
                # As Linux does; see `SimulatedDisk`.
                disk.drops_pages = fault.value < 0.5

        self._sustain(fault, begin, lambda: None, lambda: sum(peer.disk.failed_syncs for peer in peers) > before)

    def _full_disk(self, fault: Fault, random: Random) -> None:
        peers = self._cluster.peers.values()
        before = sum(peer.disk.rejected_writes for peer in peers)
        if any(peer.settings.index_file_capacity > 16 for peer in peers):
            self._optional.add(fault.kind)  # The preallocated space of a large file may last for the rest of the run.

        def end() -> None:
            for peer in peers:
                peer.disk.is_full = False

        is_retry = False

        def begin() -> None:
            nonlocal is_retry
            alive = self._cluster.alive
            # Only writes that grow a file fail. If no write failed, fill all disks.
            for peer in [self._victim(random)] if alive and not is_retry else alive:
                peer.disk.is_full = True
            is_retry = True

        self._sustain(fault, begin, end, lambda: sum(peer.disk.rejected_writes for peer in peers) > before)

    def _low_disk_space(self, fault: Fault, random: Random) -> None:
        """Report low free space on some disks. The leader must transfer leadership or reject updates."""
        peers = list(self._cluster.peers.values())
        disks = [peer.disk for peer in random.sample(peers, random.randint(1, len(peers)))]

        # With some spare space, a leader still accepts deletes, and peers compact their logs.
        low_size = random.choice((0, 32 << 20))

        def set_free_size(size: int) -> None:
            for disk in disks:
                disk.free_size = size

        self._sustain(fault, lambda: set_free_size(low_size), lambda: set_free_size(DISK_SIZE))

    def _zmq_raft_crash(self, fault: Fault, random: Random) -> None:
        """Leave a peer's files as if zmq-raft had crashed during an append."""
        victim = self._victim(random)
        if victim.in_iteration or victim.log.is_syncing or victim.disk.is_faulty:
            self._retry(fault)
            return
        self._cluster.close(victim.id)
        data, capacity = victim.settings.data, victim.settings.index_file_capacity
        self.delivered["zmq-raft crash"] += _simulate_zmq_raft_crash(victim.disk, str(data.log_path), capacity, random)
        self._start_later(victim.id, fault.duration)

    def _bit_flip(self, fault: Fault, random: Random) -> None:
        """Kill one peer or all of them, and flip a bit in the data, checksum or offset of a different entry on each."""
        cluster = self._cluster
        victims = [self._victim(random)] if fault.value < 0.5 else cluster.alive
        committed = len(cluster.invariants.committed)
        # Corruption before the snapshot is harmless, so choose later entries.
        first = min(victim.log.first_index for victim in victims)
        indexes = random.sample(range(first, committed + 1), min(len(victims), max(committed + 1 - first, 0)))
        targets = [pair for pair in zip(victims, indexes, strict=False) if self._can_repair(*pair)]
        if self._damaged or self._two_disks_id is not None or not targets:
            self._retry(fault)
            return
        for victim, index in targets:
            path, start, stop = victim.log.locate(index) or ("", 0, 0)
            offsets = random.choice([range(start, stop), *victim.log.metadata_ranges(index)])
            cluster.kill(victim.id)
            victim.disk.flip(path, random.choice(offsets), random.randrange(8))
            self._damaged[victim.id] = fault.kind
            self._start_later(victim.id, fault.duration * random.random())
        self._optional.add(fault.kind)

    def _can_repair(self, victim: SimulatedPeer, index: int) -> bool:
        """Return whether the peer needs an entry on its disk, and any other member could send it a copy.

        Damage before the snapshot is never repaired, so it would add up to more than the fault model allows.
        """
        cluster = self._cluster
        return (
            index >= victim.log.first_index
            and victim.log.locate(index) is not None
            and len(stored_members(victim.settings, victim.persistence)) > 1
            and all(cluster.invariants.holds(peer_id, index) for peer_id in cluster.ids)
        )

    # --- clocks -------------------------------------------------------------------------------------------------------

    def _clock_drift(self, fault: Fault, random: Random) -> None:
        cluster, clock = self._cluster, self._victim(random).clock
        self._sustain(fault, lambda: clock.set_rate(fault.value, cluster.now), lambda: clock.set_rate(1.0, cluster.now))

    def _clock_jump(self, fault: Fault, random: Random) -> None:
        clock = self._victim(random).clock

        def begin() -> None:
            clock.wall_offset += fault.value

        def end() -> None:
            clock.wall_offset -= fault.value

        self._sustain(fault, begin, end)

    # --- operations ---------------------------------------------------------------------------------------------------

    def _compaction(self, fault: Fault, random: Random) -> None:
        """Compact the log of one peer, or of all peers at once."""
        victims = [self._victim(random)] if fault.value < 0.6 else self._cluster.alive
        victims = [peer for peer in victims if peer.running.last_applied > peer.log.snapshot.index]
        if not victims:
            self._retry(fault)
            return
        requests = []
        for peer in victims:
            requests.append(peer.host.compactor.request(force=False, install=False))
            peer.wake()

        self._active.append(("compaction", lambda: any(job.done() and job.exception() is None for job in requests)))
        # The process may stop before the compaction finishes.
        self._optional.add(fault.kind)

    def _membership_change(self, fault: Fault, random: Random) -> None:
        """Change the membership to a random set, which may include new and previously removed peers."""
        cluster = self._cluster
        voters = self._changeable_members()
        if not voters:
            self._retry(fault)
            return
        if random.random() < 0.7 and len(cluster.regular_ids) < _PEERS_MAX:
            new = str(len(cluster.regular_ids) + 1)
            cluster.add(new, sorted(voters))
            cluster.start(new)
        # Choose only peers that know all members, because a peer may ignore unknown ones (docs/protocol.md, "Elections
        # and commits").
        candidates = [peer.id for peer in cluster.alive if voters <= {peer.id, *peer.running.raft.configuration.urls}]
        ids = sorted(random.sample(candidates, min(int(fault.value), len(candidates))))
        self._change_members(fault, ids, random)

    def _late_spare(self, fault: Fault, random: Random) -> None:
        self._cluster.add_spare()
        self._start(SPARE_ID)
        self.delivered[fault.kind] += 1

    def _promotion_or_removal(self, fault: Fault, random: Random) -> None:
        """Add the spare to the members, or remove it if it is one."""
        voters = self._changeable_members()
        if SPARE_ID in self._cluster.peers and voters - {SPARE_ID}:
            self._change_members(fault, sorted(voters ^ {SPARE_ID}), random)
        else:
            self._retry(fault)

    def _changeable_members(self) -> set[str]:
        """Return the ids of the members if an operator may change them now, and otherwise no ids."""
        leader = self._cluster.leader()
        if (
            leader is None
            or leader.running.raft.is_reconfiguring
            or not self._operator().is_idle
            or not self._all_are_admitted
            or self._two_disks_id is not None
        ):
            return set()
        return set(leader.running.raft.configuration.urls)

    def _change_members(self, fault: Fault, ids: list[str], random: Random) -> None:
        self._requested_members = ids
        self._wipes_during_change = random.random() < 0.5
        self._operator().change_members(ids)
        self.delivered[fault.kind] += 1

    def _peer_list_change(self, fault: Fault, random: Random) -> None:
        """Grow the cluster like a rolling deployment: start new peers with the full list, then restart the rest."""
        cluster = self._cluster
        if not cluster.invariants.committed or self._two_disks_id is not None:
            self._retry(fault)
            return
        old = cluster.regular_ids
        new = [str(number + 1) for number in range(len(old), min(len(old) + int(fault.value), _PEERS_MAX))]
        for peer_id in new:
            cluster.add(peer_id, old + new)
            cluster.start(peer_id)

        def restart(peer: SimulatedPeer) -> None:
            if peer.engine is not None and not self._is_healed:
                cluster.kill(peer.id)
                self._start_later(peer.id, 0.05)

        for peer_id in old:
            cluster.set_peer_list(peer_id, old + new)
            cluster.call_at(cluster.now + fault.duration * random.random(), partial(restart, cluster.peers[peer_id]))
        self._wipes_during_change = random.random() < 0.5
        self.delivered["peer list change"] += 1

    def _operator(self) -> SimulatedClient:
        if self.operator is None:
            self.operator = SimulatedClient(self._cluster, "op", Random(0))
            self.operator.stop()
        return self.operator

    def _leadership_transfer(self, fault: Fault, random: Random) -> None:
        leader = self._cluster.leader()
        if leader is None or len(leader.running.link_urls) < 1:
            self._retry(fault)
            return
        target = random.choice([None, *sorted(leader.running.raft.configuration.urls)])

        def begin() -> None:
            local = leader.clock.monotonic(self._cluster.now)
            with contextlib.suppress(ValueError):
                leader.running.transfer.begin(target, local, "a fault", force=False)

        leader.call_soon(begin)
        self.delivered["leadership transfer"] += 1

    # --- healing ------------------------------------------------------------------------------------------------------

    def _maybe_keep_one_down(self) -> None:
        """Sometimes keep one peer down permanently, if the rest form a healthy quorum."""
        cluster, random = self._cluster, Random(f"{self._cluster.seed} heal")
        if random.random() < 0.6:
            return
        victim = cluster.peers[random.choice(cluster.ids)]
        rest = [peer.id for peer in cluster.peers.values() if peer is not victim]
        configs = cluster.invariants.configurations.values()
        is_reconfiguring = self.operator is not None and not self.operator.is_idle
        # A client that has missed a membership change can only find the cluster through a peer that it knows.
        is_only_contact = [peer.id for peer in victim.settings.peers] == [victim.id]
        if (
            not is_reconfiguring
            and not is_only_contact
            and not (self._damaged or cluster.repairs)
            and self._all_are_admitted
            and not self.delivered["peer list change"]
            and all(is_quorum(rest, configuration.voters) for configuration in configs)
        ):
            victim.is_down_permanently = True
            if victim.engine is not None:
                cluster.kill(victim.id)
            cluster.trace.note(cluster.now, f"*** {victim.id} stays down permanently")

    def heal(self) -> None:
        """End all faults, and restart the stopped peers, except possibly one."""
        self._is_healed = True
        for kind, is_delivered in self._active:
            self.delivered[kind] += is_delivered()
            # A single member calls its objects without the network, so there may be no message to affect.
            if self._network.counts["replies"] < self._replies_before.get(kind, -_REPLIES_MIN) + _REPLIES_MIN:
                self._optional.add(kind)
        self._active.clear()
        cluster, network = self._cluster, self._network
        cluster.trace.note(cluster.now, "*** all faults healed")
        self._held_down.clear()
        self._erase_older_disk()
        self._maybe_keep_one_down()
        network.loss = network.reply_loss = network.duplicates = 0.0
        network.delay_max = 0.001
        network.slow.clear()
        network.misrouted.clear()
        network.bandwidth.clear()
        network.heal(breaking=0.5)
        for peer in cluster.peers.values():
            disk = peer.disk
            disk.syncs_to_fail, disk.is_full, disk.sync_s, disk.cut_after = 0, False, 0.0, None
            disk.kill_after = None
            disk.free_size = DISK_SIZE
            peer.paused_until = 0.0
            peer.clock.set_rate(1.0, cluster.now)
            peer.clock.wall_offset = 0.0
            if peer.engine is None and not peer.is_down_permanently:
                self._start_later(peer.id, 0.01)
            elif peer.engine is not None:
                peer.wake()

    @property
    def all_delivered(self) -> bool:
        """Whether every fault kind that has begun has had an effect, and no peer waits for a later step of one."""
        if self._held_down or (self._two_disks_id is not None and self._older_disk_id is None):
            return False
        delivered = {kind for kind, is_delivered in self._active if is_delivered()}
        return self._begun - self._optional <= delivered | {kind for kind, count in self.delivered.items() if count}

    @property
    def undelivered(self) -> list[str]:
        """The fault kinds that have begun, but had no effect."""
        return sorted(self._begun - self._optional - {kind for kind, count in self.delivered.items() if count})


def _damage(peer: SimulatedPeer, random: Random, *, is_killed: bool) -> str:
    """Damage a sector or a file of a stopped peer, and describe that. Avoid what is documented as undetectable."""
    data = peer.settings.data
    disk = peer.disk
    log_paths = [path for _, path in LogDirectory(disk, str(data.log_path)).index_files()]
    while True:
        path = random.choice([str(data.raft_path), *3 * [str(data.snapshot_path)], *3 * log_paths[-3:]])
        size = len(disk.content(path))
        kind = random.choice(("deleted", "emptied", "cut short", *4 * ("zeroed", "junk")))
        start = random.randrange(size)
        if kind in ("zeroed", "junk"):
            start -= start % SECTOR_SIZE
        span = range(start, size if kind == "cut short" else min(start + SECTOR_SIZE, size))
        if kind in ("deleted", "emptied") or path == str(data.snapshot_path):
            break
        if path in log_paths and not (is_killed and _hits_last_groups(disk, path, span)):
            break
    if kind == "deleted":
        disk.unlink(path)
    elif kind in ("emptied", "cut short"):
        disk.cut(path, 0 if kind == "emptied" else start)
    else:
        disk.put(path, start, bytes(len(span)) if kind == "zeroed" else random.randbytes(len(span)))
    return f"{path} is {kind}" if kind in ("deleted", "emptied") else f"{path} is {kind}: {span}"


def _hits_last_groups(disk: SimulatedDisk, path: str, span: range) -> bool:
    """Return whether bytes of a file hold data or checksums that no later mark shows to be durable."""
    with contextlib.closing(IndexFile.open(path, fs=disk, writable=False)) as file:
        if not file.may_be_torn or not file.count:
            return False
        marks = [mark_of(checksum) for checksum in file.checksums(0, file.count)]
        first = file.first_index + max((at for at, mark in enumerate(marks) if mark == MARK_DURABLE), default=0)
        checksums = range(metadata_ranges(file, first)[1].start, metadata_ranges(file, file.last_index)[1].stop)
        entries = range(file.file_offset(first), file.file_offset(file.last_index + 1))
        has_header = span.start < file.checksums_offset < span.stop
    return not has_header and any(span.start < part.stop and part.start < span.stop for part in (checksums, entries))


def _simulate_zmq_raft_crash(disk: SimulatedDisk, log_path: str, capacity: int, random: Random) -> bool:
    """Leave the tail of a closed log as a zmq-raft crash would. Return False if the log has no files.

    zmq-raft writes no checksums, names new files before they are complete, and extends files before writing their data.
    No acknowledged entry is affected. See docs/protocol.md, "Index files".
    """
    directory = LogDirectory(disk, log_path)
    files = directory.index_files()
    if not files:
        return False
    newest = IndexFile.open(files[-1][1], fs=disk)
    try:
        if newest.count == newest.capacity:
            # The next file exists, but its header is incomplete.
            file = directory.create_file(newest.last_index + 1, capacity)
            file.close()
            disk.cut(file.path, random.randrange(file.data_offset))
        else:
            _append_without_data(disk, newest, random)
    finally:
        newest.close()
    return True


def _append_without_data(disk: SimulatedDisk, file: IndexFile, random: Random) -> None:
    """Write entry offsets and extend the file, but omit the data."""
    count = random.randint(1, min(_UNWRITTEN_ENTRIES_MAX, file.capacity - file.count))
    ends = []
    end = file.data_size
    for _ in range(count):
        end += ENTRY_HEADER_SIZE + random.randint(1, _UNWRITTEN_SIZE_MAX)
        ends.append(end)
    disk.put(file.path, file.data_offset + file.data_size, bytes(end - file.data_size))
    disk.put(file.path, TABLE_OFFSET + 4 * file.count, struct.pack(f"<{count}I", *ends))
