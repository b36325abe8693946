"""Replicate between one peer on another interpreter and two on this one: mixed_architectures.py PYTHON"""

import sys
import tempfile
from pathlib import Path

from support.clusters.process_cluster import ProcessCluster
from zmqraft.protocol import new_request_id

FOREIGN = "1"
#: An emulated peer is slow.
TIMEOUTS_MS = {"electionTimeoutMin": 3000, "electionTimeoutMax": 4000}


def start(cluster: ProcessCluster, *ids: str) -> None:
    for peer_id in ids:
        python = sys.argv[1] if peer_id == FOREIGN else sys.executable
        cluster.command = (python, "-m", "zmqraft", "run")
        # The default path has the packages of this interpreter.
        cluster.begin(peer_id, env={"PYTHONPATH": None})
    for peer_id in ids:
        cluster.running[peer_id].wait_ready()


def write(cluster: ProcessCluster) -> dict[bytes, int]:
    """Return the indexes of new updates, by request id."""
    client = cluster.client()
    ids = [new_request_id() for _ in range(100)]
    updates = {each: client.submit_update(each * (number + 1), request_id=each) for number, each in enumerate(ids)}
    return {request_id: update.result() for request_id, update in updates.items()}


with tempfile.TemporaryDirectory() as directory, ProcessCluster(Path(directory), 3, **TIMEOUTS_MS) as cluster:
    start(cluster, *cluster.ids)
    acknowledged = write(cluster)
    for leader, follower, absent in [(FOREIGN, "2", "3"), ("2", FOREIGN, "3")]:
        cluster.wait_applied(max(acknowledged.values()))
        # The follower misses some updates, so it cannot win the next election.
        cluster.stop(follower)
        acknowledged |= write(cluster)
        cluster.stop(absent)
        start(cluster, follower)
        acknowledged |= write(cluster)
        print(f"peer {leader} has replicated to peer {follower}")
        start(cluster, absent)
    cluster.check_logs(max(acknowledged.values()), acknowledged)
    print(f"all three logs have the {len(acknowledged)} updates")
