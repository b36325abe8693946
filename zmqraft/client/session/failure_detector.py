"""The client's failure detector: decides when a peer that owes a reply has failed.

A cluster elects a new leader in about half the RPC timeout, so a client must react before that timeout expires. If the
leader is slower than usual, the client first probes it. A healthy leader replies at once, even while an update is slow.
Without a reply, the client polls the other peers until one reports a new leader. It gives up the connection only after
the timeout, because the old leader may just be slow. If the leader refuses connections, its followers elect a successor
within milliseconds, so the client polls at once, and more often.

An overdue reply does not always mean that the peer has failed; `Liveness` defines what else proves it alive.

The timeout adapts to the link. It grows by the duration of the handshake, and does not run while a partial message is
being transferred. It also allows for the size of the requests, and backs off if the same peer has timed out before.
Polling continues meanwhile, so failover is not delayed.
"""

from __future__ import annotations

import enum
import math
from collections import OrderedDict
from typing import Final

from zmqraft.client.session.requests import UNSENT, Liveness, Request

#: Poll interval while the leader is unresponsive, as a fraction of the RPC timeout.
_POLL_INTERVAL_RATIO: Final = 0.1
#: Maximum delay before a probe, as a fraction of the RPC timeout. A slow leader needs the rest to respond.
_POLL_DELAY_RATIO_MAX: Final = 0.8
#: Minimum delay between a poll's reply and the next poll after the leader has refused a connection, in seconds. Waiting
#: for the reply keeps many clients from delaying the election.
_REPOLL_DELAY_MIN_S: Final = 0.005
#: That delay as a fraction of the time since the refusal.
_REPOLL_DELAY_RATIO: Final = 0.25
#: Minimum size of a request that is allowed extra transfer time, in bytes.
_LARGE_SIZE: Final = 64 * 1024
#: The transfer rate that is assumed for such a request, in bytes per second.
_TRANSFER_RATE_MIN: Final = 500_000
#: Maximum backoff, as a multiple of the RPC timeout.
_BACKOFF_MAX: Final = 16
#: Maximum allowance for the latency of a busy leader, as a multiple of the RPC timeout.
_QUEUE_DELAY_RATIO_MAX: Final = 4


class Action(enum.Enum):
    """What the session must do about a silent peer."""

    #: Send the peer a request that it answers at once, unless one is outstanding.
    PROBE = enum.auto()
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
        probe_interval_s: The interval of probes that need no reason.
        can_poll: Whether there are other peers to fail over to.
    """

    def __init__(self, timeout_s: float, probe_interval_s: float = math.inf, *, can_poll: bool = True) -> None:
        self.base_timeout_s = timeout_s
        self._probe_interval_s = probe_interval_s
        self._poll_interval_s = timeout_s * _POLL_INTERVAL_RATIO if can_poll else math.inf
        #: What the timeout allows for the queue of a busy leader.
        self._queue_delay_s = 0.0
        #: The peer that was last watched.
        self._url: str | None = None
        #: The factor of that peer's timeout.
        self._backoff = 1
        self._responded_at = -math.inf
        self._committed_at = -math.inf
        #: Time of the last partial transfer or first handshake. A hung peer also completes later handshakes.
        self.transfer_at = 0.0
        #: Time of the next probe or poll, if a reply is still outstanding by then.
        self._poll_at = math.inf
        self.reset()

    def reset(self) -> None:
        """Forget the current connection and its requests."""
        #: Requests that await a reply, ordered by ``touched_at``.
        self._waiting: OrderedDict[bytes, Request] = OrderedDict()
        #: The highest `Request.sequence` that was committed. An update before it is lost, and not merely queued.
        self._committed_sequence = 0
        #: Duration of the handshake, or 0 until it is complete.
        self._setup_s = 0.0
        #: Time of the last partial transfer or handshake.
        self._progress_at = -math.inf
        #: Extended deadline for overdue requests.
        self._extended_until = -math.inf
        #: Time of the next probe, whether or not a reply is outstanding.
        self._probe_at = math.inf
        #: How long a reply may take before the peer is probed.
        self._poll_delay_s = self._poll_interval_s
        #: When the peer first refused to restore the connection.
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
        if len(waiting) == 1 and request.liveness is Liveness.LONG_POLL and self._refused_at is None:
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
        """Record that the caller gives up. If all did so before the RPC timeout, a dead peer would go unnoticed."""
        if self._waiting.get(request.id) is request and self._responded_at < request.touched_at:
            self._probe_at = -math.inf

    # --- evidence -----------------------------------------------------------------------------------------------------

    def on_connect(self, setup_s: float, now: float) -> None:
        """Record that the handshake is complete, and has taken ``setup_s``."""
        self._setup_s = setup_s
        self._progress_at = max(self._progress_at, now)

    def on_progress(self, progress_at: float, *, is_first_connection: bool) -> None:
        """Record that part of a handshake or message was transferred, which restarts the timeouts."""
        if is_first_connection or (self._setup_s and progress_at > self._progress_at):
            self.transfer_at = max(self.transfer_at, progress_at)
        self._progress_at = max(self._progress_at, progress_at)

    def on_refused(self, now: float) -> None:
        """Record that the peer refuses connections, which usually means that its process has ended."""
        if self._refused_at is None:
            self._refused_at = now
            self._poll_at = now
            self._poll_delay_s = 0.0

    def on_message(self, latency_s: float, now: float) -> None:
        """Record a reply before it is decoded. Allow twice its latency, so that probes do not load a busy leader."""
        delay_s = min(2 * latency_s, self.timeout_s * _POLL_DELAY_RATIO_MAX)
        self._poll_delay_s = max(delay_s, self._poll_interval_s, self._queue_delay_s)
        self._poll_at = now + self._poll_delay_s
        self._refused_at = None

    def on_reply(self, request: Request | None, latency_s: float, now: float) -> None:
        """Record that this reply was valid. ``request`` is None for a probe, which says nothing about real work."""
        self._responded_at = now
        if self._backoff > 1 and request is not None and request.id not in self._waiting and latency_s < self.timeout_s:
            self._backoff = 1

    def on_commit(self, request: Request, now: float) -> None:
        """Record that the leader has committed a request."""
        self._committed_at = now
        if request.sequence < UNSENT:
            self._committed_sequence = max(self._committed_sequence, request.sequence)

    def on_healthy(self, now: float) -> None:
        """Record that the peer has answered a probe and keeps its role, so the outstanding requests are just slow."""
        self._poll_at = max(self._poll_at, now + self.timeout_s)

    def on_poll_reply(self, now: float) -> None:
        """Record that another peer has answered a poll."""
        if self._refused_at is not None:
            delay_s = max(_REPOLL_DELAY_RATIO * (now - self._refused_at), _REPOLL_DELAY_MIN_S)
            self._poll_at = min(self._poll_at, now + delay_s)

    def allow_latency(self, latency_s: float) -> None:
        """Allow twice this latency from now on. Otherwise, the clients of an overloaded leader would add retries."""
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
        """Return whether a large reply is arriving."""
        return bool(self._waiting) and self._progress_at > max(self._responded_at, now - self.timeout_s)

    def next_time(self) -> float:
        """Return when `next_action` must be called, or infinity."""
        if not self._waiting:
            return self._probe_at
        overdue_at = max(self.oldest.touched_at + self.timeout_s, self._extended_until)
        return min(self._probe_at, self._poll_at, overdue_at)

    def next_action(self, now: float, *, is_probing: bool) -> Action | None:
        """Return what to do next, if anything. ``is_probing`` is whether a probe is outstanding."""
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
        if now < self._poll_at or not self._waiting:
            return None
        if is_probing or now < self._extended_until or self._refused_at is not None:
            self._poll_at = now + self._poll_interval_s
            return Action.POLL
        # The probe waits in the same queue as the requests.
        self._poll_at = now + max(self._poll_interval_s, self._poll_delay_s / 2)
        return Action.PROBE

    def _judge_overdue(self, request: Request, now: float, is_probing: bool) -> Action | None:
        if request.liveness is Liveness.COMMITS:
            alive_at = self._committed_at
            is_lost = request.sequence < self._committed_sequence
        else:
            # The leader may be sending a large request on to its followers. A copy would compete for the link.
            alive_at = self._responded_at
            is_lost = request.liveness is Liveness.REPLIES and now >= request.sent_at + _transfer_time_s(request)
        if alive_at + self.timeout_s > now:
            if is_lost:
                return Action.RETRANSMIT
            self.await_reply(request, now)
            return None
        if request.liveness in (Liveness.REPLIES_ONCE, Liveness.LONG_POLL) and not is_probing:
            self.await_reply(request, now)
            return Action.PROBE
        allowed_s = self.timeout_s * self._backoff + max(map(_transfer_time_s, self._waiting.values()))
        deadline = max(request.touched_at, self._progress_at) + allowed_s
        if deadline > now:
            self._extended_until = min(deadline, now + self.timeout_s)
            self._poll_at = min(self._poll_at, now + self._poll_interval_s)
            return None
        self._backoff = min(2 * self._backoff, _BACKOFF_MAX)
        return Action.DISCONNECT


def _transfer_time_s(request: Request) -> float:
    """Return the extra time allowed for a request because of its size."""
    size = sum(map(len, request.frames))
    return size / _TRANSFER_RATE_MIN if size >= _LARGE_SIZE else 0.0
