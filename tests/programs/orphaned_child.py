"""A peer forks and is killed. Its child then tries to use the peer. The argument is the peer's address."""

import os
import sys
import threading

from zmqraft import Client, ClosedError, KeyValue, Peer


def hold_locks():
    # This thread will not exist in the child.
    with peer._agent._lock:
        is_held.set()
        threading.Event().wait()


peers, store = {"a": sys.argv[1]}, KeyValue()
with Peer("a", peers, store, data_dir="data", secret="demo") as peer, Client(peers, secret="demo") as client:
    peer.apply(store.put, "color", "red")
    client.apply(KeyValue.put, "size", 5)
    is_held = threading.Event()
    threading.Thread(target=hold_locks, daemon=True).start()
    is_held.wait()
    if os.fork():
        os.kill(os.getpid(), 9)
    for call in (lambda: peer.apply(store.put, "color", "blue"), peer.reading, store.items, peer.start):
        try:
            call()
        except ClosedError as error:
            print("--preload" in str(error), peer.ready)
print("left")
sys.stdin.read()
