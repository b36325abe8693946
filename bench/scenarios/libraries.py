"""The comparisons with Raft libraries in Go and C. See docs/performance.md, "hashicorp/raft" and "dqlite"."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import NamedTuple

import click

from bench.harness import machine
from bench.harness.cluster import KEYS, VALUE, BenchmarkCluster, Connect
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.processes import BenchError
from bench.harness.report import DOCS, markdown_table, progress, ratio, replace_table
from bench.harness.workloads import calls_per_s, calls_per_s_of_threads, make_calls, over_keys
from bench.systems.hashicorp import Hashicorp
from bench.systems.machines import Dictionary, EmbeddedMachine, blocking_peer
from bench.systems.mix import EmbeddedMix
from bench.systems.sql import Dqlite, SqliteServer
from bench.systems.zmqraft import Embedded, EmbeddedKeyValue, Member

_DATA = VALUE.encode()
_TASK_COUNTS = (1, 64, 1000)
_THREAD_COUNT = 64
_SQL_CALLER_COUNTS = (1, 16, 64)


class Row(NamedTuple):
    """A line of a table, with the functions that measure its two rates."""

    label: str
    ours: Callable[[], float]
    theirs: Callable[[], float]


class Load(NamedTuple):
    """An operation of `Calls` that several tasks repeat."""

    operation: str
    #: Checks each result. It is picklable.
    is_correct: Callable[[object], bool]
    tasks: int
    on_follower: bool = False

    def measure(self, cluster: BenchmarkCluster, seconds: float) -> float:
        return float(cluster.drive((cluster.leader() + self.on_follower) % cluster.size, self._run, seconds))

    async def _run(self, connect: Connect, seconds: float) -> float:
        async def call() -> None:
            _require(self.is_correct, await operation())

        async with connect() as calls:
            operation = over_keys(getattr(calls, self.operation))
            return await calls_per_s([call] * self.tasks, seconds)


def _require(is_correct: Callable[[object], bool], result: object) -> None:
    if not is_correct(result):
        raise BenchError(f"a call returned the wrong result {result!r}")


def _is_value(result: object) -> bool:
    return result == _DATA


def _is_revision(result: object) -> bool:
    return isinstance(result, int) and result > 0


def _is_one_row(result: object) -> bool:
    return result == 1


def _is_checked_by_mix(result: object) -> bool:
    return result is None


def _fill(cluster: BenchmarkCluster) -> None:
    """Write every key once, so that later results are known."""
    cluster.drive(cluster.leader(), make_calls, "put", len(KEYS))


def _run_threads(connection: Connection, member: Member) -> None:
    """Respond to a duration with the writes per second of this peer's own threads."""

    def put(key: str) -> object:
        return peer.apply(f"{key}={VALUE}".encode())

    dictionary = Dictionary()
    dictionary.values = {key.encode(): _DATA for key in KEYS}
    with blocking_peer(member, dictionary) as peer:
        while True:
            seconds = connection.recv()
            connection.send(calls_per_s_of_threads(lambda key: _require(_is_value, put(key)), seconds, _THREAD_COUNT))


def _measure(rows: Sequence[Row], rounds: int) -> list[list[str]]:
    """Return the cells of each row. The two systems take turns at going first, so that a drift affects both alike."""
    lines = []
    for row in rows:
        ours: list[float] = []
        theirs: list[float] = []
        sides = [(ours, row.ours), (theirs, row.theirs)]
        for number in range(1, rounds + 1):
            for samples, measure in sides if number % 2 else reversed(sides):
                samples.append(measure())
            progress(f"round {number}: {row.label}: {ours[-1]:,.0f}/s and {theirs[-1]:,.0f}/s")
        lines.append([row.label, f"{median(ours):,.0f}/s", f"{median(theirs):,.0f}/s", ratio(ours, theirs)])
    return lines


def _report(title: str, other: BenchmarkCluster, lines: list[list[str]], environment: str, docs: bool) -> None:
    table = markdown_table([title, "zmqraft", other.name, "ratio (range)"], lines)
    print(text := f"{table}\n\n{environment}\nCompared with {other.name} {other.version()}.")
    if docs:
        replace_table(DOCS / "performance.md", text)


def _tasks(count: int) -> str:
    return "1 task" if count == 1 else f"{count:,} tasks"


@scenario
@click.argument("driver", type=click.Path(exists=True, dir_okay=False, executable=True, path_type=Path))
@rounds_option(default=5)
@seconds_option(default=1.0)
@docs_option
def hashicorp(directory: Path, driver: Path, rounds: int, seconds: float, docs: bool) -> None:
    """Compare zmqraft with hashicorp/raft and raft-wal.

    DRIVER is the executable of bench/systems/hashicorp.go.
    """

    def measure_tasks(system: BenchmarkCluster, name: str, loads: Sequence[Load]) -> list[list[str]]:
        with system.running(directory) as cluster:
            _fill(cluster)
            rows = [
                Row(
                    f"{name}, {_tasks(load.tasks)} on {'a follower' if load.on_follower else 'the leader'}",
                    partial(load.measure, cluster, seconds),
                    partial(other.writes_per_s, seconds, load.tasks),
                )
                for load in loads
            ]
            return _measure(rows, rounds)

    def measure_threads() -> list[list[str]]:
        with Embedded(_run_threads).running(directory) as cluster:
            row = Row(
                f"state machine, {_THREAD_COUNT} threads on the leader",
                lambda: float(cluster.servers[cluster.leader()].request(seconds)),
                partial(other.writes_per_s, seconds, _THREAD_COUNT),
            )
            return _measure([row], rounds)

    environment = machine.describe(directory, rounds)
    writes = [Load("put", _is_value, tasks, on_follower) for on_follower in (False, True) for tasks in _TASK_COUNTS]
    puts = [Load("put", _is_revision, tasks) for tasks in _TASK_COUNTS]
    mixes = [Load("put", _is_checked_by_mix, tasks) for tasks in _TASK_COUNTS[1:]]
    with Hashicorp(driver).running(directory) as other:
        lines = measure_tasks(EmbeddedMachine(), "state machine", writes)
        lines += measure_threads()
        lines += measure_tasks(EmbeddedKeyValue(), "`KeyValue.put`", puts)
        lines += measure_tasks(EmbeddedMix(), "mixed calls of objects", mixes)
        _report("calls", other, lines, environment, docs)


@scenario
@rounds_option(default=5)
@seconds_option(default=1.5)
@docs_option
def dqlite(directory: Path, rounds: int, seconds: float, docs: bool) -> None:
    """Compare SqliteMachine with dqlite, from Debian's package libdqlite0."""
    if missing := Dqlite().missing_dependency():
        raise BenchError(missing)
    environment = machine.describe(directory, rounds)
    with contextlib.ExitStack() as stack:
        ours = stack.enter_context(SqliteServer().running(directory))
        other = stack.enter_context(Dqlite().running(directory))
        _fill(ours)
        _fill(other)
        rows = []
        for statement, operation, is_correct in (("INSERT", "put", _is_one_row), ("SELECT", "get", _is_value)):
            for tasks in _SQL_CALLER_COUNTS:
                measure = partial(Load(operation, is_correct, tasks).measure, seconds=seconds)
                rows.append(Row(f"`{statement}`, {_tasks(tasks)}", partial(measure, ours), partial(measure, other)))
        _report("SQL statements", other, _measure(rows, rounds), environment, docs)
