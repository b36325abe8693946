"""Runs the event store of a release, and prints what it has found. Then appends to each stream, and takes a snapshot.

The arguments are the release's folder of examples, the data directory, and the streams.
"""

import importlib
import json
import sys
from pathlib import Path

from zmqraft import ZmqRaft, ZmqRaftClient

examples, directory, *streams = sys.argv[1:]
sys.path.insert(0, examples)
store = importlib.import_module("event_store")
found = {}


def create(settings):
    machine = store.EventStore(settings)
    found["has_database"] = machine.last_applied > 0
    return machine


with (
    ZmqRaft.local(create, directory) as peer,
    ZmqRaftClient.from_config(Path(directory, "zmqraft.json"), timeout=60) as client,
):
    found["streams"] = [event.stream for event in store.read_page(client, "all", 0, 0)]
    outcomes = store.append(client, *(store.Append(stream, stream, 0, ['é"']) for stream in streams))
    found["outcomes"] = [outcome.status for outcome in outcomes]
    peer.compact(force=True, timeout=60)
print(json.dumps(found))
