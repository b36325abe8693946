# The memory layout of waiting clients and of replies, and the methods that the commit loop uses without the GIL.
# router.pyx defines the terms.

cimport cython
from libc.stdint cimport int64_t, uint8_t, uint16_t, uint32_t, uint64_t

from zmqraft._speedups.frames cimport Span
from zmqraft._speedups.log_index cimport BatchBuilder
from zmqraft._speedups.request_index cimport RequestIndex
from zmqraft._speedups.zmq_io cimport zmqraft_msg_t

cdef enum:
    #: The frames of the longest message that the commit loop handles, a PackedAppend with its identity.
    HELD_FRAMES_MAX = 11
    # The base-2 logarithm of the capacity of the cache of authenticated connections.
    SEEN_BITS = 14
    # The size of the hash table of tickets. It is a power of two, and at most half of the slots are used.
    TICKET_SLOTS = 16384
    #: libzmq creates identities of 5 bytes. Identities above this size are kept as Python objects.
    IDENTITY_SIZE_MAX = 18

# A waiting client: where to send its reply, and the size of its update. 40 bytes.
cdef struct Route:
    uint8_t identity_size  # 0: no client waits
    uint8_t identity[IDENTITY_SIZE_MAX]
    uint8_t request_id[12]
    uint16_t result_count  # 0: the client wants only the index
    uint32_t size

# The last ticket that the leader has taken from one connection. The number is 0 in an empty slot.
cdef struct LastTicket:
    uint32_t connection_hash
    uint64_t client_id
    uint64_t number

# 48 bytes. A reply to `route`: the index, or "accepted" if the index is 0.
cdef struct Acknowledgement:
    Route route
    int64_t index

# Encodes an index as MessagePack, and returns the number of bytes, at most 9.
cdef Py_ssize_t pack_index(uint8_t *target, uint64_t index) noexcept nogil

@cython.final
cdef class ReplyQueue:
    cdef Acknowledgement *acknowledgements
    cdef Py_ssize_t count, _capacity
    # All other replies, as (number of acknowledgements that precede the reply, its frames, its entries or None).
    cdef list _others

    cdef int acknowledge(self, Route *route, int64_t index) except -1 nogil
    cdef list _frames(self, Py_ssize_t position)
    cdef int _send(self, void *handle, Py_ssize_t position, Py_ssize_t end) except -1

@cython.final
cdef class WaitingUpdates:
    # A ring of _length slots for the indexes from _base on; its capacity is a power of two.
    cdef Route *_slots
    cdef Py_ssize_t _capacity, _head, _length
    cdef int64_t _base
    # By index: (identity, request id, size, result count), for clients that do not fit into the ring.
    cdef dict _others
    # The clients whose entries are applied, and who wait for their results: those from the ring, and the others.
    cdef ReplyQueue _due
    cdef list _other_due
    cdef readonly bint has_due
    # The number of clients in the ring, and the number in _others. Only the clients in _others need the GIL.
    cdef Py_ssize_t live_count, other_count
    #: The total size of the pending updates, in bytes.
    cdef readonly int64_t size

    cdef int add_route(
        self, int64_t index, Span identity, Span request_id, Py_ssize_t size, uint16_t result_count
    ) except -1 nogil
    # Implements `applied` if `is_applied` is set, and otherwise `accepted`.
    cdef int answer(self, int64_t first, int64_t last, ReplyQueue replies, bint is_applied) except -1 nogil

    cdef Route *_slot(self, int64_t index) noexcept nogil
    cdef bint _is_in_ring(self, int64_t index) noexcept nogil
    cdef int _extend_to(self, int64_t index) except -1 nogil
    cdef int _add_other(
        self, int64_t index, bytes identity, bytes request_id, Py_ssize_t size, uint16_t result_count
    ) except -1
    cdef int _answer_with_others(self, int64_t first, int64_t last, ReplyQueue replies, bint is_applied) except -1
    cdef void _release(self, Route *slot) noexcept nogil
    cdef void _trim(self) noexcept nogil
    cdef list _indexes(self, int64_t first, int64_t last)
    cdef list _route(self, int64_t index)

@cython.final
cdef class RequestReader:
    cdef WaitingUpdates waiting
    # The updates that are not proposed yet.
    cdef BatchBuilder batch
    # The log's index of request ids, or None if that index is not the compiled class.
    cdef RequestIndex index
    # While the commit loop runs: the ids that it has appended, which the log's index may lack. Otherwise None.
    cdef RequestIndex unindexed
    #: The first frames of a message that the commit loop has read, but cannot handle. `drain` begins with them.
    cdef zmqraft_msg_t held[HELD_FRAMES_MAX]
    cdef readonly int held_count
    cdef int _held_position
    cdef bytes _secret_bytes
    cdef Span _secret
    cdef Py_ssize_t _data_size_max
    cdef object _find_request
    # An open-addressing hash table from request id to batch position + 1. Its size is a power of two, and its load
    # factor at most 0.5.
    cdef uint32_t *_table
    cdef Py_ssize_t _table_size
    cdef bint _is_open
    cdef uint64_t _term
    cdef int64_t _first_index
    cdef double _after_seconds, _before_seconds
    # The number of updates, and their bytes, that may still be consumed.
    cdef Py_ssize_t _count_left, _size_left
    # The bytes of the messages that the current `drain` will return.
    cdef Py_ssize_t _others_size
    #: Whether the last call of `drain` ended inside a message. The next call skips the rest of it.
    cdef readonly bint is_skipping
    #: The number of flood messages that the last `drain` dropped, and the file descriptor of one of their connections,
    #: or -1.
    cdef readonly Py_ssize_t flood_count
    cdef readonly int flood_source
    #: The identity and file descriptor of each connection that first authenticated in the last `drain`. A connection
    #: may be reported more than once.
    cdef readonly list new_connections
    # A direct-mapped cache of the identities of authenticated connections.
    cdef uint64_t _seen[1 << SEEN_BITS]
    # The identity that was last added to `new_connections`. It may be a peer's identity, which `_seen` cannot hold.
    cdef bytes _last_reported
    cdef Span _last_reported_name
    #: The messages that the last `drain` denied: (sender's key, frame count, first three frames).
    cdef readonly list denied
    #: The sender's key for each message that the last `drain` returned, if it was given ``allows``.
    cdef readonly list sender_keys
    #: Whether Apply requests are left to the caller, which has no results for them.
    cdef public bint declines_apply
    cdef Py_ssize_t _unauthenticated_count
    # The key most recently authorized for updates in the current `drain`.
    cdef bytes _writer
    # An open-addressing hash table, by connection, and the number of its used slots.
    cdef LastTicket _tickets[TICKET_SLOTS]
    cdef Py_ssize_t _ticket_count

    # Changes the bounds that `open` has set.
    cdef void set_limits(
        self, double after_seconds, double before_seconds, Py_ssize_t count_max, Py_ssize_t size_max
    ) noexcept nogil
    # Consumes the updates of a message that are certainly new, in turn and within the limits. Returns whether all were
    # consumed. With `stops_early` or a ticket, it stops at the first update that it cannot consume.
    cdef bint offer_message(self, const Span *frames, Py_ssize_t count, bint stops_early) except -1 nogil
    # Adds an entry without a request id or a client, and returns its index.
    cdef int64_t add_local(self, Span data) except -1 nogil
    # Empties `batch`. The next update gets `first_index`.
    cdef void begin_batch(self, int64_t first_index) noexcept nogil
    # Returns whether the cache shows that `drain` has reported this connection. Only identities from libzmq are cached.
    cdef bint is_known(self, Span name) noexcept nogil
    # Like `is_known`, but also true for the connection that was reported last, whatever its identity is.
    cdef bint is_reported(self, Span name) noexcept nogil
    cdef void drop_held(self) noexcept nogil

    cdef int _grow(self) except -1 nogil
    cdef const uint8_t *_id_at(self, Py_ssize_t position) noexcept nogil
    cdef Py_ssize_t _bucket_of(self, const uint8_t *request_id) noexcept nogil
    cdef bint _is_new(self, const uint8_t *request_id) except -1 nogil
    cdef int _add(
        self, Span identity, Span message_id, Span request_id, Span data, uint16_t result_count
    ) except -1 nogil
    cdef bint _offer_in_turn(self, const Span *frames, Span ticket, bint is_batch) except -1 nogil
    cdef bint _offer_one(self, Span identity, Span request_id, Span secret, Span data) except -1 nogil
    cdef bint _offer_many(self, const Span *frames, bint stops_early) except -1 nogil
    cdef LastTicket *_ticket_slot(self, uint32_t connection_hash) noexcept nogil
    cdef uint64_t _last_ticket(self, Span identity, uint64_t client_id) noexcept nogil
    cdef void _record_ticket(self, Span identity, uint64_t client_id, uint64_t number) noexcept nogil
    cdef void _forget_tickets(self) noexcept nogil
    cdef bint _has_room_for(self, Span data) noexcept nogil
    cdef int _read_head(self, void *handle, zmqraft_msg_t *parts, bint *more) except -1
    cdef int _next_frame(self, void *handle, zmqraft_msg_t *message) except -1
    cdef bint _has_secret(self, zmqraft_msg_t *parts, int count) noexcept
    cdef uint64_t *_seen_slot(self, Span name, uint64_t *identity) noexcept nogil
    cdef int _note_connection(self, Span name, zmqraft_msg_t *parts, int count) except -1
    cdef bint _is_denied(self, zmqraft_msg_t *parts, int count, object allows) except -1
    cdef bint _is_flood(self, zmqraft_msg_t *parts, int count) noexcept
    cdef bint _take_update(self, zmqraft_msg_t *parts, int count) except -1
    cdef tuple _read_rest(self, void *handle, zmqraft_msg_t *parts, int count, bint more, Py_ssize_t size_max)
