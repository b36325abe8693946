"""Pauses of the garbage collector, and the stacks of threads that keep running."""

from __future__ import annotations

import gc
import os
import subprocess
import sys
import threading

import pytest

from zmqraft._process import paused_collector, stack_of

#: Evaluates its argument while another thread runs a task.
READER = """
import asyncio, gc, sys, threading, time
from zmqraft.replicated.leader.worker import _application_stack
from zmqraft.testing.hangs import HangDetector

def small(depth): small(depth - 1) if depth else time.sleep(1e-5)
def large(depth, x=1, y=2, z=3): large(depth - 1) if depth else time.sleep(1e-5)
async def nested(depth): await (nested(depth - 1) if depth else asyncio.sleep(0))

async def run():
    while not done.is_set():
        small(30)
        large(30)
        await nested(20)

done = threading.Event()
loop = asyncio.new_event_loop()
thread = threading.Thread(target=loop.run_until_complete, args=[run()], daemon=True)
thread.start()
# Each collection lets the other thread replace its frames.
gc.callbacks.append(lambda *_: threading.current_thread() is thread or time.sleep(1e-4))
for number in range(1500):
    gc.set_threshold(5 + number % 20)
    eval(sys.argv[1])
    time.sleep(1e-5)
gc.callbacks.clear()
done.set()
thread.join()
assert gc.isenabled()
"""

FORK = """
import gc, os
from zmqraft._process import paused_collector

with paused_collector():
    if os.fork() == 0:
        os._exit(0 if gc.isenabled() else 1)
    assert os.wait()[1] == 0
    assert not gc.isenabled()
"""


@pytest.mark.slow
@pytest.mark.parametrize("read", ["_application_stack(thread)", "HangDetector(lambda: [thread], loop).check()"])
def test_garbage_collection_does_not_corrupt_stacks(read: str) -> None:
    # The debug allocator turns a use of freed memory into a crash.
    subprocess.run([sys.executable, "-c", READER, read], check=True, env=os.environ | {"PYTHONMALLOC": "debug"})


def test_fork_during_a_pause_has_a_collector() -> None:
    subprocess.run([sys.executable, "-c", FORK], check=True)


def test_reading_a_stack_does_not_end_another_pause() -> None:
    with paused_collector():
        assert stack_of(threading.current_thread())
        assert not gc.isenabled()
    assert gc.isenabled()


def test_collector_stays_disabled_if_the_application_disabled_it() -> None:
    gc.disable()
    try:
        stack_of(threading.current_thread())
        assert not gc.isenabled()
    finally:
        gc.enable()
