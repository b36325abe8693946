"""The two versions of zmqraft: this tree, and the previous release, which comes from git and runs as pure Python."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from support.command import WAIT_TIMEOUT_S
from support.process import Env, run_checked, run_process

#: A tag or a commit. The release checklist in CONTRIBUTING.md moves it.
PREVIOUS_RELEASE = "1597dd64297c75cbbf2258fdaca0611b3851e56e"

#: Without -P, the zmqraft in the working directory would hide that of the release.
PYTHON = (sys.executable, "-P")
ZMQRAFT = (*PYTHON, "-m", "zmqraft")


@dataclass(frozen=True)
class Release:
    """A source tree, and the environment in which a process imports its zmqraft."""

    name: str
    root: Path
    env: Env = None

    def read(self, path: str) -> str:
        return (self.root / path).read_text(encoding="utf-8")

    def python(self, *arguments: str | Path) -> str:
        """Run Python, which must succeed, and return its output."""
        return run_checked(*PYTHON, *arguments, env=self.env, timeout=2 * WAIT_TIMEOUT_S)

    def run(self, *arguments: str | Path) -> str:
        """Run the ``zmqraft`` command likewise."""
        return self.python("-m", "zmqraft", *arguments)


NEW = Release("new", Path(__file__).parents[2])


def extract_previous(directory: Path) -> None:
    """Write the tree of the previous release to a directory."""
    archive = directory / "tree.tar"
    # .ci/run tests a copy of the tree without .git.
    repository = os.environ.get("ZMQRAFT_REPOSITORY", NEW.root)
    # In a container, the clone may belong to another user.
    git = ("git", "-C", repository, "-c", "safe.directory=*")
    result = run_process(*git, "archive", "--output", archive, PREVIOUS_RELEASE)
    assert result.returncode == 0, f"{result.stderr}In a shallow clone, run git fetch --unshallow --tags."
    run_checked("tar", "-xf", archive, "-C", directory)


def previous(directory: Path) -> Release:
    """Return the release that `extract_previous` has written to a directory."""
    path = os.pathsep.join([str(directory), str(directory / "tests")])
    env = {"PYTHONPATH": path, "ZMQRAFT_NO_EXTENSIONS": "1", "ZMQRAFT_REQUIRE_EXTENSIONS": None}
    imported = run_checked(*PYTHON, "-c", "import zmqraft; print(zmqraft.__file__)", env=env)
    assert imported.startswith(str(directory)), f"the previous release is hidden by {imported}"
    return Release("old", directory, env)
