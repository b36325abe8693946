"""Checks that a state machine is deterministic, by comparing replicas in separate processes after every entry.

The replicas get the same entries, but different hash seeds (and so another order of sets), clocks, time zones and
random seeds. If their states differ after an entry, the state machine depends on one of these.
"""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import json
import os
import random
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, TextIO

import zmqraft.asyncio
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.testing.replicas import module_at, other_clock

#: How far the clocks of the replicas are apart, in seconds, and their time zones.
_CLOCK_STEP = 7919.0
_ZONES = ("UTC", "Pacific/Auckland", "America/St_Johns")


class NotDeterministicError(AssertionError):
    """The states of the replicas differ after the entry at ``index``."""

    def __init__(self, message: str, index: int) -> None:
        super().__init__(message)
        self.index = index


class Awaited(StateMachineBase):
    """Lets a state machine for asyncio do one thing at a time, without an event loop around it."""

    def __init__(self, machine: zmqraft.asyncio.StateMachineBase) -> None:
        self.machine = machine

    def apply_entries(self, entries: EntryBatch, term: int) -> Sequence[Any] | None:
        return asyncio.run(self.machine.apply_entries(entries, term))

    def snapshot(self) -> bytes | Iterable[bytes] | None:
        return asyncio.run(self.machine.snapshot())

    def restore(self, snapshot: SnapshotBase) -> None:
        asyncio.run(self.machine.restore(snapshot))


def awaited(machine: StateMachineBase | zmqraft.asyncio.StateMachineBase) -> StateMachineBase:
    """Return a state machine of either kind as an ordinary one."""
    return Awaited(machine) if isinstance(machine, zmqraft.asyncio.StateMachineBase) else machine


def canonical(value: object) -> object:
    """Convert a state to lists and strings, so that equal states look the same. Sets and dicts are sorted."""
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
    """Apply the same updates to each replica, one at a time, and compare their states. Return the number of updates.

    Each process imports the file of the class ``machine`` and creates an object without arguments. So the class must be
    at the top level of its file. All attributes of the object are compared. Raises NotDeterministicError if the states
    differ, and RuntimeError if a replica fails.

    This does not find differences that are rare, or that show only after hours.
    """
    path, name = inspect.getsourcefile(machine), machine.__qualname__
    if path is None or "." in name:
        raise ValueError(f"{name} must be a class at the top level of a file")
    lines = "".join(f"{update.hex()}\n" for update in updates)
    place = machine.__module__, path, name
    states = [_run_replica(number, place, lines, timeout) for number in range(replicas)]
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


def _run_replica(number: int, place: tuple[str, str, str], lines: str, timeout: float) -> list[tuple[str, str]]:
    """Return the hash of the state after each entry, and the beginning of the state as text."""
    environment = {**os.environ, "PYTHONHASHSEED": str(number + 1), "TZ": _ZONES[number % len(_ZONES)]}
    environment["PYTHONPATH"] = os.pathsep.join(entry for entry in sys.path if entry)
    command = [sys.executable, "-m", "zmqraft.testing.determinism", str(number), *place]
    done = subprocess.run(
        command, input=lines, capture_output=True, text=True, timeout=timeout, env=environment, check=False
    )
    states = [(str(digest), str(text)) for digest, text in map(json.loads, done.stdout.splitlines())]
    if done.returncode != 0 or len(states) != lines.count("\n"):
        raise RuntimeError(f"replica {number + 1} failed after {len(states)} entries:\n{done.stderr}")
    return states


# --- in the process of a replica ------------------------------------------------------------------------------------


def _replica(number: int, module: str, path: str, name: str, lines: Iterable[str], output: TextIO) -> None:
    random.seed(number)
    machine = getattr(module_at(module, path), name)()
    for index, line in enumerate(lines, 1):
        request_id = (1_800_000_000).to_bytes(4, "big") + index.to_bytes(8, "big")
        entry = LogEntry(index, 1, EntryType.STATE, request_id, bytes.fromhex(line))
        awaited(machine).apply_entries(EntryBatch.from_entries([entry]), 1)
        state = json.dumps(canonical(vars(machine)))
        json.dump([hashlib.sha256(state.encode()).hexdigest(), state[:200]], output)
        output.write("\n")


def _main(arguments: Sequence[str]) -> None:
    number, module, path, name = arguments
    with other_clock(int(number) * _CLOCK_STEP):
        _replica(int(number), module, path, name, sys.stdin, sys.stdout)


if __name__ == "__main__":
    _main(sys.argv[1:])
