"""The responses that copy entries and snapshots to a peer that repairs its log (docs/protocol.md, "Repair").

Both a running member and a member that is repairing its own log send them.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from zmqraft.api import SnapshotBase
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.packing import pack
from zmqraft.protocol.part_size import granted_part_size
from zmqraft.storage.snapshot.context import encode_context

#: The bytes of entries, or of a snapshot, per response. A peer can request larger chunks of a snapshot.
COPY_SIZE_MAX: Final = 256 << 10


def encode_copy(entries: EntryBatch | None, snapshot: SnapshotBase) -> list[bytes]:
    """Return the response to a `Protocols.COPY_ENTRIES` request. ``entries`` is None if this peer has none of them."""
    first_index = 0
    table = b""
    data = b""
    if entries is not None:
        first_index = entries.first_index
        table, data = pack(entries)
    return Protocols.COPY_ENTRIES.encode_response(snapshot.index, first_index, table, data)


def encode_snapshot_copy(
    snapshot: SnapshotBase, offset: int, removed: Collection[str], chunk_size: int = 0
) -> list[bytes]:
    """Return the response to a `Protocols.COPY_SNAPSHOT` request. ``removed`` has the ids of all former members."""
    # Only the first chunk carries the snapshot's metadata.
    context = b""
    if offset == 0:
        context = encode_context(replace(snapshot.context, requests_expired_until=snapshot.requests_expired_until))
    chunk = snapshot.read(offset, granted_part_size(chunk_size, COPY_SIZE_MAX))
    values = (snapshot.index, snapshot.term, snapshot.size, offset, context, chunk, sorted(removed))
    return Protocols.COPY_SNAPSHOT.encode_response(*values)
