"""In-memory peers for testing applications."""

from __future__ import annotations

from zmqraft.testing.peers import AsyncMemoryPeer, MemoryPeer

__all__ = ["AsyncMemoryPeer", "MemoryPeer"]
