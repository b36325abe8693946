"""Kill one, two or all of three peers at random times under load, also while they start.

    ZMQRAFT_KILL_ROUNDS=200 pytest tests/integration/faults/test_kills.py -s

runs 200 rounds (default: 5). ``--seed`` determines the times.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from random import Random

import pytest

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster, Writer

ROUNDS = int(os.environ.get("ZMQRAFT_KILL_ROUNDS", "5"))
WRITERS = 3


@pytest.mark.timeout(3600)
def test_kills_at_random_times(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    began = time.monotonic()
    kills = 0
    with ProcessCluster(tmp_path, 3, indexFileCapacity=256) as cluster:
        cluster.start()
        writers = [Writer(cluster.urls.values(), number, batch=1 + 49 * number) for number in range(WRITERS)]
        for writer in writers:
            writer.start()

        def done() -> int:
            return sum(len(writer.acknowledged) for writer in writers)

        for _ in range(ROUNDS):
            if random.random() < 0.7:
                # Kill while updates are in flight.
                enough = done() + random.randrange(1, 200)
                wait_for(
                    lambda enough=enough: done() >= enough or any(writer.error for writer in writers), "some updates"
                )
            else:
                # Kill at a random moment, perhaps during a start or an election.
                time.sleep(random.uniform(0, 0.8))
            victims = random.sample(cluster.ids, random.choice((1, 1, 1, 2, 3)))
            for peer_id in victims:
                cluster.kill(peer_id)
            kills += len(victims)
            cluster.begin(*victims)
        for peer in cluster.running.values():
            peer.wait_ready()
        enough = done() + 10
        wait_for(lambda: done() >= enough or any(writer.error for writer in writers), "updates after the last kill")
        for writer in writers:
            writer.stop()
        acknowledged = {request_id: index for writer in writers for request_id, index in writer.acknowledged.items()}
        sent = {request_id: data for writer in writers for request_id, data in writer.sent.items()}
        client = cluster.client()
        for request_id, index in random.sample(list(acknowledged.items()), 20):
            assert client.request_update(request_id, sent[request_id]) == index
        cluster.check_logs(max(acknowledged.values()), acknowledged)
    print(
        f"{ROUNDS} rounds, {kills} kills, {len(acknowledged)} acknowledged updates, seed {seed}, "
        f"{time.monotonic() - began:.0f} s"
    )
