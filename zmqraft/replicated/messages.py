"""The requests that the leader serves for replicated objects, and its responses. See docs/protocol.md, "Objects".

A request has two frames: a small MessagePack header, and a body that only a worker thread decodes. `decode_request` is
the one place where requests are validated. Headers and responses start with `formats.PREFIX`.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple, TypeAlias

import msgpack

from zmqraft import errors
from zmqraft._msgpack import unpack_untrusted
from zmqraft.constants import OBJECT_ANNOUNCE, OBJECT_CALL, OBJECT_QUERY, VERSION
from zmqraft.errors import NotSupportedError, RemoteProtocolError
from zmqraft.replicated import manifests
from zmqraft.replicated.store import formats
from zmqraft.replicated.store.codec import DIGEST_SIZE, Codec, Defaults
from zmqraft.replicated.store.schema import VersionMismatchError, decode_code

#: The maximum number of calls in a batch.
CALLS_MAX: Final = 256
#: The size in bytes at which a batch of calls or results is full.
BATCH_SIZE: Final = 1024 * 1024
#: The size in bytes at which a page of a table's records or changes is full.
PAGE_SIZE: Final = 256 * 1024
#: The size limit of a query's arguments, in bytes. It bounds the CPU time that a read-only caller can make the leader
#: spend on decoding.
QUERY_SIZE_MAX: Final = 256 * 1024
#: The size of the hash of an idempotency key. On the wire, the call's `Codec.fingerprint` follows the hash.
KEY_SIZE: Final = 20
SESSION_ID_SIZE: Final = 12
#: The maximum seconds for which the leader delays its response to a long poll: a `WatchTable` or a `Wait` request.
WATCH_WAIT: Final = 2.0
#: The name of the command that deletes an object. Its arguments are the object's name in UTF-8.
DROP: Final = "#drop"
#: The name of the command that sets the cluster time back. Its arguments are the caller's Unix time in 8 bytes.
RESET_TIME: Final = "#reset-time"

_HEADER_SIZE_MAX: Final = 128 * 1024
_TICKET_SIZE: Final = 16
#: The size of an idempotency key on the wire: its hash, and the two digests of the call's fingerprint.
_KEY_FIELD_SIZE: Final = KEY_SIZE + 2 * DIGEST_SIZE
#: The limit of an announced wall clock, in microseconds since 1970. An announced time can become the cluster time, so
#: it must fit into the datetime `Replicated.now`. This is the largest power of two that fits: it is in the year 6536.
_WALL_US_LIMIT: Final = 2**57

#: A call: the full name of the method, the idempotency key or None, the encoded arguments, and the caller's
#: encoded `Code`, which describes its version and classes. This is a plain tuple, because creating a NamedTuple would
#: cost a Python function call per invocation.
Invocation: TypeAlias = tuple[str, bytes | None, bytes, bytes]
#: A change of a table: the revision, the encoded key, and the record, or None if it was deleted.
RecordChange: TypeAlias = tuple[int, bytes, bytes | None]


def builtin_invocation(name: str, arguments: bytes) -> Invocation:
    """Return a call of one of the library's own methods. Such a call has no idempotency key, and states no `Code`."""
    return name, None, arguments, b""


class Position(NamedTuple):
    """A place in the log of a cluster."""

    #: The random id of the cluster's first transaction entry, or empty if there is none yet. It distinguishes the logs
    #: of different clusters.
    origin: bytes = b""
    term: int = 0
    log_index: int = 0

    def covers(self, other: Position) -> bool:
        """Return whether the state here includes everything up to ``other``.

        The term is compared before the index, because ``zmqraft data recover`` can reuse indexes in a later term.
        """
        return self.origin == other.origin and self >= other


# --- requests ---------------------------------------------------------------------------------------------------------

# In the docstring of each request, "the value" is the `Response.value` of a successful response.


class OpenSession(NamedTuple):
    """Open a client session. The value is its id."""


class Commands(NamedTuple):
    """Run the next batch of a session. The value is a list of results."""

    session_id: bytes
    #: The sequence number of the batch within its session. A retry has the same number.
    number: int
    #: The caller's id if the caller is a member. The leader then tells that member about the commit without delay.
    member_id: str | None
    calls: list[Invocation]
    #: Seconds for which the batch may wait in the leader's queue. After that, its calls are `SKIPPED`.
    wait_max: float = math.inf


class Queries(NamedTuple):
    """Run linearizable queries. The value is a list of results.

    A call with an empty name runs no query. Its caller only needs the `Response.position`.
    """

    calls: list[Invocation]
    #: See `Commands.wait_max`.
    wait_max: float = math.inf


#: The request that runs no query, and only obtains the `Response.position`. The value is one empty result. The leader's
#: compiled event loop (``_speedups/commit_loop.pyx``) answers this request without running Python code.
REFRESH: Final = Queries([])


class Announce(NamedTuple):
    """Report a member's wall clock, its manifest (see `manifests`), and the formats it reads. There is no value."""

    member_id: str
    wall_us: int
    manifest: bytes
    format_min: int = formats.SUPPORTED[0]
    format_max: int = formats.SUPPORTED[-1]


class ReadState(NamedTuple):
    """Read the next parts of a snapshot. The value is ``(data, is_last)``, or None if the snapshot is gone."""

    #: The index of the snapshot. Without a cursor, any snapshot from this index on will do.
    log_index: int
    #: The space and key at which the previous response has ended, or None for the first request.
    cursor: tuple[str, bytes] | None
    #: The bytes that the caller would like to get, or 0 for the default.
    size: int = 0


#: A request that measures the round trip. No snapshot has index 0, so the response is small, and needs no quorum.
PING: Final = ReadState(0, ("", b""))


class ReadEntries(NamedTuple):
    """Wait briefly for the entries after ``log_index``.

    The value is the packed entries, or None if the log has no entry with this index and term.
    """

    log_index: int
    term: int


class ReadTable(NamedTuple):
    """Read the first page of the records with ``start <= key < stop``, linearizably.

    The value is None if no such `Table` is stored, or else a tuple of:

    - ``revision``: The revision that was read.
    - ``records``: The page, as ``(key, record)`` pairs.
    - ``rest``: The start of the next page, or None.
    - ``defaults``: The schema's defaults for fields that the records may lack.
    - ``time_us``: The time of the read, from `Source.steady_time_us`.
    """

    space: str
    start: bytes
    stop: bytes | None
    #: The caller's encoded `Code`.
    code: bytes = b""


class WatchTable(NamedTuple):
    """Wait briefly for changes of the records with ``start <= key < stop`` after a revision.

    The value is ``(after, revision, changes, defaults)``: each `RecordChange` in the range ``(after, revision]``,
    ordered by revision and then by key, and the schema's defaults for fields that older records lack. If changes may
    be missing, the request is refused with a `HistoryLostError`.
    """

    #: The space of a `Table`, such as ``BoxOffice.seats``.
    space: str
    start: bytes
    stop: bytes | None
    revision: int
    #: The `Response.position` that came with ``revision``, if known. It spares the leader a search of the log, and lets
    #: the leader detect that the history was replaced, as by a recovery.
    position: Position | None = None
    #: Whether to wait if there are no changes yet.
    wait: bool = True
    #: Whether to keep sending responses until the wait ends or a page is full. All but the last have `Status.PARTIAL`.
    is_stream: bool = False
    #: The caller's encoded `Code`.
    code: bytes = b""


class Wait(NamedTuple):
    """Wait briefly until one of the named queues has an item. The value is ``(is_woken, ticket)``.

    A woken caller runs its command again. If the command fails, the caller sends another `Wait`. When it has finished
    waiting, it sends a last `Wait` without queues, so that the leader can wake the next caller.
    """

    queues: tuple[str, ...]
    #: A random number that is the same in all requests of one call.
    waiter_id: int
    #: The ticket of the previous response, which keeps the caller's place in line.
    ticket: bytes = b""


class Undecodable(NamedTuple):
    """A placeholder for a request that could not be decoded. It is never sent.

    Only the executor can respond to a request in the `CommandQueue`, so it gets this placeholder instead of an error.
    """

    #: The result of `not_understood`.
    refusal: bytes


Operation: TypeAlias = (
    OpenSession | Commands | Queries | Announce | ReadState | ReadEntries | ReadTable | WatchTable | Wait | Undecodable
)

#: The names of the operations on the wire. They must stay the same if a class is renamed.
_NAMES: Final[dict[type, str]] = {
    OpenSession: "OpenSession",
    Commands: "Commands",
    Queries: "Queries",
    Announce: "Announce",
    ReadState: "ReadState",
    ReadEntries: "ReadEntries",
    ReadTable: "ReadTable",
    WatchTable: "WatchTable",
    Wait: "Wait",
}


def _pack(*fields: object) -> bytes:
    packed: bytes = msgpack.packb(fields)
    return formats.PREFIX + packed


def header_start(operation: Operation) -> bytes:
    """Return the prefix of all headers of one kind of operation: the format, the number of fields and the name."""
    _, (header, _) = encode_request(operation)
    name: bytes = msgpack.packb(_NAMES[type(operation)])
    return header[: header.index(name) + len(name)]


def encode_request(operation: Operation) -> tuple[bytes, list[bytes]]:
    """Return the message type and the frames of a request. The type determines which role the caller's key needs."""
    name = _NAMES[type(operation)]
    match operation:
        case Commands() | Queries():
            codes: dict[bytes, int] = {}
            calls = []
            body = []
            for method, key, arguments, code in operation.calls:
                # Each distinct code is sent once, and calls refer to it by its index.
                code_index = codes.setdefault(code, len(codes))
                calls.append((method, key, len(arguments), code_index))
                body.append(arguments)
            batch = (calls, list(codes), operation.wait_max)
            if isinstance(operation, Queries):
                return OBJECT_QUERY, [_pack(name, *batch), b"".join(body)]
            header = _pack(name, operation.session_id, operation.number, operation.member_id, *batch)
            return OBJECT_CALL, [header, b"".join(body)]
        case ReadTable() | WatchTable():
            *fields, _ = operation  # The last field is the code, which is the body.
            return OBJECT_QUERY, [_pack(name, *fields), operation.code]
        case Announce():
            header = _pack(name, operation.member_id, operation.wall_us, operation.format_min, operation.format_max)
            return OBJECT_ANNOUNCE, [header, operation.manifest]
        case OpenSession():
            return OBJECT_CALL, [_pack(name), b""]
    return OBJECT_QUERY, [_pack(name, *operation), b""]


def decode_request(message_type: bytes, frames: Sequence[bytes]) -> Operation:
    """Validate a request. Raises RemoteProtocolError if it is malformed, unknown, or in another format."""
    try:
        if frames and not frames[0].startswith(formats.PREFIX):
            # Raises a more specific error if the request has the number of an unsupported format.
            formats.check(frames[0], "the request", "the peer")
            raise ValueError("it has no format number")
        header, body = frames
        if len(header) > _HEADER_SIZE_MAX:
            raise ValueError("the header is too large")
        # No request contains a map. But a later version may append any fields to an announcement, so allow maps there.
        map_size_max = CALLS_MAX if message_type == OBJECT_ANNOUNCE else 0
        packed = header[len(formats.PREFIX) :]
        fields = unpack_untrusted(packed, use_list=False, max_array_len=CALLS_MAX, max_map_len=map_size_max)
    except NotSupportedError as error:
        raise RemoteProtocolError(str(error)) from error
    except ValueError as error:
        raise RemoteProtocolError(f"malformed request for replicated objects: {error}") from None
    # Batches are the hot path, so they are matched here instead of in `_decode_other`, which saves a function call.
    match fields:
        # These patterns use `int() as number`, because in Python 3.11, `int(number)` is slow: it raises and catches an
        # exception internally.
        case (
            "Commands",
            bytes() as session,
            int() as number,
            None | str() as member,
            calls,
            codes,
            float() as wait,
        ) if message_type == OBJECT_CALL:
            return Commands(session, number, member, _decode_calls(calls, codes, body, size_max=len(body)), wait)
        case ("Queries", calls, codes, float() as wait) if (
            message_type == OBJECT_QUERY and len(body) <= BATCH_SIZE + QUERY_SIZE_MAX
        ):
            return Queries(_decode_calls(calls, codes, body, size_max=QUERY_SIZE_MAX), wait)
    operation = _decode_other(message_type, fields, body)
    if operation is None:
        raise RemoteProtocolError(f"unknown or invalid request of type {message_type!r}: {errors.shown(fields)}")
    return operation


def _decode_other(message_type: bytes, fields: Any, body: bytes) -> Operation | None:
    """Return a request that is not a batch of calls, or None if it is unknown or invalid."""
    if message_type == OBJECT_QUERY:
        return _decode_read(fields, body)
    match fields:
        case ("OpenSession",) if message_type == OBJECT_CALL:
            return OpenSession()
        case ("Announce", str(member_id), int(wall_us), int(lowest), int(highest), *_):
            is_valid_time = 0 <= wall_us < _WALL_US_LIMIT
            reads_our_format = lowest <= formats.FORMAT <= highest
            if message_type == OBJECT_ANNOUNCE and is_valid_time and reads_our_format:
                return Announce(member_id, wall_us, _checked_manifest(body), lowest, highest)
    return None


def _decode_read(fields: Any, body: bytes) -> Operation | None:
    """Return a read-only request other than `Queries`, or None if it is unknown or invalid."""
    match fields:
        case ("ReadState", int(index), None | (str(), bytes()) as cursor, int(size)):
            return ReadState(index, cursor, size)
        case ("ReadEntries", int(index), int(term)) if index >= 0:
            return ReadEntries(index, term)
        case ("ReadTable", str(space), bytes(start), bytes() | None as stop):
            return ReadTable(space, start, stop, _checked_code(body))
        case ("Wait", tuple() as queues, int() as waiter_id, bytes() as ticket) if len(ticket) <= _TICKET_SIZE:
            if all(type(each) is str for each in queues):
                distinct_queues = tuple(dict.fromkeys(queues))
                return Wait(distinct_queues, waiter_id, ticket)
        case (
            "WatchTable",
            str(space),
            bytes(start),
            bytes() | None as stop,
            int(revision),
            seen,
            bool() as wait,
            bool() as is_stream,
        ):
            code = _checked_code(body)
            match seen:
                case None if revision >= 0:
                    return WatchTable(space, start, stop, revision, wait=wait, is_stream=is_stream, code=code)
                case (bytes(origin), int(term), int(index)) if revision >= 0 and index >= 0:
                    position = Position(origin, term, index)
                    return WatchTable(space, start, stop, revision, position, wait, is_stream, code)
    return None


def not_understood(error: Exception) -> bytes:
    """Return the `refusal` for an error of `decode_request`."""
    if isinstance(error.__cause__, NotSupportedError):
        return refusal(error.__cause__)
    return refusal(
        NotSupportedError(
            f"the peer (zmqraft {VERSION}, format {formats.FORMAT}) does not understand the request, and has not run "
            f"it: {error}. Use the same version of zmqraft in this process and in the cluster"
        )
    )


def _checked_manifest(manifest: bytes) -> bytes:
    # The leader stores the manifest in the replicated state, so a malformed manifest would stop every later leader.
    try:
        manifests.decode(manifest)
    except ValueError as error:
        raise RemoteProtocolError(f"malformed manifest: {error}") from None
    return manifest


def _checked_code(code: object) -> bytes:
    try:
        if type(code) is not bytes or len(code) > _HEADER_SIZE_MAX:
            raise ValueError("invalid description of the code")
        decode_code(code)
    except ValueError as error:
        raise RemoteProtocolError(f"malformed request for replicated objects: {error}") from None
    return code


def _decode_calls(calls: object, codes: Any, body: bytes, size_max: int) -> list[Invocation]:
    """Validate the calls of a batch. ``body`` has their concatenated arguments, at most ``size_max`` bytes per call."""
    if type(calls) is not tuple or type(codes) is not tuple:
        raise RemoteProtocolError(f"invalid calls: {errors.shown(calls)}")
    for code in codes:
        _checked_code(code)
    decoded = []
    end = 0
    code_indexes = range(len(codes))
    for call in calls:
        # A match statement would take three times as long.
        if type(call) is not tuple or len(call) != 4:
            raise RemoteProtocolError(f"invalid call: {errors.shown(call)}")
        name, key, size, code_index = call
        has_valid_types = type(name) is str and type(size) is int and type(code_index) is int
        if not (has_valid_types and 0 <= size <= size_max and code_index in code_indexes):
            raise RemoteProtocolError(f"invalid call: {errors.shown(call)}")
        if key is not None and (type(key) is not bytes or len(key) != _KEY_FIELD_SIZE):
            raise RemoteProtocolError(f"an idempotency key must have {_KEY_FIELD_SIZE} bytes, not {errors.shown(key)}")
        decoded.append((name, key, body[end : end + size], codes[code_index]))
        end += size
    if end != len(body):
        raise RemoteProtocolError(f"the calls have {end} bytes of arguments, but the body has {len(body)}")
    return decoded


# --- responses --------------------------------------------------------------------------------------------------------


class Status(enum.IntEnum):
    """What became of a request."""

    OK = 0
    #: This peer is not the leader, and has not run the request. The value is the leader's id, or None.
    NOT_LEADER = 1
    #: This peer lost leadership while handling the request, which may still be committed. The value is the new
    #: leader's id, or None.
    LEADERSHIP_LOST = 2
    #: The session has expired or belongs to another caller, so this attempt was not run.
    SESSION_EXPIRED = 3
    #: This attempt was not run. The value is a `refusal`.
    REFUSED = 4
    #: The request was not run, and the value is the reason. The caller should submit the calls again after a delay.
    #: A `Commands` request never gets this status.
    POSTPONED = 5
    #: Like OK, but more responses follow. Only a `WatchTable` that asks for a stream gets this status.
    PARTIAL = 6


#: Maps each number to its status. This lookup is much faster than ``Status(value)``.
_STATUSES: Final = {status.value: status for status in Status}


class Response(NamedTuple):
    """The response to a request.

    With `Status.OK`, a local copy that has applied the log up to ``position`` includes the effects of the request.
    """

    status: Status
    value: Any = None
    position: Position = Position()

    def encode(self) -> bytes:
        """Return the encoded response, which is a single frame."""
        return _pack(self.status, self.value, *self.position)


def encode_without_index(status: Status, value: Any, origin: bytes, term: int) -> bytes:
    """Return an encoded `Response` without its last field, the log index.

    The queue that holds the request appends the index once that is known.
    """
    # Pack 0 as the index, so that the array has the right length. Then cut off the single byte that encodes this 0.
    return _pack(status, value, origin, term, 0)[:-1]


def decode_response(frames: Sequence[bytes]) -> Response:
    """Decode a response. Raises RemoteProtocolError if it is malformed."""
    try:
        frame, *_ = frames
        if not frame.startswith(formats.PREFIX):
            # Raises a more specific error if the response has the number of an unsupported format.
            formats.check(frame, "the response of the cluster")
            raise ValueError("it has no format number")
        fields = msgpack.unpackb(memoryview(frame)[len(formats.PREFIX) :], use_list=False)
        match fields:
            case (int() as status, value, bytes() as origin, int() as term, int() as index, *_) if status in _STATUSES:
                return Response(_STATUSES[status], value, Position(origin, term, index))
        raise ValueError(errors.shown(fields))
    except NotSupportedError as error:
        # A peer responds in another format only if it cannot read the request's format. So the request was not run.
        return Response(Status.REFUSED, refusal(error))
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise RemoteProtocolError(f"malformed response for replicated objects: {error}") from None


# --- results of calls -------------------------------------------------------------------------------------------------

# The first byte of a result is one of these.

#: The call has returned. The encoded value follows.
RETURNED: Final = b"\0"
#: The call has raised an exception, whose encoding follows.
RAISED: Final = b"\1"
#: The call has failed with one of the library's errors. Its name and message follow.
REFUSED: Final = b"\2"
#: The call has returned, but the encoded value may omit fields that the caller's classes define. So the result
#: also has the defaults of those fields: ``[defaults, encoded value]`` follows.
RETURNED_WITH_DEFAULTS: Final = b"\3"
#: The call was not run, for the reason that follows in UTF-8. Submit it again after a delay.
POSTPONED: Final = b"\4"
#: The call was not run, because the batch was waiting or running for too long. Submit it again at once.
SKIPPED: Final = b"\5"

#: The names of the errors on the wire. They must stay the same if a class is renamed.
_ERROR_NAMES: Final[dict[type[errors.ZmqRaftError], str]] = {
    errors.AccessDeniedError: "AccessDeniedError",
    errors.CommandError: "CommandError",
    errors.DecodeError: "DecodeError",
    errors.DiskFullError: "DiskFullError",
    errors.HistoryLostError: "HistoryLostError",
    errors.IdempotencyKeyError: "IdempotencyKeyError",
    errors.NotSupportedError: "NotSupportedError",
    errors.QuotaExceededError: "QuotaExceededError",
    errors.ReplicaFailedError: "ReplicaFailedError",
    errors.SchemaError: "SchemaError",
    VersionMismatchError: "VersionMismatchError",
}
#: A `ResultDecodeError` is sent as a `DecodeError` with this further item, because a new error name needs a new format.
_COMMITTED: Final = "committed"


def refusal(error: errors.ZmqRaftError) -> bytes:
    """Encode an error as a result that needs no codec."""
    if isinstance(error, errors.ResultDecodeError):
        return REFUSED + bytes(msgpack.packb((_ERROR_NAMES[errors.DecodeError], str(error), _COMMITTED)))
    # Send the name of the most specific base class that the protocol knows.
    known_names = (_ERROR_NAMES[cls] for cls in type(error).__mro__ if cls in _ERROR_NAMES)
    name = next(known_names, "CommandError")
    return REFUSED + bytes(msgpack.packb((name, str(error)), unicode_errors="replace"))


def decode_refusal(result: bytes) -> errors.ZmqRaftError:
    """Return the error that `refusal` has encoded. Raises RemoteProtocolError if it is malformed."""
    try:
        name, message, *further = msgpack.unpackb(result[1:])
    except (ValueError, TypeError, LookupError) as error:
        raise RemoteProtocolError(f"malformed result of a call: {error}") from None
    if _COMMITTED in further:
        return errors.ResultDecodeError(message)
    for error_class, known_name in _ERROR_NAMES.items():
        if known_name == name:
            return error_class(message)
    return errors.CommandError(message)


def returned(data: bytes, defaults: Defaults | None) -> bytes:
    """Return the result of a call that has returned the encoded value ``data``."""
    if defaults:
        packed: bytes = msgpack.packb((defaults, data))
        return RETURNED_WITH_DEFAULTS + packed
    return RETURNED + data


def split_returned(result: bytes) -> tuple[bytes, Defaults]:
    """Split a result into the encoded value and the defaults. Raises RemoteProtocolError if it is malformed."""
    if result.startswith(RETURNED):
        return result[1:], {}
    try:
        defaults, data = msgpack.unpackb(result[1:])
    except (ValueError, TypeError) as error:
        raise RemoteProtocolError(f"malformed result of a call: {error}") from None
    return data, defaults


def decode_result(codec: Codec, result: bytes, *, is_query: bool = False) -> Any:
    """Return what a call has returned, or raise its exception."""
    kind = result[:1]
    if kind == RAISED:
        raise codec.decode_error(result[1:])
    if kind != RETURNED and kind != RETURNED_WITH_DEFAULTS:
        raise decode_refusal(result)
    try:
        if kind == RETURNED:
            return codec.decode(result[1:])
        return codec.decode(*split_returned(result))
    except errors.DecodeError as error:
        if is_query:
            raise errors.DecodeError(f"the result of the query cannot be read: {error}") from None
        raise result_decode_error(str(error)) from None


def result_decode_error(reason: str) -> errors.ResultDecodeError:
    """Return the error for a command that is committed, but whose result is of no use to the caller."""
    return errors.ResultDecodeError(
        f"the call has succeeded, but its result cannot be read: {reason}. Catch ResultDecodeError, and do not repeat "
        "the call"
    )
