"""Selects the zmqraft of a side, and verifies that the side's processes have loaded no other."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path
from typing import NamedTuple

import zmqraft
from bench import CHECKOUT
from bench.harness.processes import BenchError, python_environment, run

_PACKAGE = Path(zmqraft.__file__).resolve().parent


class Installation(NamedTuple):
    """An interpreter, and the variables with which it imports this `bench` and the zmqraft in ``package``."""

    python: str
    environment: dict[str, str]
    package: Path

    @classmethod
    def current(cls, directory: Path) -> Installation:
        return cls(sys.executable, _environment(python_environment()["PYTHONPATH"], directory), _PACKAGE)

    @classmethod
    def of(cls, python: str, directory: Path) -> Installation:
        """Return what an interpreter imports by itself."""
        # With the checkout on the path, its zmqraft would hide the installed one.
        (path := directory / "path").mkdir()
        (path / "bench").symlink_to(CHECKOUT / "bench")
        # Resolving the link would leave a virtual environment.
        python = os.path.abspath(python)
        package = _imported_package(python, directory, **_environment("", directory))
        return cls(python, _environment(str(path), directory), package)

    def warm_up(self, directory: Path) -> None:
        """Cache the bytecode of zmqraft and of what its commands import, so that the first round is like the others."""
        for arguments in (["compileall", "-q", self.package], ["zmqraft", "run", "--help"], ["zmqraft", "--help"]):
            run([self.python, "-m", *arguments], directory / "warm-up.out", 300, **self.environment)

    def verify(self, directory: Path) -> None:
        """Raise `BenchError` unless this process, and a Python that it starts, import this installation."""
        for package in (_PACKAGE, _imported_package(sys.executable, directory)):
            if package != self.package:
                raise BenchError(f"{self.python} has imported {package} instead of {self.package}")
        verify_compiled_modules(os.getpid())


def verify_compiled_modules(pid: int) -> None:
    """Raise `BenchError` if a process has loaded the compiled modules of another installation than this one."""
    for name in re.findall(r" (/.*/_speedups)/[^/]*\.so$", Path(f"/proc/{pid}/maps").read_text(), re.MULTILINE):
        # In a checkout, they are next to the package.
        if Path(name).parent not in (_PACKAGE, _PACKAGE.parent):
            raise BenchError(f"process {pid} has loaded {name}, which does not belong to {_PACKAGE}")


def _environment(path: str, directory: Path) -> dict[str, str]:
    """Return the variables that make Python behave as it does for users, whatever the caller's shell has set.

    Without cached bytecode, a command takes twice as long to start. A private cache treats all installations alike.
    """
    return {
        "PYTHONPATH": path,
        "PYTHONPYCACHEPREFIX": str(directory / "bytecode"),
        "PYTHONDONTWRITEBYTECODE": "",
        "PYTHONUNBUFFERED": "",
    }


def _imported_package(python: str, directory: Path, **environment: str) -> Path:
    command = [python, "-c", "import zmqraft; print(zmqraft.__file__)"]
    return Path(run(command, directory / "import.out", 60, **environment).strip()).resolve().parent
