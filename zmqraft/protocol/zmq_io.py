"""Multipart send and receive: the compiled module, or its fallback `zmqraft.protocol._zmq_io`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zmqraft._accel import EXTENSIONS

if TYPE_CHECKING or not EXTENSIONS:
    from zmqraft.protocol._zmq_io import receive_messages, send_message
else:
    from zmqraft._speedups.zmq_io import receive_messages, send_message

__all__ = ["receive_messages", "send_message"]
