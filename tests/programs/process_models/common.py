"""What the programs in this folder share. They run in a directory that has a configuration file."""

import multiprocessing

CONFIG = "zmqraft.json"
#: Only detects hangs.
TIMEOUT = 60.0


def in_child(function):
    (child := multiprocessing.get_context("fork").Process(target=function)).start()
    child.join()
    assert child.exitcode == 0
