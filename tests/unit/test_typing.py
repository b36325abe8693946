"""The documented examples pass ``mypy --strict``, and type checkers detect invalid calls of replicated objects."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

import zmqraft
from support.docs.markdown import READMES, code_of

HERE = Path(__file__).parents[1]


@pytest.mark.slow
def test_examples_pass_strict_mypy(tmp_path: Path) -> None:
    pages = [HERE.parent / "README.md", *sorted((HERE.parent / "docs").glob("*.md")), *READMES]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    files = {path: path.read_text(encoding="utf-8") for path in sorted((HERE.parent / "examples").glob("*.py"))}
    shown = {*code_of(text, "python")} - {*files.values()}
    # A block without an import is a fragment, whose names are undefined.
    shown = {source for source in shown if re.search(r"^(from \S+ )?import ", source, re.MULTILINE)}
    # Django has no types, and `main` is another block of its page. The tests in tests/docs run these examples.
    shown = {source for source in shown if not re.search(r"^(from django\b|import main$)", source, re.MULTILINE)}
    assert shown
    # PySyncObj does not support type checkers.
    paths = [path for path, source in files.items() if "from pysyncobj" not in source]
    paths += sorted((HERE / "support/apps").glob("typed_*.py"))
    for number, source in enumerate(sorted(shown)):
        paths.append(tmp_path / f"example_{number}.py")
        paths[-1].write_text(source, encoding="utf-8")
    # Without "silent", mypy would report errors in a checkout too, but not in an installed package.
    options = ["--strict", "--follow-imports=silent", "--config-file=", f"--cache-dir={tmp_path / 'cache'}"]
    # APScheduler has no types.
    options.append("--disable-error-code=import-untyped")
    # mypy finds an installed package by itself, and rejects its path in MYPYPATH.
    root = str(Path(zmqraft.__file__).parents[1])
    path = {} if root in sysconfig.get_paths().values() else {"MYPYPATH": root}
    result = subprocess.run(
        [sys.executable, "-m", "mypy", *options, *paths],
        capture_output=True,
        text=True,
        cwd=tmp_path,
        env={**os.environ, **path},
        check=False,
    )
    assert result.stdout == f"Success: no issues found in {len(paths)} source files\n", result.stderr


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("node"), reason="pyright needs Node.js")
def test_pyright_reports_same_errors(tmp_path: Path) -> None:
    """pyright also reports every unnecessary ``type: ignore``."""
    settings = {"extraPaths": [str(Path(zmqraft.__file__).parents[1])], "reportUnnecessaryTypeIgnoreComment": "error"}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings), encoding="utf-8")
    shutil.copy(HERE / "support/apps/typed_objects.py", tmp_path)
    result = subprocess.run(
        [sys.executable, "-m", "pyright", "--project", tmp_path], capture_output=True, text=True, check=False
    )
    assert result.stdout.endswith("0 errors, 0 warnings, 0 informations\n"), result.stdout + result.stderr
