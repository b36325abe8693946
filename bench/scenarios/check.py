"""The performance regression check.

It compares counts of calls and ratios of CPU times, because they barely depend on the speed or the load of the
machine. Each round measures both sides of a ratio back to back. The two ratios for streaming also count long
waits, so a very slow disk or an overloaded machine can lower them.

The ratios do depend on how CPython was built. Without profile-guided optimization, as in pyenv's default build, the
speedups are higher and the fractions of the baseline lower. So there is a profile for each kind of build.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

from bench import CHECKOUT
from bench.guards import imports, mixed, output, reads, server, state, submit, watch
from bench.harness.cluster import BenchmarkCluster
from bench.harness.loadgen import Load, ZmqCluster
from bench.harness.options import scenario
from bench.harness.processes import BenchError, Worker, cpu_time
from bench.harness.report import markdown_table, progress
from bench.harness.workloads import cpu_time_per_call_s, repeat_concurrently
from bench.scenarios.calls import (
    LIMITS,
    batches_per_put,
    calls_per_broadcast,
    calls_per_threaded_apply,
    calls_per_ttl_overwrite,
    commands_per_job,
    count_calls,
    delayed_follower_writes,
)
from bench.scenarios.operations import measure_speedups
from bench.scenarios.producer_costs import (
    bytes_per_pending_update,
    c_calls_per_request_id,
    calls_per_send,
    copies_per_packed_update,
)
from bench.scenarios.streaming import SMALL_SIZE, make_entry, read_backlog
from bench.systems.baseline import Baseline
from bench.systems.streams import PlainLog
from bench.systems.zmqraft import SLOW_ELECTIONS, EmbeddedKeyValue, KeyValueServer
from support.builds import BUILDS, COMPILED, build_name

STORED: Final = CHECKOUT / "bench/ratios.json"
#: A ratio below this fraction of the stored one is a regression. It catches a slowdown by a factor of two.
THRESHOLD: Final = 0.6
#: A profile describes this interpreter if the typical ratio reaches this fraction of the stored one.
_FIT: Final = 0.8
ROUNDS: Final = 5
ATTEMPTS: Final = 4
#: The number of updates per cluster and round, by concurrency.
UPDATES: Final = {1: 150, 1024: 30_000}
#: The system and the operation of each ratio for `KeyValue`.
CALLS: Final = {
    "put through Peer": (EmbeddedKeyValue, "put"),
    "put through Client": (KeyValueServer, "put"),
    "query through Client": (KeyValueServer, "get"),
}
STREAMING: Final = ("producing", "reading a backlog")
#: The modules with further limits, one for each interface.
GUARDS: Final = (reads, mixed, submit, watch, output, state, server, imports)
_ENTRY_COUNT: Final = 30_000
_IN_FLIGHT: Final = 1000
_CALL_COUNT: Final = 5000
#: A call is compared with this many task switches of asyncio, which scale with the interpreter as the call does.
_TASK_SWITCHES: Final = 50

Ratios = Mapping[str, float]


@scenario
@click.option("--refresh", metavar="PROFILE", help="Store the measured ratios under this name.")
def check(directory: Path, refresh: str | None) -> None:
    """Fail on a performance regression.

    Measures the CPU time of each pure-Python fallback relative to its compiled module, of the baseline relative to
    zmqraft's log, and of asyncio's task switches relative to the calls of a key-value store, to producing, and to
    reading a backlog. Each ratio must reach 60% of its value in bench/ratios.json, in one of four attempts. Also limits
    the Python calls per operation, which `python -m bench calls` lists, the commands per job, the applier's batches per
    put, the delayed commit notices of a follower that writes, and the costs in bench/guards.
    """
    if COMPILED not in BUILDS:
        raise BenchError(f"the check requires the compiled modules, but the build is {build_name()}")
    profiles: dict[str, Ratios] = json.loads(STORED.read_text())
    with contextlib.suppress(PermissionError):
        # Other processes would evict the CPU caches, which slows Python down more than the baseline.
        os.nice(-15)
    problems = check_counts(directory)
    with contextlib.ExitStack() as stack:
        systems = [Baseline(), PlainLog(**SLOW_ELECTIONS), EmbeddedKeyValue(), KeyValueServer(**SLOW_ELECTIONS)]
        rounds = _rounds({type(each): stack.enter_context(each.running(directory)) for each in systems}, directory)
        measured = _medians(rounds, 3 * ROUNDS) if refresh else best_medians(rounds, [*profiles.values()])
    rows = [
        [name, *(f"{each.get(name, math.nan):.4g}" for each in (*profiles.values(), measured))] for name in measured
    ]
    print(markdown_table(["ratio of CPU times", *profiles, "measured"], rows))
    if refresh:
        profiles[refresh] = {name: float(f"{ratio:.3g}") for name, ratio in measured.items()}
        STORED.write_text(json.dumps(profiles, indent=2) + "\n")
    elif slower := regressions(measured, [*profiles.values()]):
        problems.append(f"below {THRESHOLD:.0%} of the stored ratio: {'; '.join(slower)}. To accept it, use --refresh")
    if problems:
        raise BenchError(". ".join(problems))


def check_counts(directory: Path) -> list[str]:
    """Print the counts of Python calls and commands, and describe those that exceed their limit."""
    rows = [
        ("executor calls per overwrite with a ttl", 20, calls_per_ttl_overwrite()),
        ("producer's calls per send", 2, calls_per_send()),
        ("producer's bytes per pending update", 290, bytes_per_pending_update()),
        ("copies of a large update while it is packed", 1.1, copies_per_packed_update()),
        ("built-in calls per request id of a batch", 0.1, c_calls_per_request_id()),
        ("subscriber's Python calls per broadcast", 130, calls_per_broadcast(directory)),
        ("leader's Python calls per apply() of 16 threads", 20, calls_per_threaded_apply(directory)),
        ("commands per job in a backlog", 1.1, commands_per_job(directory)),
        ("applier's batches per put", 0.4, batches_per_put(directory)),
        ("fraction of a follower's writes with a delayed commit notice", 0.25, delayed_follower_writes(directory)),
    ]
    for guard in GUARDS:
        rows += guard.rows(directory)
    for keys in (False, True):
        for operation, roles in count_calls(directory, LIMITS, keys=keys).items():
            for role, limit in LIMITS[operation].items():
                name = f"{role}'s Python calls per {operation}, {'with' if keys else 'without'} keys"
                rows.append((name, limit, sum(roles[role].values())))
    cells = [[name, str(limit), f"{count:.2f}"] for name, limit, count in rows]
    print(markdown_table(["count", "limit", "measured"], cells), end="\n\n")
    return [f"{name}: {count:.2f} exceeds {limit}" for name, limit, count in rows if count > limit]


def best_medians(rounds: Iterator[Ratios], profiles: Sequence[Ratios]) -> Ratios:
    """Return the median of each ratio. After an apparent regression, measure again and keep the better medians."""
    best = _medians(rounds, ROUNDS)
    for _ in range(ATTEMPTS - 1):
        if not (slower := regressions(best, profiles)):
            break
        progress(f"measuring again, because this may be noise: {'; '.join(slower)}")
        best = {name: max(ratio, best[name]) for name, ratio in _medians(rounds, ROUNDS).items()}
    return best


def _medians(rounds: Iterator[Ratios], count: int) -> Ratios:
    samples = list(islice(rounds, count))
    return {name: median(ratios[name] for ratios in samples) for name in samples[0]}


def regressions(ratios: Ratios, profiles: Sequence[Ratios]) -> list[str]:
    """Return the names of the ratios that are below the threshold, for the most demanding profile that fits.

    The majority of the ratios selects the profile, so that a regression cannot pass as the other kind of build.
    """

    def fit(profile: Ratios) -> float:
        return median(ratios[name] / stored for name, stored in profile.items())

    profile = min((each for each in profiles if fit(each) >= _FIT), key=fit, default=max(profiles, key=fit))
    return [name for name, stored in profile.items() if ratios[name] < THRESHOLD * stored]


def _rounds(clusters: Mapping[type[BenchmarkCluster], Any], directory: Path) -> Iterator[dict[str, float]]:
    baseline, zmqraft = clusters[Baseline], clusters[PlainLog]
    while True:
        # Use a new process for each round, because the results depend on its memory layout.
        with Worker(directory / "speedups.out", measure_speedups) as worker:
            ratios = worker.receive()
        for in_flight, count in UPDATES.items():
            fraction = _cpu_time_of(baseline, in_flight, count) / _cpu_time_of(zmqraft, in_flight, count)
            ratios[f"fraction of baseline, {in_flight} in flight"] = fraction
        for name, (system, operation) in CALLS.items():
            ratios[name] = asyncio.run(_task_switches_s()) / cpu_time_per_call_s(
                clusters[system], operation, _CALL_COUNT
            )
        yield ratios | _streaming_ratios(zmqraft)


def _streaming_ratios(log: PlainLog) -> dict[str, float]:
    """Compare the task switches with the CPU time that the client and all servers spend on an entry."""

    async def produce() -> None:
        async with log.sender(leader, SMALL_SIZE) as send:
            for number in range(_ENTRY_COUNT):
                await send(make_entry(number, SMALL_SIZE))

    async def read() -> None:
        await read_backlog(log.subscribe, leader, position, _ENTRY_COUNT, SMALL_SIZE)

    leader = log.leader()
    position = log.position()
    reference_s = asyncio.run(_task_switches_s())
    ratios = {}
    for name, workload in zip(STREAMING, (produce, read), strict=True):
        before_s = time.process_time() + cpu_time(*log.servers)
        started_at = time.monotonic()
        asyncio.run(workload())
        elapsed_s = time.monotonic() - started_at
        cpu_s = time.process_time() + cpu_time(*log.servers) - before_s
        # Streaming keeps more than one core busy. So the elapsed time counts only if it waits, which uses no CPU time.
        spent_s = max(cpu_s, elapsed_s)
        ratios[name] = reference_s / (spent_s / _ENTRY_COUNT)
    return ratios


def _cpu_time_of(cluster: ZmqCluster, in_flight: int, count: int) -> float:
    """Return the CPU time in seconds that all servers together spend on ``count`` updates."""
    before = cpu_time(*cluster.servers)
    cluster.measure(Load(in_flight), count)
    return cpu_time(*cluster.servers) - before


async def _task_switches_s() -> float:
    started = time.thread_time()
    await repeat_concurrently(partial(asyncio.sleep, 0), _TASK_SWITCHES, _IN_FLIGHT)
    return (time.thread_time() - started) / _IN_FLIGHT
