"""All peers of a mixed cluster have the same log, whichever of them is the leader or is killed."""

from __future__ import annotations

import base64
import contextlib
from pathlib import Path

import pytest

from support.clusters.process_cluster import SECRET
from support.zmq_raft.mixed_cluster import NODE, PYTHON, MixedCluster
from support.zmq_raft.node import LONG, NodeProcess
from support.zmq_raft.writers import Writers, wait_all
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, new_request_id
from zmqraft.server import FileLog, RaftPersistence

UPDATES = 4000
KILLS = 2
#: The kinds of the peers, and the kind of the leaders that are killed.
COMBINATIONS = [("PPN", NODE), ("NNP", PYTHON), ("PPPPN", PYTHON), ("PPPNN", NODE)]
if LONG:
    COMBINATIONS += [("PPN", PYTHON), ("NNP", NODE), ("PPPPN", NODE), ("PPPNN", PYTHON)]


@pytest.mark.parametrize(("kinds", "leading"), COMBINATIONS)
def test_leader_kills(tmp_path: Path, kinds: str, leading: str) -> None:
    """Kill a leader of this kind twice, while updates are in flight. It returns with an outdated log."""
    with MixedCluster(tmp_path, kinds) as cluster:
        writers = Writers(cluster)
        for _ in range(KILLS):
            leader = cluster.elect(cluster.of_kind(leading))
            writers.write(UPDATES // KILLS // 2)
            # A slow disk can make a leader step down, so choose it again before each kill.
            leader = cluster.elect(cluster.of_kind(leading))
            in_flight = writers.start(UPDATES // KILLS // 2)
            cluster.kill(leader)
            wait_all(in_flight)
            cluster.start(leader)
        assert len(writers.acknowledged) == UPDATES
        cluster.check_logs(cluster.wait_caught_up(), writers.acknowledged)


@pytest.mark.parametrize("kind", [NODE, PYTHON])
def test_switches_implementation_on_same_data(tmp_path: Path, kind: str) -> None:
    """Switch one peer after another to the other implementation, with its id, URL and files, and then back."""
    with MixedCluster(tmp_path, 3 * kind, indexFileCapacity=256) as cluster:
        writers = Writers(cluster)
        for peer_id in [*cluster.ids, *cluster.ids]:
            in_flight = writers.start(300)
            cluster.change_kind(peer_id)
            wait_all(in_flight)
            cluster.wait_caught_up()
        assert cluster.of_kind(kind) == ["1", "2", "3"]
        cluster.check_logs(cluster.wait_caught_up(), writers.acknowledged)


@pytest.mark.parametrize("length", [1, 300])
@pytest.mark.parametrize("kinds", ["PPN", "NNP"])
def test_conflicting_entries_are_replaced(tmp_path: Path, kinds: str, length: int) -> None:
    """A peer has entries that were never committed. A leader of the other kind replaces them."""
    with MixedCluster(tmp_path, kinds, indexFileCapacity=64) as cluster:
        writers = Writers(cluster)
        writers.write(100)
        last = cluster.wait_caught_up()
        cluster.stop()
        diverged, *others = sorted(cluster.ids, key=lambda peer_id: kinds.count(cluster.kinds[peer_id]))
        term = raise_terms(cluster, others)
        conflicting = [
            LogEntry(index, term - 5 + (index - last) * 4 // (length + 1), EntryType.STATE, new_request_id(), b"lost")
            for index in range(last + 1, last + 1 + length)
        ]
        append(cluster, diverged, conflicting)
        assert cluster.logs()[diverged][last:] == conflicting

        cluster.start(*others)
        writers.write(50)
        cluster.start(diverged)
        writers.write(50)
        cluster.check_logs(cluster.wait_caught_up(), writers.acknowledged)
        assert not {entry.request_id for entry in conflicting} & {
            entry.request_id for entry in cluster.entries(diverged)
        }


def raise_terms(cluster: MixedCluster, ids: list[str]) -> int:
    """Raise the terms of stopped peers above those of all entries, so that their new entries win. Return the term."""
    term = max(entry.term for log in cluster.logs().values() for entry in log) + 10
    for peer_id in ids:
        file = cluster.data(peer_id) / "raft.pers"
        if cluster.kinds[peer_id] == PYTHON:
            with contextlib.closing(RaftPersistence.open(file, peer_id=peer_id, cluster=SECRET.encode())) as state:
                state.update_vote(term, None)
        else:
            with NodeProcess("data.js") as node:
                node.call("openState", file=str(file), peers=[])
                node.call("updateState", changes={"currentTerm": term, "votedFor": None})
                node.call("closeState")
    return term


def append(cluster: MixedCluster, peer_id: str, entries: list[LogEntry]) -> None:
    """Write entries to the log of a stopped peer, using its own implementation."""
    data = cluster.data(peer_id)
    if cluster.kinds[peer_id] == PYTHON:
        file = data / "raft.pers"
        with contextlib.closing(RaftPersistence.open(file, peer_id=peer_id, cluster=SECRET.encode())) as state:
            state.update_vote(max(state.current_term + 1, entries[-1].term), None)
        with contextlib.closing(FileLog.open(data / "log", data / "snap")) as log:
            log.append(EntryBatch.from_entries(entries))
            log.sync()
    else:
        frames = [base64.b64encode(entry.to_bytes()).decode() for entry in entries]
        with NodeProcess("data.js") as node:
            node.call("openLog", directory=str(data), options={})
            node.call("append", entries=frames, index=entries[0].index)
            node.call("closeLog")
