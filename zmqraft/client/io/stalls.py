"""Tells a long batch of a state machine from a hang or an outage, so that ``close()`` and the exit wait for it.

Updates are confirmed only once their batch is applied. So a writer may get no confirmation for a long time, although
the state machine finishes one entry after another.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple, TypeAlias

from zmqraft.client.io.requester import Requester
from zmqraft.client.session.requests import StatusRequest
from zmqraft.protocol.status import PeerStatus

#: Seconds between the questions for the backlog.
_ASK_INTERVAL_S: Final = 0.5


class ApplyBacklog(NamedTuple):
    """The work of the state machine that confirms a writer's updates: the leader's, or that of a peer itself."""

    last_applied: int
    commit_index: int
    last_index: int
    #: The status field ``applyStallSeconds``.
    stall_s: float


#: Receives a backlog in any thread, or None if it is unknown.
OnBacklog: TypeAlias = Callable[[ApplyBacklog | None], None]
#: Asks for the backlog without blocking. During an outage, the answer may never come.
AskBacklog: TypeAlias = Callable[[OnBacklog], None]


class Stall:
    """The time without progress since a writer's latest confirmation. Replace it at the next one.

    It adds up waits instead of reading the clock, so that a pause of this process is not taken for a stall.
    """

    def __init__(self, ask: AskBacklog) -> None:
        self.seconds = 0.0
        self._ask = ask
        self._until_question_s = _ASK_INTERVAL_S
        self._is_asking = False
        self._answer: ApplyBacklog | None = None
        # The end of the log at the first answer. Later entries do not count, because other writers may never stop.
        self._last_index = math.inf

    def add_wait(self, seconds: float) -> None:
        """Count a wait that has ended without a confirmation."""
        if not self._is_asking and (backlog := self._answer) is not None:
            self._answer = None
            self._last_index = min(self._last_index, backlog.last_index)
            if backlog.last_applied < min(backlog.commit_index, self._last_index):
                self.seconds = min(self.seconds, backlog.stall_s)
        self.seconds += seconds
        self._until_question_s -= seconds
        if self._until_question_s <= 0 and not self._is_asking:
            self._until_question_s = _ASK_INTERVAL_S
            self._is_asking = True
            self._ask(self._on_answer)

    def _on_answer(self, backlog: ApplyBacklog | None) -> None:
        self._answer = backlog
        self._is_asking = False


def ask_leader(requester: Requester, on_backlog: OnBacklog) -> None:
    """The `AskBacklog` of a client or producer."""
    request = StatusRequest(requester.session.secret, _StatusSink(on_backlog))
    requester.driver.post(lambda now: requester.session.start(request, now))


class _StatusSink:
    def __init__(self, on_backlog: OnBacklog) -> None:
        self._on_backlog = on_backlog

    def set_result(self, status: PeerStatus | None, /) -> None:
        if status is None or status.apply_stall_seconds is None:
            self._on_backlog(None)
            return
        backlog = ApplyBacklog(status.last_applied, status.commit_index, status.last_index, status.apply_stall_seconds)
        self._on_backlog(backlog)

    def set_exception(self, _exception: BaseException, /) -> None:
        self._on_backlog(None)
