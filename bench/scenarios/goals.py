"""The performance goals, most of them relative to another system. See docs/performance.md, "Application APIs".

Each row has its own clusters, so its result does not depend on which other rows run. A round measures each figure of
the row once. Every second round runs in reverse order, so that a drift in the speed of the machine affects both sides
of a ratio alike.
"""

from __future__ import annotations

import contextlib
import math
import operator
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import click

from bench.harness import machine, workloads
from bench.harness.cluster import KEYS, BenchmarkCluster, Workload, require_for_docs
from bench.harness.loadgen import Load, measure_for
from bench.harness.options import docs_option, rounds_option, scenario, seconds_option
from bench.harness.processes import Worker
from bench.harness.report import DOCS, markdown_table, progress, ratio, replace_table
from bench.harness.toolchain import missing_tools
from bench.scenarios import transactions
from bench.systems.baseline import Baseline
from bench.systems.machines import EmbeddedMachine, MachineServer
from bench.systems.mix import EmbeddedMix, MixServer
from bench.systems.third_party import BlockingEtcd, Etcd, Nats, Redis, ThirdParty
from bench.systems.zmqraft import (
    Applications,
    DjangoKeyValueServer,
    EmbeddedKeyValue,
    EncryptedKeyValueServer,
    KeyValueServer,
    ProxiedKeyValueServer,
    ZmqRaft,
)

_FLAP_INTERVAL_S = 0.25
#: The number of threads, connections or processes that each have one call in flight.
_CALLERS = 32
#: The calls per second of `--seconds` whose CPU time is measured.
_CALLS_PER_S = 30_000


class _RawLog(ZmqRaft):
    """zmqraft for the load generator, which must be compiled first."""

    def missing_dependency(self) -> str | None:
        return missing_tools()


class Run:
    """The clusters and the options of one row."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, seconds: float) -> None:
        self.directory, self.seconds = directory, seconds
        self.clusters: dict[type[BenchmarkCluster], Any] = {}
        self._stack = stack

    def cluster(self, system: type[BenchmarkCluster]) -> Any:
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

    system: type[BenchmarkCluster]
    measure: Callable[[Run, type[BenchmarkCluster]], float]
    #: "/s" for a rate, "ms" or "µs" for a time, or "" for a count, which is summed over the rounds.
    unit: str
    #: What it is called as the reference of a goal. The default is the name of the system.
    label: str = ""

    def __str__(self) -> str:
        return self.label or self.system.name


class Goal(NamedTuple):
    """One line of the table."""

    #: The name that selects it on the command line.
    row: str
    label: str
    ours: Figure
    reference: Figure | None = None
    #: The limit of ``ours / reference`` or, without a reference, of ``ours``. It is a lower limit only for rates.
    target: float | None = None


def _drive(workload: Workload, run: Run, system: type[BenchmarkCluster], *, on_follower: bool = False) -> float:
    cluster = run.cluster(system)
    return float(cluster.drive((cluster.leader() + on_follower) % cluster.size, workload, run.seconds))


def _blocking_peer_latency(run: Run, system: type[BenchmarkCluster]) -> float:
    cluster = run.cluster(system)
    return float(cluster.peer_latency_ms(cluster.leader(), run.seconds))


def _django_latency(method: str, run: Run, system: type[BenchmarkCluster]) -> float:
    return run.in_worker(workloads.django_latency_ms, *run.cluster(system).django_cache(), method, run.seconds)


def _with_busy_leader(figure: Figure) -> Figure:
    def measure(run: Run, system: type[BenchmarkCluster]) -> float:
        cluster = run.cluster(system)
        with cluster.busy(leader := cluster.leader()):
            latency_ms = figure.measure(run, system)
        # After an election, an idle application would have served the writes.
        return latency_ms if cluster.leader() == leader else math.inf

    return Figure(figure.system, measure, figure.unit)


def _threads(run: Run, system: type[BenchmarkCluster]) -> float:
    cluster = run.cluster(system)
    return run.in_worker(workloads.threaded_writes_per_s, cluster.blocking_put(cluster.leader()), run.seconds, _CALLERS)


def _connections(run: Run, system: type[BenchmarkCluster]) -> float:
    return _drive(partial(workloads.connection_writes_per_s, connections=_CALLERS), run, system)


def _processes(run: Run, system: type[BenchmarkCluster]) -> float:
    cluster = run.cluster(system)
    return run.in_worker(workloads.process_writes_per_s, cluster, cluster.leader(), run.seconds, _CALLERS)


def _raw_updates(in_flight: int, run: Run, system: type[BenchmarkCluster]) -> float:
    return measure_for(run.cluster(system).measure, Load(in_flight), run.seconds).per_s


def _cpu_time_us(operation: str, run: Run, system: type[BenchmarkCluster]) -> float:
    cluster = run.cluster(system)
    # This warms up the processes, and creates the keys for the reads.
    cluster.drive(cluster.leader(), workloads.make_calls, "put", 2 * len(KEYS))
    count = int(round(run.seconds * _CALLS_PER_S, -3))
    return workloads.cpu_time_per_call_s(cluster, operation, count) * 1e6


def _failover(run: Run, system: type[BenchmarkCluster]) -> float:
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
    client, peer = KeyValueServer, EmbeddedKeyValue

    def driven(workload: Workload, unit: str, **options: bool) -> Callable[..., Figure]:
        return partial(Figure, measure=partial(_drive, workload, **options), unit=unit)

    def rate(measure: Callable[..., float]) -> Callable[..., Figure]:
        return partial(Figure, measure=measure, unit="/s")

    def cpu_time(function: Callable[..., float]) -> Figure:
        return Figure(peer, lambda run, _: run.in_worker(function), "ms")

    def faster_than_both(
        row: str, label: str, figure: Callable[..., Figure], system: type[BenchmarkCluster]
    ) -> list[Goal]:
        return [Goal(row, label, figure(system), figure(other), 1) for other in (Nats, Etcd)]

    def raw_log(in_flight: int) -> Goal:
        figure = rate(partial(_raw_updates, in_flight))
        return Goal("log", f"raw updates, {in_flight:,} in flight", figure(_RawLog), figure(Baseline), 0.85)

    def django(method: str) -> Goal:
        figure = partial(Figure, measure=partial(_django_latency, method), unit="ms")
        return Goal("django", f"one `cache.{method}`", figure(DjangoKeyValueServer), figure(Redis))

    def like_objects(row: str, label: str, figure: Callable[..., Figure], objects: type[BenchmarkCluster]) -> Goal:
        system = EmbeddedMachine if objects is peer else MachineServer
        return Goal(row, label, figure(system), figure(objects, label="objects"), 1)

    write_cpu = partial(Figure, measure=partial(_cpu_time_us, "put"), unit="µs")
    read_cpu = partial(Figure, measure=partial(_cpu_time_us, "get"), unit="µs")
    latency, read_latency = driven(workloads.write_latency_ms, "ms"), driven(workloads.read_latency_ms, "ms")
    idle_client = latency(Applications, label="idle")
    idle_peer = Figure(Applications, _blocking_peer_latency, "ms", "idle")
    with_keys, without_keys = latency(EncryptedKeyValueServer), latency(client, label="without keys")
    writes, reads = driven(workloads.writes_per_s, "/s"), driven(workloads.reads_per_s, "/s")
    follower_writes = driven(workloads.writes_per_s, "/s", on_follower=True)
    follower_latency = driven(workloads.write_latency_ms, "ms", on_follower=True)
    batches = driven(workloads.batched_writes_per_s, "/s")
    threads, connections, processes = map(rate, (_threads, _connections, _processes))
    locks, watch = driven(workloads.lock_handoffs_per_s, "/s"), driven(workloads.watch_delay_ms, "ms")
    return [
        *faster_than_both("latency", "one write through `Client`", latency, client),
        *faster_than_both("latency", "one write on the leader's `Peer`", latency, peer),
        Goal("get", "one linearizable read through `Client`", read_latency(client), read_latency(Etcd), 0.6),
        *map(django, ("get", "set")),
        Goal("busy", "one write through `Client`", _with_busy_leader(idle_client), idle_client, 2.5),
        Goal("busy", "one write on the leader's blocking `Peer`", _with_busy_leader(idle_peer), idle_peer),
        Goal("keys", "one write through `Client`", with_keys, without_keys, 1.25),
        Goal("put", "`Client`, 1,000 in flight", writes(client), writes(Nats), 2),
        Goal("put", "the leader's `Peer`, 1,000 in flight", writes(peer), writes(Nats), 2),
        Goal("put", "a follower's `Peer`, 1,000 in flight", follower_writes(peer), writes(Nats), 2),
        Goal("bulk", "`KeyValue.update`, 10 batches of 100 in flight", batches(client), writes(Nats)),
        *faster_than_both("callers", "32 connections, one call each", connections, client),
        *faster_than_both("callers", "32 processes, one call each", processes, client),
        *map(raw_log, (1, 64, 1024)),
        Goal("query", "linearizable, 1,000 in flight", reads(client), reads(Etcd), 5),
        Goal("threads", "32 on one blocking `Client`", threads(client), threads(BlockingEtcd), 2),
        Goal("failover", "next write after SIGKILL of the leader", Figure(client, _failover, "ms"), target=80),
        Goal("flap", "elections while connections are reset", Figure(ProxiedKeyValueServer, _elections, ""), target=0),
        Goal("dict", "a command on a plain dict of 1,000 dataclasses", cpu_time(transactions.dict_command_ms)),
        Goal("scan", "a command that reads 100,000 mutable table items", cpu_time(transactions.table_scan_ms)),
        Goal("locks", "handoffs among 8 clients", locks(client), locks(Etcd), 1),
        Goal("watch", "from a write to 100 watchers on one client", watch(client), watch(Etcd), 1),
        like_objects("machine", "one write on the leader", latency, peer),
        like_objects("machine", "one write on a follower", follower_latency, peer),
        like_objects("machine", "1,000 in flight on the leader", writes, peer),
        like_objects("machine", "1,000 in flight on a follower", follower_writes, peer),
        Goal("mix", "1,000 in flight on the leader", writes(EmbeddedMix), writes(peer, label="puts")),
        Goal("mix", "1,000 in flight through `Client`", writes(MixServer), writes(client, label="puts")),
        like_objects("cpu", "a state machine's write on the leader", write_cpu, peer),
        like_objects("cpu", "its write from a client", write_cpu, client),
        like_objects("cpu", "its read from a client", read_cpu, client),
        like_objects("sequential", "its read on the leader", read_latency, peer),
        like_objects("sequential", "its write from a client", latency, client),
        like_objects("sequential", "its read from a client", read_latency, client),
    ]


GOALS = _goals()
ROWS = [*dict.fromkeys(goal.row for goal in GOALS)]
#: The rows of docs/performance.md. The others guide development, or repeat another table.
_PUBLISHED_ROWS = [row for row in ROWS if row not in ("latency", "put", "log", "failover", "flap", "cpu", "sequential")]
#: For these, the page shows only the ratio, because another table has the figure that they are compared with.
_RELATIVE_ROWS = ("busy", "keys", "bulk", "machine", "mix")


@scenario
@click.argument("rows", nargs=-1, type=click.Choice(ROWS))
@rounds_option(default=5)
@seconds_option(default=1.5)
@docs_option
def goals(directory: Path, rows: Sequence[str], rounds: int, seconds: float, docs: bool) -> None:
    """Measure zmqraft against its performance goals.

    By default, all rows are measured. Systems that are not installed are skipped; see bench/README.md.
    """
    if docs:
        if rows:
            raise click.UsageError("--docs replaces the whole table, so it cannot be combined with rows")
        rows = _PUBLISHED_ROWS
        published = [goal for goal in GOALS if goal.row in rows]
        require_for_docs(figure.system for goal in published for figure in (goal.ours, goal.reference) if figure)
    environment = machine.describe(directory, rounds)
    lines: dict[Goal, list[str]] = {}
    others: set[str] = set()
    for row in dict.fromkeys(rows or ROWS):
        selected = [goal for goal in GOALS if goal.row == row]
        with contextlib.ExitStack() as stack:
            samples = _measure(run := Run(stack, directory, seconds), selected, rounds)
            others |= {
                f"{each.name} {each.version()}" for each in run.clusters.values() if isinstance(each, ThirdParty)
            }
        lines |= {goal: result(goal, samples) for goal in selected}
    header = ["benchmark", "zmqraft", "compared with", "ratio (range)", "goal", "result"]
    environment += f"\nCompared with {', '.join(sorted(others))}." if others else ""
    print(f"{markdown_table(header, lines.values())}\n\n{environment}")
    if docs:
        _publish(header, lines, environment)


def _publish(header: Sequence[str], lines: Mapping[Goal, Sequence[str]], environment: str) -> None:
    """Write the measurements to the manual. The goals only guide development."""
    absolute = [line[:-2] for goal, line in lines.items() if goal.row not in _RELATIVE_ROWS]
    replace_table(DOCS / "performance.md", f"{markdown_table(header[:-2], absolute)}\n\n{environment}")
    relative = [
        [name, str(goal.reference), "rate" if goal.ours.unit == "/s" else "time", quotient]
        for goal, (name, _, _, quotient, *_) in lines.items()
        if goal.row in _RELATIVE_ROWS
    ]
    table = markdown_table(["variant", "compared with", "measure", "ratio (range)"], relative)
    replace_table(DOCS / "performance.md", f"{table}\n\n{environment}")


def _measure(run: Run, selected: Sequence[Goal], rounds: int) -> dict[Figure, list[float]]:
    """Return one sample per round of each figure that the goals need, unless its system is not installed."""
    figures = {figure: goal for goal in selected for figure in (goal.ours, goal.reference) if figure}
    for figure in [*figures]:
        if missing := figure.system().missing_dependency():
            progress(f"{figures.pop(figure).row}: skipping {figure.system.name}: {missing}")
    samples: dict[Figure, list[float]] = {figure: [] for figure in figures}
    for number in range(1, rounds + 1):
        for figure in figures if number % 2 else reversed(figures):
            samples[figure].append(value := figure.measure(run, figure.system))
            goal = figures[figure]
            progress(f"round {number}: {goal.row}: {goal.label}: {figure}: {_shown(value, figure)}")
    return samples


def result(goal: Goal, samples: Mapping[Figure, Sequence[float]]) -> list[str]:
    """Return the cells of a goal's line in the table."""
    row, label, ours, reference, target = goal
    values = {figure: median(each) if figure.unit else sum(each) for figure, each in samples.items()}
    actual, compared, quotient, unit = values.get(ours), "-", "-", ours.unit
    shown = "not measured" if actual is None else _shown(actual, ours)
    if reference is not None:
        other, unit = values.get(reference), ""
        compared = f"{reference}: {'not installed' if other is None else _shown(other, reference)}"
        if actual is None or other is None:
            actual = None
        else:
            actual /= other
            quotient = ratio(samples[ours], samples[reference])
    limit = verdict = "-"
    if target is not None:
        sign, is_met = ("≥", operator.ge) if ours.unit == "/s" else ("≤", operator.le)
        limit = f"{sign} {target:g} {unit}".strip()
        if actual is not None:
            verdict = "met" if is_met(actual, target) else "missed"
    return [f"{row}: {label}", shown, compared, quotient, limit, verdict]


def _shown(value: float, figure: Figure) -> str:
    if figure.unit in ("ms", "µs"):
        return f"{value:,.{2 if value < 10 else 1}f} {figure.unit}"
    return f"{value:,.0f}{figure.unit}"
