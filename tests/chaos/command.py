"""Run many chaos tests concurrently, each in its own process, and in its own namespaces if possible.

A run is retried only if the machine was too slow before its first fault. When this process exits, for any reason, all
processes of its runs exit too.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from chaos.run import INVALID, OK, VIOLATION, Report, supported_kinds
from support.network.namespaces import ISOLATED, missing_for_network
from support.process import PYTHON, Process

#: A run hangs if its timeline has no new event for this long. Each step has a shorter timeout of its own. The total
#: duration is not limited, because faults wait for processes to start, which takes long on a slow machine.
_STALL_TIMEOUT_S = 240.0
#: A run keeps about two cores busy. With less, peers starve and miss their election timeouts.
_JOBS = max(1, (os.cpu_count() or 1) // 2)
_ATTEMPTS = 3
_SHUTDOWN_S = 30.0


class Runs:
    """Execute ``jobs`` runs at a time, each in a subdirectory of ``directory``. Leaving ``with`` aborts them."""

    def __init__(
        self, directory: Path, seconds: float, *, jobs: int = _JOBS, proxies: bool = False, scrub: bool = False
    ) -> None:
        self._directory = directory
        self._seconds = seconds
        self._scrub = scrub
        reason = "requested with --proxies" if proxies else missing_for_network()
        self._proxies = reason is not None
        #: What this machine does not support, one line each.
        self.missing = [] if reason is None else [f"the links are TCP proxies: {reason}"]
        _, missing = supported_kinds(namespaces=not self._proxies)
        self.missing += [f"no {kind}: {reason}" for kind, reason in missing.items()]
        self._pool = ThreadPoolExecutor(jobs)
        self._running: set[Process] = set()
        self._lock = threading.Lock()
        self._closed = False

    def start(self, seeds: Iterable[int]) -> dict[int, Future[Report]]:
        """Start a run for each seed, up to ``jobs`` at a time. Return a future for each report."""
        return {seed: self._pool.submit(self._run, seed) for seed in seeds}

    def __enter__(self) -> Runs:
        return self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._closed = True
            for process in self._running:
                process.terminate() if self._proxies else process.kill()
        self._pool.shutdown(cancel_futures=True)

    def _run(self, seed: int) -> Report:
        for attempt in range(1, _ATTEMPTS + 1):
            directory = self._directory.absolute() / f"seed-{seed}-{attempt}"
            directory.mkdir(parents=True)
            report = self._run_once(seed, directory)
            if report.outcome == OK:
                shutil.rmtree(directory, ignore_errors=True)
            else:
                report.message += f"; see {directory}"
            if report.outcome != INVALID:
                break
        return report

    def _run_once(self, seed: int, directory: Path) -> Report:
        report = Report(seed, 0, "", self._seconds, VIOLATION)
        with (directory / "output").open("wb") as output:
            with self._lock:
                if self._closed:
                    report.message = "interrupted"
                    return report
                command = self._command(seed, directory)
                # In the checkout, `python -m` would import its zmqraft, which may not be the one under test.
                process = Process(*command, cwd=directory, stdout=output, stderr=output, group=True)
                self._running.add(process)
            try:
                if not _wait_for_exit(process, directory / "timeline"):
                    report.message = f"no progress for {_STALL_TIMEOUT_S:g} s"
                    return report
            finally:
                self._end(process)
        try:
            return Report.read(directory)
        except OSError:
            text = (directory / "output").read_text(errors="replace")
            report.message = f"exit status {process.returncode}: {text[-2000:]}"
            return report

    def _command(self, seed: int, directory: Path) -> list[str]:
        """Return the command of a run, which exits when this process is killed."""
        command = [*PYTHON, "-m", "chaos.run", "--seed", str(seed)]
        command += ["--seconds", str(self._seconds), "--directory", str(directory)]
        if self._scrub:
            command.append("--scrub")
        if self._proxies:
            return [*_parent_death_signal("TERM"), *command, "--proxies"]
        return [*_parent_death_signal("KILL"), *ISOLATED, *command]

    def _end(self, process: Process) -> None:
        if process.poll() is None and self._proxies:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_SHUTDOWN_S)
        process.close()
        with self._lock:
            self._running.remove(process)


def _wait_for_exit(process: Process, timeline: Path) -> bool:
    """Return True when the process exits, or False if the timeline stops growing before that."""
    size = 0
    while True:
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_STALL_TIMEOUT_S)
            return True
        if not timeline.exists() or size == (size := timeline.stat().st_size):
            return False


def _parent_death_signal(number: str) -> list[str]:
    return ["setpriv", "--pdeathsig", number] if shutil.which("setpriv") else []


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos", description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=30.0, help="duration of each run's workload")
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=_JOBS, help="concurrent runs (default: one per two cores)")
    parser.add_argument("--proxies", action="store_true", help="use TCP proxies instead of network namespaces")
    parser.add_argument("--directory", type=Path, help="keeps the files of failed runs [default: temporary]")
    parser.add_argument("--scrub", action="store_true", help="scrub and compact continuously; logs are not compared")
    arguments = parser.parse_args()
    directory = arguments.directory or Path(tempfile.mkdtemp(prefix="zmqraft-chaos-"))
    began = time.monotonic()
    reports = []
    with Runs(
        directory, arguments.seconds, jobs=arguments.jobs, proxies=arguments.proxies, scrub=arguments.scrub
    ) as runs:
        for line in runs.missing:
            print(line)
        first = arguments.first_seed
        for future in runs.start(range(first, first + arguments.runs)).values():
            reports.append(future.result())
            print(reports[-1], flush=True)
    outcomes = {outcome: sum(report.outcome == outcome for report in reports) for outcome in (OK, VIOLATION, INVALID)}
    print(
        f"{', '.join(f'{count} {outcome}' for outcome, count in outcomes.items())}, in {time.monotonic() - began:.0f} s"
    )
    with contextlib.suppress(OSError):
        directory.rmdir()
    return 0 if outcomes[OK] == len(reports) else 1
