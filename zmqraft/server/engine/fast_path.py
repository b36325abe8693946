"""What happens in short turns, compiled or in Python; see `zmqraft.server.engine._fast_path`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.server.engine._fast_path import deadline_of, has_to_send, take_append, take_reply
else:
    from zmqraft._speedups.fast_path import deadline_of, has_to_send, take_append, take_reply

__all__ = ["deadline_of", "has_to_send", "take_append", "take_reply"]
