"""A server whose peer fails. The argument says how it reacts, and the environment describes the peer."""

import os
import signal
import sys
import threading

from zmqraft import KeyValue, Peer, ZmqRaft
from zmqraft.contrib.connection import Connection

kind = sys.argv[1]
if kind == "handler":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
if kind == "start_peer":
    connection = Connection("env")
    connection.start_peer()
    peer = connection._peer()
    peer.refresh()
else:
    peer = Peer.from_env(KeyValue()) if kind == "objects" else ZmqRaft.from_env()
    peer.on("error", lambda _: os.kill(os.getpid(), signal.SIGTERM))  # as in docs/deployment.md
    peer.start()
raft = peer if isinstance(peer, ZmqRaft) else peer._agent.peer
raft.call_soon(lambda: 1 / 0)
while True:
    threading.Event().wait(0.1)
