"""Applications with replicated objects, each peer in its own process."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from support.apps.journal import Journal
from support.clusters.applications import ScriptCluster
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from support.process import program
from zmqraft import Client, KeyValue, Peer

ROOT = Path(__file__).parents[3]


def kill_each_peer(cluster: ScriptCluster, script: str) -> list[str]:
    """Kill and restart peers one by one, while the others must keep printing. Return all output."""

    def has_printed(name: str) -> Callable[[], bool]:
        count = len(cluster.running[name].output)
        return lambda: len(cluster.running[name].output) >= count + 2

    for name in "abc":
        cluster.python(name, "-W", "error", script, name)
    for name in "abc":
        for each in "abc":
            wait_for(has_printed(each), f"results of {each}")
        cluster.kill(name)
        for other in {*"abc"} - {name}:
            wait_for(has_printed(other), f"results of {other} without {name}")
        cluster.python(name, "-W", "error", script, name)
    assert "Traceback" not in "".join(line for name in "abc" for line in cluster.lines(name))
    return [line for name in "abc" for process in cluster.history[name] for line in process.output]


def test_calls_survive_kill_of_any_peer(tmp_path: Path) -> None:
    """No call of the other peers fails, and each one takes effect once."""
    with ScriptCluster(tmp_path) as cluster:
        cluster.write("journal.py", (ROOT / "tests/support/apps/journal.py").read_text(encoding="utf-8"))
        lines = kill_each_peer(cluster, "journal.py")
        with Client(cluster.peers, secret="demo", timeout=WAIT_TIMEOUT_S) as client:
            counts = client.query(Journal.all_counts)
    assert [line for line in lines if not line.endswith(" 1")] == []
    assert {*counts.values()} == {1}
    assert {line.split()[0] for line in lines} <= counts.keys()


def test_forked_child_cannot_use_or_block_peer(tmp_path: Path) -> None:
    with ScriptCluster(tmp_path) as cluster:
        parent = cluster.python("parent", str(program("orphaned_child")), cluster.peers["a"])
        parent.wait(WAIT_TIMEOUT_S)
        cluster.wait_for_lines("parent", "left")
        assert parent.output[:-1] == ["True False"] * 4
        with Peer("a", {"a": cluster.peers["a"]}, store := KeyValue(), data_dir=tmp_path / "data", secret="demo"):
            assert store.items() == {"color": "red", "size": 5}
