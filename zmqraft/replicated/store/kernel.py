"""The code that runs for every call and every record: selects the compiled module or its pure-Python fallback."""

# ruff: noqa: F403, F405

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS
from zmqraft.replicated.store._kernel import NUMBER_SIZE, SIZE_MAX, SPLICE_SIZE_MIN

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.replicated.store._kernel import *
else:
    from zmqraft._speedups.kernel import *

__all__ = [
    "NUMBER_SIZE",
    "SIZE_MAX",
    "SPLICE_SIZE_MIN",
    "Items",
    "KeyDecoder",
    "Pin",
    "ReaderBase",
    "TableBase",
    "TransactionBase",
    "ViewBase",
    "checksum_of",
    "current_pid",
    "innermost_pin",
    "keys_of",
    "load_attribute",
    "pack_tuple",
    "read_record",
    "simple_key",
    "write_record",
]
