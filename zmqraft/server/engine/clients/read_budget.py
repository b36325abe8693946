"""Limits the time that one client's reads may take while other clients write, so that reads cannot starve writes.

Clients are identified by their public *key*. Each key has a budget of time, which refills continuously. A key whose
reads have taken more than its budget is *in debt*, and its next reads wait. See docs/protocol.md, "Read budget".
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, Generic, TypeVar

from zmqraft.protocol.keys import Caller, KeyRole

_T = TypeVar("_T")

#: The fraction of the time that the reads of one key may take.
SHARE: Final = 0.2
#: Seconds of unused budget that a key can save up, so that occasional reads never wait.
_BURST: Final = 0.1
#: Seconds after its last write for which a key counts as writing.
WRITE_WINDOW: Final = 0.1
#: Stands for the key of a writer whose key is not known, in `ReadBudget.written_at`.
UNKNOWN_WRITER: Final = ""
#: Extra seconds that a key waits after its debt is paid. Its reads then run in batches, which interrupt the writes less
#: often.
_PAUSE: Final = 0.04
#: The maximum debt that carries over to the next read, in seconds. Without a limit, the debt could grow forever,
#: because a key in debt still reads whenever the writes pause.
_DEBT_MAX: Final = 1.0
#: Estimates of the costs that cannot be measured, mostly encryption in libzmq's thread: seconds per message and byte.
_MESSAGE_SECONDS: Final = 100e-6
_BYTE_SECONDS: Final = 5e-9


def transfer_seconds(size: int) -> float:
    """Return the estimated time for receiving or sending a message of ``size`` bytes."""
    return _MESSAGE_SECONDS + size * _BYTE_SECONDS


class ReadBudget:
    """A token bucket of time for each key. Without keys, all callers share one bucket.

    Any thread may use it. There is no lock, so a concurrent charge can be lost.

    Args:
        written_at: When each key has last written, in monotonic seconds. The owner keeps it up to date.
        exempt_role: The lowest role whose reads are not limited.
    """

    def __init__(self, written_at: dict[str, float], exempt_role: KeyRole = KeyRole.PEER) -> None:
        self.written_at = written_at
        self._exempt_role = exempt_role
        # For each key: (the time at which its debt is paid off, the time at which it was last charged).
        self._accounts: dict[str, tuple[float, float]] = {}

    def charge(self, caller: Caller, seconds: float, now: float) -> None:
        """Charge a read that has just ended after ``seconds``, if it may have delayed the write of another key."""
        if caller.role >= self._exempt_role:
            return
        started_at = now - seconds
        # The commit loop relies on this exemption: it serves a reader itself only outside this window.
        if self._last_other_write(caller.key) + WRITE_WINDOW <= started_at:
            return
        paid_at, _ = self._accounts.get(caller.key, (-math.inf, now))
        # Both the savings and the debt that carry over are limited.
        paid_at = min(max(paid_at, now - _BURST), now + _DEBT_MAX)
        self._accounts[caller.key] = (paid_at + seconds / SHARE, now)

    def ready_at(self, key: str) -> float:
        """Return until when the reads of a key must wait. Ask again then, because further writes extend the wait."""
        if (account := self._accounts.get(key)) is None:
            return -math.inf
        paid_at, charged_at = account
        if paid_at <= charged_at:
            return paid_at  # The key is not in debt.
        # The wait ends early once the other keys stop writing. The last read may have kept the writers from running, so
        # their silence counts only from the end of that read.
        writes_end_at = max(charged_at, self._last_other_write(key)) + WRITE_WINDOW
        return min(paid_at + _PAUSE, writes_end_at)

    def _last_other_write(self, key: str) -> float:
        """Return when any other key has last written, or -inf."""
        written_at = self.written_at.copy()  # Other threads may add keys meanwhile.
        written_at.pop(key, None)
        return max(written_at.values(), default=-math.inf)


class FairQueue(Generic[_T]):
    """A round-robin queue of reads. The keys take turns, and one that has used up its budget is skipped."""

    def __init__(self, budget: ReadBudget) -> None:
        self._budget = budget
        #: The waiting reads of each key that has any. The first key is next.
        self.by_key: dict[str, deque[_T]] = {}

    def put(self, key: str, read: _T) -> None:
        """Add a read behind the others of its key."""
        self.by_key.setdefault(key, deque()).append(read)

    def take(self, now: float) -> _T | None:
        """Remove the next read, or return None if none may run now. The caller charges the budget for it."""
        for key, reads in self.by_key.items():
            if self._budget.ready_at(key) <= now:
                # Move the key to the end of the order, or remove it if this is its last read.
                del self.by_key[key]
                if len(reads) > 1:
                    self.by_key[key] = reads
                return reads.popleft()
        return None

    def ready_at(self) -> float:
        """Return when to call `take` again, or infinity if the queue is empty."""
        return min(map(self._budget.ready_at, self.by_key), default=math.inf)
