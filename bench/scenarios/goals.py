"""The performance goals, most of them relative to another system. See docs/performance.md, "Goals".

All clusters keep running, and each round measures one after the other. Every second round runs in reverse order, so
that a drift in the speed of the machine affects both sides of a ratio alike.
"""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import click

from bench.harness import machine, workloads
from bench.harness.cluster import Cluster, Workload
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.processes import Worker
from bench.harness.report import DOCS, markdown_table, progress, replace_table
from bench.scenarios import transactions
from bench.systems.third_party import BlockingEtcd, Etcd, Nats
from bench.systems.zmqraft import EmbeddedKeyValue, KeyValueServer, ProxiedKeyValueServer, ZmqRaft

_FLAP_INTERVAL_S = 0.25


class Run:
    """The clusters and the options of one run of the command."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, seconds: float) -> None:
        self.directory, self.seconds = directory, seconds
        self.clusters: dict[type[Cluster], Any] = {}
        self._stack = stack

    def cluster(self, system: type[Cluster]) -> Any:
        """Return the cluster of a system, which starts on first use."""
        if system not in self.clusters:
            self.clusters[system] = self._stack.enter_context(system().running(self.directory))
        return self.clusters[system]

    def in_worker(self, function: Callable[..., float], *arguments: object) -> float:
        """Run a function in a new process, which keeps its imports and its garbage away from the other measurements."""
        with Worker(self.directory / "worker.out", function, *arguments) as worker:
            return float(worker.receive())


class Figure(NamedTuple):
    """Something that is measured once per round."""

    system: type[Cluster]
    measure: Callable[[Run, type[Cluster]], float]
    #: "/s" for a rate, "ms" for a time, or "" for a count, which is summed over the rounds.
    unit: str


class Goal(NamedTuple):
    """One line of the table."""

    #: The name that selects it on the command line.
    row: str
    label: str
    ours: Figure
    theirs: Figure | None = None
    #: How many times as fast as ``theirs`` zmqraft must be or, without that, the upper limit of ``ours``.
    target: float | None = None


def _drive(workload: Workload, run: Run, system: type[Cluster], *, on_follower: bool = False) -> float:
    cluster = run.cluster(system)
    return float(cluster.drive((cluster.leader() + on_follower) % cluster.size, workload, run.seconds))


def _threads(run: Run, system: type[Cluster]) -> float:
    cluster = run.cluster(system)
    return run.in_worker(workloads.threaded_writes_per_s, cluster.blocking_put(cluster.leader()), run.seconds, 32)


def _failover(run: Run, system: type[Cluster]) -> float:
    with system().running(run.directory) as cluster:
        return workloads.kill_leader(cluster).seconds * 1000


def _elections(run: Run, system: type[Any]) -> float:
    """Reset the connections to each peer in turn, and then to all at once. Return the number of new terms."""
    with system().running(run.directory) as cluster, cluster.blocking_client() as client:
        links, term = cluster.links, client.request_log_info().term
        victims = [*([link] for link in links.links), links.links]
        for number in range(max(round(run.seconds / _FLAP_INTERVAL_S), len(victims))):
            for link in victims[number % len(victims)]:
                links.cut(link)
                links.restore(link)
            time.sleep(_FLAP_INTERVAL_S)
        return float(client.request_log_info().term - term)


def _goals() -> list[Goal]:
    client, peer, log = KeyValueServer, EmbeddedKeyValue, ZmqRaft

    def driven(workload: Workload, unit: str, **options: bool) -> Callable[[type[Cluster]], Figure]:
        return partial(Figure, measure=partial(_drive, workload, **options), unit=unit)

    def cpu_time(function: Callable[..., float]) -> Figure:
        return Figure(peer, lambda run, _: run.in_worker(function), "ms")

    writes, reads = driven(workloads.writes_per_s, "/s"), driven(workloads.reads_per_s, "/s")
    follower_writes = driven(workloads.writes_per_s, "/s", on_follower=True)
    latency, threads = driven(workloads.write_latency_ms, "ms"), partial(Figure, measure=_threads, unit="/s")
    locks = driven(workloads.lock_handoffs_per_s, "/s")
    one_client, many_clients = (driven(partial(workloads.watch_delay_ms, clients=count), "ms") for count in (1, 100))
    return [
        Goal("put", "`Client`, 1,000 in flight", writes(client), writes(Nats), 3),
        Goal("put", "the leader's `Peer`, 1,000 in flight", writes(peer), writes(Nats), 3),
        Goal("put", "a follower's `Peer`, 1,000 in flight", follower_writes(peer), writes(Nats), 3),
        Goal("query", "linearizable, 1,000 in flight", reads(client), reads(Etcd), 5),
        Goal("threads", "32 on one blocking `Client`", threads(client), threads(BlockingEtcd), 2),
        Goal("latency", "one write through `Client`", latency(client), latency(Nats), 1),
        Goal("latency", "one write through `Client`", latency(client), latency(Etcd), 1),
        Goal("latency", "one write on the leader's `Peer`", latency(peer), latency(Nats), 1),
        Goal("latency", "one write on the leader's `Peer`", latency(peer), latency(Etcd), 1),
        Goal("failover", "next write after SIGKILL of the leader", Figure(client, _failover, "ms"), target=80),
        Goal("flap", "elections while connections are reset", Figure(ProxiedKeyValueServer, _elections, ""), target=0),
        Goal("dict", "a command on a plain dict of 1,000 dataclasses", cpu_time(transactions.dict_command_ms)),
        Goal("scan", "a command that reads 100,000 mutable table items", cpu_time(transactions.table_scan_ms)),
        Goal("locks", "handoffs among 8 clients", locks(client), locks(Etcd), 1),
        Goal("watch", "from a write to 100 watchers on one client", one_client(client), one_client(Etcd), 1),
        Goal("watch", "from a write to 100 watchers on 100 clients", many_clients(client), many_clients(Etcd), 1),
        Goal("log", "raw updates, 1,000 in flight", writes(log), writes(Nats)),
        Goal("log", "one raw update", latency(log), latency(Nats)),
    ]


GOALS = _goals()
ROWS = [*dict.fromkeys(goal.row for goal in GOALS)]


@scenario
@click.argument("rows", nargs=-1, type=click.Choice(ROWS))
@rounds_option(default=5)
@seconds_option(default=2.0)
@docs_option
def goals(directory: Path, rows: Sequence[str], rounds: int, seconds: float, docs: bool) -> None:
    """Measure zmqraft against its performance goals.

    By default, all rows are measured. Systems that are not installed are skipped; see docs/performance.md, "Goals".
    """
    if docs and rows:
        raise click.UsageError("--docs replaces the whole table, so it cannot be combined with rows")
    environment = machine.describe(directory, rounds)
    selected = [goal for goal in GOALS if goal.row in (rows or ROWS)]
    figures = {figure: goal for goal in reversed(selected) for figure in (goal.theirs, goal.ours) if figure}
    for figure in [*figures]:
        if missing := figure.system().missing_dependency():
            progress(f"{figures.pop(figure).row}: skipping {figure.system.name}: {missing}")
    samples: dict[Figure, list[float]] = defaultdict(list)
    with contextlib.ExitStack() as stack:
        run = Run(stack, directory, seconds)
        for number in range(1, rounds + 1):
            for figure in reversed(figures) if number % 2 else figures:
                samples[figure].append(value := figure.measure(run, figure.system))
                goal = figures[figure]
                progress(f"round {number}: {goal.row}: {goal.label}: {figure.system.name}: {_shown(value, figure)}")
        others = [f"{each.name} {each.version()}" for each in run.clusters.values() if not isinstance(each, ZmqRaft)]
    text = f"{table(selected, samples)}\n\n{environment}" + (f"\nCompared with {', '.join(others)}." if others else "")
    print(text)
    if docs:
        replace_table(DOCS / "performance.md", text)


def table(selected: Sequence[Goal], samples: Mapping[Figure, Sequence[float]]) -> str:
    """Return the results. A ratio above 1 means that zmqraft is faster, whether the figures are rates or times."""
    values = {figure: median(each) if figure.unit else sum(each) for figure, each in samples.items()}
    rows = []
    for row, label, ours, theirs, target in selected:
        other, ratio, goal, is_met = "-", "-", "-", None
        if theirs is not None:
            other, goal = f"{theirs.system.name}: not installed", "-" if target is None else f"≥ {target:g}"
            if theirs in values:
                factor = values[ours] / values[theirs] if ours.unit == "/s" else values[theirs] / values[ours]
                other, ratio = f"{theirs.system.name}: {_shown(values[theirs], theirs)}", f"{factor:.2f}"
                is_met = None if target is None else factor >= target
        elif target is not None:
            goal, is_met = f"≤ {target:g} {ours.unit}".strip(), values[ours] <= target
        result = {None: "-", True: "met", False: "missed"}[is_met]
        rows.append([f"{row}: {label}", _shown(values[ours], ours), other, ratio, goal, result])
    return markdown_table(["benchmark", "zmqraft", "other system", "ratio", "goal", "result"], rows)


def _shown(value: float, figure: Figure) -> str:
    return f"{value:,.{2 if value < 10 else 1}f} ms" if figure.unit == "ms" else f"{value:,.0f}{figure.unit}"
