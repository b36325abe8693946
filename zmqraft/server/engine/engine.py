"""The whole server without its sockets: the Raft core, the storage, and the requests of peers and clients.

Frames and the time come in, and frames go out. The same inputs, times and seed give the same outputs, so the simulator
can run the same code as a real peer. `HostLoop` runs the engine in turns: it passes in the messages that have arrived,
calls `begin_iteration` and `finish_iteration`, and gets the results from the `take_*` methods. If any of these calls
raises an exception, the peer has failed, and must not send anything more.

A message that states a term, a vote or a match index leaves the engine only after the sync in `finish_iteration`.
Entries that are still being synced in the background do not count for the leader's own match index, and are neither
applied nor acknowledged.
"""

from __future__ import annotations

import hmac
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from operator import ne
from random import Random
from typing import Any, NamedTuple

from zmqraft import constants
from zmqraft.api import LogBase, PersistenceBase, SnapshotBase, SnapshotContext
from zmqraft.constants import NOBODY
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.messages import CheckpointToLog, TruncateLog
from zmqraft.core.raft import Role
from zmqraft.errors import InvariantError, RemoteProtocolError
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols, encode_json
from zmqraft.server.config.settings import Limits, Settings
from zmqraft.server.engine.clients._commit_loop import split_entries
from zmqraft.server.engine.clients.backpressure import UnreadReplies
from zmqraft.server.engine.clients.commit_loop import Intake, ReplyQueue
from zmqraft.server.engine.clients.config_updates import ConfigChange
from zmqraft.server.engine.clients.requests import ClientRequests
from zmqraft.server.engine.clients.wall_clock import WallClock
from zmqraft.server.engine.disk_space import DiskMonitor
from zmqraft.server.engine.fast_path import deadline_of, has_to_send, take_append, take_reply
from zmqraft.server.engine.leadership_transfer import LeadershipTransfer
from zmqraft.server.engine.peers.admission import Admission, load_record
from zmqraft.server.engine.peers.catch_up import CatchUp, CatchUpProgress
from zmqraft.server.engine.peers.identities import NONCE_SIZE, Identities, Rejection, is_peer_connection, routing_id
from zmqraft.server.engine.peers.inbound import MESSAGE_ID_SIZE_MAX, InboundRpcs
from zmqraft.server.engine.peers.outbound import LinkAction, OutboundRpcs
from zmqraft.server.engine.peers.polling import AdmissionRecord, Poller
from zmqraft.server.engine.peers.snapshot_transfer import IncomingSnapshot
from zmqraft.server.engine.promotion import Promotion
from zmqraft.server.engine.startup import open_raft
from zmqraft.server.engine.status import Counters, describe

__all__ = ["BackgroundSync", "Changes", "Engine"]

logger = logging.getLogger(__name__)

#: How soon the next turn begins if it is due at once, in seconds.
_SOON = 0.0005
#: How often a leader whose disk is nearly full tries to hand over, in seconds.
_HAND_OVER_INTERVAL = 1.0
#: While there is nothing but heartbeats, a peer takes a turn this often, in seconds.
_IDLE_TURN_INTERVAL = 0.5
#: Without new updates, turns may be short for this many times as long as `Limits.fast_path_s`.
_IDLE_FACTOR = 5
#: Identity, message id, type and secret.
_FRAMES_MIN = 4
#: At most this many senders of a wrong secret are reported, and each one once per interval, in seconds.
_STRANGERS_MAX = 16
_REPORT_INTERVAL = 3600.0
_NAME_SIZE_MAX = 40
_NO_LEADER = (None, 0)
#: Messages after which turns may still be short.
_USUAL_TYPES = (
    constants.REQUEST_UPDATE,
    constants.APPEND_ENTRIES,
    constants.PACKED_APPEND,
    constants.COMMIT_NOTICE,
    constants.READ_INDEX,
    constants.REQUEST_CONFIG,
    constants.REQUEST_ENTRIES,
    constants.REQUEST_LOG_INFO,
    constants.UPDATES,
)
#: Handles a message for the state machine: (identity, message id), type, frames after the secret.
MessageHandler = Callable[[tuple[bytes, bytes], bytes, Sequence[bytes]], None]


@dataclass(frozen=True, slots=True)
class BackgroundSync:
    """A leader's sync. ``run`` may be called in any thread; it covers the leader's entries up to ``last_index``."""

    run: Callable[[], None]
    last_index: int
    began: float


class Changes(NamedTuple):
    """Which of these have changed since the previous turn."""

    #: The role or the term.
    role: bool
    #: `Raft.known_leader_id`, or the term in which that peer leads.
    leader: bool
    configuration: bool
    #: `Engine.link_urls`.
    links: bool


def _known_members(context: SnapshotContext) -> Collection[str]:
    if not context.is_zmqraft or context.peers is None:
        return ()
    return ClusterConfiguration.from_value(context.peers).urls


class Engine:
    """One peer without its sockets. Times are in seconds: ``now`` is monotonic, ``wall_seconds`` is since the epoch."""

    def __init__(
        self,
        settings: Settings,
        log: LogBase,
        persistence: PersistenceBase,
        *,
        last_applied: int,
        now: float,
        random: Random,
        run_id: bytes = b"",
        on_message: MessageHandler | None = None,
        limits: Limits | None = None,
    ) -> None:
        """Open a peer whose state machine has applied the entries up to ``last_applied``.

        ``run_id`` is random for each process, so that other peers notice two processes with the same data. Raises
        ConfigurationError or CorruptionError if the data cannot be used.
        """
        self.limits = limits or Limits()
        self.settings = settings
        #: The number of dropped messages, by reason. For metrics and tests.
        self.dropped: Counter[str] = Counter()
        #: The number of malformed messages of each client, by socket identity, since the host has last cleared this.
        self.malformed: Counter[bytes] = Counter()
        self.counters = Counters(now)
        #: When somebody has last sent a wrong secret: peers by id, and all clients together as "".
        self.strangers: dict[str, float] = {}
        # When to report each of them again.
        self._report_at: dict[str, float] = {}
        self.log = log
        self._persistence = persistence
        self._on_message = on_message
        # A seeded ``random`` must not repeat an incarnation or a routing id in another process.
        self._nonces = Random(run_id + random.randbytes(8))
        self._stored_record = AdmissionRecord.decode(persistence.admission)
        record = load_record(settings, log, persistence, self._nonces)
        self.raft = open_raft(settings, log, persistence, last_applied, now, random, is_admitted=record.is_admitted)
        last_applied = max(last_applied, log.snapshot.index)
        #: The index up to which `take_committed` has returned entries.
        self.submitted_index = last_applied
        self._identities = Identities(settings.id, persistence.cluster_id, run_id)
        self._poller = Poller(settings.id, settings.secret)
        self._promotion = Promotion(self.raft, settings, self._identities, self._poller)
        self._clock = WallClock()
        self._clients = ClientRequests(
            self.raft,
            log,
            settings,
            self._identities,
            self._clock,
            last_applied,
            self.dropped,
            self.limits,
            self.zmq_raft_members,
            self._report,
        )
        incoming = IncomingSnapshot(log)
        self._peers = InboundRpcs(
            self.raft, self._identities, incoming, self._install, self.limits, settings.message_size_max
        )
        self._calls = OutboundRpcs(self.raft, log, settings, self._identities, self._drop, self.limits)
        self._catch_up = CatchUp(self.raft, incoming, settings, self._identities, self._install)
        self.admission = Admission(self.raft, settings, self._identities, self._poller, self._catch_up, record, now)
        self._room = DiskMonitor(self.raft, log, settings)
        # Members that ran zmqraft when the snapshot was taken. After a restart, they may be down.
        self._known = _known_members(log.snapshot.context)
        self._hand_over_at = now
        self._random = random
        # The role, the term and the stage of an election to which outstanding requests and promises belong.
        self._stage = (self.raft.role, self.raft.current_term, self.raft.in_pre_vote)
        self._leader_id = self.raft.leader_id
        # The configuration in the state file.
        self._configuration: ClusterConfiguration | None = None
        #: The urls of the other peers, by id. The host keeps a DEALER socket to each.
        self.link_urls: dict[str, str] = {}
        # What `link_urls` was made from.
        self._link_sources: tuple[object, ...] = ()
        # The peers that are polled, and the cluster id in the routing ids of the links.
        self._polled: dict[str, str] = {}
        self._link_cluster_id = self._identities.cluster_id
        # What `take_changes` has reported.
        self._reported: tuple[object, ...] = (None, _NO_LEADER, None, {})
        # The entries that a leader has proposed in this turn, until they are written to the log.
        self._unwritten: EntryBatch | None = None
        # Whether new updates stay in the intake for now, because no link has room for them.
        self._is_collecting = False
        # A snapshot that has replaced entries before the state machine could apply them.
        self._restore: SnapshotBase | None = None
        self._transfer: LeadershipTransfer | None = None
        # When a removed leader hands over, even if its state machine has not applied the change by then.
        self._leave_at = math.inf
        # When clients that had to wait for a transfer are answered at the latest.
        self._release_at = -math.inf
        # Whether everything that the replies state is on disk. Until then, they must not leave.
        self._is_synced = False
        # The sync that runs in the background, and the one that the host has to begin.
        self._sync: BackgroundSync | None = None
        self._new_sync: BackgroundSync | None = None
        # The size of the leader's entries that no sync covers yet, in bytes.
        self._unsynced_size = 0
        # How many seconds a leader waits for its disk, its state machine or a peer before it goes on without them.
        self._patience = settings.election_timeout_max / 1000
        # Turns are short until this time, unless something unusual arrives before.
        self._steady_until = -math.inf
        # Whether the present turn is short.
        self.on_fast_path = False
        # When the last turn began.
        self._turned_at = -math.inf
        # When `_tick` has something to do, even if turns are short.
        self._tick_at = -math.inf
        # This stores nothing yet: if the start still fails, perhaps because the port is in use, it must leave no trace
        # of the settings.
        self._follow_peers(now)

    # --- properties -------------------------------------------------------------------------------------------------

    @property
    def last_applied(self) -> int:
        """The index up to which the state machine has applied entries."""
        return self._clients.last_applied

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster that this peer belongs to; None while it is unknown. See `identities`."""
        return self._identities.bound_cluster_id or None

    @property
    def known_urls(self) -> dict[str, str]:
        """The urls of the members and of every other peer to which this one may have to send something, by id."""
        return (self.raft.peer_urls if self.raft.is_leader else self.link_urls) | self.raft.configuration.urls

    def learners(self, now: float) -> dict[str, str]:
        """Return the urls of the peers that are about to become members, by id. Their keys have the writer role."""
        return self._promotion.candidates(self._clients.config_updates.pending, now)

    def routing_id(self, peer_id: str) -> bytes:
        """Return the ZeroMQ routing id for a new connection to a peer; see `identities`."""
        return routing_id(self._nonces.randbytes(NONCE_SIZE), peer_id, self._identities.cluster_id)

    def _report(self, now: float) -> tuple[str, int, bool]:
        return self.admission.record.encode(), self._catch_up.copied_size, self._catch_up.is_caught_up(now)

    def members(self, now: float) -> list[tuple[str, str]]:
        """Return the (id, url) of everybody who may be a member, and a member twice if its url changes."""
        configuration = self.raft.configuration
        return [*(configuration.old or ()), *configuration.peers, *self._calls.named_members(now)]

    @property
    def unread(self) -> UnreadReplies:
        """The replies that clients have not read yet. The host sends replies through it, and reports its own to it."""
        return self._clients.unread

    @property
    def catch_up_progress(self) -> CatchUpProgress | None:
        """How much of the log a peer that is not a member has read; None for a member."""
        return self._catch_up.progress if self.raft.role is Role.LEARNER else None

    def zmq_raft_members(self) -> list[str]:
        """Return the members that may run zmq-raft. They are asked who they are until they answer.

        Those that ran zmqraft when the snapshot was taken count as ours until they say anything else.
        """
        members = {id: self._identities.is_zmqraft(id) for id in self.raft.configuration.urls if id != self.raft.id}
        if self._calls.must_know_all == all(members.values()):
            self._calls.must_know_all = not self._calls.must_know_all
            self._steady_until = -math.inf
        return [
            id
            for id, is_zmqraft in members.items()
            if not is_zmqraft and (is_zmqraft is False or id not in self._known)
        ]

    def compaction_waits(self, reason: str | None) -> None:
        """Note why the log cannot be compacted yet, for clients to report. None if it can."""
        self._clients.compaction_waits_for = reason

    def status(self, now: float) -> dict[str, Any]:
        """Return what operators want to know; see docs/monitoring.md, "Status"."""
        return describe(self, self._clients, self._calls, self._room, now)

    def next_deadline(self, now: float) -> float:
        """Return when the next turn is due if no message arrives before."""
        if self._transfer is not None and self._transfer.is_silent:
            return self._transfer.deadline
        deadline = min(
            deadline_of(self.raft, self._calls.peers, now),
            self._clients.next_deadline(),
            self._poller.deadline,
            self._sync_late_at if self._sync is not None and self._is_overtaken else math.inf,
        )
        if now < self._steady_until:
            return deadline
        return min(
            deadline,
            self._catch_up.deadline if self._log_sources() else math.inf,
            self._change_deadline(now),
        )

    def _log_sources(self) -> list[str]:
        """Return the peers from which a learner may copy the log."""
        if self.raft.role is not Role.LEARNER:
            return []
        leader_id = self.admission.leader_id
        return [peer_id for peer_id in self.link_urls if self.raft.is_admitted or peer_id == leader_id]

    def idle_until(self, now: float) -> float:
        """Return until when the host may leave the answers of other peers unread, or -inf if it must read them at once.

        An idle leader gets only answers to its heartbeats. It reads them when the next heartbeats are due, because each
        wake-up takes processor time.
        """
        if not (self._is_calm(now) and self.raft.is_leader) or self._is_collecting or self._clients.has_reads:
            return -math.inf
        return self.raft.heartbeat_after(now) if self._calls.awaits_heartbeats_only(now) else -math.inf

    def _change_deadline(self, now: float) -> float:
        """Return when a transfer, or the handover of a removed leader, goes on."""
        if self._transfer is not None:
            # A transfer that has only just begun has sent nothing yet, so no reply would start the next turn.
            return self._transfer.deadline if self._clients.is_holding else now + _SOON
        if self._clients.is_holding:
            return self._release_at
        if self.raft.is_removed:
            return now + _SOON if self.last_applied >= self.raft.configurations.current_index else self._leave_at
        return math.inf

    # --- inputs -----------------------------------------------------------------------------------------------------

    def open_intake(self, now: float, wall_seconds: float) -> Intake:
        """Return the intake for messages on the ROUTER socket. Messages that it does not take go to `receive_other`."""
        self._is_synced = False
        self._clock.update(now, wall_seconds)
        self._clients.open_intake()
        return self._clients.intake

    def receive(self, frames: Sequence[bytes], now: float, wall_seconds: float) -> bool:
        """Take a message from the ROUTER socket, identity first. Malformed messages are dropped and counted.

        Return whether a turn has something to do; see `receive_other`.
        """
        return self.open_intake(now, wall_seconds).offer(frames) or self.receive_other(*split_entries([*frames]), now)

    @property
    def accepts_local_updates(self) -> bool:
        """Whether `receive_local_updates` reaches the leader. A peer of zmq-raft would ignore the updates."""
        return self.raft.is_leader or bool(self._identities.is_zmqraft(self.raft.leader_id or ""))

    def receive_local_updates(self, updates: Iterable[tuple[bytes, bytes]], now: float, wall_seconds: float) -> None:
        """Take updates from the program of this peer, pairs of request id and data, or pass them on to the leader.

        Nobody gets a reply. All updates are dropped if the leader is not known, or not ours, and so are those without
        a valid id or without data.
        """
        # Take them even if they are dropped, because the program may collect more until then.
        updates = [update for update in updates if len(update[0]) == constants.REQUEST_ID_SIZE and update[1]]
        if self.raft.is_leader:
            intake = self.open_intake(now, wall_seconds)
            for request_id, data in updates:
                message = [NOBODY, request_id, constants.REQUEST_UPDATE, self.settings.secret, data]
                if not intake.offer(message):
                    self.receive_other(message, None, now)
        elif self.accepts_local_updates:
            self._calls.forward(updates)

    def receive_other(self, frames: Sequence[bytes], entries: EntryBatch | None, now: float) -> bool:
        """Take a message that the intake did not take, in the form in which `Intake.drain` returned it.

        Return whether a turn has something to do. After a heartbeat that says nothing new, the host only sends the
        reply.
        """
        self._is_synced = False
        raft, commit_index = self.raft, self.raft.commit_index
        reply = take_append(raft, self._peers, frames, entries, now) if now < self._steady_until else None
        if reply is not None:
            self._clients.replies.append(reply)
        else:
            try:
                self._receive(frames, entries, now)
            except RemoteProtocolError as error:
                self._drop("malformed message", error)
                self.malformed[frames[0]] += 1
                # It may have raised the term nevertheless.
                self._after_step()
        return (
            raft.commit_index > commit_index
            or raft.synced_index < raft.log.last_index
            or not self._is_calm(now)
            or len(frames) < _FRAMES_MIN
            or frames[2] != constants.APPEND_ENTRIES
            or raft.is_leader
        )

    def _receive(self, frames: Sequence[bytes], entries: EntryBatch | None, now: float) -> None:
        if len(frames) == 1:
            self._drop("oversized message", None)
            return
        if len(frames) < _FRAMES_MIN:
            raise RemoteProtocolError(f"the message has {len(frames)} frames, but needs at least {_FRAMES_MIN}")
        identity, message_id, message_type, secret = frames[:_FRAMES_MIN]
        if message_type not in _USUAL_TYPES:
            self._steady_until = -math.inf
        if not hmac.compare_digest(secret, self.settings.secret):
            self._drop("wrong secret", None)
            self._report_stranger(frames, now)
        elif not message_type or not message_id:
            raise RemoteProtocolError("the message has no type or no id")
        elif (rejection := self._rejection(identity, message_type)) is not None:
            self._drop(rejection.value, None)
            if is_peer_connection(identity):
                response = Protocols.REJECTION.encode_response(constants.REJECTED, rejection.value, self.raft.id)
                self._clients.replies.append([identity, message_id, *response])
        elif message_type == constants.BOOTSTRAP:
            refusal = self.admission.override(now)
            response = Protocols.BOOTSTRAP.encode_response(refusal is None, refusal)
            self._clients.replies.append([identity, message_id, *response])
        elif message_type == constants.DISK_NOTICE:
            self._room.receive_notice(frames[2:], now)
        elif InboundRpcs.is_peer_type(message_type):
            reply = self._peers.handle(identity, message_id, frames[2:], entries, now, self._clock.latest)
            if reply is not None:
                self._clients.replies.append([identity, *reply])
            self._after_step()
        elif not self._clients.handle(identity, message_id, frames[2:], now):
            if self._on_message is None:
                raise RemoteProtocolError(f"unknown message type {message_type[:100]!r}")
            # The status is small, and operators need it most while something is wrong.
            if message_type == constants.PEER_STATUS or self.unread.has_capacity(identity):
                try:
                    self._on_message((identity, message_id), message_type, frames[_FRAMES_MIN:])
                except RemoteProtocolError as error:
                    # That may be the fault of the state machine, and not of the client.
                    self._drop("malformed message", error)
            else:
                self._drop("too many unread replies", None)

    def _rejection(self, identity: bytes, message_type: bytes) -> Rejection | None:
        """Return why a request must not be handled, or None."""
        rejection = self._identities.check(identity)
        if rejection is not None or self.raft.is_admitted or message_type == constants.CAPABILITIES:
            return rejection
        return Rejection.NOT_ADMITTED if InboundRpcs.is_peer_type(message_type) else None

    def deny(self, frames: Sequence[bytes], reason: str) -> None:
        """Refuse a message that the key of its sender does not allow. ``frames`` are its identity, its id and its type.

        Our own clients understand the reply. Others drop it.
        """
        self._drop("not allowed", None)
        identity, message_id, _ = frames
        if len(message_id) <= constants.REQUEST_ID_SIZE:
            self._clients.replies.append([identity, message_id, constants.DENIED, reason.encode()])

    def _report_stranger(self, frames: Sequence[bytes], now: float) -> None:
        """Log who sends a wrong secret: once an hour for each peer, and once an hour for all clients together."""
        # Where a peer states its id. One without data sends nothing but polls.
        has_id = InboundRpcs.is_peer_type(frames[2]) or frames[2] == constants.REQUEST_LOG_INFO
        names = frames[_FRAMES_MIN:] if has_id else ()
        if not names and is_peer_connection(frames[0]):
            return
        stranger = b"".join(names[:1])[:_NAME_SIZE_MAX].decode(errors="replace")
        if stranger not in self._report_at and len(self._report_at) >= _STRANGERS_MAX:
            return
        self.strangers[stranger] = now
        if now < self._report_at.get(stranger, now):
            return
        self._report_at[stranger] = now + _REPORT_INTERVAL
        logger.warning(
            "%s: ignoring %s, which has a wrong secret: peers and clients need the secret of their cluster",
            self.settings.id,
            f"peer {stranger!r}" if stranger else "a client",
        )

    def _drop(self, reason: str, error: Exception | None) -> None:
        self.dropped[reason] += 1
        logger.debug("%s: dropped a message: %s", self.settings.id, error or reason)

    def receive_reply(self, peer_id: str, frames: Sequence[bytes], now: float) -> bool:
        """Take a message from the DEALER socket of a peer. It is dropped unless it answers an outstanding request.

        Return whether a turn has something to do. If not, the host may wait until `next_deadline` or until something
        else happens: most messages to an idle leader are replies to heartbeats, and most to a follower confirm that the
        leader has received updates.
        """
        self._is_synced = False
        if now < self._steady_until:
            has_news = take_reply(self.raft, self._calls.peers, peer_id, frames, now)
            if has_news is not None:
                return has_news or self._is_collecting or self._clients.has_reads
        stage = self._stage
        if frames and len(frames[0]) > MESSAGE_ID_SIZE_MAX:
            self._steady_until = -math.inf
        has_work = True
        try:
            if constants.REJECTED in frames[1:2]:
                self._steady_until = -math.inf
                self._calls.receive_rejection(peer_id, frames, now)
            elif frames and self._poller.is_response(frames[0]):
                self._poller.receive(peer_id, frames, now)
                if (report := self._poller.reports.get(peer_id)) is not None:
                    self.raft.removed.update(report.record.removed)
            elif frames and self._catch_up.is_answer(frames):
                self._catch_up.receive(peer_id, frames, now, self._clock.latest)
            else:
                has_work = self._calls.receive_reply(peer_id, frames, now)
        except RemoteProtocolError as error:
            self._drop("malformed reply", error)
        self._after_step()
        return (
            has_work
            or self._is_collecting
            or self._transfer is not None
            or self._clients.has_reads
            or self._stage != stage
        )

    def link_lost(self, peer_id: str, now: float) -> None:
        """Note that the connection to a peer has ended, and all that was queued for it is lost. A turn must follow."""
        self._steady_until = -math.inf
        self._calls.link_lost(peer_id, now)
        self._catch_up.link_lost(peer_id, now)

    def note_stall(self, now: float) -> None:
        """Note that this turn begins much later than `next_deadline` demanded. Its messages must have been received."""
        self.raft.note_stall(now)

    def applied(self, index: int) -> None:
        """Note that the state machine has applied every entry up to ``index``."""
        self._clients.applied(index)

    @property
    def has_replies(self) -> bool:
        """Whether there are replies to send."""
        return len(self._clients.replies) > 0

    @property
    def has_client_work(self) -> bool:
        """Whether a turn has to answer clients after `applied`. Nobody waits for what the peers' programs submit."""
        return self.has_replies or self._clients.config_updates.deadline < math.inf

    def compact(self, snapshot: SnapshotBase) -> None:
        """Let the log begin after a snapshot that `LogBase.begin_compaction` has put in place."""
        if snapshot.index > self.last_applied:
            raise InvariantError(
                f"cannot compact up to entry {snapshot.index}: only entries up to {self.last_applied} are applied"
            )
        self.log.compact(snapshot)
        self.raft.log.compact(snapshot.index)

    # --- a turn -----------------------------------------------------------------------------------------------------

    def begin_iteration(self, now: float, wall_seconds: float) -> list[LinkAction]:
        """Do what is due, and return what to send at once.

        That includes a leader's new entries, which may travel before they are written here.
        """
        self._is_synced = False
        self._turned_at = now
        if now >= min(self._tick_at, self._steady_until):
            self._tick(now, wall_seconds)
        self.on_fast_path = now < self._steady_until and not self._calls.has_retried
        if not self.on_fast_path:
            return self._begin_full_iteration(now)
        if not self.raft.is_leader:
            self._write_log()
            return self._calls.begin_iteration(now)
        self._propose(now)
        actions = self._calls.begin_iteration(now)
        new = self._unwritten
        if new is not None and self._calls.send_new(actions, new, now):
            return actions
        if has_to_send(self.raft, self._calls.peers, now, True):
            self._calls.send(actions, now, entries_only=True, unwritten=new)
        return actions

    def _tick(self, now: float, wall_seconds: float) -> None:
        """Look at the clocks and at the disk, and do what is due for Raft."""
        self._clock.update(now, wall_seconds)
        if self._clock.lasting_jump:
            self._follow_clock(now)
        self.raft.tick(now)
        self._check_sync(now)
        self._after_step()
        self._room.tick(now)
        if self._room.is_low:
            self._steady_until = -math.inf
        self._tick_at = min(self.raft.tick_at, self._room.look_at, self._sync_late_at)

    def _begin_full_iteration(self, now: float) -> list[LinkAction]:
        if self.raft.is_leader and (self._room.is_low or self._clients.refusal is not None):
            self._refuse_without_room(now)
        self._store_vote()
        self._write_log()
        if self.raft.is_leader:
            self._propose(now)
        actions = self._calls.begin_iteration(now)
        if self._transfer is not None or self.raft.is_removed:
            self._make_way(actions, now)
        elif self.raft.is_leader:
            self._calls.send(actions, now, entries_only=True, unwritten=self._unwritten)
        return actions

    def _refuse_without_room(self, now: float) -> None:
        """Hand leadership over from a nearly full disk to a peer with room. If there is none, refuse updates."""
        members = dict(self.raft.configuration.peers)
        successors = [
            (self.raft.progress[peer_id].match, peer_id)
            for peer_id in self._room.successors(now)
            if peer_id in members and self._calls.is_zmqraft(peer_id)
        ]
        if successors and now >= self._hand_over_at:
            self._hand_over_at = now + _HAND_OVER_INTERVAL
            self.begin_transfer(max(successors)[1], now, f"the disk of {self.raft.id} is nearly full", must=False)
        refusal = None if successors else self._room.refusal(now)
        if (refusal is None) != (self._clients.refusal is None):
            logger.warning("%s: %s", self.settings.id, refusal or "taking updates again")
        self._clients.refusal = refusal

    def _follow_clock(self, now: float) -> None:
        """Accept a lasting jump of the wall clock. A leader also hands over to a peer that need not guess the time."""
        logger.warning(
            "%s: the clock of this machine has jumped by %+.0f s and stayed there; using the new time. Check the time "
            "synchronization",
            self.settings.id,
            self._clock.lasting_jump,
        )
        if self.raft.is_leader and len(self.raft.configuration.peers) > 1:
            logger.warning("%s: transferring leadership, because the clock of this peer may be wrong", self.raft.id)
            self.begin_transfer(None, now, f"the clock of {self.raft.id} has jumped", must=False)
        self._clock.accept_jump()

    def _propose(self, now: float) -> None:
        """Append the updates of clients if they could be sent now.

        While every link is busy, it is better to collect more of them for one sync. Nothing else may be appended before
        the updates are taken, because their clients already wait for certain indexes.
        """
        change = None if self.on_fast_path else self._next_change(now)
        self._is_collecting = change is None and self._transfer is None and not self._calls.can_send(now)
        if self._is_collecting:
            return
        self._unwritten = self._clients.take_proposals(now)
        if self._unwritten is not None:
            # If the updates take long, a full turn has to tell their clients that they were accepted.
            self._steady_until = min(self._steady_until, now + self.limits.fast_path_s)
            self.counters.proposed(self._unwritten.last_index, len(self._unwritten), now)
            self.raft.propose(self._unwritten, (), now)
        if change is not None:
            self._append_change(change, now)
        if self._transfer is not None:
            self._clients.hold()

    def _next_change(self, now: float) -> ConfigChange | None:
        """Return the configuration that a leader has to append next: the end of a change, or the start of a new one."""
        updates = self._clients.config_updates
        if self.raft.wants_final_configuration:
            configuration = self.raft.configuration.final
        elif updates.pending is not None:
            return None if self._clients.is_holding else updates.take(self._promotion.may_begin, now)
        elif self._transfer is None and (promotion := self._promotion.next_change(now)) is not None:
            configuration = promotion
        else:
            return None
        # Take the time from the log and not from a clock: peers forget request ids by the times in the log.
        seconds = self.log.request_index.newest_seconds or 0
        request_id = seconds.to_bytes(4, "big") + self._random.randbytes(constants.REQUEST_ID_SIZE - 4)
        return ConfigChange(configuration, request_id)

    def _append_change(self, change: ConfigChange, now: float) -> None:
        """Append a configuration. It counts at once (section 6 of the paper); `finish_iteration` syncs it."""
        self._write_unwritten()
        index = self.raft.log.last_index + 1
        entry = LogEntry(
            index,
            self.raft.current_term,
            EntryType.CONFIG,
            change.request_id,
            encode_json(change.configuration.to_value()),
        )
        logger.info("%s: the configuration at %d is %s", self.settings.id, index, change.configuration.to_value())
        self.raft.propose(EntryBatch.from_entries([entry]), [(index, change.configuration)], now)
        self._calls.follow([*self._calls.peers])
        self._write_log()

    def _write_unwritten(self) -> None:
        self._write_log()
        if self._unwritten is not None:
            self._unsynced_size += self._unwritten.size
            self._unwritten = None

    def finish_iteration(self, now: float) -> list[LinkAction]:
        """Write and sync what is new in the log, and return what to send to other peers.

        If a leader has many new entries, the host has to sync them in the background: see `take_sync`. A new
        configuration is always synced here.
        """
        self._write_unwritten()
        if self.syncs_in_background:
            self._begin_sync(now)
        elif not self.on_fast_path or self.raft.synced_index < self.raft.log.last_index:
            self._sync_log()
        self._is_synced = True
        actions: list[LinkAction] = []
        self.on_fast_path = self.on_fast_path and now < self._steady_until
        if self.on_fast_path:
            self._clients.serve_reads()
            if self.raft.role is not Role.FOLLOWER and has_to_send(self.raft, self._calls.peers, now, False):
                self._calls.send(actions, now, entries_only=False)
            # After a repeated request, there may be something to ask.
            self.on_fast_path = not self._calls.has_retried
            if self.on_fast_path:
                return actions
        if not self.raft.is_admitted:
            self._maybe_admit(now)
        self._follow_cluster_id(actions, now)
        self._follow_configuration(now)
        if self._clients.is_holding and self._transfer is None:
            self._release(now)
        self._clients.tick(now)
        if (notice := self._room.next_notice(now)) is not None:
            self._calls.notify(actions, *notice)
        if self._transfer is None or not self._transfer.is_silent:
            self._calls.send(actions, now, entries_only=False)
            self._calls.ask(actions, now)
            actions += self._poller.poll(self._polled, now)
            if self._catch_up.is_needed(now):
                for peer_id, frames in self._catch_up.next_messages(self._log_sources(), now):
                    actions.append(LinkAction(peer_id, (frames, None), keep=True))
        self._steady_until = self._next_full_iteration(now)
        return actions

    def _next_full_iteration(self, now: float) -> float:
        """Return until when turns may be short, because everything is in order and nothing is due."""
        raft, clients = self.raft, self._clients
        if (
            self._transfer is not None
            or clients.is_holding
            or clients.refusal is not None
            or self._room.is_low
            or raft.role is Role.LEARNER
            or (raft.role is Role.CANDIDATE and self.settings.keys is not None)
            or not raft.is_configuration_known
            or self._identities.cluster_id != self._identities.bound_cluster_id
            or (raft.leader_id is not None and raft.leader_id not in raft.configuration)
            or (raft.is_leader and (raft.is_changing or raft.is_removed or raft.leaving))
            or (self._poller.reports and not raft.commits_in_term)  # A promotion may follow the first commit.
            or clients.config_updates.deadline < math.inf
        ):
            return -math.inf
        return min(
            now + _IDLE_FACTOR * self.limits.fast_path_s,
            clients.next_deadline(),
            self._calls.next_probe_at(),
            self._poller.deadline,
        )

    @property
    def syncs_in_background(self) -> bool:
        """Whether `finish_iteration` leaves the next sync to the host: see `take_sync`."""
        is_long = self._unsynced_size >= self.limits.background_size_min or self.raft.has_slow_disk
        is_settled = self.raft.is_leader and self.raft.configuration is self._configuration
        return is_settled and (is_long or self._sync is not None)

    def _sync_log(self) -> None:
        self._sync = None
        self._unsynced_size = 0
        self.log.sync()
        self.raft.log_synced()

    def _begin_sync(self, now: float) -> None:
        """Begin a sync in the background unless one is running. What is appended meanwhile is left to the next one."""
        if self._sync is not None:
            return
        self._unsynced_size = 0
        run = self.log.begin_sync()
        if run is None:
            self.raft.log_synced()
        else:
            self._sync = self._new_sync = BackgroundSync(run, self.raft.log.last_index, now)
            self._tick_at = min(self._tick_at, self._sync_late_at)

    def take_sync(self) -> BackgroundSync | None:
        """Return the sync that the host has to run in the background, if any. The host then calls `synced`."""
        sync, self._new_sync = self._new_sync, None
        return sync

    def synced(self, sync: BackgroundSync, now: float) -> None:
        """Note that a sync has been run. It counts only if this peer has led all the time."""
        self.raft.wrote(now - sync.began, now)
        if sync is self._sync:
            self._sync = None
            self.raft.log_synced(sync.last_index)

    @property
    def _sync_late_at(self) -> float:
        return math.inf if self._sync is None else self._sync.began + self._patience + self.raft.disk_allowance

    @property
    def _is_overtaken(self) -> bool:
        """Whether the others have written what this leader still writes.

        If they have not, their disks are as slow, and none of them would lead better.
        """
        return self._sync is not None and self.raft.commit_index >= self._sync.last_index

    def _check_sync(self, now: float) -> None:
        """Step down if a sync takes too long, so that the others can elect a leader whose disk does not hang."""
        if now >= self._sync_late_at and self._is_overtaken:
            limit = f"{self._patience + self.raft.disk_allowance:.1f} s"
            logger.warning("%s: a sync takes more than %s; stepping down", self.settings.id, limit)
            self.raft.step_down(now, f"a sync of {self.raft.id} takes more than {limit}")

    def take_changes(self) -> Changes | None:
        """Return what has changed since the last call, or None. The first call reports everything."""
        if self.on_fast_path:
            return None
        raft = self.raft
        leader = _NO_LEADER if raft.known_leader_id is None else (raft.known_leader_id, raft.current_term)
        state = ((raft.role, raft.current_term), leader, raft.configuration, self.link_urls)
        if state == self._reported:
            return None
        changes = Changes(*map(ne, state, self._reported))
        self._reported = state
        return changes

    def leader_changed(self, now: float, wall_seconds: float) -> None:
        """Tell operators who leads now, and why."""
        leader_id, term, reason = self.raft.leader_id, self.raft.current_term, self.raft.reason
        if leader_id != self.raft.known_leader_id:
            return  # a peer that is not a member is only told who leads, but not in which term
        self.counters.leader_changed(leader_id, term, reason, now, wall_seconds)
        logger.info(
            "%s: %s in term %d: %s",
            self.settings.id,
            "there is no leader" if leader_id is None else f"{leader_id} leads",
            term,
            reason,
            extra={"event": "leader", "leader": leader_id, "term": term, "reason": reason},
        )

    def take_replies(self) -> ReplyQueue:
        """Return the replies since the last call, to be sent at once.

        Raises InvariantError if what they state is not synced yet.
        """
        if not self._is_synced:
            raise InvariantError("replies were requested before the data that they confirm is on disk")
        self._clients.unread.taken()
        replies = self._clients.replies
        if len(replies):
            self._clients.replies = ReplyQueue()
        return replies

    def take_heartbeats(self, now: float) -> list[LinkAction] | None:
        """Return the heartbeats that are due if they are all that a turn would have to do, or None."""
        raft, clients = self.raft, self._clients
        if (
            not raft.is_leader
            or not self._is_calm(now)
            or self._sync is not None
            or self._is_collecting
            or clients.has_reads
            or now >= min(clients.next_deadline(), self._poller.deadline)
            or not self._calls.knows_all
        ):
            return None
        if now >= raft.tick_at:
            raft.tick(now)
            self._after_step()
            if self._steady_until == -math.inf:
                return None
        actions: list[LinkAction] = []
        self._calls.send(actions, now, entries_only=False)
        return actions

    def _is_calm(self, now: float) -> bool:
        """Return whether heartbeats need no turn: the last one was recent, and nothing unusual has happened."""
        is_recent = now < self._turned_at + _IDLE_TURN_INTERVAL
        return is_recent and self._steady_until > -math.inf and not self._calls.has_retried

    def take_heartbeat_replies(self) -> ReplyQueue:
        """Return the replies to heartbeats that need no turn; see `receive_other`."""
        self._is_synced = self.raft.synced_index == self.raft.log.last_index
        return self.take_replies()

    def take_committed(self, size_max: int) -> EntryBatch | None:
        """Return the next committed entries that are on this peer's disk, about ``size_max`` bytes of them, or None.

        Each entry is returned once. The host calls `applied` for the entries, in the same order.
        """
        last = min(self.raft.commit_index, self.raft.synced_index)
        if self.submitted_index >= last:
            return None
        batch = self.log.read(self.submitted_index + 1, last, size_max)
        self.submitted_index = batch.last_index
        return batch

    # --- leadership transfer ----------------------------------------------------------------------------------------

    def begin_transfer(self, target_id: str | None, now: float, reason: str, *, must: bool) -> None:
        """Begin to hand leadership over to ``target_id``, by default to the one of our peers with the most entries.

        If no peer can take over within the election timeout, a leader that ``must`` go steps down anyway, and any other
        goes on leading. Does nothing if this peer does not lead or is already handing over. Raises ValueError if the
        target is not another member.
        """
        if self.raft.is_leader and self._transfer is None:
            self._steady_until = -math.inf
            self._transfer = LeadershipTransfer(
                self.raft, self._calls, target_id, reason, must=must, patience=self._patience, now=now
            )

    @property
    def is_transferring(self) -> bool:
        """Whether this peer is handing over leadership. That ends when clients can be told who leads now."""
        return self._transfer is not None or self._clients.is_holding

    def _make_way(self, actions: list[LinkAction], now: float) -> None:
        """Continue a transfer. A removed leader begins one after its client has heard that the change is done."""
        if self._transfer is None:
            if self._leave_at == math.inf:
                self._leave_at = now + self._patience
            if self.last_applied < self.raft.configurations.current_index and now < self._leave_at:
                return
            logger.info("%s: this peer was removed from the cluster; transferring leadership", self.settings.id)
            self.begin_transfer(None, now, f"{self.raft.id} was removed from the cluster", must=True)
            return
        if self._transfer.is_over(now):
            transfer, self._transfer = self._transfer, None
            self._release_at = now + self._patience
            if transfer.must_step_down:
                self.raft.step_down(now, transfer.reason)
                self._after_step()
        elif self._transfer.choose_target(now):
            self._tell_transfer(actions, self._transfer)

    def _tell_transfer(self, actions: list[LinkAction], transfer: LeadershipTransfer) -> None:
        id, term, target_id, reason = self.raft.id, self.raft.current_term, transfer.target_id, transfer.reason
        logger.info("%s: transferring leadership to %s in term %d: %s", id, target_id, term, reason)
        frames = Protocols.TRANSFER_NOTICE.encode_request(
            constants.TRANSFER_NOTICE, self.settings.secret, id, term, target_id, reason
        )
        for peer_id in self.link_urls:
            if self._calls.is_zmqraft(peer_id):
                self._calls.notify(actions, peer_id, frames)

    def _release(self, now: float) -> None:
        """Answer the clients that had to wait, as soon as the new leader is known or it takes too long."""
        if self.raft.known_leader_id is not None or now >= self._release_at:
            self._clients.release(now)

    # --- a leader's snapshot ------------------------------------------------------------------------------------------

    def _install(self, snapshot: SnapshotBase) -> None:
        """Replace the log with a snapshot from the leader, durably (section 7 of the paper).

        The vote and all earlier changes of the log are written first.
        """
        self._store_vote()
        self._write_log()
        self.log.install(snapshot)
        context = snapshot.context
        configuration = None
        if context.peers is not None:
            configuration = (context.peers_index, ClusterConfiguration.from_value(context.peers))
        self.raft.snapshot_installed(snapshot.index, snapshot.term, configuration)
        logger.info("%s: installed the leader's snapshot up to entry %d", self.settings.id, snapshot.index)
        self._known = _known_members(context)
        self._clients.snapshot_installed()
        self.submitted_index = snapshot.index
        self._restore = snapshot

    def take_restore(self) -> SnapshotBase | None:
        """Return the snapshot that the state machine has to restore, or None.

        The host restores it after all entries that `take_committed` has returned before, and before those that it
        returns next. Then it calls `applied` with the index of the snapshot.
        """
        snapshot, self._restore = self._restore, None
        return snapshot

    # --- inside a turn ----------------------------------------------------------------------------------------------

    def _after_step(self) -> None:
        """React to a new role or term before the next input: it ends the requests and promises of the old one."""
        role, term, leader_id = self.raft.role, self.raft.current_term, self.raft.leader_id
        stage = (role, term, self.raft.in_pre_vote)
        if (
            (stage, leader_id) != (self._stage, self._leader_id)
            or self.raft.configuration is not self._configuration
            or self._identities.cluster_id != self._link_cluster_id
        ):
            self._leader_id = leader_id
            self._steady_until = -math.inf
        if stage == self._stage:
            return
        was = self._stage[0]
        self._stage = stage
        # The entries that this sync covers may get truncated. `finish_iteration` syncs again, after it.
        self._sync = None
        if role is Role.CANDIDATE and not self.raft.in_pre_vote:
            self.counters.elections += 1
            logger.info("%s: asking for votes in term %d: %s", self.settings.id, term, self.raft.reason)
        if role is Role.LEARNER and was is not Role.LEARNER:
            logger.warning("%s: this peer was removed from the cluster: stop it, or add it again", self.settings.id)
        self._calls.role_changed(was_leader=was is Role.LEADER)
        if was is Role.LEADER:
            self._leave_at = math.inf
            self.counters.leadership_lost()
            self._clients.leadership_lost()

    def _maybe_admit(self, now: float) -> None:
        """Admit this peer if that is safe. The mark is cleared last, so after a crash in between it starts over."""
        grant = self.admission.decide(now)
        if grant is not None:
            self.raft.admit(grant.term, grant.configuration, now)
            self._after_step()
            self._store_vote()
            self._store_configuration(self.raft.configuration)
            self.admission.complete(grant)
            self._store_vote()

    def _follow_cluster_id(self, actions: list[LinkAction], now: float) -> None:
        """Make the cluster id binding after the first commit, and keep the routing ids up to date."""
        identities = self._identities
        if identities.cluster_id and not identities.is_bound and self.raft.commit_index:
            self._persistence.update_cluster_id(identities.cluster_id)
            identities.is_bound = True
        if identities.cluster_id != self._link_cluster_id:
            self._link_cluster_id = identities.cluster_id
            for peer_id in self.link_urls:
                actions.append(LinkAction(peer_id, None))
                self.link_lost(peer_id, now)

    def _store_vote(self) -> None:
        raft, stored, record = self.raft, self._persistence, self.admission.record
        # The record comes first: a term or an entry without it would look like the data of an admitted peer.
        if record is not self._stored_record and record != self._stored_record:
            stored.update_admission(record.encode())
        self._stored_record = record
        if (raft.current_term, raft.voted_for) != (stored.current_term, stored.voted_for):
            stored.update_vote(raft.current_term, raft.voted_for)

    def _write_log(self) -> None:
        for effect in self.raft.take_log_effects():
            if isinstance(effect, TruncateLog):
                logger.warning(
                    "%s: removing the entries after %d, which were never committed: the new leader has others",
                    self.settings.id,
                    effect.index,
                )
                self._clients.refuse_updates()
                self.log.truncate_after(effect.index)
            elif isinstance(effect, CheckpointToLog):
                self.log.append(EntryBatch.from_entries([LogEntry.checkpoint(effect.index, effect.term)]))
            else:
                entries = effect.entries
                if not isinstance(entries, EntryBatch):
                    raise TypeError(f"entries must be an EntryBatch, not {type(entries).__name__}")
                self.log.append(entries)

    def _follow_configuration(self, now: float) -> None:
        """Update the state file and the links from the configuration in the log, which is synced."""
        configuration = self.raft.configuration
        if configuration is not self._configuration and self.raft.is_admitted:
            self._store_configuration(configuration)
            self._configuration = configuration
        self._follow_peers(now)

    def _follow_peers(self, now: float) -> None:
        """Keep a link to every peer to which this one may have to send something."""
        raft = self.raft
        polled = self.learners(now) if raft.is_leader else {} if raft.is_admitted else self.admission.urls
        polled.pop(raft.id, None)
        # A learner's own configuration may be so old that only peers it has learned of are left.
        learned = self._catch_up.learned_urls if raft.role is Role.LEARNER else {}
        sources = (raft.configuration, len(raft.leaving), learned, polled)
        if sources == self._link_sources:
            return
        self._link_sources, self._polled = sources, polled
        urls = {id: url for id, url in learned.items() if id != raft.id} | raft.peer_urls
        self._calls.follow(urls)
        self.link_urls = urls | polled

    def _store_configuration(self, configuration: ClusterConfiguration) -> None:
        """Copy the configuration from the log to the state file, for zmq-raft and for the time after a compaction.

        The first configuration is stored as well. From then on, only the log changes the members of the cluster, not an
        edited configuration file.
        """
        index = self.raft.configurations.current_index
        peers = configuration.to_value()
        stored = self._persistence
        if index < self.log.first_index:
            if stored.peers != peers:
                stored.update_peers(peers, None, None)
        elif stored.peers_index != index or stored.peers != peers:
            stored.update_peers(peers, self.log.read(index, index, 0).request_id(0), index)
