# cython: language_level=3
"""The clocks, sockets and file of the commit loop. A real peer uses `SocketIo`, and the simulator `SimulatedIo`.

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
from zmqraft._speedups.queues cimport Frames, Wakeup, frames_of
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

cdef extern from * nogil:
    """
    #include <fcntl.h>
    #include <sys/stat.h>
    #include <time.h>
    #include <unistd.h>

    /* The same clocks as time.monotonic and time.time, and the same sync as OsFileSystem. */
    #ifdef __APPLE__
      #define ZR_MONOTONIC CLOCK_UPTIME_RAW
      #define zr_sync(descriptor) fcntl(descriptor, F_FULLFSYNC)
    #else
      #define ZR_MONOTONIC CLOCK_MONOTONIC
      #define zr_sync(descriptor) fdatasync(descriptor)
    #endif

    static double zr_seconds(int is_monotonic)
    {
      struct timespec now;
      clock_gettime(is_monotonic ? ZR_MONOTONIC : CLOCK_REALTIME, &now);
      return (double) now.tv_sec + (double) now.tv_nsec / 1e9;
    }

    static int zr_is_linked(int descriptor)
    {
      struct stat status;
      return fstat(descriptor, &status) == 0 && status.st_nlink > 0;
    }
    """
    double zr_seconds(bint is_monotonic)
    int zr_sync(int descriptor)
    bint zr_is_linked(int descriptor)
    Py_ssize_t pwrite(int descriptor, const void *data, size_t size, int64_t offset)

cdef enum:
    # Message id, term and success.
    REPLY_FRAMES = 3
    # The number of replies that an iteration reads from one link, as in `ZmqRpcSocket.receive`.
    REPLIES_MAX = 16
    # The ROUTER and the links, including those to peers that are not members.
    SOCKETS_MAX = 32
    # Also their monitors, and two wake-ups.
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
        return zr_seconds(True)

    cdef double wall_seconds(self) except? -1 nogil:
        return zr_seconds(False)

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
                data, offset = Span(data.start + written, data.size - written), offset + written
            elif written == 0 or errno != EINTR:
                raise_os_error(EIO if written == 0 else errno)
        return 0

    cdef int sync(self) except -1 nogil:
        if self.descriptor < 0:
            with gil:
                self.file.sync()
            return 0
        while zr_sync(self.descriptor) < 0:
            if errno != EINTR:
                raise_os_error(errno)
        if not zr_is_linked(self.descriptor):
            with gil:
                self.file.check_in_place()
        return 0


cdef struct Socket:
    void *handle
    # The events that matter, and the link's number if the loop handles them, or else ENGINE.
    int events, source
    # libzmq's descriptors are edge-triggered, and any call on a socket may consume the edge. So a socket that was used
    # has to be asked for its events before the next poll.
    bint was_used, is_readable
    # The messages that this iteration may still read.
    Py_ssize_t budget
    bint has_received

cdef enum:
    ENGINE = -2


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
    # Socket k has descriptor k. The ROUTER is last, so that replies are read first. The next descriptor belongs to the
    # queues, and the rest to the engine.
    cdef Socket _sockets[SOCKETS_MAX]
    cdef pollfd _descriptors[DESCRIPTORS_MAX]
    cdef int _socket_count, _descriptor_count, _position
    cdef Py_ssize_t _request_count_max
    cdef double _deadline
    # The `ZmqRpcSocket` of each socket, and the socket of each of the loop's links.
    cdef list _links, _peer_ids
    cdef int _positions[LINKS_MAX]
    # The reply that is being handled.
    cdef zmqraft_msg_t _reply[REPLY_FRAMES]
    cdef int _reply_count
    #: After a run, the reply that the engine must handle first, as (peer id, frames), or None.
    cdef public object unhandled_reply
    #: Set at the end of a run, so that the engine does not wait for what the loop has already seen.
    cdef public bint has_left
    # `Access.roles`, and a copy of it: the keys in ascending order, each followed by a byte with its role.
    cdef object _roles
    cdef Frames *_keys

    def __init__(self, sockets, Wakeup queues not None, Wakeup engine not None):
        self._owner, self._queues, self._engine = sockets, queues, engine

    def __dealloc__(self):
        free(self._keys)

    cdef bint open(self, RequestReader reader, list peer_ids) except -1:
        owner = self._owner
        cdef dict links = owner.links
        cdef int number
        if reader.is_skipping or not owner.is_steady or len(links) >= SOCKETS_MAX:
            return False
        self._reader, self._peer_ids, self._links = reader, peer_ids, []
        self._socket_count = 0
        for peer_id in peer_ids:
            if peer_id is not None and (peer_id not in links or not links[peer_id].can_send):
                return False
        for peer_id, link in links.items():
            if link.socket is None:
                continue
            number = peer_ids.index(peer_id) if peer_id in peer_ids else ENGINE
            if number != ENGINE:
                self._positions[number] = self._socket_count
            self._add_socket(link.socket, ZMQ_POLLIN | (ZMQ_POLLOUT if link.has_pending else 0), number)
            self._links.append(link)
        self._add_socket(owner.router, ZMQ_POLLIN, ROUTER)
        self._descriptor_count = self._socket_count
        for descriptor in (self._queues.fileno(), self._engine.fileno(), *[link.monitor_fd for link in self._links]):
            self._descriptors[self._descriptor_count] = pollfd(descriptor, POLLIN, 0)
            self._descriptor_count += 1
        self._request_count_max, self._deadline = owner.request_count_max, owner.link_deadline
        self._copy_roles(owner.roles)
        self.has_waiting_reads = owner.has_waiting_reads
        self.is_interrupted = self.has_left = False
        return True

    cdef int _add_socket(self, socket, int events, int source) except -1:
        self._sockets[self._socket_count] = Socket(handle_of(socket), events, source, True, False, 0, False)
        self._descriptors[self._socket_count] = pollfd(socket.getsockopt(ZMQ_FD), POLLIN, 0)
        self._socket_count += 1
        return 0

    cdef int _copy_roles(self, roles) except -1:
        cdef Frames *keys
        if roles is not self._roles:
            # Ordered like `compare_keys`.
            pairs = sorted([(len(key.encode()), key.encode(), role) for key, (role, _) in roles.items()])
            keys = frames_of([key + bytes([role]) for _, key, role in pairs])
            free(self._keys)
            self._keys, self._roles = keys, roles
        return 0

    cdef int close(self) except -1:
        cdef int position
        cdef bint more
        for position, link in enumerate(self._links):
            if self._sockets[position].has_received:
                link.record_response()
        if self._reply_count:
            frames = list_of(self.message.frames, self._reply_count)
            more = msg_more(&self._reply[self._reply_count - 1])
            self._close_reply()
            if more:
                frames += self._links[self._position].socket.recv_multipart()
            self.unhandled_reply = (self._peer_ids[self.message.source], frames)
        self._links = self._reader = None
        self.has_left = True
        return 0

    cdef bint wait(self, double deadline) except -1 nogil:
        cdef Socket *socket
        cdef int position
        cdef bint has_input = False
        if self.is_interrupted:
            return False
        for position in range(self._socket_count):
            socket = &self._sockets[position]
            if socket.was_used and not socket.is_readable:
                socket.is_readable = events_of(socket.handle) & socket.events != 0
            socket.was_used = False
            socket.budget = self._request_count_max if socket.source == ROUTER else REPLIES_MAX
            has_input |= socket.is_readable
        cdef double seconds = 0 if has_input else max(min(deadline, self._deadline) - zr_seconds(True), 0.0)
        cdef int timeout_ms = <int> min(ceil(seconds * 1000), <double> TIMEOUT_MS_MAX)
        if poll(self._descriptors, self._descriptor_count, timeout_ms) < 0:
            return False
        self._position = 0
        for position in range(self._socket_count + 1, self._descriptor_count):
            if self._descriptors[position].revents:
                return False
        if self._descriptors[self._socket_count].revents:
            self._queues.reset()
        for position in range(self._socket_count):
            socket = &self._sockets[position]
            if self._descriptors[position].revents:
                socket.is_readable = socket.source != ENGINE or events_of(socket.handle) & socket.events != 0
            if socket.is_readable and socket.source == ENGINE:
                return False
        return zr_seconds(True) < self._deadline

    cdef bint receive(self) except -1 nogil:
        cdef Socket *socket
        while self._position < self._socket_count:
            socket = &self._sockets[self._position]
            if socket.is_readable and socket.budget > 0:
                socket.budget -= 1
                self.message.source = socket.source
                socket.is_readable = self._read_request(socket) if socket.source == ROUTER else self._read_reply(socket)
                if socket.is_readable:
                    return True
            self._position += 1
        return False

    cdef int _read(self, Socket *socket, zmqraft_msg_t *parts, int count_max) except -1 nogil:
        """Read the first frames of a message into ``parts`` and `message`, and return their number."""
        cdef int count = receive_first(socket.handle, &parts[0]), position
        if count == 0:
            return 0
        while count < count_max and msg_more(&parts[count - 1]):
            count += receive_next(socket.handle, &parts[count])
        for position in range(count):
            self.message.frames[position] = content_of(&parts[position])
        self.message.count = 0 if msg_more(&parts[count - 1]) else count
        return count

    cdef bint _read_reply(self, Socket *socket) except -1 nogil:
        self._reply_count = self._read(socket, self._reply, REPLY_FRAMES)
        socket.has_received |= self._reply_count > 0
        return self._reply_count > 0

    cdef bint _read_request(self, Socket *socket) except -1 nogil:
        cdef Message *message = &self.message
        cdef const char *key
        self._reader.held_count = self._read(socket, self._reader.held, HELD_FRAMES_MAX)
        if self._reader.held_count == 0:
            return False
        message.is_from_known_client = self._reader.is_known(message.frames[0])
        message.is_reported = self._reader.is_reported(message.frames[0])
        if self._keys is NULL:
            message.key, message.role = Span(NULL, 0), INT_MAX
        else:
            key = msg_gets(&self._reader.held[0], "User-Id")
            message.key = Span(<const uint8_t *> key, 0 if key is NULL else strlen(key))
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
        # A full link may only seem full, because it has not processed the latest events of its I/O thread yet.
        if not self.is_interrupted and (
            send_frames(socket.handle, frames, count)
            or (events_of(socket.handle) & ZMQ_POLLOUT and send_frames(socket.handle, frames, count))
        ):
            return 0
        self.is_interrupted = True
        with gil:
            self._owner.send_to(self._links[position], (list_of(frames, count), None), keep)
        return 0


cdef bint send_frames(void *socket, const Span *frames, int count) except -1 nogil:
    cdef int position
    for position in range(count):
        if not send_frame(socket, frames[position].start, frames[position].size, position + 1 < count):
            return False
    return True


cdef int compare_keys(Span first, Span second) noexcept nogil:
    """Order keys by size, and then by content."""
    if first.size != second.size:
        return -1 if first.size < second.size else 1
    return memcmp(first.start, second.start, first.size) if first.size else 0


cdef int role_of(Frames *keys, Span key) noexcept nogil:
    """Return the role of a key, or 0 if it has none."""
    cdef Py_ssize_t low = 0, high = keys.count, middle
    cdef Span found
    cdef int order
    while low < high:
        middle = (low + high) >> 1
        found = keys.spans[middle]
        order = compare_keys(Span(found.start, found.size - 1), key)
        if order == 0:
            return found.start[found.size - 1]
        low, high = (middle + 1, high) if order < 0 else (low, middle)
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
            message.count = len(frames) if len(frames) <= HELD_FRAMES_MAX and (is_link or not peer_id) else 0
            for position in range(message.count):
                message.frames[position] = span_of(frames[position])
            message.key, message.role, message.is_reported = Span(NULL, 0), INT_MAX, True
            # The routing ids of peers begin with this byte.
            message.is_from_known_client = message.count > 0 and frames[0][:1] not in (b"", b"\xff")
            return True

    cdef int consume(self) except -1 nogil:
        with gil:
            del self._peer.inbox[0]
        return 0

    cdef int send(self, int target, const Span *frames, int count, bint keep) except -1 nogil:
        with gil:
            self._peer.send_frames("" if target == ROUTER else self._peer_ids[target], list_of(frames, count), keep)
        return 0
