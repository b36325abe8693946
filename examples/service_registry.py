"""Service discovery: services register their addresses, which expire if a service crashes.

Start any number of services on each host: `python service_registry.py a search 8001`, where a is the host.
"""

import sys

from zmqraft import KeyValue, Peer

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}

host, service, port = sys.argv[1:]
address = f"{PEERS[host].partition(':')[0]}:{port}"
services = KeyValue()
with Peer(host, PEERS, services, data_dir="services", secret="services") as peer, peer.lease(ttl=10) as lease:
    peer.apply(services.put, f"{service}/{address}", address, lease=lease.id)
    # A real service would serve requests here, and look up others with services.items("search/").
    for change in services.watch(peer):
        print("down:" if change.is_deleted else "up:", change.key, flush=True)
