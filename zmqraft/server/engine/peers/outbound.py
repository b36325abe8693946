"""Sends requests to the other peers: for votes as a candidate, with entries and snapshots as a leader.

See docs/protocol.md, "Between peers"; `peer_requests` answers them. What to send is decided only when there is room on
the connection to a peer, so it is always the newest. Whatever zmq-raft does not know goes only to peers that have said
that they are ours.

An overdue response usually means a slow link or disk, where a retry only makes things worse. So a zmqraft follower gets
pings instead, and a request is sent again only when it is known to be lost. zmq-raft peers get retries with backoff.
"""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from zmqraft import constants
from zmqraft.api import LogBase
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.messages import AppendReply, CommitNotice, RequestVote, SendAppend, SendSnapshot, VoteReply
from zmqraft.core.progress import ProgressState
from zmqraft.core.raft import Raft, Role
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol import EntryBatch, FramesProtocol, Protocols
from zmqraft.protocol.packing import pack, pack_updates
from zmqraft.server.config.settings import Limits, Settings
from zmqraft.server.engine.peers.fragments import OutgoingFragments
from zmqraft.server.engine.peers.identities import Identities, Rejection
from zmqraft.server.engine.peers.remote_peer import Message, RemotePeer
from zmqraft.server.engine.peers.snapshot_transfer import OutgoingSnapshot

__all__ = ["LinkAction", "OutboundRpcs"]

#: The ids of the messages that `RemotePeer` does not track. Those of its requests are shorter.
_CAPABILITIES_ID = b"\xff\xff\xff\xff"
_CONFIG_ID = b"\xff\xff\xff\xfe"
_PING_ID = b"\xff\xff\xff\xfd"
_FRAGMENT_ID = b"\xff\xff\xff\xfc"
#: The message id of a notice, which gets no reply.
_NOTICE_ID = b"\0"
#: How often other peers are asked for the configuration, in seconds.
_CONFIG_RETRY = 1.0
#: How long the answer counts for a peer that hears no leader, in seconds. It then reads the same in the log.
_NAMED_DURATION = 60.0
#: How long a snapshot waits for a peer to answer whether it is ours, in seconds.
_CAPABILITIES_TIMEOUT = 0.15
#: A connection is replaced if responses are overdue for this many seconds. The kernel notices most dead connections
#: by itself, but not those behind a proxy.
_SILENCE_TIMEOUT = 2.5
#: A connection that leads to the wrong peer is replaced at most this often, in seconds.
_REDIAL_INTERVAL = 0.5
#: A large request to a zmq-raft peer gets the time that it needs at this many bytes per second.
_BANDWIDTH_MIN = 1_000_000
#: How many bytes of its program's updates a follower passes on in one message. A single update may be larger.
_FORWARD_SIZE_MAX = 256 * 1024
#: After this many repetitions, a snapshot starts anew: another program may be running at the peer's url by now.
_CHUNK_RETRIES_MAX = 20


class LinkAction(NamedTuple):
    """Send a message to a peer. If it is None, drop what is queued for the peer: disconnect and connect again.

    While the previous message has not left, a message with ``keep`` waits. One without ``keep`` is dropped, because it
    is a repetition or will be made up for later.
    """

    peer_id: str
    message: Message | None
    keep: bool = False


class OutboundRpcs:
    """The requesting side towards all other peers. Times are in seconds."""

    def __init__(
        self,
        raft: Raft,
        log: LogBase,
        settings: Settings,
        identities: Identities,
        drop: Callable[[str, Exception | None], None],
        limits: Limits,
    ) -> None:
        """``drop`` is called for every reply that does not count, with the reason."""
        self._raft = raft
        self._log = log
        self._settings = settings
        self._identities = identities
        self._drop = drop
        self._limits = limits
        #: The other peers, by id.
        self.peers: dict[str, RemotePeer] = {}
        # Message ids continue across terms and memberships, as connections do. A late response must match no new id.
        self._numbers: dict[str, Iterator[int]] = {}
        # The peers to connect to again in the next turn, and those to which something was sent in this one.
        self._resets: list[str] = []
        self._sent_to: set[str] = set()
        self._redial_at: dict[str, float] = {}
        #: Whether to ask all peers who they are until they have answered, even if this one does not lead.
        self.must_know_all = False
        # The updates that wait for their way to the leader. While it has not answered, the next ones gather.
        self._forwarded: deque[tuple[bytes, bytes]] = deque()
        # The last append, since followers mostly get the same: what was asked for, and the result of `_encode_append`.
        self._append: tuple[object, list[bytes], EntryBatch, list[bytes] | None] = (None, [], EntryBatch.empty(1), None)
        #: Whether a peer did not answer in time since the last call of `next_probe_at`, so it may have to be asked.
        self.has_retried = False
        # When to ask for the configuration.
        self._ask_config_at = -math.inf
        # The members that another peer has named, and until when they count.
        self._named_members: Sequence[tuple[str, str]] = ()
        self._named_until = -math.inf
        self._votes_resend = settings.rpc_timeout / 1000
        self._ping_interval = settings.append_entries_heartbeat_interval / 1000
        self._appends_resend = (
            settings.append_entries_rpc_timeout_min / 1000,
            settings.append_entries_rpc_timeout_max / 1000,
        )

    def can_send(self, now: float) -> bool:
        """Return whether new entries could be sent now: there is room for a request, or there is no other peer."""
        for peer in self.peers.values():
            if peer.has_capacity or now >= peer.deadline:
                return True
        return not self.peers

    def is_zmqraft(self, peer_id: str) -> bool:
        """Return whether a peer is known to understand our own messages."""
        peer = self.peers.get(peer_id)
        return peer is not None and peer.is_zmqraft

    @property
    def knows_all(self) -> bool:
        """Whether all other peers are known to understand our own messages."""
        return None not in [peer.append_size_max for peer in self.peers.values()]

    def named_members(self, now: float) -> Sequence[tuple[str, str]]:
        """Return the members that another peer has named recently, if this one has keys and heard no leader.

        This peer may have missed that members have new keys. It would refuse a leader with one. Call this often: as
        soon as the log names the same members, only the log counts.
        """
        configuration = self._raft.configuration
        if now >= self._named_until or {*self._named_members} <= {*(configuration.old or ()), *configuration.peers}:
            self._named_members = ()
        return self._named_members

    # --- new peers, roles and terms ---------------------------------------------------------------------------------

    def follow(self, peer_ids: Collection[str]) -> None:
        """Set the ids of the other peers. Start anew with those that the core has added again."""
        for peer_id in [peer_id for peer_id in self.peers if peer_id not in peer_ids]:
            del self.peers[peer_id]
        for peer_id in peer_ids:
            peer, progress = self.peers.get(peer_id), self._raft.progress.get(peer_id)
            if peer is None:
                self._add(peer_id, None)
            elif peer.progress is not progress:
                self._start_anew(peer)

    def role_changed(self, *, was_leader: bool) -> None:
        """Start anew with all peers in a new role or term.

        A former leader drops the entries that are still queued. Others keep their connections: on a long link, a
        handshake takes longer than an election.
        """
        self._forwarded.clear()
        for peer in list(self.peers.values()):
            self._start_anew(peer, reconnects=was_leader)

    def _start_anew(self, peer: RemotePeer, *, reconnects: bool = True) -> RemotePeer:
        if peer.outstanding and reconnects:
            self._resets.append(peer.id)
        return self._add(peer.id, peer)

    def _add(self, peer_id: str, previous: RemotePeer | None) -> RemotePeer:
        numbers, progress = self._numbers.setdefault(peer_id, itertools.count(1)), self._raft.progress.get(peer_id)
        peer = self.peers[peer_id] = RemotePeer(peer_id, self._limits.fragment_size_min, numbers, progress, previous)
        return peer

    def link_lost(self, peer_id: str, now: float) -> None:
        """Note that the connection to a peer has ended. Another process may be behind the next one."""
        if (peer := self.peers.get(peer_id)) is not None:
            peer.forget_capabilities()
            peer.lost(now)
            peer.silent_since = math.inf

    # --- replies ----------------------------------------------------------------------------------------------------

    def receive_rejection(self, peer_id: str, frames: Sequence[bytes], now: float) -> None:
        """Handle a `Protocols.REJECTION` from the address of a peer. Raises RemoteProtocolError."""
        _, reason, responder_id = Protocols.REJECTION.decode_response(frames[1:])
        if reason not in [*Rejection]:
            raise RemoteProtocolError(f"unknown rejection {reason[:100]!r}")
        self._identities.rejected(peer_id, Rejection(reason), responder_id[:100], now)
        if reason != Rejection.NOT_ADMITTED:
            if now >= self._redial_at.get(peer_id, now):
                # The name may resolve to another address by now.
                self._redial_at[peer_id] = now + _REDIAL_INTERVAL
                self._resets.append(peer_id)
                self.link_lost(peer_id, now)
        elif (peer := self.peers.get(peer_id)) is not None:
            peer.silent_since = math.inf
            peer.is_recovering = self._raft.is_leader and len(peer.outstanding) > 0

    def receive_reply(self, peer_id: str, frames: Sequence[bytes], now: float) -> bool:
        """Handle a message from a peer. It is dropped unless it answers an outstanding request.

        Returns whether anything may follow from it. Nothing does if it answers a heartbeat and says nothing new.
        """
        peer = self.peers.get(peer_id)
        message_id, values = frames[0] if frames else b"", frames[1:]
        if peer is not None:
            peer.silent_since = math.inf
        try:
            if peer is not None and message_id in (_PING_ID, _FRAGMENT_ID):
                self._receive_heartbeat_reply(peer, message_id, values, now)
                return True
            if peer is not None and message_id == _CAPABILITIES_ID:
                self._learn_capabilities(peer, values)
                return True
            if message_id == _CONFIG_ID:
                self._learn_configuration(peer_id, values, now)
                return True
            if peer is None or not (count := peer.acknowledged_by(message_id)):
                self._drop("late reply", None)
            elif peer.snapshot is not None:
                self._receive_snapshot_reply(peer, peer.snapshot, count, values, now)
                return True
            else:
                return self._receive_reply(peer, count, values, now)
        except RemoteProtocolError as error:
            self._drop("malformed reply", error)
        return False

    def _receive_heartbeat_reply(
        self, peer: RemotePeer, message_id: bytes, frames: Sequence[bytes], now: float
    ) -> None:
        if message_id == _PING_ID:
            term, token = Protocols.PING.decode_response(frames)
            peer.pinged(token, now)
        else:
            term, request_id, offset = Protocols.FRAGMENT.decode_response(frames)
            peer.fragment_arrived(request_id, offset, now)
        if self._raft.is_leader:
            self._raft.step_heartbeat_reply(peer.id, self._checked_term(term), now)

    def _receive_reply(self, peer: RemotePeer, count: int, frames: Sequence[bytes], now: float) -> bool:
        # The requests of an earlier role are forgotten, so the role tells what was asked.
        if self._raft.role is Role.CANDIDATE:
            term, granted, would_grant = Protocols.PRE_VOTE.decode_response(frames)
            if self._raft.in_pre_vote:
                # Peers of zmq-raft do not know pre-votes. As in zmq-raft's own elections, any answer is enough
                # (docs/protocol.md, "Elections and commits", difference 2).
                granted = would_grant is not False
            vote = VoteReply(self._checked_term(term), granted)
            peer.close_requests(count, now)
            self._raft.step_vote_reply(peer.id, vote, now)
            return True
        if not self._raft.is_leader:
            peer.close_requests(count, now)
            return len(self._forwarded) > 0
        term, success, conflict_index, _ = Protocols.APPEND_ENTRIES.decode_response(frames)
        reply = AppendReply(self._checked_term(term), success, conflict_index)
        peer.close_requests(count, now)
        has_news = self._raft.step_append_reply(peer.id, reply, now, count=count, supports_notices=peer.is_zmqraft)
        if not success or term < self._raft.current_term:
            peer.give_up()
        return has_news

    def _checked_term(self, term: int) -> int:
        """Return the term that a peer states in a reply. It is trusted, because this peer has opened the connection.

        Raises RemoteProtocolError if it leaves too few terms for elections. A single request can bring a peer of
        zmq-raft to such a term, but none of ours.
        """
        if term > max(constants.TERM_JUMP_MAX, self._raft.current_term + constants.TERM_STEP_MAX):
            raise RemoteProtocolError(f"the peer is in term {term}, which leaves too few terms for elections")
        return term

    def _receive_snapshot_reply(
        self, peer: RemotePeer, snapshot: OutgoingSnapshot, count: int, frames: Sequence[bytes], now: float
    ) -> None:
        term, offset = Protocols.INSTALL_SNAPSHOT.decode_response(frames)
        term = self._checked_term(term)
        peer.close_requests(count, now)
        is_complete = snapshot.answered(count, offset)
        if not snapshot.is_in_flight:
            peer.give_up()
        if is_complete:
            peer.snapshot = None
        self._raft.step_snapshot_reply(peer.id, term, snapshot.index if is_complete else None, now)

    def _learn_capabilities(self, peer: RemotePeer, frames: Sequence[bytes]) -> None:
        append_size_max, _, run_id = Protocols.CAPABILITIES.decode_response(frames)
        self._identities.heard(peer.id, run_id, is_answer=True)
        if peer.snapshot is not None and not peer.snapshot.is_extended:
            # Our own peers do not take a snapshot without request ids from each other.
            peer = self._start_anew(peer, reconnects=False)
        size_max = max(constants.PACKED_APPEND_SIZE_MAX, self._settings.peer_msg_data_size)
        peer.append_size_max = max(self._settings.peer_msg_data_size, min(append_size_max, size_max))

    def _learn_configuration(self, peer_id: str, frames: Sequence[bytes], now: float) -> None:
        is_leader, leader_id, value = Protocols.REQUEST_CONFIG.decode_response(frames)
        try:
            configuration = ClusterConfiguration.from_value(value)
        except ValueError as error:
            raise RemoteProtocolError(f"{peer_id!r} has sent an invalid configuration: {error}") from None
        if is_leader:
            self._raft.configuration_confirmed(peer_id, configuration.urls)
        elif leader_id is not None:
            self._named_members, self._named_until = configuration.peers, now + _NAMED_DURATION

    def awaits_heartbeats_only(self, now: float) -> bool:
        """Return whether a leader waits for answers to heartbeats, and for nothing else."""
        awaits_any = False
        for peer in self.peers.values():
            if peer.append_size_max is None:
                return False
            if peer.outstanding:
                if now >= peer.measure_at or not self._raft.is_heartbeat(peer.progress):
                    return False
                awaits_any = True
        return awaits_any

    # --- sending ----------------------------------------------------------------------------------------------------

    def forward(self, updates: Iterable[tuple[bytes, bytes]]) -> None:
        """Pass on updates to the leader, which must be ours. A new role or term drops those that are left."""
        self._forwarded.extend(updates)

    def _send_forwarded(self, actions: list[LinkAction], now: float) -> None:
        """Send the next updates to the leader if it has answered the previous ones, or does not answer in time."""
        peer = self.peers.get(self._raft.leader_id or "")
        if peer is None:
            return
        if now >= peer.deadline:
            # The program repeats what does not get into the log.
            peer.give_up()
        if peer.outstanding or not self._forwarded:
            return
        updates: list[tuple[bytes, bytes]] = []
        size = 0
        for update in itertools.islice(self._forwarded, constants.UPDATES_MAX):
            size += len(update[1])
            if updates and size > _FORWARD_SIZE_MAX:
                break
            updates.append(update)
        for _ in updates:
            self._forwarded.popleft()
        frames = self._encode(Protocols.UPDATES, *pack_updates(updates), self._raft.id)
        actions.append(LinkAction(peer.id, peer.request(frames, None, self._appends_resend[True], now), keep=True))
        self._sent_to.add(peer.id)

    def begin_iteration(self, now: float) -> list[LinkAction]:
        """Begin a turn, and return its first actions."""
        actions = [LinkAction(peer_id, None) for peer_id in self._resets]
        self._resets = []
        self._sent_to = set()
        if self._raft.role not in (Role.LEADER, Role.CANDIDATE):
            self._send_forwarded(actions, now)
        return actions

    def send(
        self, actions: list[LinkAction], now: float, *, entries_only: bool, unwritten: EntryBatch | None = None
    ) -> None:
        """Add what has to be sent to peers now. Only leaders and candidates send anything.

        ``unwritten`` are a leader's last entries, if they are not in its log yet.
        """
        if self._raft.role not in (Role.LEADER, Role.CANDIDATE):
            return
        for peer in self.peers.values():
            is_late, count = now >= peer.deadline, len(actions)
            if is_late and self._is_dead(peer, now):
                actions.append(LinkAction(peer.id, None))
                self.link_lost(peer.id, now)
            starts, action = peer.is_lost or not peer.outstanding, None
            if is_late:
                action = self._overdue(peer, now, unwritten)
            elif peer.has_capacity and not (entries_only and self._has_all_entries(peer)):
                action = self._message_to(peer, now, unwritten)
            if action is not None:
                if starts and self._may_ask(peer, now):
                    # The question goes first, because a peer that is catching up always has something outstanding.
                    actions.append(self._ask_capabilities(peer, now, keep=True))
                actions.append(action)
                if is_late and self._may_ask(peer, now):
                    actions.append(self._ask_capabilities(peer, now, keep=True))
            while (fragment := peer.next_fragment(now)) is not None:
                frames = self._encode(Protocols.FRAGMENT, self._raft.id, self._raft.current_term, *fragment)
                actions.append(LinkAction(peer.id, ([_FRAGMENT_ID, *frames], None), keep=True))
            if len(actions) > count:
                self._sent_to.add(peer.id)

    def _is_dead(self, peer: RemotePeer, now: float) -> bool:
        """Note that a response is overdue, and return whether to replace the connection.

        A zmq-raft follower that is only slow must not get the same entries over a second connection.
        """
        peer.silent_since = min(peer.silent_since, now)
        if now < peer.silent_since + _SILENCE_TIMEOUT:
            return False
        return not self._raft.is_leader or bool(self._identities.is_zmqraft(peer.id))

    def send_new(self, actions: list[LinkAction], entries: EntryBatch, now: float) -> bool:
        """Add requests with a leader's new entries, for those followers that have room for them now.

        Return False, and do nothing, unless all followers are ours and need just that. `send` finds out what they need.
        """
        ready: list[RemotePeer] = []
        for peer in self.peers.values():
            progress = peer.progress
            if now >= peer.deadline or peer.append_size_max is None or peer.snapshot is not None or progress is None:
                return False
            if peer.has_capacity:
                is_next = progress.next == entries.first_index and progress.state is ProgressState.REPLICATE
                if not is_next or not peer.fits(entries.size, now) or entries.size > peer.append_size_max:
                    return False
                ready.append(peer)
        if ready:
            raft, previous = self._raft, entries.first_index - 1
            previous_term = raft.log.term_at(previous) or 0
            message = SendAppend(
                raft.current_term, previous, previous_term, raft.commit_index, entries.last_index, None
            )
            append = self._encode_append(message, entries.size, entries)
            actions.extend(filter(None, [self._append_to(peer, message, *append, now) for peer in ready]))
        return True

    def _has_all_entries(self, peer: RemotePeer) -> bool:
        return peer.progress is None or peer.progress.next > self._raft.log.last_index

    def notify(self, actions: list[LinkAction], peer_id: str, frames: list[bytes]) -> None:
        """Add a message of our own that gets no reply."""
        actions.append(LinkAction(peer_id, ([_NOTICE_ID, *frames], None), keep=True))
        self._sent_to.add(peer_id)

    def _overdue(self, peer: RemotePeer, now: float, unwritten: EntryBatch | None) -> LinkAction | None:
        """Return a ping or a retry for a peer that has not responded in time."""
        raft, is_lost = self._raft, peer.is_lost
        self.has_retried = True
        if peer.is_recovering:
            peer.snapshot = None
            peer.give_up()
            raft.probe_at_end(peer.id)
            return self._message_to(peer, now, unwritten)
        if raft.is_leader and peer.is_zmqraft and not is_lost:
            peer.deadline = now + self._ping_interval
            ping = self._encode(Protocols.PING, raft.id, raft.current_term, peer.token)
            return LinkAction(peer.id, ([_PING_ID, *ping], None))
        if not peer.is_zmqraft:
            peer.ask_soon(now)
        if peer.snapshot is not None:
            peer.snapshot.repeats += 1
            if peer.snapshot.repeats > _CHUNK_RETRIES_MAX:
                peer.snapshot = None
                peer.give_up()
        if peer.may_resend:
            return LinkAction(peer.id, peer.resend(now), keep=is_lost)
        # It is not known which of the requests have arrived.
        peer.give_up()
        if peer.snapshot is not None:
            peer.snapshot.lost()
        else:
            self._raft.appends_lost(peer.id)
        return self._message_to(peer, now, unwritten)

    def ask(self, actions: list[LinkAction], now: float) -> None:
        """Ask peers whether they are ours, and for the members, where that is not known.

        Peers to which something else was sent in this turn are left out of the first question: if that has not left
        yet, the question would be dropped.
        """
        for peer in self.peers.values():
            if peer.id not in self._sent_to and self._may_ask(peer, now):
                actions.append(self._ask_capabilities(peer, now))
        if now < self._ask_config_at:
            return
        asked: list[str] = []
        if self._raft.leader_id in self.peers and not self._raft.is_configuration_known:
            asked.append(self._raft.leader_id)
        elif self._settings.keys is not None and self._raft.role is Role.CANDIDATE:
            asked += self.peers
        for peer_id in asked:
            self._ask_config_at = now + _CONFIG_RETRY
            question = [_CONFIG_ID, *self._encode(Protocols.REQUEST_CONFIG)]
            actions.append(LinkAction(peer_id, (question, None), keep=self._raft.role is Role.CANDIDATE))

    def next_probe_at(self) -> float:
        """Return when `ask` may have something to do. Only what a peer says can change it, or `has_retried`."""
        self.has_retried = False
        return min([peer.ask_at for peer in self.peers.values() if self._wants_to_ask(peer)], default=math.inf)

    def _may_ask(self, peer: RemotePeer, now: float) -> bool:
        """Return whether to ask a peer who it is.

        A leader asks peers that are not known to be ours. Any peer asks one that seems to run in a new process.
        """
        return now >= peer.ask_at and self._wants_to_ask(peer)

    def _wants_to_ask(self, peer: RemotePeer) -> bool:
        is_unknown = self.must_know_all and not self._identities.is_zmqraft(peer.id)
        is_unknown = is_unknown or self._identities.is_new_run(peer.id)
        return is_unknown or (self._raft.is_leader and not peer.is_zmqraft)

    def _ask_capabilities(self, peer: RemotePeer, now: float, *, keep: bool = False) -> LinkAction:
        peer.asked(now)
        question = self._encode(Protocols.CAPABILITIES, self._raft.id, self._identities.run_id)
        return LinkAction(peer.id, ([_CAPABILITIES_ID, *question], None), keep)

    def _message_to(self, peer: RemotePeer, now: float, unwritten: EntryBatch | None) -> LinkAction | None:
        message = self._raft.message_to(peer.id, now, supports_notices=peer.is_zmqraft)
        if isinstance(message, SendAppend):
            key = (message, self._size_for(peer))
            if self._append[0] != key:
                self._append = (key, *self._encode_append(*key, unwritten))
            if message.count_max is not None and not peer.fits(self._append[2].size, now):
                # A probe may well be refused, so it is not worth a large entry.
                return self._append_to(
                    peer, message, self._append[1], EntryBatch.empty(message.prev_index + 1), None, now
                )
            return self._append_to(peer, message, *self._append[1:], now)
        if isinstance(message, RequestVote):
            frames = self._encode_vote_request(message)
            return LinkAction(peer.id, peer.request(frames, None, self._votes_resend, now), keep=True)
        if isinstance(message, CommitNotice):
            frames = self._encode(Protocols.COMMIT_NOTICE, message.leader_id, message.term, message.commit_index)
            return LinkAction(peer.id, ([_NOTICE_ID, *frames], None))
        if isinstance(message, SendSnapshot):
            return self._next_chunk(peer, message.term, now)
        return None

    def _append_to(
        self,
        peer: RemotePeer,
        message: SendAppend,
        frames: list[bytes],
        entries: EntryBatch,
        packed: list[bytes] | None,
        now: float,
    ) -> LinkAction | None:
        """Note that an append is sent. The other arguments are from `_encode_append`."""
        self._raft.append_sent(peer.id, message, entries.last_index)
        if len(entries):
            return self._transfer(peer, frames, entries, entries.size, now, packed)
        # A heartbeat is overdue when the next ones are due, which saves a wake-up.
        timeout = max(self._appends_resend[False], self._raft.heartbeat_after(now) - now)
        return LinkAction(peer.id, peer.request(frames, entries, timeout, now), keep=True)

    def _transfer(
        self,
        peer: RemotePeer,
        frames: list[bytes],
        entries: EntryBatch | None,
        size: int,
        now: float,
        packed: list[bytes] | None = None,
    ) -> LinkAction | None:
        """Return a request with ``size`` bytes of entries or snapshot, or None if `send` sends it in fragments."""
        if peer.append_size_max is None:
            timeout = max(self._appends_resend[True], size / _BANDWIDTH_MIN)
            return LinkAction(peer.id, peer.request(frames, entries, timeout, now, size), keep=True)
        # `RemotePeer` keeps the plain form: by the time of a retry, zmq-raft may be running at the peer's url.
        frames, entries = peer.request(frames, entries, self._ping_interval, now, size)
        if packed is not None:
            frames, entries = [frames[0], *packed], None
        if peer.fits(size, now):
            return LinkAction(peer.id, (frames, entries), keep=True)
        peer.fragments = OutgoingFragments(frames[0], [*frames[1:], *(() if entries is None else entries.frames())])
        return None

    def _encode_append(
        self, message: SendAppend, size_max: int, unwritten: EntryBatch | None
    ) -> tuple[list[bytes], EntryBatch, list[bytes] | None]:
        """Return the first frames of an AppendEntries, its entries, and for several entries, its packed form."""
        batch = self._read_entries(message, size_max, unwritten)
        values = (self._raft.id, message.term, message.prev_index, message.prev_term, message.commit_index)
        frames = self._encode(Protocols.APPEND_ENTRIES, *values)
        return frames, batch, [constants.PACKED_APPEND, *frames[1:], *pack(batch)] if len(batch) > 1 else None

    def _size_for(self, peer: RemotePeer) -> int:
        """Return how many bytes of entries or of a snapshot to send to a peer in one message."""
        size = self._settings.peer_msg_data_size
        return size if peer.append_size_max is None else max(size, min(peer.append_size, peer.append_size_max))

    def _read_entries(self, message: SendAppend, size_max: int, unwritten: EntryBatch | None) -> EntryBatch:
        first, last = message.prev_index + 1, message.last_index
        if message.count_max is not None:
            last = min(last, message.prev_index + message.count_max)
        if last < first:
            return EntryBatch.empty(first)
        if unwritten is None or last < unwritten.first_index:
            return self._log.read(first, last, size_max)
        if first < unwritten.first_index:
            return self._log.read(first, unwritten.first_index - 1, size_max)
        return unwritten.slice(first, last).prefix_of_size(size_max)

    def _next_chunk(self, peer: RemotePeer, term: int, now: float) -> LinkAction | None:
        """Return the next chunk of a snapshot, or None if all of them are on their way.

        The first one waits until the peer has said whether it is ours, or has had enough time for that.
        """
        if peer.snapshot is None:
            if not peer.is_zmqraft and now < peer.snapshot_at:
                if peer.snapshot_at < math.inf:
                    return None
                peer.snapshot_at = now + _CAPABILITIES_TIMEOUT
                return self._ask_capabilities(peer, now)
            peer.snapshot_at = math.inf
            peer.snapshot = OutgoingSnapshot(
                self._log.snapshot,
                is_extended=peer.is_zmqraft,
                requests_forgotten_until=self._log.requests_forgotten_until,
            )
        if not peer.snapshot.has_more:
            return None
        raft, size_max = self._raft, self._size_for(peer)
        frames = peer.snapshot.next_chunk(size_max, self._settings.secret, raft.id, term, raft.removed)
        return self._transfer(peer, frames, None, min(size_max, sum(map(len, frames))), now)

    def _encode(self, protocol: FramesProtocol, *values: object) -> list[bytes]:
        return protocol.encode_request(protocol.message_type, self._settings.secret, *values)

    def _encode_vote_request(self, request: RequestVote) -> list[bytes]:
        return self._encode(
            Protocols.PRE_VOTE,
            request.candidate_id,
            0 if request.is_pre_vote else request.term,
            request.last_index,
            request.last_term,
            request.is_pre_vote,
            self._identities.run_id,
            request.reason,
        )
