"""A peer that fails during `run_on_one`. The arguments are its URL and data directory."""

import asyncio
import resource
import sys

import zmqraft.asyncio


async def main():
    async def job():
        # As on a broken disk, the next write to the log fails.
        resource.setrlimit(resource.RLIMIT_FSIZE, (1, 1))
        write = asyncio.create_task(peer.break_lock("other"))
        try:
            await asyncio.Future()
        finally:
            print("cancelled")
            await asyncio.gather(write, return_exceptions=True)

    async with zmqraft.asyncio.Peer("a", {"a": sys.argv[1]}, [], data_dir=sys.argv[2], secret="s") as peer:
        try:
            await peer.run_on_one("scheduler", job, ttl=600)
        except zmqraft.PeerFailedError:
            print("failed")


asyncio.run(main())
