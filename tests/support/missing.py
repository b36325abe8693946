"""Check whether this machine can run the tests that need other programs or privileges.

Each ``missing_for_*`` function returns None if it can, and otherwise one line that names the missing requirement.
"""

from __future__ import annotations

import functools
import os
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from support.process import run_checked
from support.storage.loop_file_system import mounted


def linux_only(requirement: str) -> pytest.MarkDecorator:
    """Skip a test on other systems, and name what they lack."""
    return pytest.mark.skipif(sys.platform != "linux", reason=f"needs Linux, for {requirement}")


def deselect(config: pytest.Config, items: list[pytest.Item], mark: str, missing: Callable[[], str | None]) -> None:
    """Deselect the tests with a mark if their requirement is missing, and report why."""
    marked = [item for item in items if item.get_closest_marker(mark)]
    reason = missing() if marked else None
    if reason is None:
        return
    config.hook.pytest_deselected(items=marked)
    items[:] = [item for item in items if item not in marked]
    names = ", ".join(sorted({item.name for item in marked}))
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None:
        reporter.write_line(f"deselected: {names}: {reason}")


def _probe(problem: str, *command: str) -> str | None:
    try:
        run_checked(*command)
    except OSError as error:
        return f"{problem}: {str(error)[-200:]}"
    return None


@functools.cache
def missing_for_strace() -> str | None:
    command = ("strace", "-qq", "-e", "trace=fdatasync", "-e", "inject=fdatasync:error=EIO", "true")
    return _probe("strace cannot inject errors (apt-get install strace)", *command)


@functools.cache
def missing_for_spin() -> str | None:
    problem = "cannot check models (apt-get install spin gcc)"
    return _probe(problem, "spin", "-V") or _probe(problem, "gcc", "--version")


@functools.cache
def missing_for_namespace() -> str | None:
    command = ("unshare", "--map-root-user", "--net", "ip", "link", "set", "lo", "up")
    return _probe("cannot create a network namespace (apt-get install util-linux iproute2)", *command)


@functools.cache
def missing_for_loop() -> str | None:
    if os.geteuid() != 0:
        return "only root can mount a file system"
    try:
        with tempfile.TemporaryDirectory() as directory, mounted(Path(directory) / "probe", size_mib=2):
            return None
    except OSError as error:
        return f"cannot mount a loop device (apt-get install e2fsprogs): {str(error)[-200:]}"
