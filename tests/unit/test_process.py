"""The hooks for forks and the exit, and the table of side effects in docs/process.md."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

import zmqraft
from zmqraft import _process
from zmqraft._process import WeakHooks

#: For each row of the table, the calls that have its effect, and the modules that make them.
EFFECTS = {
    "open file limit": (["setrlimit("], {"connection_limits"}),
    "switch interval": (["setswitchinterval("], {"_process"}),
    "`fork`": (["register_at_fork("], {"_process"}),
    "memory": (['"malloc_trim"'], {"connection_limits"}),
    "threads": (["daemon=False", "sched_setscheduler("], {"_logging", "sockets"}),
    "signals": (["signal.signal(", "os.kill(", "PyOS_setsig("], {"lifespan", "connection", "_process"}),
    "overdue commands": (["PyThreadState_SetAsyncExc"], {"interrupt"}),
    "garbage collector": (["gc.disable(", "gc.freeze(", "gc.set_threshold("], {"_process"}),
    "C's `rand()`": (["srand("], {"binding"}),
    "logging": (["addFilter(", "filters.insert("], {"_logging", "server"}),
    "exit": (["atexit.register"], {"_logging", "_process", "connection", "peer", "tracking"}),
}


def test_side_effects_are_documented() -> None:
    """If this fails, update the table as well as `EFFECTS`. The command line owns its process, so it is exempt."""
    root = Path(zmqraft.__file__).parent
    sources = {path: path.read_text("utf-8") for path in root.rglob("*.py") if not path.is_relative_to(root / "cli")}
    guide = (Path(__file__).parents[2] / "docs/process.md").read_text("utf-8")
    for row, (calls, modules) in EFFECTS.items():
        assert f"\n| {row} |" in guide
        callers = [path.stem for path, source in sources.items() if any(call in source for call in calls)]
        assert sorted(callers) == sorted(modules), row


def test_only_the_main_thread_searches_its_stack_for_a_signal_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each waiting thread asks several times per second, and the search holds the GIL."""
    arguments_of = Mock(return_value=[])
    monkeypatch.setattr(_process, "_arguments_of", arguments_of)
    with ThreadPoolExecutor(1) as pool:
        assert not pool.submit(_process.in_signal_handler).result()
    assert not arguments_of.called
    assert not _process.in_signal_handler()
    assert arguments_of.called


def test_hooks_run_only_for_live_owners() -> None:
    hooks = WeakHooks()
    seen: list[threading.Event] = []
    kept = threading.Event()
    hooks.add(kept, seen.append)
    hooks.add(kept, threading.Event.set)
    hooks.add(threading.Event(), seen.append)
    hooks.run()
    assert seen == [kept]
    assert kept.is_set()
