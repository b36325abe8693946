"""The responses with which any member, running or not, helps another to repair its log (docs/protocol.md, "Repair")."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from zmqraft.api import SnapshotBase
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.packing import pack
from zmqraft.storage.snapshot.context import encode_context

#: The bytes of entries, or of a snapshot, per response.
COPY_SIZE_MAX: Final = 256 << 10


def encode_copy(entries: EntryBatch | None, snapshot: SnapshotBase) -> list[bytes]:
    """Return the response to a `Protocols.COPY_ENTRIES` request."""
    if entries is None:
        return Protocols.COPY_ENTRIES.encode_response(snapshot.index, 0, b"", b"")
    return Protocols.COPY_ENTRIES.encode_response(snapshot.index, entries.first_index, *pack(entries))


def encode_snapshot_copy(snapshot: SnapshotBase, offset: int, removed: Collection[str]) -> list[bytes]:
    """Return the response to a `Protocols.COPY_SNAPSHOT` request."""
    context = b""
    if offset == 0:
        context = encode_context(replace(snapshot.context, requests_expired_until=snapshot.requests_expired_until))
    chunk = snapshot.read(offset, COPY_SIZE_MAX)
    values = (snapshot.index, snapshot.term, snapshot.size, offset, context, chunk, sorted(removed))
    return Protocols.COPY_SNAPSHOT.encode_response(*values)
