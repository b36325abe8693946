"""A zmq-raft peer keeps running while its links to zmqraft peers are cut, delayed and restored at random.

``--seed`` selects other cuts.
"""

from __future__ import annotations

import time
from pathlib import Path
from random import Random

import pytest

from support.network.tcp_proxy import Link, Links
from support.zmq_raft.mixed_cluster import MixedCluster
from support.zmq_raft.node import LONG
from support.zmq_raft.writers import Writers, wait_all

#: How many links are changed in each cluster, and the longest pause between two changes, in seconds.
CUTS = 200 if LONG else 20
PAUSE_S = 0.4


@pytest.mark.timeout(120 + 3 * CUTS)
@pytest.mark.parametrize("kinds", ["PPN", "PNN", "PPPNN"])
def test_links_are_cut_and_restored(tmp_path: Path, seed: int, kinds: str) -> None:
    random = Random(f"{seed} {kinds}")
    with Links() as links, MixedCluster(tmp_path, kinds, start=False, indexFileCapacity=256) as cluster:
        routes = cluster.insert_proxies(links)
        cluster.start()
        writers = Writers(cluster)
        writers.write(100)
        in_flight = writers.start(30)
        for _ in range(CUTS):
            disturb(random, links, routes)
            time.sleep(random.random() * PAUSE_S)
            cluster.check_alive()
            if all(future.done() for future in in_flight):
                wait_all(in_flight)
                in_flight = writers.start(random.choice([3, 30, 300]))
        for link in links.links:
            links.restore(link)
        wait_all(in_flight)
        writers.write(100)
        last = cluster.wait_caught_up()
        # The peers have used the links, and reconnected. Some links may be unused: a peer that gets no requests, or
        # that was cut off early and now retries rarely, may never have connected.
        assert sum(link.connections for link in links.links) > len(links.links)
        cluster.check_logs(last, writers.acknowledged)


def disturb(random: Random, links: Links, routes: dict[tuple[str, str], Link]) -> None:
    """Change one link, all links of a peer, or a connection in one direction."""
    route = random.choice(list(routes))
    all_of_peer = [link for ends, link in routes.items() if route[0] in ends]
    chosen = random.choice([[routes[route]], [routes[route], routes[route[::-1]]], all_of_peer])
    # Restore more often than cut, so that updates are committed in between.
    change = random.choice([links.cut, links.hold, links.restore, links.restore, links.restore])
    if random.random() < 0.2:
        chosen, change = links.links, links.restore
    for link in chosen:
        change(link)
