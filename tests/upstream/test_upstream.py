"""The test suites of Django and limits pass against our backends, in virtual time.

They come from the source distributions of the installed versions, which pip downloads into pytest's cache.
"""

from __future__ import annotations

import importlib.metadata
import re
import sys
import time
from pathlib import Path
from types import ModuleType
from unittest.mock import MagicMock

import pytest

from support.process import run_checked, run_process
from zmqraft.contrib.limits import RaftStorage

URI = "zmqraft://memory"


def download_tests(config: pytest.Config, package: str, target: Path) -> Path:
    """Unpack the source distribution of a package, and return its ``tests`` directory."""
    version = importlib.metadata.version(package)
    directory = config.cache.mkdir(f"{package}-{version}")
    if not any(directory.glob("*.tar.gz")):
        arguments = "--no-deps", "--no-binary", package, "--dest", directory, f"{package}=={version}"
        run_checked(sys.executable, "-m", "pip", "download", *arguments, timeout=500)
    run_checked("tar", "-xf", *directory.glob("*.tar.gz"), "--strip-components=1", "-C", target)
    return target / "tests"


def test_django(pytestconfig: pytest.Config, tmp_path: Path) -> None:
    tests = download_tests(pytestconfig, "django", tmp_path)
    result = run_process(sys.executable, Path(__file__).with_name("django_suites.py"), tests, timeout=500)
    assert result.returncode == 0, result.stderr
    print(*re.findall(r"^(?:Ran|OK).*", result.stderr, re.MULTILINE))
    assert int(re.findall(r"^Ran (\d+) tests", result.stderr, re.MULTILINE)[0]) > 200
    assert all("Culling" in reason for reason in re.findall(r"\.\.\. skipped (.*)", result.stderr))


class VirtualTime:
    """Replaces the module ``time``. Sleeping advances the clock of the peer."""

    def __init__(self) -> None:
        self._now = time.time()

    def time(self) -> float:
        return self._now

    def sleep(self, seconds: float) -> None:
        self._now += seconds
        RaftStorage(URI).connection.pass_time(seconds)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnknownMarkWarning")
@pytest.mark.parametrize(
    ("file", "suite"),
    [
        ("test_storage.py", "TestConcreteStorages"),
        ("test_strategy.py", "TestFixedWindow"),
        ("integration/test_concurrency.py", "TestConcurrency"),
    ],
)
def test_limits(
    file: str, suite: str, pytestconfig: pytest.Config, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Their parameters name other storages, which run in containers, so the test methods are called directly."""
    tests, clock = download_tests(pytestconfig, "limits", tmp_path), VirtualTime()
    monkeypatch.setattr("zmqraft.contrib.limits.time", clock)
    monkeypatch.setattr(pytest, "mark", pytest.MarkGenerator(_ispytest=True))  # without --strict-markers
    for name in ("redis", "pytest_lazy_fixtures"):
        monkeypatch.setitem(sys.modules, name, MagicMock())

    def load(name: str) -> ModuleType:
        module = ModuleType(name)
        exec(compile((tests / name).read_bytes(), tests / name, "exec"), vars(module))
        # The threads of the concurrency test sleep only to vary their order.
        module.time = time if suite == "TestConcurrency" else clock
        return module

    monkeypatch.setitem(sys.modules, "tests.utils", load("utils.py"))
    instance = getattr(load(file), suite)()
    # The others need the moving or the sliding window strategy.
    names = [name for name in dir(instance) if re.match(r"test_(?!.*(moving|sliding|acquire))", name)]
    assert names
    expected = {"expected_instance": RaftStorage} if suite == "TestConcreteStorages" else {}
    for name in names:
        try:
            getattr(instance, name)(uri=URI, args={}, fixture=None, **expected)
        finally:
            RaftStorage(URI).connection.close()
    print("passed:", *names)
