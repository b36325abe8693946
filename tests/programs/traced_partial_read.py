"""Under a trace function, an abandoned thread takes the GIL within its blocking call, and then blocks again."""

import math
import os
import select
import sys
import time

from zmqraft.replicated.leader.worker import ThreadWorker, TimedCall

reader, writer = os.pipe()


def read_four_bytes():
    with open(reader, "rb", closefd=False) as pipe:
        pipe.read(4)


def steps():
    yield TimedCall(read_four_bytes, 0)
    yield math.inf


def feed_one_byte():
    os.write(writer, b"x")
    while select.select([reader], [], [], 0)[0]:
        time.sleep(0.001)


def trace(*_):
    return trace


worker = ThreadWorker("test", steps(), print)
feed_one_byte()
sys.settrace(trace)
worker.check(time.monotonic())
assert worker.abandoned_count == 1
for _ in range(3):
    feed_one_byte()
while worker.abandoned_count:
    time.sleep(0.001)
    worker.check(0)
