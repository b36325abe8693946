"""Fetches the digests of the leader's results, with which a read replica compares its own; see `DivergenceDetector`.

A follower sends its digests to the leader instead. But a replica may have only a reader's key, which must not be able
to raise a member's alarm. So the leader learns nothing of a replica's results, and keeps no state for it.

See docs/protocol.md, "Result digests".
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from zmqraft import constants
from zmqraft.protocol import Protocols
from zmqraft.server.engine.peers.catch_up import CatchUp
from zmqraft.server.engine.peers.outbound import LinkAction

#: The message id. It is longer than those of other requests, and each response names its own range.
DIGEST_REQUEST_ID: Final = b"digest"
#: Seconds after which a replica asks again for the digests that it has not received.
_RETRY_INTERVAL: Final = 1.0


class Digest(NamedTuple):
    """The checksum of one peer's results for a range of entries."""

    first_index: int
    last_index: int
    checksum: int


@dataclass(slots=True)
class _Source:
    """The leader of one term. It may have replayed the log with other code, so each one is asked from the start."""

    id: str
    term: int
    #: The first entry that this leader may still have a new digest of.
    next_index: int = 1
    #: The number of the latest requests that have brought no digest yet.
    missing_count: int = 0
    #: When to ask again although digests are missing. Infinity if the leader's release has none.
    retry_at: float = -math.inf


class LeaderDigests:
    """A read replica's requests for digests. Times are in seconds."""

    def __init__(self, catch_up: CatchUp, secret: bytes) -> None:
        self._catch_up = catch_up
        self._secret = secret
        self._source = _Source("", 0)
        #: The digests that wait to be compared, each with its leader's id.
        self.received: deque[tuple[str, Digest]] = deque()

    @property
    def commit_index(self) -> int:
        """The highest index that is known to be committed, even if this replica has not copied that entry yet."""
        return self._catch_up.target_index

    def next_index(self, now: float) -> int | None:
        """Return the first entry to `request`, or None if no request may be sent now."""
        leader = self._catch_up.matched_leader(now)
        if leader is None:
            return None
        if leader != (self._source.id, self._source.term):
            self._source = _Source(*leader)
        source = self._source
        return None if source.missing_count and now < source.retry_at else source.next_index

    def request(self, ranges: Sequence[tuple[int, int]], now: float) -> list[LinkAction]:
        """Return the requests for the digests of some ranges, each given by its first and last index."""
        source = self._source
        source.missing_count = len(ranges)
        source.retry_at = now + _RETRY_INTERVAL
        encode = Protocols.REQUEST_DIGEST.encode_request
        requests = [encode(constants.REQUEST_DIGEST, self._secret, source.term, *indexes) for indexes in ranges]
        return [LinkAction(source.id, ([DIGEST_REQUEST_ID, *frames], None), keep=True) for frames in requests]

    def receive(self, peer_id: str, frames: Sequence[bytes]) -> None:
        """Handle the frames after the `DIGEST_REQUEST_ID` of a response. Raises RemoteProtocolError."""
        source = self._source
        if peer_id != source.id or not source.missing_count or constants.DENIED in frames[:1]:
            return
        if constants.UNSUPPORTED in frames[:1]:
            source.retry_at = math.inf
            return
        first_index, last_index, checksum = Protocols.REQUEST_DIGEST.decode_response(frames)
        if checksum is None:
            source.next_index = max(source.next_index, first_index)
        elif last_index >= source.next_index:
            source.next_index = last_index + 1
            source.missing_count -= 1
            self.received.append((peer_id, Digest(first_index, last_index, checksum)))
