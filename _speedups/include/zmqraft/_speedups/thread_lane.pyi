"""The types of thread_lane.pyx, which documents them."""

from zmqraft._speedups.lane import Call, Lane

class ThreadLane(Lane):
    check_interval_s: float
    def apply(self, data: object, request_id: object, timeout: object) -> Call | None: ...
