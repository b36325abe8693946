"""The types of task_lane.pyx, which documents them."""

from collections.abc import Generator
from typing import Any

from zmqraft._speedups.lane import Call, Lane
from zmqraft.server.engine.queues import Wakeup

class TaskCall(Call):
    def __await__(self) -> Generator[Any]: ...

class TaskLane(Lane):
    wakeup: Wakeup
    timer_at: float
    def start(self, data: object, request_id: object, timeout: object) -> TaskCall | None: ...
    def send_unsent(self) -> None: ...
    def resume(self) -> None: ...
