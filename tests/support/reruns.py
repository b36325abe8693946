"""The option ``--rerun``: run a failed integration test once more, alone (tests/README.md, "Reruns")."""

from __future__ import annotations

import re
import subprocess
import sys
import traceback
from collections.abc import Generator
from pathlib import Path

import pytest

from support.process import ALARMING
from zmqraft.errors import NotLeaderError, RequestTimeoutError

_RERUN_PATHS = ("tests/integration/", "tests/docs/")
#: The tests that inject faults, and the contract of the log layer.
_NEVER_RERUN = re.compile(r"/faults/|test_contract\.py|test_failover\.py|kill")
#: The errors that a busy machine can cause, and that say nothing about data. Any assertion may show a lost update.
_HARMLESS = (OSError, RequestTimeoutError, NotLeaderError, subprocess.TimeoutExpired)


def _forbids_rerun(item: pytest.Item, error: pytest.ExceptionInfo[BaseException] | None, output: str) -> bool:
    is_eligible = item.nodeid.startswith(_RERUN_PATHS) and item.get_closest_marker("slow")
    if not is_eligible or _NEVER_RERUN.search(item.nodeid) or ALARMING.search(output):
        return True
    if error is None:
        return False
    return not error.errisinstance(_HARMLESS) or bool(ALARMING.search("".join(traceback.format_exception(error.value))))


class Reruns:
    """If every failure of a run may be rerun, and then passes, the run passes. ``listing`` gets the first failures."""

    def __init__(self, listing: Path) -> None:
        self._listing = listing
        self._failures: list[pytest.TestReport] = []
        self._forbidden_ids: set[str] = set()

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        # This runs for the teardown too, in which a child process may turn out to have crashed.
        output = "".join(text for _, text in report.sections)
        report.forbids_rerun = _forbids_rerun(item, call.excinfo if report.failed else None, output)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failures.append(report)
        # xdist passes the attribute on, except if a worker has crashed.
        if getattr(report, "forbids_rerun", True):
            self._forbidden_ids.add(report.nodeid)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session: pytest.Session) -> Generator[None, object, object]:
        result = yield
        config = session.config
        is_worker = hasattr(config, "workerinput")
        rerunnable = [report for report in self._failures if report.nodeid not in self._forbidden_ids]
        if is_worker or not rerunnable or len(rerunnable) != session.testsfailed:
            return result
        node_ids = dict.fromkeys(report.nodeid for report in rerunnable)
        command = [sys.executable, "-P", "-m", "pytest", "-q", f"--seed={config.getoption('--seed')}", *node_ids]
        print("\nRunning the failed tests once more, alone:", flush=True)
        if subprocess.run(command, cwd=config.rootpath, check=False).returncode == 0:
            session.testsfailed = 0
            with self._listing.open("a") as file:
                for report in rerunnable:
                    file.write(f"FLAKY: {report.nodeid} passed only when rerun alone:\n{report.longreprtext}\n")
        return result
