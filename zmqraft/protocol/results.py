"""The frames of the extensions Apply and Query. See docs/protocol.md, "Results and queries".

An Apply request has a batch of updates, and a Query request has a batch of read-only queries. The response has the
state machine's result for each item, in a MessagePack array. To limit its size, a response may have fewer results than
the request has items. The client then sends the remaining items again.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final, Literal, TypeAlias

import msgpack

from zmqraft.constants import UPDATES_MAX
from zmqraft.errors import CommandError, RemoteProtocolError, RequestError, ResultForgottenError, ZmqRaftError

#: A result as it is sent: a value (bytes or None), a failure, or `FORGOTTEN`. A failure is a pair of the error's
#: position in `_ERRORS` and its message.
Result: TypeAlias = bytes | tuple[int, str] | Literal[False] | None
#: What a caller receives: a value to return, or an exception to raise.
Outcome: TypeAlias = bytes | Exception | None

#: Replaces a result that the peer no longer remembers, although the entry was applied.
FORGOTTEN: Final = False
#: The response to queries that have not run: an empty array.
SKIPPED: Final = b"\x90"
#: Seconds for which new queries may wait on the leader. After that, their caller must show that it still waits.
FIRST_WAIT_MAX: Final = 1.0
#: The types of the results that are values.
VALUE_TYPES: Final = frozenset({bytes, type(None)})

_ERRORS: Final = (CommandError, RequestError)
#: The maximum characters in the message of a failure.
_MESSAGE_SIZE_MAX: Final = 4096
_TABLE_ITEM_SIZE: Final = 4
#: The table of a Query begins with its maximum wait, as a uint16 in tenths of a second.
_WAIT_SIZE: Final = 2
_WAIT_TENTHS_MAX: Final = 0xFFFF


def failure(kind: type[CommandError | RequestError], message: str) -> Result:
    """Return the result that raises an error in the caller."""
    if len(message) > _MESSAGE_SIZE_MAX:
        note = f"... (cut from {len(message)} characters)"
        message = message[: _MESSAGE_SIZE_MAX - len(note)] + note
    # Replace lone surrogates, which MessagePack cannot encode.
    text = message.encode(errors="replace").decode()
    return _ERRORS.index(kind), text


def size_of(result: Result) -> int:
    """Return the approximate bytes of a result."""
    if isinstance(result, tuple):
        _, message = result
        return len(message)
    return len(result or b"")


def encode_results(results: Sequence[Result]) -> bytes:
    """Encode results as one frame."""
    frame: bytes = msgpack.Packer().pack(results)
    return frame


def encode_for_digest(results: list[Result]) -> bytes:
    """Encode results with 0 in place of each failure, because the text of an error may differ between releases."""
    # With strict types, only the failures reach ``default``, as they are tuples. That saves a loop in Python.
    data: bytes = msgpack.packb(results, strict_types=True, default=lambda _: 0)
    return data


def encode_redirect(leader_id: str | None) -> bytes:
    """Return the frame with which a peer that is not the leader responds to a query."""
    frame: bytes = msgpack.packb(leader_id)
    return frame


def decode(frame: bytes) -> Any:
    """Return the tuple of results, or the leader id, in a frame. Raises RemoteProtocolError."""
    try:
        return msgpack.unpackb(frame, use_list=False, max_array_len=UPDATES_MAX, max_map_len=0)
    except (ValueError, msgpack.UnpackException) as error:
        raise RemoteProtocolError(f"invalid results: {error}") from error


def to_outcomes(
    results: object, count_max: int, first_index: int = 0, request_ids: Sequence[bytes] = ()
) -> Sequence[Outcome]:
    """Convert results to outcomes: values stay as they are, and failures become exceptions.

    Args:
        results: The results, which may come from the network.
        count_max: The number of items in the request.
        first_index: The index of the first entry, if these are the results of entries.
        request_ids: The request ids of those entries, for their errors.

    Returns:
        The outcomes, in the same order.

    Raises:
        RemoteProtocolError: ``results`` is not a sequence of 1 to ``count_max`` valid results.
    """
    if not isinstance(results, (tuple, list)) or not 0 < len(results) <= count_max:
        raise RemoteProtocolError(f"expected 1 to {count_max} results, not {results!r:.100}")
    # Usually, all results are plain values, and need no conversion.
    if VALUE_TYPES.issuperset(map(type, results)):
        return results
    outcomes = [_to_outcome(result, index) for index, result in enumerate(results, first_index)]
    for outcome, request_id in zip(outcomes, request_ids, strict=False):
        if isinstance(outcome, ZmqRaftError):
            outcome.request_id = request_id
    return outcomes


def _to_outcome(result: object, index: int) -> Outcome:
    match result:
        case bytes() | None:
            return result
        case False:  # FORGOTTEN
            return ResultForgottenError(index)
        case (int(kind), str(message), *_) if 0 <= kind < len(_ERRORS):
            return _ERRORS[kind](message)
    raise RemoteProtocolError(f"invalid result: {result!r:.100}")


def pack_queries(queries: Sequence[bytes], wait_max: float = FIRST_WAIT_MAX) -> tuple[bytes, bytes]:
    """Return the table and the data of a batch of queries, which the leader skips after ``wait_max`` seconds."""
    tenths = math.ceil(min(wait_max * 10, _WAIT_TENTHS_MAX))
    ends = accumulate(map(len, queries))
    table = struct.pack(f"<H{len(queries)}I", tenths, *ends)
    return table, b"".join(queries)


def unpack_queries(table: bytes, data: bytes) -> tuple[list[bytes], float]:
    """Reverse `pack_queries`. Raises RemoteProtocolError."""
    count, rest = divmod(len(table) - _WAIT_SIZE, _TABLE_ITEM_SIZE)
    if rest or not 0 < count <= UPDATES_MAX:
        raise RemoteProtocolError(f"a table of {len(table)} bytes does not describe 1 to {UPDATES_MAX} queries")
    tenths, *ends = struct.unpack(f"<H{count}I", table)
    offsets = [0, *ends]
    if offsets[-1] != len(data) or offsets != sorted(offsets):
        raise RemoteProtocolError("the table of the queries does not match their data")
    return [*map(data.__getitem__, map(slice, offsets, ends))], tenths / 10
