"""Load `bench` from the checkout, since it is not part of the package.

The root of the checkout must not be on the path, where it would hide an installed zmqraft.
"""

from __future__ import annotations

import importlib.util
import sys
from pathlib import Path

import pytest

_BENCH = Path(__file__).resolve().parents[3] / "bench"


def _load() -> None:
    spec = importlib.util.spec_from_file_location(
        "bench", _BENCH / "__init__.py", submodule_search_locations=[str(_BENCH)]
    )
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules["bench"] = module
    spec.loader.exec_module(module)


_load()

_deselected = pytest.StashKey[str]()
#: Tests with this fixture need a C++ compiler and libzmq's headers.
_NEEDING = "bench_root"


@pytest.fixture(scope="session")
def checkout() -> Path:
    """The directory in which ``python -m bench`` finds the package."""
    return _BENCH.parent


@pytest.fixture(scope="session")
def bench_root(checkout: Path) -> Path:
    """The same directory, for tests that need a compiler."""
    return checkout


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests of real clusters if their programs cannot be compiled."""
    needing = [item for item in items if _NEEDING in getattr(item, "fixturenames", ())]
    if not needing:
        return
    from bench.programs import missing_tools

    reason = missing_tools()
    if reason is not None:
        config.stash[_deselected] = reason
        config.hook.pytest_deselected(items=needing)
        items[:] = [item for item in items if item not in needing]


def pytest_report_collectionfinish(config: pytest.Config) -> str:
    reason = config.stash.get(_deselected, None)
    return "" if reason is None else f"bench: runs of real clusters are deselected: {reason}"
