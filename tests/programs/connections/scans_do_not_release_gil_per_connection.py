"""The process of `test_scans_do_not_release_gil_per_connection`."""

import sys
import threading
import time
from collections import Counter

import zmq

from zmqraft.protocol.connections import source_of
from zmqraft.server.transport import connection_limits as limits


def count_call(*_):
    global calls
    calls += 1


def observe():
    while True:
        interruptions.add(calls)
        time.sleep(0)


limits._OVERLOAD_MIN, limits._watch_memory = 10, lambda stop: None
with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
    port = router.bind_to_random_port("tcp://127.0.0.1")
    with limits.track_listener(router, closed := Counter()):
        for dealer in (dealers := [context.socket(zmq.DEALER) for _ in range(200)]):
            dealer.connect(f"tcp://127.0.0.1:{port}")
            dealer.send(b"request")
        descriptors = [source_of(router.recv_multipart(copy=False)[1]) for _ in dealers]
        calls, interruptions = 0, set()
        sys.setswitchinterval(1000)
        threading.Thread(target=observe, daemon=True).start()
        sys.setprofile(count_call)
        for descriptor in descriptors:
            limits.mark_authenticated(descriptor)
        limits.disconnect_oversized(closed)
        limits.limit_connections()
        hosts = limits.connected_hosts(closed)
        sys.setprofile(None)
        print(hosts, len(interruptions) < 50 or len(interruptions))
        context.destroy(0)
