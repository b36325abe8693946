"""Lets a learner read the log like a client, until a leader sends it entries.

See docs/protocol.md, "Joining". The peer reads from the peers that it knows with RequestEntries, which peers of
zmq-raft answer too. If there is a snapshot, that comes first. After an interruption, it continues where its log ends.
All entries that a leader returns are committed, and they go into the log through the core. So AppendEntries from a
leader may arrive in between.

RequestEntries has no consistency check, and `zmqraft recover` can discard committed entries. So the learner reads its
last committed entry again from each new leader, and continues only if the terms match.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from zmqraft import constants
from zmqraft.api import SnapshotBase
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.core.raft import Raft, Role
from zmqraft.errors import OutOfOrderError, RemoteProtocolError
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.entries_flow import EntriesFlow, Position, SnapshotChunk, encode_position
from zmqraft.server.config.settings import Settings
from zmqraft.server.engine.peers.identities import Identities
from zmqraft.server.engine.peers.inbound import configurations_of
from zmqraft.server.engine.peers.snapshot_transfer import Chunk, IncomingSnapshot

logger = logging.getLogger(__name__)

#: How long to wait before the next question, in seconds: for a peer that does not reply, for one that does not lead,
#: and if there is nothing new. In the first two cases, another peer is asked.
_TIMEOUT = 1.0
_SEARCH_PAUSE = 0.05
_PAUSE = 0.5
#: A response with entries may take this many seconds to cross a slow link, unless another leader turns up.
_TRANSFER_TIMEOUT = 120.0
#: How often the progress is logged, in seconds.
_REPORT_INTERVAL = 5.0
#: The message ids of these requests are a counter, with one of these as the last byte. `RemotePeer` uses shorter ids.
_ENTRIES_MARK = 0xF0
_LOG_INFO_MARK = 0xF1
_CONFIG_MARK = 0xF2
_REQUESTS_MARK = 0xF3
_PROBE_MARK = 0xF4
_ID_SIZE = 4
DIVERGED = (
    "it has committed entries that the leader lacks, as can happen after zmqraft recover. If this lasts, stop it, "
    "delete its data directory, and start it again"
)


@dataclass(frozen=True, slots=True)
class CatchUpProgress:
    """How much of the log a peer that is not a member has read."""

    #: The index of the last entry that it has.
    index: int
    #: The commit index of the peer from which it reads, if that is known.
    target_index: int | None
    #: While it receives a snapshot: the bytes received, and the total size. Else None.
    snapshot: tuple[int, int] | None

    @property
    def percent(self) -> int | None:
        """The progress in percent, of the snapshot while there is one, else of the entries. None if it is not known."""
        have, all_of_it = self.snapshot or (self.index, self.target_index)
        return None if all_of_it is None else 100 * min(have, all_of_it) // max(all_of_it, 1)

    def __str__(self) -> str:
        what = f"entry {self.index}" if self.snapshot is None else "a snapshot, {} of {} bytes".format(*self.snapshot)
        return what if self.percent is None else f"{what} ({self.percent} %)"


class CatchUp:
    """Reads the log for one peer. Times are in seconds."""

    def __init__(
        self,
        raft: Raft,
        incoming: IncomingSnapshot,
        settings: Settings,
        identities: Identities,
        install: Callable[[SnapshotBase], None],
    ) -> None:
        """``incoming`` and ``install`` are the same as in `InboundRpcs`."""
        self._raft = raft
        self._settings = settings
        self._identities = identities
        self._install = install
        self._incoming = incoming
        self._flow = EntriesFlow(0)
        self._position = -1
        self._asked = ""
        # The peer that leads, according to another one.
        self._hint: str | None = None
        self._counter = 0
        self._message_id = b""
        self._acknowledgements: list[list[bytes]] = []
        self._ask_at = -math.inf
        self._report_at = -math.inf
        # Until when to wait for an overdue response, and how many have arrived.
        self._transfer_until = -math.inf
        self._responses = 0
        # When the current pass over the new entries began, and when the last complete one did.
        self._began_at = self._caught_up_at = -math.inf
        #: How many bytes have arrived.
        self.copied_size = 0
        #: The term of the last leader whose log continues this one, and of the last one whose log does not.
        self.matched_term = self.diverged_term = -1
        # The term and the last index of the peer that was asked.
        self._source_term = self._source_index = 0
        #: The urls of the peers that the last answer has named, by id. A change replaces the whole dict.
        self.learned_urls: dict[str, str] = {}
        # What the peer that was asked has said: its configuration, the index of that, and its commit index. Peers of
        # zmq-raft leave these out.
        self._configuration: list[Any] = []
        self._target_index: int | None = None
        self._snapshot_progress: tuple[int, int] | None = None
        # Whether to ask for the request ids below the snapshot, which RequestEntries leaves out. And the answer: the
        # index of the snapshot, then the result of `requests_up_to` there.
        self._wants_requests = False
        self._requests: tuple[int, int, bytes] | None = None

    def is_needed(self, now: float) -> bool:
        """Return whether this peer must read the log itself, because no leader sends it entries."""
        return now >= self._needed_at()

    def _needed_at(self) -> float:
        raft = self._raft
        if raft.role is not Role.LEARNER:
            return math.inf
        return -math.inf if raft.leader_id is None else raft.leader_contact_at + _TIMEOUT

    @property
    def deadline(self) -> float:
        """When `next_messages` has something to send."""
        return max(self._ask_at, self._needed_at())

    @property
    def progress(self) -> CatchUpProgress:
        """How much of the log has been read."""
        return CatchUpProgress(self._raft.commit_index, self._target_index, self._snapshot_progress)

    def is_caught_up(self, now: float) -> bool:
        """Return whether this is a learner that has all that the leader had applied a moment ago."""
        return self._raft.role is Role.LEARNER and now < self._caught_up_at + 3 * _TIMEOUT

    def link_lost(self, peer_id: str, now: float) -> None:
        """Note that the connection to a peer has ended, and with it the responses on their way."""
        if peer_id == self._asked:
            self._transfer_until, self._ask_at = -math.inf, min(self._ask_at, now + _SEARCH_PAUSE)

    @staticmethod
    def is_answer(frames: Sequence[bytes]) -> bool:
        """Return whether this is the reply to a request of this class."""
        return len(frames[0]) == _ID_SIZE and frames[0][-1] in (
            _ENTRIES_MARK,
            _LOG_INFO_MARK,
            _CONFIG_MARK,
            _REQUESTS_MARK,
            _PROBE_MARK,
        )

    def next_messages(self, peer_ids: Sequence[str], now: float) -> list[tuple[str, list[bytes]]]:
        """Return the messages to send now, each with the id of its receiver. ``peer_ids`` may be asked."""
        messages, self._acknowledgements = self._acknowledgements, []
        if now >= self._ask_at and peer_ids:
            self._ask_at = now + _TIMEOUT
            if now < self._transfer_until and self._asked in peer_ids:
                # Asking again would send a large entry twice. Find out whether it is lost, or there is a new leader.
                probe = Protocols.REQUEST_LOG_INFO.encode_request(constants.REQUEST_LOG_INFO, self._settings.secret)
                return [(peer_id, [self._probe_id, *probe]) for peer_id in peer_ids]
            self._begin(peer_ids)
            self._began_at, self._transfer_until = now, -math.inf
            messages = self._questions()
        return [(self._asked, frames) for frames in messages]

    def _begin(self, peer_ids: Sequence[str]) -> None:
        """Start over after the last committed entry here, with the peer that is said to lead, or else the next one."""
        asked = self._asked
        if self._hint in peer_ids:
            self._asked = self._hint or ""
        else:
            self._position = (self._position + 1) % len(peer_ids)
            self._asked = peer_ids[self._position]
        self._hint = None
        self._counter = (self._counter + 1) % 256
        self._message_id = self._id(_ENTRIES_MARK)
        offset = self._incoming.offset if asked == self._asked else 0
        self._flow = EntriesFlow(self._raft.commit_index, snapshot_offset=offset or None)

    def _request(self, position: Position) -> list[bytes]:
        is_zmqraft = bool(self._identities.is_zmqraft(self._asked))
        return [self._message_id, *encode_position(self._settings.secret, position, is_zmqraft=is_zmqraft)]

    def _questions(self) -> list[list[bytes]]:
        """Ask where the log ends, which peers there are, and, if needed, which request ids are below the snapshot.

        The entries are requested only after the answer. A snapshot may come first, and it must not replace the log
        without its configuration and its request ids.
        """
        secret = self._settings.secret
        requests = Protocols.SNAPSHOT_REQUESTS.encode_request(constants.SNAPSHOT_REQUESTS, secret)
        return [
            [self._id(_LOG_INFO_MARK), *Protocols.REQUEST_LOG_INFO.encode_request(constants.REQUEST_LOG_INFO, secret)],
            *([[self._id(_REQUESTS_MARK), *requests]] if self._wants_requests else []),
            [
                self._id(_CONFIG_MARK),
                *Protocols.REQUEST_CONFIGURATION.encode_request(constants.REQUEST_CONFIG, secret, True),
            ],
        ]

    def _id(self, mark: int) -> bytes:
        return bytes((self._counter, 0, 0, mark))

    @property
    def _probe_id(self) -> bytes:
        """Changes with each response, so that only a probe that has overtaken the next one counts."""
        return bytes((self._counter, self._responses % 256, 0, _PROBE_MARK))

    def receive(self, peer_id: str, frames: Sequence[bytes], now: float, wall_seconds: float) -> None:
        """Handle a reply. Raises RemoteProtocolError if it does not decode, or does not follow what has arrived."""
        if frames[0][-1] == _PROBE_MARK:
            is_leader = Protocols.REQUEST_LOG_INFO.decode_response(frames[1:])[0]
            if frames[0] == self._probe_id and (is_leader or peer_id == self._asked):
                self._hint, self._ask_at, self._transfer_until = peer_id, now, -math.inf
            return
        if peer_id != self._asked or frames[0][:1] != self._message_id[:1]:
            return
        self._responses += 1
        self._transfer_until = now + _TRANSFER_TIMEOUT
        if frames[0][-1] == _LOG_INFO_MARK:
            info = Protocols.REQUEST_LOG_INFO.decode_response(frames[1:])
            self._source_term, self._target_index, self._source_index = info[2], info[5], info[6]
        elif frames[0][-1] == _CONFIG_MARK:
            self._learn_peers(peer_id, frames[1:])
        elif frames[0][-1] == _REQUESTS_MARK:
            index, forgotten_until, request_ids, removed = Protocols.SNAPSHOT_REQUESTS.decode_response(frames[1:])
            self._raft.removed.update(removed)
            self._requests = (index, forgotten_until, request_ids)
        else:
            self._receive_entries(peer_id, frames, now, wall_seconds)

    def _learn_peers(self, peer_id: str, frames: Sequence[bytes]) -> None:
        _, _, value, cluster_id, *configuration = Protocols.REQUEST_CONFIGURATION.decode_response(frames)
        self._identities.heard(peer_id, None if cluster_id is None else b"", is_answer=True)
        try:
            urls = ClusterConfiguration.from_value(value).urls
        except ValueError as error:
            raise RemoteProtocolError(f"invalid configuration: {error}") from error
        if urls != self.learned_urls:
            self.learned_urls = urls
        self._configuration = configuration
        if self._source_term != self.matched_term:
            self._flow.previous_index = max(self._raft.commit_index - 1, 0)
        self._acknowledgements.append(self._request(self._flow.position))

    def _receive_entries(self, peer_id: str, frames: Sequence[bytes], now: float, wall_seconds: float) -> None:
        status, value, last_index, rest = Protocols.REQUEST_ENTRIES.decode_response(frames[1:])
        if status == constants.ENTRIES_NOT_LEADER:
            self._hint = value if isinstance(value, str) and value != peer_id else None
            self._raft.leader_hint = self._hint
            self._ask_at, self._transfer_until = now + _SEARCH_PAUSE, -math.inf
            return
        self._raft.leader_hint = peer_id
        try:
            if status == constants.ENTRIES_SNAPSHOT:
                received = self._flow.receive_chunk(value, last_index, rest)
            else:
                received = self._flow.receive_entries(status, value, last_index, rest)
        except OutOfOrderError as error:
            raise RemoteProtocolError(str(error)) from error
        if self._source_term != self.matched_term and not self._check_log(received.item):
            self._hint, self._ask_at, self._transfer_until = peer_id, now + _PAUSE, -math.inf
            self._message_id = b""
            return
        follows = True
        self.copied_size += sum(map(len, rest))
        if isinstance(received.item, SnapshotChunk):
            follows = self._take_chunk(received.item, now, wall_seconds)
        elif received.item is not None:
            self._take_entries(received.item, now)
        self._ask_at = now + _TIMEOUT
        if received.restart or not follows:
            self._hint, self._ask_at, self._transfer_until = peer_id, now, -math.inf
        elif received.finished:
            # Everything that the leader has applied so far has arrived. Ask the same peer again later.
            self._hint, self._ask_at, self._transfer_until = peer_id, now + _PAUSE, -math.inf
            self._caught_up_at = self._began_at
        elif received.acknowledgement is not None:
            self._acknowledgements.append(self._request(received.acknowledgement))
        self._report(now)

    def _check_log(self, item: EntryBatch | SnapshotChunk | None) -> bool:
        """Compare a new leader's response with the last committed entry here. Return whether to go on with it."""
        index = self._raft.commit_index
        term = self._raft.log.term_at(index)
        if isinstance(item, SnapshotChunk):
            if item.index > index:
                return True  # It replaces the whole log.
            matches = (item.index, item.term) == (index, term)
        elif index == 0:
            matches = True
        elif item is not None and item.first_index == index:
            matches = item.term_runs()[0][1] == term
        elif self._source_index < index:
            matches = False
        else:
            return False  # The leader has not applied that entry yet.
        if matches:
            self.matched_term = self._source_term
        elif self.diverged_term != self._source_term:
            self.diverged_term = self._source_term
            logger.error("%s: cannot copy the log of %s: %s", self._settings.id, self._asked, DIVERGED)
        return matches and not isinstance(item, SnapshotChunk)

    def _take_entries(self, batch: EntryBatch, now: float) -> None:
        self._check_term(batch.term_runs()[-1][1])
        self._raft.step_committed_entries(batch, configurations_of(batch), now)

    def _check_term(self, term: int) -> None:
        if term > max(constants.TERM_JUMP_MAX, self._raft.current_term):
            raise RemoteProtocolError(f"a committed entry has term {term}, which leaves too few terms for elections")

    def _take_chunk(self, chunk: SnapshotChunk, now: float, wall_seconds: float) -> bool:
        """Take a chunk of a snapshot. Returns False if it does not follow what has arrived: then start over."""
        self._check_term(chunk.term)
        self._snapshot_progress = (chunk.offset + len(chunk.data), chunk.size)
        peers, peers_index, commit_index = self._configuration
        if commit_index is not None and commit_index < chunk.index:
            return False
        requests = self._requests
        if requests is not None and requests[0] != chunk.index:
            requests = None
        if chunk.offset == 0:
            # Only our own peers state their commit index and know the request ids.
            self._wants_requests = commit_index is not None and requests is None
            if self._wants_requests:
                return False
        # A later configuration follows the snapshot as an entry.
        is_known = commit_index is not None and peers_index <= chunk.index
        # This chunk does not come with the term of a leader, so the term of the snapshot stands in for it.
        part = Chunk(
            self._asked,
            chunk.term,
            chunk.index,
            chunk.term,
            chunk.offset,
            chunk.size,
            chunk.data,
            configuration=(peers_index, peers) if is_known else None,
            requests=None if requests is None else requests[1:],
        )
        taken = self._incoming.take(part, int(wall_seconds))
        if isinstance(taken, SnapshotBase):
            self._snapshot_progress = None
            self._raft.step_committed_snapshot(taken.term, now)
            if taken.index > self._raft.commit_index:
                self._install(taken)
                self.matched_term = self._source_term
            return True
        return taken == chunk.offset + len(chunk.data)

    def _report(self, now: float) -> None:
        if now >= self._report_at:
            self._report_at = now + _REPORT_INTERVAL
            logger.info("%s: catching up with %s: %s", self._settings.id, self._asked, self.progress)
