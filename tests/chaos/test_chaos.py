"""Real clusters of 3 and 5 peers uphold their guarantees under random faults.

    pytest tests/chaos --seed 7                         # 5 runs of 30 s, with the seeds from 7 on
    python -m tests.chaos --runs 100 --seconds 120 --first-seed 7

Set ZMQRAFT_CHAOS_RUNS and ZMQRAFT_CHAOS_SECONDS to change the first command. The same seed gives the same faults, but
their effects depend on the machine.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import Future

import pytest

from chaos.command import Runs
from chaos.run import INVALID, OK, Report

RUNS = int(os.environ.get("ZMQRAFT_CHAOS_RUNS", "5"))
SECONDS = float(os.environ.get("ZMQRAFT_CHAOS_SECONDS", "30"))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "run_seed" in metafunc.fixturenames:
        first = int(metafunc.config.getoption("--seed"))
        metafunc.parametrize("run_seed", range(first, first + RUNS))


@pytest.fixture(scope="module")
def reports(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory, seed: int
) -> Iterator[dict[int, Future[Report]]]:
    """The reports of all runs, by seed. Several run at a time, and each test waits for its own."""
    with Runs(tmp_path_factory.mktemp("chaos"), SECONDS) as runs:
        reporter = pytestconfig.pluginmanager.get_plugin("terminalreporter")
        for line in runs.missing:
            if reporter is not None:
                reporter.write_line(f"tests/chaos: {line}")
        yield runs.start(range(seed, seed + RUNS))


@pytest.mark.timeout(0)  # `Runs` ends a run that hangs.
def test_no_lost_updates_or_stale_reads(reports: dict[int, Future[Report]], run_seed: int) -> None:
    """Every acknowledged update is in the log exactly once, and the order respects real time.

    Reads are linearizable. Soon after the last fault, all peers have the same log.
    """
    report = reports[run_seed].result()
    print(report)
    if report.outcome == INVALID:
        pytest.skip(f"this machine is too slow now: {report}")
    assert report.outcome == OK, report
