"""Fork while updates are queued, and print what the child's update raises. Arguments: the API, and a URL."""

import asyncio
import inspect
import os
import signal
import sys
import threading
from typing import Any

import zmqraft.asyncio
from zmqraft.client.io import endings, submissions
from zmqraft.errors import ClosedError

kind, url = sys.argv[1:]
endings.STALL_TIMEOUT_S = submissions.STALL_TIMEOUT_S = 0.1


async def finished(value: Any) -> Any:
    return await value if inspect.iscoroutine(value) else value


async def child(client: Any) -> None:
    try:
        await finished(client.submit(b"event"))
    except ClosedError as error:
        await finished(client.close())
        print(error, flush=True)


async def main() -> None:
    client: Any = zmqraft.asyncio.ZmqRaftClient(url) if kind == "asyncio" else zmqraft.ZmqRaftClient(url)
    has_forked = threading.Event()
    if kind == "blocking":
        client._driver.call(lambda _: has_forked.wait())
    for _ in range(50):
        await finished(client.submit(b"event"))
    if os.fork() == 0:
        signal.alarm(60)
        asyncio.run(child(client))
        os._exit(0)
    has_forked.set()
    os.wait()
    await finished(client.close())


asyncio.run(main())
