"""The code blocks in docs/objects.md and docs/troubleshooting.md print the documented output."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from support.command import free_ports
from support.process import run_process

ROOT = Path(__file__).parent.parent.parent
TEXT = "".join((ROOT / f"docs/{name}.md").read_text(encoding="utf-8") for name in ("objects", "troubleshooting"))
BLOCKS = re.findall(r"^```python\n(.*?)^```\n(?:\n```text\n(.*?)^```$)?", TEXT, re.MULTILINE | re.DOTALL)


def test_first_block_matches_counter_example() -> None:
    """`test_processes.py` runs it."""
    example = (ROOT / "examples/counter.py").read_text(encoding="utf-8")
    assert BLOCKS[0] == (re.sub(r"^#.*\n|  #.*", "", example), "")
    assert all(output or "def test_" in source for source, output in BLOCKS[1:])


@pytest.mark.parametrize(("source", "output"), BLOCKS[1:], ids=range(1, len(BLOCKS)))
def test_code_block(source: str, output: str, tmp_path: Path) -> None:
    path = tmp_path / "program.py"
    path.write_text(source.replace("8047", str(free_ports(1)[0])), encoding="utf-8")
    command: list[str | Path] = [sys.executable, "-W", "error", path]
    if "def test_" in source:
        # An installed zmqraft already registers the plugin, and pytest refuses to load it twice.
        command = [sys.executable, "-m", "pytest", "-qq", "-p", "no:zmqraft", "-p", "zmqraft.pytest_plugin", path]
        output = ".  [100%]\n"
    result = run_process(*command, cwd=tmp_path)
    assert (re.sub("  +", "  ", result.stdout), result.stderr) == (output, "")
