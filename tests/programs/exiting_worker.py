"""Let a worker of `multiprocessing` send 100 updates to the cluster in cluster.yaml, and end without closing.

Arguments: the start method, and when the worker sends.
"""

import functools
import multiprocessing.util
import os
import sys
import threading

from zmqraft import ZmqRaftProducer

method, moment = sys.argv[1:]


@functools.cache
def producer() -> ZmqRaftProducer:
    return ZmqRaftProducer.from_config("cluster.yaml")


def send() -> None:
    for number in range(100):
        producer().send(b"%d" % number)


def send_after_main_thread() -> None:
    threading.main_thread().join()
    send()


def work() -> None:
    if moment == "later finalizer":
        producer()
    if moment == "thread":
        threading.Thread(target=send_after_main_thread).start()
    elif "finalizer" in moment:
        multiprocessing.util.Finalize(None, send, exitpriority=-100)
    else:
        send()


if __name__ == "__main__":
    if moment == "early" and method == "fork":
        os.register_at_fork(after_in_child=producer)
    multiprocessing.set_forkserver_preload([])  # Otherwise, newer servers import this module themselves.
    worker = multiprocessing.get_context(method).Process(target=work)  # type: ignore[attr-defined]
    worker.start()
    worker.join()
elif moment == "early":
    producer()
