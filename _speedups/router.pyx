# cython: language_level=3
"""The hot path for updates on the leader and for all messages on the ROUTER socket.

The pure-Python fallback, _router.py, documents the interface in full. Import either module through
`zmqraft.server.engine.clients.router`.

An *update* is a client's data for a new log entry. The leader collects updates in a *batch*, which it proposes as a
whole. A *route* says where the reply goes: the identity of the client's connection, and the id of its request.

An update allocates no Python object. Its frames are read from libzmq's memory, its data is copied once into the batch,
and its route is stored in a ring buffer by entry index. The commit loop (commit_loop.pyx) uses these classes without
the GIL.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t
from libc.stdlib cimport calloc, free, malloc, realloc
from libc.string cimport memcmp, memcpy, memset, strcmp

from zmqraft._speedups.frames cimport (
    ENTRY_HEADER_SIZE,
    ENTRY_TYPE_OFFSET,
    bytes_of,
    is_equal,
    is_secret,
    span_of,
    table_item,
)
from zmqraft._speedups.log_index cimport ENTRY_GOOD, BatchBuilder, EntryBatch
from zmqraft._speedups.request_index cimport RequestIndex, hash_of
from zmqraft._speedups.zmq_io cimport (
    clipped_count,
    content_of,
    handle_of,
    msg_close,
    msg_data,
    msg_gets,
    msg_more,
    msg_size,
    receive_first,
    receive_next,
    send_frame,
    skip_rest,
    zmqraft_msg_t,
)

from zmqraft import constants
from zmqraft.errors import LocalProtocolError

cdef enum:
    REQUEST_ID_SIZE = 12
    # `EntryType.STATE`.
    STATE = 0
    # The bytes of the message types of RequestUpdate and AppendEntries.
    UPDATE_TYPE = 61  # "="
    APPEND_TYPE = 43  # "+"
    # The size of an identity that libzmq generates. Its first byte is 0.
    GENERATED_IDENTITY_SIZE = 5
    # Identity, message id, type, secret, data.
    UPDATE_FRAMES = 5
    # Identity, message id, type, secret, table, data.
    UPDATES_FRAMES = 6
    # The bytes of the ticket that may follow the frames of either message; see `packing.Ticket`.
    TICKET_SIZE = 24
    # The bits of a valid ticket number.
    TICKET_NUMBER_BITS = 53
    # Identity, message id, type, secret, leader id, term, previous index, previous term, commit index; then entries.
    APPEND_FRAMES = 9
    RING_SIZE_MIN = 1024
    # Larger gaps between waiting indexes are not padded with empty slots.
    GAP_MAX = 65536
    # Identity, message id, type, secret.
    HEAD_FRAMES = 4
    # The same, plus the sender's id if it is a peer.
    UNAUTHENTICATED_FRAMES = 5
    # `RequestReader.drain` returns at most this many unauthenticated messages. The rest are counted as a flood.
    UNAUTHENTICATED_MAX = 16
    # `RequestReader.drain` returns early after this many unconsumed messages, or this many bytes of them.
    OTHERS_MAX = 1024
    OTHERS_SIZE_MAX = 16 * 1024 * 1024
    # The minimum accounted size of a frame (the smallest log entry), so that empty frames count towards the limits.
    FRAME_SIZE_MIN = 21
    # `drain` skips at most this many frames (about 25 ms), so that a huge message cannot delay heartbeats.
    SKIPPED_FRAMES_MAX = 256 * 1024

# The positions of the frames of a message.
cdef enum:
    IDENTITY
    MESSAGE_ID
    TYPE
    SECRET
    PAYLOAD

cdef bytes _OK = b"\x01"

# An entry that needs no reply is registered with this identity in place of a client's.
cdef bytes LOCAL_IDENTITY = constants.LOCAL_IDENTITY

# Constants as C values, which can be used without the GIL. Each span points into one of the bytes objects.
cdef bytes UPDATES = constants.UPDATES
cdef bytes APPLY = constants.APPLY
cdef Span LOCAL = span_of(LOCAL_IDENTITY)
cdef Span UPDATES_TYPE = span_of(UPDATES)
cdef Span APPLY_TYPE = span_of(APPLY)
cdef Py_ssize_t UPDATES_MAX = constants.UPDATES_MAX

assert LOCAL.size == 4 and LOCAL.start[0] == 0, "`is_local` tests only this"
assert UPDATES_MAX <= 0xFFFF, "`Route.result_count` has 16 bits"
assert int(TICKET_SLOTS).bit_count() == int(RING_SIZE_MIN).bit_count() == 1, "positions wrap around by a mask"
assert APPEND_FRAMES + 2 == <int> HELD_FRAMES_MAX, "`RequestReader.held` has room for a PackedAppend"


cdef Py_ssize_t pack_index(uint8_t *target, uint64_t index) noexcept nogil:
    """Encode an index as MessagePack like Node.js: in the shortest form, and as a float from 2^31 up.

    Returns the number of bytes, at most 9.
    """
    cdef int size, position
    cdef double number
    cdef uint64_t bits
    if index <= 0x7F:
        target[0] = <uint8_t> index
        return 1
    if index <= 0xFF:
        target[0] = 0xCC
        size = 1
        bits = index
    elif index <= 0xFFFF:
        target[0] = 0xCD
        size = 2
        bits = index
    elif index <= 0x7FFFFFFF:
        target[0] = 0xCE
        size = 4
        bits = index
    else:
        target[0] = 0xCB
        size = 8
        number = <double> index
        memcpy(&bits, &number, 8)
    for position in range(size):
        target[1 + position] = <uint8_t> (bits >> (8 * (size - 1 - position)))
    return 1 + size


cdef bytes packed_index(int64_t index):
    cdef uint8_t packed[9]
    return bytes_of(Span(&packed[0], pack_index(packed, index)))


cdef inline bint is_local(Route *route) noexcept nogil:
    """Return whether a route has `LOCAL_IDENTITY`.

    That identity has 4 bytes and starts with 0. A client's identity never looks like this: it starts with 0 only if
    libzmq has generated it, and then it has 5 bytes.
    """
    return route.identity_size == 4 and route.identity[0] == 0


cdef list route_frames(Route *route):
    """Return the identity and the request id of a client."""
    cdef Span identity = Span(&route.identity[0], route.identity_size)
    return [bytes_of(identity), bytes_of(Span(&route.request_id[0], REQUEST_ID_SIZE))]


cdef int grow_acknowledgements(ReplyQueue replies) except -1 nogil:
    cdef Py_ssize_t capacity = 2 * replies._capacity + 64
    cdef void *grown = realloc(replies.acknowledgements, capacity * sizeof(Acknowledgement))
    if grown is NULL:
        with gil:
            raise MemoryError()
    replies.acknowledgements = <Acknowledgement *> grown
    replies._capacity = capacity
    return 0


cdef inline int add_acknowledgement(ReplyQueue replies, Route *route, int64_t index) except -1 nogil:
    """Implement `ReplyQueue.acknowledge`. This is small enough for the compiler to inline in the loop over a batch."""
    if replies.count == replies._capacity:
        grow_acknowledgements(replies)
    cdef Acknowledgement *reply = &replies.acknowledgements[replies.count]
    replies.count += 1
    reply.route = route[0]
    reply.index = index
    return 0


@cython.final
cdef class ReplyQueue:
    """A FIFO queue of replies for the ROUTER socket."""

    # The acknowledgments of updates are in a C array of ``count`` items. All other replies are in the list `_others`,
    # each with the number of acknowledgments that precede it, so that the two can be merged in order.

    def __cinit__(self):
        self._others = []

    def __dealloc__(self):
        free(self.acknowledgements)

    cdef int acknowledge(self, Route *route, int64_t index) except -1 nogil:
        """Add a reply with the index of an update, or an "accepted" reply if ``index`` is 0."""
        return add_acknowledgement(self, route, index)

    def append(self, frames, EntryBatch entries=None):
        """Add a reply: socket identity, message id and other frames, then a frame for each of ``entries``."""
        # The current count of acknowledgments is this reply's place among them.
        self._others.append((self.count, frames, entries))

    def extend(self, replies):
        """Add several replies without entries."""
        for frames in replies:
            self.append(frames)

    def __len__(self):
        return self.count + len(self._others)

    cdef list _frames(self, Py_ssize_t position):
        cdef Acknowledgement *reply = &self.acknowledgements[position]
        cdef list frames = [*route_frames(&reply.route), _OK]
        if reply.index:
            frames.append(packed_index(reply.index))
        return frames

    def __iter__(self):
        cdef Py_ssize_t position = 0
        for preceding_count, frames, entries in list(self._others):
            while position < preceding_count:
                yield self._frames(position)
                position += 1
            if entries is None:
                yield frames
            else:
                yield [*frames, *entries.frames()]
        while position < self.count:
            yield self._frames(position)
            position += 1

    def flush(self, socket, send):
        """Send all replies. Those that are not update acknowledgments go through ``send``.

        ``send`` has the signature of `send_message`. A reply is dropped if its client has disconnected or has reached
        the high-water mark.
        """
        cdef void *handle = handle_of(socket)
        cdef Py_ssize_t position = 0
        cdef Py_ssize_t preceding_count
        for preceding_count, frames, entries in self._others:
            self._send(handle, position, preceding_count)
            position = preceding_count
            send(socket, frames, entries)
        self._send(handle, position, self.count)
        self.count = 0
        self._others.clear()

    cdef int _send(self, void *handle, Py_ssize_t position, Py_ssize_t end) except -1:
        """Send the acknowledgements from ``position`` up to, but not including, ``end``."""
        cdef Acknowledgement *reply
        cdef uint8_t packed[9]
        while position < end:
            reply = &self.acknowledgements[position]
            position += 1
            if not send_frame(handle, reply.route.identity, reply.route.identity_size, more=True):
                continue
            send_frame(handle, reply.route.request_id, REQUEST_ID_SIZE, more=True)
            send_frame(handle, "\x01", size=1, more=reply.index != 0)
            if reply.index:
                send_frame(handle, packed, pack_index(packed, reply.index), more=False)
        return 0


@cython.final
cdef class WaitingUpdates:
    """The clients that wait for their update to be applied, by entry index."""

    # Most clients are in a *ring* buffer with one slot per index; `live_count` is the number of occupied slots. A
    # client whose identity or index does not fit the ring is in the dict `_others`, which has `other_count` items. Its
    # values are tuples (identity, request id, size, result count).
    #
    # A client that wants results is *due* once its entry is applied, and stays here until `take_due`. It is then in
    # `_due`, or in `_other_due` if it became due while `_others` was in use.

    def __cinit__(self):
        self._others = {}
        self._due = ReplyQueue()
        self._other_due = []
        self._slots = <Route *> calloc(RING_SIZE_MIN, sizeof(Route))
        if self._slots is NULL:
            raise MemoryError()
        self._capacity = RING_SIZE_MIN

    def __dealloc__(self):
        free(self._slots)

    def __len__(self):
        return self.live_count + self.other_count

    cdef Route *_slot(self, int64_t index) noexcept nogil:
        return &self._slots[(self._head + (index - self._base)) & (self._capacity - 1)]

    cdef bint _is_in_ring(self, int64_t index) noexcept nogil:
        """Return whether the ring has a waiting client for ``index``."""
        if not self._base <= index < self._base + self._length:
            return False
        return self._slot(index).identity_size != 0

    cdef int _extend_to(self, int64_t index) except -1 nogil:
        """Extend the ring up to ``index`` with empty slots."""
        cdef Py_ssize_t needed, capacity, first
        cdef Route *grown
        if self._length == 0:
            self._base = index
            self._head = 0
        needed = index - self._base + 1
        if needed > self._capacity:
            capacity = self._capacity
            while capacity < needed:
                capacity *= 2
            grown = <Route *> calloc(capacity, sizeof(Route))
            if grown is NULL:
                with gil:
                    raise MemoryError()
            # Copy the slots from the head to the end of the array, and then the slots that have wrapped around.
            first = min(self._length, self._capacity - self._head)
            memcpy(grown, self._slots + self._head, first * sizeof(Route))
            memcpy(grown + first, self._slots, (self._length - first) * sizeof(Route))
            free(self._slots)
            self._slots = grown
            self._capacity = capacity
            self._head = 0
        while self._length < needed:
            self._length += 1
            self._slot(self._base + self._length - 1).identity_size = 0
        return 0

    cdef int add_route(
        self, int64_t index, Span identity, Span request_id, Py_ssize_t size, uint16_t result_count
    ) except -1 nogil:
        cdef Route *slot
        # A client fits the ring if its identity fits a slot, and its index is neither before nor far beyond the ring.
        cdef bint fits = 0 < identity.size <= IDENTITY_SIZE_MAX
        if self._length and not self._base <= index <= self._base + self._length + GAP_MAX:
            fits = False
        # A client also goes to `_others` if it replaces one that is there. That lookup needs the GIL, so the outer test
        # skips it in the common case that `_others` is empty.
        if not fits or self.other_count:
            with gil:
                if not fits or index in self._others:
                    return self._add_other(index, bytes_of(identity), bytes_of(request_id), size, result_count)
        self._extend_to(index)
        slot = self._slot(index)
        if slot.identity_size == 0:
            slot.size = <uint32_t> size
            self.size += size
            self.live_count += 1
        slot.identity_size = <uint8_t> identity.size
        slot.result_count = result_count
        memcpy(slot.identity, identity.start, identity.size)
        memcpy(slot.request_id, request_id.start, REQUEST_ID_SIZE)
        return 0

    cdef int _add_other(
        self, int64_t index, bytes identity, bytes request_id, Py_ssize_t size, uint16_t result_count
    ) except -1:
        """Register a client outside the ring. If it replaces another client, the size of that client's update stays."""
        cdef Route *slot
        known = self._others.get(index)
        if known is not None:
            # Keep the size that was registered first.
            _identity, _request_id, size, _result_count = known
        elif self._is_in_ring(index):
            slot = self._slot(index)
            size = slot.size
            slot.identity_size = 0
            self.live_count -= 1
        else:
            self.size += size
        self._others[index] = (identity, request_id, size, result_count)
        self.other_count = len(self._others)
        return 0

    def add(
        self,
        int64_t index,
        bytes identity not None,
        bytes request_id not None,
        Py_ssize_t size,
        uint16_t result_count=0,
    ):
        """Register a client for the entry at ``index``, which has ``size`` bytes.

        The client replaces any earlier client for this index, but the original size is kept.

        With a ``result_count``, the client wants the results of that many entries up to ``index``. Such a client gets
        no acknowledgment. Instead, `take_due` returns the client once the entry is applied.
        """
        if len(request_id) != REQUEST_ID_SIZE:
            raise LocalProtocolError(f"a request id must have {REQUEST_ID_SIZE} bytes, not {len(request_id)}")
        self.add_route(index, span_of(identity), span_of(request_id), size, result_count)

    def take_due(self):
        """Remove the clients that can get their results, and return each as (identity, message id, index, count)."""
        cdef Acknowledgement *reply
        cdef Py_ssize_t position
        cdef list due = self._other_due
        for position in range(self._due.count):
            reply = &self._due.acknowledgements[position]
            due.append((*route_frames(&reply.route), reply.index, reply.route.result_count))
        self._other_due = []
        self._due.count = 0
        self.has_due = False
        return due

    def applied(self, int64_t first, int64_t last, ReplyQueue replies not None):
        """Acknowledge the applied entries from ``first`` to ``last``, and remove their clients."""
        self.answer(first, last, replies, is_applied=True)

    def accepted(self, int64_t first, int64_t last, ReplyQueue replies not None):
        """Send "accepted" to the clients of the entries from ``first`` to ``last``, which keep waiting."""
        self.answer(first, last, replies, is_applied=False)

    cdef int answer(self, int64_t first, int64_t last, ReplyQueue replies, bint is_applied) except -1 nogil:
        cdef int64_t index
        cdef Route *slot
        if self.other_count:
            with gil:
                self._answer_with_others(first, last, replies, is_applied)
        elif self._length:
            for index in range(max(first, self._base), min(last, self._base + self._length - 1) + 1):
                slot = self._slot(index)
                if slot.identity_size == 0:
                    continue
                if is_applied and slot.result_count:
                    # This sends nothing. `_due` is never flushed, and only stores routes and indexes for `take_due`.
                    self._due.acknowledge(slot, index)
                    self.has_due = True
                elif not is_local(slot):
                    # The index 0 makes the reply "accepted".
                    add_acknowledgement(replies, slot, index if is_applied else 0)
                if is_applied:
                    self._release(slot)
        self._trim()
        return 0

    cdef int _answer_with_others(self, int64_t first, int64_t last, ReplyQueue replies, bint is_applied) except -1:
        """Like `answer`, but also for the clients outside the ring."""
        for index in self._indexes(first, last):
            identity, request_id = self._route(index)
            reply = [identity, request_id, _OK]
            result_count = 0
            if is_applied:
                reply.append(packed_index(index))
                if index in self._others:
                    _, _, size, result_count = self._others.pop(index)
                    self.size -= size
                    self.other_count -= 1
                else:
                    result_count = self._slot(index).result_count
                    self._release(self._slot(index))
            if result_count:
                self._other_due.append((identity, request_id, index, result_count))
                self.has_due = True
            elif identity != LOCAL_IDENTITY:
                replies.append(reply)
        return 0

    cdef void _release(self, Route *slot) noexcept nogil:
        self.size -= slot.size
        self.live_count -= 1
        slot.identity_size = 0

    cdef void _trim(self) noexcept nogil:
        """Remove the empty slots at the start of the ring."""
        while self._length and self._slots[self._head].identity_size == 0:
            self._head = (self._head + 1) & (self._capacity - 1)
            self._base += 1
            self._length -= 1

    cdef list _indexes(self, int64_t first, int64_t last):
        """Return the indexes in a range for which a client waits, in ascending order."""
        cdef int64_t index
        cdef list indexes = [index for index in self._others if first <= index <= last]
        for index in range(max(first, self._base), min(last, self._base + self._length - 1) + 1):
            if self._slot(index).identity_size:
                indexes.append(index)
        indexes.sort()
        return indexes

    cdef list _route(self, int64_t index):
        """Return the identity and the request id of the client that waits for an index."""
        other = self._others.get(index)
        if other is None:
            return route_frames(self._slot(index))
        identity, request_id, _, _ = other
        return [identity, request_id]

    def refuse_all(self, refusal, ReplyQueue replies not None):
        """Send ``refusal`` to all waiting clients in index order, and remove them."""
        # The range covers every index. It ends below the largest int64, so that adding 1 cannot overflow.
        for index in self._indexes(0, 0x7FFFFFFFFFFFFFFE):
            identity, request_id = self._route(index)
            if identity != LOCAL_IDENTITY:
                replies.append([identity, request_id, *refusal])
        self._others.clear()
        self._length = 0
        self.live_count = 0
        self.other_count = 0
        self.size = 0


@cython.final
cdef class RequestReader:
    """Reads messages from the ROUTER socket, and batches the leader's new updates between `open` and `close`.

    Each new update becomes the next entry of the batch, and its client is registered in ``waiting``. `ClientRequests`
    decides which updates are new. As an optimization, the compiled module directly consumes updates that cannot
    be duplicates. It uses ``find_request``, which returns the log index of a request id or None.
    """

    def __init__(self, bytes secret not None, Py_ssize_t data_size_max, WaitingUpdates waiting not None, find_request):
        self._secret_bytes = secret
        self._secret = span_of(secret)
        self._data_size_max = data_size_max
        self.waiting = waiting
        self._find_request = find_request
        # If `find_request` is the method of a compiled RequestIndex, keep that index, to search it without the GIL.
        owner = getattr(find_request, "__self__", None)
        if type(owner) is RequestIndex and find_request == owner.find:
            self.index = owner
        self.batch = BatchBuilder()
        self._first_index = 1
        # The next four attributes are outputs of the last `drain`.
        # The messages that the sender's key does not permit, as (key, frame count, first three frames).
        self.denied = []
        # If connections have keys: the sender's key for each returned message.
        self.sender_keys = []
        # The connections that have newly authenticated, as (identity, file descriptor).
        self.new_connections = []
        # The file descriptor of a connection that has sent a flood of unauthenticated messages, or -1 for none.
        self.flood_source = -1
        self._grow()

    def __dealloc__(self):
        free(self._table)
        self.drop_held()

    def open(
        self,
        uint64_t term,
        int64_t first_index,
        *,
        double after_seconds,
        double before_seconds,
        Py_ssize_t count_max,
        Py_ssize_t size_max,
    ):
        """Start collecting updates as the leader of ``term``. The next entry gets ``first_index``.

        Updates that `take` has not returned yet are kept if the term and index are unchanged.

        The remaining arguments bound what `offer` accepts. The timestamp of a request id must be strictly between the
        two Unix times. At most ``count_max`` updates are consumed, and none once their data has reached ``size_max``
        bytes.
        """
        if term != self._term or first_index != self._first_index:
            self.close()
        if term != self._term:
            self._forget_tickets()
        self._is_open = True
        self._term = term
        self._first_index = first_index
        self.set_limits(after_seconds, before_seconds, count_max, size_max)

    cdef void set_limits(
        self, double after_seconds, double before_seconds, Py_ssize_t count_max, Py_ssize_t size_max
    ) noexcept nogil:
        self._after_seconds = after_seconds
        self._before_seconds = before_seconds
        self._count_left = count_max
        self._size_left = size_max

    def close(self):
        """Stop collecting updates, and drop those that `take` has not returned yet."""
        self._is_open = False
        if self.take() is not None:
            self._forget_tickets()

    def find(self, bytes request_id not None):
        """Return the index of an update in the current batch, or None."""
        if len(request_id) != REQUEST_ID_SIZE:
            return None
        # A bucket holds the position in the batch plus 1, or 0 if it is empty.
        cdef uint32_t stored = self._table[self._bucket_of(span_of(request_id).start)]
        if stored == 0:
            return None
        return self._first_index + stored - 1

    def payload(self, int64_t index):
        """Return the data of an update in the current batch. Raises IndexError."""
        cdef int64_t position = index - self._first_index
        if index < self._first_index or position >= self.batch.count:
            raise IndexError(f"entry {index} is not in the current batch")
        cdef uint64_t start = self.batch.offsets[position] + ENTRY_HEADER_SIZE
        return bytes_of(Span(self.batch.data + start, self.batch.offsets[position + 1] - start))

    cdef int _grow(self) except -1 nogil:
        """Create the hash table of the batch's request ids, or double its size."""
        cdef Py_ssize_t size = max(2 * self._table_size, 2048)
        cdef Py_ssize_t position
        cdef uint32_t *table = <uint32_t *> calloc(size, sizeof(uint32_t))
        if table is NULL:
            with gil:
                raise MemoryError()
        free(self._table)
        self._table = table
        self._table_size = size
        for position in range(self.batch.count):
            table[self._bucket_of(self._id_at(position))] = <uint32_t> (position + 1)
        return 0

    cdef const uint8_t *_id_at(self, Py_ssize_t position) noexcept nogil:
        """Return the request id of an entry in the batch. The id is the first field of an entry."""
        return self.batch.data + self.batch.offsets[position]

    cdef Py_ssize_t _bucket_of(self, const uint8_t *request_id) noexcept nogil:
        """Return the bucket that holds an id, or the empty bucket for it."""
        cdef Py_ssize_t bucket = hash_of(request_id) & (self._table_size - 1)
        # Linear probing: move on while the bucket is occupied (nonzero) by a different id (`memcmp` is nonzero). An
        # occupied bucket holds the position in the batch plus 1.
        while self._table[bucket] and memcmp(self._id_at(self._table[bucket] - 1), request_id, REQUEST_ID_SIZE):
            bucket = (bucket + 1) & (self._table_size - 1)
        return bucket

    # --- tickets ----------------------------------------------------------------------------------------------------

    def last_ticket(self, bytes identity not None, uint64_t client_id):
        """Return the number of the last ticket that this term has taken from a client's connection, or 0."""
        return self._last_ticket(span_of(identity), client_id)

    def record_ticket(self, bytes identity not None, uint64_t client_id, uint64_t number):
        """Set `last_ticket`. If too many connections have one, forget the others, which only makes them resend."""
        self._record_ticket(span_of(identity), client_id, number)

    cdef LastTicket *_ticket_slot(self, uint32_t connection_hash) noexcept nogil:
        """Return the slot of a connection, or the empty slot for it."""
        cdef Py_ssize_t position = connection_hash & (TICKET_SLOTS - 1)
        while self._tickets[position].number and self._tickets[position].connection_hash != connection_hash:
            position = (position + 1) & (TICKET_SLOTS - 1)
        return &self._tickets[position]

    cdef uint64_t _last_ticket(self, Span identity, uint64_t client_id) noexcept nogil:
        cdef LastTicket *slot = self._ticket_slot(_hash_identity(identity))
        # Two connections may have the same hash, but their client ids differ.
        return slot.number if slot.client_id == client_id else 0

    cdef void _record_ticket(self, Span identity, uint64_t client_id, uint64_t number) noexcept nogil:
        cdef uint32_t connection_hash = _hash_identity(identity)
        if self._ticket_slot(connection_hash).number == 0:
            if 2 * self._ticket_count >= TICKET_SLOTS:
                self._forget_tickets()
            self._ticket_count += 1
        self._ticket_slot(connection_hash)[0] = LastTicket(connection_hash, client_id, number)

    cdef void _forget_tickets(self) noexcept nogil:
        if self._ticket_count:
            memset(self._tickets, 0, sizeof(self._tickets))
            self._ticket_count = 0

    # --- updates ----------------------------------------------------------------------------------------------------

    cdef bint _is_new(self, const uint8_t *request_id) except -1 nogil:
        """Return whether an id has a timestamp within the limits, and is neither in the batch nor in the log."""
        cdef uint32_t seconds = (
            (<uint32_t> request_id[0] << 24) | (<uint32_t> request_id[1] << 16) | (request_id[2] << 8) | request_id[3]
        )
        if not self._after_seconds < seconds < self._before_seconds:
            return False
        if self._table[self._bucket_of(request_id)]:
            return False
        # While the commit loop runs, it keeps the ids that it has appended in `unindexed`, because the log's index may
        # still lack them.
        if self.unindexed is not None and self.unindexed.find_c(request_id):
            return False
        if self.index is not None:
            return self.index.find_c(request_id) == 0
        with gil:
            return self._find_request(bytes_of(Span(request_id, REQUEST_ID_SIZE))) is None

    cdef bint _has_room_for(self, Span data) noexcept nogil:
        return data.size <= self._data_size_max and self._count_left > 0 and self._size_left > 0

    cdef bint offer_message(self, const Span *frames, Py_ssize_t count, bint stops_early) except -1 nogil:
        if count < UPDATE_FRAMES:
            return False
        cdef bint is_single = frames[TYPE].size == 1 and frames[TYPE].start[0] == UPDATE_TYPE
        if not (is_single or is_equal(frames[TYPE], UPDATES_TYPE) or is_equal(frames[TYPE], APPLY_TYPE)):
            return False
        cdef Py_ssize_t plain_count = UPDATE_FRAMES if is_single else UPDATES_FRAMES
        if count > plain_count and frames[plain_count].size == TICKET_SIZE:
            return self._offer_in_turn(frames, frames[plain_count], is_batch=not is_single)
        if is_single:
            return self._offer_one(frames[IDENTITY], frames[MESSAGE_ID], frames[SECRET], frames[PAYLOAD])
        return count == plain_count and self._offer_many(frames, stops_early)

    cdef bint _offer_in_turn(self, const Span *frames, Span ticket, bint is_batch) except -1 nogil:
        """Offer a message that has a ticket; see `ClientRequests._is_in_turn`."""
        cdef uint64_t client_id = _ticket_field(ticket, 0)
        cdef uint64_t previous = _ticket_field(ticket, 1)
        cdef uint64_t number = _ticket_field(ticket, 2)
        cdef bint is_taken
        if number >> TICKET_NUMBER_BITS:
            return False
        if not previous <= self._last_ticket(frames[IDENTITY], client_id) < number:
            return False
        if not is_batch:
            is_taken = self._offer_one(frames[IDENTITY], frames[MESSAGE_ID], frames[SECRET], frames[PAYLOAD])
        elif frames[PAYLOAD].size // 4 > self._count_left or frames[PAYLOAD + 1].size > self._size_left:
            # If only a part fits, the client would have to retry each update of the batch on its own.
            is_taken = False
        else:
            is_taken = self._offer_many(frames, stops_early=True)
        if is_taken:
            self._record_ticket(frames[IDENTITY], client_id, number)
        return is_taken

    cdef bint _offer_one(self, Span identity, Span request_id, Span secret, Span data) except -1 nogil:
        if not (self._is_open and request_id.size == REQUEST_ID_SIZE and is_secret(self._secret, secret)):
            return False
        if data.size <= 0 or not self._has_room_for(data):
            return False
        if not self._is_new(request_id.start):
            return False
        self._add(identity, message_id=request_id, request_id=request_id, data=data, result_count=0)
        return True

    cdef bint _offer_many(self, const Span *frames, bint stops_early) except -1 nogil:
        """Add the updates of an Updates or Apply request to the batch. Return whether all of them were added.

        An update is skipped if it may be a duplicate or exceeds the limits. The updates before it stay in the batch, so
        False does not mean that nothing was added. The updates after it are still tried, unless ``stops_early`` is set.
        """
        cdef Span message_id = frames[MESSAGE_ID]
        cdef Span table = frames[PAYLOAD]
        cdef Span data = frames[PAYLOAD + 1]
        cdef Py_ssize_t count = table.size // 4
        cdef Py_ssize_t start = 0
        cdef Py_ssize_t position, end
        cdef Span request_id, update
        cdef bint all_taken = True
        # An Apply request also asks for the result of each update.
        cdef uint16_t result_count = <uint16_t> count if is_equal(frames[TYPE], APPLY_TYPE) else 0
        if not (self._is_open and message_id.size == REQUEST_ID_SIZE and is_secret(self._secret, frames[SECRET])):
            return False
        if result_count and self.declines_apply:
            return False
        if not _are_valid_updates(table, data):
            return False
        for position in range(count):
            end = table_item(table, position)
            request_id = Span(data.start + start, REQUEST_ID_SIZE)
            update = Span(data.start + start + ENTRY_HEADER_SIZE, end - start - ENTRY_HEADER_SIZE)
            start = end
            if not (self._has_room_for(update) and self._is_new(request_id.start)):
                if stops_early:
                    return False
                # Consume the remaining updates anyway, so that the client's later messages cannot overtake them.
                all_taken = False
                continue
            # The message gets one reply, after its last entry. If an update was skipped, the caller handles the reply.
            if all_taken and position == count - 1:
                self._add(frames[IDENTITY], message_id, request_id, update, result_count)
            else:
                self._add(LOCAL, message_id, request_id, update, result_count=0)
        return all_taken

    cdef int _add(
        self, Span identity, Span message_id, Span request_id, Span data, uint16_t result_count
    ) except -1 nogil:
        """Append an entry with ``request_id`` to the batch, and register a client that waits with ``message_id``."""
        cdef int64_t index = self._first_index + self.batch.count
        if 2 * self.batch.count >= self._table_size:
            self._grow()
        self.batch.add(request_id.start, STATE, self._term, data.start, data.size)
        # A bucket holds the entry's position plus 1. The new entry is the last one, so that is the new count.
        self._table[self._bucket_of(request_id.start)] = <uint32_t> self.batch.count
        self._count_left -= 1
        self._size_left -= data.size
        return self.waiting.add_route(index, identity, message_id, data.size, result_count)

    cdef int64_t add_local(self, Span data) except -1 nogil:
        cdef uint8_t zeros[REQUEST_ID_SIZE]
        memset(zeros, 0, REQUEST_ID_SIZE)
        cdef Span no_id = Span(&zeros[0], REQUEST_ID_SIZE)
        self._add(LOCAL, message_id=no_id, request_id=no_id, data=data, result_count=0)
        return self._first_index + self.batch.count - 1

    def offer(self, frames):
        """Add the updates of a message to the batch, if they are certainly new and within the limits.

        Returns True if the whole message was consumed, and False if none or only some of its updates were. The fallback
        never consumes any.
        """
        cdef Span spans[UPDATES_FRAMES + 1]
        # The tuple keeps the bytes alive, and its length cannot change.
        cdef tuple owners = tuple(frames)
        for position in range(min(len(owners), UPDATES_FRAMES + 1)):
            spans[position] = span_of(owners[position])
        return self.offer_message(spans, len(owners), stops_early=False)

    def add(self, bytes identity not None, bytes request_id not None, bytes data not None):
        """Append a new update to the batch, and register its client.

        Raises:
            LocalProtocolError: The id has the wrong size, or the data is empty. No state has changed.
        """
        if len(request_id) != REQUEST_ID_SIZE or len(data) == 0:
            raise LocalProtocolError(
                f"an update needs an id of {REQUEST_ID_SIZE} bytes and some data, not {len(request_id)} and "
                f"{len(data)} bytes"
            )
        self._add(span_of(identity), span_of(request_id), span_of(request_id), span_of(data), result_count=0)

    def take(self):
        """Return the entries since the last call as a batch, or None. The next update gets the index after them."""
        cdef Py_ssize_t count = self.batch.count
        if count == 0:
            return None
        batch = self.batch.take(self._first_index)
        self.begin_batch(self._first_index + count)
        return batch

    cdef void begin_batch(self, int64_t first_index) noexcept nogil:
        self.batch.count = 0
        self.batch.last_term = 0
        self._first_index = first_index
        memset(self._table, 0, self._table_size * sizeof(uint32_t))

    # --- the socket -------------------------------------------------------------------------------------------------

    def drain(self, socket, count_max, size_max, allows=None):
        """Read the available messages and `offer` each. Return those that were not consumed.

        Stops after ``count_max`` messages, counting each update of a batch, or after 1024 unconsumed messages or 16 MiB
        of them. The entries of an AppendEntries are returned separately, as a batch with first index 0. If an entry is
        malformed, the whole message is returned as frames.

        A message with a wrong secret is truncated to five frames. A message larger than ``size_max`` bytes is truncated
        to its identity frame. Each call skips a limited number of frames, so discarding the rest may take several calls
        (`is_skipping`). Only the first 16 unauthenticated messages are returned; the rest count as a flood.

        If connections have keys, ``allows`` authorizes each message, given the sender's key, the message type and the
        frame count (at most 9). Rejected messages are listed in `denied`.
        """
        cdef void *handle = handle_of(socket)
        cdef zmqraft_msg_t parts[APPEND_FRAMES]
        cdef Py_ssize_t taken = 0
        cdef Py_ssize_t allowed = clipped_count(count_max)
        cdef Py_ssize_t message_size_max = clipped_count(size_max)
        cdef Py_ssize_t skippable = SKIPPED_FRAMES_MAX
        cdef int count, position
        cdef Span identity
        # Whether the previous message may have unread frames. At first, that is the last message of an earlier call,
        # which may have stopped in the middle of it.
        cdef bint more = True
        cdef list others = []
        self._others_size = 0
        self._unauthenticated_count = 0
        self.flood_count = 0
        self.flood_source = -1
        self.denied = []
        self.sender_keys = []
        self.new_connections = []
        self._writer = None
        while taken < allowed and len(others) < OTHERS_MAX and self._others_size < OTHERS_SIZE_MAX:
            if self.held_count:
                # Begin with the *held* frames: the start of a message that the commit loop has read but cannot handle.
                self._next_frame(handle, &parts[IDENTITY])
            else:
                # Discard what is left of the previous message. `skip_rest` returns False if it has used up `skippable`.
                self.is_skipping = more and not skip_rest(handle, &skippable)
                # Unless some of it is still left, read the first frame of the next message. Stop if there is none.
                if self.is_skipping or not receive_first(handle, &parts[IDENTITY]):
                    break
            taken += 1
            count = self._read_head(handle, parts, &more)
            if _is_updates(parts, count) and self._has_secret(parts, count):
                # The offset table has 4 bytes for each update.
                taken += msg_size(&parts[PAYLOAD]) // 4
            try:
                identity = content_of(&parts[IDENTITY])
                self._note_connection(identity, parts, count)
                if allows is not None and self._is_denied(parts, count, allows):
                    continue
                if self._take_update(parts, count):
                    continue
                if self._is_flood(parts, count):
                    self.flood_count += 1
                    self.flood_source = _source_of(&parts[IDENTITY])
                else:
                    others.append(self._read_rest(handle, parts, count, more, message_size_max))
                    if allows is not None:
                        self.sender_keys.append(_key_of(&parts[IDENTITY]))
            finally:
                for position in range(count):
                    msg_close(&parts[position])
                self.drop_held()
        # Skip the rest of the last message now, because the commit loop would mistake it for a new message.
        if more and not self.is_skipping and not self.held_count:
            self.is_skipping = not skip_rest(handle, &skippable)
        return others

    cdef int _read_head(self, void *handle, zmqraft_msg_t *parts, bint *more) except -1:
        """Read the frames after the identity in ``parts``, until there are APPEND_FRAMES in all. Return their number.

        ``more`` is set to whether the message has further frames.
        """
        cdef int count = 1
        more[0] = msg_more(&parts[IDENTITY])
        while more[0] and count < APPEND_FRAMES:
            self._next_frame(handle, &parts[count])
            more[0] = msg_more(&parts[count])
            # The message id of an update is its request id, which `_is_new` will soon look up.
            if count == MESSAGE_ID and self.index is not None and msg_size(&parts[MESSAGE_ID]) == REQUEST_ID_SIZE:
                self.index.prefetch(<uint8_t *> msg_data(&parts[MESSAGE_ID]))
            count += 1
        return count

    cdef int _next_frame(self, void *handle, zmqraft_msg_t *message) except -1:
        """Take the next frame from `held`, where the commit loop has left frames, or else from the socket."""
        if self._held_position == self.held_count:
            return receive_next(handle, message)
        message[0] = self.held[self._held_position]
        self._held_position += 1
        return 1

    cdef void drop_held(self) noexcept nogil:
        while self._held_position < self.held_count:
            msg_close(&self.held[self._held_position])
            self._held_position += 1
        self._held_position = 0
        self.held_count = 0

    def forget_connections(self):
        """Clear the connection cache, so that each connection is reported in `new_connections` again."""
        memset(self._seen, 0, sizeof(self._seen))
        self._last_reported = None

    cdef bint _has_secret(self, zmqraft_msg_t *parts, int count) noexcept:
        """Return whether a message contains the secret."""
        return count >= HEAD_FRAMES and is_secret(self._secret, content_of(&parts[SECRET]))

    cdef uint64_t *_seen_slot(self, Span name, uint64_t *identity) noexcept nogil:
        """Return the slot of the cache for a connection, by Fibonacci hashing.

        Here and below, ``name`` is the identity frame of the connection. ``identity`` is an output: the same bytes as
        an integer, or 0 if ``name`` does not have 5 bytes.
        """
        identity[0] = 0
        if name.size == GENERATED_IDENTITY_SIZE:
            memcpy(identity, name.start, GENERATED_IDENTITY_SIZE)
        return &self._seen[(identity[0] * <uint64_t> 0x9E3779B97F4A7C15) >> (64 - SEEN_BITS)]

    cdef bint is_known(self, Span name) noexcept nogil:
        """Return whether a connection is in the cache `_seen`, which only works for generated identities."""
        cdef uint64_t number
        cdef uint64_t *slot = self._seen_slot(name, &number)
        # Identities generated by libzmq start with a zero byte and are never reused.
        return number != 0 and name.start[0] == 0 and slot[0] == number

    cdef bint is_reported(self, Span name) noexcept nogil:
        """Like `is_known`, but also true for the last connection that was added to `new_connections`.

        That connection may be a peer's, whose identity the cache cannot hold. `_last_reported` is its identity as
        bytes, and `_last_reported_name` is a span of the same bytes, which can be read without the GIL.
        """
        return self.is_known(name) or (self._last_reported is not None and is_equal(name, self._last_reported_name))

    cdef int _note_connection(self, Span name, zmqraft_msg_t *parts, int count) except -1:
        """Report an authenticated connection in `new_connections`, unless it is cached."""
        cdef uint64_t number
        cdef uint64_t *slot
        if not self.is_known(name) and self._has_secret(parts, count):
            slot = self._seen_slot(name, &number)
            slot[0] = number
            self._last_reported = _frame(&parts[IDENTITY])
            self._last_reported_name = span_of(self._last_reported)
            self.new_connections.append((self._last_reported, _source_of(&parts[IDENTITY])))
        return 0

    cdef bint _is_denied(self, zmqraft_msg_t *parts, int count, object allows) except -1:
        """Return whether an authenticated message is unauthorized, and if so add it to `denied`."""
        if not self._has_secret(parts, count):
            return False
        cdef const char *user = msg_gets(&parts[IDENTITY], "User-Id")
        cdef bint is_update = _is_type(&parts[TYPE], UPDATE_TYPE)
        cdef bytes key = b""
        cdef str key_text
        if user is not NULL:
            # `_writer` is the last key that was allowed to update in this `drain`. Most messages are consecutive
            # updates from the same client, so this saves most calls of `allows`.
            if is_update and self._writer is not None and strcmp(user, PyBytes_AS_STRING(self._writer)) == 0:
                return False
            key = user
        # The key may be invalid UTF-8, because without a ZAP handler, the client controls this property.
        key_text = key.decode(errors="replace")
        if allows(key_text, _frame(&parts[TYPE]), count):
            if is_update:
                self._writer = key
            return False
        head = [_frame(&parts[IDENTITY]), _frame(&parts[MESSAGE_ID]), _frame(&parts[TYPE])]
        self.denied.append((key_text, count, head))
        return True

    cdef bint _is_flood(self, zmqraft_msg_t *parts, int count) noexcept:
        """Count a message if it lacks the secret, and return whether this `drain` has had too many such messages."""
        if self._has_secret(parts, count):
            return False
        self._unauthenticated_count += 1
        return self._unauthenticated_count > UNAUTHENTICATED_MAX

    cdef bint _take_update(self, zmqraft_msg_t *parts, int count) except -1:
        """Like `offer`, for frames that are still in libzmq's memory."""
        cdef Span spans[UPDATES_FRAMES + 1]
        cdef int position
        for position in range(min(count, UPDATES_FRAMES + 1)):
            spans[position] = content_of(&parts[position])
        return self.offer_message(spans, count, stops_early=False)

    cdef tuple _read_rest(self, void *handle, zmqraft_msg_t *parts, int count, bint more, Py_ssize_t size_max):
        """Return a message as its frames, and a batch with the entries of an AppendEntries or else None.

        Reading stops early if the message is too large or lacks the secret. `drain` skips what is left.
        """
        cdef list frames = []
        cdef Py_ssize_t size = 0
        cdef int position
        if not self._has_secret(parts, count):
            count = min(count, UNAUTHENTICATED_FRAMES)
            more = False
        for position in range(count):
            size += _cost(&parts[position])
        if size <= size_max:
            for position in range(count):
                frames.append(_frame(&parts[position]))
        cdef BatchBuilder builder = None
        if more and _is_type(&parts[TYPE], APPEND_TYPE):
            builder = BatchBuilder()
        cdef zmqraft_msg_t message
        while more and size <= size_max:
            self._next_frame(handle, &message)
            try:
                more = msg_more(&message)
                size += _cost(&message)
                if size > size_max:
                    break
                if builder is None:
                    frames.append(_frame(&message))
                elif builder.add_frame(<uint8_t *> msg_data(&message), msg_size(&message)) != ENTRY_GOOD:
                    # The entry is malformed, so the whole message is returned as plain frames.
                    frames += builder.finish(0).frames()
                    frames.append(_frame(&message))
                    builder = None
            finally:
                msg_close(&message)
        self._others_size += size
        if size > size_max:
            return [_frame(&parts[IDENTITY])], None
        if builder is None:
            return frames, None
        return frames, builder.finish(0)


cdef inline uint64_t _ticket_field(Span ticket, Py_ssize_t position) noexcept nogil:
    """Return one of the three little-endian integers of a ticket."""
    cdef uint64_t low = <uint32_t> table_item(ticket, 2 * position)
    cdef uint64_t high = <uint32_t> table_item(ticket, 2 * position + 1)
    return high << 32 | low


cdef uint32_t _hash_identity(Span identity) noexcept nogil:
    """Hash the identity of a connection. A client can choose its identity, so this uses the secret key of `hash_of`."""
    cdef uint8_t block[REQUEST_ID_SIZE]
    cdef uint32_t value = <uint32_t> identity.size
    cdef Py_ssize_t start
    # Each block has the hash so far, and the next 8 bytes.
    for start in range(0, identity.size, 8):
        memset(block, 0, REQUEST_ID_SIZE)
        memcpy(block, &value, 4)
        memcpy(&block[4], identity.start + start, min(8, identity.size - start))
        value = hash_of(block)
    return value


cdef inline bint _are_valid_updates(Span table, Span data) noexcept nogil:
    """Return whether ``data`` consists of updates that end at the offsets in ``table``.

    Each update must be laid out as a log entry, with the type STATE and the term 0.
    """
    cdef Py_ssize_t count = table.size // 4
    cdef Py_ssize_t start = 0
    cdef Py_ssize_t position, end
    cdef uint64_t type_and_term
    if table.size % 4 != 0 or not 0 < count <= UPDATES_MAX:
        return False
    for position in range(count):
        end = table_item(table, position)
        if not start + ENTRY_HEADER_SIZE < end <= data.size:
            return False
        # The type STATE and the term 0 are 8 bytes of zeros.
        memcpy(&type_and_term, data.start + start + ENTRY_TYPE_OFFSET, 8)
        if type_and_term != 0:
            return False
        start = end
    return start == data.size


cdef int _source_of(zmqraft_msg_t *message) except? -2:
    """Return the file descriptor of a message's connection, or -1 if there is none.

    Since -1 is a normal result, Cython uses -2 to signal an exception.
    """
    cdef const char *descriptor = msg_gets(message, "__fd")
    if descriptor is NULL:
        return -1
    return int(descriptor)


cdef str _key_of(zmqraft_msg_t *message):
    """Return the public key of a message's connection, or "" if there is none."""
    cdef const char *user = msg_gets(message, "User-Id")
    if user is NULL:
        return ""
    return user.decode("utf-8", "replace")


cdef inline Py_ssize_t _cost(zmqraft_msg_t *message) noexcept:
    """Return the bytes that a frame counts toward the size limits."""
    return max(<Py_ssize_t> msg_size(message), FRAME_SIZE_MIN)


cdef bint _is_type(zmqraft_msg_t *message, uint8_t character) noexcept:
    return msg_size(message) == 1 and (<uint8_t *> msg_data(message))[0] == character


cdef bint _is_updates(zmqraft_msg_t *parts, int count) noexcept:
    """Return whether a message is a batch of updates with an offset table."""
    if count < UPDATES_FRAMES:
        return False
    return is_equal(content_of(&parts[TYPE]), UPDATES_TYPE) or is_equal(content_of(&parts[TYPE]), APPLY_TYPE)


cdef bytes _frame(zmqraft_msg_t *message):
    return bytes_of(content_of(message))
