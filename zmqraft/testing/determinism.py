"""Checks that a state machine is deterministic, by comparing replicas in separate processes after every entry.

The replicas apply the same entries with different hash seeds (and therefore set orders), clocks, time zones and random
seeds. If their states diverge, the state machine depends on one of these inputs.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import importlib
import importlib.util
import inspect
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any

import zmqraft.asyncio
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.protocol import EntryBatch, EntryType, LogEntry

#: The clock offset between replicas, in seconds.
_CLOCK_STEP = 7919.0
_ZONES = ("UTC", "Pacific/Auckland", "America/St_Johns")


class NotDeterministicError(AssertionError):
    """Replicas diverged.

    Attributes:
        index: The index of the first entry after which their states differ.
    """

    def __init__(self, message: str, index: int) -> None:
        super().__init__(message)
        self.index = index


class BlockingAdapter(StateMachineBase):
    """Adapts an asyncio state machine to the blocking interface, with a new event loop for each call."""

    def __init__(self, machine: zmqraft.asyncio.StateMachineBase) -> None:
        self.machine = machine

    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        return asyncio.run(self.machine.apply_entries(entries, term))

    def snapshot(self) -> bytes | Iterable[bytes] | None:
        return asyncio.run(self.machine.snapshot())

    def restore(self, snapshot: SnapshotBase) -> None:
        asyncio.run(self.machine.restore(snapshot))


def as_blocking(machine: StateMachineBase | zmqraft.asyncio.StateMachineBase) -> StateMachineBase:
    """Wrap an asyncio state machine in a `BlockingAdapter`. Return any other unchanged."""
    return BlockingAdapter(machine) if isinstance(machine, zmqraft.asyncio.StateMachineBase) else machine


def canonical(value: object) -> object:
    """Normalize a state to nested lists and strings for comparison. Sets and dicts are sorted."""
    if isinstance(value, Mapping):
        return ["map", sorted([repr(canonical(key)), canonical(item)] for key, item in value.items())]
    if isinstance(value, (set, frozenset)):
        return ["set", sorted(map(repr, map(canonical, value)))]
    if isinstance(value, (list, tuple)) or hasattr(value, "popleft"):
        return ["list", [canonical(item) for item in value]]  # type: ignore[attr-defined]
    if value is None or isinstance(value, (str, bytes, bytearray, bool, int, float)):
        return repr(value)
    if hasattr(value, "__dict__"):
        return [type(value).__qualname__, canonical(vars(value))]
    if (slots := getattr(type(value), "__slots__", None)) is not None:
        names = [name for name in slots if hasattr(value, name)]
        return [type(value).__qualname__, canonical({name: getattr(value, name) for name in names})]
    return type(value).__qualname__


def check_determinism(
    machine: type[StateMachineBase | zmqraft.asyncio.StateMachineBase],
    updates: Iterable[bytes],
    *,
    replicas: int = 3,
    timeout: float = 60.0,
) -> int:
    """Apply the same updates to several replicas, and compare all their attributes after each update.

    This cannot detect nondeterminism that is rare or takes hours to appear.

    Args:
        machine: The state machine class. It must be defined at module level and take no constructor arguments, because
            each process imports and instantiates it.
        updates: The data of each log entry.
        replicas: The number of processes.
        timeout: The timeout for each process, in seconds.

    Returns:
        The number of updates.

    Raises:
        NotDeterministicError: The replicas diverged.
        RuntimeError: A replica failed.
        ValueError: ``machine`` is not defined at module level.
    """
    path, name = inspect.getsourcefile(machine), machine.__qualname__
    if path is None or "." in name:
        raise ValueError(f"{name} must be a module-level class")
    lines = "".join(f"{update.hex()}\n" for update in updates)
    location = machine.__module__, path, name
    states = [_run_replica(number, location, lines, timeout) for number in range(replicas)]
    count = lines.count("\n")
    for index in range(1, count + 1):
        found = [state[index - 1] for state in states]
        for number, other in enumerate(found):
            if other[0] != found[0][0]:
                raise NotDeterministicError(
                    f"{name} is not deterministic: after entry {index} replica 1 has {found[0][1]}, replica "
                    f"{number + 1} has {other[1]}",
                    index,
                )
    return count


def _run_replica(number: int, location: tuple[str, str, str], lines: str, timeout: float) -> list[tuple[str, str]]:
    """Run a replica, and return the hash and a text prefix of its state after each entry."""
    environment = {**os.environ, "PYTHONHASHSEED": str(number + 1), "TZ": _ZONES[number % len(_ZONES)]}
    environment["PYTHONPATH"] = os.pathsep.join(entry for entry in sys.path if entry)
    command = [sys.executable, "-m", "zmqraft.testing.determinism", str(number), *location]
    process = subprocess.run(
        command, input=lines, capture_output=True, text=True, timeout=timeout, env=environment, check=False
    )
    states = [(str(digest), str(text)) for digest, text in map(json.loads, process.stdout.splitlines())]
    if process.returncode != 0 or len(states) != lines.count("\n"):
        raise RuntimeError(f"replica {number + 1} failed after {len(states)} entries:\n{process.stderr}")
    return states


# --- replica process ------------------------------------------------------------------------------------------------


def _replica(number: int, module: str, path: str, name: str) -> None:
    random.seed(number)
    machine = getattr(_import_module_at(module, path), name)()
    for index, line in enumerate(sys.stdin, 1):
        request_id = (1_800_000_000).to_bytes(4, "big") + index.to_bytes(8, "big")
        entry = LogEntry(index, 1, EntryType.STATE, request_id, bytes.fromhex(line))
        as_blocking(machine).apply_entries(EntryBatch.from_entries([entry]), 1)
        state = json.dumps(canonical(vars(machine)))
        print(json.dumps([hashlib.sha256(state.encode()).hexdigest(), state[:200]]))


@contextlib.contextmanager
def _shifted_clock(seconds: float) -> Iterator[None]:
    """Shift `time.time` and `time.time_ns`. ``datetime.now()`` differs anyway, as replicas run sequentially."""
    clock, clock_ns = time.time, time.time_ns
    time.time = lambda: clock() + seconds
    time.time_ns = lambda: clock_ns() + int(seconds * 1e9)
    try:
        yield
    finally:
        time.time, time.time_ns = clock, clock_ns


def _import_module_at(name: str, path: str | None) -> ModuleType:
    """Import a module by name, or else from ``path``, as needed for test modules that pytest imported."""
    if name == "__main__":
        name = "__main__ of the test"  # this process has its own
    with contextlib.suppress(ImportError):
        return importlib.import_module(name)
    spec = importlib.util.spec_from_file_location(name, path or "")
    if spec is None or spec.loader is None:
        raise ImportError(f"cannot import {name} from {path}")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


if __name__ == "__main__":
    with _shifted_clock(int(sys.argv[1]) * _CLOCK_STEP):
        _replica(int(sys.argv[1]), *sys.argv[2:])
