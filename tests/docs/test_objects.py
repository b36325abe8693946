"""The code blocks in docs/objects.md and docs/upgrades.md print the documented output."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from support.command import replace_ports
from support.docs.markdown import blocks_of
from support.process import NEW_CLUSTER_WARNING, pytest_command, run_process

ROOT = Path(__file__).parent.parent.parent


def read(page: str) -> str:
    return (ROOT / f"docs/{page}.md").read_text(encoding="utf-8")


def blocks(page: str) -> list[tuple[str, str]]:
    """Return the programs of a page, each with its output."""
    programs: list[tuple[str, str]] = []
    for language, code, before in blocks_of(read(page)):
        if language == "python":
            programs.append((code, ""))
        elif language == "text" and before == "\n":
            programs[-1] = (programs[-1][0], code)
    return programs


*OBJECTS, WEB_APP, WEB_TESTS = blocks("objects")
_, UPGRADE_TEST = blocks("upgrades")  # test_deploys.py runs the first block.
PROGRAMS = [*OBJECTS, UPGRADE_TEST]


def check(source: str, output: str, directory: Path) -> None:
    path = directory / "program.py"
    path.write_text(replace_ports(source), encoding="utf-8")
    command: list[str | Path] = [sys.executable, "-W", "error", path]
    if count := source.count("def test_"):
        # Starlette warns about its choice of HTTP client, which depends on its version.
        command = [*pytest_command(directory), "-qq", "-W", "ignore:Using `httpx`", path]
        output = f"{'.' * count}  [100%]\n"
    assert output
    result = run_process(*command, cwd=directory)
    assert (re.sub("  +", "  ", result.stdout), NEW_CLUSTER_WARNING.sub("", result.stderr)) == (output, "")


@pytest.mark.parametrize("number", range(len(PROGRAMS)))
def test_code_block(number: int, tmp_path: Path) -> None:
    check(*PROGRAMS[number], tmp_path)


def test_web_application(tmp_path: Path) -> None:
    (tmp_path / "main.py").write_text(WEB_APP[0], encoding="utf-8")
    check(*WEB_TESTS, tmp_path)
