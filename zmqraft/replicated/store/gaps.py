"""The revisions that a new, recovered or restored cluster skips, because a lost history may have used them.

Applications store revisions outside the cluster, as ids and fencing tokens, so they must never repeat. A leader that
cannot know which ones were used *jumps*: it continues at a much higher revision, and records the gap.

A new cluster always jumps, since it may replace one whose data was deleted. A recovery and a restore both raise the
term by `RECOVERY_TERM_MARGIN`, which the next leader notices, because the store knows the term of its latest entry.
"""

from __future__ import annotations

from typing import Final

from zmqraft.constants import RECOVERY_TERM_MARGIN
from zmqraft.replicated.store.records import Store, WriteSet

#: The space of the gaps. The key is the revision after a jump, and the record is the revision before it.
GAPS: Final = "#gaps"
#: The name of the transaction that jumps.
JUMP: Final = "#jump"

#: A jump skips this many revisions if the time is behind the revision.
_MARGIN: Final = 10**9
#: Keeps revisions below 2**53, where they are exact in JSON, even if a clock is centuries ahead.
_TIME_MAX_US: Final = 2**52
#: The size of an encoded revision, in bytes.
_SIZE: Final = 8


def is_recovered(store: Store, term: int) -> bool:
    """Return whether the leader of ``term`` is the first to write after a recovery or a restore."""
    return term >= store.term + RECOVERY_TERM_MARGIN


def jump(store: Store, time_us: int) -> WriteSet:
    """Return the transaction that skips all revisions that may have been used before ``time_us``."""
    # No cluster commits a transaction per microsecond, so the time exceeds the revisions of all earlier clusters.
    revision = min(time_us, _TIME_MAX_US)
    # The margin is only a fallback: it can put the revisions ahead of the time, where the next cluster may reuse them.
    if revision <= store.revision:
        revision = store.revision + _MARGIN
    writes = WriteSet(store.spaces, revision)
    writes.put(GAPS, writes.revision.to_bytes(_SIZE), store.revision.to_bytes(_SIZE))
    return writes


def is_skipped(store: Store, revision: int) -> bool:
    """Return whether a revision is in a gap, so that it can only come from a history that was lost."""
    return any(int.from_bytes(start) < revision < int.from_bytes(end) for end, start in store.space(GAPS).items())
