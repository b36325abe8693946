"""Non-blocking multipart send and receive. The pure-Python fallback for _speedups/zmq_io.pyx.

Import the functions from `zmqraft.protocol.zmq_io`.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import index as to_index

import zmq

from zmqraft.errors import RemoteProtocolError
from zmqraft.protocol.log_index import BatchBuilder, EntryBatch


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


def receive_with_entries(
    socket: zmq.Socket[bytes], head_count: int, count_max: int
) -> list[tuple[list[bytes], EntryBatch | None]]:
    """Like `receive_messages`, but collect the frames after the first ``head_count`` in a batch with first index 0.

    Returns:
        A ``(frames, batch)`` pair per message. If there are no further frames, one is not a log entry, or their terms
        decrease, the batch is None and ``frames`` is the whole message.
    """
    head_count = max(to_index(head_count), 0)
    return [_with_entries(frames, head_count) for frames in receive_messages(socket, count_max)]


def _with_entries(frames: list[bytes], head_count: int) -> tuple[list[bytes], EntryBatch | None]:
    if len(frames) <= head_count:
        return frames, None
    builder = BatchBuilder()
    try:
        for frame in frames[head_count:]:
            builder.append_frame(frame)
    except RemoteProtocolError:
        return frames, None
    return frames[:head_count], builder.finish(0)


def send_message(
    socket: zmq.Socket[bytes], frames: Sequence[bytes], entries: EntryBatch | None = None, *, more: bool = False
) -> bool:
    """Send ``frames``, followed by one frame per entry. With ``more``, the caller must send the remaining frames.

    Returns:
        False if the send would block, otherwise True.

    Raises:
        ValueError: ``frames`` is empty.
    """
    message = [frame if type(frame) is bytes else bytes(memoryview(frame)) for frame in frames]
    if not message:
        raise ValueError("a message must have at least one frame before its entries")
    if entries is not None:
        message += entries.frames()
    try:
        socket.send_multipart(message, zmq.DONTWAIT | (zmq.SNDMORE if more else 0))
    except zmq.Again:
        return False
    return True
