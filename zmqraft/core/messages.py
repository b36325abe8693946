"""Decoded peer messages, and the instructions that the core (`Raft`) gives to its host, which performs the I/O.

`zmqraft.protocol` implements the wire format. The core never sees the payload of log entries: it handles batches
through the `Entries` interface.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from zmqraft.core.configuration import ClusterConfiguration


class Entries(Protocol):
    """A batch of consecutive log entries. `zmqraft.protocol.EntryBatch` implements this."""

    def __len__(self) -> int: ...

    @property
    def first_index(self) -> int: ...

    @property
    def last_index(self) -> int: ...

    def term_runs(self) -> list[tuple[int, int]]:
        """Return the (first index, term) of each run of consecutive entries that have the same term."""

    def slice(self, first: int, last: int) -> Entries: ...


# --- between peers (figure 2 of the paper) --------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RequestVote:
    """A candidate's request for a vote (§5.2) or a pre-vote (thesis §9.6)."""

    candidate_id: str
    term: int
    last_index: int
    last_term: int
    is_pre_vote: bool = False
    #: Human-readable cause of the election.
    reason: str = ""


@dataclass(frozen=True, slots=True)
class VoteReply:
    """The response to `RequestVote`.

    A rejection with a term below the candidate's means that the voter has recently heard from a leader, and ignores
    candidates for now (the leader lease).
    """

    term: int
    granted: bool


@dataclass(frozen=True, slots=True)
class AppendEntries:
    """A leader's entries or heartbeat (§5.3).

    ``configurations`` holds the decoded CONFIG entries among ``entries``, as (index, configuration) in log order.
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
    """The response to `AppendEntries`. After a rejection, the leader retries at ``conflict_index``, if given."""

    term: int
    success: bool
    conflict_index: int | None = None


class SnapshotReply(enum.Enum):
    """A peer's reply to a snapshot chunk.

    Attributes:
        STALE: The chunk is from an earlier term.
        NOT_NEEDED: The peer has already committed the entries in the snapshot.
        NEEDED: The peer must install the snapshot.
    """

    STALE = "stale"
    NOT_NEEDED = "not needed"
    NEEDED = "needed"


@dataclass(frozen=True, slots=True)
class CommitNotice:
    """A leader's commit index without entries. This is a zmqraft extension, and has no response."""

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
    """Send the next snapshot chunk, because the entries that the peer needs have been compacted.

    If no transfer to the peer is in progress, start one with the latest snapshot.
    """

    term: int


#: A result of `Raft.message_to`. Send a vote request only once the term and the vote are durable. A notice needs no
#: retransmission.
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
