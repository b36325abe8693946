"""Hands leadership over to another peer, which starts an election at once instead of after an election timeout.

See section 3.10 of Ongaro's thesis. A transfer has these steps, each in a turn of the engine:

1. The leader takes no more updates. Clients that send one have to wait.
2. When the target has every entry and owes no reply, all our own peers are told. From now on, the leader sends nothing.
3. A moment later, the leader steps down. The others no longer refuse to vote because they hear a leader, so they and
   the old leader can vote for the target.

If none of our own peers can take over, a leader that must go just steps down, and the others start an election after
their timeouts. A transfer does not weaken elections: the target needs votes like any other candidate.
"""

from __future__ import annotations

import math
import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING

from zmqraft.core.progress import ProgressState
from zmqraft.core.raft import Raft
from zmqraft.errors import ClosedError, NotLeaderError, RequestTimeoutError
from zmqraft.server.engine.peers.outbound import OutboundRpcs

if TYPE_CHECKING:
    from zmqraft.server.engine.engine import Engine

#: How long the leader is silent before it steps down, in seconds. The notice takes about as long to reach the others.
_SILENCE = 0.002


class LeadershipTransfer:
    """One transfer, from the request until the leader steps down."""

    def __init__(
        self,
        raft: Raft,
        calls: OutboundRpcs,
        target_id: str | None,
        reason: str,
        *,
        must: bool,
        patience: float,
        now: float,
    ) -> None:
        """If ``target_id`` is None, leadership goes to the one of our own peers that has the most entries.

        If nobody can take over within ``patience`` seconds, a leader that ``must`` go steps down anyway. Raises
        ValueError if the target is not another member.
        """
        others = [peer_id for peer_id, _ in raft.configuration.peers if peer_id != raft.id]
        if target_id is not None and target_id not in others:
            raise ValueError(f"leadership can be transferred to one of {others}, not to {target_id!r}")
        self._raft = raft
        self._calls = calls
        self.reason = reason
        self._term = raft.current_term
        self._wanted = others if target_id is None else [target_id]
        self._must = must
        self._until = now + patience
        #: The chosen peer; None until `choose_target` has found one.
        self.target_id: str | None = None
        self._down_at = math.inf

    @property
    def deadline(self) -> float:
        """When the next step is due if nothing else happens."""
        return min(self._until, self._down_at)

    @property
    def is_silent(self) -> bool:
        """Whether the other peers were told, so that the leader must not send anything more."""
        return self.target_id is not None

    @property
    def must_step_down(self) -> bool:
        """Whether the leader has to step down when the transfer is over."""
        return self._raft.current_term == self._term and (self._must or self.is_silent)

    def is_over(self, now: float) -> bool:
        """Return whether the time is up, or this peer has already stopped leading the term of the transfer."""
        return now >= self.deadline or not self._raft.is_leader or self._raft.current_term != self._term

    def choose_target(self, now: float) -> bool:
        """Return whether a peer can take over now. The engine then tells all our own peers about `target_id`."""
        # The match index alone is not enough: it stays the same when a follower loses its disk.
        candidates = [
            peer_id
            for peer_id, progress in self._raft.progress.items()
            if peer_id in self._wanted
            and self._calls.is_zmqraft(peer_id)
            and (progress.state, progress.match) == (ProgressState.REPLICATE, self._raft.log.last_index)
            and not self._calls.peers[peer_id].outstanding
        ]
        if self.is_silent or not candidates:
            return False
        self.target_id = max(candidates)
        self._down_at = now + _SILENCE
        return True


class TransferRequests:
    """The calls of `ZmqRaft.transfer_leadership`. Every future gets a result, at the latest when the peer stops.

    Use this in the peer's thread, except `request` and `close`.
    """

    def __init__(self, peer_id: str, engine: Engine) -> None:
        self._id = peer_id
        self._engine = engine
        self._lock = threading.Lock()
        self._is_closed = False
        self._new: list[tuple[str | None, Future[None]]] = []
        self._under_way: list[Future[None]] = []

    def request(self, target_id: str | None) -> Future[None]:
        """See `ZmqRaft.transfer_leadership`. From any thread. The caller has to wake the peer."""
        future: Future[None] = Future()
        future.set_running_or_notify_cancel()
        with self._lock:
            if self._is_closed:
                future.set_exception(ClosedError(f"peer {self._id} is closed"))
            else:
                self._new.append((target_id, future))
        return future

    def tick(self, now: float) -> None:
        """Begin the requested transfers, and set the results of those that have ended."""
        if not self._new and not self._under_way:
            return
        engine = self._engine
        if self._under_way and not engine.is_transferring:
            for future in self._under_way:
                if engine.raft.is_leader:
                    future.set_exception(RequestTimeoutError("no other peer took over within the election timeout"))
                else:
                    future.set_result(None)
            self._under_way = []
        with self._lock:
            new, self._new = self._new, []
        for target_id, future in new:
            self._begin(target_id, future, now)

    def _begin(self, target_id: str | None, future: Future[None], now: float) -> None:
        engine = self._engine
        try:
            if not engine.raft.is_leader:
                raise NotLeaderError(engine.raft.leader_id)
            engine.begin_transfer(target_id, now, f"{self._id} was asked to hand over", must=False)
        except (NotLeaderError, ValueError) as error:
            future.set_exception(error)
        else:
            self._under_way.append(future)

    def close(self) -> None:
        """End all futures with ClosedError. May be called twice."""
        with self._lock:
            self._is_closed = True
            futures = [future for _, future in self._new] + self._under_way
            self._new, self._under_way = [], []
        for future in futures:
            future.set_exception(ClosedError(f"peer {self._id} is closed"))
