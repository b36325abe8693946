"""Under elections, cancellations, timeouts, signals, forks and ``close()``, the outcomes of ``apply()`` stay true.

Each result belongs to its caller, nothing is applied twice, the order holds, and no call hangs. For a longer run, set
ZMQRAFT_CALL_SEEDS to a number of seeds.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from support.command import WAIT_TIMEOUT_S, free_ports
from support.process import program, run_process
from zmqraft._accel import EXTENSIONS

SECONDS = 4


@pytest.mark.parametrize("seed", range(int(os.environ.get("ZMQRAFT_CALL_SEEDS", "1"))))
@pytest.mark.parametrize("main_thread", ["loop", "calls"])
def test_outcomes_match_the_history(tmp_path: Path, main_thread: str, seed: int) -> None:
    arguments = map(str, [seed, SECONDS, main_thread, *free_ports(3)])
    run = run_process(sys.executable, program("random_calls"), *arguments, cwd=tmp_path, timeout=2 * WAIT_TIMEOUT_S)
    assert run.returncode == 0, run.stderr
    assert "Exception in callback" not in run.stderr
    counts = json.loads(run.stdout)
    assert not counts.get("failed children")
    assert counts["bytes"]
    assert counts["ClosedError"]
    assert bool(counts["direct"]) == EXTENSIONS
