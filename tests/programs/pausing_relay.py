"""Run a script, and pause it once, after a call of its producer: `pausing_relay.py METHOD SCRIPT ARGUMENT`."""

import runpy
import sys

from zmqraft import ZmqRaftProducer

_, name, *sys.argv = sys.argv
method = getattr(ZmqRaftProducer, name)


def call_and_pause(*arguments: object) -> None:
    setattr(ZmqRaftProducer, name, method)
    method(*arguments)
    print("paused", flush=True)
    input()


setattr(ZmqRaftProducer, name, call_and_pause)
runpy.run_path(sys.argv[0])
