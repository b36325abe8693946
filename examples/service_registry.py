"""Service discovery: services register their addresses, which expire if a service crashes.

Start any number of services on each host: `ZMQRAFT_ID=a python service_registry.py search 10.0.0.1:8001`.
"""

import asyncio
import contextlib
import sys

from zmqraft import KeyValue, LeaseLostError
from zmqraft.asyncio import Peer


async def main(service: str, address: str) -> None:
    services = KeyValue()
    async with Peer.from_env(services, timeout=None) as peer:
        while True:  # If the lease expires, as after a network partition, register again.
            with contextlib.suppress(LeaseLostError):
                async with peer.lease(ttl=10) as lease:
                    await peer.apply(services.put, f"{service}/{address}", address, lease=lease.id)
                    # A real service would serve requests here, and look up others with services.items("search/").
                    async for change in services.watch(peer):
                        print("down:" if change.is_deleted else "up:", change.key, flush=True)


asyncio.run(main(*sys.argv[1:]))
