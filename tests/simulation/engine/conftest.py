"""Run the tests of engines in virtual time twice: with the leader's syncs in its turn, and in the background."""

from __future__ import annotations

import pytest

from support.virtual_cluster import sync_in_background

_VIRTUAL = ("test_extension_messages", "test_updates")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if metafunc.module.__name__.rpartition(".")[2] in _VIRTUAL and "sync_s" in metafunc.fixturenames:
        metafunc.parametrize("sync_s", [None, 0.002], indirect=True, ids=["in turn", "in background"])


@pytest.fixture(autouse=True)
def sync_s(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> float | None:
    """How many virtual seconds a leader syncs in the background. If None, it syncs in its turn."""
    duration_s: float | None = getattr(request, "param", None)
    sync_in_background(monkeypatch, duration_s)
    return duration_s
