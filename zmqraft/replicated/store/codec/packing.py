"""Selects the compiled or the pure-Python loops that write and read values."""

from __future__ import annotations

from zmqraft.replicated.store.codec._packing import pack, unpack

__all__ = ["pack", "unpack"]
