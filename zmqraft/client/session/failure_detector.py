"""The client's failure detector: decides when a peer that owes a reply has failed.

A cluster elects a new leader in about half the RPC timeout, so the client reacts in steps before that timeout expires:

1. If a reply is slower than usual, the client *probes* the leader: it sends a RequestConfig, which a healthy leader
   answers at once, even while an update is slow.
2. If the probe gets no reply either, the client *polls* the other peers: it asks them who the leader is, until one of
   them reports a new leader.
3. Only after the RPC timeout does the client give up the connection, because the old leader may just be slow.

If the leader refuses connections, its followers elect a successor within milliseconds. The client then polls at once,
and more often.

An overdue reply does not always mean that the peer has failed. The `Liveness` of each request says which other
evidence proves that the peer is alive. A slow state machine can delay an accepted update for any time, and on a new
connection, the session's queries would start over at the end of its backlog. So while an accepted update waits, the
client sends *quorum probes*: a ReadIndex, which only a leader with a quorum answers.

The timeout adapts to the network. It is extended by the duration of the handshake and for large requests, and it does
not run while part of a message is being transferred. It backs off if the same peer has timed out before. Polling
continues during all these extensions, so they do not delay a failover.
"""

from __future__ import annotations

import enum
import math
from collections import OrderedDict
from typing import Final

from zmqraft.client.session.requests import UNSENT, Liveness, Request

#: Poll interval while the leader is unresponsive, as a fraction of the RPC timeout.
_POLL_INTERVAL_RATIO: Final = 0.1
#: Maximum delay before a probe, as a fraction of the RPC timeout. The remainder gives a slow leader time to respond.
_POLL_DELAY_RATIO_MAX: Final = 0.8
#: After the leader has refused a connection, the next poll follows at least this many seconds after the reply to the
#: previous poll. Clients wait for that reply, so that the polls of many clients do not delay the election.
_REPOLL_DELAY_MIN_S: Final = 0.005
#: The delay between those polls grows: it is this fraction of the time since the refusal.
_REPOLL_DELAY_RATIO: Final = 0.25
#: Minimum size of a request that is allowed extra transfer time, in bytes.
_LARGE_SIZE: Final = 64 * 1024
#: The transfer rate that is assumed for a large request, in bytes per second.
_TRANSFER_RATE_MIN: Final = 500_000
#: Maximum backoff, as a multiple of the RPC timeout.
_BACKOFF_MAX: Final = 16
#: Interval of quorum probes, as a fraction of the RPC timeout. One of them may be left out, behind another probe.
_QUORUM_INTERVAL_RATIO: Final = 1 / 3
#: An accepted update is sent again after this many RPC timeouts without a commit, in case its reply was lost.
_ACCEPTED_RESEND_RATIO: Final = 4
#: Maximum allowance for the latency of a busy leader, as a multiple of the RPC timeout.
_QUEUE_DELAY_RATIO_MAX: Final = 4


class Action(enum.Enum):
    """What the session must do about a silent peer."""

    #: Send the peer a request that it answers at once, unless one is outstanding.
    PROBE = enum.auto()
    #: Like PROBE, but the peer answers only once a quorum has confirmed its leadership.
    PROBE_QUORUM = enum.auto()
    #: Ask another peer who the leader is.
    POLL = enum.auto()
    #: The peer is alive, but has probably lost the `FailureDetector.oldest` request. Send it again.
    RETRANSMIT = enum.auto()
    #: The peer has failed. Give up the connection.
    DISCONNECT = enum.auto()


class FailureDetector:
    """Watches one connection at a time. Sans-I/O; times are in seconds.

    Its owner must:

    1. Call `reset` for each new connection, and `start` once it carries requests.
    2. Call `await_reply` for each request that it sends, and `stop_waiting` when no further reply is due.
    3. Report what arrives with the ``on_*`` methods.
    4. No later than `next_time`, carry out each `next_action` until there is none.

    Args:
        timeout_s: The RPC timeout, before any allowance.
        probe_interval_s: The interval of routine probes, which are sent even if no reply is outstanding.
        can_poll: Whether there are other peers to fail over to.
    """

    def __init__(self, timeout_s: float, probe_interval_s: float = math.inf, *, can_poll: bool = True) -> None:
        self.base_timeout_s = timeout_s
        self._probe_interval_s = probe_interval_s
        self._poll_interval_s = timeout_s * _POLL_INTERVAL_RATIO if can_poll else math.inf
        #: The time that is added to the timeout, because requests wait in the queue of a busy leader.
        self._queue_delay_s = 0.0
        #: The peer that was last watched.
        self._url: str | None = None
        #: The multiplier of the timeout for ``_url``. It doubles each time that this peer times out.
        self._backoff = 1
        #: Time of the last valid reply.
        self._responded_at = -math.inf
        #: Time of the last reply that reported a commit.
        self._committed_at = -math.inf
        #: Time of the last partial transfer, or of the client's first handshake. The session's idle timeout counts from
        #: here. Later handshakes are no sign of progress, because a hung peer completes them, too.
        self.transfer_at = 0.0
        #: Time of the next probe or poll, if a reply is still outstanding by then.
        self._poll_at = math.inf
        self.reset()

    def reset(self) -> None:
        """Forget the current connection and its requests."""
        #: Requests that await a reply, ordered by ``touched_at``.
        self._waiting: OrderedDict[bytes, Request] = OrderedDict()
        #: The highest `Request.sequence` that was committed. The leader commits updates in the order of their arrival,
        #: so an unanswered update with a lower sequence number is lost, and not merely queued.
        self._committed_sequence = 0
        #: Duration of the handshake, or 0 until it is complete.
        self._setup_s = 0.0
        #: Time of the last partial transfer or handshake.
        self._progress_at = -math.inf
        #: Until this time, overdue requests are left alone, because their timeout has been extended.
        self._extended_until = -math.inf
        #: Time of the next probe, whether or not a reply is outstanding.
        self._probe_at = math.inf
        #: Time of the next quorum probe, if an accepted update still waits by then.
        self._quorum_probe_at = math.inf
        #: Time of the last reply to a quorum probe.
        self._quorum_at = -math.inf
        #: How long a reply may take before the peer is probed, in seconds.
        self._poll_delay_s = self._poll_interval_s
        #: When the peer first refused a reconnect, or None if it has not done so since its last reply.
        self._refused_at: float | None = None

    def start(self, url: str | None, now: float) -> None:
        """Begin to watch the peer at ``url``."""
        self._probe_at = now + self._probe_interval_s
        if url != self._url:
            self._url = url
            self._backoff = 1

    @property
    def timeout_s(self) -> float:
        """The RPC timeout, with the allowances for the link and for a busy leader."""
        return self.base_timeout_s + self._setup_s + self._queue_delay_s

    # --- requests -----------------------------------------------------------------------------------------------------

    def await_reply(self, request: Request, now: float) -> None:
        """Start or restart the RPC timeout of a request."""
        waiting = self._waiting
        poll_at = now + self._poll_delay_s
        if poll_at < self._poll_at or not waiting:
            self._poll_at = poll_at
        request.touched_at = now
        waiting[request.id] = request
        waiting.move_to_end(request.id)
        # The leader delays the reply to a long poll on purpose. If no other request waits, probe as late as possible.
        is_lone_long_poll = len(waiting) == 1 and request.liveness is Liveness.LONG_POLL
        if is_lone_long_poll and self._refused_at is None:
            self._poll_at = max(self._poll_at, now + self.base_timeout_s * _POLL_DELAY_RATIO_MAX)

    def stop_waiting(self, request: Request) -> None:
        """Suspend the RPC timeout of a request."""
        self._waiting.pop(request.id, None)

    def replace(self, request: Request, successor: Request) -> None:
        """Let a request with the same id inherit the timeout of ``request``."""
        successor.touched_at = request.touched_at
        if request.id in self._waiting:
            self._waiting[request.id] = successor

    def on_abandon(self, request: Request) -> None:
        """Record that a request was cancelled or has timed out, and probe the peer at once if it has been silent.

        The probe takes the place of the request. If every caller gave up before the RPC timeout and no probe were
        sent, a dead peer would never be noticed.
        """
        if self._waiting.get(request.id) is request and self._responded_at < request.touched_at:
            self._probe_at = -math.inf

    # --- evidence -----------------------------------------------------------------------------------------------------

    def on_connect(self, setup_s: float, now: float) -> None:
        """Record that the handshake is complete, and has taken ``setup_s``."""
        self._setup_s = setup_s
        self._progress_at = max(self._progress_at, now)

    def on_progress(self, progress_at: float, *, is_first_connection: bool) -> None:
        """Record that part of a handshake or message was transferred, which restarts the timeouts."""
        is_past_handshake = self._setup_s != 0
        is_new_transfer = is_past_handshake and progress_at > self._progress_at
        if is_first_connection or is_new_transfer:
            self.transfer_at = max(self.transfer_at, progress_at)
        self._progress_at = max(self._progress_at, progress_at)

    def on_refused(self, now: float) -> None:
        """Record that the peer refuses connections, which usually means that its process has ended."""
        if self._refused_at is None:
            self._refused_at = now
            self._poll_at = now
            self._poll_delay_s = 0.0

    def on_message(self, latency_s: float, now: float) -> None:
        """Record that a reply has arrived, before it is decoded.

        The next reply may take twice as long before the peer is probed, so that probes add no load to a busy leader.
        """
        delay_s = min(2 * latency_s, self.timeout_s * _POLL_DELAY_RATIO_MAX)
        self._poll_delay_s = max(delay_s, self._poll_interval_s, self._queue_delay_s)
        self._poll_at = now + self._poll_delay_s
        self._refused_at = None

    def on_reply(self, request: Request | None, latency_s: float, now: float) -> None:
        """Record that the reply from `on_message` was valid. ``request`` is None if the reply is to a probe."""
        self._responded_at = now
        # The backoff ends once a request completes within the normal timeout. A probe does not count, because it is
        # answered at once even if real requests are slow.
        if self._backoff == 1 or request is None:
            return
        if request.id not in self._waiting and latency_s < self.timeout_s:
            self._backoff = 1

    def on_commit(self, request: Request, now: float) -> None:
        """Record that the leader has committed a request."""
        self._committed_at = now
        if request.sequence < UNSENT:
            self._committed_sequence = max(self._committed_sequence, request.sequence)

    def on_accept(self, request: Request, now: float) -> None:
        """Record that the leader has an update in its log, but has not applied it yet."""
        request.is_accepted = True
        self.await_reply(request, now)
        self._quorum_probe_at = min(self._quorum_probe_at, now + self.timeout_s * _QUORUM_INTERVAL_RATIO)

    def on_quorum(self, now: float) -> None:
        """Record that the leader has answered a quorum probe."""
        self._quorum_at = now
        self.on_healthy(now)

    def on_healthy(self, now: float) -> None:
        """Record that the peer has answered a probe and keeps its role, so the outstanding requests are just slow."""
        self._poll_at = max(self._poll_at, now + self.timeout_s)

    def on_poll_reply(self, now: float) -> None:
        """Record that another peer has answered a poll."""
        if self._refused_at is not None:
            delay_s = max(_REPOLL_DELAY_RATIO * (now - self._refused_at), _REPOLL_DELAY_MIN_S)
            self._poll_at = min(self._poll_at, now + delay_s)

    def allow_latency(self, latency_s: float) -> None:
        """Add twice this latency to the timeout, so that clients do not burden an overloaded leader with retries."""
        self._queue_delay_s = min(2 * latency_s, _QUEUE_DELAY_RATIO_MAX * self.base_timeout_s)
        self._poll_delay_s = max(self._poll_interval_s, self._queue_delay_s)

    def limit_latency(self, latency_s: float) -> None:
        """Like `allow_latency`, but never raise the allowance."""
        if 2 * latency_s < self._queue_delay_s:
            self.allow_latency(latency_s)

    # --- verdicts -----------------------------------------------------------------------------------------------------

    @property
    def oldest(self) -> Request:
        """The request that has waited longest. There must be one."""
        return next(iter(self._waiting.values()))

    def is_receiving(self, now: float) -> bool:
        """Return whether a large reply is arriving: there was recent progress, and no complete reply since."""
        is_recent = self._progress_at > now - self.timeout_s
        is_incomplete = self._progress_at > self._responded_at
        return bool(self._waiting) and is_recent and is_incomplete

    def next_time(self) -> float:
        """Return when `next_action` must be called, or infinity."""
        if not self._waiting:
            return self._probe_at
        overdue_at = max(self.oldest.touched_at + self.timeout_s, self._extended_until)
        return min(self._probe_at, self._quorum_probe_at, self._poll_at, overdue_at)

    def next_action(self, now: float, *, is_probing: bool) -> Action | None:
        """Return what to do next, if anything. ``is_probing`` is whether a probe is outstanding."""
        # Overdue requests come first, oldest first.
        while self._waiting:
            request = self.oldest
            if request.touched_at + self.timeout_s > now:
                break
            self._extended_until = max(self._extended_until, self._progress_at + self.timeout_s)
            if self._extended_until > now:
                break
            action = self._judge_overdue(request, now, is_probing)
            if action is not None:
                return action
        if now >= self._probe_at:
            self._probe_at = now + self._probe_interval_s
            return Action.PROBE
        if now >= self._quorum_probe_at:
            self._quorum_probe_at = math.inf
            if any(request.is_accepted for request in self._waiting.values()):
                self._quorum_probe_at = now + self.timeout_s * _QUORUM_INTERVAL_RATIO
                return Action.PROBE_QUORUM
        if now < self._poll_at or not self._waiting:
            return None
        # A reply is slower than usual. Probe the peer first, unless there is already a reason to suspect it.
        is_extended = now < self._extended_until
        is_refused = self._refused_at is not None
        if is_probing or is_extended or is_refused:
            self._poll_at = now + self._poll_interval_s
            return Action.POLL
        # On a busy leader, the probe waits in the same queue as the requests, so give it time before polling.
        self._poll_at = now + max(self._poll_interval_s, self._poll_delay_s / 2)
        return Action.PROBE

    def _judge_overdue(self, request: Request, now: float, is_probing: bool) -> Action | None:
        """Return what to do about an overdue request, or None after restarting or extending its timeout."""
        if request.liveness is Liveness.COMMITS:
            alive_at = self._committed_at
            is_lost = request.sequence < self._committed_sequence
        else:
            alive_at = self._responded_at
            # A large request is not retransmitted during its transfer time. The leader may still be replicating it,
            # and a second copy would compete for the bandwidth.
            is_lost = request.liveness is Liveness.REPLIES and now >= request.sent_at + _transfer_time_s(request)
        is_alive = alive_at + self.timeout_s > now
        if is_alive:
            if is_lost:
                return Action.RETRANSMIT
            self.await_reply(request, now)
            return None
        if request.is_accepted and self._quorum_at + self.timeout_s > now:
            return self._judge_accepted(request, now)
        # A healthy peer may leave these requests unanswered for a long time, so only a failed probe is evidence.
        if request.liveness in (Liveness.REPLIES_ONCE, Liveness.LONG_POLL) and not is_probing:
            self.await_reply(request, now)
            return Action.PROBE
        # The peer is silent. Give it up once the allowances for backoff and for large requests have expired, too.
        longest_transfer_s = max(map(_transfer_time_s, self._waiting.values()))
        allowed_s = self.timeout_s * self._backoff + longest_transfer_s
        deadline = max(request.touched_at, self._progress_at) + allowed_s
        if deadline > now:
            self._extended_until = min(deadline, now + self.timeout_s)
            self._poll_at = min(self._poll_at, now + self._poll_interval_s)
            return None
        self._backoff = min(2 * self._backoff, _BACKOFF_MAX)
        return Action.DISCONNECT

    def _judge_accepted(self, request: Request, now: float) -> Action | None:
        """Like `_judge_overdue`, for an update that a leader with a quorum has accepted."""
        ratio = _BACKOFF_MAX if request.is_resent else _ACCEPTED_RESEND_RATIO
        if now >= max(request.sent_at, self._committed_at) + ratio * self.timeout_s + _transfer_time_s(request):
            return Action.RETRANSMIT
        self.await_reply(request, now)
        request.touched_at = self._quorum_at  # The timeout counts from the proof, so that a failover is not delayed.
        return None


def _transfer_time_s(request: Request) -> float:
    """Return the extra time allowed for a request because of its size."""
    size = sum(map(len, request.frames))
    return size / _TRANSFER_RATE_MIN if size >= _LARGE_SIZE else 0.0
