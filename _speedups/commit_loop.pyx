# cython: language_level=3, cdivision=True
"""Replicates and commits entries without the GIL, so that a busy application does not delay writes.

The loop stands in for the Python engine while the cluster is *steady*: the leader is known, and only updates, calls,
reads, entries and acknowledgments arrive. For anything else, it *leaves*, and the engine continues.

The engine is the specification, so read `Host.begin` and `Host.finish` first. Where a docstring here says "like", the
two must behave the same. The simulator checks that the traces with and without the loop are equal.

The rules:

1. `_load` copies the engine's state. From then until `leave`, the loop owns that state and the end of the log. One
   thread runs both, so there are no locks, except inside the queues to other threads.
2. A step that cannot do all of its work returns False, at a point where the engine can finish the iteration without
   repeating or losing an effect. So the loop never rejects, drops or retries anything.
3. `publish` writes the copied state back, and `leave` also hands over unfinished work. The queues are shared.
4. A follower acknowledges an entry, and a leader counts its own copy, only after the sync. A failed write or sync
   stops the peer.
5. The loop leaves at every deadline of the engine, at least twice per second. So a leader whose Python threads are
   stuck cannot keep its leadership with heartbeats from here.

An iteration has these steps. `_begin` runs the first two, and `_finish` the others.

    step       follower                             leader
    receive    check appends and commit notices     count acknowledgments; take updates, calls and reads
    begin      write the entries                    release replies; propose a batch, and send it
    persist    sync                                 write and sync
    conclude   acknowledge; submit entries          release replies; submit entries; send the rest
"""

cimport cython
from libc.math cimport INFINITY, ceil, fabs
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.stdlib cimport free, realloc
from libc.string cimport memcpy, memmove

from zmqraft._speedups.checksums cimport entry_checksum
from zmqraft._speedups.frames cimport (
    ENTRY_HEADER_SIZE,
    ENTRY_TYPE_OFFSET,
    REQUEST_ID_SIZE,
    Span,
    bytes_of,
    is_equal,
    is_secret,
    load_uint,
    span_of,
    store_uint,
    table_item,
)
from zmqraft._speedups.log_index cimport BatchBuilder, EntryBatch, copy_batch, entry_term
from zmqraft._speedups.loop_io cimport LINKS_MAX, ROUTER, LoopIo, Message
from zmqraft._speedups.queues cimport (
    CALL_ADDED,
    CALL_FRAMES,
    CALL_IDENTITY,
    CALL_MESSAGE_ID,
    ApplyQueue,
    CommandQueue,
    QueuedCall,
    QueuedProposal,
    Read,
    ReadQueue,
    free_call,
    free_read,
)
from zmqraft._speedups.request_index cimport RequestIndex
from zmqraft._speedups.router cimport IDENTITY_SIZE_MAX, Acknowledgement, ReplyQueue, RequestReader, pack_index

from zmqraft import constants

cdef enum:
    # The loop leaves before one of these buffers can overflow.
    EVENTS_MAX = 1024
    EVENTS_PER_ITERATION = 4
    ACKNOWLEDGMENTS_MAX = 64
    INDEX_READS_MAX = 64
    TAIL_SIZE_MAX = 8 * 1024 * 1024
    # The loop does not start if it would have to copy more bytes of entries than this.
    LOADED_SIZE_MAX = 2 * 1024 * 1024
    # The number of updates that an iteration reads, so that a flood cannot delay heartbeats.
    UPDATES_PER_ITERATION = 4096
    # The pending reads of one key from which its further ones go to the engine, which enforces the key's budget.
    KEY_READS_MAX = 64
    MESSAGE_ID_SIZE_MAX = 3

# Copies of the window in remote_peer.py, `EntryType.STATE`, `KeyRole`, and the marks in checksum_segment.py. A compiled
# module cannot import those layers, so tests/unit/test_fallbacks.py compares the values.
cdef enum:
    WINDOW = 2
    STATE = 0
    ROLE_READER = 1
    ROLE_WRITER = 2
    ROLE_PEER = 4
    MARK_NONE = 0
    MARK_DURABLE = 1
    MARK_SYNCING = 2

# The frames of a request on the ROUTER. From LEADER_ID on, they are those of an append.
cdef enum:
    IDENTITY
    MESSAGE_ID
    TYPE
    SECRET
    LEADER_ID
    TERM
    PREV_INDEX
    PREV_TERM
    COMMIT_INDEX
    ENTRIES

cdef enum:
    NOTICE_COMMIT_INDEX = 6
    # The first frame after the secret in a client's request.
    PAYLOAD = 4

# The frames of a follower's reply to an append, and their number.
cdef enum:
    REPLY_MESSAGE_ID
    REPLY_TERM
    REPLY_SUCCESS
    REPLY_FRAMES

cdef int64_t INTEGER_MAX = constants.INTEGER_MAX
cdef int64_t MESSAGE_ID_COUNT = constants.PEER_MESSAGE_ID_MAX + 1
cdef Py_ssize_t APPEND_SIZE_MAX = constants.PACKED_APPEND_SIZE_MAX
cdef Py_ssize_t ECHOED_ID_SIZE_MAX = constants.ECHOED_ID_SIZE_MAX
# A step of the wall clock above this many seconds is left to `WallClock`.
cdef double CLOCK_STEP_MAX = 1.0

# A span does not own its bytes. This keeps them alive, even while the interpreter shuts down.
cdef list CONSTANTS = [*vars(constants).values()]
cdef Span APPEND = span_of(constants.APPEND_ENTRIES), PACKED_APPEND = span_of(constants.PACKED_APPEND)
cdef Span NOTICE = span_of(constants.COMMIT_NOTICE), NOTICE_ID = span_of(b"\0"), SUCCESS = span_of(b"\x01")
cdef Span UPDATE = span_of(constants.REQUEST_UPDATE), UPDATES = span_of(constants.UPDATES)
cdef Span APPLY = span_of(constants.APPLY), QUERY = span_of(constants.QUERY)
cdef Span CALL = span_of(constants.OBJECT_CALL), OBJECT_QUERY = span_of(constants.OBJECT_QUERY)
cdef Span READ_INDEX = span_of(constants.READ_INDEX)


# --- state ------------------------------------------------------------------------------------------------------------


# The engine's settings and constants, from `Host.use_commit_loop`. Times are in seconds, and sizes in bytes.
cdef struct LoopConfig:
    double election_min, election_max, heartbeat, heartbeat_slot, commit_notice, heartbeat_timeout
    double stall, accept_after, write_window, transfer_time, bandwidth_ttl, measure_interval
    # The range of valid request ids around the wall clock, or infinity.
    double id_age_max, id_lead_max
    double background_size_min
    Py_ssize_t entry_size_max, message_size_max, append_size_min, batch_size_min, fragment_size_min
    Py_ssize_t uncommitted_count_max, uncommitted_size_max, overload_count_min
    Py_ssize_t apply_size_max, apply_queue_size_max, reply_size_max

# The newest file of the log; see `LogTail`.
cdef struct TailFile:
    int64_t data_offset, checksums_offset, table_offset
    int64_t entry_count, capacity, data_size, data_size_max
    int64_t allocated, allocation_size, spare_count
    bint is_dirty, is_syncing

# An append in flight: the fields of a `SentRequest` and of its `PendingAppend`.
cdef struct Append:
    int64_t message_id, prev_index, last_index, commit_index, read
    Py_ssize_t size
    double timeout, sent_at

# The leader's view of one follower: the fields of its `Progress` and its `RemotePeer`, which describe them.
cdef struct Follower:
    Span id
    # If False, the engine is waiting for this follower, and the loop only counts it in quorums.
    bint is_replicating
    bint has_capacity
    int64_t match, next, commit_sent, awaited_index, read_sent, read_acknowledged
    double heartbeat_at, notice_at, last_contact
    Append requests[WINDOW]
    int request_count
    int64_t message_count, send_seq
    Py_ssize_t append_size, append_size_max
    double deadline, measure_at, round_trip, latency, replied_at, large_reply_at
    # What has happened since the last `publish`, and in this iteration.
    bint has_changed, has_replied, was_sent_to

# What the engine's metrics and timers must learn of, in order.
cdef enum EventKind:
    PROPOSED
    COMMITTED
    SYNCED
    SLOW_WRITE

cdef struct Event:
    EventKind kind
    double now, seconds
    int64_t first_index, last_index

# A proposed batch whose clients get an "accepted" reply unless it is applied by the deadline.
cdef struct UnappliedBatch:
    double deadline
    int64_t last_index

# Room for a frame of up to 8 bytes, such as an integer or a message id.
cdef struct ShortFrame:
    uint8_t data[8]
    Py_ssize_t size

# A ReadIndex request that waits for a quorum: an item of `ClientRequests._reads`.
cdef struct IndexRead:
    ShortFrame identity, message_id
    int64_t number, index


cdef inline void copy_into(ShortFrame *target, Span frame) noexcept nogil:
    memcpy(target.data, frame.start, frame.size)
    target.size = frame.size


cdef inline Span span_in(ShortFrame *frame) noexcept nogil:
    return Span(&frame.data[0], frame.size)


cdef inline Span encode(ShortFrame *target, uint64_t value) noexcept nogil:
    """Return the frame for an integer. It is valid for as long as ``target`` is."""
    target.size = 1
    while target.size < 8 and value >> (8 * target.size):
        target.size += 1
    store_uint(target.data, value, target.size)
    return span_in(target)


cdef inline int64_t decode(Span frame) noexcept nogil:
    """Return the integer in a frame, or -1 if it is invalid."""
    if not 1 <= frame.size <= 8:
        return -1
    cdef uint64_t value = load_uint(frame.start, frame.size)
    return <int64_t> value if value <= <uint64_t> INTEGER_MAX else -1


cdef bytes frame_of(uint64_t value):
    cdef ShortFrame number
    return bytes_of(encode(&number, value))


cdef double quorum_value(double *values, int count) noexcept nogil:
    """Return the highest value that a majority has reached. Indexes are exact, because they are below 2**53."""
    cdef int position, other
    for position in range(1, count):
        other = position
        while other and values[other - 1] > values[other]:
            values[other - 1], values[other] = values[other], values[other - 1]
            other -= 1
    return values[(count - 1) // 2]


@cython.final
cdef class CommitLoop:
    """Runs iterations in place of a host's engine.

    Args:
        host: The `Host`.
        config: The fields of `LoopConfig`.
        io: The `LoopIo`.
        is_stepped: Whether `begin` returns after the first half of each iteration, as the simulator needs it.
    """

    cdef object _host, _engine, _raft, _apply_inline
    cdef LoopIo _io
    cdef ApplyQueue _applier
    cdef LoopConfig _config
    cdef bint _is_stepped, _is_inline, _is_exclusive
    # The message type of the state machine's queries.
    cdef Span _query_type
    #: Whether the loop owns the state.
    cdef readonly bint is_active
    #: The number of entries that the loop has written to the log.
    cdef readonly int64_t entry_count

    # Raft. Other threads may read the commit index.
    cdef readonly int64_t commit_index
    cdef bint _is_leader
    # An entry is appended to the tail, written, synced, submitted to the state machine once committed, and applied.
    cdef int64_t _term, _last_index, _written_index, _synced_index, _submitted_index, _applied_index
    # Keeps alive the bytes objects that the spans point into.
    cdef list _span_owners
    cdef Span _secret, _leader_id, _term_frame

    # The entries from _tail_index on, which are all that the loop may have to send or to submit.
    cdef BatchBuilder _tail
    cdef int64_t _tail_index
    cdef TailFile _file
    # The last index that the engine's log knows, and the number of writes after it.
    cdef int64_t _published_index, _write_count
    # Holds one table of offsets or checksums at a time.
    cdef uint8_t *_scratch
    cdef Py_ssize_t _scratch_size
    # What the log was doing, if an exception comes from there.
    cdef bint _is_writing, _is_syncing

    # When the loop must wake up, and when the engine's next timer is due.
    cdef double _deadline, _engine_deadline
    # From this time on, every iteration belongs to the engine.
    cdef double _expires_at
    # From this time on, the host runs its maintenance if `_progress` has changed since the last one.
    cdef double _maintenance_at
    cdef int64_t _maintained_progress
    # The clocks when this iteration woke up, their expected difference, and when it had received its messages.
    cdef double _now, _wall_seconds, _clock_offset, _started_at
    cdef Event _events[EVENTS_MAX]
    cdef int _event_count

    # The follower.
    cdef Span _leader_identity
    cdef int64_t _verified_index
    cdef double _election_at, _election_timeout, _timeout_extension, _leader_contact_at
    cdef ShortFrame _last_message_id
    # The message ids of the appends to acknowledge after the sync.
    cdef ShortFrame _acknowledgments[ACKNOWLEDGMENTS_MAX]
    cdef int _acknowledgment_count

    # The leader.
    cdef Follower _followers[LINKS_MAX]
    cdef int _follower_count
    cdef list _peers
    cdef RequestReader _reader
    cdef ReplyQueue _replies
    cdef CommandQueue _commands
    cdef ReadQueue _reads
    cdef IndexRead _index_reads[INDEX_READS_MAX]
    cdef int _index_read_count
    # Whether clients have so few unread replies that the loop may send more without backpressure.
    cdef bint _is_unread_low
    # The state of `Raft.begin_read`, and the number of the oldest read that waits in the engine, or 0.
    cdef bint _has_sent_append
    cdef int64_t _newest_read, _oldest_read
    # For the metrics: the reads served since `publish`, and the index of the last COMMITTED event.
    cdef int64_t _read_count, _recorded_index
    cdef double _quorum_until, _stalled_at
    # The last index that a reader's request has seen, and until when the write of that entry makes read budgets apply.
    cdef int64_t _budgeted_index
    cdef double _budgeted_until
    cdef UnappliedBatch _unapplied[2 * EVENTS_MAX]
    cdef int _unapplied_start, _unapplied_end
    # The background sync: its last index, or 0, and its deadline. Also the bytes that no sync covers yet.
    cdef int64_t _sync_index, _unsynced_size
    cdef double _sync_deadline

    def __init__(self, host, dict config not None, LoopIo io not None, bint is_stepped):
        self._host, self._engine, self._raft = host, host.engine, host.engine.raft
        self._config, self._io, self._is_stepped = config, io, is_stepped
        self._applier, self._apply_inline = host.apply_queue, host.apply_inline
        self._is_inline, self._is_exclusive = host.machine.is_inline, host.machine.is_exclusive
        self._query_type = OBJECT_QUERY if self._is_exclusive else QUERY

    def __dealloc__(self):
        free(self._scratch)

    # --- iterations ---------------------------------------------------------------------------------------------------

    def begin(self):
        """Run iterations for as long as possible, loading the engine's state first if necessary.

        Returns:
            True if the first half of an iteration is done. Otherwise the engine must begin one, and the loop has left.
        """
        cdef bint has_begun = False
        if not self.is_active and not self._load():
            return False
        try:
            with nogil:
                while self._begin():
                    has_begun = self._is_stepped or not self._finish()
                    if has_begun:
                        break
        except BaseException as error:
            self._fail(error)
            raise
        if has_begun and self._is_stepped:
            self.publish()
        else:
            self.leave()
        return has_begun

    def finish(self):
        """Run the second half of a stepped iteration. Return False if the engine must, and the loop has left."""
        cdef bint has_finished = False
        try:
            has_finished = self.is_active and self._finish()
        except BaseException as error:
            self._fail(error)
            raise
        if has_finished:
            self.publish()
        else:
            self.leave()
        return has_finished

    cdef int _fail(self, error) except -1:
        """Leave after an exception. If it came from the log, fail the log, which raises StorageFailedError."""
        self.leave()
        if self._is_writing:
            self._engine.log.write_failed(f"append entries {self._written_index + 1} to {self._last_index}", error)
        elif self._is_syncing:
            self._engine.log.write_failed("sync", error)
        return 0

    cdef bint _begin(self) except -1 nogil:
        """Wait for work, and run the steps "receive" and "begin", like `Host.begin`."""
        cdef int position
        if not self._io.wait(self._deadline):
            return False
        cdef double now = self._io.now(), wall_seconds = self._io.wall_seconds()
        if (
            now >= self._expires_at
            or now > self._deadline + self._config.stall
            or fabs(wall_seconds - now - self._clock_offset) > CLOCK_STEP_MAX
            or self._event_count + EVENTS_PER_ITERATION > EVENTS_MAX
            or self._unapplied_end == 2 * EVENTS_MAX
            or self._tail.used() > TAIL_SIZE_MAX
        ):
            return False
        self._now, self._wall_seconds = now, wall_seconds
        if not self._receive(now):
            return False
        self._on_applied(self._applier.get_applied_index())
        self._started_at = now = self._io.now()
        if self._is_engine_due(now):
            return False
        if not self._is_leader:
            return self._write()
        for position in range(self._follower_count):
            self._followers[position].was_sent_to = False
        if self._reads is not None and self._reads.needs_stamp():
            self._reads.stamp_reads(self._begin_read(), self.commit_index)
        return self._release_replies() and self._accept_proposals() and self._check_quorum(now) and self._propose(now)

    cdef bint _finish(self) except -1 nogil:
        """Run the steps "persist" and "conclude", like `Host.finish`."""
        cdef double now = self._io.now()
        cdef bint is_slow = now - self._started_at > min(self._config.stall, self._config.election_min / 2)
        if is_slow or self._is_engine_due(now) or not self._persist(now):
            return False
        return self._conclude(self._io.now())

    cdef bint _is_engine_due(self, double now) noexcept nogil:
        """Return whether a timer has expired that only the engine can handle."""
        cdef int position
        if now >= self._expires_at:
            return True
        if not self._is_leader:
            return now >= self._election_at
        for position in range(self._follower_count):
            if now >= self._followers[position].deadline:
                return True
        return now >= self._accept_deadline()

    cdef bint _conclude(self, double now) except -1 nogil:
        """Send and submit what the sync has made durable or committed, and set the next deadline."""
        if self._is_leader:
            if self._has_confirmed_read() or not self._can_replicate(now, self._last_index + 1):
                return False
            if not self._release_replies():
                return False
        self._send_acknowledgments()
        self._serve_index_reads()
        if not self._submit():
            return False
        self._send_acknowledgments()  # An inline state machine has just applied more updates.
        cdef bint is_maintenance_due = now >= self._maintenance_at and self._progress() != self._maintained_progress
        if is_maintenance_due or self._needs_preallocation():
            return False
        if self._is_leader:
            if self.commit_index > self._recorded_index:
                self._record(Event(kind=COMMITTED, now=now, seconds=0, first_index=0, last_index=self.commit_index))
                self._recorded_index = self.commit_index
            self._send_remaining(now)
        self._deadline = self._next_deadline()
        return True

    cdef inline int64_t _progress(self) noexcept nogil:
        """Return a number that grows whenever an entry is appended or applied."""
        return self._last_index + self._applied_index

    cdef inline void _record(self, Event event) noexcept nogil:
        self._events[self._event_count] = event
        self._event_count += 1

    cdef double _next_deadline(self) noexcept nogil:
        """Return when the next timer is due, like `Engine.next_deadline`."""
        cdef Follower *follower
        cdef int position
        if not self._is_leader:
            return min(self._engine_deadline, self._election_at)
        cdef double deadline = min(self._engine_deadline, self._quorum_until, self._accept_deadline())
        if 0 < self._sync_index <= self.commit_index:
            deadline = min(deadline, self._sync_deadline)
        for position in range(self._follower_count):
            follower = &self._followers[position]
            deadline = min(deadline, follower.deadline)
            if follower.is_replicating and follower.request_count == 0:
                deadline = min(deadline, follower.heartbeat_at, follower.notice_at)
        return deadline

    # --- receiving ----------------------------------------------------------------------------------------------------

    cdef bint _receive(self, double now) except -1 nogil:
        """Handle the available messages. Return False at the first one that belongs to the engine."""
        cdef Message *message = &self._io.message
        cdef Py_ssize_t count_max = self._reader.batch.count + UPDATES_PER_ITERATION
        cdef bint is_handled
        while self._reader.batch.count < count_max and self._io.receive():
            if message.source != ROUTER:
                is_handled = self._on_reply(&self._followers[message.source], message, now)
            elif not self._is_authentic(message):
                is_handled = False
            elif self._is_leader:
                is_handled = self._on_client_request(message, now)
            else:
                is_handled = self._on_leader_request(message, now)
            if not is_handled:
                return False
            self._io.consume()
        return True

    cdef bint _is_authentic(self, Message *message) noexcept nogil:
        cdef Py_ssize_t position, size = 0
        for position in range(message.count):
            size += message.frames[position].size + ENTRY_HEADER_SIZE + 1
        return (
            message.count > SECRET
            and size <= self._config.message_size_max
            and 0 < message.frames[MESSAGE_ID].size <= ECHOED_ID_SIZE_MAX
            and is_secret(self._secret, message.frames[SECRET])
        )

    # --- the follower -------------------------------------------------------------------------------------------------

    cdef bint _on_leader_request(self, Message *message, double now) except -1 nogil:
        """Handle a request on the connection that the engine has already accepted from the leader of this term."""
        cdef Span *frames = message.frames
        cdef int64_t commit_index
        if not (
            message.count > NOTICE_COMMIT_INDEX
            and message.role >= ROLE_PEER
            and message.is_reported
            and is_equal(frames[IDENTITY], self._leader_identity)
            and frames[MESSAGE_ID].size <= MESSAGE_ID_SIZE_MAX
            and is_equal(frames[LEADER_ID], self._leader_id)
            and is_equal(frames[TERM], self._term_frame)
        ):
            return False
        if is_equal(frames[TYPE], NOTICE):
            commit_index = decode(frames[NOTICE_COMMIT_INDEX]) if message.count == NOTICE_COMMIT_INDEX + 1 else -1
            if commit_index < 0:
                return False
        else:
            commit_index = decode(frames[COMMIT_INDEX]) if message.count > COMMIT_INDEX else -1
            if commit_index < 0 or not self._on_append(frames, message.count - ENTRIES):
                return False
        self._leader_contact_at = now
        self._election_at = now + self._election_timeout + self._timeout_extension
        self.commit_index = max(self.commit_index, min(commit_index, self._verified_index))
        return True

    cdef bint _on_append(self, Span *frames, int entry_frame_count) except -1 nogil:
        """Accept a heartbeat, or entries that continue the log (figure 2 of the Raft paper, AppendEntries)."""
        cdef Span message_id = frames[MESSAGE_ID]
        cdef Py_ssize_t count = self._tail.count
        cdef bint is_valid
        if (
            decode(frames[PREV_INDEX]) != self._last_index
            or not is_equal(frames[PREV_TERM], self._term_frame)
            or is_equal(message_id, span_in(&self._last_message_id))
            or self._acknowledgment_count == ACKNOWLEDGMENTS_MAX
        ):
            return False
        if is_equal(frames[TYPE], APPEND):
            is_valid = entry_frame_count == 0 or (entry_frame_count == 1 and self._add_entry(frames[ENTRIES]))
        else:
            is_valid = is_equal(frames[TYPE], PACKED_APPEND) and entry_frame_count == 2
            is_valid = is_valid and self._add_packed(frames[ENTRIES], frames[ENTRIES + 1])
        if not is_valid or self._tail_index + self._tail.count > INTEGER_MAX:
            self._tail.count = count
            return False
        self._verified_index = self._last_index = self._tail_index + self._tail.count - 1
        copy_into(&self._last_message_id, message_id)
        self._acknowledgments[self._acknowledgment_count] = self._last_message_id
        self._acknowledgment_count += 1
        return True

    cdef bint _add_packed(self, Span table, Span data) except -1 nogil:
        cdef Py_ssize_t position, start = 0, end
        for position in range(table.size // 4):
            end = table_item(table, position)
            if not (start < end <= data.size and self._add_entry(Span(data.start + start, end - start))):
                return False
            start = end
        return table.size % 4 == 0 and start == data.size

    cdef bint _add_entry(self, Span entry) except -1 nogil:
        """Add an entry to the tail, if it is an update of the current term."""
        return (
            entry.size > ENTRY_HEADER_SIZE
            and entry.start[ENTRY_TYPE_OFFSET] == STATE
            and entry_term(entry.start) == <uint64_t> self._term
            and self._tail.add_frame(entry.start, entry.size) == 0
        )

    # --- the leader: requests -----------------------------------------------------------------------------------------

    cdef bint _on_client_request(self, Message *message, double now) except -1 nogil:
        """Queue a read, a call or an update. Return False if the engine must decide on it."""
        cdef Span *frames = message.frames
        cdef Span call[CALL_FRAMES]
        if not message.is_from_known_client:
            return False
        if is_equal(frames[TYPE], self._query_type) or is_equal(frames[TYPE], READ_INDEX):
            return self._on_read(message, now)
        if message.role < ROLE_WRITER:
            return False
        if self._is_exclusive:
            if not (is_equal(frames[TYPE], CALL) and message.count == PAYLOAD + 2 and self._is_unread_low):
                return False
            call[:] = [frames[IDENTITY], frames[MESSAGE_ID], message.key, frames[PAYLOAD], frames[PAYLOAD + 1]]
            return self._commands is not None and self._commands.add_call(call, now) == CALL_ADDED
        if frames[IDENTITY].size > IDENTITY_SIZE_MAX:
            return False
        self._limit_updates()
        if is_equal(frames[TYPE], UPDATES) or is_equal(frames[TYPE], APPLY):
            return message.count == PAYLOAD + 2 and self._reader.offer_many(frames, True)
        return (
            is_equal(frames[TYPE], UPDATE)
            and message.count == PAYLOAD + 1
            and self._reader.offer_one(frames[IDENTITY], frames[MESSAGE_ID], frames[SECRET], frames[PAYLOAD])
        )

    cdef bint _on_read(self, Message *message, double now) except -1 nogil:
        """Begin a query, a refresh, or a ReadIndex request; see `Engine.queue_read` and `ClientRequests._add_read`."""
        cdef Span *frames = message.frames
        cdef Span read[CALL_FRAMES]
        cdef IndexRead *item = &self._index_reads[self._index_read_count]
        cdef Py_ssize_t count_max = KEY_READS_MAX if message.key.size else INTEGER_MAX
        if message.role < ROLE_READER or self._io.has_waiting_reads or not self._is_unread_low:
            return False
        # The query worker charges a key for its queries. Only the engine charges a reader for its other reads.
        if message.role == ROLE_READER and not (message.count == PAYLOAD + 2 and frames[PAYLOAD + 1].size):
            if self._last_index != self._budgeted_index:
                self._budgeted_index, self._budgeted_until = self._last_index, now + self._config.write_window
            if now < self._budgeted_until:
                return False
        if is_equal(frames[TYPE], self._query_type):
            if message.count != PAYLOAD + 2 or self._reads is None or not self._reads.is_query(frames[PAYLOAD]):
                return False
            read[:] = [frames[IDENTITY], frames[MESSAGE_ID], message.key, frames[PAYLOAD], frames[PAYLOAD + 1]]
            # If the queue declines, the engine begins the same read number.
            return self._reads.add_read(read, self._begin_read(), self.commit_index, now, count_max) == CALL_ADDED
        if (
            message.count != PAYLOAD
            or self._oldest_read
            or self._index_read_count == INDEX_READS_MAX
            or max(frames[IDENTITY].size, frames[MESSAGE_ID].size) > <Py_ssize_t> sizeof(item.identity.data)
        ):
            return False
        copy_into(&item.identity, frames[IDENTITY])
        copy_into(&item.message_id, frames[MESSAGE_ID])
        item.number, item.index = self._begin_read(), self.commit_index
        self._index_read_count += 1
        return True

    cdef int64_t _begin_read(self) noexcept nogil:
        """Return the read number that a quorum must acknowledge to confirm a new read, like `Raft.begin_read`."""
        self._newest_read += self._has_sent_append
        self._has_sent_append = False
        return self._newest_read

    cdef void _limit_updates(self) noexcept nogil:
        """Let the reader take the updates that `ClientRequests` would accept, judging by the local clock alone."""
        cdef double expired_until = self._reader.index.forgotten
        self._reader.set_limits(
            max(self._wall_seconds - self._config.id_age_max, expired_until),
            self._wall_seconds + self._config.id_lead_max,
            min(self._config.uncommitted_count_max, self._config.overload_count_min) - self._reader.waiting.live_count,
            self._config.uncommitted_size_max // 2 - self._reader.waiting.size,
        )

    cdef bint _accept_proposals(self) except -1 nogil:
        """Add the executor's entries to the next batch; see `Engine.accept_proposals`."""
        cdef QueuedProposal *proposal
        cdef Py_ssize_t position
        cdef int64_t index = 0
        while self._commands is not None:
            proposal = self._commands.peek_proposal()
            if proposal is NULL:
                break
            if not self._can_accept(proposal):
                return False
            for position in range(proposal.payloads.count):
                index = self._reader.add_local(proposal.payloads.spans[position])
            for position in range(proposal.member_ids.count):
                self._request_commit_notice(proposal.member_ids.spans[position], index)
            self._commands.accept_proposal(index)
        return True

    cdef bint _can_accept(self, QueuedProposal *proposal) noexcept nogil:
        cdef Py_ssize_t position
        for position in range(proposal.payloads.count):
            if not 0 < proposal.payloads.spans[position].size <= self._config.entry_size_max:
                return False
        return (
            proposal.payloads.count > 0
            and self._reader.waiting.live_count < self._config.uncommitted_count_max
            and self._reader.waiting.size < self._config.uncommitted_size_max
        )

    cdef void _request_commit_notice(self, Span member_id, int64_t index) noexcept nogil:
        """Have a follower notified as soon as ``index`` is committed, because its application is waiting."""
        cdef Follower *follower
        cdef int position
        for position in range(self._follower_count):
            follower = &self._followers[position]
            if is_equal(follower.id, member_id):
                if follower.awaited_index <= follower.commit_sent < index:
                    follower.notice_at -= self._config.commit_notice
                follower.awaited_index = max(follower.awaited_index, index)
                follower.has_changed = True

    cdef bint _release_replies(self) except -1 nogil:
        """Send the replies to the committed calls. Large ones belong to the engine, which tracks their memory."""
        cdef QueuedCall call
        cdef Span identity, message_id
        cdef int result = 1
        cdef Py_ssize_t size_max = self._config.reply_size_max if self._is_unread_low else 0
        while self._commands is not None and result > 0:
            result = self._commands.release_call(self.commit_index, size_max, &call)
            if result > 0:
                identity, message_id = call.frames.spans[CALL_IDENTITY], call.frames.spans[CALL_MESSAGE_ID]
                try:
                    if identity.size:
                        self._reply(identity, message_id, call.reply.spans[0])
                finally:
                    free_call(&call)
        if result >= 0 and self._reads is not None:
            self._release_reads()
        return result >= 0

    cdef int _release_reads(self) except -1 nogil:
        """Reply to confirmed reads, like `Engine.take_confirmed_reads`. Large and local replies need the GIL."""
        cdef Span identity, message_id, reply
        cdef Read *item
        self._reads.release_reads(self._confirmed_read(), &item)
        try:
            while item is not NULL:
                identity, message_id = item.call.frames.spans[CALL_IDENTITY], item.call.frames.spans[CALL_MESSAGE_ID]
                reply = item.call.reply.spans[0]
                self._read_count += 1
                if identity.size and reply.size < self._config.reply_size_max and self._is_unread_low:
                    self._reply(identity, message_id, reply)
                else:
                    self._io.touch_router()
                    with gil:
                        self._host.reply_to_read([bytes_of(identity), bytes_of(message_id), bytes_of(reply)])
                        self._is_unread_low = self._engine.unread.is_low
                item = free_read(item)
        finally:
            while item is not NULL:
                item = free_read(item)
        return 0

    cdef int _serve_index_reads(self) except -1 nogil:
        """Reply to the ReadIndex requests that a quorum has confirmed, like `ClientRequests.serve_reads`."""
        cdef IndexRead *item = &self._index_reads[0]
        cdef ShortFrame index
        cdef int64_t confirmed = self._confirmed_read() if self._index_read_count else 0
        while self._index_read_count and item.number <= confirmed:
            self._reply(span_in(&item.identity), span_in(&item.message_id), encode(&index, item.index))
            self._read_count += 1
            self._index_read_count -= 1
            memmove(item, item + 1, self._index_read_count * sizeof(IndexRead))
        return 0

    cdef int _reply(self, Span identity, Span message_id, Span reply) except -1 nogil:
        cdef Span frames[3]
        frames[:] = [identity, message_id, reply]
        return self._io.send(ROUTER, frames, 3, True)

    cdef double _accept_deadline(self) noexcept nogil:
        """Return when the oldest unapplied batch needs its "accepted" replies, and forget the applied batches."""
        while self._unapplied_start < self._unapplied_end:
            if self._unapplied[self._unapplied_start].last_index > self._applied_index:
                return self._unapplied[self._unapplied_start].deadline
            self._unapplied_start += 1
        return INFINITY

    # --- the leader: replication --------------------------------------------------------------------------------------

    cdef bint _propose(self, double now) except -1 nogil:
        """Append the next batch, and send entries before they are written (thesis §10.2.1)."""
        cdef int64_t first_new = self._last_index + 1
        cdef Py_ssize_t count = self._reader.batch.count if self._can_send() else 0
        cdef Follower *follower
        cdef int position
        if count:
            self._tail.extend(self._reader.batch.data, self._reader.batch.offsets, count)
            self._last_index += count
        if not self._can_replicate(now, first_new):
            self._tail.count -= count
            self._last_index -= count
            return False
        if count:
            self._remember_ids(first_new)
            self._reader.begin_batch(self._last_index + 1)
            self._record(Event(kind=PROPOSED, now=now, seconds=0, first_index=first_new, last_index=self._last_index))
            self._unapplied[self._unapplied_end] = UnappliedBatch(now + self._config.accept_after, self._last_index)
            self._unapplied_end += 1
        for position in range(self._follower_count):
            follower = &self._followers[position]
            if follower.is_replicating and follower.has_capacity and follower.next <= self._last_index:
                self._send_append(position, self._append_end(follower, first_new), now)
        return True

    cdef int _remember_ids(self, int64_t first_index) except -1 nogil:
        """Deduplicate against the new entries until the log has indexed them."""
        cdef int64_t index
        for index in range(first_index, self._last_index + 1):
            self._reader.unindexed.insert_c(self._entries(index, index).start, index)
        return 0

    cdef bint _can_send(self) noexcept nogil:
        """Return whether a link has capacity. Until then, updates accumulate, so that they share one sync."""
        cdef int position
        for position in range(self._follower_count):
            if self._followers[position].has_capacity:
                return True
        return self._follower_count == 0

    cdef inline int64_t _append_end(self, Follower *follower, int64_t first_new) noexcept nogil:
        """Return the last index of the next append. It has either written or unwritten entries, never both."""
        return self._last_index if follower.next >= first_new else first_new - 1

    cdef bint _can_replicate(self, double now, int64_t first_new) noexcept nogil:
        """Return whether the next append to each follower certainly fits into one unfragmented message."""
        cdef Follower *follower
        cdef Py_ssize_t size, size_max
        cdef int64_t last
        cdef int position
        for position in range(self._follower_count):
            follower = &self._followers[position]
            if not (follower.is_replicating and follower.has_capacity and follower.next <= self._last_index):
                continue
            last = self._append_end(follower, first_new)
            size = self._entries(follower.next, last).size
            size_max = max(self._config.append_size_min, min(follower.append_size, follower.append_size_max))
            # From half of the limit on, the log's cache may return fewer entries than fit.
            if last > follower.next and (size > size_max if follower.next >= first_new else 2 * size >= size_max):
                return False
            if size > self._append_size(follower, now):
                return False
        return True

    cdef inline Py_ssize_t _append_size(self, Follower *follower, double now) noexcept nogil:
        """Return the follower's message size, unless the bandwidth estimate has expired."""
        cdef bint has_expired = now > follower.large_reply_at + self._config.bandwidth_ttl
        return self._config.fragment_size_min if has_expired else follower.append_size

    cdef int _send_remaining(self, double now) except -1 nogil:
        """Send what else is due: entries, heartbeats and commit notices; see `Raft.message_to`."""
        cdef Follower *follower
        cdef int position
        for position in range(self._follower_count):
            follower = &self._followers[position]
            if not (follower.is_replicating and follower.has_capacity):
                continue
            if follower.next <= self._last_index or follower.read_sent < self._newest_read:
                self._send_append(position, self._last_index, now)
            elif follower.request_count == 0 and now >= follower.heartbeat_at:
                self._send_append(position, self._last_index, now)
            elif follower.request_count == 0:
                self._maybe_send_notice(position, now)
        return 0

    cdef int _send_append(self, int position, int64_t last_index, double now) except -1 nogil:
        """Send a follower its next entries up to ``last_index``, or a heartbeat if there are none."""
        cdef Follower *follower = &self._followers[position]
        cdef Span entries = self._entries(follower.next, last_index)
        cdef Py_ssize_t count = last_index + 1 - follower.next
        cdef double timeout = self._config.heartbeat
        if count:
            follower.append_size = self._append_size(follower, now)
        else:
            timeout = max(self._config.heartbeat_timeout, self._heartbeat_deadline(now) - now)
        follower.message_count += 1
        cdef Append request = Append(
            message_id=follower.message_count % MESSAGE_ID_COUNT,
            prev_index=follower.next - 1,
            last_index=last_index,
            commit_index=self.commit_index,
            read=self._newest_read,
            size=entries.size,
            timeout=timeout,
            sent_at=now,
        )
        self._reserve_scratch(4 * count)
        self._on_sent(follower, request)

        cdef ShortFrame message_id, prev_index, commit_index
        cdef Span frames[10]
        frames[:] = [
            encode(&message_id, request.message_id),
            PACKED_APPEND if count > 1 else APPEND,
            self._secret,
            self._leader_id,
            self._term_frame,
            encode(&prev_index, request.prev_index),
            self._term_frame,
            encode(&commit_index, request.commit_index),
            self._offset_table(request.prev_index + 1, last_index, 0) if count > 1 else entries,
            entries,
        ]
        # After the 8 frames of the header, a single entry takes one frame, and packed entries take two.
        return self._io.send(position, frames, 8 + <int> min(count, 2), True)

    cdef void _on_sent(self, Follower *follower, Append request) noexcept nogil:
        """Record an append as in flight, like `Progress.record_sent` and `RemotePeer.request`."""
        if follower.request_count == 0:
            follower.deadline = request.sent_at + request.timeout
        follower.requests[follower.request_count] = request
        follower.request_count += 1
        follower.has_capacity = follower.request_count < WINDOW
        follower.next, follower.read_sent, follower.notice_at = request.last_index + 1, request.read, INFINITY
        follower.send_seq += 1
        follower.has_changed = follower.was_sent_to = self._has_sent_append = True

    cdef int _maybe_send_notice(self, int position, double now) except -1 nogil:
        """Send the commit index if no append has carried it in time; see `Progress.maybe_notify_commit`."""
        cdef Follower *follower = &self._followers[position]
        cdef int64_t commit_index = min(self.commit_index, follower.match)
        if commit_index <= follower.commit_sent:
            return 0
        follower.has_changed = True
        if follower.notice_at == INFINITY:
            follower.notice_at = now + self._config.commit_notice
        if now < follower.notice_at and follower.awaited_index <= follower.commit_sent:
            return 0
        follower.notice_at, follower.commit_sent, follower.was_sent_to = INFINITY, commit_index, True
        cdef ShortFrame number
        cdef Span frames[6]
        frames[:] = [NOTICE_ID, NOTICE, self._secret, self._leader_id, self._term_frame, encode(&number, commit_index)]
        return self._io.send(position, frames, 6, False)

    cdef bint _on_reply(self, Follower *follower, Message *message, double now) noexcept nogil:
        """Handle the timely success of a request in flight, which also acknowledges the earlier one."""
        cdef ShortFrame number
        cdef int count
        if not (
            message.count == REPLY_FRAMES
            and is_equal(message.frames[REPLY_TERM], self._term_frame)
            and is_equal(message.frames[REPLY_SUCCESS], SUCCESS)
            and now - follower.last_contact <= self._config.election_min
        ):
            return False
        for count in range(1, follower.request_count + 1):
            if is_equal(message.frames[REPLY_MESSAGE_ID], encode(&number, follower.requests[count - 1].message_id)):
                self._on_success(follower, follower.requests[count - 1], now)
                self._close_requests(follower, count, now)
                return True
        return False

    cdef void _on_success(self, Follower *follower, Append request, double now) noexcept nogil:
        """Advance the follower's match index and the commit index, like `Raft.step_append_reply`."""
        follower.last_contact = now
        follower.heartbeat_at = self._next_heartbeat(now)
        follower.read_acknowledged = request.read
        follower.commit_sent = max(follower.commit_sent, min(request.commit_index, request.last_index))
        follower.match = max(follower.match, request.last_index)
        follower.has_changed = follower.has_replied = True
        self._maybe_commit()

    cdef void _close_requests(self, Follower *follower, int count, double now) noexcept nogil:
        """Remove the ``count`` oldest appends as acknowledged, like `RemotePeer.close_requests`."""
        cdef Append oldest = follower.requests[0]
        if now >= follower.measure_at:
            follower.round_trip, follower.measure_at = now - oldest.sent_at, now + self._config.measure_interval
        if 2 * oldest.size > self._config.fragment_size_min:
            self._adapt(follower, oldest, now)
        follower.requests[0] = follower.requests[1]
        follower.request_count -= count
        follower.has_capacity = True
        follower.deadline = now + follower.requests[0].timeout if follower.request_count else INFINITY

    cdef void _adapt(self, Follower *follower, Append request, double now) noexcept nogil:
        """Adapt the message size to the bandwidth; see `RemotePeer._adapt`."""
        cdef double seconds = now - max(request.sent_at + follower.latency, follower.replied_at)
        if 2 * request.size > follower.append_size:
            if seconds < self._config.transfer_time / 2:
                follower.append_size = min(2 * follower.append_size, APPEND_SIZE_MAX)
            elif seconds > self._config.transfer_time and follower.append_size > self._config.batch_size_min:
                follower.append_size //= 2
        if request.size >= self._config.fragment_size_min or 2 * request.size > follower.append_size:
            follower.large_reply_at = now
        follower.replied_at = now

    cdef inline double _heartbeat_deadline(self, double now) noexcept nogil:
        return ceil((now + self._config.heartbeat) / self._config.heartbeat_slot) * self._config.heartbeat_slot

    cdef double _next_heartbeat(self, double now) noexcept nogil:
        """Join another follower's earlier heartbeat, so that all heartbeats converge on one wake-up."""
        cdef double due = self._heartbeat_deadline(now), earliest = now + self._config.heartbeat / 2
        cdef int position
        for position in range(self._follower_count):
            if earliest < self._followers[position].heartbeat_at < due:
                due = self._followers[position].heartbeat_at
        return due

    # --- the leader: quorums ------------------------------------------------------------------------------------------

    cdef void _maybe_commit(self) noexcept nogil:
        """Commit what is durable on a majority.

        The loop starts only after an entry of this term is committed, so it needs no term check (Raft, §5.4.2).
        """
        cdef double matches[LINKS_MAX + 1]
        cdef int position
        for position in range(self._follower_count):
            matches[position] = self._followers[position].match
        matches[self._follower_count] = self._synced_index
        self.commit_index = max(self.commit_index, <int64_t> quorum_value(matches, self._follower_count + 1))

    cdef bint _has_confirmed_read(self) noexcept nogil:
        """Return whether a majority has confirmed the oldest read, which the engine then serves (thesis §6.4)."""
        return 0 < self._oldest_read <= self._confirmed_read()

    cdef int64_t _confirmed_read(self) noexcept nogil:
        """Return the highest read number that a quorum has acknowledged, like `Raft.confirmed_read`."""
        cdef double reads[LINKS_MAX + 1]
        cdef int position
        for position in range(self._follower_count):
            reads[position] = self._followers[position].read_acknowledged
        reads[self._follower_count] = self._newest_read
        return <int64_t> quorum_value(reads, self._follower_count + 1)

    cdef bint _check_quorum(self, double now) noexcept nogil:
        """Renew the CheckQuorum deadline. Return False if it has passed, so that the engine steps down."""
        cdef double contacts[LINKS_MAX + 1]
        cdef int position
        if now < self._quorum_until - 2 * self._config.heartbeat:
            return True
        for position in range(self._follower_count):
            contacts[position] = self._followers[position].last_contact
        contacts[self._follower_count] = now
        cdef double contact_at = max(quorum_value(contacts, self._follower_count + 1), self._stalled_at)
        self._quorum_until = contact_at + self._config.election_max + self._timeout_extension
        return now < self._quorum_until

    # --- the log ------------------------------------------------------------------------------------------------------

    cdef inline const uint64_t *_offsets(self, int64_t index) noexcept nogil:
        return self._tail.offsets + (index - self._tail_index)

    cdef Span _entries(self, int64_t first, int64_t last) noexcept nogil:
        if first > last:
            return Span(NULL, 0)
        return Span(self._tail.data + self._offsets(first)[0], self._offsets(last)[1] - self._offsets(first)[0])

    cdef EntryBatch _copy_entries(self, int64_t first, int64_t last):
        if first > last:
            return EntryBatch.empty(first)
        return copy_batch(first, self._entries(first, last).start, self._offsets(first), last + 1 - first)

    cdef int _reserve_scratch(self, Py_ssize_t size) except -1 nogil:
        cdef uint8_t *grown
        if size > self._scratch_size:
            grown = <uint8_t *> realloc(self._scratch, 2 * size)
            if grown is NULL:
                with gil:
                    raise MemoryError()
            self._scratch, self._scratch_size = grown, 2 * size
        return 0

    cdef Span _offset_table(self, int64_t first, int64_t last, int64_t base) noexcept nogil:
        """Return the end offsets of entries that begin at ``base``. They are in the scratch, which must be reserved."""
        cdef Py_ssize_t position, count = last + 1 - first
        cdef const uint64_t *offsets = self._offsets(first)
        cdef uint8_t *table = self._scratch
        for position in range(count):
            store_uint(table + 4 * position, base + offsets[position + 1] - offsets[0], 4)
        return Span(table, 4 * count)

    cdef Span _checksums(self, int64_t first, int64_t last, int64_t end, uint32_t mark) noexcept nogil:
        """Return the checksums of entries that follow the offset ``end``, in the scratch. The first has the mark."""
        cdef Py_ssize_t position, count = last + 1 - first
        cdef uint8_t *table = self._scratch
        cdef Span entry
        for position in range(count):
            entry = self._entries(first + position, first + position)
            end += entry.size
            store_uint(table + 4 * position, entry_checksum(entry.start, entry.size, first + position, end, mark), 4)
            mark = MARK_NONE
        return Span(table, 4 * count)

    cdef bint _write(self) except -1 nogil:
        """Write the new entries if they fit into the file: data, checksums, and then offsets; see `IndexFile.write`."""
        cdef int64_t first = self._written_index + 1, last = self._last_index, count = last + 1 - first
        cdef Span data = self._entries(first, last)
        cdef TailFile *file = &self._file
        if count == 0:
            return True
        if file.entry_count + count > file.capacity or file.data_size + data.size > file.data_size_max:
            return False
        cdef uint32_t mark = MARK_NONE if file.is_dirty else MARK_SYNCING if file.is_syncing else MARK_DURABLE
        self._reserve_scratch(4 * count)
        self._is_writing = file.is_dirty = True
        self._io.write(data, file.data_offset + file.data_size)
        self._io.write(self._checksums(first, last, file.data_size, mark), file.checksums_offset + 4 * file.entry_count)
        self._io.write(self._offset_table(first, last, file.data_size), file.table_offset + 4 * file.entry_count)
        self._is_writing = False
        file.entry_count += count
        file.data_size += data.size
        self._written_index = last
        self._write_count += 1
        self._unsynced_size += data.size if self._is_leader else 0
        self.entry_count += count
        return True

    cdef bint _persist(self, double now) except -1 nogil:
        """Write the entries, and sync them unless a background sync is running.

        The engine takes over for a full file or a large batch, which it syncs in the background, or after a slow sync.
        """
        if not self._write():
            return False
        if self._sync_index or not self._file.is_dirty:
            return True
        if self._is_leader and self._unsynced_size >= self._config.background_size_min:
            return False
        self._is_syncing = True
        self._io.sync()
        self._is_syncing = self._file.is_dirty = False
        self._synced_index, self._unsynced_size = self._written_index, 0
        if self._is_leader:
            self._maybe_commit()
        cdef double synced_at = self._io.now()
        self._record(Event(SYNCED, synced_at, synced_at - now, 0, 0))
        if synced_at - self._started_at > self._config.election_min / 2:
            self._record(Event(SLOW_WRITE, synced_at, synced_at - self._started_at, 0, 0))
            return False
        return True

    cdef bint _needs_preallocation(self) noexcept nogil:
        """Return whether the log needs more space or its next file, like `FileLog.needs_preallocation`."""
        cdef TailFile *file = &self._file
        cdef int64_t available = file.allocated - file.data_size
        return file.entry_count >= file.spare_count or (
            available < (file.allocation_size + 3) // 4
            and available * file.entry_count < (file.capacity - file.entry_count) * file.data_size
        )

    # --- applying and acknowledging -----------------------------------------------------------------------------------

    cdef bint _submit(self) except -1 nogil:
        """Pass the committed entries to the state machine. Only an inline one needs the GIL."""
        cdef int64_t first = self._submitted_index + 1, last = min(self.commit_index, self._synced_index)
        cdef Span entries = self._entries(first, last)
        cdef bint may_continue
        if first > last or (not self._is_inline and self._applier.get_size() >= self._config.apply_queue_size_max):
            return True
        if last > first and 2 * entries.size >= self._config.apply_size_max:
            return False
        self._submitted_index = last
        if not self._is_inline:
            self._applier.put_entries(first, entries.start, self._offsets(first), last + 1 - first)
            return True
        with gil:
            may_continue = self._apply_inline(self._copy_entries(first, last))
        self._on_applied(last)
        return may_continue

    cdef int _on_applied(self, int64_t index) except -1 nogil:
        if index > self._applied_index:
            self._reader.waiting.answer(self._applied_index + 1, index, self._replies, True)
            self._applied_index = index
        return 0

    cdef int _send_acknowledgments(self) except -1 nogil:
        """Reply to the leader's appends, which must be durable by now, and to the updates that are applied."""
        cdef Acknowledgement *update
        cdef ShortFrame *message_id
        cdef uint8_t index[9]
        cdef Span frames[4]
        cdef Py_ssize_t position, count = self._acknowledgment_count
        self._acknowledgment_count = 0
        for position in range(count):
            message_id = &self._acknowledgments[position]
            frames[:] = [self._leader_identity, span_in(message_id), self._term_frame, SUCCESS]
            self._io.send(ROUTER, frames, 4, True)
        count, self._replies.count = self._replies.count, 0
        for position in range(count):
            update = &self._replies.acknowledgements[position]
            frames[:] = [
                Span(&update.route.identity[0], update.route.identity_size),
                Span(&update.route.request_id[0], REQUEST_ID_SIZE),
                SUCCESS,
                Span(&index[0], pack_index(index, update.index)),
            ]
            self._io.send(ROUTER, frames, 4, True)
        if self._reader.waiting.has_due:
            self._io.touch_router()
            with gil:
                self._host.send_results()
                self._is_unread_low = self._engine.unread.is_low
        return 0

    # --- from the engine ----------------------------------------------------------------------------------------------

    cdef bint _load(self) except -1:
        """Take over the engine's state between two iterations. Return False if the engine has to continue."""
        host, engine, raft = self._host, self._engine, self._raft
        if not engine.is_steady:
            return False
        self._is_leader, self._term = raft.is_leader, raft.current_term
        self._last_index = self._written_index = self._published_index = raft.log.last_index
        self._synced_index, self._recorded_index = raft.synced_index, raft.commit_index
        self._submitted_index, self._applied_index = engine.submitted_index, engine.last_applied
        self._tail_index = self._submitted_index + 1
        self._span_owners = []
        self._secret, self._leader_id = self._hold(engine.settings.secret), self._hold(raft.leader_id.encode())
        self._term_frame = self._hold(frame_of(self._term))
        self._reader, self._replies = engine.clients.reader, engine.clients.replies
        self._engine_deadline = min(host.timer_deadline, engine.timer_deadline)
        self._follower_count, self._peers, self._commands, self._reads = 0, [], None, None
        self._sync_index = self._unsynced_size = self._unapplied_start = self._unapplied_end = 0
        if self._reader.index is None or self._reader.waiting.other_count:
            return False
        if not (self._load_leader() if self._is_leader else self._load_follower()) or not self._load_log():
            return False
        peer_ids = [peer.id if self._followers[k].is_replicating else None for k, peer in enumerate(self._peers)]
        if not self._io.open(self._reader, peer_ids):
            return False
        self._deadline, self._clock_offset = host.deadline, engine.clock.offset
        self._expires_at = min(self._engine_deadline, host.idle_at, engine.expires_at)
        self._maintenance_at, self._maintained_progress = host.busy_at, host.maintained_progress
        self._timeout_extension, self._started_at = raft.timeout_extension, host.started_at
        self._now = -INFINITY
        self._reader.unindexed = RequestIndex()
        self.commit_index, self.is_active = raft.commit_index, True
        return True

    cdef Span _hold(self, bytes data) except *:
        """Return a span that stays valid until the next `_load`."""
        self._span_owners.append(data)
        return span_of(data)

    cdef bint _load_follower(self) except -1:
        raft = self._raft
        connection = self._engine.inbound.leader_connection()
        if connection is None:
            return False
        identity, message_id = connection
        self._leader_identity = self._hold(identity)
        self._last_message_id.size = min(len(message_id), 8)
        memcpy(self._last_message_id.data, span_of(message_id).start, self._last_message_id.size)
        self._verified_index, self._leader_contact_at = raft.verified_index, raft.leader_contact_at
        self._election_at, self._election_timeout = raft.election_at, raft.election_timeout
        return True

    cdef bint _load_leader(self) except -1:
        engine, raft = self._engine, self._raft
        clients, writer = engine.clients, engine.writer
        self._peers = [*engine.outbound.peers.values()]
        if len(self._peers) > LINKS_MAX or len(clients.unapplied_batches) > EVENTS_MAX:
            return False
        for peer in self._peers:
            if not self._load_peer(&self._followers[self._follower_count], peer):
                return False
            self._follower_count += 1
        for deadline, _, last_index in clients.unapplied_batches:
            self._unapplied[self._unapplied_end] = UnappliedBatch(deadline, last_index)
            self._unapplied_end += 1
        clients.open_reader()
        self._commands, self._is_unread_low = engine.open_commands, engine.unread.is_low
        self._reads, self._has_sent_append = engine.open_reads, raft.append_sent_since_read
        self._newest_read, self._oldest_read = raft.newest_read, clients.oldest_read
        self._quorum_until, self._stalled_at = raft.quorum_until, raft.stalled_at
        self._sync_index = 0 if writer.running_sync is None else writer.running_sync.last_index
        self._sync_deadline, self._unsynced_size = writer.sync_deadline, writer.unsynced_size
        return True

    cdef bint _load_peer(self, Follower *follower, peer) except -1:
        cdef Append *request
        progress = peer.progress
        if progress is None or progress.has_lost_data or peer.fragments is not None:
            return False
        follower.is_replicating = peer.is_replicating and self._raft.log.term_at(progress.match) == self._term
        if not (follower.is_replicating or peer.is_blocked):
            return False
        follower.id, follower.has_capacity = self._hold(peer.id.encode()), peer.has_capacity
        follower.match, follower.next, follower.commit_sent = progress.match, progress.next, progress.commit_sent
        follower.read_sent, follower.read_acknowledged = progress.read_sent, progress.read_acknowledged
        follower.heartbeat_at, follower.notice_at = progress.heartbeat_at, progress.notice_at
        follower.awaited_index, follower.last_contact = progress.awaited_index, progress.last_contact
        follower.deadline, follower.request_count = peer.deadline, 0
        follower.has_changed = follower.has_replied = follower.was_sent_to = False
        self._engine_deadline = min(self._engine_deadline, <double> peer.snapshot_at)
        if not follower.is_replicating:
            return True
        follower.message_count, follower.send_seq = peer.message_counts[peer.id], peer.send_seq
        follower.append_size, follower.append_size_max = peer.append_size, peer.append_size_max
        follower.measure_at, follower.round_trip, follower.latency = peer.measure_at, -1, peer.latency
        follower.replied_at, follower.large_reply_at = peer.replied_at, peer.large_reply_at
        for sent, pending in zip(peer.outstanding, progress.pending):
            request = &follower.requests[follower.request_count]
            request.prev_index, request.last_index, request.commit_index, request.read = pending
            request.message_id, request.size = decode(span_of(sent.message_id)), sent.size
            request.timeout, request.sent_at = sent.timeout, sent.sent_at
            follower.request_count += 1
        self._tail_index = min(self._tail_index, follower.next)
        return True

    cdef bint _load_log(self) except -1:
        cdef EntryBatch entries
        tail = self._engine.log.open_tail(self._tail_index, LOADED_SIZE_MAX)
        # A sync that the engine has abandoned must end before the next one.
        if tail is None or (tail.is_syncing and not self._sync_index):
            return False
        self._file = tail._asdict()
        self._io.file, self._io.descriptor = tail.file, tail.descriptor
        if self._host.is_preallocating:  # Then `_needs_preallocation` must stay false.
            self._file.spare_count, self._file.allocation_size, self._file.allocated = INTEGER_MAX, 0, 1LL << 40
        self._tail, self._write_count = BatchBuilder(), 0
        for entries in tail.batches:
            self._tail.extend(entries.start, entries.offsets, entries.count)
        return True

    # --- to the engine ------------------------------------------------------------------------------------------------

    def leave(self):
        """Return the state to the engine, together with the unfinished part of the iteration. Idempotent."""
        cdef ShortFrame *message_id
        cdef IndexRead *item
        if not self.is_active:
            return
        self.publish()
        self.is_active = False
        self._io.close()
        if self._last_index > self._written_index:
            self._engine.writer.adopt_unwritten(self._copy_entries(self._written_index + 1, self._last_index))
        for position in range(self._acknowledgment_count):
            message_id = &self._acknowledgments[position]
            route = [bytes_of(self._leader_identity), bytes_of(span_in(message_id))]
            self._replies.append([*route, bytes_of(self._term_frame), bytes_of(SUCCESS)])
        for position in range(self._index_read_count):
            item = &self._index_reads[position]
            route = [bytes_of(span_in(&item.identity)), bytes_of(span_in(&item.message_id))]
            self._engine.clients.adopt_read(*route, item.number, item.index)
        self._acknowledgment_count = self._index_read_count = 0
        self._reader.unindexed = self._tail = self._commands = self._reads = self._io.file = None

    def publish(self):
        """Bring the engine's state up to date, while the loop keeps running."""
        if not self.is_active:
            return
        host, engine, raft = self._host, self._engine, self._raft
        host.deadline, host.started_at = self._deadline, self._started_at
        if self._now > -INFINITY:
            engine.clock.update(self._now, self._wall_seconds)
        self._publish_events()
        if self._written_index > self._published_index:
            first, self._published_index = self._published_index + 1, self._written_index
            write_count, self._write_count = self._write_count, 0
            engine.log.adopt(self._copy_entries(first, self._written_index), write_count)
        engine.log.adopt_sync(not self._file.is_dirty)
        raft.log.last_index, raft.synced_index = self._last_index, self._synced_index
        raft.commit_index, engine.submitted_index = self.commit_index, self._submitted_index
        engine.on_apply(self._applied_index)
        if self._is_leader:
            self._publish_leader()
        else:
            raft.verified_index, raft.election_at = self._verified_index, self._election_at
            raft.leader_contact_at = self._leader_contact_at
            engine.inbound.adopt(bytes_of(span_in(&self._last_message_id)))

    cdef int _publish_events(self) except -1:
        cdef Event event
        cdef int position, count = self._event_count
        self._event_count, counters = 0, self._engine.counters
        for position in range(count):
            event = self._events[position]
            if event.kind == PROPOSED:
                counters.record_proposal(event.last_index, event.last_index + 1 - event.first_index, event.now)
                self._engine.clients.record_proposal(event.first_index, event.last_index, event.now)
            elif event.kind == COMMITTED:
                counters.record_commit(event.last_index, event.now)
            elif event.kind == SYNCED:
                counters.sync_seconds.add(event.seconds)
            else:
                self._raft.record_write(event.seconds, event.now)
        return 0

    cdef int _publish_leader(self) except -1:
        cdef int position
        engine, raft = self._engine, self._raft
        raft.quorum_until, engine.writer.unsynced_size = self._quorum_until, self._unsynced_size
        raft.newest_read, raft.append_sent_since_read = self._newest_read, self._has_sent_append
        engine.clients.read_count += self._read_count
        self._read_count = 0
        engine.outbound.adopt([peer.id for k, peer in enumerate(self._peers) if self._followers[k].was_sent_to])
        for position, peer in enumerate(self._peers):
            if self._followers[position].has_changed:
                self._publish_peer(&self._followers[position], peer)
        return 0

    cdef int _publish_peer(self, Follower *follower, peer) except -1:
        progress = peer.progress
        if follower.is_replicating:
            # First, because `Progress.record_sent` also sets some of the fields below.
            self._publish_requests(follower, peer)
        progress.awaited_index, progress.notice_at = follower.awaited_index, follower.notice_at
        follower.has_changed = False
        if not follower.is_replicating:
            return 0
        progress.match, progress.next, progress.commit_sent = follower.match, follower.next, follower.commit_sent
        progress.read_sent, progress.read_acknowledged = follower.read_sent, follower.read_acknowledged
        progress.heartbeat_at, progress.last_contact = follower.heartbeat_at, follower.last_contact
        peer.message_counts[peer.id], peer.send_seq = follower.message_count, follower.send_seq
        peer.deadline, peer.append_size, peer.measure_at = follower.deadline, follower.append_size, follower.measure_at
        peer.replied_at, peer.large_reply_at = follower.replied_at, follower.large_reply_at
        if follower.round_trip >= 0:
            peer.round_trip = follower.round_trip
        if follower.has_replied:
            peer.overdue_since = INFINITY
        return 0

    cdef int _publish_requests(self, Follower *follower, peer) except -1:
        cdef Append *request
        # The entries of a request from before `_load` need not be in the tail.
        known = {sent.message_id: sent.message for sent in peer.outstanding}
        peer.outstanding.clear()
        peer.progress.pending.clear()
        for position in range(follower.request_count):
            request = &follower.requests[position]
            message_id = frame_of(request.message_id)
            message = known.get(message_id) or self._message_of(request)
            peer.adopt_request(message_id, message, request.timeout, request.size, request.sent_at)
            peer.progress.record_sent(request.prev_index, request.last_index, request.commit_index, request.read)
        return 0

    cdef tuple _message_of(self, Append *request):
        """Return the header frames and the entries of an append, so that the engine can retransmit it."""
        secret, leader_id, term = bytes_of(self._secret), bytes_of(self._leader_id), bytes_of(self._term_frame)
        header = [bytes_of(APPEND), secret, leader_id, term, frame_of(request.prev_index), term]
        frames = [frame_of(request.message_id), *header, frame_of(request.commit_index)]
        return frames, self._copy_entries(request.prev_index + 1, request.last_index)
