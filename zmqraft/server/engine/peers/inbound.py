"""Handles RPCs from other peers: RequestVote, AppendEntries, InstallSnapshot and the zmqraft extensions.

Every value is validated here before it reaches the Raft core. So a contradiction found by the core means a violated
invariant, not a malformed message. See docs/protocol.md, "Peer RPCs".

``identity`` is the ZeroMQ routing id of the sender's connection. It shows whether the sender runs zmqraft or zmq-raft,
the Node.js implementation; see `is_peer_connection`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zmqraft import constants
from zmqraft.api import SnapshotBase
from zmqraft.config.settings import Limits
from zmqraft.core.configuration import ClusterConfiguration, check_name
from zmqraft.core.messages import AppendEntries, CommitNotice, RequestVote, SnapshotReply
from zmqraft.core.raft import Raft
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol import EntryBatch, Protocols, decode_json, decode_uint, encode_uint
from zmqraft.protocol.packing import unpack
from zmqraft.server.engine.peers.fragments import IncomingFragments
from zmqraft.server.engine.peers.identities import Identities, cluster_of, is_peer_connection
from zmqraft.server.engine.peers.readmissions import Readmissions, point_of
from zmqraft.server.engine.peers.snapshot_transfer import Chunk, IncomingSnapshot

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
#: The longest message id of a Raft RPC. Queries such as Capabilities use longer ids.
MESSAGE_ID_SIZE_MAX = 3
#: The requests that change the log.
_LOG_TYPES = (constants.APPEND_ENTRIES, constants.INSTALL_SNAPSHOT, constants.EXTENDED_INSTALL_SNAPSHOT)
#: Maximum length of the reason for an election, in characters.
_REASON_SIZE_MAX = 500


def _sanitize(reason: str) -> str:
    """Escape and truncate an untrusted election reason, to prevent log injection."""
    if not reason.isprintable():
        reason = repr(reason)
    return reason[:_REASON_SIZE_MAX]


def configurations_of(batch: EntryBatch) -> list[tuple[int, ClusterConfiguration]]:
    """Return the decoded CONFIG entries of a batch, with their indexes.

    Raises:
        RemoteProtocolError: An entry is not a valid configuration.
    """
    configurations = []
    for position in batch.config_positions():
        try:
            configuration = ClusterConfiguration.from_value(decode_json(batch.payload(position)))
        except ValueError as error:
            raise RemoteProtocolError(f"CONFIG entry at index {batch.first_index + position}: {error}") from None
        configurations.append((batch.first_index + position, configuration))
    return configurations


def unpack_append(frames: Sequence[bytes]) -> tuple[list[bytes], EntryBatch]:
    """Convert a PackedAppend to the header frames of an AppendEntries and a batch with first index 0."""
    # The commit loop copies this in `_add_packed`.
    *_, table, data = Protocols.PACKED_APPEND.decode_request(frames)
    header = frames[1:7]  # secret, leader id, term, previous index, previous term, commit index
    return [constants.APPEND_ENTRIES, *header], unpack(0, table, data)


class InboundRpcs:
    """The receiving side of all RPCs between peers.

    Args:
        raft: The Raft core.
        identities: Records the run ids and cluster ids of senders.
        readmissions: Checks this peer's log against the readmission points in requests.
        incoming: Assembles snapshot chunks. Shared with `CatchUp`.
        install: Durably replaces the log with a complete snapshot, and notifies the core.
        limits: Provides the append size that this peer advertises.
        message_size_max: The largest reassembled request, in bytes.
    """

    def __init__(
        self,
        raft: Raft,
        identities: Identities,
        readmissions: Readmissions,
        incoming: IncomingSnapshot,
        install: Callable[[SnapshotBase], None],
        limits: Limits,
        message_size_max: int,
    ) -> None:
        self._raft = raft
        self._identities = identities
        self._readmissions = readmissions
        self._snapshot = incoming
        self._install = install
        # The (key, reply) of the last request that changed the log, from which a retransmission is answered. The key is
        # (identity, message id, type, secret, leader id, term), or empty before the first request.
        self._last: tuple[tuple[bytes, ...], list[bytes]] = ((), [])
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
        """Handle one message, and return its reply, starting with the message id, or None for no reply.

        ``frames`` start with the type. ``entries`` holds the entries of an AppendEntries if they were split off.

        Raises:
            RemoteProtocolError: The message is invalid. No state has changed, except possibly the term.
            ConfigurationError: This peer's data is outdated; see `Readmissions`.
        """
        if frames[0] == constants.FRAGMENT:
            _, _, leader_id, term, request_id, offset, size, data = Protocols.FRAGMENT.decode_request(frames)
            key = (identity, request_id)
            end = offset + len(data)
            if not self._heartbeat(identity, leader_id, term, now):
                return None
            if not self._fragments.add(key, offset, size, data):
                return None
            if end < size:
                return [message_id, *Protocols.FRAGMENT.encode_response(term, request_id, end)]
            # The request is complete. Handle it as if it had arrived in one piece.
            message_id = request_id
            frames = self._fragments.finish()
            if not message_id or frames[0] not in (*_LOG_TYPES, constants.PACKED_APPEND):
                raise RemoteProtocolError(f"a request of type {frames[0][:100]!r} cannot be fragmented")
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
            return self._capabilities(identity, frames)
        if frames[0] == constants.PING:
            _, _, leader_id, term, token = Protocols.PING.decode_request(frames)
            is_accepted = self._heartbeat(identity, leader_id, term, now)
            # A member gets a reply even if it is not accepted as the leader, so that it learns the current term.
            if not is_accepted and leader_id not in self._raft.configuration:
                return None
            return Protocols.PING.encode_response(self._raft.current_term, token)
        if len(message_id) > MESSAGE_ID_SIZE_MAX:
            raise RemoteProtocolError(f"a peer message id must have 1 to 3 bytes, not {len(message_id)}")
        if frames[0] == constants.REQUEST_VOTE:
            return self._request_vote(identity, frames, now)
        if frames[0] == constants.PACKED_APPEND:
            frames, entries = unpack_append(frames)
        if frames[0] in _LOG_TYPES:
            return self._handle_log_request(identity, message_id, frames, entries, now, wall_seconds)
        if frames[0] == constants.COMMIT_NOTICE:
            _, _, leader_id, term, commit_index = Protocols.COMMIT_NOTICE.decode_request(frames)
            self._check_sender(identity, leader_id)
            self._raft.step_commit_notice(CommitNotice(leader_id, term, commit_index), now)
        else:
            _, _, leader_id, term, target_id, reason = Protocols.TRANSFER_NOTICE.decode_request(frames)
            self._check_sender(identity, leader_id)
            self._raft.step_transfer_notice(leader_id, term, target_id, _sanitize(reason), now)
        return None

    def _handle_log_request(
        self,
        identity: bytes,
        message_id: bytes,
        frames: Sequence[bytes],
        entries: EntryBatch | None,
        now: float,
        wall_seconds: float,
    ) -> list[bytes] | None:
        """Handle an AppendEntries or an InstallSnapshot. A retransmission gets the same reply again."""
        # The first four frames are the type, the secret, and the leader's id and term.
        key = (identity, message_id, *frames[:4])
        last_key, last_reply = self._last
        if key == last_key:
            # A retransmission counts as a heartbeat only if it is from a zmqraft leader. A zmq-raft leader that
            # receives no replies retries forever, which would prevent the election of a new leader.
            if is_peer_connection(identity):
                leader_id = frames[2].decode()
                term = decode_uint(frames[3])
                self._raft.step_heartbeat(leader_id, term, now)
            return last_reply
        if frames[0] == constants.APPEND_ENTRIES:
            reply = self._append_entries(identity, frames, entries, now)
        else:
            reply = self._install_snapshot(identity, frames, now, wall_seconds)
        if reply is not None:
            self._last = (key, reply)
        return reply

    def leader_connection(self) -> tuple[bytes, bytes] | None:
        """Return the routing id and message id of the last append, if it succeeded and came from the current leader.

        The compiled commit loop, which replicates in place of the engine in a steady cluster, accepts further appends
        only on this connection. Returns None unless the leader runs zmqraft.
        """
        key, reply = self._last
        if not key:
            return None
        identity, message_id, message_type, _, leader_id, term = key
        if message_type != constants.APPEND_ENTRIES:
            return None
        if leader_id != str(self._raft.leader_id).encode() or term != encode_uint(self._raft.current_term):
            return None
        is_trusted = is_peer_connection(identity) and self._identities.check(identity) is None
        has_succeeded = reply == [term, b"\1"]  # the encoding of success=True
        if is_trusted and has_succeeded:
            return identity, message_id
        return None

    def adopt(self, message_id: bytes) -> None:
        """Record the id of the last append that the commit loop has accepted on the `leader_connection`."""
        key, reply = self._last
        identity, _, *header = key
        self._last = ((identity, message_id, *header), reply)

    @staticmethod
    def is_peer_type(message_type: bytes) -> bool:
        """Return whether this message type is an RPC between peers."""
        return message_type in _TYPES

    def _request_vote(self, identity: bytes, frames: Sequence[bytes], now: float) -> list[bytes] | None:
        _, _, candidate_id, term, last_index, last_term, *extension = Protocols.VOTE_WITH_POINT.decode_request(frames)
        is_pre_vote, run_id, reason, point_term, point_index = extension
        self._identities.observe(candidate_id, run_id, is_response=False)
        self._check_sender(identity, candidate_id)
        is_own_cluster = self._readmissions.is_own_cluster(identity)
        if is_own_cluster:
            self._readmissions.check_own(candidate_id, point_of(point_term, point_index))
        self._check_term(candidate_id, term, now, from_leader=False)
        request = RequestVote(candidate_id, term, last_index, last_term, bool(is_pre_vote), _sanitize(reason or ""))
        reply = self._raft.step_request_vote(request, now)
        if reply is None:
            return None
        # The fields are (term, vote granted, pre-vote granted). A pre-vote never grants the actual vote.
        values: list[object] = [reply.term, False, reply.granted] if is_pre_vote else [reply.term, reply.granted, False]
        if is_own_cluster:
            points = {peer_id: [*point] for peer_id, point in self._readmissions.points.items()}
            values += [self._raft.log.last_term, self._raft.log.last_index, points]
        elif not is_pre_vote:
            return Protocols.REQUEST_VOTE.encode_response(reply.term, reply.granted)
        return Protocols.VOTE_WITH_POINT.encode_response(*values)

    def _append_entries(
        self, identity: bytes, frames: Sequence[bytes], entries: EntryBatch | None, now: float
    ) -> list[bytes] | None:
        # The commit loop copies this in `_on_append`.
        _, _, leader_id, term, prev_index, prev_term, commit_index, entry_frames = (
            Protocols.APPEND_ENTRIES.decode_request(frames)
        )
        self._check_leader(identity, leader_id, term, now)
        count = len(entry_frames) if entries is None else len(entries)
        if prev_index + count >= constants.INTEGER_MAX:
            raise RemoteProtocolError(
                f"entries after {prev_index} would exceed the largest index, {constants.INTEGER_MAX}"
            )
        if entries is None:
            entries = EntryBatch.from_frames(prev_index + 1, entry_frames)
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
            # A zmqraft leader has sent a snapshot without request ids, because it does not know yet that this peer runs
            # zmqraft too. Ignore the chunk: the leader restarts the transfer once it knows.
            return None
        outcome = self._raft.step_install_snapshot(chunk.leader_id, chunk.term, chunk.index, now)
        if outcome is None:
            return None
        # The response has an offset only if the leader must not simply continue with the next chunk.
        offset: tuple[int, ...] = ()
        if outcome is SnapshotReply.NEEDED:
            result = self._snapshot.receive(chunk, int(wall_seconds))
            if isinstance(result, SnapshotBase):
                self._identities.adopt(cluster_of(identity))
                self._raft.removed.update(chunk.removed)
                self._install(result)
            elif result != chunk.offset + len(chunk.data):
                offset = (result,)
        elif outcome is SnapshotReply.NOT_NEEDED and chunk.context_size is not None:
            # The snapshot is not needed, so acknowledge all of it.
            offset = (chunk.size,)
        return Protocols.INSTALL_SNAPSHOT.encode_response(self._raft.current_term, *offset)

    def _heartbeat(self, identity: bytes, leader_id: str, term: int, now: float) -> bool:
        """Treat a message as a heartbeat, and return whether its sender is accepted as the leader."""
        self._check_leader(identity, leader_id, term, now)
        return self._raft.step_heartbeat(leader_id, term, now)

    def _capabilities(self, identity: bytes, frames: Sequence[bytes]) -> list[bytes]:
        """Return the response to a Capabilities request, which identifies this peer as zmqraft."""
        _, _, peer_id, run_id, url, point_term, point_index = Protocols.CAPABILITIES_WITH_POINT.decode_request(frames)
        encode = Protocols.CAPABILITIES.encode_response
        if peer_id is None:
            return encode(self._limits.append_size_max)
        if peer_id != self._raft.id:
            if self._readmissions.is_own_cluster(identity):
                self._readmissions.check_own(peer_id, point_of(point_term, point_index))
            # A peer that has started without data may vote only once it is *admitted*; see `Admission`.
            if url is not None and not self._raft.is_admitted:
                self._identities.observe_leader(peer_id, url)
            self._identities.observe(peer_id, run_id, is_response=False)
        return encode(self._limits.append_size_max, self._identities.run_id)

    def _check_sender(self, identity: bytes, peer_id: str) -> None:
        """Raise `RemoteProtocolError` unless the sender is a member or a zmqraft peer of this cluster.

        A zmqraft peer need not be a member, because the configuration that adds it may not have arrived here yet.
        """
        is_allowed = peer_id in self._raft.configuration or is_peer_connection(identity)
        if peer_id == self._raft.id or not is_allowed:
            raise RemoteProtocolError(f"the sender {peer_id[:100]!r} is not a member")
        try:
            check_name(peer_id)
        except ValueError as error:
            raise RemoteProtocolError(f"the sender {error}") from None

    def _check_leader(self, identity: bytes, peer_id: str, term: int, now: float) -> None:
        self._check_sender(identity, peer_id)
        self._check_term(peer_id, term, now, from_leader=True)

    def _check_term(self, peer_id: str, term: int, now: float, *, from_leader: bool) -> None:
        """Reject a request whose term is far ahead, but advance the local term by one bounded step.

        The bound keeps a few malicious requests from using up the range of terms. If the cluster really is that far
        ahead, this peer learns the term from the responses to its pre-votes. See docs/protocol.md, "Term overflow".
        """
        current_term = self._raft.current_term
        # Any initial term is within reach, because the members of a new cluster may disagree on it.
        term_max = max(current_term + constants.TERM_STEP_MAX, constants.INITIAL_TERM_LIMIT)
        if term > term_max:
            self._raft.step_higher_term(peer_id, term_max, now, from_leader=from_leader)
            raise RemoteProtocolError(f"term {term} is too far above the current term {current_term}")

    @staticmethod
    def _check_terms(entries: EntryBatch, term: int, prev_index: int, prev_term: int) -> None:
        """Check that entry terms are non-decreasing and at most the leader's term, and that index 0 has term 0."""
        if prev_term > term or (prev_index == 0 and prev_term != 0):
            raise RemoteProtocolError(
                f"the previous entry {prev_index} cannot have term {prev_term} in a message of term {term}"
            )
        terms = [prev_term, *(entry_term for _, entry_term in entries.term_runs()), term]
        if terms != sorted(terms):
            raise RemoteProtocolError(f"entry terms decrease: {terms[:20]}")
