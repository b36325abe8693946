"""The process of `test_evicts_unauthenticated_connections`."""

import resource
import socket
from collections import Counter

import zmq
from common import is_closed

from zmqraft.protocol.connections import source_of
from zmqraft.server.transport import connection_limits as limits

with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with limits.track_listener(router, closed := Counter()):
        dealer.connect(f"tcp://127.0.0.1:{port}")
        dealer.send(b"request")
        route, request = router.recv_multipart(copy=False)
        limits.mark_authenticated(source_of(request), b"client")
        router.send_multipart([route, b"response"])
        print(dealer.recv())
        print(limits.connected_hosts(closed))
        unused = [socket.create_connection(("127.0.0.1", port)) for _ in range(20)]
        for each in unused:
            each.recv(10)  # part of libzmq's greeting, so it has accepted the connection
        print(limits.limit_connections(), not closed)
        limits._OVERLOAD_MIN = 0
        while not all(map(is_closed, unused)):
            limits.limit_connections()
        print(closed["too many connections"] >= 20)
        router.send_multipart([route, b"another response"])
        print(dealer.recv())
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
        print(limits.connected_hosts(closed))
