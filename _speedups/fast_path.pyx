# cython: language_level=3
"""Compiled shortcuts for the common messages (docs/design.md, "Write path").

Each function is equivalent to the engine's general code, takes fewer steps, and defers every unusual case to it. The
pure-Python fallback is _fast_path.py. Import these functions from `zmqraft.server.engine.fast_path`.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from libc.stdint cimport int64_t, uint8_t, uint64_t

from zmqraft._speedups.frames cimport is_secret, load_uint
from zmqraft._speedups.log_index cimport EntryBatch

from zmqraft import constants
from zmqraft.errors import RemoteProtocolError

cdef int64_t INDEX_MAX = constants.INTEGER_MAX

cdef bytes _OK = b"\x01"
cdef bytes PACKED_APPEND = constants.PACKED_APPEND


cdef int64_t _uint(bytes frame) noexcept:
    """Return the integer in a frame, or -1 if it is invalid."""
    cdef Py_ssize_t size = PyBytes_GET_SIZE(frame)
    cdef uint64_t value
    if not 1 <= size <= 8:
        return -1
    value = load_uint(<uint8_t *> PyBytes_AS_STRING(frame), size)
    return <int64_t> value if value <= <uint64_t> INDEX_MAX else -1


def take_append(raft, requests, frames, EntryBatch entries, double now):
    """Handle a heartbeat or the next entries from the leader that this peer already follows.

    Returns the reply, or None, without side effects, for any other message. ``requests`` is the `InboundRpcs`. The
    pure-Python fallback always returns None.
    """
    cdef tuple known
    cdef list reply
    cdef bytes identity, message_id, type, secret, term_frame
    cdef Py_ssize_t count = len(frames)
    cdef int64_t term, last, commit_index
    known, reply = requests._last
    if raft.leader_id is None or len(reply) != 2 or (<bytes> reply[1]) != _OK or count not in (9, 11):
        return None
    identity, message_id, type, secret, term_frame = frames[0], frames[1], frames[2], frames[3], frames[5]
    if (type != b"+" or count != 9) if entries is not None else (type != (b"+" if count == 9 else PACKED_APPEND)):
        return None
    # Same connection, leader and term as the previous request, which was validated, but a new message id.
    if not (
        identity == known[0]
        and message_id != known[1]
        and 1 <= len(message_id) <= 3
        and known[2] == b"+"
        and is_secret(known[3], <uint8_t *> PyBytes_AS_STRING(secret), PyBytes_GET_SIZE(secret))
        and frames[4] == known[4]
        and term_frame == known[5]
        and frames[7] == term_frame
    ):
        return None
    log = raft.log
    term, last, commit_index = _uint(term_frame), log.last_index, _uint(frames[8])
    if term != raft.current_term or _uint(frames[6]) != last or commit_index < 0 or term != log.last_term:
        return None
    if count == 11:
        unpack = requests.unpack
        try:
            entries = unpack(0, frames[9], frames[10])
        except RemoteProtocolError:
            return None
    if entries is not None:
        runs, configs = entries.scan()
        if len(runs) != 1 or runs[0][1] != term or configs:
            return None
        entries = entries.part(0, entries.count)
        entries.first_index = last + 1
    step = raft.step_next_entries
    step(entries, commit_index, now)
    requests._last = ((identity, message_id, known[2], known[3], known[4], known[5]), reply)
    return [identity, message_id, reply[0], _OK]


def take_reply(raft, dict peers, peer_id, list frames, double now):
    """Handle a successful append response from a zmqraft follower. ``peers`` maps ids to `RemotePeer` objects.

    Returns the result of `Raft.step_append_reply`, or None, without side effects, for any other message. The
    pure-Python fallback always returns None.
    """
    cdef Py_ssize_t count = 1
    cdef int64_t commit_index, last_index
    cdef tuple request
    peer = peers.get(peer_id)
    if len(frames) != 3 or peer is None or frames[2] != _OK or _uint(frames[1]) != raft.current_term:
        return None
    progress, outstanding = peer.progress, peer.outstanding
    if progress is None or peer.append_size_max is None or peer.snapshot is not None or not outstanding:
        return None
    request = outstanding[0]
    if request[0][0][0] != frames[0]:
        if len(outstanding) < 2 or outstanding[1][0][0][0] != frames[0]:
            return None
        count = 2
    pending = progress.pending
    if len(pending) < count or now - <double> progress.last_contact > <double> raft._timing.election_min:
        return None
    close = peer.close_requests
    close(count, now)
    progress.last_contact = now
    heartbeat = raft._next_heartbeat
    progress.heartbeat_at = heartbeat(now)
    update, commit = progress.maybe_update, raft._maybe_commit
    commit_index, last_index = raft.commit_index, raft.log.last_index
    if update(count) and <int64_t> progress.match > commit_index and commit():
        return True
    if <int64_t> progress.next <= last_index or progress.read_sent < raft._newest_read:
        return True
    if pending or <int64_t> progress.commit_sent >= commit_index:
        return False
    plan = progress.plan_notice
    return plan(commit_index, now, raft._timing.commit_notice)


def has_to_send(raft, dict peers, double now, bint entries_only):
    """Return whether a leader may have messages for its followers now."""
    cdef int64_t last = raft.log.last_index, next
    cdef Py_ssize_t count
    for peer in peers.values():
        count = len(peer.outstanding)
        if count and now >= <double> peer.deadline:
            return True
        if count > 1 or (count and peer.append_size_max is None):
            continue
        progress = peer.progress
        if progress is None or peer.snapshot is not None:
            return True
        next = progress.next
        if next <= last:
            return True
        if entries_only:
            continue
        if progress.read_sent < raft._newest_read:
            return True
        if progress.pending:
            continue
        if now >= <double> progress.heartbeat_at or peer.append_size_max is None:
            return True
        plan = progress.plan_notice
        if plan(raft.commit_index, now, raft._timing.commit_notice):
            return True
    return False


def deadline_of(raft, dict peers, double now):
    """Return when `Raft.tick`, `Raft.message_to` or a retransmission is next due, if no message arrives first.

    ``peers`` maps ids to `RemotePeer` objects.
    """
    cdef str role = raft.role._value_
    cdef double deadline, other
    if role == "leader":
        deadline = raft._quorum_until
        for progress in (<dict> raft.progress).values():
            deadline = min(deadline, <double> progress.leaves_at)
            if not progress.pending and progress.state._value_ != "snapshot":
                other = min(<double> progress.heartbeat_at, <double> progress.notice_at)
                deadline = min(deadline, other)
    elif role == "follower":
        deadline = raft._election_at
    else:
        deadline = raft.next_deadline(now)
    for peer in peers.values():
        other = min(<double> peer.deadline, <double> peer.snapshot_at)
        deadline = min(deadline, other)
    return deadline
