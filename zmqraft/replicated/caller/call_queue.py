"""A pending call, and the queue that decides when it is sent and in which batch. Sans-I/O."""

from __future__ import annotations

import enum
import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, Protocol

from zmqraft.errors import OutcomeUnknownError, RequestTimeoutError
from zmqraft.replicated.messages import BATCH_SIZE, CALLS_MAX, Operation

#: The `RequestTimeoutError.problem` of a call that the leader has completed.
REPLICA_LAG: Final = "the local replica did not catch up in time"


class Sink(Protocol):
    """Receives the outcome of a call, like a future. It is done early if the caller has given up."""

    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, exception: BaseException, /) -> None: ...


class CallKind(enum.IntEnum):
    """How a call is sent. A plain enum would be slow as a dict key."""

    COMMAND = enum.auto()
    QUERY = enum.auto()
    #: Alone, as the `Operation` that `Call.operation` returns at each attempt. The result is the `Response`. The sink
    #: of a stream gets each response, for as long as it is not done.
    OPERATION = enum.auto()


#: For code that runs once per call, because Python 3.11 is slow to look up the members of an enum.
COMMAND = CallKind.COMMAND
QUERY = CallKind.QUERY


class Call:
    """A pending call. The result of a command or query is encoded, as for `messages.decode_result`."""

    __slots__ = (
        "arguments",
        "awaits_replica",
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

    sink: Sink
    operation: Callable[[], Operation]
    #: When a postponed call is queued again.
    retry_at: float

    def __init__(
        self, kind: CallKind, name: str, arguments: bytes, key: bytes | None, deadline: float, code: bytes = b""
    ) -> None:
        self.kind = kind
        self.name = name
        self.arguments = arguments
        #: The hashed idempotency key.
        self.key = key
        #: The caller's encoded `Code`.
        self.code = code
        self.deadline = deadline
        #: Whether the call only completes once local reads include it; see `CallSession.applied`.
        self.awaits_replica = True
        #: Whether the call overtakes those that wait to be sent.
        self.is_urgent = False
        #: Why the call was postponed, if it was.
        self.reason: str | None = None

    @classmethod
    def of(cls, operation: Callable[[], Operation], deadline: float = math.inf) -> Call:
        """Return a call that is sent alone."""
        call = cls(CallKind.OPERATION, "the request", b"", None, deadline)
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
        """Fail the call at its deadline. If it may have taken effect, ``waiting`` says what it is waiting for."""
        problem = self.reason or problem
        detail = "" if problem is None else f" ({problem})"
        error: RequestTimeoutError
        if self.kind is not COMMAND:
            cause = waiting or "no response from a leader"
            error = RequestTimeoutError(f"{self.name or 'refresh()'} timed out: {cause}{detail}")
        elif waiting is None:
            error = RequestTimeoutError(f"{self.name} timed out before it was run, so nothing was changed{detail}")
        else:
            error = self.outcome_unknown(waiting + detail)
        error.problem = waiting if waiting == REPLICA_LAG else problem
        self.fail(error)


class CallQueue:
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
        """Remove the next batch, which may be empty. Also return the calls that are too late for it.

        Under overload, every call reaches the front just before its deadline. If those were sent, all of them would
        time out in flight, with an unknown outcome.
        """
        batch: list[Call] = []
        queue = self.calls
        late = []
        size = 0
        cutoff = now + 2 * self.round_trip if len(queue) > CALLS_MAX else -math.inf
        while queue:
            call = queue.popleft()
            if call.sink.done():
                continue
            if call.deadline <= cutoff and not call.is_urgent:
                late.append(call)
                if len(queue) <= CALLS_MAX:
                    # The last calls are always sent, so that their batch can correct a round trip that is outdated.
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
        """Return calls that were not run to the front, but behind the urgent ones."""
        urgent = []
        while self.calls and self.calls[0].is_urgent:
            urgent.append(self.calls.popleft())
        self.calls.extendleft(reversed([*urgent, *calls]))
