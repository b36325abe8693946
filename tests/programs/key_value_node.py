"""A node of `support.clusters.applications.KeyValueCluster`.

It evaluates each line of its input, and prints the result as JSON.
The code and the expressions of the tests run in this module, and use its imports.
"""

# ruff: noqa: F401, F403, F405

import json
import logging
import os
import sys
import threading

from zmqraft import *
from zmqraft.client import ZmqRaftSubscriber

logging.basicConfig(level="INFO", format="%(asctime)s %(levelname)s %(message)s")
node, peers, options, code = json.loads(sys.argv[1])
kv, indexes = KeyValue(), [0]
objects = [kv]
exec(code)
if node == "subscriber":
    peer = ZmqRaftSubscriber([*peers.values()], **options)
    threading.Thread(target=lambda: [indexes.append(entry.index) for entry in peer], daemon=True).start()
elif node == "client":
    peer = Client([*peers.values()], **options)
else:
    options["wait"] = False
    peer = Peer(node, peers, objects, **options) if node in peers else Observer(peers, objects, **options)
    peer.start()


def put(key, value, timeout):
    try:
        return peer.options(timeout=timeout).apply(KeyValue.put if node == "client" else kv.put, key, value)
    except RequestTimeoutError:
        return None


def error_of(function, *arguments):
    try:
        function(*arguments)
    except Exception as error:
        return repr(error)


def status():
    return peer._agent.peer.status(timeout=None)


for line in sys.stdin:
    print(json.dumps(eval(line)))
peer.close()
