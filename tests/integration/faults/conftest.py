"""Deselect the tests that this machine cannot run, and report why."""

from __future__ import annotations

import pytest

from support.missing import deselect, missing_for_loop, missing_for_namespace, missing_for_strace
from support.network.namespaces import missing_for_network


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for mark, missing in (
        ("strace", missing_for_strace),
        ("loop_file_system", missing_for_loop),
        ("namespace", missing_for_namespace),
        ("network", missing_for_network),
    ):
        deselect(config, items, mark, missing)
