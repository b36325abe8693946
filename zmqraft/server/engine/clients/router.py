"""Selects the compiled reader of the ROUTER socket or its fallback, `zmqraft.server.engine.clients._router`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.server.engine.clients._router import ReplyQueue, RequestReader, WaitingUpdates
else:
    from zmqraft._speedups.router import ReplyQueue, RequestReader, WaitingUpdates

__all__ = ["ReplyQueue", "RequestReader", "WaitingUpdates"]
