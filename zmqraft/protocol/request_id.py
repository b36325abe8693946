"""Request ids: 12 bytes that identify an update for deduplication (docs/protocol.md, "Request id")."""

from __future__ import annotations

import base64
import contextlib
import itertools
import os
import secrets
import time

from zmqraft.constants import REQUEST_ID_SIZE

__all__ = [
    "new_request_id",
    "new_request_ids",
    "request_id_age_s",
    "request_id_from_text",
    "request_id_seconds",
    "request_id_to_base64",
]

#: The counter is the last 3 bytes of an id, and wraps around.
_COUNTER_MODULUS = 1 << 24


class _Generator:
    """The per-process state of `new_request_id`."""

    def __init__(self) -> None:
        self.reseed()

    def reseed(self) -> None:
        # The 5 bytes that identify this process, shifted into their place before the counter. They are random, because
        # containers can share a host name and process id.
        self._origin = secrets.randbits(40) << 24
        self._counter = itertools.count(secrets.randbelow(_COUNTER_MODULUS))

    def next(self, seconds: int, count: int) -> list[bytes]:
        prefix = (seconds << 64) | self._origin
        # No lock is needed, because `itertools.count` returns each number to only one thread.
        return [
            (prefix | (number % _COUNTER_MODULUS)).to_bytes(REQUEST_ID_SIZE, "big")
            for number in itertools.islice(self._counter, count)
        ]


_generator = _Generator()
if hasattr(os, "register_at_fork"):  # Windows cannot fork.
    os.register_at_fork(after_in_child=_generator.reseed)


def new_request_id(seconds: float | None = None) -> bytes:
    """Create a request id that is unique across threads and processes, including forked ones.

    Args:
        seconds: The timestamp to embed, in seconds since the epoch. Defaults to the current time.

    Returns:
        12 bytes: a timestamp (4), a random process identifier (5) and a counter (3).
    """
    if seconds is None:
        seconds = time.time()
    (request_id,) = _generator.next(int(seconds) & 0xFFFFFFFF, count=1)
    return request_id


def new_request_ids(count: int) -> list[bytes]:
    """Return ``count`` new request ids with the current time."""
    return _generator.next(int(time.time()) & 0xFFFFFFFF, count)


def request_id_seconds(request_id: bytes) -> int:
    """Return the timestamp in ``request_id``, in seconds since the epoch."""
    return int.from_bytes(request_id[:4], "big")


def request_id_age_s(request_id: bytes) -> float:
    """Return the age of a request id in seconds by the local clock, negative if it is in the future."""
    return time.time() - request_id_seconds(request_id)


def request_id_to_base64(request_id: bytes) -> str:
    """Return ``request_id`` as 16 characters of base64, as in the state file."""
    return base64.b64encode(request_id).decode("ascii")


def request_id_from_text(text: str) -> bytes:
    """Parse the text form of a request id.

    Args:
        text: 24 hexadecimal digits or 16 base64 characters.

    Returns:
        The 12 bytes.

    Raises:
        ValueError: The text has neither form.
    """
    request_id = b""
    with contextlib.suppress(ValueError):
        is_hex = len(text) == 2 * REQUEST_ID_SIZE
        request_id = bytes.fromhex(text) if is_hex else base64.b64decode(text, validate=True)
    # Both decoders accept whitespace or padding, so a text of the right length can decode to fewer bytes.
    if len(request_id) != REQUEST_ID_SIZE:
        raise ValueError(f"not a request id: {text!r}; expected 24 hexadecimal digits or 16 characters of base64")
    return request_id
