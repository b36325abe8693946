"""Forks while a log handler holds a lock. The argument is a timeout."""

import logging
import os
import sys
import threading
import time
import warnings

from zmqraft import _logging

timeout = float(sys.argv[1])
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
_logging._CLOSE_WAIT = timeout
lock, entered = threading.Lock(), threading.Event()


def emit(record):
    with lock:
        entered.set()
        time.sleep(0.3)


logging.lastResort.emit = emit
_logging.get_logger("zmqraft.test").error("first")
entered.wait()
if os.fork() == 0:
    os._exit(lock.locked())
assert os.wait()[1] == 0
entered.clear()
_logging.get_logger("zmqraft.test").error("second")
assert entered.wait(timeout)
