"""Logs to a slow handler, and exits. The arguments are "exit" or "os._exit", a URL, a directory and a timeout."""

import logging
import os
import sys
import threading
import time

from zmqraft import KeyValue, Peer, _logging

ending, url, directory, timeout = sys.argv[1:]
_logging.LogQueue.flush.__defaults__ = (float(timeout),)
(peer := Peer("a", {"a": url}, KeyValue(), data_dir=directory, secret="s")).start()
if ending == "exit":
    peer.close()
logging.lastResort.addFilter(lambda record: time.sleep(0.3) or True)
(thread := threading.Thread(target=_logging.get_logger("zmqraft.test").error, args=["last words"])).start()
thread.join()
if ending == "os._exit":
    peer.close()
    os._exit(0)
