"""The schema of every message (docs/protocol.md, "Messages"), and `FramesProtocol`, which encodes and decodes by it.

A schema has one ``name:type`` for each frame, with the types of docs/protocol.md, "Frames": bytes, string, uint, nuint,
bool, json, entry and reqid. A ``?`` after the type means that the frame and all after it may be missing. A ``*`` stands
for any number of frames, and is only possible at the end.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zmqraft import constants
from zmqraft.protocol.frames import MessageCodec

__all__ = ["FramesProtocol", "Protocols"]

_KINDS: Final = {
    "bytes": "b",
    "string": "s",
    "uint": "u",
    "nuint": "n",
    "bool": "t",
    "json": "j",
    "entry": "e",
    "reqid": "r",
}
#: Every request with a type starts with these frames.
_REQUEST_HEAD: Final = "type:bytes secret:bytes"


class FramesProtocol:
    """The request and the reply of one type of message, as frames and as tuples of values.

    The frames are those after the message id. In a request, the first one is the type: ``[type, secret, ...]``. There
    is one value for each field of the schema, in the same order. The values of a repeated field are one list.

    - Decoding returns a value for every field. A missing frame becomes None, or `ABSENT` if it is json, because there
      None stands for null. Additional frames are ignored, as in zmq-raft, since later versions may add some.
    - Encoding takes the same tuple. You can leave out values at the end, or pass those that decoding returns for
      missing frames.

    Encoding raises only LocalProtocolError, and decoding raises only RemoteProtocolError.
    """

    __slots__ = ("_request", "_response", "message_type", "name", "request_fields", "response_fields")

    def __init__(self, name: str, message_type: bytes | None, request: str, response: str) -> None:
        """Compile the schemas ``request`` and ``response``.

        If there is a message type, the request starts with the type and the secret, which the schema leaves out. Raises
        ValueError if a schema is invalid.
        """
        head = "" if message_type is None else _REQUEST_HEAD
        self.name = name
        self.message_type = message_type
        self._request, self.request_fields = _codec(f"{name} request", f"{head} {request}", message_type)
        self._response, self.response_fields = _codec(f"{name} reply", response, None)

    def encode_request(self, *values: Any) -> list[bytes]:
        """Return the frames of a request. Raises LocalProtocolError."""
        return self._request.encode(values)

    def decode_request(self, frames: Sequence[bytes]) -> tuple[Any, ...]:
        """Return the values of a request. Raises RemoteProtocolError."""
        return self._request.decode(frames)

    def encode_response(self, *values: Any) -> list[bytes]:
        """Return the frames of a reply. Raises LocalProtocolError."""
        return self._response.encode(values)

    def decode_response(self, frames: Sequence[bytes]) -> tuple[Any, ...]:
        """Return the values of a reply. Raises RemoteProtocolError."""
        return self._response.decode(frames)

    def __repr__(self) -> str:
        return f"<FramesProtocol {self.name}>"


def _codec(name: str, schema: str, first: bytes | None) -> tuple[MessageCodec, tuple[str, ...]]:
    fields: list[str] = []
    kinds = ""
    required: int | None = None
    repeated = False
    for item in schema.split():
        field, _, kind = item.partition(":")
        if repeated:
            raise ValueError(f"{name}: {field} comes after a field that is repeated")
        optional, repeated = kind.endswith("?"), kind.endswith("*")
        if optional or repeated:
            kind = kind[:-1]
            required = len(fields) if required is None else required
        elif required is not None:
            raise ValueError(f"{name}: {field} comes after one that may be absent, so it must be optional as well")
        if kind not in _KINDS:
            raise ValueError(f"{name}: unknown type {kind!r} of {field}; there are {', '.join(_KINDS)}")
        fields.append(field)
        kinds += _KINDS[kind]
    required = len(fields) if required is None else required
    return MessageCodec(name, tuple(fields), kinds, required, repeated, first), tuple(fields)


class Protocols:
    """Every message of the protocol, by name."""

    REQUEST_VOTE: Final = FramesProtocol(
        "RequestVote",
        constants.REQUEST_VOTE,
        "candidate_id:string term:uint last_index:uint last_term:uint",
        "term:uint granted:bool",
    )
    #: Our own: a RequestVote that identifies the candidate, like CAPABILITIES, and has the reason for the election; or
    #: a pre-vote. zmq-raft ignores the last frames. For zmq-raft, a pre-vote is a RequestVote of term 0: it refuses,
    #: states its term, and leaves out the last frame of the reply.
    PRE_VOTE: Final = FramesProtocol(
        "PreVote",
        constants.REQUEST_VOTE,
        "candidate_id:string term:uint last_index:uint last_term:uint is_pre_vote:bool? run_id:bytes? reason:string?",
        "term:uint granted:bool would_grant:bool?",
    )
    APPEND_ENTRIES: Final = FramesProtocol(
        "AppendEntries",
        constants.APPEND_ENTRIES,
        "leader_id:string term:uint previous_index:uint previous_term:uint commit_index:uint entries:entry*",
        "term:uint success:bool conflict_index:uint? conflict_term:uint?",
    )
    #: Our own: AppendEntries with a whole batch, as `packing.pack` returns it.
    PACKED_APPEND: Final = FramesProtocol(
        "PackedAppend",
        constants.PACKED_APPEND,
        "leader_id:string term:uint previous_index:uint previous_term:uint commit_index:uint table:bytes data:bytes",
        "term:uint success:bool conflict_index:uint? conflict_term:uint?",
    )
    INSTALL_SNAPSHOT: Final = FramesProtocol(
        "InstallSnapshot",
        constants.INSTALL_SNAPSHOT,
        "leader_id:string term:uint last_included_index:uint last_included_term:uint byte_offset:uint total_size:uint"
        " chunk:bytes",
        "term:uint byte_offset:uint?",
    )
    REQUEST_UPDATE: Final = FramesProtocol(
        "RequestUpdate",
        constants.REQUEST_UPDATE,
        "data:bytes",
        # The index once the update is committed and applied, or the leader's id. ABSENT means accepted, or refused for
        # good. Our own: ``reason`` says why a leader accepts no updates now. The leader id is null then, so that
        # clients of zmq-raft try again.
        "ok:bool index_or_leader_id:json? reason:string?",
    )
    CONFIG_UPDATE: Final = FramesProtocol(
        "ConfigUpdate",
        constants.CONFIG_UPDATE,
        "peers:json",
        "status:uint index_or_leader_id_or_error:json?",
    )
    #: Our own: a consumer needs the entries after an index, or none any more. The reply is that to ConfigUpdate.
    CONSUMER_UPDATE: Final = FramesProtocol(
        "ConsumerUpdate",
        constants.CONSUMER_UPDATE,
        "name:string after:nuint",
        "status:uint index_or_leader_id_or_error:json?",
    )
    REQUEST_ENTRIES: Final = FramesProtocol(
        "RequestEntries",
        constants.REQUEST_ENTRIES,
        "previous_index:uint count:nuint? snapshot_offset:uint?",
        # Depending on the status, the last frames are log entries (not validated yet) or one chunk of the snapshot.
        "status:uint leader_id_or_snapshot:json last_index:uint? entries_or_chunk:bytes*",
    )
    #: Our own: RequestEntries from one of our clients that knows that the leader is ours. An offset of 0 counts as
    #: missing. If the entries of the reply are packed, its json is true.
    REQUEST_PACKED_ENTRIES: Final = FramesProtocol(
        "RequestEntries",
        constants.REQUEST_ENTRIES,
        "previous_index:uint count:nuint? snapshot_offset:uint? takes_packed:bool?",
        "status:uint is_packed_or_leader_id_or_snapshot:json last_index:uint? entries_or_chunk:bytes*",
    )
    REQUEST_CONFIG: Final = FramesProtocol(
        "RequestConfig",
        constants.REQUEST_CONFIG,
        "",
        "is_leader:bool leader_id:json peers:json",
    )
    #: Our own: RequestConfig from one of our peers or clients. zmq-raft ignores the last frame of the request and
    #: leaves out the added frames of the reply. These are the cluster id and, for a peer, the configuration as in
    #: CONFIG entries, its index and the commit index.
    REQUEST_CONFIGURATION: Final = FramesProtocol(
        "RequestConfig",
        constants.REQUEST_CONFIG,
        "is_peer:bool?",
        "is_leader:bool leader_id:json peers:json cluster_id:string? configuration:json? index:uint?"
        " commit_index:uint?",
    )
    REQUEST_LOG_INFO: Final = FramesProtocol(
        "RequestLogInfo",
        constants.REQUEST_LOG_INFO,
        "",
        "is_leader:bool leader_id:json term:uint first_index:uint last_applied:uint commit_index:uint last_index:uint"
        " snapshot_size:uint prune_index:uint",
    )
    #: Our own: RequestLogInfo from one of our clients. zmq-raft ignores the last frame of the request, and leaves out
    #: the added ones of the reply: a map of the consumers and their indexes, and why the log cannot be compacted yet.
    #: The latter is missing if the log can be compacted. A client's ``peer_id`` is empty.
    REQUEST_LOG_STATUS: Final = FramesProtocol(
        "RequestLogInfo",
        constants.REQUEST_LOG_INFO,
        "peer_id:string?",
        "is_leader:bool leader_id:json term:uint first_index:uint last_applied:uint commit_index:uint last_index:uint"
        " snapshot_size:uint prune_index:uint consumers:json? waits_for:string?",
    )
    #: Our own: RequestLogInfo from a peer, with the same request as above. The added frames are those of a `Report`.
    POLL: Final = FramesProtocol(
        "RequestLogInfo",
        constants.REQUEST_LOG_INFO,
        "peer_id:string?",
        "is_leader:bool leader_id:json term:uint first_index:uint last_applied:uint commit_index:uint last_index:uint"
        " snapshot_size:uint prune_index:uint record:string? copied_size:uint? is_caught_up:bool?",
    )
    REQUEST_BROADCAST_URL: Final = FramesProtocol(
        "RequestBroadcastUrl",
        constants.REQUEST_BROADCAST_URL,
        "",
        "url:string?",
    )
    REQUEST_WEB_MONITOR_URL: Final = FramesProtocol(
        "RequestWebMonitorUrl",
        constants.REQUEST_WEB_MONITOR_URL,
        "",
        "url:string",
    )
    #: Our own: asks what a peer can do beyond zmq-raft, which does not answer. Clients send no arguments. Peers
    #: identify themselves, and the reply identifies the other peer: by the run id, which is random for each process.
    CAPABILITIES: Final = FramesProtocol(
        "Capabilities",
        constants.CAPABILITIES,
        "peer_id:string? run_id:bytes?",
        # ``read_index`` says whether the peer answers READ_INDEX, too.
        "append_size_max:uint read_index:bool? run_id:bytes?",
    )
    #: Our own: a client asks for a read index. If the peer is not the leader, the index is null and the leader's id
    #: follows.
    READ_INDEX: Final = FramesProtocol(
        "ReadIndex",
        constants.READ_INDEX,
        "",
        "index:nuint leader_id:json?",
    )
    #: Our own: the parts of a snapshot that RequestEntries leaves out, with the names of `SnapshotContext`.
    SNAPSHOT_REQUESTS: Final = FramesProtocol(
        "SnapshotRequests",
        constants.SNAPSHOT_REQUESTS,
        "",
        "snapshot_index:uint requests_forgotten_until:uint request_ids:bytes removed:string*",
    )
    #: Our own: a leader sends the commit index to one of our peers that has all entries up to there. No reply.
    COMMIT_NOTICE: Final = FramesProtocol(
        "CommitNotice",
        constants.COMMIT_NOTICE,
        "leader_id:string term:uint commit_index:uint",
        "",
    )
    #: Our own: InstallSnapshot whose bytes are ``context_size`` bytes of context and then the state machine's data.
    #: ``removed`` are the ids of all peers that were ever removed.
    EXTENDED_INSTALL_SNAPSHOT: Final = FramesProtocol(
        "OwnInstallSnapshot",
        constants.EXTENDED_INSTALL_SNAPSHOT,
        "leader_id:string term:uint last_included_index:uint last_included_term:uint byte_offset:uint total_size:uint"
        " chunk:bytes context_size:uint removed:string*",
        "term:uint byte_offset:uint?",
    )
    #: Our own: a heartbeat of a leader that waits for a response. The follower returns the token.
    PING: Final = FramesProtocol(
        "Ping",
        constants.PING,
        "leader_id:string term:uint token:uint",
        "term:uint token:uint",
    )
    #: Our own: a part of the request with the id ``message_id``, whose frames and their lengths take ``size``
    #: bytes. The response says how many have arrived. To the last part, the follower responds as to that request.
    FRAGMENT: Final = FramesProtocol(
        "Fragment",
        constants.FRAGMENT,
        "leader_id:string term:uint message_id:bytes offset:uint size:uint data:bytes",
        "term:uint message_id:bytes offset:uint",
    )
    #: Our own: the response to any request of a zmqraft peer that was not handled. ``reason`` is a `Rejection`.
    REJECTION: Final = FramesProtocol(
        "Rejection",
        None,
        "",
        "marker:bytes reason:string responder_id:string",
    )
    #: Our own: lets a peer bootstrap without the listed peers that do not respond. If it refuses, it says why.
    BOOTSTRAP: Final = FramesProtocol(
        "Bootstrap",
        constants.BOOTSTRAP,
        "",
        "ok:bool reason:string?",
    )
    #: Our own: a leader hands over to ``target_id``, which has all its entries, for a reason that operators see. Other
    #: peers may vote for it although they have just heard the leader. No reply.
    TRANSFER_NOTICE: Final = FramesProtocol(
        "TransferNotice",
        constants.TRANSFER_NOTICE,
        "leader_id:string term:uint target_id:string reason:string",
        "",
    )
    #: Our own: many updates of a client, packed by `packing.pack_updates`. The reply is that to RequestUpdate for the
    #: last one, if all others are right before it in the log. Otherwise it is false, and the client sends them singly.
    #:
    #: A follower passes on the updates of its program with its id. The reply has no frames and asks for more. The
    #: follower finds committed updates in the log.
    UPDATES: Final = FramesProtocol(
        "Updates",
        constants.UPDATES,
        "table:bytes data:bytes peer_id:string?",
        "ok:bool? index_or_leader_id:json?",
    )
    #: Our own: tells the leader that a follower's disk is nearly full. No reply.
    DISK_NOTICE: Final = FramesProtocol(
        "DiskNotice",
        constants.DISK_NOTICE,
        "peer_id:string",
        "",
    )
    #: Our own: asks for what docs/monitoring.md, "Status", describes.
    PEER_STATUS: Final = FramesProtocol(
        "PeerStatus",
        constants.PEER_STATUS,
        "",
        "status:json",
    )
    #: Published on the PUB socket. It has no type and no reply.
    STATE_BROADCAST: Final = FramesProtocol(
        "StateBroadcast",
        None,
        "secret:bytes term:uint last_applied:uint entries:entry*",
        "",
    )
