"""The client's side of the protocol, without sockets, clock or threads.

A session knows the pending requests, finds the leader, and decides when to repeat a request. The blocking clients and
those for asyncio drive the same `ClientSession`:

- Keep one connection to ``session.url`` (none while that is None), and open a new one whenever ``session.link``
  changes. A broken connection must not reconnect silently. The session sends everything again, in the original order,
  after a timeout or when `connected` reports a new connection.
- Optionally, report what happens on the connection with `connected`, `refused` and `progressed`.
- Send what `next_frames` returns, and then call `sent`. If the socket has no room, try again later.
- Pass every message of the current connection to `receive`, and call `tick` no later than `next_time`.
- While ``session.others`` contains urls, keep a connection to each. Send what `take_poll` returns over them in
  rotation, and pass what they receive to `receive_hint`.

Times are arguments, in seconds of any clock that never goes back. Sinks are called from within these methods.

How a session finds the leader: it is IDLE until there is a request. Then it asks one peer after the other whether it
leads (PROBING). If no peer does, it waits for the grace delay and starts over (PAUSED). When it has found the leader,
it sends all requests there (READY). It goes back to PROBING if the leader is silent or answers "not the leader". The
session of a client of a single peer is READY from the first request on. Instead of looking for another peer, it opens
a new connection to the same one.

An overdue reply does not always mean that the leader is lost. `Silence` describes what else counts as a sign of life.
An update that merely waits its turn is not sent again. It is repeated only if a later one is already committed.

A cluster replaces a lost leader in about half of the timeout for replies, so the session starts to look around earlier.
If the leader is silent for longer than usual, the session asks it whether it still leads. A healthy leader answers that
at once, even if an update takes long. If there is no answer, the session asks the other peers in turn who leads, over a
second connection, until one of them names a new leader. Meanwhile it keeps the first connection, because the old leader
may just be slow.

Timeouts follow the link. They grow by the time that the connection took to set up, and do not run while bytes of an
incomplete message are moving. Before the session gives up on a leader, it also allows for the size of its requests, and
backs off if it has given up on the same one before. The other peers are polled meanwhile, so failover is not delayed.
"""

from __future__ import annotations

import enum
import heapq
import logging
import math
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Sequence

from zmqraft.client.session.leader_search import LeaderSearch
from zmqraft.client.session.requests import (
    ClusterInfo,
    IdleDeadline,
    Request,
    SessionCounters,
    Silence,
    decode_cluster_info,
)
from zmqraft.constants import CLIENT_MESSAGE_ID_MAX, DENIED, REQUEST_CONFIG
from zmqraft.errors import (
    AccessDeniedError,
    ClosedError,
    ConfigurationError,
    LocalProtocolError,
    NotLeaderError,
    RemoteProtocolError,
    RequestTimeoutError,
)
from zmqraft.protocol.frames import encode_uint
from zmqraft.protocol.schema import Protocols

_log = logging.getLogger("zmqraft.client")


#: The sequence number of a request that was not sent over the current connection yet, so nothing can have overtaken it.
_UNSENT = sys.maxsize
#: The interval between questions while the leader is silent, as a share of the timeout for replies.
_QUESTION_INTERVAL = 0.1
#: A shorter heap of deadlines is not worth cleaning up.
_SWEEP_MIN = 64
#: The number of foreign clusters that are reported in the log, at most.
_REPORTED_MAX = 16
#: How many of the other peers are asked who leads, at most.
_OTHERS_MAX = 5
#: The message id of these questions. They have their own connection, and any answer will do.
_HINT_ID = b"\x01"
#: A reply to a message that this client may not send: id, marker, reason.
_DENIED_FRAMES = 3
#: Requests of at least this many bytes get extra time to reach the leader and its followers, in bytes per second.
_LARGE_SIZE = 64 * 1024
_RATE_MIN = 500_000
#: The limits of the backoff for requests and for the leader search, as multiples of the timeout.
_BACKOFF_MAX = 16
_PROBE_BACKOFF_MAX = 4


class _Phase(enum.Enum):
    IDLE = enum.auto()
    PROBING = enum.auto()
    PAUSED = enum.auto()
    READY = enum.auto()


class _Deadlines:
    """A heap of requests, ordered by deadline.

    Nearly all requests end long before their deadline. So that they do not pile up until then, ended requests are
    removed whenever the heap has doubled.
    """

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Request]] = []
        self._added = 0
        self._sweep_at = _SWEEP_MIN

    def add(self, request: Request, deadline: float) -> None:
        """Add a live request."""
        self._added += 1
        heapq.heappush(self._heap, (deadline, self._added, request))
        if len(self._heap) >= self._sweep_at:
            self._heap = sorted(item for item in self._heap if item[2].live)
            self._sweep_at = max(2 * len(self._heap), _SWEEP_MIN)

    def next_time(self) -> float:
        """Return when the next deadline passes, or infinity if there is none."""
        while self._heap and not self._heap[0][2].live:
            heapq.heappop(self._heap)
        return self._heap[0][0] if self._heap else math.inf

    def pop_due(self, now: float) -> Request | None:
        """Remove and return the request whose deadline passed first, or None if no deadline has passed at ``now``."""
        return heapq.heappop(self._heap)[2] if self.next_time() <= now else None


class ClientSession:
    """All requests of one client. The module docstring says how to drive it. Not thread-safe."""

    def __init__(
        self,
        peers: Sequence[tuple[str | None, str]],
        *,
        secret: bytes,
        timeout: float,
        grace_delay_s: float,
        heartbeat_s: float = 0.0,
        members_interval_s: float = math.inf,
        follows_leader: bool = True,
    ) -> None:
        """``peers`` are pairs of id (or None) and canonical url: some peers of the cluster, or the one to talk to.

        A reply is overdue after ``timeout``. If no peer leads, the session waits ``grace_delay_s`` before it asks all
        of them again. Every ``heartbeat_s``, it asks the leader for the configuration; 0 turns this off. Then it still
        asks for it every ``members_interval_s`` as long as it is connected to a leader.
        """
        #: Changes whenever a new connection is needed; ``url`` is where it goes to.
        self.link = 0
        self.url: str | None = None
        self.secret = secret
        self.follows_leader = follows_leader
        self.check_seeds(peers)
        #: The value of ``link`` for which the peer is known to answer READ_INDEX.
        self.reads_link = 0
        #: Whether the leader is known to understand our own messages.
        self.is_zmqraft = False
        #: The peers to ask who leads, while the leader is silent.
        self.others: tuple[str, ...] = ()
        self.counters = SessionCounters()
        #: The highest index of an update that has succeeded.
        self.last_update_index = 0
        #: The cluster of the first leader that answered. The client never switches to another cluster.
        self.cluster_id: str | None = None
        #: Urls by peer id that take the place of those that the cluster advertises.
        self.local_urls: dict[str, str] = {}
        self._reported: set[tuple[tuple[str, str], ...]] = set()
        self.closed = False
        #: Why a peer does not answer, if that is known. Errors about missing replies mention it.
        self.problem: str | None = None
        #: Returns what the owner has observed on the current connection, if that explains a missing response.
        self.diagnose: Callable[[], str | None] = lambda: None
        #: Whether the peer has responded on the current connection.
        self.has_heard = False
        self._base_timeout_s = self._timeout_s = timeout
        self._backoff = self._probe_backoff = 1
        self._has_probe_timed_out = False
        #: The peer that ``_backoff`` applies to.
        self._timed_out_url: str | None = None
        #: When the connection last made progress without a response, and until when overdue requests are left alone.
        self._progress_at = self._extended_until = -math.inf
        #: The same progress without the handshakes of later connections, which a hung peer completes, too.
        self._transfer_at = -math.inf
        self._connected_at = math.inf
        self._grace_delay_s = grace_delay_s
        self._heartbeat_s = heartbeat_s
        self._members_interval_s = heartbeat_s if heartbeat_s > 0 else members_interval_s
        self._peers = LeaderSearch(peers)
        self._phase = _Phase.IDLE
        self._phase_ends = math.inf
        self._next_id = 0
        #: How many requests were started.
        self._started = 0
        #: The callers' requests by message id, in the order in which they were started.
        self._table: dict[bytes, Request] = {}
        #: The session's own questions whether a peer leads, by message id.
        self._own: dict[bytes, Request] = {}
        #: Requests whose reply is due, the one that was touched least recently first.
        self._waiting: OrderedDict[bytes, Request] = OrderedDict()
        self._deadlines = _Deadlines()
        #: Messages to send. If a message belongs to a request that has ended, it is skipped.
        self._outbox: deque[tuple[Request | None, list[bytes]]] = deque()
        self._sequence = 0
        self._overtaken_below = 0
        self._heard_at = -math.inf
        #: Whether a request has ended without its reply, and the peer has been silent since it was sent.
        self._unanswered = False
        self._committed_at = -math.inf
        self._heartbeat_at = math.inf
        self._question_interval_s = timeout * _QUESTION_INTERVAL if follows_leader else math.inf
        #: How long the leader may be silent before the session asks whether it still leads.
        self._patience_s = self._question_interval_s
        #: When to ask the next question, if the leader still owes a reply and stays silent until then.
        self._question_at = math.inf
        self._question: list[bytes] | None = None

    # --- for the owner, which drives the session --------------------------------------------------------------------

    @property
    def ready(self) -> bool:
        """Whether the session is connected to the peer that gets the requests."""
        return self._phase is _Phase.READY

    @property
    def has_keys(self) -> bool:
        """Whether the urls of the peers contain their keys."""
        return self._peers.has_keys

    @property
    def request_count(self) -> int:
        """The number of requests that are in flight or wait for a leader."""
        return len(self._table)

    def start(self, request: Request, now: float) -> None:
        """Start a request. Its sink may be called from within this method."""
        if self.closed:
            request.sink.set_exception(ClosedError("the client is closed"))
            return
        request.live = True
        if not request.number:
            self._started += 1
            request.number = self._started
        if request.deadline < math.inf:
            self._deadlines.add(request, request.deadline)
        if request.id in self._table:
            self._start_twin(self._table[request.id], request)
            return
        if not request.id:
            request.frames[0] = self.new_id()
        self._table[request.id] = request
        if self._phase is _Phase.READY:
            self._send_request(request, now)
        elif self._phase is _Phase.IDLE:
            self._search(None, None, now)

    def cancel(self, request: Request) -> bool:
        """Cancel a request without calling its sink. Return False if it had already ended.

        An update that was sent may still get into the log.
        """
        if not request.live:
            return False
        self._give_up(request)
        self._remove(request)
        return True

    def check_seeds(self, peers: Sequence[tuple[str | None, str]]) -> None:
        """Raise ConfigurationError if there are too few or too many peers. May be called in any thread."""
        if not peers or (not self.follows_leader and len(peers) > 1):
            raise ConfigurationError(
                f"a client needs {'a url' if self.follows_leader else 'one url'}, not {len(peers)} urls"
            )

    def set_seeds(self, peers: Sequence[tuple[str | None, str]], now: float) -> None:
        """Forget all known peers, and use these instead. If the session is connected to another one, it leaves it."""
        self._peers = LeaderSearch(peers)
        if self._phase is not _Phase.IDLE and self.url not in self._peers.urls:
            self._search(None, None, now)

    def add_seeds(self, peers: Sequence[tuple[str | None, str]]) -> None:
        """Also ask these peers who leads."""
        self._peers.add_seeds(peers)

    def rediscover_leader(self, now: float) -> None:
        """Search again, because there may be a new leader, or the old one may be dead."""
        is_receiving = self._waiting and self._progress_at > max(self._heard_at, now - self._timeout_s)
        if self._phase is _Phase.READY and not is_receiving:
            self._lost(now)

    def follow(self, leader_id: str | None, peers: Sequence[tuple[str, str]], now: float) -> None:
        """Remember the members, and switch to the leader if there is one.

        Call this with what a peer says, which may know of changes sooner than this session.
        """
        self.learn(peers)
        url = None if leader_id is None else self._peers.url_of(leader_id)
        if self._phase is not _Phase.IDLE and url is not None and url != self.url:
            self._search(self.url, leader_id, now)

    def receive(self, frames: Sequence[bytes], now: float) -> None:
        """Handle a message of the current connection. Malformed and unknown messages are dropped and counted."""
        request = (self._table.get(frames[0]) or self._own.get(frames[0])) if frames else None
        if request is None:
            self.counters.unknown_replies += 1
            return
        if len(frames) == _DENIED_FRAMES and frames[1] == DENIED:
            self._denied(request, frames[2].decode(errors="replace"))
            return
        self.problem = None
        self.has_heard = True
        # A busy leader may take longer, so give it twice the time that this reply took.
        patience_s = 2 * (now - request.touched)
        if patience_s < self._question_interval_s:
            patience_s = self._question_interval_s
        self._patience_s = patience_s
        self._question_at = now + patience_s
        self.others = ()
        is_prompt = self._backoff > 1 and request.id in self._table and now < request.touched + self._timeout_s
        try:
            request.receive(frames[1:], self, now)
        except RemoteProtocolError:
            self.counters.malformed_replies += 1
        else:
            self._heard_at = now
            if is_prompt and request.id not in self._waiting:
                self._backoff = 1

    def _denied(self, request: Request, reason: str) -> None:
        if request.id in self._table:
            self.fail(request, AccessDeniedError(reason))
        else:
            self.problem = reason

    def connected(self, setup_s: float, now: float, *, again: bool = False) -> None:
        """Note that the connection to ``url`` is established.

        Args:
            setup_s: How long the TCP and ZeroMQ handshakes took, in seconds.
            now: The current time.
            again: Whether it replaces one that has ended. Then ``link`` changes, and stands for this connection.
        """
        if again:
            self._connect(self.url)
            if self.follows_leader:
                self._peers.begin(None)
                self._probe(now)
            else:
                self._become_ready(now)
        self._timeout_s = self._base_timeout_s + setup_s
        self._connected_at = now
        self.progressed(now)

    def progressed(self, at: float) -> None:
        """Note that bytes of a handshake or an incomplete message moved at this time. Timeouts count from then."""
        if at > self._progress_at:
            self._progress_at = at
            if self.link == 1 or at > self._connected_at:
                self._transfer_at = at
            if self._phase is _Phase.PROBING:
                self._phase_ends = max(self._phase_ends, at + self._timeout_s)

    def refused(self, now: float) -> None:
        """Note that the current connection has failed. A search goes on with the next peer.

        If it was the connection to the leader, polling the other peers finds a successor sooner than a search.
        """
        if self._phase is _Phase.PROBING:
            self._phase_over(now)

    def receive_hint(self, frames: Sequence[bytes], now: float) -> None:
        """Handle the answer of another peer to the question who leads."""
        try:
            info = decode_cluster_info(frames[1:])
        except RemoteProtocolError:
            self.counters.malformed_replies += 1
            return
        if self._is_other_cluster(info):
            return
        self.follow(info.leader_id, info.peers, now)

    def take_poll(self) -> list[bytes] | None:
        """Return the question to send to one of the `others`, if any, and forget it."""
        question, self._question = self._question, None
        return question

    def next_frames(self) -> list[bytes] | None:
        """Return the message to send next, without removing it, or None."""
        outbox = self._outbox
        while outbox:
            request, frames = outbox[0]
            if request is None or request.live:
                return frames
            outbox.popleft()
        return None

    def sent(self) -> None:
        """Remove the message that `next_frames` returned, after it was handed to the socket."""
        request, _ = self._outbox.popleft()
        if request is not None:
            self._sequence += 1
            request.sequence = self._sequence

    def next_time(self) -> float | None:
        """Return when `tick` must be called at the latest, or None if nothing happens until a message arrives."""
        times = [self._phase_ends]
        if self._phase is _Phase.READY:
            times.append(self._heartbeat_at if not self._unanswered else -math.inf)
            if self._waiting:
                times.append(max(next(iter(self._waiting.values())).touched + self._timeout_s, self._extended_until))
                times.append(self._question_at)
        elif self._phase is _Phase.IDLE and self._wanted:
            return -math.inf
        earliest = min(*times, self._deadlines.next_time())
        return earliest if earliest < math.inf else None

    def tick(self, now: float) -> None:
        """Do everything that is due at ``now``."""
        while (request := self._deadlines.pop_due(now)) is not None:
            if (deadline := self._extended_deadline(request)) > now:
                self._deadlines.add(request, deadline)
                continue
            self._give_up(request)
            problem = self.problem
            if problem is None and self._phase in (_Phase.PROBING, _Phase.PAUSED):
                problem = self._peers.explain()
            problem = problem or self.diagnose()
            reason = "" if problem is None else f" ({problem})"
            self._remove(request)
            for single in request.singles():
                error = RequestTimeoutError(single.timeout_message() + reason)
                error.problem = problem
                single.sink.set_exception(error)
        if self._phase is _Phase.IDLE:
            if self._wanted and not self.closed:
                self._search(None, None, now)
        elif self._phase is _Phase.READY:
            self._tick_ready(now)
        elif now >= self._phase_ends:
            self._has_probe_timed_out |= self._phase is _Phase.PROBING
            self._phase_over(now)

    def _extended_deadline(self, request: Request) -> float:
        """Return the deadline of a request, which moves if it comes from an `IdleTimeout`."""
        deadline = request.deadline
        if not isinstance(deadline, IdleDeadline):
            return deadline
        timeout, setup_s = deadline.timeout, self._timeout_s - self._base_timeout_s
        extended = max(deadline, self._transfer_at + timeout) + setup_s + _transfer_time_s(request)
        return min(extended, deadline - timeout + timeout.limit_s)

    def close(self, error: Exception | None = None) -> None:
        """Fail all pending requests with ``error`` or ClosedError. May be called twice."""
        self.closed = True
        self._disconnect()
        for request in list(self._table.values()):
            for one in [request, *(request.twins or ())]:
                self._fail_one(one, error or ClosedError("the client was closed before the request had ended"))

    # --- for requests, which interpret the replies ------------------------------------------------------------------

    def finish(self, request: Request, result: object) -> None:
        """End a request, and all others with the same id, with a result."""
        twins = self._end(request)
        request.sink.set_result(result)
        for twin in twins:
            twin.sink.set_result(result)

    def learn(self, peers: Sequence[tuple[str, str]]) -> None:
        """Remember the configuration of the leader, pairs of id and url, for later searches."""
        if self.follows_leader:
            self._peers.learn((peer_id, self.local_urls.get(peer_id, url)) for peer_id, url in peers)

    def committed(self, request: Request, index: int, now: float) -> None:
        """End a request whose success proves that the leader can commit."""
        self._committed_at = now
        self.last_update_index = max(self.last_update_index, index)
        if request.sequence < _UNSENT:
            self._overtaken_below = max(self._overtaken_below, request.sequence)
        self.finish(request, index)

    def fail(self, request: Request, error: Exception) -> None:
        """End a request, and all others with the same id, with an error."""
        twins = self._end(request)
        request.sink.set_exception(error)
        for twin in twins:
            twin.sink.set_exception(error)

    def not_leader(self, request: Request, leader_id: str | None, now: float) -> None:
        """Look for the leader, starting with the peer that was named. The client of a single peer gives up instead."""
        if self.follows_leader:
            if self._phase is _Phase.READY:
                self._search(self.url, leader_id, now)
        else:
            self.fail(request, NotLeaderError(leader_id))

    # --- for streams ------------------------------------------------------------------------------------------------

    def new_id(self) -> bytes:
        """Return a message id that no live request has."""
        while True:
            self._next_id = self._next_id % CLIENT_MESSAGE_ID_MAX + 1
            message_id = encode_uint(self._next_id)
            if message_id not in self._table and message_id not in self._own:
                return message_id

    def change_id(self, request: Request, frames: list[bytes]) -> None:
        """Replace the frames of a request and give it a new id. Replies to the old id are dropped from now on."""
        del self._table[request.id]
        self._waiting.pop(request.id, None)
        request.frames = [self.new_id(), *frames]
        self._table[request.id] = request

    def send(self, frames: list[bytes], request: Request | None = None) -> None:
        """Send an additional message of a request. It is dropped if the connection is lost."""
        if self._phase is _Phase.READY:
            self._outbox.append((request, frames))

    def replace(self, request: Request, others: Sequence[Request], now: float) -> None:
        """End a request without calling its sink, and start others in its place."""
        self._remove(request)
        for other in others:
            other.number = request.number
            self.start(other, now)

    def send_again(self, request: Request, now: float) -> None:
        """Send the request itself again. If there is no leader now, this happens as soon as there is one."""
        if self._phase is _Phase.READY:
            self._send_request(request, now)

    def await_reply(self, request: Request, now: float) -> None:
        """Expect a reply to the request within the timeout from ``now`` on."""
        question_at = now + self._patience_s
        if question_at < self._question_at or not self._waiting:
            self._question_at = question_at
        request.touched = now
        self._waiting[request.id] = request
        self._waiting.move_to_end(request.id)

    def await_nothing(self, request: Request) -> None:
        """Expect no reply to the request for now."""
        self._waiting.pop(request.id, None)

    # --- requests ---------------------------------------------------------------------------------------------------

    def _start_twin(self, request: Request, twin: Request) -> None:
        if type(twin) is not type(request):
            error = LocalProtocolError(f"request id {twin.id.hex()} is in use for another kind of request")
            self._fail_one(twin, error)
        else:
            request.twins = [*(request.twins or ()), twin]

    def _send_request(self, request: Request, now: float) -> None:
        if request.prepare(self, now):
            request.sequence = _UNSENT
            self._outbox.append((request, request.frames))
            self.await_reply(request, now)

    def _fail_one(self, request: Request, error: Exception) -> None:
        self._remove(request)
        request.sink.set_exception(error)

    def _end(self, request: Request) -> list[Request]:
        """Remove a request and its twins, and return the twins."""
        twins = request.twins or []
        request.twins = None
        self._remove(request)
        for twin in twins:
            twin.live = False
        return twins

    def _remove(self, request: Request) -> None:
        """Remove a request. If it has twins, one of them takes its place."""
        if not request.live:
            return
        request.live = False
        holder = self._table.get(request.id)
        if holder is not request:
            if holder is not None and holder.twins is not None and request in holder.twins:
                holder.twins.remove(request)
            return
        if request.twins:
            self._replace(request, request.twins)
            return
        del self._table[request.id]
        self._waiting.pop(request.id, None)
        request.ended(self)

    def _give_up(self, request: Request) -> None:
        """Note that a reply is missing before its request is removed.

        Otherwise, if all requests were cancelled before the timeout, none would ever be overdue, and the session would
        not notice that the peer is dead.
        """
        if self._waiting.get(request.id) is request and self._heard_at < request.touched:
            self._unanswered = True

    def _replace(self, request: Request, twins: list[Request]) -> None:
        heir = twins[0]
        request.twins = None
        heir.twins = twins[1:]
        heir.touched = request.touched
        heir.sequence = request.sequence
        self._table[request.id] = heir
        if request.id in self._waiting:
            self._waiting[request.id] = heir
        self._outbox = deque((heir if one is request else one, frames) for one, frames in self._outbox)

    # --- the leader -------------------------------------------------------------------------------------------------

    @property
    def _wanted(self) -> bool:
        return bool(self._table) or (self._heartbeat_s > 0 and not self.closed)

    def _connect(self, url: str | None) -> None:
        """Ask for a new connection, and forget everything about the old one."""
        self.link += 1
        self.url = url
        self.is_zmqraft = self.has_heard = False
        self._timeout_s = self._base_timeout_s
        self._progress_at = self._extended_until = -math.inf
        self._connected_at = math.inf
        self._outbox.clear()
        self._waiting.clear()
        self._own.clear()
        self._sequence = self._overtaken_below = 0
        self._unanswered = False
        self._patience_s = self._question_interval_s
        self.others = ()
        self._phase_ends = math.inf

    def _disconnect(self) -> None:
        self._connect(None)
        self._phase = _Phase.IDLE

    def _lost(self, now: float) -> None:
        """Look for the leader again, because it is silent."""
        self.counters.searches += 1
        self._search(self.url, None, now)

    def _search(self, suspect: str | None, leader_id: str | None, now: float) -> None:
        self._peers.begin(suspect)
        if self.follows_leader:
            self._ask_next(leader_id, now)
        else:
            self._connect(self._peers.urls[0])
            self._become_ready(now)

    def _ask_next(self, leader_id: str | None, now: float) -> None:
        url = self._peers.next(leader_id)
        self._connect(url)
        if url is None:
            self._phase = _Phase.PAUSED
            self._phase_ends = now + self._grace_delay_s
            # If every peer times out, the link may just be slow. If one responds, the others are probably down.
            if self._has_probe_timed_out and not self._peers.has_responses:
                self._probe_backoff = min(2 * self._probe_backoff, _PROBE_BACKOFF_MAX)
            self._has_probe_timed_out = False
        else:
            self._probe(now)

    def _probe(self, now: float) -> None:
        self._phase = _Phase.PROBING
        self._phase_ends = now + self._timeout_s * self._probe_backoff
        self._ask_own(_Probe(self.secret), now)

    def _ask_own(self, question: Request, now: float) -> None:
        question.live = True
        question.touched = now
        question.frames[0] = self.new_id()
        self._own[question.id] = question
        self._outbox.append((question, question.frames))

    def _phase_over(self, now: float) -> None:
        if not self._wanted:
            self._disconnect()
        elif self._phase is _Phase.PAUSED:
            self._peers.next_pass()
            self._ask_next(None, now)
        elif self.url is not None:
            self._peers.silent(self.url, self.diagnose())
            self._ask_next(None, now)

    def probed(self, question: Request, frames: Sequence[bytes], now: float) -> None:
        """Handle the reply to the session's own question whether the peer leads. Raises RemoteProtocolError."""
        info = decode_cluster_info(frames)
        del self._own[question.id]
        self.await_nothing(question)
        if self._phase is _Phase.PROBING and self._is_other_cluster(info):
            self._phase_over(now)
            return
        self.learn(info.peers)
        # Only our own peers have a frame for their cluster id. It is empty until the first commit.
        self.is_zmqraft = Protocols.REQUEST_CONFIGURATION.decode_response(frames)[3] is not None
        if info.is_leader:
            self.cluster_id = self.cluster_id or info.cluster_id
        if self._phase is _Phase.PROBING:
            if self.url is not None:
                self._peers.answered(self.url)
            if now < question.touched + self._base_timeout_s:
                self._probe_backoff = 1
            if info.is_leader:
                self._become_ready(now)
            else:
                self._ask_next(info.leader_id, now)
        elif not info.is_leader and self.follows_leader:
            self._search(self.url, info.leader_id, now)
        else:
            # The leader is healthy, even if it still owes replies. Some requests just take long.
            self._question_at = max(self._question_at, now + self._timeout_s)

    def _is_other_cluster(self, info: ClusterInfo) -> bool:
        """Return whether the peer belongs to another cluster than this client's leader, and log it once."""
        if None in (info.cluster_id, self.cluster_id) or info.cluster_id == self.cluster_id:
            return False
        if info.peers not in self._reported and len(self._reported) < _REPORTED_MAX:
            self._reported.add(info.peers)
            _log.warning(
                "ignoring a peer of another cluster, with the members %s: this client belongs to cluster %s, and the "
                "peer to %s. Check the urls of the client. If the cluster was recreated, restart the client",
                ", ".join(url for _, url in info.peers[:_OTHERS_MAX]),
                self.cluster_id,
                info.cluster_id,
            )
        return True

    def _become_ready(self, now: float) -> None:
        self._phase = _Phase.READY
        self._phase_ends = math.inf
        self._heartbeat_at = now + self._members_interval_s
        if self.url != self._timed_out_url:
            self._backoff = 1
        self.counters.leaders += self.follows_leader
        for request in sorted(self._table.values(), key=lambda request: request.number):
            self._send_request(request, now)

    # --- overdue replies --------------------------------------------------------------------------------------------

    def _tick_ready(self, now: float) -> None:
        while self._waiting and self._phase is _Phase.READY:
            request = next(iter(self._waiting.values()))
            if request.touched + self._timeout_s > now:
                break
            self._extended_until = max(self._extended_until, self._progress_at + self._timeout_s)
            if self._extended_until > now:
                break
            self._overdue(request, now)
        if self._phase is _Phase.READY and self._unanswered:
            self._unanswered = False
            self._check(now)
        if self._phase is _Phase.READY and now >= self._heartbeat_at:
            self._heartbeat_at = now + self._members_interval_s
            self._check(now)
        if self._phase is _Phase.READY and self._waiting and now >= self._question_at:
            self._question_silence(now)

    def _overdue(self, request: Request, now: float) -> None:
        if request.silence is Silence.COMMITS:
            if self._committed_at + self._timeout_s <= now:
                self._time_out(request, now)
            elif request.sequence < self._overtaken_below:
                self._repeat(request, now)
            else:
                self.await_reply(request, now)
        elif self._heard_at + self._timeout_s > now:
            if request.silence is Silence.REPLIES:
                self._repeat(request, now)
            else:
                self.await_reply(request, now)
        elif request.silence is Silence.REPLIES or self._own:
            self._time_out(request, now)
        else:
            self._check(now)
            self.await_reply(request, now)

    def _time_out(self, request: Request, now: float) -> None:
        """Give up on the connection, unless the backoff or a large request calls for more time."""
        allowed_s = self._timeout_s * self._backoff + max(map(_transfer_time_s, self._waiting.values()))
        until = max(request.touched, self._progress_at) + allowed_s
        if until > now:
            self._extended_until = min(until, now + self._timeout_s)
            self._question_at = min(self._question_at, now + self._question_interval_s)
            return
        self._timed_out_url, self._backoff = self.url, min(2 * self._backoff, _BACKOFF_MAX)
        if not self.follows_leader:
            self.problem = self.diagnose()
        self._lost(now)

    def _question_silence(self, now: float) -> None:
        """Ask the leader whether it still leads. If it already owes that answer, ask the next of the other peers."""
        if self._own or now < self._extended_until:
            self.others = tuple(url for url in self._peers.urls if url != self.url)[:_OTHERS_MAX]
            self._question = [_HINT_ID, *_encode_question(self.secret)]
        else:
            self._check(now)
        self._question_at = now + self._question_interval_s

    def _repeat(self, request: Request, now: float) -> None:
        self.counters.retransmits += 1
        self._send_request(request, now)

    def _check(self, now: float) -> None:
        """Ask the leader whether it still leads, unless such a question is pending."""
        if not self._own:
            question = _Probe(self.secret)
            self._ask_own(question, now)
            self.await_reply(question, now)


def _transfer_time_s(request: Request) -> float:
    """Return the extra time that a request gets because of its size."""
    size = sum(map(len, request.frames))
    return size / _RATE_MIN if size >= _LARGE_SIZE else 0.0


def _encode_question(secret: bytes) -> list[bytes]:
    """Encode the question who leads, and which cluster the peer belongs to."""
    return Protocols.REQUEST_CONFIGURATION.encode_request(REQUEST_CONFIG, secret, False)


class _Probe(Request):
    """The session's own RequestConfig."""

    __slots__ = ()

    def __init__(self, secret: bytes) -> None:
        super().__init__([b"", *_encode_question(secret)])

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        session.probed(self, frames, now)
