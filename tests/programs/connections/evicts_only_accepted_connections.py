"""The process of `test_evicts_only_accepted_connections`."""

import os
import resource
import socket
from collections import Counter

import zmq
from common import is_closed

from zmqraft.protocol.connections import with_descriptor
from zmqraft.server.transport import connection_limits as limits

resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))
with zmq.Context() as context, context.socket(zmq.ROUTER) as router, socket.create_server(("127.0.0.1", 0)) as own:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    local = socket.create_connection(own.getsockname())
    remote, _ = own.accept()
    with limits.track_listener(router, closed := Counter()), context.socket(zmq.DEALER) as dealer:
        dealer.connect(f"tcp://127.0.0.1:{port}")
        dealer.send(b"first")
        assert router.recv_multipart()[1] == b"first"
        idle = []
        try:
            while True:
                idle.append(socket.create_connection(("127.0.0.1", port)))
        except OSError as error:
            print(error.strerror)
        dealer.send(b"second")
        assert router.recv_multipart()[1] == b"second"
        assert not closed
        os.close(with_descriptor(lambda: os.open(os.devnull, os.O_RDONLY)))
        assert closed["too many connections"] > 0
        own_ends = {each.fileno() for each in idle}
        assert len(idle) > 10
        while idle:
            # libzmq accepts the backlog only after other connections have closed.
            for descriptor in set(range(-1, 100)) - own_ends:
                limits.disconnect(descriptor)
            idle = [each for each in idle if not is_closed(each)]
        # The dealer reconnects, which shows that the listener is intact.
        dealer.send(b"third")
        assert router.recv_multipart()[1] == b"third"
    remote.sendall(b"untouched")
    print(local.recv(100))
