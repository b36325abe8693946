"""Opens subscribers until an error or a warning names the limit of descriptors. All must work once it is raised.

The arguments are a peer's URL, its secret, "blocking" or "asyncio", a timeout, and the numbers of spare descriptors.
"""

import asyncio
import contextlib
import faulthandler
import inspect
import logging.handlers
import os
import resource
import sys

import zmq

import zmqraft.asyncio
import zmqraft.client
from zmqraft._logging import LOG_QUEUE

url, secret, flavor, timeout, *spare_counts = sys.argv[1:]
faulthandler.dump_traceback_later(float(timeout), exit=True)
module = zmqraft.asyncio if flavor == "asyncio" else zmqraft.client
records = logging.handlers.BufferingHandler(10**6)
records.addFilter(lambda record: "ulimit" in record.getMessage())
logging.getLogger().addHandler(records)
subscribers = []


async def result(value):
    return await value if inspect.isawaitable(value) else value


async def exhaust():
    """Return the error or warning."""
    while True:
        try:
            subscribers.append(module.ZmqRaftSubscriber([url], secret=secret))
        except (OSError, zmq.ZMQError) as error:
            return str(error)
        while not records.buffer:
            with contextlib.suppress(TimeoutError):
                await result(subscribers[-1].get(0.01))
                break
        if records.buffer:
            return records.buffer[0].getMessage()


async def main():
    _, hard_limit = limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    for spare_count in spare_counts:
        resource.setrlimit(resource.RLIMIT_NOFILE, (len(os.listdir("/dev/fd")) + int(spare_count), hard_limit))
        print(await exhaust())
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        while subscribers:
            subscriber = subscribers.pop()
            await result(subscriber.get())
            await result(subscriber.close())
        LOG_QUEUE.flush()
        records.flush()


asyncio.run(main())
