"""Deselect the models if this machine cannot check them, and report why."""

from __future__ import annotations

import pytest

from support.missing import deselect, missing_for_spin


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    deselect(config, items, "spin", missing_for_spin)
