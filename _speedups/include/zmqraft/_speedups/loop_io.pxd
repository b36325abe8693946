# Everything that the commit loop needs from the outside world. loop_io.pyx defines the terms.

from libc.stdint cimport int64_t

from zmqraft._speedups.frames cimport Span
from zmqraft._speedups.router cimport HELD_FRAMES_MAX, RequestReader

cdef enum:
    #: The source or target of a message that does not use a link. Links are numbered from 0.
    ROUTER = -1
    LINKS_MAX = 16

cdef struct Message:
    int source
    # 0 if the message is too long for the loop.
    int count
    Span frames[HELD_FRAMES_MAX]
    # The remaining fields are valid only for a message from the ROUTER.
    # The sender's public key and its `KeyRole`. If the cluster has no keys, the key is empty and the role is INT_MAX.
    Span key
    int role
    # Whether the sender is a client whose connection the engine has already registered.
    bint is_from_known_client
    # Whether the connection was already reported as authenticated. The limits on connections rely on that report to
    # know that the sender completes its messages; see `mark_authenticated`.
    bint is_reported

cdef class LoopIo:
    # The newest file of the log, and its descriptor if the loop may use that directly, or -1.
    cdef object file
    cdef int descriptor
    # Whether the engine must run the next iteration.
    cdef bint is_interrupted
    # Whether some reads are waiting in the engine because their sender's key has used up its read budget.
    cdef bint has_waiting_reads
    cdef Message message

    # Prepares for a run of the loop. Link k leads to peer_ids[k]. If that id is None, the link stays with the engine.
    # Returns False if the engine has to run instead of the loop.
    cdef bint open(self, RequestReader reader, list peer_ids) except -1
    # Ends a run. A message that was received but not consumed goes to the engine.
    cdef int close(self) except -1

    # The monotonic time and the Unix time, in seconds.
    cdef double now(self) except? -1 nogil
    cdef double wall_seconds(self) except? -1 nogil
    # Waits for a message, a queue or the deadline. Returns False if the engine must handle what has happened.
    cdef bint wait(self, double deadline) except -1 nogil
    # Returns whether there is a next message, which is then in `message` until `consume`.
    cdef bint receive(self) except -1 nogil
    cdef int consume(self) except -1 nogil
    # Sends a message without blocking. `keep` says whether to queue the message if the link is busy.
    cdef int send(self, int target, const Span *frames, int count, bint keep) except -1 nogil
    # Records that Python code has used the ROUTER, so that the next `wait` asks the socket for its events.
    cdef void touch_router(self) noexcept nogil
    # `write` writes to the file, and `sync` makes all writes durable. Both raise OSError.
    cdef int write(self, Span data, int64_t offset) except -1 nogil
    cdef int sync(self) except -1 nogil
