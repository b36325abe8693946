"""Append each line of input to the log, in order: `seq 1000 | python producer.py`."""

import sys

from zmqraft import ZmqRaftClient

with ZmqRaftClient.from_config("cluster.yaml") as client:
    for line in sys.stdin.buffer:
        if event := line.strip():  # an entry cannot be empty
            client.submit_update(event)
