"""Starts pyzmq's tracking of messages from many threads at once."""

import sys
import threading

from zmq.utils.garbage import gc

from zmqraft.server.transport.tracking import prepare_tracking

sys.setswitchinterval(1e-6)
for _ in range(50):
    gc.stop()
    threads = [threading.Thread(target=prepare_tracking) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
