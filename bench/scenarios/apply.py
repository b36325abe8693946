"""Commands of replicated objects (`Peer.apply`) versus updates of a state machine (`ZmqRaft.update`)."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median

from bench.harness.latency import concurrent_calls
from bench.harness.options import rounds_option, scenario, seconds_option
from bench.harness.report import markdown_table
from bench.systems.zmqraft import Embedded, Member
from zmqraft import Replicated, command
from zmqraft.asyncio import StateMachineBase, build_peer
from zmqraft.protocol import EntryBatch


class Counter(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total


class CounterMachine(StateMachineBase):
    def __init__(self) -> None:
        self.total = 0

    async def apply_entries(self, entries: EntryBatch, term: int) -> list[int]:
        results = []
        for entry in entries:
            self.total += entry.is_state
            results.append(self.total)
        return results


async def _run_object(connection: Connection, member: Member) -> None:
    counter = Counter()
    async with member.async_peer(counter, timeout=60) as peer:
        await _serve(connection, lambda: peer.apply(counter.add, 1))


async def _run_state_machine(connection: Connection, member: Member) -> None:
    async with build_peer(member.settings(), state_machine=lambda _: CounterMachine()) as peer:
        await _serve(connection, lambda: peer.update(b"1", timeout=60))


async def _serve(connection: Connection, call: Callable[[], Awaitable[object]]) -> None:
    """Respond to each request ``(concurrency, seconds)`` with the measured calls per second."""
    while True:
        _, rate = await concurrent_calls(call, *await asyncio.to_thread(connection.recv))
        connection.send(rate)


@scenario
@rounds_option(default=3)
@seconds_option(default=2.0)
def apply(directory: Path, rounds: int, seconds: float) -> None:
    """Compare Peer.apply with ZmqRaft.update.

    Calls are made on the leader and on a follower, from 1 and from 1,000 coroutines. The two clusters alternate within
    each round.
    """
    rates: dict[tuple[int, str], dict[Embedded, list[float]]] = defaultdict(lambda: defaultdict(list))
    with Embedded(_run_object).running(directory) as first, Embedded(_run_state_machine).running(directory) as second:
        for concurrency in (1, 1000) * rounds:
            for cluster in (first, second):
                leader = cluster.leader()
                for role, index in (("leader", leader), ("follower", leader - 1)):
                    rates[concurrency, role][cluster].append(cluster.servers[index].request((concurrency, seconds)))
    rows = []
    for (concurrency, role), by_cluster in rates.items():
        applies, updates = map(median, by_cluster.values())
        rows.append([role, str(concurrency), f"{applies:,.0f}", f"{updates:,.0f}", f"{applies / updates:.2f}"])
    print(markdown_table(["caller", "coroutines", "apply/s", "update/s", "ratio"], rows))
