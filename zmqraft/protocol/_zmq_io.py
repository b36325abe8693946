"""Non-blocking multipart send and receive. The pure-Python fallback for _speedups/zmq_io.pyx.

Import the functions from `zmqraft.protocol.zmq_io`.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import index as to_index

import zmq

from zmqraft.protocol.log_index import EntryBatch


def receive_messages(socket: zmq.Socket[bytes], count_max: int) -> list[list[bytes]]:
    """Return up to ``count_max`` queued messages."""
    messages: list[list[bytes]] = []
    count_max = to_index(count_max)
    try:
        while len(messages) < count_max:
            messages.append(socket.recv_multipart(zmq.DONTWAIT))
    except zmq.Again:
        pass
    return messages


def send_message(
    socket: zmq.Socket[bytes],
    frames: Sequence[bytes | memoryview],
    entries: EntryBatch | None = None,
    *,
    more: bool = False,
) -> bool:
    """Send ``frames``, followed by one frame per entry. With ``more``, the caller must send the remaining frames.

    Returns:
        False if the send would block, otherwise True.

    Raises:
        ValueError: ``frames`` is empty.
    """
    # Other buffers are copied. `memoryview` rejects an int, which `bytes` alone would turn into that many zeros.
    message = [frame if type(frame) is bytes else bytes(memoryview(frame)) for frame in frames]
    if not message:
        raise ValueError("a message must have at least one frame before its entries")
    if entries is not None:
        message += entries.frames()
    flags: int = zmq.DONTWAIT
    if more:
        flags |= zmq.SNDMORE
    try:
        socket.send_multipart(message, flags)
    except zmq.Again:
        return False
    return True
