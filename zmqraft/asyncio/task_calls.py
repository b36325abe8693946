"""The asyncio side of `zmqraft.server.host.direct_calls`."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from functools import partial
from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS
from zmqraft.server.host.direct_calls import DirectCalls, Progress, SessionQueues

if TYPE_CHECKING or EXTENSIONS:
    from zmqraft._speedups.task_lane import TaskLane

#: Seconds between the checks of whether a held lane may send.
_HOLD_INTERVAL_S = 0.001


class TaskCalls(DirectCalls["TaskLane"]):
    """The direct calls of the running event loop. Only that loop may use them.

    A call on the lane would overtake those that are in the session. Under a steady load, there always are some, as
    after an election. So the lane opens anyway, but is *held*: it sends nothing until the log has them. If it waited
    for their results, its own calls would wait twice for the backlog of a slow state machine.
    """

    def __init__(self, client: SessionQueues, progress: Progress) -> None:
        super().__init__(TaskLane, client, progress)
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        # The request ids for which the current hold awaits an answer from the log, if any.
        self._asked_ids: list[bytes] | None = None
        self._loop.add_reader(self.lane.wakeup.fileno(), self.lane.resume)

    def may_open(self) -> bool:
        """Return whether the session has all earlier calls. A handover would overtake any that is still queued."""
        return self._client.applies.is_empty

    def on_open(self) -> None:
        """Hold the lane if necessary."""
        if self._client.requester.session.has_updates:
            self.lane.is_held = True
            self._ask_log()
            self.set_timer(math.inf)

    def _ask_log(self) -> None:
        request_ids = self._client.requester.session.update_ids()
        self._asked_ids = request_ids
        self._progress.ask_log(
            request_ids, lambda has_all: self.driver.post(partial(self._on_answer, request_ids, has_all))
        )

    def _on_answer(self, request_ids: list[bytes], has_all: bool, _now: float) -> None:
        if request_ids is not self._asked_ids:
            return  # The session has taken more calls since.
        self._asked_ids = None
        # Only another leader could remove the entries, and a change of the role closes the lane's inbox.
        if has_all:
            self._release()

    def _release(self) -> None:
        self.lane.is_held = False
        self.lane.send_unsent()

    def make_way(self) -> None:
        """Hand the calls over, because the next one must use the session, and must not overtake them."""
        if self.lane.is_open:
            self.driver.call_if_open(self.hand_over)

    def set_timer(self, deadline: float) -> None:
        """Check the calls no later than ``deadline``, and in time to notice a stall."""
        now = time.monotonic()
        due_at = min(deadline, now + (_HOLD_INTERVAL_S if self.lane.is_held else self._progress.stall_s))
        if due_at >= self.lane.timer_at:
            return
        self._cancel_timer()
        self._timer = self._loop.call_later(max(due_at - now, 0), self._on_timer)
        self.lane.timer_at = due_at

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self.lane.timer_at = math.inf

    def _on_timer(self) -> None:
        self._cancel_timer()
        if self.lane.is_held and not self._client.requester.session.has_updates:
            self._release()
        elif self.lane.is_held and self._asked_ids is None:
            self._ask_log()
        self.driver.call_if_open(self.check)
        if self.lane.has_calls or self.lane.is_held:
            self.set_timer(self.lane.next_deadline())

    def end(self) -> None:
        super().end()
        self._cancel_timer()
        with contextlib.suppress(RuntimeError):  # The loop is closed, so nobody waits.
            self._loop.remove_reader(self.lane.wakeup.fileno())
            self._loop.call_soon(self.lane.resume)  # The applier may just have completed calls.
        self.lane.wakeup.close()
