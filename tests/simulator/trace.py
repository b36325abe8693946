"""The trace of a run: a hash of all events, and a buffer of the most recent events.

Runs with equal hashes are identical byte for byte. Events are formatted lazily.
"""

from __future__ import annotations

import hashlib
import struct
from collections import deque
from collections.abc import Sequence

from zmqraft import constants
from zmqraft.errors import ZmqRaftError
from zmqraft.protocol import Protocols

_REQUESTS = {
    constants.REQUEST_VOTE: Protocols.REQUEST_VOTE,
    constants.APPEND_ENTRIES: Protocols.APPEND_ENTRIES,
    constants.PACKED_APPEND: Protocols.PACKED_APPEND,
    constants.REQUEST_UPDATE: Protocols.REQUEST_UPDATE,
    constants.REQUEST_ENTRIES: Protocols.REQUEST_ENTRIES,
    constants.COMMIT_NOTICE: Protocols.COMMIT_NOTICE,
}
#: The encoding of the timestamp that precedes each event in the hash.
_TIME = struct.Struct("<d")


class Trace:
    """Keeps the last ``kept`` events, or all events if ``kept`` is None."""

    def __init__(self, kept: int | None = 2000) -> None:
        self._hash = hashlib.blake2b(digest_size=16)
        self._events: deque[tuple[float, str, Sequence[bytes]]] = deque(maxlen=kept)
        #: The number of events.
        self.count = 0

    def note(self, now: float, what: str, frames: Sequence[bytes] = ()) -> None:
        """Record an event, with the frames of the message that it concerns."""
        self.count += 1
        self._hash.update(b"".join((_TIME.pack(now), what.encode(), *frames)))
        self._events.append((now, what, frames))

    def hexdigest(self) -> str:
        """Return the hash over all events."""
        return self._hash.hexdigest()

    def lines(self) -> list[str]:
        """Return the kept events as text."""
        return [f"{now:10.6f}  {what}{format_message(frames)}" for now, what, frames in self._events]


def format_message(frames: Sequence[bytes]) -> str:
    """Format a request, which starts with a routing identity. Other messages are shown as raw frames."""
    if not frames:
        return ""
    if len(frames) > 3 and (protocol := _REQUESTS.get(frames[2])) is not None:
        try:
            values = protocol.decode_request(frames[2:])[2:]
        except ZmqRaftError:
            values = ()
        fields = protocol.request_fields[2:]
        text = ", ".join(f"{name} {_short(value)}" for name, value in zip(fields, values, strict=False))
        return f": {protocol.name} {frames[1].hex()} ({text})"
    return ": " + " ".join(_short(frame) for frame in frames)


def _short(value: object) -> str:
    if isinstance(value, list):
        return f"{len(value)} entries"
    if isinstance(value, bytes):
        text = value.decode() if value.isascii() and value.decode().isprintable() else value.hex()
    else:
        text = str(value)
    return text if len(text) <= 60 else f"{text[:57]}..."
