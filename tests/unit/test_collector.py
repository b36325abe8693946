"""Pauses of the garbage collector, and the stacks of threads that keep running."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading

from zmqraft._collector import pause_collector, resume_collector, stack_of

PROGRAM = """
import gc, threading, time
from zmqraft.replicated.leader.worker import _application_stack

def small(depth): small(depth - 1) if depth else time.sleep(1e-5)
def large(depth, x=1, y=2, z=3): large(depth - 1) if depth else time.sleep(1e-5)

def run():
    started.set()
    while not done.is_set():
        small(30)
        large(30)

started = threading.Event()
done = threading.Event()
thread = threading.Thread(target=run, daemon=True)
thread.start()
started.wait()
# Each collection lets the other thread replace its frames.
gc.callbacks.append(lambda *_: threading.current_thread() is thread or time.sleep(1e-4))
gc.set_threshold(10)
for _ in range(300):
    assert _application_stack(thread)
    time.sleep(1e-5)
gc.callbacks.clear()
done.set()
thread.join()
assert gc.isenabled()
"""


def test_garbage_collection_does_not_corrupt_stacks() -> None:
    # A failure can crash the interpreter.
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)


def test_reading_a_stack_does_not_end_another_pause() -> None:
    upgrade = object()
    pause_collector(upgrade)
    try:
        assert stack_of(threading.current_thread())
        assert not gc.isenabled()
    finally:
        resume_collector(upgrade)
    assert gc.isenabled()


def test_collector_stays_disabled_if_the_application_disabled_it() -> None:
    gc.disable()
    try:
        stack_of(threading.current_thread())
        assert not gc.isenabled()
    finally:
        gc.enable()
