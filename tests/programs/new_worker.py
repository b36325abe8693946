"""Starts a peer whose data directory is still locked. The arguments are its kind, address and data directory."""

import asyncio
import sys

import zmqraft.asyncio
from zmqraft.server.runtime import peer as runtime

kind, url, directory = sys.argv[1:]
runtime._LOCK_TIMEOUT = 0.1
package = zmqraft.asyncio if "asyncio" in kind else zmqraft


async def finish(result):
    if asyncio.iscoroutine(result):
        await result


async def main():
    if "objects" in kind:
        peer = package.Peer("a", {"a": url}, zmqraft.KeyValue(), data_dir=directory, secret="s", wait=False)
        await finish(peer.start())
        print("standby", flush=True)
        await finish(peer.refresh())
    else:
        peer = package.ZmqRaft("a", {"a": url}, None, data_dir=directory, secret="s")
        await finish(peer.start())
    print("runs", flush=True)
    await finish(peer.close())


asyncio.run(main())
