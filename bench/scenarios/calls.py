"""The Python function calls that one operation costs a peer, and other counts of work.

With one operation at a time, the caches are cold at every step, so latency follows this count. It depends less on the
machine than a time does, but slow writes raise it: the applier then wakes for each write instead of for a batch.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

import click

from bench.harness.cluster import KEYS, VALUE
from bench.harness.loadgen import SECRET
from bench.harness.options import POSITIVE, scenario
from bench.harness.processes import BenchError
from bench.harness.report import markdown_table, short_path
from bench.systems.zmqraft import Embedded, EncryptedZmqRaft, Member
from zmqraft import Client, JobQueue, KeyValue
from zmqraft.replicated import ObjectLimits
from zmqraft.replicated.hosting import catalog_of
from zmqraft.replicated.node.inline import InlineLeader
from zmqraft.replicated.node.messages import Commands, OpenSession, decode_result
from zmqraft.replicated.store.records import Store
from zmqraft.server.runtime import host

#: The most Python calls that `check` accepts, by operation and role.
LIMITS: Final = {
    "put": {"leader": 100, "follower": 30},
    "get": {"leader": 100},
    "get-16k": {"leader": 100},
    "remote-refresh": {"leader": 10},
    "own-refresh": {"leader": 100},
}
COUNT: Final = 1000
_ATTEMPTS: Final = 5
_BATCH_COUNT: Final = 250

#: Calls by thread and function.
Counts = Mapping[tuple[str, str], float]


class _Encrypted(EncryptedZmqRaft, Embedded):
    pass


@scenario
@click.argument("operation", type=click.Choice([*LIMITS]), default="put")
@click.option("--keys", is_flag=True, help="Encrypt the connections.")
@click.option("--count", type=POSITIVE, default=COUNT, help="Number of operations.")
@click.option("--lines", type=click.IntRange(0), default=500, help="Number of functions to print for each role.")
def calls(directory: Path, operation: str, keys: bool, count: int, lines: int) -> None:
    """List the Python calls per operation, by thread and function.

    A blocking client makes one KeyValue.put or get at a time, with values of 128 bytes or, for get-16k, 16 KiB. A
    follower calls refresh() for remote-refresh, and the leader for own-refresh. The calls that the peers make while
    idle are subtracted.
    """
    roles = count_calls(directory, [operation], keys=keys, count=count)[operation]
    for role, counts in roles.items():
        threads = Counter[str]()
        for (thread, _), each in counts.items():
            threads[thread] += each
        functions = Counter({f"{thread}: {function}": each for (thread, function), each in counts.items()})
        print(_table(f"the {role}'s threads", threads.most_common()), end="\n\n")
        print(_table(f"the {role}'s functions", functions.most_common(lines)), end="\n\n")
    for role, limit in LIMITS[operation].items():
        print(f"{role}: {sum(roles[role].values()):.1f} Python calls per {operation} (limit: {limit})")


def _table(title: str, rows: Iterable[tuple[str, float]]) -> str:
    cells = [[name, f"{count:.2f}"] for name, count in rows if round(count, 2)]
    return markdown_table([title, "calls per operation"], cells)


def count_calls(
    directory: Path, operations: Iterable[str], *, keys: bool, count: int = COUNT
) -> dict[str, dict[str, Counts]]:
    """Return for each operation the calls of the leader, and of the follower that makes more of them.

    A count above its limit is measured again, and the lowest one is returned.
    """

    def measure(operation: str) -> dict[str, Counts]:
        results = []
        for _ in range(_ATTEMPTS):
            leader = cluster.leader()
            peers = _calls_per_operation(cluster, _prepare(operation, cluster, client, leader), count)
            if cluster.leader() == leader:
                roles = {"leader": peers.pop(leader), "follower": max(peers, key=_total)}
                if all(_total(roles[role]) <= limit for role, limit in LIMITS[operation].items()):
                    return roles
                # Other load only adds calls: the applier's batches shrink, and timers fire more often per operation.
                results.append(roles)
        if not results:
            raise BenchError(f"the leader changed in each of {_ATTEMPTS} attempts to count calls: reduce the load")
        return min(results, key=lambda roles: _total(roles["leader"]))

    with (
        (_Encrypted if keys else Embedded)(_run_counted_peer).running(directory) as cluster,
        _client(cluster) as client,
    ):
        return {operation: measure(operation) for operation in operations}


def _total(counts: Counts) -> float:
    return sum(counts.values())


def _client(cluster: Embedded) -> Client:
    for server in cluster.servers:
        server.request()  # A peer responds once it is ready, so the cluster has finished its own writes.
    return Client(cluster.urls, secret=SECRET, keys=cluster.key_file("client"), timeout=60)


def _prepare(operation: str, cluster: Embedded, client: Client, leader: int) -> Callable[[int], object]:
    """Return a function that repeats an operation a given number of times."""
    if operation == "put":
        return lambda count: [client.apply(KeyValue.put, f"key{number}", VALUE) for number in range(count)]
    if operation.endswith("refresh"):
        return cluster.servers[leader if operation == "own-refresh" else leader - 1].request
    client.apply(KeyValue.put, "read", "a" * 16384 if operation == "get-16k" else VALUE)
    return lambda count: [client.query(KeyValue.get, "read") for _ in range(count)]


def _calls_per_operation(cluster: Embedded, repeat: Callable[[int], object], count: int) -> list[Counts]:
    def sample() -> list[Counter[tuple[str, str]]]:
        return [server.request() for server in cluster.servers]

    repeat(1)
    before, started = sample(), time.monotonic()
    repeat(count)
    after = sample()
    # Timers make calls in proportion to the elapsed time, so subtract those of an equally long idle period.
    time.sleep(time.monotonic() - started)
    return [
        {key: ((busy[key] - start[key]) - (idle[key] - busy[key])) / count for key in idle}
        for start, busy, idle in zip(before, after, sample(), strict=True)
    ]


def commands_per_job(directory: Path, jobs: int = 200) -> float:
    """Return the commands that a worker needs per job in a backlog. They are sequential, so each is a log entry."""
    cluster = Embedded(_run_counted_peer, size=1)
    with cluster.running(directory), _client(cluster) as client, cluster.blocking_client() as log:
        for number in range(jobs):
            client.apply(JobQueue.put, number)
        before = log.request_log_info().commit_index
        for job in islice(JobQueue.consume(client), jobs):
            with job:
                pass
        return (log.request_log_info().commit_index - before) / jobs


def calls_per_ttl_overwrite() -> float:
    """Return the executor's Python calls for a put that extends the ttl of a key, within a batch of such puts."""
    catalog = catalog_of(store := KeyValue())
    leader = InlineLeader("bench", catalog, ObjectLimits(), Store({}), time.time_ns() // 1000)
    codec, session, events = catalog.definitions["KeyValue"].codec, leader.request(OpenSession())[1], Counter[str]()
    bind = partial(store.put.method.bind, kwargs={"ttl": 300})
    puts = [("KeyValue.put", None, codec.encode(bind((key, VALUE))), b"") for key in KEYS[:_BATCH_COUNT]]
    # The first batch creates the keys, and the second fills the caches of an overwrite.
    for sequence in (1, 2):
        leader.request(Commands(session, sequence, None, puts))
        leader.pass_time(1)
    sys.setprofile(lambda _, event, __: events.update([event]))
    try:
        _, results = leader.request(Commands(session, 3, None, puts))
    finally:
        sys.setprofile(None)
    # Decoding raises the error of a failed command, which would otherwise pass as a cheap one.
    return events["call"] / len([decode_result(codec, each) for each in results])


def _run_counted_peer(connection: Connection, member: Member) -> None:
    """Respond to None with the calls that the peer has made, and to a number with that many refreshes."""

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
    # The calls of the thread that refreshes count too, and this thread is not profiled.
    with member.peer([KeyValue(), JobQueue()], timeout=60) as peer, ThreadPoolExecutor(1, "caller") as caller:
        while True:
            if refreshes := connection.recv():
                connection.send(caller.submit(lambda count: [peer.refresh() for _ in range(count)], refreshes).result())
                continue
            totals = Counter[tuple[str, str]]()
            for name, counts in [(name, counts.copy()) for name, counts in threads]:
                for code, count in counts.items():
                    totals[name, f"{short_path(code.co_filename)}:{code.co_firstlineno} {code.co_qualname}"] += count
            connection.send(totals)
