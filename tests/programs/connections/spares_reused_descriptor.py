"""The process of `test_spares_reused_descriptor`."""

import os
import socket
import time
from collections import Counter

import zmq

from zmqraft.protocol.connections import source_of
from zmqraft.server.transport import connection_limits as limits


def reuse(connection, how):
    shutdown(connection, how)
    try:
        while os.fstat(descriptor):
            time.sleep(0.001)
    except OSError:
        os.dup2(remote.fileno(), descriptor)
    local.sendall(b"untouched")


with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with limits.track_listener(router, Counter()):
        dealer.reconnect_ivl = -1
        dealer.connect(f"tcp://127.0.0.1:{port}")
        dealer.send(b"request")
        descriptor = source_of(router.recv(copy=False))
        local, remote = socket.socketpair()
        remote.setblocking(False)
        shutdown, socket.socket.shutdown = socket.socket.shutdown, reuse
        limits.disconnect(descriptor)
        print(os.read(descriptor, 100))
