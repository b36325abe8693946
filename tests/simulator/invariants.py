"""The Raft safety properties and zmqraft's durability guarantees, checked after every event.

They include figure 3 of the Raft paper, and are listed in tests/faults.md, "Invariants". Where possible, the checks use
the simulated disk and the cluster's history rather than a peer's own state. A failed check raises `Violation`.
"""

from __future__ import annotations

import functools
import itertools
import operator
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from simulator.disk import SimulatedDisk
from simulator.environment import Violation
from simulator.peer import SimulatedPeer
from simulator.protocol_invariants import ProtocolInvariants
from zmqraft import constants
from zmqraft.api import SnapshotBase
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.progress import Progress
from zmqraft.core.quorum import is_quorum
from zmqraft.core.raft import Role
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, decode_json, decode_uint
from zmqraft.server.engine.engine import Engine


class Fingerprint(NamedTuple):
    """Identifies an entry without its data."""

    term: int
    request_id: bytes
    kind: EntryType
    crc: int

    @property
    def is_update(self) -> bool:
        """Whether a client has sent the entry. Those of replicated objects have no request id."""
        return self.kind is EntryType.STATE and self.request_id != constants.REQUEST_ID_NONE


@functools.lru_cache(maxsize=1024)
def _fingerprint(frame: bytes) -> Fingerprint:
    entry = LogEntry.from_bytes(frame, 1)
    return Fingerprint(entry.term, entry.request_id, entry.type, zlib.crc32(frame))


def fingerprints(batch: EntryBatch) -> list[Fingerprint]:
    """Return the fingerprints of the entries in a batch."""
    return [_fingerprint(frame) for frame in batch.frames()]


class Agreement:
    """Checks election safety and state machine safety. Needs no access to disks."""

    def __init__(self) -> None:
        #: The leader of each term.
        self.leaders: dict[int, str] = {}
        #: Every entry that any peer has committed. The entry with index i is at position i - 1.
        self.committed: list[Fingerprint] = []
        #: The index of each committed update, by request id.
        self.indexes: dict[bytes, int] = {}
        # The latest term and commit index of each peer.
        self._seen: dict[str, tuple[int, int]] = {}

    def on_restart(self, peer_id: str) -> None:
        """Record a restart, after which the commit index may regress, but the term may not."""
        self._seen[peer_id] = (self._seen.get(peer_id, (0, 0))[0], 0)

    def check_state(self, peer_id: str, engine: Engine) -> int:
        """Check a peer's term, indexes and role, and return its previous commit index."""
        raft, seen = engine.raft, self._seen.get(peer_id, (0, 0))
        term, commit_index = raft.current_term, raft.commit_index
        if term < seen[0] or commit_index < seen[1]:
            raise Violation(
                "monotonicity", f"{peer_id}: (term, commit index) regressed from {seen} to {term, commit_index}"
            )
        self._seen[peer_id] = (term, commit_index)
        if not engine.last_applied <= commit_index <= raft.log.last_index:
            raise Violation("order", f"{peer_id}: applied <= committed <= last index does not hold")
        if raft.role is Role.LEADER:
            self._check_election(peer_id, term)
        return seen[1]

    def _check_election(self, peer_id: str, term: int) -> None:
        if (other := self.leaders.setdefault(term, peer_id)) != peer_id:
            raise Violation("election safety", f"{other} and {peer_id} both lead in term {term}")

    def check_committed(self, peer_id: str, index: int, entry: Fingerprint) -> bool:
        """Check state machine safety for a committed entry. Return whether no peer had committed it before."""
        if index <= len(self.committed):
            if self.committed[index - 1] != entry:
                raise Violation(
                    "committed",
                    f"{peer_id} commits {entry} at {index}, but another peer committed {self.committed[index - 1]}",
                )
            return False
        if index > len(self.committed) + 1:
            raise Violation(
                "committed", f"{peer_id} commits entry {index}, but the last committed entry is {len(self.committed)}"
            )
        if entry.is_update and self.indexes.setdefault(entry.request_id, index) != index:
            other = self.indexes[entry.request_id]
            raise Violation("duplicate update", f"update {entry.request_id.hex()} is at {other} and at {index}")
        self.committed.append(entry)
        return True

    def on_update_ack(self, request_id: bytes, index: int) -> None:
        """Check that an update is committed at its acknowledged index."""
        actual = self.indexes.get(request_id)
        if actual != index:
            raise Violation(
                "acknowledged", f"update {request_id.hex()} is acknowledged at {index}, but committed at {actual}"
            )


@dataclass(slots=True)
class _PeerModel:
    """The checker's model of one peer. It persists across restarts."""

    #: The log as it was written, starting with entry 1.
    log: list[Fingerprint]
    #: The indexes of the configurations in the log.
    configs: list[int] = field(default_factory=list)
    applied: int = 0
    #: The last term in which the peer was leader.
    leader_term: int | None = None
    #: For a leader: the progress and match index of each follower.
    matches: dict[str, tuple[Progress, int]] = field(default_factory=dict)
    #: The votes by term.
    votes: dict[int, str] = field(default_factory=dict)
    #: Whether the peer may vote.
    is_admitted: bool = False
    #: The log before the last disk wipe. Leaders may still count these entries.
    lost_log: list[Fingerprint] = field(default_factory=list)
    #: The term and index of the newest entry in any log at the last disk wipe.
    newest_at_wipe: tuple[int, int] | None = None
    #: The start time of the last iteration that changed the log.
    written_at: float | None = None
    #: For a stopped peer: the number of durable entries.
    held: int = 0
    #: During a snapshot installation: the number of entries that it leaves unchanged.
    replacing: int | None = None
    #: A cache of durable entries and files, valid for one disk and change count.
    durable: set[int | str] = field(default_factory=set)
    durable_at: tuple[SimulatedDisk, int] | None = None


def _last_position(log: list[Fingerprint]) -> tuple[int, int]:
    """Return the term and index of the last entry, by which elections compare logs."""
    return (log[-1].term if log else 0, len(log))


class Invariants(Agreement):
    """Checks all invariants against the history of the cluster. ``peers`` may grow later."""

    def __init__(self, peers: Mapping[str, SimulatedPeer]) -> None:
        super().__init__()
        self._peers = peers
        # For each committed entry, the earliest term in which it was seen committed.
        self._commit_terms: list[int] = []
        #: The log of each peer as it was written, starting with entry 1.
        self.logs: dict[str, list[Fingerprint]] = {}
        self._models: dict[str, _PeerModel] = {}
        # For log matching: the entry with each index and term, and the entry before it.
        self._entries: dict[tuple[int, int], tuple[Fingerprint, Fingerprint | None]] = {}
        # The entries with joint configurations, and the peers that each removes.
        self._joint: dict[Fingerprint, set[str]] = {}
        #: The request ids of the membership changes requested by clients.
        self.requested_changes: set[bytes] = set()
        #: The spares that no operator has tried to add.
        self.uninvited_spares: set[str] = set()
        self._first_members: dict[str, str] = {}
        #: Each peer's latest configuration.
        self.configurations: dict[str, ClusterConfiguration] = {}
        # By index: the first peer to apply the entry, and its resulting state.
        self._states: dict[int, tuple[str, object]] = {}
        self.protocol = ProtocolInvariants()
        #: The number of acknowledged updates.
        self.acknowledged = 0
        #: The highest acknowledged index.
        self.acknowledged_until = 0

    # --- logs ---------------------------------------------------------------------------------------------------------

    def on_log_open(self, peer: SimulatedPeer) -> None:
        """Check that a restarted peer's log contains every entry that was durable."""
        model = self._models.get(peer.id)
        if model is None:
            model = self._models[peer.id] = _PeerModel(self.logs.setdefault(peer.id, []))
        log = model.log
        before, first = list(log), peer.log.first_index
        # The snapshot covers the entries before the first index.
        log[:] = self.committed[: first - 1]
        if len(log) < first - 1:
            raise Violation(
                "snapshot", f"the log of {peer.id} begins with {first}, but only {len(log)} entries are committed"
            )
        model.configs = [i for i, entry in enumerate(log, 1) if entry.kind is EntryType.CONFIG]
        while len(log) < peer.log.last_index:
            self.on_append(peer, peer.log.read(len(log) + 1, peer.log.last_index, 1 << 30))
        held, model.held = model.held, 0
        if len(log) < held or log[:held] != before[:held]:
            raise Violation(
                "durability", f"{peer.id} lost or changed some of {held} durable entries; it has {len(log)}"
            )
        model.applied = peer.running.last_applied
        self.on_restart(peer.id)
        self.configurations[peer.id] = peer.running.raft.configuration

    def on_wipe(self, peer_id: str) -> None:
        """Record that a stopped peer has lost its disk. Its votes for other peers remain binding."""
        old = self._models[peer_id]
        newest = max(map(_last_position, self.logs.values()))
        self.logs[peer_id] = []
        lost_log = old.log[: old.held] if old.is_admitted else old.lost_log
        # Only a candidate counts its own vote, so that one is void unless it has already won.
        votes = {term: vote for term, vote in old.votes.items() if vote != peer_id or self.leaders.get(term) == peer_id}
        self._models[peer_id] = _PeerModel(self.logs[peer_id], votes=votes, lost_log=lost_log, newest_at_wipe=newest)
        self._seen.pop(peer_id, None)

    def save_model(self, peer_id: str) -> Callable[[], None]:
        """Return a function that records that a stopped peer has got its present disk back."""
        saved = self._models[peer_id]

        def restore() -> None:
            newer = self._models[peer_id]
            self.on_wipe(peer_id)
            wiped = self._models[peer_id]
            saved.votes |= wiped.votes
            saved.lost_log = newer.log[: newer.held]
            self._models[peer_id] = saved
            self.logs[peer_id] = saved.log

        return restore

    def on_recover(self, peer_id: str) -> int:
        """Forget the committed entries that the only survivor lacks, and return the number of those that remain."""
        count = self._committed_prefix(self.logs[peer_id][: self._models[peer_id].held])
        del self.committed[count:], self._commit_terms[count:]
        return count

    def is_admitted(self, peer_id: str) -> bool:
        """Return whether a peer may vote, as of its latest iteration."""
        return peer_id in self._models and self._models[peer_id].is_admitted

    def _check_admission(self, peer: SimulatedPeer, model: _PeerModel) -> None:
        """Check that admitting a peer cannot break a vote or acknowledgment that other peers still rely on."""
        if peer.id in self.uninvited_spares:
            raise Violation("read replica", f"{peer.id} is admitted, although nobody has tried to add it")
        raft = peer.running.raft
        others = {other.id: other.running.raft for other in self._peers.values() if other.engine and other is not peer}
        for term, candidate_id in model.votes.items():
            candidate = others.get(candidate_id)
            if candidate is None or candidate.current_term != term or candidate.in_pre_vote:
                continue
            is_counted = candidate.role in (Role.CANDIDATE, Role.LEADER)
            is_spent = (raft.current_term, raft.voted_for is not None) >= (term, True)
            if is_counted and not is_spent and {peer.id, candidate_id} <= raft.configuration.urls.keys():
                raise Violation("admission", f"{peer.id} could vote again in term {term}")
        has_first_members = raft.is_configuration_known and not raft.configurations.current_index
        if has_first_members and self._first_members not in ({}, raft.configuration.urls):
            raise Violation("admission", f"{peer.id} has the wrong initial members {sorted(raft.configuration.urls)}")
        # Such a candidate is rare, so also check that none could win: a quorum has an entry that it lacks.
        is_founder = bool(peer.running.admission.record.founders)
        if model.newest_at_wipe is not None and not is_founder and _last_position(model.log) <= model.newest_at_wipe:
            raise Violation("admission", f"{peer.id} is admitted without an entry that is newer than its disk")
        # Leaders of earlier terms can no longer commit.
        logs = [
            self.logs[id] for id, other in others.items() if other.is_leader and other.current_term >= raft.current_term
        ]
        index = len(model.log)
        if any(log[index : index + 1] == model.lost_log[index : index + 1] != [] for log in (self.committed, *logs)):
            raise Violation("admission", f"{peer.id} is admitted without entry {index + 1}, which it had acknowledged")

    def on_repair(self, peer_id: str) -> None:
        """Record that repairing a stopped peer's log may have removed uncommitted entries."""
        model = self._models[peer_id]
        model.held = min(model.held, self._committed_prefix(model.log))

    def _committed_prefix(self, log: list[Fingerprint]) -> int:
        """Return the number of leading entries of a log that are committed."""
        return sum(itertools.takewhile(bool, map(operator.eq, log, self.committed)))

    def on_append(self, peer: SimulatedPeer, batch: EntryBatch) -> None:
        """Check log matching (Raft, §5.3): an index and a term identify an entry and its predecessor."""
        model = self._models[peer.id]
        log, model.written_at = model.log, peer.iteration_start
        if batch.first_index != len(log) + 1:
            raise Violation("gap", f"{peer.id} appends entry {batch.first_index} after entry {len(log)}")
        previous = log[-1] if log else None
        index = first_new = batch.first_index
        for entry in fingerprints(batch):
            if (index, entry.term) in self._entries:
                first_new = index + 1
            other = self._entries.setdefault((index, entry.term), (entry, previous))
            if other[0] != entry or (other[1] != previous and index > 1):
                raise Violation("log matching", f"{peer.id} has {entry} at {index}, but another peer had {other[0]}")
            if previous is not None and entry.term < previous.term:
                raise Violation("terms", f"the terms of {peer.id} decrease at {index}")
            log.append(entry)
            previous = entry
            index += 1
        for position in batch.config_positions():
            index = batch.first_index + position
            self._check_config(peer, index, decode_json(batch.payload(position)), is_first=index >= first_new)

    def _check_config(self, peer: SimulatedPeer, index: int, value: object, *, is_first: bool) -> None:
        """Check that the joint configuration is committed before the final configuration is appended (Raft, §6)."""
        log, configs = self._models[peer.id].log, self._models[peer.id].configs
        if isinstance(value, dict):
            self._joint[log[index - 1]] = (joint := ClusterConfiguration.from_value(value)).removed
            if is_first and log[index - 1].request_id not in self.requested_changes:
                removed = {peer_id for entry in log for peer_id in self._joint.get(entry, ())}
                if unwanted := removed & (dict(joint.peers).keys() ^ dict(joint.old or ()).keys()):
                    raise Violation("promotion", f"{peer.id} removes or re-adds {sorted(unwanted)} without a request")
        elif is_first and configs and log[configs[-1] - 1] in self._joint:
            committed = max(len(self.committed), peer.running.raft.commit_index)
            if configs[-1] > committed:
                raise Violation(
                    "joint", f"{peer.id} ends the change at {configs[-1]}, but the commit index is {committed}"
                )
        configs.append(index)

    def on_truncate(self, peer: SimulatedPeer, index: int) -> None:
        """Check that a follower never truncates a committed entry (Raft, §5.4).

        The exception is a follower that has not seen the term of the commit yet. It may still follow a stale leader,
        which can lack the entry.
        """
        model, committed = self._models[peer.id], self.committed
        log, model.written_at = model.log, peer.iteration_start
        term = peer.running.raft.current_term
        is_committed = index < min(len(log), len(committed)) and log[index] == committed[index]
        if is_committed and self._commit_terms[index] <= term:
            raise Violation(
                "truncation", f"{peer.id} truncates its log after {index}, but entry {index + 1} is committed"
            )
        del log[index:]
        model.configs = [i for i in model.configs if i <= index]

    def before_install(self, peer: SimulatedPeer, snapshot: SnapshotBase) -> None:
        """Check that an installed snapshot is committed, and that a matching log keeps its suffix."""
        model, index = self._models[peer.id], snapshot.index
        log, model.written_at = model.log, peer.iteration_start
        model.replacing = self._committed_prefix(log)
        if index > len(self.committed) or self.committed[index - 1].term != snapshot.term:
            raise Violation(
                "snapshot", f"{peer.id} installs a snapshot that is not committed (index {index}, term {snapshot.term})"
            )
        if index > len(log) or log[index - 1].term != snapshot.term:
            if log[:index] == self.committed[: len(log)] and len(log) > index:
                raise Violation("snapshot", f"{peer.id} drops committed entries after {index}")
            log[:] = self.committed[:index]
        else:
            log[:index] = self.committed[:index]
        model.configs = [i for i, entry in enumerate(log, 1) if entry.kind is EntryType.CONFIG]

    # --- peers --------------------------------------------------------------------------------------------------------

    def check(self, peer: SimulatedPeer) -> None:
        """Check a peer after an iteration."""
        model, raft = self._models[peer.id], peer.running.raft
        model.replacing = None
        if raft.is_admitted and not model.is_admitted:
            self._check_admission(peer, model)
        model.is_admitted = raft.is_admitted
        before = self.check_state(peer.id, peer.running)
        if raft.commit_index > before:
            self._check_commit(peer, before, raft.commit_index)
            self._check_own_term(peer)
        self.configurations[peer.id] = raft.configuration
        last = model.configs[-1] if model.configs else 0
        index = raft.configurations.current_index
        # A snapshot from zmq-raft, or one fetched with RequestEntries, has no configuration. A learner then keeps
        # reading the log, and a member relies on the leader.
        is_known = index > 0 and raft.is_configuration_known and raft.role is not Role.LEARNER
        if is_known and last != index and raft.log.last_index == len(model.log):
            raise Violation(
                "configuration", f"{peer.id} uses the configuration at {index}, but its latest is at {last}"
            )
        if raft.role is Role.LEADER:
            self._check_leader(peer, model)
        self.protocol.after_iteration(peer)

    def _check_commit(self, peer: SimulatedPeer, before: int, until: int) -> None:
        """Check that all peers commit the same entries, and that these are durable on a quorum."""
        log = self._models[peer.id].log
        for index in range(before + 1, until + 1):
            if self.check_committed(peer.id, index, log[index - 1]):
                self._check_quorum(peer, index, log[index - 1])
                self._commit_terms.append(peer.running.raft.current_term)

    def _check_quorum(self, peer: SimulatedPeer, index: int, entry: Fingerprint) -> None:
        """Check that a newly committed entry is durable on a majority of each voter set."""
        holders = {peer_id for peer_id in self._peers if self._holds(peer_id, index, entry)}
        holders |= {peer_id for peer_id, model in self._models.items() if model.lost_log[index - 1 : index] == [entry]}
        configuration = peer.running.raft.configuration
        # The next configuration may have been appended in the same iteration, after the commit.
        before = self.configurations.get(peer.id, configuration)
        if not is_quorum(holders, configuration.voters) and not is_quorum(holders, before.voters):
            raise Violation(
                "quorum",
                f"{peer.id} commits {index}, but only {sorted(holders)} of {configuration.to_value()} have it on disk",
            )

    def holds(self, peer_id: str, index: int) -> bool:
        """Return whether a peer has all committed entries up to ``index``, and that entry is durable."""
        if not 0 < index <= len(self.committed) or self.logs[peer_id][:index] != self.committed[:index]:
            return False
        return self._holds(peer_id, index, self.committed[index - 1])

    def _holds(self, peer_id: str, index: int, entry: Fingerprint) -> bool:
        log = self.logs.get(peer_id, [])
        if len(log) < index or log[index - 1] != entry:
            return False
        peer = self._peers[peer_id]
        if peer.engine is None:
            return index <= self._models[peer_id].held
        return index <= peer.log.snapshot.index or self._is_durable(peer, index)

    def _is_durable(self, peer: SimulatedPeer, target: int | str) -> bool:
        """Return whether an entry or a file is durable. The result is cached until the disk changes."""
        model, disk_version = self._models[peer.id], (peer.disk, peer.disk.changes)
        if model.durable_at != disk_version:
            model.durable_at = disk_version
            model.durable.clear()
        if target in model.durable:
            return True
        disk, log = peer.disk, peer.log
        is_durable = disk.is_durable(target) if isinstance(target, str) else log.entry_is_durable(disk, target)
        if is_durable:
            model.durable.add(target)
        return is_durable

    def before_crash(self, peer: SimulatedPeer) -> None:
        """Check what a leader has committed in an interrupted iteration, since its disk may already depend on that."""
        if peer.running.raft.is_leader:
            self._check_commit(peer, len(self.committed), peer.running.raft.commit_index)

    def before_stop(self, peer: SimulatedPeer) -> None:
        """Record which entries are durable before a process exits."""
        model = self._models[peer.id]
        held = len(model.log)
        while held > peer.log.snapshot.index and not self._is_durable(peer, held):
            held -= 1
        model.held = held if model.replacing is None else min(held, model.replacing)
        model.replacing = None

    def _check_own_term(self, peer: SimulatedPeer) -> None:
        """Check that a leader commits by counting replicas only for entries of its own term (Raft, §5.4.2)."""
        raft, model = peer.running.raft, self._models[peer.id]
        is_leading = raft.role is Role.LEADER and model.leader_term == raft.current_term
        if is_leading and model.log[raft.commit_index - 1].term != raft.current_term:
            raise Violation(
                "current-term commit",
                f"{peer.id} commits {raft.commit_index}, whose term is not {raft.current_term}",
            )

    def _check_leader(self, peer: SimulatedPeer, model: _PeerModel) -> None:
        raft = peer.running.raft
        term = raft.current_term
        start, sync_term = peer.sync_start
        deadline = start + peer.settings.election_timeout_max + raft.timeout_extension
        is_late = peer.log.is_syncing and sync_term == term and peer.iteration_start >= deadline
        # Stepping down only helps if the followers have already stored these entries.
        if is_late and peer.iteration_commit >= peer.sync_index:
            raise Violation("stalled disk", f"{peer.id} is still leader, although its disk has stalled since {start}")
        if len(model.log) > raft.commit_index + peer.running.limits.uncommitted_count_max:
            self._check_bound(peer)
        if model.leader_term != term:
            self._first_members = self._first_members or raft.configuration.urls
            self._check_completeness(peer)
            model.leader_term, model.matches = term, {}
        matches = model.matches
        for follower, progress in raft.progress.items():
            # A peer that was removed and added again has a new `Progress`.
            before, match = matches.get(follower, (progress, 0))
            if before is progress and progress.match < match:
                raise Violation("match index", f"{peer.id} lowered the match index of {follower} in term {term}")
            if progress.match >= progress.next:
                raise Violation("match index", f"{peer.id}: match index >= next index for {follower}")
            matches[follower] = (progress, progress.match)

    def _check_bound(self, peer: SimulatedPeer) -> None:
        """Check that a leader bounds its uncommitted updates, even without a quorum."""
        raft = peer.running.raft
        uncommitted = self.logs[peer.id][raft.commit_index :]
        count = sum(entry.term == raft.current_term and entry.is_update for entry in uncommitted)
        if count > peer.running.limits.uncommitted_count_max:
            raise Violation("bound", f"{peer.id} has accepted {count} uncommitted updates")

    def _check_completeness(self, peer: SimulatedPeer) -> None:
        """Check leader completeness (Raft, §5.4): a leader has every entry committed in an earlier term."""
        log, term = self.logs[peer.id], peer.running.raft.current_term
        count = len(self.committed)
        while count and self._commit_terms[count - 1] >= term:
            count -= 1
        if log[:count] != self.committed[:count]:
            raise Violation("leader completeness", f"{peer.id} leads in term {term} without all of {count} entries")

    def on_apply(self, peer: SimulatedPeer, batch: EntryBatch) -> None:
        """Check that a peer applies committed entries in order, exactly once."""
        model = self._models[peer.id]
        last = model.applied
        if batch.first_index != last + 1:
            raise Violation("apply order", f"{peer.id} applies entry {batch.first_index} after entry {last}")
        # The commit index may have advanced in this iteration.
        if peer.running.raft.commit_index > self._seen[peer.id][1]:
            self.check(peer)
        if fingerprints(batch) != self.committed[last : batch.last_index]:
            raise Violation("applied", f"{peer.id} applies entries after {last} that differ from the committed ones")
        model.applied = batch.last_index

    def on_restore(self, peer: SimulatedPeer, index: int) -> None:
        """Check that restoring a snapshot does not roll the state machine back."""
        model = self._models[peer.id]
        if index < model.applied:
            raise Violation("apply order", f"{peer.id} rolls back from entry {model.applied} to {index}")
        model.applied = index

    def check_replica_state(self, peer: SimulatedPeer, index: int, state: object) -> None:
        """Check that the state after an entry is the same on every peer."""
        first_id, first = self._states.setdefault(index, (peer.id, state))
        if first != state:
            raise Violation(
                "divergence", f"after entry {index} {peer.id} has {state!r:.200}, but {first_id} has {first!r:.200}"
            )

    # --- messages -----------------------------------------------------------------------------------------------------

    def on_vote_request(self, peer: SimulatedPeer, frames: Sequence[bytes]) -> None:
        """Check that a candidate has persisted its term and vote. A pre-vote needs neither."""
        if not Protocols.PRE_VOTE.decode_request(frames[1:])[6]:
            self._check_vote_durable(peer, decode_uint(frames[4]), peer.id)

    def on_log_info_request(self, peer: SimulatedPeer, frames: Sequence[bytes]) -> None:
        """Check that a read replica sends no poll, which has its id after the secret and makes a leader append."""
        if peer.id in self.uninvited_spares and any(frames[3:4]):
            raise Violation("read replica", f"{peer.id} polls for admission, although nobody has tried to add it")

    def on_append_sent(self, peer: SimulatedPeer, frames: Sequence[bytes]) -> None:
        """Check that a leader has persisted its term before it sends entries."""
        self._check_vote_durable(peer, term := decode_uint(frames[4]), peer.id)
        # It may crash before the end of its first iteration.
        self._check_election(peer.id, term)

    def on_reply(
        self, peer: SimulatedPeer, request: Sequence[bytes], reply: Sequence[bytes], *, is_repeated: bool
    ) -> None:
        """Check that the term, vote and match index in a response are durable. ``request`` starts with its type."""
        if not peer.running.raft.is_admitted:
            raise Violation("admission", f"{peer.id} responds to a leader or a candidate before it is admitted")
        if request[0] == constants.REQUEST_VOTE:
            term, granted = Protocols.REQUEST_VOTE.decode_response(reply)
            self._check_vote_durable(peer, term, request[2].decode() if granted else None)
            is_pre_vote = bool(Protocols.PRE_VOTE.decode_request(request)[6])
            self.protocol.on_vote_reply(peer, term, granted=granted, is_pre_vote=is_pre_vote)
        elif request[0] == constants.APPEND_ENTRIES:
            term, success, conflict, *_ = Protocols.APPEND_ENTRIES.decode_response(reply)
            self._check_vote_durable(peer, term, None)
            self.protocol.on_append_reply(peer, request, reply, is_repeated=is_repeated)
            if isinstance(conflict, int) and not is_repeated:
                self._check_hint(peer, decode_uint(request[4]), conflict)
            if success and term == peer.running.raft.current_term:
                self._check_match_durable(peer, decode_uint(request[4]) + len(request) - 7)

    def _check_match_durable(self, peer: SimulatedPeer, match: int) -> None:
        """Check that acknowledged entries are durable.

        An entry that is no longer in the log was acknowledged in an earlier term, and has been overwritten since. A
        retransmission by the old leader still gets the cached response.
        """
        log = peer.log
        if log.first_index <= match <= log.last_index and not self._is_durable(peer, match):
            raise Violation("persistence", f"{peer.id} acknowledges {match}, which is not durable")
        if match > len(self.logs[peer.id]):
            raise Violation(
                "persistence", f"{peer.id} acknowledges {match}, but its log ends at {len(self.logs[peer.id])}"
            )

    def _check_hint(self, peer: SimulatedPeer, previous: int, conflict: int) -> None:
        """Check that a conflict hint skips a whole term, so that backtracking takes one RPC per term (Raft, §5.3).

        Skipped if the log changed in this iteration, because the hint may predate the change.
        """
        log, before = self.logs[peer.id], conflict - 1
        if (
            self._models[peer.id].written_at == peer.iteration_start
            or not peer.running.raft.commit_index < before < previous
        ):
            return
        if previous <= len(log) and log[before - 1].term == log[previous - 1].term:
            raise Violation("conflict", f"{peer.id} hints at {conflict}, but {before} has the same term as {previous}")

    def _check_vote_durable(self, peer: SimulatedPeer, term: int, vote: str | None) -> None:
        """Check that a term and vote are persisted before they are sent. Votes in past terms are exempt."""
        stored = peer.persistence
        if not self._is_durable(peer, str(stored.path)):
            raise Violation("persistence", f"{peer.id} sends term {term}, but its state file is not durable")
        if stored.current_term < term or (vote and stored.current_term == term and stored.voted_for != vote):
            raise Violation(
                "persistence",
                f"{peer.id} sends term {term}, vote {vote}, but has stored {stored.current_term}, {stored.voted_for}",
            )
        if vote is not None:
            other = self._models[peer.id].votes.setdefault(term, vote)
            if other != vote:
                raise Violation("double vote", f"{peer.id} votes for {other} and for {vote} in term {term}")

    def on_update_ack(self, request_id: bytes, index: int) -> None:
        """Check an acknowledgment as `Agreement` does, and count it."""
        super().on_update_ack(request_id, index)
        self.acknowledged += 1
        self.acknowledged_until = max(self.acknowledged_until, index)

    def on_change_ack(self, index: int) -> None:
        """Check that the final configuration of an acknowledged membership change is committed."""
        suffix = self.committed[index - 1 :]
        if not any(entry.kind is EntryType.CONFIG and entry not in self._joint for entry in suffix):
            raise Violation("change", f"the change at {index} is acknowledged, but not complete")

    def check_read_index(self, peer_id: str, last: int, acknowledged_until: int) -> None:
        """Check that a read index covers every update that was acknowledged before the read began."""
        if last < acknowledged_until:
            raise Violation(
                "stale read", f"{peer_id} returns read index {last}, but {acknowledged_until} was acknowledged before"
            )

    def on_read(self, peer_id: str, batch: EntryBatch) -> None:
        """Check that clients read only committed entries."""
        if len(batch) and fingerprints(batch) != self.committed[batch.first_index - 1 : batch.last_index]:
            raise Violation("read", f"{peer_id} returns entries that differ from the committed ones")

    def logs_are_equal(self, peer_ids: Sequence[str]) -> bool:
        """Return whether these peers have equal logs, and have applied all of their entries."""
        if not peer_ids:
            return False
        first = self.logs[peer_ids[0]]
        return all(
            self._peers[peer_id].engine is not None
            and self.logs[peer_id] == first
            and self._peers[peer_id].running.last_applied == len(first)
            for peer_id in peer_ids
        )
