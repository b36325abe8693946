"""The option ``--rerun``: run a failed integration test once more, alone (tests/README.md, "Reruns")."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

_RERUN_PATHS = ("tests/integration/", "tests/docs/")
_NEVER_RERUN_PATHS = ("tests/integration/faults/", "tests/integration/server/test_contract.py")
#: Signs of a crash, of damaged data, or of an exception in one of our threads, in an error or in the output.
_ALARMING = re.compile(
    r"diverged|InvariantError|acknowledged but|unexpected error|Exception in thread|UnhandledThread"
    r"|Fatal Python error|Assertion failed:|SIG(ABRT|SEGV)|(returncode|status)\W+-(6|11)\b"
)
#: An assertion that compares values can show a lost, repeated or stale update.
_COMPARISON = re.compile(r"assert .* (==|>=|<=|>|<) ", re.DOTALL)
#: Exit statuses and leadership say nothing about data.
_HARMLESS_OPERAND = re.compile(r"returncode|\.(stop|wait|poll)\(\)|\.state\b|\bterm\b|leader_id")


def may_rerun(item: pytest.Item, error: pytest.ExceptionInfo[BaseException], output: str) -> bool:
    """Return whether a failure can be the fault of a busy machine, and shows no fault that matters more."""
    if not item.nodeid.startswith(_RERUN_PATHS) or item.nodeid.startswith(_NEVER_RERUN_PATHS):
        return False
    if not item.get_closest_marker("slow") or _ALARMING.search(error.exconly() + output):
        return False
    statement = str(error.traceback[-1].statement) if error.errisinstance(AssertionError) else ""
    return not _COMPARISON.search(statement) or bool(_HARMLESS_OPERAND.search(statement))


class Reruns:
    """If every failure of a run may be rerun, and then passes, the run passes. ``listing`` gets the first failures."""

    def __init__(self, listing: Path) -> None:
        self._listing = listing
        self._failures: list[pytest.TestReport] = []

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if report.failed and call.excinfo is not None:
            output = "".join(text for _, text in report.sections)
            report.may_rerun = may_rerun(item, call.excinfo, output)  # xdist passes it on.
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failures.append(report)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self, session: pytest.Session) -> Generator[None, object, object]:
        result = yield
        config = session.config
        is_worker = hasattr(config, "workerinput")
        # The report of a crashed worker lacks the attribute.
        rerunnable = [report for report in self._failures if getattr(report, "may_rerun", False)]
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
