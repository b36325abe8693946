"""`Call`, a pending request to the leader, and `SendQueue`, which groups calls into batches. Sans-I/O."""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

from zmqraft.errors import OutcomeUnknownError, RequestTimeoutError
from zmqraft.replicated.messages import BATCH_SIZE, CALLS_MAX, Operation

#: The `RequestTimeoutError.problem` of a call that the leader has completed, but the local copy has not applied.
LOCAL_COPY_LAG: Final = "the local replica did not catch up in time"


class Sink(Protocol):
    """Receives the outcome of a call, like a future. `done` also returns True once the caller has given up."""

    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, exception: BaseException, /) -> None: ...


class CallKind(enum.IntEnum):
    """How a call is sent. This is an IntEnum, because a plain enum would be slow as a dict key."""

    COMMAND = enum.auto()
    QUERY = enum.auto()
    #: Any other request, such as a watch. It is not batched: each attempt sends the `Operation` that `Call.operation`
    #: returns. The result is the whole `Response`. If there are several responses, the sink gets each until it is done.
    OPERATION = enum.auto()


#: Aliases for the code that runs once per call, because Python 3.11 is slow to look up the members of an enum.
COMMAND = CallKind.COMMAND
QUERY = CallKind.QUERY


class Call:
    """A pending call. The sink of a command or query gets an encoded result; see `messages.decode_result`."""

    __slots__ = (
        "arguments",
        "awaits_local_copy",
        "code",
        "deadline",
        "is_urgent",
        "key",
        "kind",
        "name",
        "operation",
        "reason",
        "retry_at",
        "sink",
    )

    #: Whoever submits the call must set this first.
    sink: Sink
    #: Returns the request to send. Only set for `CallKind.OPERATION`.
    operation: Callable[[], Operation]
    #: The time at which the call is queued again. Only set once the call was postponed, which means: not run for now.
    retry_at: float

    def __init__(
        self, kind: CallKind, name: str, arguments: bytes, key: bytes | None, deadline: float, code: bytes = b""
    ) -> None:
        self.kind = kind
        self.name = name
        self.arguments = arguments
        #: The hashed idempotency key.
        self.key = key
        #: The encoded `Code`, which describes the caller's version and classes to the leader.
        self.code = code
        self.deadline = deadline
        #: Whether the call only completes once the local copy has applied it; see `CallSession.applied`.
        self.awaits_local_copy = True
        #: Whether the call goes to the front of its queue.
        self.is_urgent = False
        #: Why the call was postponed, if it was.
        self.reason: str | None = None

    @classmethod
    def of(cls, operation: Callable[[], Operation], deadline: float = math.inf) -> Call:
        """Return a call of the kind `CallKind.OPERATION`."""
        call = cls(CallKind.OPERATION, name="the request", arguments=b"", key=None, deadline=deadline)
        call.operation = operation
        return call

    def fail(self, error: BaseException) -> None:
        """Complete the call with an error, unless its caller has given up."""
        if not self.sink.done():
            self.sink.set_exception(error)

    def outcome_unknown(self, cause: str) -> OutcomeUnknownError:
        """Return the error for a command that may have been run."""
        hint = "retry it with the same idempotency key" if self.key else "calls with an idempotency_key can be retried"
        return OutcomeUnknownError(f"{self.name} may or may not take effect: {cause}; {hint}")

    def time_out(self, waiting: str | None, problem: str | None) -> None:
        """Fail the call, because its deadline has passed.

        Args:
            waiting: What the call was still waiting for, or None if it has certainly not run.
            problem: What the session knows about the cause, such as a connection error, or None.
        """
        problem = self.reason or problem
        detail = "" if problem is None else f" ({problem})"
        error: RequestTimeoutError
        if self.kind is not COMMAND:
            cause = waiting or "no response from a leader"
            name = self.name or "refresh()"  # A refresh is a query without a name.
            error = RequestTimeoutError(f"{name} timed out: {cause}{detail}")
        elif waiting is None:
            error = RequestTimeoutError(f"{self.name} timed out before it was run, so nothing was changed{detail}")
        else:
            error = self.outcome_unknown(waiting + detail)
        error.problem = waiting if waiting == LOCAL_COPY_LAG else problem
        self.fail(error)


class SendQueue:
    """The calls of one kind that wait to be sent."""

    def __init__(self) -> None:
        self.calls: deque[Call] = deque()
        #: The number of batches in flight.
        self.batch_count = 0
        #: The seconds that the latest batch took.
        self.round_trip = 0.0
        #: The number of calls in the latest batch.
        self.batch_length = 0

    def take(self, now: float) -> tuple[list[Call], list[Call]]:
        """Remove calls from the queue. Return the next batch, which may be empty, and the calls that are too late.

        Under overload, every call reaches the front just before its deadline. If such calls were sent, all of them
        would time out in flight, with an unknown outcome. So while more than one batch is queued, a call is too late
        if it has at most two round trips left.
        """
        batch: list[Call] = []
        queue = self.calls
        late = []
        size = 0
        # A call is too late if its deadline is not after the cutoff.
        cutoff = -math.inf
        if len(queue) > CALLS_MAX:
            cutoff = now + 2 * self.round_trip
        while queue:
            call = queue.popleft()
            if call.sink.done():
                continue
            if call.deadline <= cutoff and not call.is_urgent:
                late.append(call)
                if len(queue) <= CALLS_MAX:
                    # Always send the last batch, so that `round_trip` is measured again. An outdated value could
                    # otherwise keep every call from being sent.
                    cutoff = -math.inf
                continue
            size += len(call.arguments)
            if size > BATCH_SIZE and batch:
                queue.appendleft(call)
                break
            batch.append(call)
            if len(batch) == CALLS_MAX:
                break
        self.batch_length = len(batch)
        return batch, late

    def requeue(self, calls: Iterable[Call]) -> None:
        """Put calls that were not run back at the front of the queue, but behind any urgent calls."""
        urgent = []
        while self.calls and self.calls[0].is_urgent:
            urgent.append(self.calls.popleft())
        self.calls.extendleft(reversed([*urgent, *calls]))
