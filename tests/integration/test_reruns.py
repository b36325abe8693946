"""The option ``--rerun`` of the test suite itself."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from support.process import pytest_command

_CONFTEST = """
import pathlib, sys
sys.path.insert(0, {tests!r})
from support.reruns import Reruns

def pytest_addoption(parser):
    parser.addoption("--seed", default=1)

def pytest_configure(config):
    if config.args == ["tests"]:
        config.pluginmanager.register(Reruns(pathlib.Path("flaky")))
"""
_TEST = """
import os, pathlib, pytest
from subprocess import run

@pytest.mark.slow
def test_fails_once():
    total = 1
    if not pathlib.Path("has run").exists():
        pathlib.Path("has run").touch()
        {failure}
"""


@pytest.mark.parametrize(
    ("folder", "failure", "passes"),
    [
        ("integration", "raise TimeoutError('the first time')", True),
        ("integration", "assert total is None", False),
        ("integration", "assert run(['false']).returncode == 0", False),
        ("integration", "print('replicas have diverged'); raise TimeoutError", False),
        ("integration", "os._exit(1)", False),
        ("integration", "os.remove('has run'); raise TimeoutError", False),
        ("integration/faults", "raise TimeoutError", False),
        ("simulation", "raise TimeoutError", False),
    ],
)
def test_reruns_only_harmless_failures(tmp_path: Path, folder: str, failure: str, passes: bool) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = slow")
    (tmp_path / "conftest.py").write_text(_CONFTEST.format(tests=str(Path(__file__).parents[1])))
    (tmp_path / "tests" / folder).mkdir(parents=True)
    (tmp_path / "tests" / folder / "test_it.py").write_text(_TEST.format(failure=failure))
    command = [*pytest_command(tmp_path), f"-n{int(passes or 'exit' in failure)}", "--max-worker-restart=0", "tests"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == (0 if passes else 1), result.stdout
    listings = [path.read_text() for path in tmp_path.glob("flaky")]
    assert ["TimeoutError: the first time" in text for text in listings] == [True] * passes
