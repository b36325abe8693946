"""The revisions that are skipped after a recovery or a restore, because the lost history may have used them.

Revisions are fencing tokens, so they must never repeat. Both operations raise the term by `RECOVERY_TERM_MARGIN`, and
the store knows the term of its latest entry. So whichever leader writes the next entry sees that it must jump.
"""

from __future__ import annotations

from typing import Final

from zmqraft.constants import RECOVERY_TERM_MARGIN
from zmqraft.replicated.store.records import Store, WriteSet

#: By the revision of each jump: the revision before it.
GAPS: Final = "#gaps"
#: The name of the transaction that jumps.
JUMP: Final = "#jump"

_MARGIN: Final = 10**9
#: Keeps revisions below 2**53, where they are exact in JSON, even if a clock is centuries ahead.
_TIME_MAX_US: Final = 2**52
_SIZE: Final = 8


def jump(store: Store, term: int, time_us: int) -> WriteSet | None:
    """Return the transaction with which the leader of ``term`` must begin, if any."""
    if term < store.term + RECOVERY_TERM_MARGIN:
        return None
    # A margin alone would repeat revisions if one backup is restored twice. No cluster commits a transaction per
    # microsecond, so the time is ahead of all revisions of any earlier cluster.
    writes = WriteSet(store.spaces, max(store.revision + _MARGIN, min(time_us, _TIME_MAX_US)))
    writes.put(GAPS, writes.revision.to_bytes(_SIZE), store.revision.to_bytes(_SIZE))
    return writes


def is_skipped(store: Store, revision: int) -> bool:
    """Return whether a revision is in a gap, so that it can only come from a history that was lost."""
    return any(int.from_bytes(start) < revision < int.from_bytes(end) for end, start in store.space(GAPS).items())
