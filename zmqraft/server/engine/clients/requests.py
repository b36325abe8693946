"""Answers the requests of clients: for updates, entries, the configuration and the state of the log.

See docs/protocol.md, "Updates", "RequestEntries" and "Clients". All updates of a turn go into one batch. A client
learns the index of its entry only after the entry is applied.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, deque
from collections.abc import Callable, Sequence

from zmqraft import constants
from zmqraft.api import LogBase
from zmqraft.constants import NOBODY
from zmqraft.core.raft import Raft
from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol import EntryBatch, EntryType, Protocols, request_id_seconds
from zmqraft.protocol.packing import unpack
from zmqraft.server.config.settings import Limits, Settings
from zmqraft.server.engine.clients.backpressure import UnreadReplies
from zmqraft.server.engine.clients.commit_loop import Intake, ReplyQueue, WaitingUpdates
from zmqraft.server.engine.clients.config_updates import ConfigUpdates
from zmqraft.server.engine.clients.entry_streams import EntryStreams
from zmqraft.server.engine.clients.quotas import ClientQuotas
from zmqraft.server.engine.clients.wall_clock import WallClock
from zmqraft.server.engine.peers.identities import Identities
from zmqraft.server.engine.peers.snapshot_transfer import requests_up_to
from zmqraft.storage.fs.token_file import iso_date

logger = logging.getLogger(__name__)

#: An update that is not applied after this many seconds is answered with "accepted", once, so that its client keeps
#: waiting. Without an answer, clients turn to the next peer after 500 ms.
ACCEPT_AFTER = 0.2
#: At most this many bytes of updates may be uncommitted, besides `Limits.uncommitted_count_max`. This limits the memory
#: of a leader without a majority.
UNCOMMITTED_SIZE_MAX = 128 * 1024 * 1024
#: While half of the room for updates or reads is in use, each client may add an eighth of the whole. So a single client
#: cannot use all of it.
_SHARES = 8
#: The shortest time between two warnings that a request id was refused, and that ids are forgotten early, in seconds.
_EXPLAIN_INTERVAL = 10.0
_WINDOW_INTERVAL = 600.0
#: How many different times in the log a leader compares with those of new request ids.
_LOG_TIMES_MAX = 16

#: At most this many reads wait for a confirmation. Further ones are dropped, and their clients repeat them.
_READS_MAX = 65536

#: If more request ids than this are remembered, a peer that joins gets only the latest of their times.
_SENT_IDS_MAX = 50_000

#: The reasons for which updates are refused.
_REFUSALS = (
    _NOT_LEADER := "not the leader",
    _WRONG_TIME := "request id too old or too new",
    _NO_ROOM := "disk nearly full",
    _LEADERSHIP_LOST := "leadership lost",
)
#: Requests that only a leader answers.
_FOR_LEADERS = (
    constants.REQUEST_UPDATE,
    constants.UPDATES,
    constants.CONFIG_UPDATE,
    constants.CONSUMER_UPDATE,
    constants.REQUEST_ENTRIES,
)
#: At most this many of them, and this many bytes, are kept during a leadership transfer. Further ones are dropped, and
#: their clients repeat them.
_HELD_COUNT_MAX = 65536
_HELD_SIZE_MAX = 64 * 1024 * 1024


class ClientRequests:
    """Handles the requests of all clients of one peer. The engine sends ``replies`` after the next sync."""

    def __init__(
        self,
        raft: Raft,
        log: LogBase,
        settings: Settings,
        identities: Identities,
        clock: WallClock,
        last_applied: int,
        dropped: Counter[str],
        limits: Limits,
        zmq_raft_members: Callable[[], list[str]],
        report: Callable[[float], tuple[str, int, bool]],
    ) -> None:
        self._raft = raft
        self.identities = identities
        self._log = log
        self._settings = settings
        self._limits = limits
        self._clock = clock
        self._dropped = dropped
        # Returns the last values of the response to a poll.
        self._report = report
        self.last_applied = last_applied
        self.replies = ReplyQueue()
        self.unread = UnreadReplies(settings.max_log_entry_data_size)
        self._streams = EntryStreams(log, settings, self.unread, dropped)
        self._waiting = WaitingUpdates()
        self._shares = ClientQuotas()
        #: Sees every message first and takes the new updates; see `open_intake`.
        self.intake = self._new_intake()
        self.config_updates = ConfigUpdates(
            raft, self._find_request, self._check_time, self._reply, lambda: self.last_applied, zmq_raft_members
        )
        # The linearizable reads that wait for a confirmation: (number, commit index when it arrived, identity, message
        # id). The commit index is None if no entry of this term was committed yet.
        self._reads: deque[tuple[int, int | None, bytes, bytes]] = deque()
        self._read_shares = ClientQuotas()
        # When the next warning about a refused id may be logged, and the next one about ids that are forgotten early.
        self._explain_at = self._check_window_at = -math.inf
        # The latest times in the ids of the log, while this peer leads: at most one for each turn.
        self._log_times: deque[int] = deque(maxlen=_LOG_TIMES_MAX)
        # The latest plausible time, as an offset from the monotonic clock, and the term for which that holds.
        self._ceiling_offset, self._ceiling_term = 0.0, -1
        # When to tell clients that their update is accepted: (time, first index, last index), in ascending order.
        self._accept: deque[tuple[float, int, int]] = deque()
        #: Why this leader takes no new updates at the moment, for clients to report. None if it takes them.
        self.refusal: str | None = None
        #: Why the log cannot be compacted yet, for clients to report. None if it can.
        self.compaction_waits_for: str | None = None
        #: The number of refused updates by reason, and that of confirmed linearizable reads.
        self.refused = Counter(dict.fromkeys(_REFUSALS, 0))
        self.read_count = 0
        #: Whether requests for the leader are kept until the next leader is known; see `hold`.
        self.is_holding = False
        self._held: list[tuple[bytes, bytes, Sequence[bytes]]] = []
        self._held_size = 0
        self._handlers: dict[bytes, Callable[[bytes, bytes, Sequence[bytes], float], None]] = {
            constants.REQUEST_UPDATE: self._request_update,
            constants.UPDATES: self._request_updates,
            constants.CONFIG_UPDATE: self.config_updates.request,
            constants.CONSUMER_UPDATE: self.config_updates.request_consumer,
            constants.REQUEST_ENTRIES: self._request_entries,
            constants.REQUEST_CONFIG: self._request_config,
            constants.REQUEST_LOG_INFO: self._request_log_info,
            constants.REQUEST_WEB_MONITOR_URL: self._request_web_monitor_url,
            constants.READ_INDEX: self._request_read_index,
            constants.SNAPSHOT_REQUESTS: self._snapshot_requests,
        }

    def _new_intake(self) -> Intake:
        find_request = self._log.request_index.find
        return Intake(self._settings.secret, self._settings.max_log_entry_data_size, self._waiting, find_request)

    def snapshot_installed(self) -> None:
        """Refuse the waiting updates and use the new request ids, after a leader's snapshot has replaced the log."""
        self.refuse_updates()
        self.intake = self._new_intake()

    def handle(self, identity: bytes, message_id: bytes, frames: Sequence[bytes], now: float) -> bool:
        """Handle one message, whose ``frames`` begin with its type. Returns False if clients do not send this type.

        Raises RemoteProtocolError if the message does not decode; then nothing has changed.
        """
        handler = self._handlers.get(frames[0])
        if handler is None:
            return False
        if self.is_holding and frames[0] in _FOR_LEADERS:
            self._keep(identity, message_id, frames)
            return True
        handler(identity, message_id, frames, now)
        return True

    def _reply(self, identity: bytes, message_id: bytes, frames: Sequence[bytes]) -> None:
        if identity != NOBODY:
            self.replies.append([identity, message_id, *frames])

    # --- updates ----------------------------------------------------------------------------------------------------

    def _request_update(self, identity: bytes, request_id: bytes, frames: Sequence[bytes], now: float) -> None:
        data: bytes
        _, _, data = Protocols.REQUEST_UPDATE.decode_request(frames)
        self._check_id(request_id)
        if not 0 < len(data) <= self._settings.max_log_entry_data_size:
            raise RemoteProtocolError(
                f"an update must have 1 to {self._settings.max_log_entry_data_size} bytes, not {len(data)}"
            )
        if not self._raft.is_leader:
            self._refuse(identity, request_id, 1)
        elif (index := self._find_request(request_id)) is not None:
            self._await_entry(identity, request_id, index)
        else:
            self._add_update(identity, request_id, data, identity)

    def _request_updates(self, identity: bytes, message_id: bytes, frames: Sequence[bytes], now: float) -> None:
        """Handle many updates like single ones, but with one reply. See `Protocols.UPDATES`."""
        table: bytes
        _, _, table, data, peer_id = Protocols.UPDATES.decode_request(frames)
        updates = unpack(0, table, data)
        if not 0 < len(updates) <= constants.UPDATES_MAX:
            raise RemoteProtocolError(f"a message must have 1 to {constants.UPDATES_MAX} updates, not {len(updates)}")
        if peer_id is None:
            self._check_id(message_id)
        for update in updates:
            if update.type != EntryType.STATE or update.term:
                raise RemoteProtocolError(f"an update cannot have type {update.type} and term {update.term}")
        if not self._raft.is_leader:
            self._refuse(identity, message_id, len(updates))
            return
        ids = [update.request_id for update in updates]
        client = identity if peer_id is None else NOBODY
        if peer_id is None or not self.intake.offer([NOBODY, ids[0], *frames[:4]]):
            for update in updates:
                is_small = len(update.data) <= self._settings.max_log_entry_data_size
                if is_small and self._find_request(update.request_id) is None:
                    self._add_update(client, update.request_id, update.data, NOBODY)
        last = self._find_request(ids[-1]) or 0
        if peer_id is not None:
            self._raft.await_commit(peer_id, last)
            self._reply(identity, message_id, [])
        elif [*map(self._find_request, ids)] != [*range(last - len(ids) + 1, last + 1)]:
            self._reply(identity, message_id, Protocols.UPDATES.encode_response(False))
        elif self.intake.find(ids[-1]):
            self._waiting.add(last, identity, message_id, 0)
        else:
            self._await_entry(identity, message_id, last)

    def _check_id(self, request_id: bytes) -> None:
        if len(request_id) != constants.REQUEST_ID_SIZE:
            raise RemoteProtocolError(
                f"a request id must have {constants.REQUEST_ID_SIZE} bytes, not {len(request_id)}"
            )

    def _refuse(self, identity: bytes, message_id: bytes, count: int) -> None:
        """Say who leads instead of this peer."""
        self.refused[_NOT_LEADER] += count
        refusal = Protocols.REQUEST_UPDATE.encode_response(False, self._raft.known_leader_id)
        self._reply(identity, message_id, refusal)

    def _await_entry(self, identity: bytes, message_id: bytes, index: int) -> None:
        """Tell a client the index of an entry as soon as it is applied."""
        encode = Protocols.REQUEST_UPDATE.encode_response
        if index <= self.last_applied:
            self._reply(identity, message_id, encode(True, index))
        elif identity != NOBODY:  # it would take the place of a client
            self._waiting.add(index, identity, message_id, 0)
            self._reply(identity, message_id, encode(True))

    def _add_update(self, client: bytes, request_id: bytes, data: bytes, identity: bytes) -> None:
        """Add a new update of a client, or refuse it. The answer goes to ``identity``."""
        encode = Protocols.REQUEST_UPDATE.encode_response
        if not self._check_time(request_id):
            self.refused[_WRONG_TIME] += 1
            self._reply(identity, request_id, encode(False))
        elif self.refusal is not None:
            self.refused[_NO_ROOM] += 1
            self._reply(identity, request_id, encode(False, None, self.refusal))
        elif (limit := self._reached_limit(client)) is not None:
            self._dropped[limit] += 1
        else:
            is_crowded = self._is_crowded
            self.open_intake()
            self.intake.add(identity, request_id, data)
            if is_crowded:
                self._shares.add(self._find_request(request_id) or 0, client, len(data))

    @property
    def waiting_count(self) -> int:
        """How many updates wait until they are applied."""
        return len(self._waiting)

    def _reached_limit(self, identity: bytes) -> str | None:
        """Return the name of the limit that keeps a client from adding an update, or None if there is room."""
        count_max = self._limits.uncommitted_count_max
        if len(self._waiting) >= count_max or self._waiting.size >= UNCOMMITTED_SIZE_MAX:
            return "too many uncommitted updates"
        if not self._is_crowded or identity == NOBODY:
            return None
        has_capacity = self._shares.has_capacity(identity, count_max // _SHARES, UNCOMMITTED_SIZE_MAX // _SHARES)
        return None if has_capacity else "too many uncommitted updates of a client"

    @property
    def _is_crowded(self) -> bool:
        """Whether so many updates are uncommitted that each client gets only its share of the remaining room."""
        return len(self._waiting) >= self._limits.overload_count_min or self._waiting.size >= UNCOMMITTED_SIZE_MAX // 2

    def open_intake(self) -> None:
        """Let the intake take new updates if this peer leads. Call this before offering it messages."""
        raft = self._raft
        if not raft.is_leader or self.is_holding:
            self.intake.close()
            return
        after_seconds, before_seconds = self._acceptable_times()
        # The intake does not know the shares of clients, so it leaves further updates to `_request_update`.
        room_count = min(self._limits.uncommitted_count_max, self._limits.overload_count_min) - len(self._waiting)
        self.intake.open(
            raft.current_term,
            raft.log.last_index + 1,
            after_seconds=after_seconds,
            before_seconds=before_seconds,
            room_count=room_count if self.refusal is None else 0,
            room_size=UNCOMMITTED_SIZE_MAX // 2 - self._waiting.size,
        )

    def _find_request(self, request_id: bytes) -> int | None:
        """Return the index of the entry with this request id, in the log or in this turn's batch. None for a new id."""
        return self.intake.find(request_id) or self._log.find_request(request_id)

    def _check_time(self, request_id: bytes) -> bool:
        """Return whether the time in a new request id is acceptable. If not, log the reason from time to time."""
        after_seconds, before_seconds = self._acceptable_times()
        if after_seconds < request_id_seconds(request_id) < before_seconds:
            return True
        if self._clock.now >= self._explain_at:
            self._explain_at = self._clock.now + _EXPLAIN_INTERVAL
            self._explain_refusal(request_id)
        return False

    def _explain_refusal(self, request_id: bytes) -> None:
        """Log which clock is wrong, or that the id is too old. The protocol has no room for that in the reply."""
        seconds, index = request_id_seconds(request_id), self._log.request_index
        newest = index.newest_seconds
        if max(seconds, self._clock.latest) <= index.forgotten_until:
            reason = (
                f"Ids up to {iso_date(index.forgotten_until)} may be forgotten, which is in the future. Correct the "
                "clocks and restart the peers. If that does not help, see `zmqraft recover --help`."
            )
        elif seconds <= index.forgotten_until:
            reason = (
                f"Ids up to {iso_date(index.forgotten_until)} may be forgotten, so the update might be applied twice."
            )
        elif newest is None:
            reason = "The clock of the client or of this peer is wrong."
        elif seconds > newest:
            reason = f"The newest id in the log is from {iso_date(newest)}, so the clock of the client is ahead."
        else:
            reason = (
                f"The newest id in the log is from {iso_date(newest)}, so this one is too old, or the clock of the "
                "client is behind."
            )
        logger.warning(
            "%s: refused an update: its request id %s was created at %s, but the clock here says %s. %s",
            self._settings.id,
            request_id.hex(),
            iso_date(seconds),
            iso_date(self._clock.latest),
            reason,
        )

    def _acceptable_times(self) -> tuple[float, float]:
        """Return the window for the times in new request ids, both ends excluded.

        An id that is later than all forgotten ones, and is not remembered, is certainly new. The rest of the window
        keeps out ids whose time is far off. It spans the time of the clock and those of the last ids in the log, so
        that a wrong clock refuses nobody. One id is not enough: it may come from this machine, with the same clock.

        Within a term, the log's time advances no faster than real time. Otherwise, each id could extend the window for
        the next one.
        """
        ttl, index = self._settings.request_id_ttl, self._log.request_index
        if ttl is None:
            return float(index.forgotten_until or -1), math.inf
        margin = self._settings.request_id_ttl_accept_margin / 1000
        earliest, latest = self._clock.earliest, self._clock.latest
        if (newest := index.newest_seconds) is not None:
            times = self._log_times
            if not times or times[-1] != newest:
                times.append(newest)
            earliest, latest = min(earliest, *times), max(latest, *times)
        now = self._clock.now
        if self._ceiling_term != self._raft.current_term:
            self._ceiling_offset, self._ceiling_term = latest - now, self._raft.current_term
        self._ceiling_offset = max(self._ceiling_offset, self._clock.latest - now)
        latest = min(latest, now + self._ceiling_offset)
        return max(earliest - (ttl / 1000 - margin), index.forgotten_until), latest + margin

    def _check_window(self, now: float) -> None:
        """Log a warning if request ids are remembered for a shorter time than the settings ask for."""
        ttl, index = self._settings.request_id_ttl, self._log.request_index
        if ttl is None or index.count_max is None or len(index) <= index.count_max or now < self._check_window_at:
            return
        window = (index.newest_seconds or 0) - index.forgotten_until
        if window < ttl / 1000:
            self._check_window_at = now + _WINDOW_INTERVAL
            logger.warning(
                "%s: request ids are remembered for %d s instead of %d s (requestIdTtl), because there are more than "
                "%d (requestIdCacheMax); updates that are repeated later are refused",
                self._settings.id,
                window,
                ttl // 1000,
                index.count_max,
            )

    def take_proposals(self, now: float) -> EntryBatch | None:
        """Return the updates since the last call as one batch, or None. They keep the term in which they arrived."""
        batch = self.intake.take()
        if batch is not None:
            self._check_window(now)
            self._accept.append((now + ACCEPT_AFTER, batch.first_index, batch.last_index))
        return batch

    def applied(self, last_applied: int) -> None:
        """Note that the state machine has applied all entries up to ``last_applied``, and answer their clients."""
        first = self.last_applied + 1
        self.last_applied = last_applied
        self._waiting.applied(first, last_applied, self.replies)
        self._shares.passed(last_applied)

    def leadership_lost(self) -> None:
        """Drop updates that were not proposed yet, and refuse all waiting requests, now or at the end of a `hold`."""
        self.intake.close()
        self._accept.clear()
        self.refusal = None
        # Confirmations in a later term are not about these reads.
        while self._reads:
            _, _, identity, message_id = self._reads.popleft()
            self._refuse_read(identity, message_id)
        self._read_shares = ClientQuotas()
        if not self.is_holding:
            self._refuse_all()

    def hold(self) -> None:
        """Keep new requests until `release`, because this leader is about to hand over. Call `take_proposals` first."""
        self.intake.close()
        self.is_holding = True

    def _keep(self, identity: bytes, message_id: bytes, frames: Sequence[bytes]) -> None:
        size = sum(map(len, frames))
        if len(self._held) >= _HELD_COUNT_MAX or self._held_size + size > _HELD_SIZE_MAX:
            self._dropped["too many requests during a transfer"] += 1
            return
        self._held.append((identity, message_id, frames))
        self._held_size += size

    def release(self, now: float) -> None:
        """Handle the requests that were kept, or refuse them and all others that wait, if this peer no longer leads."""
        self.is_holding = False
        held, self._held, self._held_size = self._held, [], 0
        if not self._raft.is_leader:
            self._refuse_all()
        for identity, message_id, frames in held:
            try:
                self.handle(identity, message_id, frames, now)
            except RemoteProtocolError:
                self._dropped["malformed message"] += 1

    def refuse_updates(self) -> None:
        """Refuse all waiting updates, even during a `hold`.

        This is necessary when another leader's entries replace those in the log, because there may then be any entry at
        an index that a client waits for.
        """
        if len(self._waiting):
            self.refused[_LEADERSHIP_LOST] += len(self._waiting)
        refusal = Protocols.REQUEST_UPDATE.encode_response(False, self._raft.known_leader_id)
        self._waiting.refuse_all(refusal, self.replies)
        self._shares = ClientQuotas()

    def _refuse_all(self) -> None:
        self.config_updates.leadership_lost()
        self.refuse_updates()
        self.replies.extend(self._streams.refuse_all(self._raft.known_leader_id))

    # --- reading ----------------------------------------------------------------------------------------------------

    def _request_read_index(self, identity: bytes, message_id: bytes, frames: Sequence[bytes], now: float) -> None:
        """Handle a ReadIndex message, with which a client makes a read linearizable.

        The index in the reply is at least the present commit index. The reply has to wait until a majority has
        confirmed that this peer still leads; see `Raft.begin_read`.
        """
        Protocols.READ_INDEX.decode_request(frames)
        raft = self._raft
        if not raft.is_leader:
            self._refuse_read(identity, message_id)
        elif len(self._reads) >= _READS_MAX:
            self._dropped["too many reads"] += 1
        elif (is_crowded := len(self._reads) >= _READS_MAX // 2) and not self._read_shares.has_capacity(
            identity, _READS_MAX // _SHARES
        ):
            self._dropped["too many reads of a client"] += 1
        else:
            number = raft.begin_read()
            if is_crowded:
                self._read_shares.add(number, identity)
            commit_index = raft.commit_index if raft.has_committed_in_term else None
            self._reads.append((number, commit_index, identity, message_id))

    def serve_reads(self) -> None:
        """Answer the linearizable reads that are confirmed."""
        reads, raft = self._reads, self._raft
        if not reads or not raft.is_leader or not raft.has_committed_in_term:
            return
        confirmed, count = raft.confirmed_read(), len(reads)
        while reads and reads[0][0] <= confirmed:
            _, commit_index, identity, message_id = reads.popleft()
            index = raft.commit_index if commit_index is None else commit_index
            self._reply(identity, message_id, Protocols.READ_INDEX.encode_response(index))
        self._read_shares.passed(confirmed)
        self.read_count += count - len(reads)

    def _refuse_read(self, identity: bytes, message_id: bytes) -> None:
        self._reply(identity, message_id, Protocols.READ_INDEX.encode_response(None, self._raft.known_leader_id))

    def _request_entries(self, identity: bytes, message_id: bytes, frames: Sequence[bytes], now: float) -> None:
        _, _, previous_index, count, offset, takes_packed = Protocols.REQUEST_PACKED_ENTRIES.decode_request(frames)
        if takes_packed:
            offset = offset or None
        if not self._raft.is_leader:
            refusal = Protocols.REQUEST_ENTRIES.encode_response(
                constants.ENTRIES_NOT_LEADER, self._raft.known_leader_id
            )
            self._reply(identity, message_id, refusal)
            return
        route = (identity, message_id)
        for reply, entries in self._streams.request(
            route, previous_index, count, offset, self.last_applied, now, packs=bool(takes_packed)
        ):
            self.replies.append(reply, entries)

    def _request_config(self, identity: bytes, message_id: bytes, frames: Sequence[bytes], now: float) -> None:
        _, _, is_peer = Protocols.REQUEST_CONFIGURATION.decode_request(frames)
        raft = self._raft
        peers = [list(peer) for peer in raft.configuration.urls.items()]
        values: list[object] = [raft.is_leader, raft.known_leader_id, peers]
        if is_peer is not None:
            values.append(self.identities.bound_cluster_id)
        if is_peer and raft.is_configuration_known:
            values += [raft.configuration.to_value(), raft.configurations.current_index, raft.commit_index]
        self._reply(identity, message_id, Protocols.REQUEST_CONFIGURATION.encode_response(*values))

    def _request_log_info(self, identity: bytes, message_id: bytes, frames: Sequence[bytes], now: float) -> None:
        _, _, peer_id = Protocols.REQUEST_LOG_STATUS.decode_request(frames)
        raft = self._raft
        status = (dict(raft.configuration.consumers), self.compaction_waits_for) if peer_id == "" else ()
        reply = (Protocols.POLL if peer_id else Protocols.REQUEST_LOG_STATUS).encode_response(
            raft.is_leader,
            raft.known_leader_id,
            raft.current_term,
            raft.log.first_index,
            self.last_applied,
            raft.commit_index,
            raft.log.last_index,
            self._log.snapshot.size,
            self._log.prune_index,
            *(self._report(now) if peer_id else status),
        )
        self._reply(identity, message_id, reply)

    def _request_web_monitor_url(self, identity: bytes, message_id: bytes, frames: Sequence[bytes], now: float) -> None:
        Protocols.REQUEST_WEB_MONITOR_URL.decode_request(frames)
        if self._settings.webmonitor.enable:
            reply = Protocols.REQUEST_WEB_MONITOR_URL.encode_response(self._settings.webmonitor.url)
            self._reply(identity, message_id, reply)

    def _snapshot_requests(self, identity: bytes, message_id: bytes, frames: Sequence[bytes], now: float) -> None:
        Protocols.SNAPSHOT_REQUESTS.decode_request(frames)
        index = self._log.snapshot.index
        in_full = len(self._log.request_index) <= _SENT_IDS_MAX
        requests = requests_up_to(self._log, index, in_full=in_full)
        response = Protocols.SNAPSHOT_REQUESTS.encode_response(index, *requests, sorted(self._raft.removed))
        self._reply(identity, message_id, response)

    # --- time -------------------------------------------------------------------------------------------------------

    @property
    def has_reads(self) -> bool:
        """Whether linearizable reads wait for a confirmation."""
        return len(self._reads) > 0

    def tick(self, now: float) -> None:
        """Do what is due: tell clients that slow updates are accepted, answer reads, and continue or drop streams."""
        while self._accept and self._accept[0][0] <= now:
            _, first, last = self._accept.popleft()
            self._waiting.accepted(max(first, self.last_applied + 1), last, self.replies)
        self.config_updates.tick(now)
        self.serve_reads()
        for reply, entries in self._streams.resume(now):
            self.replies.append(reply, entries)
        self._streams.expire(now)

    def next_deadline(self) -> float:
        """Return when `tick` has something to do."""
        while self._accept and self._accept[0][2] <= self.last_applied:
            self._accept.popleft()
        accept_at = self._accept[0][0] if self._accept else math.inf
        return min(accept_at, self.config_updates.deadline, self._streams.next_deadline())
