"""The one number that versions all data and messages of replicated objects. See docs/protocol.md, "Format number".

Every entry, snapshot, request and response starts with the byte ``c1`` and the number of its format. This prefix must
never change, so that every version of zmqraft can recognize the data that it cannot read.
"""

from __future__ import annotations

from typing import Final

from zmqraft.constants import VERSION
from zmqraft.errors import NotSupportedError

#: The format that this version writes. Increase it for any change that the previous version would misread, including a
#: change to the tables of a recipe such as `KeyValue`.
FORMAT: Final = 10
#: The formats that this version reads. Members announce this range.
SUPPORTED: Final = range(FORMAT, FORMAT + 1)

#: No MessagePack value starts with this byte.
_MARKER: Final = b"\xc1"
PREFIX: Final = _MARKER + bytes([FORMAT])


def check(data: bytes, subject: str, reader: str = "this process") -> None:
    """Raise NotSupportedError if ``data`` starts with the number of an unsupported format."""
    # Data without any number passes, because it is malformed rather than from another version.
    if not data.startswith(_MARKER) or len(data) < len(PREFIX):
        return
    number = data[len(_MARKER)]
    if number in SUPPORTED:
        return
    if number > SUPPORTED[-1]:
        remedy = f"Upgrade zmqraft in {reader} to a version that supports format {number}"
    else:
        remedy = f"Upgrade whatever has written it, or read it with a version that supports format {number}"
    supported = describe(SUPPORTED[0], SUPPORTED[-1])
    raise NotSupportedError(
        f"{subject} has format {number}, but {reader} (zmqraft {VERSION}) supports only format {supported}. "
        f"Nothing was changed. {remedy}"
    )


def describe(lowest: int, highest: int) -> str:
    """Return a range of formats as text."""
    return str(lowest) if lowest == highest else f"{lowest}-{highest}"
