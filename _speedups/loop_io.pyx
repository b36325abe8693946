# cython: language_level=3
"""The clocks, sockets and file of the commit loop. A real peer uses `SocketIo`, and the simulator `SimulatedIo`.

The commit loop (commit_loop.pyx) handles a steady cluster in place of the Python *engine*. A *run* of the loop lasts
from `open` to `close`. Requests arrive on the peer's ROUTER socket, and a *link* is the DEALER socket to another peer.

There is no pure-Python fallback, because without the loop, the engine does its own I/O.
"""

import os

cimport cython
from libc.errno cimport EINTR, EIO, errno
from libc.limits cimport INT_MAX
from libc.math cimport ceil
from libc.stdint cimport uint8_t
from libc.stdlib cimport free
from libc.string cimport memcmp, strlen

from zmqraft._speedups.frames cimport bytes_of, span_of
from zmqraft._speedups.queues cimport Frames, Wakeup, copy_list
from zmqraft._speedups.zmq_io cimport (
    ZMQ_POLLIN,
    ZMQ_POLLOUT,
    content_of,
    events_of,
    handle_of,
    msg_close,
    msg_gets,
    msg_more,
    receive_first,
    receive_next,
    send_frame,
    zmqraft_msg_t,
)

cdef extern from "<poll.h>" nogil:
    cdef struct pollfd:
        int fd
        short events, revents
    enum: POLLIN
    int poll(pollfd *items, unsigned long count, int timeout_ms)

cdef extern from "platform_io.h" nogil:
    double zr_seconds(bint is_monotonic)
    int zr_sync(int descriptor)
    bint zr_is_linked(int descriptor)
    Py_ssize_t pwrite(int descriptor, const void *data, size_t size, int64_t offset)

cdef enum:
    # Message id, term and success.
    REPLY_FRAMES = 3
    # The number of replies that an iteration reads from one link, as in `ZmqRpcSocket.receive`.
    REPLIES_MAX = 16
    # The number of sockets: the ROUTER and the links, including links to peers that are not members.
    SOCKETS_MAX = 32
    # The number of descriptors to poll: one for each socket, one for its monitor, and one for each of two `Wakeup`s.
    DESCRIPTORS_MAX = 2 * SOCKETS_MAX + 2
    TIMEOUT_MS_MAX = 60000
    # `zmq.FD`.
    ZMQ_FD = 14


cdef int raise_os_error(int number) except -1 with gil:
    raise OSError(number, os.strerror(number))


cdef list list_of(const Span *frames, int count):
    return [bytes_of(frames[position]) for position in range(count)]


cdef class LoopIo:
    """The base class, which implements the file. loop_io.pxd describes the methods."""

    cdef bint open(self, RequestReader reader, list peer_ids) except -1:
        return True

    cdef int close(self) except -1:
        return 0

    cdef double now(self) except? -1 nogil:
        return zr_seconds(is_monotonic=True)

    cdef double wall_seconds(self) except? -1 nogil:
        return zr_seconds(is_monotonic=False)

    cdef bint wait(self, double deadline) except -1 nogil:
        return False

    cdef bint receive(self) except -1 nogil:
        return False

    cdef int consume(self) except -1 nogil:
        return 0

    cdef int send(self, int target, const Span *frames, int count, bint keep) except -1 nogil:
        return 0

    cdef void touch_router(self) noexcept nogil:
        pass

    cdef int write(self, Span data, int64_t offset) except -1 nogil:
        cdef Py_ssize_t written
        if self.descriptor < 0:
            with gil:
                self.file.write_at(bytes_of(data), offset)
            return 0
        while data.size:
            written = pwrite(self.descriptor, data.start, data.size, offset)
            if written > 0:
                data = Span(data.start + written, data.size - written)
                offset = offset + written
            elif written == 0:
                raise_os_error(EIO)
            elif errno != EINTR:
                raise_os_error(errno)
        return 0

    cdef int sync(self) except -1 nogil:
        if self.descriptor < 0:
            with gil:
                self.file.sync()
            return 0
        while zr_sync(self.descriptor) < 0:
            if errno != EINTR:
                raise_os_error(errno)
        # A sync also succeeds on a deleted file, but the data is then lost at the next start.
        if not zr_is_linked(self.descriptor):
            with gil:
                self.file.check_in_place()
        return 0


cdef struct Socket:
    void *handle
    # The ZMQ_POLLIN and ZMQ_POLLOUT flags to wait for.
    int events
    # ROUTER, the number of a link that the loop handles, or ENGINE.
    int source
    # libzmq's descriptors are edge-triggered, and any call on a socket may consume the edge. So a socket that was used
    # has to be asked for its events before the next poll.
    bint was_used, is_readable
    # The messages that this iteration may still read.
    Py_ssize_t budget
    # Whether a link has received a reply during this run.
    bint has_received

cdef enum:
    # The source of a link that stays with the engine. Any event on such a link ends the run.
    ENGINE = -2


cdef inline bint has_events(Socket *socket) except -1 nogil:
    """Ask libzmq whether a socket has one of the events that the loop waits for. This also rearms its descriptor."""
    return (events_of(socket.handle) & socket.events) != 0


@cython.final
cdef class SocketIo(LoopIo):
    """The sockets of a real peer. It polls their descriptors itself, which takes half the system calls of zmq_poll.

    Args:
        sockets: The `PeerSockets`.
        queues: The `Wakeup` that the queues set.
        engine: The `Wakeup` that requests an iteration of the engine.
    """

    cdef object _owner
    cdef Wakeup _queues, _engine
    cdef RequestReader _reader
    # The sockets are the links, and then the ROUTER, so that replies are read before requests. The descriptors are
    # those of the sockets in the same order, then that of _queues, and then those whose events the engine must handle.
    cdef Socket _sockets[SOCKETS_MAX]
    cdef pollfd _descriptors[DESCRIPTORS_MAX]
    cdef int _socket_count, _descriptor_count
    # The position in _sockets from which `receive` reads.
    cdef int _position
    cdef Py_ssize_t _request_count_max
    cdef double _deadline
    # The `ZmqRpcSocket` of each link in _sockets.
    cdef list _links
    # By the loop's number for a link: the id of its peer, and its position in _sockets.
    cdef list _peer_ids
    cdef int _positions[LINKS_MAX]
    # The reply that is being handled.
    cdef zmqraft_msg_t _reply[REPLY_FRAMES]
    cdef int _reply_count
    #: After a run, the reply that the engine must handle first, as (peer id, frames), or None.
    cdef public object unhandled_reply
    #: Set at the end of a run, so that the engine does not wait for what the loop has already seen.
    cdef public bint has_left
    # `Access.roles`, and a copy that needs no GIL: the keys in ascending order, each followed by a byte with its role.
    cdef object _roles
    cdef Frames *_keys

    def __init__(self, sockets, Wakeup queues not None, Wakeup engine not None):
        self._owner = sockets
        self._queues = queues
        self._engine = engine

    def __dealloc__(self):
        free(self._keys)

    cdef bint open(self, RequestReader reader, list peer_ids) except -1:
        owner = self._owner
        cdef dict links = owner.links
        if reader.is_skipping or not owner.is_steady or len(links) >= SOCKETS_MAX:
            return False
        self._reader = reader
        self._peer_ids = peer_ids
        self._links = []
        self._socket_count = 0
        for peer_id in peer_ids:
            if peer_id is None:
                continue
            if peer_id not in links or not links[peer_id].can_send:
                return False
        for peer_id, link in links.items():
            if link.socket is not None:
                self._add_link(peer_id, link)
        self._add_socket(owner.router, ZMQ_POLLIN, ROUTER)
        self._descriptor_count = self._socket_count
        self._add_descriptor(self._queues.fileno())
        self._add_descriptor(self._engine.fileno())
        for link in self._links:
            self._add_descriptor(link.monitor_fd)
        self._request_count_max = owner.request_count_max
        self._deadline = owner.link_deadline
        self._copy_roles(owner.roles)
        self.has_waiting_reads = owner.has_waiting_reads
        self.is_interrupted = False
        self.has_left = False
        return True

    cdef int _add_link(self, peer_id, link) except -1:
        cdef int source = ENGINE
        cdef int events = ZMQ_POLLIN
        if peer_id in self._peer_ids:
            source = self._peer_ids.index(peer_id)
            self._positions[source] = self._socket_count
        if link.has_pending:
            events |= ZMQ_POLLOUT
        self._add_socket(link.socket, events, source)
        self._links.append(link)
        return 0

    cdef void _add_descriptor(self, int descriptor) noexcept:
        self._descriptors[self._descriptor_count] = pollfd(fd=descriptor, events=POLLIN, revents=0)
        self._descriptor_count += 1

    cdef int _add_socket(self, socket, int events, int source) except -1:
        self._sockets[self._socket_count] = Socket(
            handle=handle_of(socket),
            events=events,
            source=source,
            was_used=True,
            is_readable=False,
            budget=0,
            has_received=False,
        )
        self._descriptors[self._socket_count] = pollfd(fd=socket.getsockopt(ZMQ_FD), events=POLLIN, revents=0)
        self._socket_count += 1
        return 0

    cdef int _copy_roles(self, roles) except -1:
        cdef Frames *keys
        if roles is not self._roles:
            # Sort by size and then by content, like `compare_keys`.
            ordered = sorted([(len(key.encode()), key.encode(), role) for key, (role, _) in roles.items()])
            keys = copy_list([key + bytes([role]) for _, key, role in ordered])
            free(self._keys)
            self._keys = keys
            self._roles = roles
        return 0

    cdef int close(self) except -1:
        cdef int position
        cdef bint more
        for position, link in enumerate(self._links):
            if self._sockets[position].has_received:
                link.record_response()
        if self._reply_count:
            # The loop has left without consuming this reply, so the engine must handle it.
            frames = list_of(self.message.frames, self._reply_count)
            more = msg_more(&self._reply[self._reply_count - 1])
            self._close_reply()
            if more:
                frames += self._links[self._position].socket.recv_multipart()
            self.unhandled_reply = (self._peer_ids[self.message.source], frames)
        self._links = None
        self._reader = None
        self.has_left = True
        return 0

    cdef bint wait(self, double deadline) except -1 nogil:
        cdef double seconds = 0
        if self.is_interrupted:
            return False
        if not self._prepare_sockets():
            seconds = max(min(deadline, self._deadline) - zr_seconds(is_monotonic=True), 0.0)
        cdef int timeout_ms = <int> min(ceil(seconds * 1000), <double> TIMEOUT_MS_MAX)
        if poll(self._descriptors, self._descriptor_count, timeout_ms) < 0:
            return False
        self._position = 0
        if not self._on_polled():
            return False
        return zr_seconds(is_monotonic=True) < self._deadline

    cdef inline bint _prepare_sockets(self) except -1 nogil:
        """Renew the budget of each socket for the next iteration, and return whether any socket is already readable."""
        cdef Socket *socket
        cdef int position
        cdef bint has_input = False
        for position in range(self._socket_count):
            socket = &self._sockets[position]
            if socket.was_used and not socket.is_readable:
                socket.is_readable = has_events(socket)
            socket.was_used = False
            socket.budget = self._request_count_max if socket.source == ROUTER else REPLIES_MAX
            has_input |= socket.is_readable
        return has_input

    cdef inline bint _on_polled(self) except -1 nogil:
        """Mark the sockets that the poll has found readable. Return False if there is an event for the engine."""
        cdef Socket *socket
        cdef int position
        cdef int queues_position = self._socket_count
        for position in range(queues_position + 1, self._descriptor_count):
            if self._descriptors[position].revents:
                return False
        if self._descriptors[queues_position].revents:
            self._queues.reset()
        for position in range(self._socket_count):
            socket = &self._sockets[position]
            if self._descriptors[position].revents:
                # A descriptor may fire without a message. The loop simply tries to read its own sockets, but it checks
                # the engine's sockets, so that it does not leave for nothing.
                socket.is_readable = socket.source != ENGINE or has_events(socket)
            if socket.is_readable and socket.source == ENGINE:
                return False
        return True

    cdef bint receive(self) except -1 nogil:
        cdef Socket *socket
        while self._position < self._socket_count:
            socket = &self._sockets[self._position]
            if socket.is_readable and socket.budget > 0:
                socket.budget -= 1
                self.message.source = socket.source
                if socket.source == ROUTER:
                    socket.is_readable = self._read_request(socket)
                else:
                    socket.is_readable = self._read_reply(socket)
                if socket.is_readable:
                    return True
            self._position += 1
        return False

    cdef int _read(self, Socket *socket, zmqraft_msg_t *parts, int count_max) except -1 nogil:
        """Read the first frames of a message into ``parts`` and `message`, and return their number."""
        cdef int count = receive_first(socket.handle, &parts[0])
        cdef int position
        if count == 0:
            return 0
        while count < count_max and msg_more(&parts[count - 1]):
            count += receive_next(socket.handle, &parts[count])
        for position in range(count):
            self.message.frames[position] = content_of(&parts[position])
        if msg_more(&parts[count - 1]):
            self.message.count = 0  # The message is too long for the loop, and no step accepts it without frames.
        else:
            self.message.count = count
        return count

    cdef bint _read_reply(self, Socket *socket) except -1 nogil:
        self._reply_count = self._read(socket, self._reply, REPLY_FRAMES)
        socket.has_received |= self._reply_count > 0
        return self._reply_count > 0

    cdef bint _read_request(self, Socket *socket) except -1 nogil:
        cdef Message *message = &self.message
        cdef const char *key
        # The frames go into the reader, so that `RequestReader.drain` finds them if the loop leaves at this request.
        self._reader.held_count = self._read(socket, self._reader.held, HELD_FRAMES_MAX)
        if self._reader.held_count == 0:
            return False
        message.is_from_known_client = self._reader.is_known(message.frames[0])
        message.is_reported = self._reader.is_reported(message.frames[0])
        if self._keys is NULL:
            # Without keys, every sender has every permission.
            message.key = Span(NULL, 0)
            message.role = INT_MAX
        else:
            key = msg_gets(&self._reader.held[0], "User-Id")
            if key is NULL:
                message.key = Span(NULL, 0)
            else:
                message.key = Span(<const uint8_t *> key, strlen(key))
            message.role = role_of(self._keys, message.key)
        return True

    cdef int consume(self) except -1 nogil:
        if self.message.source == ROUTER:
            self._reader.drop_held()
        else:
            self._close_reply()
        return 0

    cdef void touch_router(self) noexcept nogil:
        self._sockets[self._socket_count - 1].was_used = True

    cdef void _close_reply(self) noexcept nogil:
        while self._reply_count:
            self._reply_count -= 1
            msg_close(&self._reply[self._reply_count])

    cdef int send(self, int target, const Span *frames, int count, bint keep) except -1 nogil:
        cdef int position = self._socket_count - 1 if target == ROUTER else self._positions[target]
        cdef Socket *socket = &self._sockets[position]
        socket.was_used = True
        if target == ROUTER:
            # A ROUTER never blocks. It drops the message if the client is gone or too slow.
            return send_frames(socket.handle, frames, count)
        if not self.is_interrupted:
            if send_frames(socket.handle, frames, count):
                return 0
            # The link may only seem full, because it has not processed the latest events of its I/O thread yet.
            if events_of(socket.handle) & ZMQ_POLLOUT:
                if send_frames(socket.handle, frames, count):
                    return 0
        # The link is full, or an earlier link was. Python code takes the message, and the next `wait` ends the run.
        self.is_interrupted = True
        with gil:
            self._owner.send_to(self._links[position], (list_of(frames, count), None), keep)
        return 0


cdef bint send_frames(void *socket, const Span *frames, int count) except -1 nogil:
    """Send a message, and return False if that would block."""
    cdef int position
    for position in range(count):
        if not send_frame(socket, frames[position].start, frames[position].size, more=position + 1 < count):
            return False
    return True


cdef int compare_keys(Span first, Span second) noexcept nogil:
    """Order keys by size, and then by content."""
    if first.size != second.size:
        return -1 if first.size < second.size else 1
    if first.size == 0:
        return 0  # An empty key may be NULL, which memcmp does not allow.
    return memcmp(first.start, second.start, first.size)


cdef int role_of(Frames *keys, Span key) noexcept nogil:
    """Return the role of a key, or 0 if it has none. Each frame of ``keys`` is a key, and a last byte with its role."""
    cdef Py_ssize_t low = 0
    cdef Py_ssize_t high = keys.count
    cdef Py_ssize_t middle
    cdef Span found
    cdef int order
    while low < high:
        middle = (low + high) >> 1
        found = keys.spans[middle]
        order = compare_keys(Span(found.start, found.size - 1), key)
        if order == 0:
            return found.start[found.size - 1]
        if order < 0:
            low = middle + 1
        else:
            high = middle
    return 0


@cython.final
cdef class SimulatedIo(LoopIo):
    """Runs the loop in virtual time, on the methods and attributes of a Python object.

    Args:
        peer: Has ``now()``, ``wall_seconds()``, ``is_woken``, ``send_frames(peer_id, frames, keep)``, and the list
            ``inbox`` of (peer id, frames). The id is empty for the ROUTER.
    """

    cdef object _peer
    cdef list _peer_ids

    def __init__(self, peer):
        self._peer = peer

    cdef bint open(self, RequestReader reader, list peer_ids) except -1:
        self._peer_ids = peer_ids
        return True

    cdef double now(self) except? -1 nogil:
        with gil:
            return self._peer.now()

    cdef double wall_seconds(self) except? -1 nogil:
        with gil:
            return self._peer.wall_seconds()

    cdef bint wait(self, double deadline) except -1 nogil:
        with gil:
            return not self._peer.is_woken

    cdef bint receive(self) except -1 nogil:
        cdef Message *message = &self.message
        with gil:
            if not self._peer.inbox:
                return False
            peer_id, frames = self._peer.inbox[0]
            is_link = peer_id in self._peer_ids
            message.source = self._peer_ids.index(peer_id) if is_link else ROUTER
            is_for_engine = peer_id and not is_link
            if is_for_engine or len(frames) > HELD_FRAMES_MAX:
                message.count = 0
            else:
                message.count = len(frames)
            for position in range(message.count):
                message.frames[position] = span_of(frames[position])
            message.key = Span(NULL, 0)
            message.role = INT_MAX
            message.is_reported = True
            # The first frame is the sender's identity. The identities of peers begin with 0xFF.
            message.is_from_known_client = message.count > 0 and frames[0][:1] not in (b"", b"\xff")
            return True

    cdef int consume(self) except -1 nogil:
        with gil:
            del self._peer.inbox[0]
        return 0

    cdef int send(self, int target, const Span *frames, int count, bint keep) except -1 nogil:
        with gil:
            peer_id = "" if target == ROUTER else self._peer_ids[target]
            self._peer.send_frames(peer_id, list_of(frames, count), keep)
        return 0
