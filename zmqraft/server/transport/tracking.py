"""Sends replies with libzmq message tracking, so that `UnreadReplies` can measure the queued data."""

from __future__ import annotations

import threading
from collections.abc import Sequence

import zmq

from zmqraft.protocol import EntryBatch
from zmqraft.protocol.zmq_io import send_message
from zmqraft.server.engine.clients.backpressure import UnreadReplies

_prepare_lock = threading.Lock()


def prepare_tracking() -> None:
    """Start pyzmq's tracking thread, once per process.

    Otherwise pyzmq starts it lazily for the first large reply, when the process may be out of file descriptors. The
    lazy start is also not thread-safe: two threads would share one socket, which can hang or crash the process.
    """
    with _prepare_lock:
        zmq.Frame(b"", track=True, copy=False, copy_threshold=0)


def send_tracked(
    unread: UnreadReplies, socket: zmq.Socket[bytes], frames: Sequence[bytes], entries: EntryBatch | None = None
) -> None:
    """Send ``frames`` followed by one frame per entry, and count the message in ``unread``."""
    size = sum(map(len, frames[2:])) if entries is None else entries.size
    if not unread.add_sent(frames[0], size):
        send_message(socket, frames, entries)
        return
    if entries is None:
        last_frame = frames[-1]
        send_message(socket, frames[:-1], more=True)
    else:
        (last_frame,) = entries.slice(entries.last_index, entries.last_index).frames()
        send_message(socket, frames, entries.slice(entries.first_index, entries.last_index - 1), more=True)
    frame = zmq.Frame(last_frame, track=True, copy=False, copy_threshold=0)
    unread.track(frames[0], socket.send(frame, zmq.DONTWAIT, copy=False, track=True))
