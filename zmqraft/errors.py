"""The exceptions that zmqraft raises. All of them derive from `ZmqRaftError`.

Each message states what is wrong (with the value), where (file, offset, peer or setting), and how to fix it.

Some classes have a ``__zmqraft_name__``. It is the stable name under which the codec of the replicated objects encodes
the exception, so that a caller in another process receives the same class. Classes whose constructors require other
arguments than the message define ``__reduce__``, so that they can be pickled.
"""

from __future__ import annotations

import contextlib
import copy
import reprlib
from collections.abc import Iterator
from itertools import islice
from typing import Any

#: The advice in errors about a peer whose data is unusable. It says to move the data instead of deleting it, because
#: the diagnosis may be wrong. It asks for a leader first, because an empty peer starts a new cluster if no member has
#: data.
RESYNC_REMEDY = (
    "if the other members have a leader (see zmqraft status), move the data directory away while this peer is stopped, "
    "with any files of its state machine and data on other disks, and restart it to copy their data. Otherwise keep "
    "the directory, which may hold the only copy (see zmqraft data recover --help)"
)
#: The advice instead if damage has stopped a running peer. Only the next start can tell whether a resync is needed.
RESTART_REMEDY = "keep the data and restart this peer: it repairs its files from other members, or says what to do"


class ZmqRaftError(Exception):
    """Base class of all zmqraft exceptions.

    Attributes:
        request_id: If an update of the log layer has failed, but is or may be in the log, its 12-byte request id.
            Sending it again with another id could apply it twice. If the caller has passed its own id, every error has
            it, because an earlier attempt may be in the log. Otherwise None, and always for replicated objects.
    """

    request_id: bytes | None = None


# --- configuration --------------------------------------------------------------------------------------------------


class ConfigurationError(ZmqRaftError, ValueError):
    """A setting, argument, configuration file or command line is invalid. The message names it and its value."""


# --- protocol -------------------------------------------------------------------------------------------------------


class ProtocolError(ZmqRaftError):
    """Base class of errors about messages that violate the wire protocol."""


class LocalProtocolError(ProtocolError, ValueError):
    """The caller tried to send a message that the protocol does not allow. Nothing was sent."""


class RemoteProtocolError(ProtocolError):
    """A received message is malformed. Peers and clients drop and count such messages."""


# --- storage --------------------------------------------------------------------------------------------------------


class StorageError(ZmqRaftError):
    """The data directory, or a file in it, cannot be used."""


class CorruptionError(StorageError):
    """Stored data is corrupt, and repairing it locally could lose acknowledged entries.

    The message names the file and the remedy.

    Attributes:
        problem: The message without ``remedy``.
        remedy: The advice at the end of the message, or None if there is no separate advice.
        path: The path of the corrupt file, or None if unknown.
        offset: The byte offset of the corruption in the file, or None if unknown.
        index: The log index of the affected entry, or None if unknown.
    """

    def __init__(
        self,
        problem: str,
        *,
        remedy: str | None = None,
        path: str | None = None,
        offset: int | None = None,
        index: int | None = None,
    ) -> None:
        super().__init__(problem if remedy is None else f"{problem}; {remedy}")
        self.problem = problem
        self.remedy = remedy
        self.path = path
        self.offset = offset
        self.index = index


class StorageFailedError(StorageError):
    """A write or ``fsync`` has failed, so the storage accepts no further writes.

    Retrying ``fsync`` is unsafe: the kernel may have discarded the data, and would then report success. Restart the
    peer instead, which recovers from what is actually on disk.
    """


# --- peer failures --------------------------------------------------------------------------------------------------


class InvariantError(ZmqRaftError):
    """A Raft invariant was violated. The peer stops, because continuing could lose acknowledged entries."""


class PeerFailedError(ZmqRaftError):
    """The peer has stopped because of an error, which is available as ``__cause__``."""


# --- requests -------------------------------------------------------------------------------------------------------


class RequestError(ZmqRaftError):
    """Base class of errors about a failed request."""


class NotLeaderError(RequestError):
    """The request needs the leader, but was sent to another peer.

    `~zmqraft.client.ZmqRaftClient` follows the leader and does not raise this.

    Attributes:
        leader_id: The id of the leader, or None if unknown.
    """

    def __init__(self, leader_id: str | None, message: str | None = None) -> None:
        super().__init__(message or f"not the leader; the leader is {leader_id or 'not known'}")
        self.leader_id = leader_id

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.leader_id, str(self)), vars(self)


class AccessDeniedError(RequestError):
    """The role of the caller's key does not permit the request. Nothing was changed.

    The message names the key's role and the required role.
    """

    __zmqraft_name__ = "zmqraft.AccessDeniedError"


class NotSupportedError(RequestError):
    """The peer does not support the request, or this process does not support the format of a response or of data.

    Usually, the peer runs zmq-raft or another version of zmqraft. A peer that serves replicated objects also refuses
    raw updates from a log client with this error, and so does a leader for an update whose request id is already used
    for other data. Nothing was changed.
    """


class RequestExpiredError(RequestError):
    """The timestamp in the request id is too old or too far in the future.

    Retrying with the same id cannot succeed. If the id is recent, check the clocks of the client and the leader.
    """


class DiskFullError(RequestError):
    """The leader is rejecting updates because the cluster is low on disk space.

    This attempt changed nothing. Free some space, then retry with the same request id.
    """


class QuotaExceededError(DiskFullError):
    """A command changed nothing, because a quota is full.

    If that is ``ObjectLimits.state_size``, the message names the largest tables, and commands that delete data still
    work. If it is ``ObjectLimits.idempotency_size``, the message names the rate of new keys that would fit.
    """


class ConfigUpdateRefusedError(RequestError):
    """A membership change was rejected. Nothing was changed.

    Attributes:
        name: The error type that the leader reported.
        reason: The leader's explanation.
    """

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"the leader refused the change: {reason} ({name})")
        self.name = name
        self.reason = reason

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.name, self.reason), vars(self)


class QuorumLossError(ConfigUpdateRefusedError):
    """A membership change would leave too few members available, so the client has not sent it.

    Its ``reason`` names the unavailable members.
    """

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(name, reason)
        self.args = (f"nothing was changed: {reason}; start or remove the unavailable peers first, or pass force=True",)


class ConfigUpdateInProgressError(RequestError):
    """Another membership change is in progress. Nothing was changed; retry once it has completed."""


class RequestTimeoutError(RequestError, TimeoutError):
    """A request did not complete within its timeout. This is also a built-in `TimeoutError`.

    A command or an update that may still take effect raises the subclass `OutcomeUnknownError`.

    Attributes:
        problem: The likely cause, such as a missing leader or a refused connection, or None if unknown. The message
            includes it.
    """

    problem: str | None = None


class ResultForgottenError(RequestError):
    """An update is committed, but its outcome is not available: the state machine may have rejected it.

    Peers keep only recent results, in memory. They have none for the entries of a snapshot, or for those that a state
    on disk has applied before a restart. A zmq-raft leader has none at all. Query the state to learn the outcome.

    Attributes:
        index: The log index of the update.
    """

    def __init__(self, index: int) -> None:
        super().__init__(
            f"the update is committed as entry {index}, but its result is no longer known, so the state machine may "
            "have rejected it; query the state to learn the outcome"
        )
        self.index = index

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.index,), vars(self)


class OutOfOrderError(RequestError):
    """An entry stream skipped entries or went backward, and was closed. Start a new stream from its ``last_index``."""


class ClosedError(RequestError):
    """The client, socket, stream or peer is closed. An update that was pending may be committed; see ``request_id``."""


class ProducerError(ZmqRaftError):
    """A producer has failed for good, and each of its calls raises this error. ``__cause__`` has the reason.

    To continue without duplicates, let one owner send the `unconfirmed` updates through a new producer, with their
    ids. If the leader has refused an update, it is the first in the list.

    Attributes:
        unconfirmed: The ``(request_id, data)`` of each accepted update beyond the confirmed prefix, in order. Some may
            be in the log, or still arrive there. The id is None if the update has no id of yours, and was never
            transmitted. The list lacks the update of a ``send`` that has raised.
    """

    def __init__(self, reason: str, unconfirmed: list[tuple[bytes | None, bytes]]) -> None:
        super().__init__(
            f"the producer has failed with {len(unconfirmed)} update(s) unconfirmed, which may be lost: "
            f"{reason.removesuffix('.')}. ProducerError.unconfirmed lists them for a new producer"
        )
        self.unconfirmed = unconfirmed
        self._reason = reason

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._reason, self.unconfirmed), vars(self)


# --- replicated objects -----------------------------------------------------------------------------------------------


class CommandError(ZmqRaftError):
    """A command or query failed.

    With replicated objects, nothing was changed. Either the leader refused or aborted the call, or the method raised an
    exception that this process cannot represent.

    A state machine raises this error in ``apply`` or ``query`` to send the message to the caller. Nothing is rolled
    back: the entry stays in the log, and whatever ``apply`` has changed stays changed.
    """

    __zmqraft_name__ = "zmqraft.CommandError"


class IdempotencyKeyError(CommandError):
    """A call was not run, because its idempotency key belongs to another call."""

    __zmqraft_name__ = "zmqraft.IdempotencyKeyError"


class DecodeError(CommandError):
    """An argument, a query's result or a stored value cannot be decoded. Only the call or read that needs it fails.

    The data is malformed, or this version of the code lacks one of its classes or enum members, or requires a field
    that the data does not have.
    """

    __zmqraft_name__ = "zmqraft.DecodeError"


class ResultDecodeError(ZmqRaftError):
    """A command has succeeded and is committed, but the caller cannot decode its result. Do not repeat the call.

    The caller's code lacks a class or an enum member of the result, or the result that an idempotency key has stored
    belongs to another ``version`` of the object. This is no `CommandError`, which means that nothing has changed.
    """


class SchemaError(CommandError):
    """This version of the code does not fit the stored data, so it would misread or lose some of it.

    A peer raises this error at startup if its code has the same ``version`` as the deployed code, but is incompatible.

    A call or a watch raises it if the caller's code is older than the data or incompatible with it, if the upgrade to
    the caller's version has failed, or if the leader's code lacks the method. A local read also raises it while the
    upgrade to the reader's version is pending.
    """

    __zmqraft_name__ = "zmqraft.SchemaError"


class OutcomeUnknownError(RequestTimeoutError):
    """A command or an update got no response, and may or may not take effect.

    An update is safe to retry with the same request id, which is the attribute ``request_id``.

    A call with an idempotency key is safe to retry within ``ObjectLimits.idempotency_ttl_min``. It takes effect only
    once, and the retry returns its result::

        once = peer.options(idempotency_key=order_id)
        try:
            total = once.apply(counter.add, 5)
        except OutcomeUnknownError:
            total = once.apply(counter.add, 5)
    """


class ReplicaFailedError(RequestError):
    """A replica does not match the log, and there is no other member from which to copy the state."""


class HistoryLostError(RequestError):
    """A watch or a subscriber cannot continue without skipping changes.

    This happens if the cluster was recovered, restored or replaced. A watch also fails if it needs changes that are no
    longer retained or that precede an upgrade, or if its table was dropped. Discard what was delivered, and start again
    without a revision or ``last_index``.
    """


class EntriesCompactedError(HistoryLostError):
    """The next entries of a subscriber or of ``request_entries`` are no longer in the log.

    Every further read raises this error again. To skip the missing entries, start a new subscriber with the
    ``last_index`` and ``last_term`` of the error. To get the state machine's snapshot in their place, pass
    ``snapshots=True``. A plain log that discards entries has no snapshot, and raises this error in either case.

    Attributes:
        first_index: The index of the first missing entry.
        last_index: The index of the last missing entry.
        last_term: The term of the last missing entry.
        since: The subscriber's ``since`` in whole seconds, if it was still searching for its first entry, and otherwise
            None. To search only the remaining entries, also pass ``last_index="oldest"``.
    """

    def __init__(self, first_index: int, last_index: int, last_term: int, since: int | None = None) -> None:
        if since is None:
            problem = (
                f" before they were read. To skip them, subscribe with last_index={last_index}, last_term={last_term} "
                f"(previous_index={last_index} for request_entries). To get the state machine's snapshot instead, pass "
                "snapshots=True; a plain log has none"
            )
        else:
            problem = (
                f", and may have timestamps of {since} or later. To search only the remaining entries, pass "
                'last_index="oldest" as well as since'
            )
        super().__init__(
            f"entries {first_index} to {last_index} were compacted{problem}. To keep more entries, raise "
            "data.compact.keepBytes"
        )
        self.first_index = first_index
        self.last_index = last_index
        self.last_term = last_term
        self.since = since

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.first_index, self.last_index, self.last_term, self.since), vars(self)


class LeaseLostError(ZmqRaftError):
    """A lease has ended, or a lock can no longer be relied on, so another process may soon hold the lock."""

    __zmqraft_name__ = "zmqraft.LeaseLostError"


class LockTimeoutError(ZmqRaftError, TimeoutError):
    """Someone else held a lock until the timeout. This is also a built-in `TimeoutError`."""


# --- request ids -----------------------------------------------------------------------------------------------------


def attach_request_id(error: BaseException, request_id: bytes | None) -> None:
    """Set the ``request_id`` of an error of any class, if there is an id. No other call may share the error."""
    if request_id:
        vars(error)["request_id"] = request_id


@contextlib.contextmanager
def attaching_request_id(request_id: bytes | None) -> Iterator[None]:
    """Call `attach_request_id` for an error of the block. Hot paths use ``try`` instead, which costs nothing."""
    try:
        yield
    except Exception as error:
        attach_request_id(error, request_id)
        raise


def copy_for_call(error: BaseException, request_id: bytes | None) -> BaseException:
    """Return one call's copy of an error that several calls may share, so that none sees the request id of another."""
    own_error = copy.copy(error).with_traceback(error.__traceback__)
    own_error.__cause__ = error.__cause__
    attach_request_id(own_error, request_id)
    return own_error


# --- formatting values ----------------------------------------------------------------------------------------------

#: The maximum length of a value in an error message, in characters.
_SHOWN_LENGTH_MAX = 100


class _Shown(reprlib.Repr):
    """Formats one value for `shown`, with a bounded amount of work."""

    # Truncate bytes like strings, before formatting them. By default, reprlib would format them whole.
    repr_bytes = reprlib.Repr.repr_str
    repr_bytearray = reprlib.Repr.repr_str

    def __init__(self) -> None:
        super().__init__()
        self.maxstring = _SHOWN_LENGTH_MAX
        self.maxlong = _SHOWN_LENGTH_MAX
        self.maxother = _SHOWN_LENGTH_MAX
        self.maxlist = 5
        self.maxtuple = 5
        self.maxlevel = 9
        self._count = 0

    def repr1(self, x: Any, level: int) -> str:
        # reprlib calls this for each nested value. Each takes at least one character, so once there are more values
        # than the length limit, the remaining values would be cut off anyway.
        self._count += 1
        if self._count > _SHOWN_LENGTH_MAX:
            return "..."
        # Keep only the first items of a large dict or set. reprlib would sort all keys, and it would format an instance
        # of a subclass in full.
        if isinstance(x, (dict, set, frozenset)) and len(x) > _SHOWN_LENGTH_MAX:
            x = _first_items(x, count=10)
        return super().repr1(x, level)


def _first_items(collection: dict[Any, Any] | set[Any] | frozenset[Any], count: int) -> dict[Any, Any] | set[Any]:
    if isinstance(collection, dict):
        return dict(islice(collection.items(), count))
    return set(islice(collection, count))


def shown(value: object) -> str:
    """Return the `repr` of a value for an error message, truncated to 100 characters. Never raises.

    The value may be untrusted, so only part of a long or deeply nested value is formatted.
    """
    try:
        text = _Shown().repr(value)
    except Exception:  # an int with thousands of digits, or a failing __repr__
        text = f"<{type(value).__name__}>"
    if len(text) <= _SHOWN_LENGTH_MAX:
        return text
    return f"{text[: _SHOWN_LENGTH_MAX - 3]}..."
