"""The messages between peers in decoded form, and the core's instructions to its host.

`zmqraft.protocol` encodes the messages. The core never sees the bytes of log entries. It handles batches of them
through the interface `Entries`.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, TypeAlias

if TYPE_CHECKING:
    from zmqraft.core.configuration import ClusterConfiguration


class Entries(Protocol):
    """Consecutive log entries, as the core sees them. `zmqraft.protocol.EntryBatch` implements this."""

    def __len__(self) -> int: ...

    @property
    def first_index(self) -> int: ...

    @property
    def last_index(self) -> int: ...

    def term_runs(self) -> list[tuple[int, int]]: ...

    def slice(self, first: int, last: int) -> Entries: ...


# --- between peers (figure 2 of the paper) --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RequestVote:
    """A candidate asks for a vote (section 5.2), or in a pre-vote, whether it would get one (thesis 9.6)."""

    candidate_id: str
    term: int
    last_index: int
    last_term: int
    is_pre_vote: bool = False
    #: Why there is an election, for operators.
    reason: str = ""


@dataclass(frozen=True, slots=True)
class VoteReply:
    """The reply to `RequestVote`.

    A refusal with a lower term than the candidate's means that the voter still hears a leader.
    """

    term: int
    granted: bool


@dataclass(frozen=True, slots=True)
class AppendEntries:
    """A leader's entries, or its heartbeat (section 5.3).

    ``configurations`` has the decoded CONFIG entries among ``entries``, as (index, configuration), by rising index.
    """

    leader_id: str
    term: int
    prev_index: int
    prev_term: int
    commit_index: int
    entries: Entries
    configurations: Sequence[tuple[int, ClusterConfiguration]] = ()


@dataclass(frozen=True, slots=True)
class AppendReply:
    """The reply to `AppendEntries`. After a failure, the leader continues at ``conflict_index``, if there is one."""

    term: int
    success: bool
    conflict_index: int | None = None


class SnapshotReply(enum.Enum):
    """What a peer does with a snapshot chunk.

    STALE: the chunk has an old term. HAVE: the peer does not need the snapshot. WANTED: it does.
    """

    STALE = "stale"
    NOT_NEEDED = "not needed"
    NEEDED = "needed"


@dataclass(frozen=True, slots=True)
class CommitNotice:
    """A leader's commit index without entries, for peers that understand it. Our own message; no reply."""

    leader_id: str
    term: int
    commit_index: int


# --- from the core to its host: messages to send --------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SendAppend:
    """Send entries from ``prev_index + 1`` up to ``last_index``, but at most ``count_max`` of them."""

    term: int
    prev_index: int
    prev_term: int
    commit_index: int
    last_index: int
    count_max: int | None


@dataclass(frozen=True, slots=True)
class SendSnapshot:
    """Send the next chunk of a snapshot, because the log no longer contains the entries that the peer needs.

    If no snapshot is on its way to the peer, start with the newest one.
    """

    term: int


#: A vote request may be sent once the term and the vote are durable. A notice may get lost.
ToPeer: TypeAlias = "RequestVote | SendAppend | CommitNotice | SendSnapshot"


# --- from the core to its host: changes to make to the log, in order ------------------------------------------------


@dataclass(frozen=True, slots=True)
class TruncateLog:
    """Remove the entries above ``index``."""

    index: int


@dataclass(frozen=True, slots=True)
class AppendToLog:
    """Append these entries."""

    entries: Entries


@dataclass(frozen=True, slots=True)
class CheckpointToLog:
    """Append a CHECKPOINT entry of this term at this index."""

    index: int
    term: int


LogEffect: TypeAlias = "TruncateLog | AppendToLog | CheckpointToLog"
