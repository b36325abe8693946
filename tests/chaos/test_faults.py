"""The slow disk fault ends cleanly, even if the process is killed during it."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from chaos.faults import Tracer, missing_for
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from support.process import Process, program


@pytest.mark.skipif(missing_for("slow disk", namespaces=True) is not None, reason="strace cannot attach")
@pytest.mark.parametrize("is_killed", [True, False])
def test_tracer_releases_process(tmp_path: Path, is_killed: bool) -> None:
    """strace would hold on to a process that is killed during a slow sync, even after SIGTERM."""
    file, output = tmp_path / "file-0", tmp_path / "strace"
    options = ["-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=50ms"]
    for _ in range(10):
        with Process(sys.executable, program("syncing_threads"), tmp_path / "file") as process:
            wait_for(lambda: file.exists() and file.stat().st_size > 1, "a sync")
            with Tracer(process.pid, options, output) as tracer:
                wait_for(tracer.injected, "a slow sync")
                if is_killed:
                    process.kill()
            if is_killed:
                assert process.wait(WAIT_TIMEOUT_S) == -signal.SIGKILL
            else:
                size = file.stat().st_size
                wait_for(lambda before=size: file.stat().st_size > before + 10, "more syncs")
        file.unlink()
