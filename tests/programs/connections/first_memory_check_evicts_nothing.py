"""The process of `test_first_memory_check_evicts_nothing`."""

from collections import Counter
from types import SimpleNamespace

import zmq

from zmqraft.server.transport import connection_limits as limits

with zmq.Context() as context, context.socket(zmq.ROUTER) as router, context.socket(zmq.DEALER) as dealer:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    dealer.connect(f"tcp://127.0.0.1:{port}")
    dealer.send(bytes(limits._HARMLESS_SIZE))
    router.recv_multipart()
    limits._listeners.append(limits._Listener("127.0.0.1", port, closed := Counter(), 1000, lambda: None))
    checks, limits._WATCH_INTERVAL = iter([False, True]), 0
    limits._watch_memory(SimpleNamespace(is_set=lambda: next(checks)))
    print(closed)
