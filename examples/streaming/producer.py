"""Append each line of input to the log, in order: `seq 1000 | python producer.py`."""

import sys

from zmqraft import ZmqRaftProducer

with ZmqRaftProducer.from_config("cluster.yaml") as producer:
    for line in sys.stdin.buffer:
        producer.send(line)
