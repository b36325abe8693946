"""Describes the machine, so that results can be interpreted."""

from __future__ import annotations

import os
import platform
import re
import sysconfig
from pathlib import Path

import zmq

import zmqraft
from bench.harness.report import MACHINE_PREFIX, progress
from zmqraft._accel import BUILD


def describe(directory: Path, rounds: int) -> str:
    """Return a line about the machine, and one about the runs. Call it first, because it reports the load average."""
    model = re.search(r"^model name\s*:\s*(.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    cpu = model[1].strip() if model else platform.machine()
    load, _, _ = os.getloadavg()
    progress(f"load average before the benchmark: {load:.2f}")
    runs = f"Medians of {rounds} runs" if rounds > 1 else "From a single run"
    return (
        f"{MACHINE_PREFIX}{len(os.sched_getaffinity(0))} cores ({cpu}), "
        f"{file_system(directory)}, {describe_python()}, libzmq {zmq.zmq_version()} and zmqraft ({BUILD}).\n"
        f"{runs} of {describe_versions()}."
    )


def describe_versions() -> str:
    """Return the versions that differ between the tables of a page, because they are measured at different times."""
    kernel = ".".join(platform.release().split(".")[:2])
    return f"zmqraft {zmqraft.__version__} on Linux {kernel}"


def describe_python() -> str:
    """Return the interpreter's version, and whether it was built with profile-guided optimization."""
    # Some distributions, such as Debian, optimize their build without this option, and leave no trace of that.
    is_optimized = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
    build = f"built {'with' if is_optimized else 'without'} --enable-optimizations"
    return f"{platform.python_implementation()} {platform.python_version()} ({build})"


def file_system(directory: Path) -> str:
    """Return the type of the file system that contains an absolute path."""
    depth, kind = -1, "unknown"
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, escaped, mounted, *_ = line.split()
        point = Path(re.sub(r"\\(\d{3})", lambda octal: chr(int(octal[1], 8)), escaped))
        # A later mount on the same point hides the earlier one.
        if directory.is_relative_to(point) and len(point.parts) >= depth:
            depth, kind = len(point.parts), mounted
    return kind
