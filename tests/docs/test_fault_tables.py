"""The tests named in tests/faults.md exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.quick

TESTS = Path(__file__).parent.parent
TEXT = (TESTS / "faults.md").read_text(encoding="utf-8")
NAMED = sorted(set(re.findall(r"`(?:tests/)?([a-z_/]+/test_\w+\.py(?:::\w+)*)`", TEXT)))


@pytest.mark.parametrize("name", NAMED)
def test_named_test_exists(name: str) -> None:
    path, *names = name.split("::")
    source = (TESTS / path).read_text(encoding="utf-8")
    for each in names:
        assert re.search(rf"^ *(?:def|class) {each}\b", source, re.MULTILINE), name


def test_all_transcripts_are_listed() -> None:
    named = set(re.findall(r"`(w?\d\d_\w+)`", TEXT))
    assert named == {path.stem for path in (TESTS / "simulation/transcripts").glob("*.txt")}
