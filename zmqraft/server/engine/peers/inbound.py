"""Answers the requests of other peers: for votes, and with entries or snapshots.

See docs/protocol.md, "Between peers". Every value is checked here, before the core sees it. So if the core finds a
contradiction, an invariant of Raft is broken, and not just a message.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zmqraft import constants
from zmqraft.api import SnapshotBase
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.messages import AppendEntries, CommitNotice, RequestVote, SnapshotReply
from zmqraft.core.raft import Raft
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol import EntryBatch, Protocols, decode_json, decode_uint
from zmqraft.protocol.packing import unpack
from zmqraft.server.config.settings import Limits
from zmqraft.server.engine.peers.fragments import IncomingFragments
from zmqraft.server.engine.peers.identities import Identities, cluster_of, is_peer_connection
from zmqraft.server.engine.peers.snapshot_transfer import Chunk, IncomingSnapshot

__all__ = ["InboundRpcs", "configurations_of", "unpacked"]

_TYPES = (
    constants.REQUEST_VOTE,
    constants.APPEND_ENTRIES,
    constants.PACKED_APPEND,
    constants.INSTALL_SNAPSHOT,
    constants.EXTENDED_INSTALL_SNAPSHOT,
    constants.COMMIT_NOTICE,
    constants.TRANSFER_NOTICE,
    constants.PING,
    constants.FRAGMENT,
    constants.CAPABILITIES,
)
#: Questions to a peer, instead of requests from a leader or candidate, have longer message ids.
MESSAGE_ID_SIZE_MAX = 3
_LOG_TYPES = (constants.APPEND_ENTRIES, constants.INSTALL_SNAPSHOT, constants.EXTENDED_INSTALL_SNAPSHOT)
_REASON_SIZE_MAX = 500


def _cleaned(reason: str) -> str:
    """Return the reason for an election in a form that cannot spoil a log."""
    return (reason if reason.isprintable() else repr(reason))[:_REASON_SIZE_MAX]


def configurations_of(batch: EntryBatch) -> list[tuple[int, ClusterConfiguration]]:
    """Return the decoded CONFIG entries of a batch, by index. Raises RemoteProtocolError if one does not decode."""
    configurations = []
    for position in batch.config_positions():
        try:
            configuration = ClusterConfiguration.from_value(decode_json(batch.payload(position)))
        except ValueError as error:
            raise RemoteProtocolError(f"CONFIG entry at index {batch.first_index + position}: {error}") from None
        configurations.append((batch.first_index + position, configuration))
    return configurations


def unpacked(frames: Sequence[bytes]) -> tuple[list[bytes], EntryBatch]:
    """Turn a PackedAppend into the first frames of an AppendEntries and its entries, with first index 0."""
    *_, table, data = Protocols.PACKED_APPEND.decode_request(frames)
    return [constants.APPEND_ENTRIES, *frames[1:7]], unpack(0, table, data)


class InboundRpcs:
    """Handles the requests of all other peers."""

    def __init__(
        self,
        raft: Raft,
        identities: Identities,
        incoming: IncomingSnapshot,
        install: Callable[[SnapshotBase], None],
        limits: Limits,
        message_size_max: int,
    ) -> None:
        """``incoming`` collects the chunks of a snapshot, wherever they come from. ``install`` replaces the log with a
        complete snapshot, durably, and tells the core."""
        self._raft = raft
        self._identities = identities
        self._snapshot = incoming
        self._install = install
        # What identifies the last request that changes the log, and its reply. A repetition gets the same reply without
        # being handled again.
        self._last: tuple[tuple[bytes, ...], list[bytes]] = ((), [])
        #: For `take_append`, which cannot import it.
        self.unpack = unpack
        self._limits = limits
        self._fragments = IncomingFragments(message_size_max)

    def handle(
        self,
        identity: bytes,
        message_id: bytes,
        frames: Sequence[bytes],
        entries: EntryBatch | None,
        now: float,
        wall_seconds: float,
    ) -> list[bytes] | None:
        """Handle one message, and return the frames of its reply, message id first. None if there is no reply.

        ``frames`` begin with the type. ``entries`` are those of an AppendEntries, unless they are among the frames.
        Raises RemoteProtocolError if the message is not valid; then nothing has changed, except perhaps the term.
        """
        if frames[0] == constants.FRAGMENT:
            _, _, leader_id, term, request_id, offset, size, data = Protocols.FRAGMENT.decode_request(frames)
            key, end = (identity, request_id), offset + len(data)
            if not (self._heartbeat(identity, leader_id, term, now) and self._fragments.add(key, offset, size, data)):
                return None
            if end < size:
                return [message_id, *Protocols.FRAGMENT.encode_response(term, request_id, end)]
            message_id, frames = request_id, self._fragments.take()
            if not message_id or frames[0] not in (*_LOG_TYPES, constants.PACKED_APPEND):
                raise RemoteProtocolError(f"a request of type {frames[0][:100]!r} cannot come in fragments")
        reply = self._handle(identity, message_id, frames, entries, now, wall_seconds)
        return None if reply is None else [message_id, *reply]

    def _handle(
        self,
        identity: bytes,
        message_id: bytes,
        frames: Sequence[bytes],
        entries: EntryBatch | None,
        now: float,
        wall_seconds: float,
    ) -> list[bytes] | None:
        if frames[0] == constants.CAPABILITIES:
            return self._capabilities(frames)
        if frames[0] == constants.PING:
            _, _, leader_id, term, token = Protocols.PING.decode_request(frames)
            if not self._heartbeat(identity, leader_id, term, now) and leader_id not in self._raft.configuration:
                return None
            return Protocols.PING.encode_response(self._raft.current_term, token)
        if len(message_id) > MESSAGE_ID_SIZE_MAX:
            raise RemoteProtocolError(f"the message id of a peer must have 1 to 3 bytes, not {len(message_id)}")
        if frames[0] == constants.REQUEST_VOTE:
            return self._request_vote(identity, frames, now)
        if frames[0] == constants.PACKED_APPEND:
            frames, entries = unpacked(frames)
        if frames[0] in _LOG_TYPES:
            # The first frames end with the leader's id and term.
            key = (identity, message_id, *frames[:4])
            if key == self._last[0]:
                # A zmq-raft leader that gets no responses retries forever, and must not keep its followers that way.
                if is_peer_connection(identity):
                    self._raft.step_heartbeat(frames[2].decode(), decode_uint(frames[3]), now)
                return self._last[1]
            if frames[0] == constants.APPEND_ENTRIES:
                reply = self._append_entries(identity, frames, entries, now)
            else:
                reply = self._install_snapshot(identity, frames, now, wall_seconds)
            if reply is not None:
                self._last = (key, reply)
            return reply
        if frames[0] == constants.COMMIT_NOTICE:
            _, _, leader_id, term, commit_index = Protocols.COMMIT_NOTICE.decode_request(frames)
            self._check_sender(identity, leader_id)
            self._raft.step_commit_notice(CommitNotice(leader_id, term, commit_index), now)
        else:
            _, _, leader_id, term, target_id, reason = Protocols.TRANSFER_NOTICE.decode_request(frames)
            self._check_sender(identity, leader_id)
            self._raft.step_transfer_notice(leader_id, term, target_id, _cleaned(reason), now)
        return None

    @staticmethod
    def is_peer_type(message_type: bytes) -> bool:
        """Return whether messages of this type come from peers."""
        return message_type in _TYPES

    def _request_vote(self, identity: bytes, frames: Sequence[bytes], now: float) -> list[bytes] | None:
        _, _, candidate_id, term, last_index, last_term, *own = Protocols.PRE_VOTE.decode_request(frames)
        is_pre_vote, run_id, reason = own
        self._identities.heard(candidate_id, run_id, is_answer=False)
        self._check_sender(identity, candidate_id)
        self._check_term(candidate_id, term, now, leads=False)
        request = RequestVote(candidate_id, term, last_index, last_term, bool(is_pre_vote), _cleaned(reason or ""))
        reply = self._raft.step_request_vote(request, now)
        if reply is None:
            return None
        if is_pre_vote:
            return Protocols.PRE_VOTE.encode_response(reply.term, False, reply.granted)
        return Protocols.REQUEST_VOTE.encode_response(reply.term, reply.granted)

    def _append_entries(
        self, identity: bytes, frames: Sequence[bytes], entries: EntryBatch | None, now: float
    ) -> list[bytes] | None:
        _, _, leader_id, term, prev_index, prev_term, commit_index, entry_frames = (
            Protocols.APPEND_ENTRIES.decode_request(frames)
        )
        self._check_leader(identity, leader_id, term, now)
        if prev_index + (len(entry_frames) if entries is None else len(entries)) >= constants.INTEGER_MAX:
            raise RemoteProtocolError(
                f"entries after {prev_index} would exceed the largest index, {constants.INTEGER_MAX}"
            )
        if entries is None:
            entries = EntryBatch.from_checked_frames(prev_index + 1, entry_frames)
        else:
            entries = entries.with_first_index(prev_index + 1)
        self._check_terms(entries, term, prev_index, prev_term)
        request = AppendEntries(
            leader_id, term, prev_index, prev_term, commit_index, entries, configurations_of(entries)
        )
        reply = self._raft.step_append_entries(request, now)
        if reply is None:
            return None
        if reply.success:
            self._identities.adopt(cluster_of(identity))
        conflict = () if reply.conflict_index is None else (reply.conflict_index,)
        return Protocols.APPEND_ENTRIES.encode_response(reply.term, reply.success, *conflict)

    def _install_snapshot(
        self, identity: bytes, frames: Sequence[bytes], now: float, wall_seconds: float
    ) -> list[bytes] | None:
        chunk = Chunk.decode(frames)
        self._check_leader(identity, chunk.leader_id, chunk.term, now)
        if chunk.context_size is None and is_peer_connection(identity):
            # The leader did not know yet that this peer is one of ours, which also needs the request ids.
            return None
        verdict = self._raft.step_install_snapshot(chunk.leader_id, chunk.term, chunk.index, now)
        if verdict is None:
            return None
        offset: tuple[int, ...] = ()
        if verdict is SnapshotReply.NEEDED:
            taken = self._snapshot.take(chunk, int(wall_seconds))
            if isinstance(taken, SnapshotBase):
                self._identities.adopt(cluster_of(identity))
                self._raft.removed.update(chunk.removed)
                self._install(taken)
            elif taken != chunk.offset + len(chunk.data):
                offset = (taken,)
        elif verdict is SnapshotReply.NOT_NEEDED and chunk.context_size is not None:
            # The snapshot is not needed, so answer as if all of it had arrived.
            offset = (chunk.size,)
        return Protocols.INSTALL_SNAPSHOT.encode_response(self._raft.current_term, *offset)

    def _heartbeat(self, identity: bytes, leader_id: str, term: int, now: float) -> bool:
        self._check_leader(identity, leader_id, term, now)
        return self._raft.step_heartbeat(leader_id, term, now)

    def _capabilities(self, frames: Sequence[bytes]) -> list[bytes]:
        _, _, peer_id, run_id = Protocols.CAPABILITIES.decode_request(frames)
        answer = Protocols.CAPABILITIES.encode_response
        if peer_id is None:
            return answer(self._limits.append_size_max, True)
        if peer_id != self._raft.id:
            self._identities.heard(peer_id, run_id, is_answer=False)
        return answer(self._limits.append_size_max, True, self._identities.run_id)

    def _check_sender(self, identity: bytes, peer_id: str) -> None:
        """Raise RemoteProtocolError unless the sender is a member, or a zmqraft peer of this cluster.

        The configuration that makes it a member may not have arrived here yet.
        """
        if peer_id == self._raft.id or not (peer_id in self._raft.configuration or is_peer_connection(identity)):
            raise RemoteProtocolError(f"the sender {peer_id[:100]!r} is not a member")

    def _check_leader(self, identity: bytes, peer_id: str, term: int, now: float) -> None:
        self._check_sender(identity, peer_id)
        self._check_term(peer_id, term, now, leads=True)

    def _check_term(self, peer_id: str, term: int, now: float, *, leads: bool) -> None:
        """Refuse a request whose term is far above this peer's, but take one step towards that term.

        See docs/protocol.md, "Terms". This peer reaches the term of the others anyway, because they state it when it
        asks them for a pre-vote.
        """
        nearest = self._raft.current_term + constants.TERM_STEP_MAX
        if term > nearest:
            self._raft.step_higher_term(peer_id, nearest, now, leads=leads)
            raise RemoteProtocolError(
                f"term {term} is too far above the current term {nearest - constants.TERM_STEP_MAX}"
            )

    @staticmethod
    def _check_terms(entries: EntryBatch, term: int, prev_index: int, prev_term: int) -> None:
        """Check that terms never go back along the log, up to the leader's term, and that index 0 has term 0."""
        if prev_term > term or (prev_index == 0 and prev_term != 0):
            raise RemoteProtocolError(
                f"the previous entry {prev_index} cannot have term {prev_term} in a message of term {term}"
            )
        terms = [prev_term, *(entry_term for _, entry_term in entries.term_runs()), term]
        if terms != sorted(terms):
            raise RemoteProtocolError(f"the terms of the entries decrease: {terms[:20]}")
