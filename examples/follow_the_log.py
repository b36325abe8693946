"""One task appends to the log while another subscribes to it, across leader changes."""

import asyncio

from zmqraft.asyncio import ZmqRaftClient, ZmqRaftSubscriber
from zmqraft.protocol import LogEntry

URLS = ["127.0.0.1:8047", "127.0.0.1:8147", "127.0.0.1:8247"]
SECRET = "name of the cluster"


async def follow(last_index: int) -> None:
    async with ZmqRaftSubscriber(URLS, secret=SECRET, last_index=last_index) as subscriber:
        async for entry in subscriber:  # every entry once, in order
            if isinstance(entry, LogEntry) and entry.is_state:
                print(entry.index, entry.data.decode())
                if entry.data == b"end":
                    return


async def main() -> None:
    async with ZmqRaftClient(URLS, secret=SECRET, timeout=30) as client:
        subscription = asyncio.create_task(follow(await client.read_index()))
        await asyncio.gather(*(client.request_update(None, b"number %d" % number) for number in range(1000)))
        await client.request_update(None, b"end")
        await subscription


asyncio.run(main())
