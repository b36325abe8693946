"""Install zmq-raft from npm for the tests in this directory.

The first run installs it into a directory in pytest's cache, or into the one that ZMQRAFT_INTEROP_MODULES names.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.zmq_raft.node import install_modules, missing_for_node

HERE = Path(__file__).parent


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect these tests if zmq-raft cannot run."""
    tests = [item for item in items if HERE in item.path.parents]
    if tests and missing_for_node() is not None:
        config.hook.pytest_deselected(items=tests)
        items[:] = [item for item in items if item not in tests]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    # Check again, because under xdist only the workers collect.
    if (missing := missing_for_node()) is not None:
        terminalreporter.write_line(f"tests/interop is deselected: {missing}, which zmq-raft for Node.js needs")


@pytest.fixture(scope="session", autouse=True)
def _zmq_raft(pytestconfig: pytest.Config) -> Iterator[None]:
    """Install zmq-raft, and let Node.js find it."""
    directory = os.environ.get("ZMQRAFT_INTEROP_MODULES") or pytestconfig.cache.mkdir("zmq-raft")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("NODE_PATH", str(install_modules(Path(directory))))
        yield
