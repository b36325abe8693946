"""Fixtures for engine tests in virtual time. Some modules run twice: with inline and with background syncs."""

from __future__ import annotations

import pytest

from support.virtual.virtual_cluster import Peer, VirtualCluster, started, sync_in_background

_BOTH_SYNC_MODES = ("test_extension_messages", "test_updates")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if metafunc.module.__name__.rpartition(".")[2] in _BOTH_SYNC_MODES and "sync_duration" in metafunc.fixturenames:
        metafunc.parametrize("sync_duration", [None, 0.002], indirect=True, ids=["inline", "background"])


@pytest.fixture(autouse=True)
def sync_duration(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> float | None:
    """Virtual seconds that a leader's background sync takes. None means inline syncs."""
    duration: float | None = getattr(request, "param", None)
    sync_in_background(monkeypatch, duration)
    return duration


@pytest.fixture
def cluster() -> VirtualCluster:
    """Three peers with an established leader."""
    cluster, _ = started()
    cluster.run(0.1)
    return cluster


@pytest.fixture
def leader(cluster: VirtualCluster) -> Peer:
    return cluster.leader()
