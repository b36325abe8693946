"""Run the guides' procedures in a random order, on clusters of real processes. Each seed gets a new cluster."""

from __future__ import annotations

import argparse
import contextlib
import multiprocessing
import shutil
import tempfile
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path

from drill.procedures import PROCEDURES
from drill.run import Report, replay, run_seed


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.drill", description=__doc__)
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=60, help="the total of all seeds")
    parser.add_argument("--steps-per-seed", type=int, default=20)
    parser.add_argument("--jobs", type=int, default=2, help="concurrent clusters")
    parser.add_argument("--replay", metavar="SEQUENCE", help="run the sequence that a failure has printed")
    parser.add_argument("--directory", type=Path, help="where to keep the files of failed runs")
    return parser.parse_args()


def _print_totals(reports: list[Report], seconds: float) -> None:
    counts = Counter(dict.fromkeys(PROCEDURES, 0))
    for report in reports:
        counts.update(step.name for step in report.steps)
        counts.update(report.advice_counts)
    for name, count in counts.most_common():
        print(f"{count:5} {name}")
    step_count = sum(len(report.steps) for report in reports)
    failure_count = sum(report.failure is not None for report in reports)
    print(f"{step_count} steps on {len(reports)} clusters, of which {failure_count} failed, in {seconds:.0f} s")


def main() -> int:
    arguments = _parse_arguments()
    directory = Path(tempfile.mkdtemp(prefix="zmqraft-drill-", dir=arguments.directory)).absolute()
    began = time.monotonic()
    reports = []
    # Each cluster needs a process of its own, because a command takes over the standard streams while it runs.
    with ProcessPoolExecutor(arguments.jobs, multiprocessing.get_context("fork")) as pool:
        names = {}
        if arguments.replay:
            names[pool.submit(replay, arguments.replay, directory / "replay")] = "replay"
        else:
            remaining_counts = range(arguments.steps, 0, -arguments.steps_per_seed)
            for seed, remaining in enumerate(remaining_counts, arguments.first_seed):
                name = f"seed-{seed}"
                names[pool.submit(run_seed, seed, min(remaining, arguments.steps_per_seed), directory / name)] = name
        for future in as_completed(names):
            report = future.result()
            reports.append(report)
            if report.failure is None:
                shutil.rmtree(directory / names[future])
                print(f"{names[future]} passed: {report.sequence}", flush=True)
            else:
                print(f"{names[future]} FAILED: {report.failure}", flush=True)
    _print_totals(reports, time.monotonic() - began)
    with contextlib.suppress(OSError):
        directory.rmdir()
    return 1 if any(report.failure for report in reports) else 0
