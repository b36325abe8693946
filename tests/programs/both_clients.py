"""Imports what works on Windows, and writes with the blocking and the asyncio client. The argument is a URL."""

# ruff: noqa: F401

import asyncio
import sys

import zmqraft.asyncio
import zmqraft.cli.commands
import zmqraft.cli.status
import zmqraft.common
import zmqraft.monitor
import zmqraft.utils
from zmqraft.client import ZmqRaftClient
from zmqraft.protocol import new_request_id

with ZmqRaftClient(sys.argv[1], secret="sekret") as client:
    print(client.request_update(new_request_id(), b"one"))


async def main():
    async with zmqraft.asyncio.ZmqRaftClient(sys.argv[1], secret="sekret") as client:
        print(await client.request_update(new_request_id(), b"two"))


asyncio.run(main())
