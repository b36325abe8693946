"""The detector of hangs reads the stacks of threads that keep running."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import gc, threading, time
from zmqraft.testing.hangs import _thread_stacks

def small(depth): small(depth - 1) if depth else time.sleep(1e-5)
def large(depth, x=1, y=2, z=3): large(depth - 1) if depth else time.sleep(1e-5)

def run():
    while not done.is_set():
        small(30)
        large(30)

done = threading.Event()
thread = threading.Thread(target=run, daemon=True)
thread.start()
# Each collection lets the other thread replace its frames.
gc.callbacks.append(lambda *_: threading.current_thread() is thread or time.sleep(1e-4))
gc.set_threshold(10)
for _ in range(300):
    assert _thread_stacks([thread])
    time.sleep(1e-5)
gc.callbacks.clear()
done.set()
thread.join()
assert gc.isenabled()
"""


def test_garbage_collection_does_not_corrupt_stacks() -> None:
    # A failure can crash the interpreter.
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)
