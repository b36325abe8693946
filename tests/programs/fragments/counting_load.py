"""`start_load` writes and reads until `stop_load`. Any error ends it, and so does a write that is lost or repeated.

This code runs inside key_value_node.py, which defines the names that are undefined here.
"""

# ruff: noqa: F821
import threading
from concurrent.futures import ThreadPoolExecutor

from zmqraft import KeyValue

count, stopping = [0], threading.Event()


def load():
    while not stopping.wait(0.005):
        assert peer.apply(KeyValue.incr, "count") == count[0] + 1
        assert peer.query(KeyValue.get, "count") == count[0] + 1
        count[0] += 1


def start_load():
    global running
    running = ThreadPoolExecutor().submit(load)


def stop_load():
    stopping.set()
    return error_of(running.result)
