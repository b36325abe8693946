"""Selects the compiled queues between a peer's threads, or their fallback, `zmqraft.server.engine._queues`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.server.engine._queues import ApplyQueue, CommandQueue, ReadQueue, Wakeup
else:
    from zmqraft._speedups.queues import ApplyQueue, CommandQueue, ReadQueue, Wakeup

__all__ = ["ApplyQueue", "CommandQueue", "ReadQueue", "Wakeup"]
