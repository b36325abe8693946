"""Downloads the request ids that a snapshot covers, for a learner or a backup.

There may be millions of ids, and packing them all at once would stall the leader. So they come in pages. See
SnapshotRequests in docs/protocol.md, "Extension messages".
"""

from __future__ import annotations

import bisect
from typing import Final

from zmqraft.constants import INTEGER_MAX, REQUEST_ID_SIZE
from zmqraft.errors import RemoteProtocolError

#: The size of a record of `SnapshotContext.request_ids`.
RECORD_SIZE: Final = 20


def _indexes_of(record: bytes) -> range:
    first_index = int.from_bytes(record[REQUEST_ID_SIZE:-1], "little")
    indexes = range(first_index, first_index + record[-1] + 1)
    if indexes.stop > INTEGER_MAX:
        raise RemoteProtocolError(f"a request id cannot have index {indexes[-1]}")
    return indexes


class RequestIdPages:
    """The responses to SnapshotRequests so far.

    The ids of committed entries do not change. So if the source takes a newer snapshot, the download continues.
    """

    def __init__(self) -> None:
        #: The first index of the next request.
        self.next_index = 1
        #: The index of the snapshot whose ids are complete, or None while pages are missing.
        self.snapshot_index: int | None = None
        #: Ids with a timestamp up to this one may be missing. It covers the ids that expire during the download.
        self.expired_until = 0
        #: `SnapshotContext.timestamp_max` of the newest snapshot that any response came from. It holds for older ones.
        self.timestamp_max: int | None = None
        self._newest_index = 0
        self._pages: list[bytes] = []

    @property
    def last_index(self) -> int:
        """The index up to which the ids are complete."""
        return max(self.next_index - 1, self.snapshot_index or 0)

    def add(self, snapshot_index: int, expired_until: int, page: bytes, timestamp_max: int | None) -> None:
        """Add the response to a request for `next_index`, or raise RemoteProtocolError if it is malformed."""
        if len(page) % RECORD_SIZE:
            raise RemoteProtocolError(f"packed request ids must have {RECORD_SIZE} bytes each, not {len(page)} in all")
        if page and (start := _indexes_of(page[:RECORD_SIZE]).start) < self.next_index:
            raise RemoteProtocolError(f"expected request ids from index {self.next_index} on, not from {start}")
        self.expired_until = max(self.expired_until, expired_until)
        if snapshot_index >= self._newest_index:
            self._newest_index = snapshot_index
            self.timestamp_max = timestamp_max
        if not page:
            self.snapshot_index = snapshot_index
            return
        self._pages.append(page)
        self.next_index = _indexes_of(page[-RECORD_SIZE:]).stop
        is_complete = self.next_index > snapshot_index
        self.snapshot_index = snapshot_index if is_complete else None

    def packed(self) -> bytes:
        """Return the ids as `SnapshotContext.request_ids`."""
        return b"".join(self._pages)

    def packed_up_to(self, index: int) -> bytes:
        """Like `packed`, but for a snapshot at ``index``, which may be older than that of the source."""
        records = self.packed()

        def indexes_at(offset: int) -> range:
            return _indexes_of(records[offset : offset + RECORD_SIZE])

        offsets = range(0, len(records), RECORD_SIZE)
        count = bisect.bisect_right(offsets, index, key=lambda offset: indexes_at(offset).start)
        if count == 0:
            return b""
        # The snapshot may end within a batch, whose record ends with the number of ids after the first.
        last_offset = offsets[count - 1]
        indexes = indexes_at(last_offset)
        further_count = min(indexes[-1], index) - indexes.start
        return records[: last_offset + RECORD_SIZE - 1] + bytes((further_count,))
