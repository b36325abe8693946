"""The process of `test_evicts_endless_message`."""

from collections import Counter

import zmq
from common import is_closed

from support.network.hostile import RawConnection
from zmqraft.protocol.connections import source_of
from zmqraft.server.transport import connection_limits as limits

with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.ROUTER) as busy:
    router.setsockopt(zmq.MAXMSGSIZE, 1000)
    port, busy_port = (each.bind_to_random_port("tcp://127.0.0.1") for each in (router, busy))
    with limits.track_listener(router, closed := Counter()), limits.track_listener(busy, Counter()):
        benign, hostile, waiting = (RawConnection(each, b"DEALER").socket for each in (port, port, busy_port))

        def authenticate(router):
            identity, message = router.recv_multipart(copy=False)
            limits.mark_authenticated(source_of(message), identity.bytes)

        for client, server in (hostile, router), (waiting, busy):
            client.sendall(b"\0\1x")
            authenticate(server)
        while not closed:
            hostile.sendall(b"\1\x64" + bytes(100))
            for client in benign, waiting:
                client.sendall(b"\0\x64" + bytes(100))
            authenticate(router)
            limits.disconnect_oversized(closed)
        print(is_closed(benign), is_closed(waiting), is_closed(hostile), closed)
