"""Request ids: 12 bytes that identify an update for deduplication (docs/protocol.md, "Request id")."""

from __future__ import annotations

import base64
import contextlib
import os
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

#: The number of bytes after the timestamp.
_VALUE_SIZE = 8
_VALUE_COUNT = 1 << (8 * _VALUE_SIZE)
_SINGLE_BYTES = [bytes([value]) for value in range(256)]


def new_request_id(seconds: float | None = None) -> bytes:
    """Create a request id that is unique across threads and processes, including forked ones.

    Args:
        seconds: The timestamp to embed, in seconds since the epoch. Defaults to the current time.

    Returns:
        12 bytes: a timestamp (4) and a random value (8).
    """
    (request_id,) = new_request_ids(1, seconds)
    return request_id


def new_request_ids(count: int, seconds: float | None = None) -> list[bytes]:
    """Return the ids for one batch. They are consecutive, so that peers can store them as one run."""
    if seconds is None:
        seconds = time.time()
    # No state is kept, so a reader of the log cannot predict the next batch, and a forked process cannot repeat it.
    value = int.from_bytes(os.urandom(_VALUE_SIZE), "big")
    # The last id must not carry into the timestamp.
    value = min(value, _VALUE_COUNT - count)
    first = (int(seconds) & 0xFFFFFFFF) * _VALUE_COUNT + value
    request_ids: list[bytes] = []
    while missing_count := count - len(request_ids):
        # `to_bytes` is slow, so ids that differ only in their last byte share a call.
        high, low = divmod(first + len(request_ids), 256)
        head = high.to_bytes(REQUEST_ID_SIZE - 1, "big")
        request_ids += [head + last for last in _SINGLE_BYTES[low : low + missing_count]]
    return request_ids


def request_id_seconds(request_id: bytes) -> int:
    """Return the timestamp in ``request_id``, in seconds since the epoch."""
    return int.from_bytes(request_id[:4], "big")


def request_id_age_s(request_id: bytes) -> float:
    """Return the age of a request id in seconds by the local clock, negative if it is in the future."""
    return time.time() - request_id_seconds(request_id)


def explain_reuse(request_id: bytes) -> str:
    """Return why an update is refused whose id belongs to another update."""
    return (
        f"request id {request_id.hex()} is already used for other data. Retry with the same bytes, and give each new "
        "update its own id"
    )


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
