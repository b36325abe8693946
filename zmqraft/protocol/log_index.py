"""Batches of log entries: the compiled module, or its fallback `zmqraft.protocol._log_index`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.protocol._log_index import BatchBuilder, EntryBatch, encode_updates, table_bytes
else:
    from zmqraft._speedups.log_index import BatchBuilder, EntryBatch, encode_updates, table_bytes

__all__ = ["BatchBuilder", "EntryBatch", "encode_updates", "table_bytes"]
