"""Uses one asyncio client in a process and its children."""

import asyncio

from common import CONFIG, TIMEOUT, in_child

import zmqraft.asyncio
from zmqraft import KeyValue


async def main():
    async with zmqraft.asyncio.Client.from_config(CONFIG, timeout=TIMEOUT) as client:
        await client.apply(KeyValue.put, "before", 1)
        in_child(lambda: asyncio.run(client.apply(KeyValue.put, "child", 1)))
        in_child(lambda: asyncio.run(client.close()))
        await client.apply(KeyValue.put, "after", 1)


asyncio.run(main())
