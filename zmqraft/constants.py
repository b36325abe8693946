"""Constants of the protocol and the files, and the defaults of the settings."""

from __future__ import annotations

import enum
from typing import Final

#: The largest integer on the wire and on disk. JavaScript represents all integers up to here exactly.
INTEGER_MAX: Final = 2**53 - 1
#: A request raises a peer's term by at most this much, because anybody who knows the secret may have sent it. Using up
#: all terms takes 2**43 requests.
TERM_STEP_MAX: Final = 2**10
#: The highest term that a peer accepts from a reply. That leaves 2**40 elections.
TERM_JUMP_MAX: Final = 2**53 - 2**40

REQUEST_ID_SIZE: Final = 12
#: The request id, the type byte and seven bytes for the term come before an entry's data.
ENTRY_HEADER_SIZE: Final = 20
#: The request id of entries that no client requested.
REQUEST_ID_NONE: Final = bytes(REQUEST_ID_SIZE)
#: The data of a CHECKPOINT entry: MessagePack nil.
CHECKPOINT_DATA: Final = b"\xc0"


class Absent(enum.Enum):
    """The type of `ABSENT`."""

    ABSENT = "absent"

    def __bool__(self) -> bool:
        return False

    def __repr__(self) -> str:
        return "ABSENT"


#: Stands for an optional json frame that is missing, since None stands for null. It is false.
ABSENT: Final = Absent.ABSENT

# Message types: the frame after the message id.
REQUEST_VOTE: Final = b"?"
APPEND_ENTRIES: Final = b"+"
INSTALL_SNAPSHOT: Final = b"$"
REQUEST_UPDATE: Final = b"="
CONFIG_UPDATE: Final = b"&"
REQUEST_ENTRIES: Final = b"<"
REQUEST_CONFIG: Final = b"^"
REQUEST_LOG_INFO: Final = b"%"
REQUEST_BROADCAST_URL: Final = b"*"
REQUEST_WEB_MONITOR_URL: Final = b"W"

#: Our own message: asks which peer this is, and what it can do beyond zmq-raft. A peer of zmq-raft passes it to its
#: state machine and does not answer. One-byte types are reserved for zmq-raft, so ours are longer.
CAPABILITIES: Final = b"zmqraft"
#: Our own message, to peers that have answered CAPABILITIES: AppendEntries with all entries in two frames.
PACKED_APPEND: Final = b"zmqraft.append"
#: Our own message, to peers that have answered CAPABILITIES: the commit index without entries. No reply.
COMMIT_NOTICE: Final = b"zmqraft.commit"
#: Our own message, from clients to peers whose reply to CAPABILITIES offers it: asks for a read index.
READ_INDEX: Final = b"zmqraft.read"
#: Our own message, from peers that read the log like a client: asks for the request ids below the snapshot.
SNAPSHOT_REQUESTS: Final = b"zmqraft.requests"
#: Our own message, to peers that have answered CAPABILITIES: InstallSnapshot with the snapshot's context.
EXTENDED_INSTALL_SNAPSHOT: Final = b"zmqraft.snapshot"
#: Our own message, to peers that have answered CAPABILITIES: a heartbeat while a response is overdue.
PING: Final = b"zmqraft.ping"
#: Our own message, to peers that have answered CAPABILITIES: a part of a large request.
FRAGMENT: Final = b"zmqraft.fragment"
#: The first frame of our own response to a peer whose request was not handled. See `Protocols.REJECTION`.
REJECTED: Final = b"zmqraft.rejected"
#: Our own message, from an operator to a peer that waits for the other founders: start without them.
BOOTSTRAP: Final = b"zmqraft.bootstrap"
#: Our own message, to peers that have answered CAPABILITIES: the leader hands over to the peer that it names. No reply.
TRANSFER_NOTICE: Final = b"zmqraft.transfer"

#: Our own message, from clients and followers to leaders that are known to be ours: many updates at once.
UPDATES: Final = b"zmqraft.updates"
#: How many updates it can contain. With larger messages, clients and peers would wait for each other.
UPDATES_MAX: Final = 512
#: Stands for the identity of the client in updates for which no client waits: all but the last in a message with many,
#: and those from the programs of peers, which see the updates in the log. No socket can have this identity.
NOBODY: Final = b"\0own"
#: Our own message, from clients to peers whose type they know: asks for the peer's status.
PEER_STATUS: Final = b"zmqraft.status"
#: Our own message, from clients: which entries a consumer still needs.
CONSUMER_UPDATE: Final = b"zmqraft.consumer"
#: Our own message, from a follower to its leader: the follower's disk is nearly full. No reply. Peers of zmq-raft pass
#: it to their state machine.
DISK_NOTICE: Final = b"zmqraft.disk"

#: Our own message, from programs with replicated objects: a question to the objects of a peer. It changes nothing.
QUESTION: Final = b"replicated"
#: The first frame of our own reply to any message that the key of the sender does not allow. The second is the reason.
DENIED: Final = b"zmqraft.denied"

# Status of a ConfigUpdate reply.
CONFIG_NOT_LEADER: Final = 0
CONFIG_ACCEPTED: Final = 1
CONFIG_BAD: Final = 2
CONFIG_IN_PROGRESS: Final = 3
CONFIG_EXPIRED: Final = 4

# Status of a RequestEntries reply.
ENTRIES_NOT_LEADER: Final = 0
ENTRIES_LAST: Final = 1
ENTRIES_MORE: Final = 2
ENTRIES_SNAPSHOT: Final = 3

#: Message ids of peers: 1 to 3 bytes.
PEER_MESSAGE_ID_MAX: Final = 2**24 - 1
#: Message ids of clients: 1 to 4 bytes.
CLIENT_MESSAGE_ID_MAX: Final = 2**32 - 1

PORT_DEFAULT: Final = 8047

ELECTION_TIMEOUT_MIN_MS: Final = 200
ELECTION_TIMEOUT_MAX_MS: Final = 300
#: Added to the first election timeout after the start, so that a restarted peer listens first.
ELECTION_TIMEOUT_START_EXTRA_MS: Final = 300
#: A vote request without a reply is repeated after this time.
RPC_TIMEOUT_MS: Final = 50
#: An idle leader sends an empty AppendEntries this long after the last reply.
APPEND_ENTRIES_HEARTBEAT_INTERVAL_MS: Final = 70
#: An AppendEntries without a reply is repeated after this time: MIN without entries, MAX with entries and for
#: snapshots.
APPEND_ENTRIES_RPC_TIMEOUT_MIN_MS: Final = 70
APPEND_ENTRIES_RPC_TIMEOUT_MAX_MS: Final = 140

MAX_LOG_ENTRY_DATA_SIZE: Final = 10 * 1024 * 1024
#: An AppendEntries, a snapshot chunk and a reply to RequestEntries carry about this many bytes.
PEER_MSG_DATA_SIZE: Final = 65536
#: An AppendEntries to one of our own peers carries up to this many bytes, so that a whole batch needs one sync.
PACKED_APPEND_SIZE_MAX: Final = 4 * 1024 * 1024
#: The maximum number of entries in one reply to RequestEntries.
REQUEST_ENTRIES_COUNT_MAX: Final = 4096

REQUEST_ID_TTL_MS: Final = 8 * 3600 * 1000
REQUEST_ID_TTL_ACCEPT_MARGIN_MS: Final = 15 * 60 * 1000
#: Beyond this number, old request ids are forgotten early. This many take about 40 MB, and 20 MB in a snapshot.
REQUEST_ID_CACHE_MAX: Final = 1_000_000
REQUEST_ENTRIES_HIGH_WATERMARK: Final = 8000
REQUEST_ENTRIES_TTL_MS: Final = 5000
REQUEST_ENTRIES_PIPELINES: Final = 5
REQUEST_ENTRIES_SNAPSHOT_PIPELINES: Final = 2

#: zmq-raft has 16384. Each new file makes updates wait for several syncs.
INDEX_FILE_CAPACITY: Final = 65536
INDEX_FILE_CAPACITY_MAX: Final = 16777215
#: The entries in one index file have fewer bytes than this. If the next entry does not fit, a new file is started.
INDEX_FILE_DATA_SIZE_MAX: Final = 2**30 - 1
#: Keep this many old snapshots, old state files, and logs that a leader's snapshot has replaced. Their names contain
#: the date. Only operators need them, and each may be as large as the data itself.
ROTATED_FILES_MAX: Final = 2

BROADCAST_HEARTBEAT_INTERVAL_MS: Final = 500
#: The frames of a broadcast before its entries: secret, term, last applied index.
BROADCAST_HEAD_FRAMES: Final = 3
