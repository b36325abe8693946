"""The process of `test_ignores_application_descriptors`."""

import os
import socket
import time
from collections import Counter

import zmq

from zmqraft.server.transport import connection_limits as limits

limits._OVERLOAD_MIN, limits._CONNECTIONS_MAX = 50, 100


def connect(count):
    for _ in range(count):
        idle.append(socket.create_connection(("127.0.0.1", port)))
        idle[-1].recv(10)


with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port, idle = router.bind_to_random_port("tcp://127.0.0.1"), []
    with limits.track_listener(router, closed := Counter()):
        connect(10)
        files = [os.open(os.devnull, os.O_RDONLY) for _ in range(300)]
        time.sleep(0.2)  # longer than the authentication timeout
        for _ in range(100):
            limits.limit_connections()
        print(closed)
        connect(150)
        while not closed:
            limits.limit_connections()
