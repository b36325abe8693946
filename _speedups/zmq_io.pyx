# cython: language_level=3
"""Non-blocking multipart send and receive. The compiled counterpart of protocol/_zmq_io.py.

This module calls the libzmq that pyzmq has loaded. The pyzmq wheel has neither a header nor a library to link against,
so the functions are looked up at import. Never link another libzmq: it could not use pyzmq's sockets.

Import the functions from `zmqraft.protocol.zmq_io`.
"""

import ctypes

import zmq
from zmq.backend.cython import _zmq

from cpython.buffer cimport PyBUF_SIMPLE, PyBuffer_Release, PyObject_GetBuffer
from cpython.bytes cimport PyBytes_FromStringAndSize
from cpython.number cimport PyNumber_Index
from libc.errno cimport EAGAIN, EINTR
from libc.stdint cimport int64_t, uint64_t, uintptr_t
from libc.string cimport memcpy

from zmqraft._speedups.log_index cimport EntryBatch

cdef int (*c_errno)() noexcept nogil
cdef int (*c_getsockopt)(void *, int, void *, size_t *) noexcept nogil


cdef uintptr_t _address(object library, str name) except 0:
    try:
        return ctypes.cast(getattr(library, name), ctypes.c_void_p).value
    except AttributeError as error:
        raise ImportError(f"the libzmq of pyzmq {zmq.pyzmq_version()} has no {name}: {error}") from None


def _look_up():
    global c_errno, c_getsockopt, msg_init, msg_init_size, msg_recv, msg_send, msg_close, msg_data, msg_size, msg_more
    global msg_gets
    library = ctypes.CDLL(_zmq.__file__)
    c_errno = <int (*)() noexcept nogil> _address(library, "zmq_errno")
    c_getsockopt = <int (*)(void *, int, void *, size_t *) noexcept nogil> _address(library, "zmq_getsockopt")
    msg_init = <int (*)(zmqraft_msg_t *) noexcept nogil> _address(library, "zmq_msg_init")
    msg_init_size = <int (*)(zmqraft_msg_t *, size_t) noexcept nogil> _address(library, "zmq_msg_init_size")
    msg_recv = <int (*)(zmqraft_msg_t *, void *, int) noexcept nogil> _address(library, "zmq_msg_recv")
    msg_send = <int (*)(zmqraft_msg_t *, void *, int) noexcept nogil> _address(library, "zmq_msg_send")
    msg_close = <int (*)(zmqraft_msg_t *) noexcept nogil> _address(library, "zmq_msg_close")
    msg_data = <void *(*)(zmqraft_msg_t *) noexcept nogil> _address(library, "zmq_msg_data")
    msg_size = <size_t (*)(zmqraft_msg_t *) noexcept nogil> _address(library, "zmq_msg_size")
    msg_more = <int (*)(zmqraft_msg_t *) noexcept nogil> _address(library, "zmq_msg_more")
    msg_gets = <const char *(*)(zmqraft_msg_t *, const char *) noexcept nogil> _address(library, "zmq_msg_gets")


_look_up()


cdef void *handle_of(object socket) except NULL:
    if socket.closed:
        raise zmq.ZMQError(zmq.ENOTSOCK)
    return <void *> <uintptr_t> socket.underlying


cdef int _fail(zmqraft_msg_t *message, int error) except -1 with gil:
    """Close ``message`` unless it is NULL, and raise the ZMQError for an error number."""
    if message is not NULL:
        msg_close(message)
    raise zmq.ZMQError(error)


cdef int receive_first(void *socket, zmqraft_msg_t *message) except -1 nogil:
    cdef int error
    msg_init(message)
    while msg_recv(message, socket, ZMQ_DONTWAIT) < 0:
        error = c_errno()
        if error == EAGAIN:
            msg_close(message)
            return 0
        if error != EINTR:
            _fail(message, error)
    return 1


cdef int receive_next(void *socket, zmqraft_msg_t *message) except -1 nogil:
    cdef int error
    msg_init(message)
    while msg_recv(message, socket, 0) < 0:
        error = c_errno()
        if error != EINTR:
            _fail(message, error)
    return 1


cdef int skip_rest(void *socket, Py_ssize_t *budget) except -1:
    cdef zmqraft_msg_t message
    cdef int more = 0
    cdef int error = 0
    cdef size_t size = sizeof(int)
    if c_getsockopt(socket, ZMQ_RCVMORE, &more, &size) < 0:
        raise zmq.ZMQError(c_errno())
    with nogil:
        while more and budget[0] > 0:
            msg_init(&message)
            if msg_recv(&message, socket, 0) < 0:
                error = c_errno()
                msg_close(&message)
                if error != EINTR:
                    break
                error = 0
            else:
                more = msg_more(&message)
                budget[0] -= 1
                msg_close(&message)
    if error:
        raise zmq.ZMQError(error)
    return not more


cdef int send_frame(void *socket, const void *data, size_t size, bint more) except -1 nogil:
    cdef zmqraft_msg_t message
    cdef int error
    if msg_init_size(&message, size) < 0:
        with gil:
            raise MemoryError()
    memcpy(msg_data(&message), data, size)
    while msg_send(&message, socket, ZMQ_DONTWAIT | (ZMQ_SNDMORE if more else 0)) < 0:
        error = c_errno()
        if error == EAGAIN:
            msg_close(&message)
            return 0
        if error != EINTR:
            _fail(&message, error)
    return 1


cdef int events_of(void *socket) except -1 nogil:
    cdef int events = 0
    cdef size_t size = sizeof(int)
    while c_getsockopt(socket, ZMQ_EVENTS, &events, &size) < 0:
        if c_errno() != EINTR:
            _fail(NULL, c_errno())
    return events


cdef Py_ssize_t clipped_count(count_max) except? -2:
    return max(-1, min(PyNumber_Index(count_max), <long long> 1 << 62))


cdef bytes _take(zmqraft_msg_t *message):
    """Return a copy of a frame, and close the frame."""
    cdef bytes frame = PyBytes_FromStringAndSize(<char *> msg_data(message), msg_size(message))
    msg_close(message)
    return frame


cdef _contiguous(frame):
    """Return a view of a buffer, or a copy if the buffer has gaps."""
    view = memoryview(frame)
    return view if view.c_contiguous else bytes(view)


cdef int _send_buffer(void *socket, frame, bint more) except -1:
    """Like `send_frame`, for a contiguous buffer. libzmq gets a copy, so it never refers to the buffer."""
    cdef Py_buffer view
    PyObject_GetBuffer(frame, &view, PyBUF_SIMPLE)
    try:
        return send_frame(socket, view.buf, view.len, more)
    finally:
        PyBuffer_Release(&view)


def receive_messages(socket, count_max):
    """Return up to ``count_max`` queued messages."""
    cdef void *handle = handle_of(socket)
    cdef zmqraft_msg_t message
    cdef bint more
    cdef list messages = []
    cdef list frames
    cdef Py_ssize_t count = clipped_count(count_max)
    while len(messages) < count and receive_first(handle, &message):
        frames = []
        while True:
            more = msg_more(&message)
            frames.append(_take(&message))
            if not more:
                break
            receive_next(handle, &message)
        messages.append(frames)
    return messages


def send_message(socket, frames, EntryBatch entries=None, *, bint more=False):
    """Send ``frames``, followed by one frame per entry. With ``more``, the caller must send the remaining frames.

    Returns:
        False if the send would block, otherwise True.

    Raises:
        ValueError: ``frames`` is empty.
    """
    cdef void *handle = handle_of(socket)
    # Convert all frames first. If a later one raised an exception, the message would be half sent.
    cdef list parts = [frame if type(frame) is bytes else _contiguous(frame) for frame in frames]
    cdef Py_ssize_t last = len(parts) - 1
    cdef Py_ssize_t position
    cdef bint has_next
    cdef Py_ssize_t count = entries.count if entries is not None else 0
    cdef uint64_t start, end
    if last < 0:
        raise ValueError("a message must have at least one frame before its entries")
    for position in range(last + 1):
        has_next = position < last or count > 0 or more
        if not _send_buffer(handle, parts[position], has_next):
            return False
    for position in range(count):
        start = entries.offsets[position] - entries.offsets[0]
        end = entries.offsets[position + 1] - entries.offsets[0]
        has_next = position + 1 < count or more
        # Only the first frame of a message can block, so the result needs no check.
        send_frame(handle, entries.start + start, end - start, has_next)
    return True
