"""Takes a lock four times, and records its turns. The arguments are its id, the peers as JSON, and a directory."""

import json
import sys
import time

import zmqraft

me, peers, directory = sys.argv[1], json.loads(sys.argv[2]), sys.argv[3]
if me in peers:
    peer = zmqraft.Peer(me, peers, [], data_dir=directory, secret="s", timeout=None)
else:
    peer = zmqraft.Observer(peers, [], secret="s", timeout=None)
with peer, open(f"{directory}/turns", "ab", buffering=0) as turns:
    print("ready", flush=True)
    input()
    for remaining in reversed(range(4)):
        with peer.lock("work", ttl=600):
            turns.write(me.encode())
            time.sleep(0.02)
            # Otherwise, a process that stalls before its next request would miss turns.
            while remaining and len(peer.locks()["work"].waiters) < 3:
                time.sleep(0.005)
            turns.write(me.encode())
    print("done", flush=True)
    input()
