"""The requests of clients: their messages, and what the replies mean. See docs/protocol.md, "Messages".

`Request.receive` handles a reply by calling methods of the session. If the reply is malformed, it raises
RemoteProtocolError before it changes anything.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol

from zmqraft.constants import (
    ABSENT,
    CONFIG_ACCEPTED,
    CONFIG_BAD,
    CONFIG_EXPIRED,
    CONFIG_IN_PROGRESS,
    CONFIG_NOT_LEADER,
    CONFIG_UPDATE,
    CONSUMER_UPDATE,
    REQUEST_BROADCAST_URL,
    REQUEST_CONFIG,
    REQUEST_LOG_INFO,
    REQUEST_UPDATE,
    UPDATES,
)
from zmqraft.errors import (
    ConfigUpdateInProgressError,
    ConfigUpdateRefusedError,
    DiskFullError,
    LocalProtocolError,
    RemoteProtocolError,
    RequestExpiredError,
)
from zmqraft.protocol.frames import encode_request_id
from zmqraft.protocol.packing import pack_updates, unpack
from zmqraft.protocol.request_id import new_request_id, request_id_age_s
from zmqraft.protocol.schema import FramesProtocol, Protocols
from zmqraft.protocol.url import NO_KEY, with_key

if TYPE_CHECKING:
    from zmqraft.client.session.session import ClientSession

#: If the leader refuses a request id that is younger than this, one of the clocks must be wrong.
_FRESH_S: Final = 60.0
#: Peers ignore these messages if their id is not a request id.
_WITH_REQUEST_ID: Final = (REQUEST_UPDATE, UPDATES, CONFIG_UPDATE, CONSUMER_UPDATE)


# --- results --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """What a peer knows about its cluster.

    ``leader_id`` is None if the peer knows no leader. ``peers`` are all members, as (id, url). With keys, the urls
    contain those of the members. ``cluster_id`` is None if the peer does not know it yet, or runs zmq-raft.
    """

    is_leader: bool
    leader_id: str | None
    peers: tuple[tuple[str, str], ...]
    cluster_id: str | None = None


@dataclass(frozen=True, slots=True)
class LogInfo:
    """What a peer knows about its log. ``snapshot_size`` is in bytes.

    ``first_index`` is the index after the snapshot's. Compacting the log up to the smaller of ``commit_index`` and
    ``prune_index`` loses no request id that peers still have to remember.
    """

    is_leader: bool
    leader_id: str | None
    term: int
    first_index: int
    last_applied: int
    commit_index: int
    last_index: int
    snapshot_size: int
    prune_index: int
    #: The `consumers <ZmqRaftSubscriber>` of the cluster, and the index up to which each has read.
    consumers: dict[str, int] = field(default_factory=dict)
    #: Why the log cannot be compacted yet, in plain words. None if it can, and for peers of zmq-raft.
    waits_for: str | None = None


@dataclass(slots=True)
class SessionCounters:
    """Counts what has happened in a client since it was created."""

    #: Dropped replies to requests that had already ended, or never existed.
    unknown_replies: int = 0
    #: Dropped replies that could not be decoded or made no sense.
    malformed_replies: int = 0
    #: Requests sent again over the same connection.
    retransmits: int = 0
    #: New connections after silence, to find the leader or to reach the one peer.
    searches: int = 0
    #: How often a leader was found.
    leaders: int = 0


# --- requests -------------------------------------------------------------------------------------------------------


class ResultSink(Protocol):
    """Gets the outcome of a request, for example a future.

    One of these methods is called once, or none if the request was cancelled. They must not raise.
    """

    def set_result(self, result: Any, /) -> None:
        """Take the result of a successful request."""

    def set_exception(self, exception: BaseException, /) -> None:
        """Take the error of a failed request."""


class _NoSink:
    def set_result(self, result: object, /) -> None:
        pass

    def set_exception(self, exception: BaseException, /) -> None:
        pass


#: Ignores the outcome of a request.
NO_SINK: Final[ResultSink] = _NoSink()


class IdleTimeout(float):
    """A ``timeout`` for requests that zmqraft makes itself, to detect an unresponsive peer on any link.

    The time for the first handshake and for transferring large messages does not count, up to ``limit_s`` in total.
    """

    limit_s: float

    def __new__(cls, seconds: float, limit_s: float | None = None) -> IdleTimeout:
        timeout = super().__new__(cls, seconds)
        timeout.limit_s = math.inf if limit_s is None else limit_s
        return timeout


class IdleDeadline(float):
    """The earliest time at which an `IdleTimeout` expires."""

    timeout: IdleTimeout


class Silence(enum.Enum):
    """What counts as a sign of life from the leader when the reply to a request is overdue."""

    #: The leader has committed something. It would answer "accepted" even if it were cut off from its followers.
    COMMITS = enum.auto()
    #: The leader has answered anything. Then the request is sent again.
    REPLIES = enum.auto()
    #: As REPLIES, but the request is not sent to the same peer again, because the peer may have acted on it.
    REPLIES_ONCE = enum.auto()


class Request:
    """One message of a client, and the sink for its outcome.

    ``frames`` is the message, starting with its id. If the id is empty, the session chooses one. ``deadline`` is in
    seconds of the session's clock. The other attributes belong to the session: ``live`` is True from the start to the
    end of the request. ``touched`` is when it was last sent or accepted. ``sequence`` is its position among all
    messages of the current connection. ``number`` is its position among all requests of the session. ``twins`` are
    other requests with the same id, which get the same outcome.
    """

    __slots__ = ("deadline", "frames", "live", "number", "sequence", "sink", "touched", "twins")

    silence: ClassVar[Silence] = Silence.REPLIES

    def __init__(self, frames: list[bytes], sink: ResultSink = NO_SINK, deadline: float = math.inf) -> None:
        self.frames = frames
        self.sink = sink
        self.deadline = deadline
        self.live = False
        self.touched = 0.0
        self.number = 0
        self.sequence = 0
        self.twins: list[Request] | None = None

    @property
    def id(self) -> bytes:
        """The id of the message, or empty bytes if it has none yet."""
        return self.frames[0]

    def prepare(self, session: ClientSession, now: float) -> bool:
        """Called each time before the request is sent. Return False if it should not be sent now."""
        return True

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        """Handle a reply, given its frames after the id. Raises RemoteProtocolError if it is malformed."""
        raise NotImplementedError

    def ended(self, session: ClientSession) -> None:
        """Clean up. Called after the session has removed the request."""

    def singles(self) -> Sequence[Request]:
        """Return a request for each caller: this one, unless it has the updates of several."""
        return (self,)

    def abandon(self, session: ClientSession) -> None:
        """Called when a caller has cancelled the request."""
        session.cancel(self)

    def timeout_message(self) -> str:
        """Return the message of the error that is raised when the deadline passes."""
        return "there was no reply before the deadline. The request changes nothing, so you can repeat it."


class UpdateRequest(Request):
    """RequestUpdate: append data to the log. The result is the index of its entry."""

    __slots__ = ()

    silence = Silence.COMMITS

    def __init__(
        self, secret: bytes, request_id: bytes, data: bytes, sink: ResultSink = NO_SINK, deadline: float = math.inf
    ) -> None:
        """Raises LocalProtocolError if the id does not have 12 bytes, or the data is empty or not bytes."""
        if not data:
            raise LocalProtocolError("the update is empty, and peers ignore those: send at least one byte")
        frames = Protocols.REQUEST_UPDATE.encode_request(REQUEST_UPDATE, secret, data)
        super().__init__([encode_request_id(request_id), *frames], sink, deadline)

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        ok, value, reason = Protocols.REQUEST_UPDATE.decode_response(frames)
        if not ok:
            if reason is not None:
                session.fail(self, DiskFullError(f"the leader refused the update: {reason}"))
            elif value is ABSENT:
                session.fail(self, _expired(self))
            else:
                session.not_leader(self, decode_leader_id(value), now)
        elif value is ABSENT:
            session.await_reply(self, now)  # accepted, but not committed yet
        else:
            session.committed(self, _decode_index(value), now)

    def timeout_message(self) -> str:
        return (
            f"the update with request id {self.id.hex()} was not confirmed before its deadline, and may or may not be"
            " in the log. To be sure, repeat it with the same request id."
        )


class BatchSink(ResultSink, Protocol):
    """Gets the outcome of updates in one message. The result is the index of the last one; the others are before it."""

    def begin(self, request: Request, /) -> None:
        """Note that this request has all the updates."""

    def split(self, requests: Sequence[UpdateRequest], /) -> Sequence[UpdateRequest]:
        """Give each update a sink of its own, because now they are sent one by one. Return those that are wanted."""


class BatchUpdateRequest(UpdateRequest):
    """Updates: several updates in one message.

    If the leader does not know this message, or does not take the updates together, each gets a request of its own.
    """

    __slots__ = ("_abandoned_count", "_count")

    sink: BatchSink

    def __init__(
        self, secret: bytes, updates: Sequence[tuple[bytes, bytes]], sink: BatchSink, deadline: float = math.inf
    ) -> None:
        """``updates`` are pairs of request id and data. Raises LocalProtocolError if one is invalid."""
        frames = Protocols.UPDATES.encode_request(UPDATES, secret, *pack_updates(updates))
        Request.__init__(self, [new_request_id(), *frames], sink, deadline)
        self._count = len(updates)
        self._abandoned_count = 0

    def prepare(self, session: ClientSession, now: float) -> bool:
        if session.is_zmqraft and not self._abandoned_count:
            return True
        session.replace(self, self.singles(), now)
        return False

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        ok, value = Protocols.UPDATES.decode_response(frames)
        if not ok and value is ABSENT:
            session.replace(self, self.singles(), now)
        else:
            super().receive(frames, session, now)

    def singles(self) -> Sequence[UpdateRequest]:
        _, _, secret, table, data = self.frames
        return self.sink.split(
            [
                UpdateRequest(secret, update.request_id, update.data, deadline=self.deadline)
                for update in unpack(0, table, data)
            ]
        )

    def abandon(self, session: ClientSession) -> None:
        self._abandoned_count += 1
        if self._abandoned_count == self._count:
            session.cancel(self)


class ConfigUpdateRequest(Request):
    """ConfigUpdate: change the members of the cluster. The result is the index of the entry that began the change."""

    __slots__ = ("peers",)

    silence = Silence.COMMITS

    def __init__(
        self,
        secret: bytes,
        request_id: bytes,
        peers: Sequence[tuple[str, str]],
        sink: ResultSink = NO_SINK,
        deadline: float = math.inf,
    ) -> None:
        """Raises LocalProtocolError if the id does not have 12 bytes, or the peers are not pairs of strings."""
        frames = Protocols.CONFIG_UPDATE.encode_request(CONFIG_UPDATE, secret, [list(peer) for peer in peers])
        super().__init__([encode_request_id(request_id), *frames], sink, deadline)
        self.peers = peers

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        status, value = Protocols.CONFIG_UPDATE.decode_response(frames)
        if status == CONFIG_NOT_LEADER:
            session.not_leader(self, decode_leader_id(value), now)
        elif status == CONFIG_ACCEPTED and value is ABSENT:
            session.await_reply(self, now)  # accepted, but not committed yet
        elif status == CONFIG_ACCEPTED:
            index = _decode_index(value)
            if self.peers:
                session.learn(self.peers)
            session.committed(self, index, now)
        elif status == CONFIG_BAD:
            session.fail(self, _refused(value))
        elif status == CONFIG_IN_PROGRESS:
            session.fail(self, ConfigUpdateInProgressError("another membership change is in progress: try again later"))
        elif status == CONFIG_EXPIRED:
            session.fail(self, _expired(self))
        else:
            raise RemoteProtocolError(f"ConfigUpdate reply: unknown status {status}")

    def timeout_message(self) -> str:
        return (
            f"the membership change with request id {self.id.hex()} was not confirmed before its deadline, and may or"
            " may not happen. To be sure, repeat it with the same request id."
        )


class ConsumerRequest(ConfigUpdateRequest):
    """ConsumerUpdate: keep the entries after an index for a consumer, or none if that is None."""

    __slots__ = ()

    def __init__(
        self,
        secret: bytes,
        request_id: bytes,
        name: str,
        index: int | None,
        sink: ResultSink = NO_SINK,
        deadline: float = math.inf,
    ) -> None:
        super().__init__(secret, request_id, (), sink, deadline)
        self.frames[1:] = Protocols.CONSUMER_UPDATE.encode_request(CONSUMER_UPDATE, secret, name, index)


class _Query(Request):
    """A request without arguments that changes nothing."""

    __slots__ = ()

    protocol: ClassVar[FramesProtocol]
    message_type: ClassVar[bytes]

    def __init__(self, secret: bytes, sink: ResultSink = NO_SINK, deadline: float = math.inf) -> None:
        super().__init__([b"", *self.protocol.encode_request(self.message_type, secret)], sink, deadline)


class ClusterInfoRequest(Request):
    """RequestConfig. The result is a `ClusterInfo`."""

    __slots__ = ()

    def __init__(self, secret: bytes, sink: ResultSink = NO_SINK, deadline: float = math.inf) -> None:
        frames = Protocols.REQUEST_CONFIGURATION.encode_request(REQUEST_CONFIG, secret, False)
        super().__init__([b"", *frames], sink, deadline)

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        info = decode_cluster_info(frames)
        if session.follows_leader and not info.is_leader:
            session.not_leader(self, info.leader_id, now)
        else:
            session.learn(info.peers)
            if session.has_keys:
                # The cluster itself says that these members take connections without encryption.
                peers = tuple((peer_id, url if "?" in url else with_key(url, NO_KEY)) for peer_id, url in info.peers)
                info = replace(info, peers=peers)
            session.finish(self, info)


class LogInfoRequest(Request):
    """RequestLogInfo. The result is a `LogInfo`."""

    __slots__ = ()

    def __init__(self, secret: bytes, sink: ResultSink = NO_SINK, deadline: float = math.inf) -> None:
        frames = Protocols.REQUEST_LOG_STATUS.encode_request(REQUEST_LOG_INFO, secret, "")
        super().__init__([b"", *frames], sink, deadline)

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        is_leader, leader_id, *others = Protocols.REQUEST_LOG_STATUS.decode_response(frames)
        if not isinstance(others[-2], dict):
            others[-2] = {}  # a peer of zmq-raft
        info = LogInfo(is_leader, decode_leader_id(leader_id), *others)
        if session.follows_leader and not info.is_leader:
            session.not_leader(self, info.leader_id, now)
        else:
            session.finish(self, info)


class BroadcastUrlRequest(_Query):
    """The url at which a peer publishes while it leads. The result is None if it does not publish."""

    __slots__ = ()

    protocol = Protocols.REQUEST_BROADCAST_URL
    message_type = REQUEST_BROADCAST_URL

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        (url,) = Protocols.REQUEST_BROADCAST_URL.decode_response(frames)
        session.finish(self, url or None)


class MessageRequest(Request):
    """A message of any type, usually for the state machine. The result is the frames of the first reply."""

    __slots__ = ()

    silence = Silence.REPLIES_ONCE

    def __init__(
        self,
        secret: bytes,
        message_type: bytes,
        frames: Sequence[bytes],
        sink: ResultSink = NO_SINK,
        deadline: float = math.inf,
    ) -> None:
        """Raises LocalProtocolError if the type is empty, or a frame is not bytes."""
        parts = [message_type, *frames]
        if not message_type or not all(isinstance(part, bytes) for part in parts):
            raise LocalProtocolError("the type of a message must be at least one byte, and all frames must be bytes")
        super().__init__([b"", message_type, secret, *frames], sink, deadline)

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        session.finish(self, list(frames))

    def timeout_message(self) -> str:
        return f"no reply to the message of type {self.frames[1]!r} before the deadline. The peer may have acted on it."


class ProtocolRequest(Request):
    """Any message of `Protocols`. The result is the values of the first reply."""

    __slots__ = ("_protocol",)

    silence = Silence.REPLIES_ONCE

    def __init__(
        self,
        protocol: FramesProtocol,
        secret: bytes,
        values: Sequence[Any],
        request_id: bytes | None = None,
        sink: ResultSink = NO_SINK,
        deadline: float = math.inf,
    ) -> None:
        """``values`` are the values after the secret. Raises LocalProtocolError if they do not fit the message."""
        if protocol.message_type is None:
            raise LocalProtocolError(f"{protocol.name} is not a request that clients can send")
        frames = protocol.encode_request(protocol.message_type, secret, *values)
        if request_id is None:
            request_id = new_request_id() if protocol.message_type in _WITH_REQUEST_ID else b""
        super().__init__([request_id, *frames], sink, deadline)
        self._protocol = protocol

    def receive(self, frames: Sequence[bytes], session: ClientSession, now: float) -> None:
        session.finish(self, self._protocol.decode_response(frames))

    timeout_message = MessageRequest.timeout_message


def decode_cluster_info(frames: Sequence[bytes]) -> ClusterInfo:
    """Decode the reply to RequestConfig. Raises RemoteProtocolError."""
    is_leader, leader_id, peers, cluster_id, *_ = Protocols.REQUEST_CONFIGURATION.decode_response(frames)
    if not (isinstance(peers, list) and all(_is_peer(peer) for peer in peers)):
        raise RemoteProtocolError(f"RequestConfig reply: expected a list of [id, url] as peers, not {peers!r:.100}")
    members = tuple((peer[0], peer[1]) for peer in peers)
    return ClusterInfo(is_leader, decode_leader_id(leader_id), members, cluster_id or None)


def decode_leader_id(value: object) -> str | None:
    """Decode the leader id of a reply. Return None if the peer knows no leader. Raises RemoteProtocolError."""
    if value is None or value is ABSENT:
        return None
    if not isinstance(value, str):
        raise RemoteProtocolError(f"expected a string or nil as the leader id, not {value!r:.100}")
    return value or None


def _is_peer(value: object) -> bool:
    return isinstance(value, list) and len(value) == 2 and all(isinstance(item, str) for item in value)


def _decode_index(value: object) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise RemoteProtocolError(f"expected a positive integer as the index of an entry, not {value!r:.100}")
    return value


def _expired(request: Request) -> RequestExpiredError:
    """Say what is wrong: the clock of this machine, that of the leader, or the id itself."""
    age_s = request_id_age_s(request.id)
    if abs(age_s) < _FRESH_S:
        reason = "It is new, so the clock of this machine or that of the leader is wrong. See the leader's log."
    elif age_s < 0:
        reason = f"Its time is {-age_s:.0f} s ahead of this machine's clock. Create ids with the current time."
    else:
        reason = (
            f"It is {age_s:.0f} s old, so the leader may have forgotten whether the update was applied. Check that "
            "before you make the update again with a new id."
        )
    return RequestExpiredError(f"the leader refused request id {request.id.hex()}. {reason}")


def _refused(value: object) -> ConfigUpdateRefusedError:
    if not isinstance(value, dict):
        raise RemoteProtocolError(
            f"ConfigUpdate reply: expected a map with name and message as the error, not {value!r:.100}"
        )
    return ConfigUpdateRefusedError(str(value.get("name", "Error")), str(value.get("message", "no reason given")))
