"""The Python function calls that one write costs a peer.

With one write at a time, the caches are cold at every step, so latency follows this count. Unlike a time, it hardly
depends on the machine or its load.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

import click

from bench.harness.options import POSITIVE, scenario
from bench.harness.processes import BenchError
from bench.harness.report import markdown_table, short_path
from bench.systems.zmqraft import Embedded, EncryptedZmqRaft, Member, blocking_put
from zmqraft import KeyValue
from zmqraft.server.runtime import host

#: The most calls per write that `check` accepts, by role.
LIMITS: Final = {"leader": 150, "follower": 40}
WRITES: Final = 2000
_ATTEMPTS: Final = 3

#: Calls by thread and function.
Counts = Mapping[tuple[str, str], float]


class _Encrypted(EncryptedZmqRaft, Embedded):
    pass


@scenario
@click.option("--keys", is_flag=True, help="Encrypt the connections.")
@click.option("--writes", type=POSITIVE, default=WRITES, help="Number of writes.")
@click.option("--lines", type=click.IntRange(0), default=500, help="Number of functions to print for each role.")
def calls(directory: Path, keys: bool, writes: int, lines: int) -> None:
    """List the Python calls per write, by thread and function.

    A blocking client makes one KeyValue.put at a time. The calls that the peers make while idle are subtracted.
    """
    roles = count_calls(directory, keys=keys, writes=writes)
    for role, counts in roles.items():
        threads = Counter[str]()
        for (thread, _), count in counts.items():
            threads[thread] += count
        functions = Counter({f"{thread}: {function}": count for (thread, function), count in counts.items()})
        print(_table(f"the {role}'s threads", threads.most_common()), end="\n\n")
        print(_table(f"the {role}'s functions", functions.most_common(lines)), end="\n\n")
    for role, counts in roles.items():
        print(f"{role}: {sum(counts.values()):.1f} Python calls per write (limit: {LIMITS[role]})")


def _table(title: str, rows: Iterable[tuple[str, float]]) -> str:
    cells = [[name, f"{count:.2f}"] for name, count in rows if round(count, 2)]
    return markdown_table([title, "calls per write"], cells)


def count_calls(directory: Path, *, keys: bool, writes: int = WRITES) -> dict[str, Counts]:
    """Return the calls per write of the leader, and of the follower that makes more of them."""
    with (_Encrypted if keys else Embedded)(_run_counted_peer).running(directory) as cluster:
        for _ in range(_ATTEMPTS):
            leader = cluster.leader()
            peers = _calls_per_write(cluster, writes)
            if cluster.leader() == leader:
                return {"leader": peers.pop(leader), "follower": max(peers, key=lambda each: sum(each.values()))}
    raise BenchError(f"the leader changed in each of {_ATTEMPTS} attempts to count calls: reduce the machine's load")


def _calls_per_write(cluster: Embedded, writes: int) -> list[Counts]:
    def sample() -> list[Counter[tuple[str, str]]]:
        return [server.request() for server in cluster.servers]

    with blocking_put(cluster.urls, cluster.key_file("client")) as put:
        sample()  # A peer responds once it is ready, so the cluster has finished its own writes.
        put("first")
        before, started = sample(), time.monotonic()
        for number in range(writes):
            put(f"key{number}")
        after = sample()
        # Timers make calls in proportion to the elapsed time, so subtract those of an equally long idle period.
        time.sleep(time.monotonic() - started)
        return [
            {key: ((written[key] - start[key]) - (idle[key] - written[key])) / writes for key in idle}
            for start, written, idle in zip(before, after, sample(), strict=True)
        ]


def _run_counted_peer(connection: Connection, member: Member) -> None:
    """Run a peer, and respond to each request with the calls that its threads have made so far."""

    def start_counting(*_: object) -> None:
        def count(frame: FrameType, event: str, _: object) -> None:
            if event == "call":
                counts[frame.f_code] += 1

        counts: dict[CodeType, int] = defaultdict(int)
        threads.append((threading.current_thread().name, counts))
        sys.setprofile(count)

    # Maintenance runs by the clock, and more often while the log grows. Slower writes would be charged with more of it.
    host._BUSY_INTERVAL = host._IDLE_INTERVAL = host._INTERVAL_MAX
    threads: list[tuple[str, dict[CodeType, int]]] = []
    threading.setprofile(start_counting)
    with member.peer(KeyValue(), timeout=60):
        while True:
            connection.recv()
            totals = Counter[tuple[str, str]]()
            for name, counts in [(name, counts.copy()) for name, counts in threads]:
                for code, count in counts.items():
                    totals[name, f"{short_path(code.co_filename)}:{code.co_firstlineno} {code.co_qualname}"] += count
            connection.send(totals)
