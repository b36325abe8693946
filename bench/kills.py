"""Kill each of three peers in turn, and print how long calls of replicated objects take then.

    python -m bench kills --rounds 10

Ten coroutines in each peer call `apply` all the time. For each kill, this measures the time until both other peers have
the result of a call that they have made since then. No call may fail, get lost, or take effect twice.
"""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path

from support.applications import ScriptCluster
from support.journal import Journal
from support.local_cluster import wait_for
from zmqraft import Client
from zmqraft.client import ZmqRaftClient

SECRET = "demo"


class Calls:
    """The calls that a peer makes from now on."""

    def __init__(self, programs: ScriptCluster, name: str) -> None:
        self._output = programs.running[name].output
        self._began_at = time.monotonic()
        self._offset = len(self._output)

    def first_result(self) -> float | None:
        """Return after how many seconds the first one has ended, or None."""
        calls = [line.split() for line in self._output[self._offset :] if line[1:2] == "-"]
        return min(
            (float(call[2]) - self._began_at for call in calls if float(call[1]) >= self._began_at), default=None
        )


def measure(programs: ScriptCluster, name: str) -> tuple[bool, float]:
    """Kill a peer, and start it again. Return whether it was the leader, and how long the others had to wait."""
    with ZmqRaftClient([*programs.peers.items()], secret=SECRET) as client:
        leads = client.request_config().leader_id == name
    others = [Calls(programs, other) for other in programs.peers if other != name]
    programs.kill(name)
    wait_for(lambda: all(calls.first_result() for calls in others), "results of the others")
    waited = max(calls.first_result() or 0.0 for calls in others)
    start(programs, name)
    return leads, waited


def start(programs: ScriptCluster, name: str) -> None:
    """Start a peer, and wait for its first result."""
    programs.python(name, "program.py", name)
    calls = Calls(programs, name)
    if len(programs.running) > 1:
        wait_for(calls.first_result, f"results of {name}")


def check(programs: ScriptCluster) -> int:
    """Return how many calls there were. Raise ValueError if one has failed, got lost, or has taken effect twice."""
    lines = [line for name in programs.peers for line in programs.lines(name)]
    with Client(programs.peers, secret=SECRET) as client:
        counts = client.query(Journal.all_counts)
    for line in lines:
        if line.startswith("error") or (line[1:2] == "-" and counts.get(line.split()[0]) != 1):
            raise ValueError(line)
    return len(counts)


def run_round() -> tuple[list[tuple[bool, float]], int]:
    """Kill each peer of a new cluster. Return what `measure` has returned, and the number of calls."""
    with tempfile.TemporaryDirectory() as directory, ScriptCluster(Path(directory)) as programs:
        programs.write("program.py", (Path(__file__).parents[1] / "tests/support/journal.py").read_text("utf-8"))
        for name in programs.peers:
            start(programs, name)
        return [measure(programs, name) for name in programs.peers], check(programs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=10, help="how many clusters to start, one after the other")
    rounds = [run_round() for _ in range(parser.parse_args().rounds)]
    kills = [kill for each, _ in rounds for kill in each]
    for who, waits in (
        ("any peer", [waited for _, waited in kills]),
        ("the leader", [waited for leads, waited in kills if leads]),
    ):
        if waits:
            median = statistics.median(waits)
            print(f"{len(waits):3} kills of {who}: {median:.3f} s (median), {min(waits):.3f} to {max(waits):.3f} s")
    print(f"{sum(count for _, count in rounds):,} calls, and none has failed, got lost, or taken effect twice")


if __name__ == "__main__":
    main()
