"""The process of `test_spares_application_sockets`."""

import os
import socket
from collections import Counter

import zmq

from zmqraft.server.transport import connection_limits as limits

with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    server = socket.create_server(("127.0.0.2", port))
    client = socket.create_connection(server.getsockname())
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("127.0.0.1", port))
    udp.connect(("127.0.0.1", 9))
    own = [server, client, server.accept()[0], udp, *socket.socketpair()]
    socket.setdefaulttimeout(0.1)
    with limits.track_listener(router, closed := Counter()):
        for each in own:
            limits.disconnect(each.fileno(), "evicted")
        if os.fork() == 0:
            os._exit(sum(not os.path.exists(f"/dev/fd/{each.fileno()}") for each in own))
        print(all(os.get_blocking(each.fileno()) for each in own), closed, os.wait()[1])
