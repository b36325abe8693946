"""These tests run only with `pytest tests/patroni`. They fail if something that they need is missing."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

_SOURCE = Path(__file__).parents[2] / "examples/patroni/dcs/zmqraft.py"


@pytest.fixture(scope="session", autouse=True)
def _installed_backend() -> None:
    spec = importlib.util.find_spec("patroni.dcs.zmqraft")
    if spec is None or Path(spec.origin).read_bytes() != _SOURCE.read_bytes():
        pytest.fail("the installed backend is missing or outdated; run `pip install ./examples/patroni`")
