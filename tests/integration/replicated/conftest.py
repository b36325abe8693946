"""Clusters whose peers a test starts."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.clusters.embedded import EmbeddedCluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[EmbeddedCluster]:
    """The members a, b and c."""
    with EmbeddedCluster(tmp_path) as cluster:
        yield cluster


@pytest.fixture
def single(tmp_path: Path) -> Iterator[EmbeddedCluster]:
    """The only member, a."""
    with EmbeddedCluster(tmp_path, "a") as cluster:
        yield cluster
