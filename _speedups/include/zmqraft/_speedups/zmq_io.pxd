# The functions and the message type of the libzmq that pyzmq has loaded. zmq_io.pyx looks the functions up at import.
# In libzmq, a "message" is one frame, and its type has 64 opaque bytes; see zmq.h.

from libc.stdint cimport uint8_t

from zmqraft._speedups.frames cimport Span

cdef extern from "zmq_message.h":
    ctypedef union zmqraft_msg_t:
        unsigned char opaque[64]

cdef enum:
    ZMQ_DONTWAIT = 1
    ZMQ_SNDMORE = 2
    ZMQ_RCVMORE = 13
    ZMQ_EVENTS = 15
    ZMQ_POLLIN = 1
    ZMQ_POLLOUT = 2

cdef int (*msg_init)(zmqraft_msg_t *) noexcept nogil
cdef int (*msg_init_size)(zmqraft_msg_t *, size_t) noexcept nogil
cdef int (*msg_recv)(zmqraft_msg_t *, void *, int) noexcept nogil
cdef int (*msg_send)(zmqraft_msg_t *, void *, int) noexcept nogil
cdef int (*msg_close)(zmqraft_msg_t *) noexcept nogil
cdef void *(*msg_data)(zmqraft_msg_t *) noexcept nogil
cdef size_t (*msg_size)(zmqraft_msg_t *) noexcept nogil
cdef int (*msg_more)(zmqraft_msg_t *) noexcept nogil
cdef const char *(*msg_gets)(zmqraft_msg_t *, const char *) noexcept nogil

cdef inline Span content_of(zmqraft_msg_t *message) noexcept nogil:
    return Span(<uint8_t *> msg_data(message), msg_size(message))

# Returns the void * of a zmq.Socket. Raises ZMQError if it is closed.
cdef void *handle_of(object socket) except NULL
# Receives the first frame of the next message. Returns 1, or 0 if no message has arrived. Raises ZMQError.
cdef int receive_first(void *socket, zmqraft_msg_t *message) except -1 nogil
# Receives the next frame of a message that has begun. It never waits, because messages arrive whole. Raises ZMQError.
cdef int receive_next(void *socket, zmqraft_msg_t *message) except -1 nogil
# Skips the rest of a message that has begun, but at most `budget` frames, and lowers `budget` by their number. Returns
# 1 if the next frame begins another message. Raises ZMQError.
cdef int skip_rest(void *socket, Py_ssize_t *budget) except -1
# Sends a frame. Returns 1, or 0 if the send would block, which can happen only at the first frame of a message. Raises
# ZMQError.
cdef int send_frame(void *socket, const void *data, size_t size, bint more) except -1 nogil
# Returns the ZMQ_POLLIN and ZMQ_POLLOUT flags of a socket, and rearms its file descriptor. Raises ZMQError.
cdef int events_of(void *socket) except -1 nogil
# Converts a limit to a C integer, clamped to the range -1 to 2**62. No real count reaches that bound. Raises TypeError.
cdef Py_ssize_t clipped_count(count_max) except? -2
