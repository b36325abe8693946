"""The process of `test_close_resets_backlogged_connections`."""

import select
import socket
import sys
from collections import Counter

import zmq
from common import is_closed

from zmqraft.protocol.connections import source_of
from zmqraft.server.transport import connection_limits as limits
from zmqraft.server.transport.binding import bind


def connect(listener, port, backlog_size):
    """Return a connection that does not read, once its backlog has filled the send buffer."""
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    connection.connect(("127.0.0.1", port))
    connection.sendall(b"request")
    routing_id, request = listener.recv_multipart(copy=False)
    if backlog_size:
        listener.send_multipart([routing_id.bytes, bytes(backlog_size)])
        while select.select([], [source_of(request)], [], 0)[1]:
            pass
    return connection


def listen(context, port):
    listener = context.socket(zmq.STREAM)
    listener.stream_notify = False
    [*bind(listener, f"tcp://127.0.0.1:{port}")]
    # A connection that has ended would otherwise keep its backlog, and the context, forever.
    assert listener.linger == 0
    return listener


port, other_port, has_statistics = map(int, sys.argv[1:])
if not has_statistics:
    limits._tcp_info = lambda _: None
with zmq.Context() as context, listen(context, port) as closing, listen(context, other_port) as other:
    connections = [connect(closing, port, 32 << 20), connect(closing, port, 0), connect(other, other_port, 32 << 20)]
    with limits.track_listener(other, Counter()):
        with limits.track_listener(closing, Counter()):
            pass
        while not is_closed(connections[0]):
            pass
        print(*map(is_closed, connections[1:]))
