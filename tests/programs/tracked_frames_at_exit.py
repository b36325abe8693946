"""Queue tracked frames, and print how many arrive intact in an exit hook and during the finalization."""

import atexit
import ctypes
import os

COUNT = 100
SIZE = 20_000


def count_intact(count):
    """Reuse any memory that was freed, and then receive some frames."""
    filler = [b"?" * SIZE for _ in range(4 * COUNT)]
    intact = sum(receiver.recv() == b"x" * SIZE for _ in range(count))
    del filler
    return intact


# This precedes the import of pyzmq, so it runs after that package's hooks.
atexit.register(lambda: print("hook", count_intact(COUNT), flush=True))

import zmq  # noqa: E402

from zmqraft.server.transport.tracking import prepare_tracking  # noqa: E402


class Finalizer:
    def __del__(self, write=os.write):
        write(1, b"finalizer %d\n" % count_intact(COUNT))


prepare_tracking()
context = zmq.Context()
sender = context.socket(zmq.PAIR)
receiver = context.socket(zmq.PAIR)
receiver.bind("inproc://frames")
sender.connect("inproc://frames")
for _ in range(2 * COUNT):
    sender.send(zmq.Frame(b"x" * SIZE, track=True, copy=False, copy_threshold=0), copy=False, track=True)
# pyzmq must not close these before the finalizer has run.
ctypes.pythonapi.Py_IncRef(ctypes.py_object((sender, receiver)))
finalizer = Finalizer()
