"""Counts in memory and in a directory: in a process, in its child, and in the child after the parent has exited."""

import os

from zmqraft.contrib.limits import RaftStorage


def count():
    print(*(RaftStorage(f"zmqraft://{each}").incr("key", 600) for each in ("memory", "local:data")), flush=True)


count()
reader, writer = os.pipe()
if os.fork() == 0:
    os.close(writer)
    count()
    os.read(reader, 1)
    count()
