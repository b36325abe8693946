"""The simulator shrinks thresholds, and notices peers that do not come to rest."""

from __future__ import annotations

from dataclasses import replace

import pytest

from simulator import command
from simulator.run import OBJECTS, Workload, needed_thresholds, run_seed
from simulator.thresholds import FILE_SIZE, THRESHOLDS, default_of, draw_thresholds, shrunk
from support.mutants.patches import changed
from zmqraft._accel import EXTENSIONS
from zmqraft.client.io.waiting import InFlightLimit
from zmqraft.server.host import host
from zmqraft.storage import FileLog

#: The bug that a log asks for more space although its newest file has all that it may have.
endless_preallocation = changed(FileLog, "_allocation_step", "if is_fully_allocated:", "if False:")


def test_each_threshold_exists_and_shrinks() -> None:
    for owner, row in THRESHOLDS.items():
        for name, choices in row.items():
            assert max(choices) < default_of(owner, name), (owner, name)


def test_imported_threshold_is_replaced_and_restored() -> None:
    owner, name = "server.engine.clients.requests", "UNCOMMITTED_SIZE_MAX"
    default = default_of(owner, name)
    with shrunk({(owner, name): 600}):
        assert getattr(host, name) == 600
    assert getattr(host, name) == default


@pytest.mark.slow
def test_endless_preallocation_is_reported_with_its_threshold(capsys: pytest.CaptureFixture[str]) -> None:
    seeds = [seed for seed in range(1, 100) if FILE_SIZE in draw_thresholds(seed)]
    with endless_preallocation():
        assert any(command.main(["--first-seed", str(seed), "--seeds", "1", "--no-shrink"]) for seed in seeds)
    printed = capsys.readouterr().out
    assert ": idle work: " in printed
    assert "preallocation jobs" in printed
    assert "threshold storage.log.file_log:FileLog.open.data_size_max = " in printed


@pytest.mark.slow
@pytest.mark.skipif(not EXTENSIONS, reason="needs the commit loop")
def test_commit_loop_keeps_running_near_the_end_of_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop hands an iteration to the engine, and loads the tail again, whenever it sees a need to preallocate."""
    loads = []
    open_tail = FileLog.open_tail

    def counted(log: FileLog, first: int, size_max: int) -> object:
        loads.append(first)
        return open_tail(log, first, size_max)

    def count_loads(file_size: int) -> int:
        loads.clear()
        assert run_seed(3, [], workload=Workload(thresholds={FILE_SIZE: file_size})).violation is None
        return len(loads)

    monkeypatch.setattr(FileLog, "open_tail", counted)
    assert count_loads(2000) < 2 * count_loads(1 << 20)


@pytest.mark.slow
def test_entries_of_objects_fit_into_a_shrunk_file() -> None:
    """The entry that describes all classes is larger than this file, unless it is split into fragments."""
    result = run_seed(3, [], workload=replace(OBJECTS, thresholds={FILE_SIZE: 4000}))
    assert result.violation is None, result.message


@pytest.mark.slow
def test_thresholds_of_a_failure_are_minimized() -> None:
    """No entry fits into a file of one byte."""
    workload = Workload(thresholds={("Limits", "apply_size_max"): 100, FILE_SIZE: 1})
    assert needed_thresholds(run_seed(3, [], workload=workload), workload) == {FILE_SIZE: 1}


@pytest.mark.slow
def test_leaked_counter_is_found() -> None:
    with changed(InFlightLimit, "release", "self._released_size += size", "self._released_size += size - 1")():
        assert any(run_seed(seed, []).violation == "pending work" for seed in range(1, 10))
