"""Sells, reads and works in threads. Each line of the file ``EVENTS`` is one outcome. Item "a5" always costs 5 dollars.

This code runs inside key_value_node.py, after the example of docs/deploys.md. Those two and the test define the names
that are undefined here.
"""

# ruff: noqa: F821

import itertools
import json
import threading
import time

from zmqraft import SchemaError

shop = Shop()
objects = [shop]
stop = threading.Event()
events = open(EVENTS, "a", buffering=1)  # noqa: SIM115
options["timeout"] = WAIT_TIMEOUT_S


def note(*event):
    events.write(json.dumps([node, *event]) + "\n")


def sell():
    for dollars in itertools.count(int(time.monotonic() * 1000) * 1000):
        try:
            peer.options(timeout=TIMEOUT).apply(shop.sell, f"{node}{dollars}", dollars)
            note("sold", 100 * dollars)
            note("read", 100 * dollars, shop.cents(f"{node}{dollars}"))
            note("read", 1200, shop.cents("tea"))
        except Exception as error:
            note("error", type(error).__name__, str(error))
        if stop.wait(0.02):
            return


def work():
    for job in shop.charges.consume(peer.options(timeout=TIMEOUT), stop=stop, ttl=2):
        with job:
            note("charged", job.payload.in_cents())


def begin():
    peer.refresh()
    try:
        note("read", 1200, shop.cents("tea"))
    except SchemaError as error:
        note("error", "SchemaError", str(error))
    threads.extend(threading.Thread(target=each, daemon=True) for each in (sell, work))
    return [thread.start() for thread in threads]


def end():
    return stop.set(), [thread.join() for thread in threads]


threads = []
