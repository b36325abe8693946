"""The event store of each release continues with the database and the snapshot of the other."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from support.process import program
from upgrade.releases import NEW, Release


@pytest.mark.parametrize("source", ["database", "snapshot"])
def test_event_store_is_upgraded_and_rolled_back(old: Release, tmp_path: Path, source: str) -> None:
    streams = ["ada", "bob", "cy"]
    for step, release in enumerate((old, NEW, old)):
        # All appends but the last are retries, whose stored digests must match.
        output = release.python(program("event_store_step"), release.root / "examples", tmp_path, *streams[: step + 1])
        assert json.loads(output) == {
            "has_database": step > 0 and source == "database",
            "streams": streams[:step],
            "outcomes": ["accepted"] * (step + 1),
        }
        if source == "snapshot":
            (database,) = tmp_path.rglob("sqlite")
            shutil.rmtree(database)
