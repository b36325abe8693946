"""Compiles the C++ sources of the benchmarks into the working directory."""

from __future__ import annotations

import functools
import os
import shutil
import tempfile
from pathlib import Path

from bench.harness.processes import BenchError, run

_COMPILE_TIMEOUT_S = 180.0


def missing_tools() -> str | None:
    """Describe what must be installed before `build` can work, if anything."""
    if shutil.which(_compiler()) is None:
        return f"no C++ compiler ({_compiler()}): install g++, or set CXX"
    with tempfile.TemporaryDirectory(prefix="zmqraft-bench-") as directory:
        source = Path(directory, "check.cpp")
        source.write_text("#include <zmq.h>\nint main() { return zmq_errno(); }\n")
        try:
            _compile(source, Path(directory))
        except BenchError:
            return "zmq.h or libzmq is missing: install libzmq's headers (Debian: libzmq3-dev)"
    return None


@functools.cache
def build(source: Path, directory: Path) -> Path:
    """Compile a source file into a directory once, and return the executable."""
    if missing := missing_tools():
        raise BenchError(missing)
    return _compile(source, directory)


def _compiler() -> str:
    return os.environ.get("CXX", "g++")


def _compile(source: Path, directory: Path) -> Path:
    target = directory / source.stem
    command = [_compiler(), "-O2", "-pthread", "-w", "-o", target, source, "-lzmq"]
    run(command, target.with_suffix(".out"), _COMPILE_TIMEOUT_S)
    return target
