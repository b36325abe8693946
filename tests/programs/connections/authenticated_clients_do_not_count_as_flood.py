"""The process of `test_authenticated_clients_do_not_count_as_flood`."""

import socket
import time
from collections import Counter

import zmq

from zmqraft.protocol.connections import source_of
from zmqraft.server.transport import connection_limits as limits

limits._OVERLOAD_MIN, limits._SAMPLE_SIZE = 10, 1000
with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with limits.track_listener(router, closed := Counter()):
        for dealer in (dealers := [context.socket(zmq.DEALER) for _ in range(20)]):
            dealer.connect(f"tcp://127.0.0.1:{port}")
            dealer.send(b"request")
            limits.mark_authenticated(source_of(router.recv_multipart(copy=False)[1]))
        (slow := socket.create_connection(("127.0.0.1", port))).recv(10)
        time.sleep(0.2)  # longer than the authentication timeout
        print(limits.limit_connections(), closed)
        context.destroy(0)
