"""Runs replicated objects on simulated peers, to detect nondeterministic commands.

The pytest fixture ``replicas`` (see `zmqraft.pytest_plugin`) creates a `Replicas` for each test.
"""

from __future__ import annotations

import contextlib
import copy
import importlib
import importlib.util
import json
import os
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from random import Random
from types import ModuleType
from typing import Any, ParamSpec, TypeVar, cast

from zmqraft.errors import shown
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, new_request_id
from zmqraft.replicated import Replicated
from zmqraft.replicated.objects import BoundCommand
from zmqraft.replicated.replica import Replica, decode_result, encode_call, named
from zmqraft.replicated.values import Codec, fields_of

__all__ = ["NotReplicableError", "Replicas", "SimulatedPeer", "import_module_at", "shifted_clock"]

_P = ParamSpec("_P")
_R = TypeVar("_R")

#: The clock offset between peers, in seconds.
_CLOCK_STEP = 7919.0
_TIMEOUT_S = 60.0


class NotReplicableError(AssertionError):
    """A command makes replicas diverge, or modifies the state and then raises an exception."""


class SimulatedPeer:
    """Applies commands like a `Peer`, but without a network.

    Two more replicas apply the commands later, with seeded lag, crashes and snapshots. One replica is restored from a
    snapshot before each command. States are compared after every command.

    Args:
        objects: The replicated objects, by name.
        seed: Determines the lag, crashes and snapshots.
    """

    def __init__(self, objects: Mapping[str, Replicated], seed: int) -> None:
        self._initial = {name: copy.deepcopy(obj) for name, obj in objects.items()}
        self._names = {id(obj): name for name, obj in objects.items()}
        self._random = Random(seed)
        self._results: dict[bytes, bytes] = {}
        self._replica = Replica("0", objects, self._results.__setitem__)
        self._time_us = time.time_ns() // 1000
        self._log: list[LogEntry] = []
        self._outcomes: list[bytes] = []
        self._others = [self._new_replica(number) for number in (1, 2)]
        self._snapshot: tuple[int, bytes] | None = None
        self._write("hello", id="0", schema=self._replica.schema, members=["0"])
        self._replica.guard()

    def _new_replica(self, number: int) -> Replica:
        return Replica(str(number), copy.deepcopy(self._initial))

    def apply(self, command: BoundCommand[_P, _R], /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        """Run a command on the replicas. Its exceptions propagate to the caller.

        Args:
            command: A ``@command`` method of one of this peer's objects, such as ``counter.add``.
            *args: Its positional arguments.
            **kwargs: Its keyword arguments.

        Returns:
            The result of the command.

        Raises:
            NotReplicableError: The replicas diverged, or the command modified the state and then raised.
            TypeError: ``command`` is not a command of this peer's objects.
        """
        name = self._names.get(id(getattr(command, "target", None)))
        if name is None:
            raise TypeError(
                f"apply() needs a method with @command of an object of this peer, such as counter.add, not {command!r}"
            )
        call = f"{name}.{command.command.name}"
        given, defaults = command.command.signature.bind_command(args, kwargs)
        before = _state(self._replica)
        result = self._write(call, defaults, **given)
        try:
            value = decode_result(self._replica.codec, type(command.target), result)
        except Exception as error:
            if _state(self._replica) != before:
                raise NotReplicableError(
                    f"{call} modified the state and then raised {error!r}; validate before modifying"
                ) from error
            raise
        return cast(_R, value)

    def pass_time(self, seconds: float) -> None:
        """Advance the replicated clock by ``seconds``, and process expirations."""
        self._time_us += int(seconds * 1e6)
        expiry = self._replica.next_expiry()
        if expiry is not None and expiry * 1e6 <= self._time_us:
            self._write("expire")

    def _write(self, name: str, defaults: dict[str, Any] | None = None, /, **arguments: Any) -> bytes:
        self._time_us += 1000
        data = encode_call(self._replica.codec, name, self._time_us, arguments, defaults or {})
        entry = LogEntry(len(self._log) + 1, 1, EntryType.STATE, new_request_id(), data)
        self._log.append(entry)
        _apply(self._replica, entry, 0)
        self._outcomes.append(_outcome(self._replica, entry))
        for number in (1, 2):
            self._step_replica(number)
        return self._results.pop(entry.request_id)

    def _step_replica(self, number: int) -> None:
        """Randomly restart a replica, take a snapshot, let the replica catch up, or do nothing."""
        chance = self._random.random()
        if chance < 0.1:
            self._others[number - 1] = self._restart(number)
        elif chance < 0.2:
            self._snapshot = (self._replica.index, b"".join(self._replica.snapshot()))
        elif chance < 0.7:
            self._catch_up(number)

    def _restart(self, number: int) -> Replica:
        replica = self._new_replica(number)
        if self._snapshot is not None and self._random.random() < 0.7:
            index, data = self._snapshot
            replica.read_snapshot([data])(index)
        return replica

    def _catch_up(self, number: int) -> None:
        replica = self._others[number - 1]
        for entry in self._log[replica.index :]:
            if number == 2:
                # As after a restart, values that were aliased become separate copies.
                replica.read_snapshot(replica.snapshot())(replica.index)
            _apply(replica, entry, number)
            reason = "a clock, a random number, a global variable, or a mutation of an aliased value"
            self._compare(entry, _outcome(replica, entry), reason)

    def _compare(self, entry: LogEntry, outcome: bytes, reason: str) -> None:
        if outcome != (expected := self._outcomes[entry.index - 1]):
            codec = self._replica.codec
            call = codec.unpack(entry.data[2:])[0]
            difference = _difference(codec, "", *(_named_parts(codec, call, data) for data in (expected, outcome)))
            raise NotReplicableError(f"after {call}, {difference}. Perhaps the command depends on {reason}")

    def finish(self) -> None:
        """Compare the final states, including that of a process with a different hash seed.

        Raises:
            NotReplicableError: The replicas diverged.
        """
        for number in (1, 2):
            self._catch_up(number)
        classes = {name: type(obj) for name, obj in self._initial.items()}
        if any("<locals>" in cls.__qualname__ for cls in classes.values()):
            return  # another process cannot import them
        task = {
            "objects": {name: _location_of(cls) for name, cls in classes.items()},
            "initial": {name: self._replica.codec.pack(obj.dump()).hex() for name, obj in self._initial.items()},
            "entries": [(entry.request_id.hex(), entry.data.hex()) for entry in self._log],
        }
        for entry, outcome in zip(self._log, _outcomes_in_subprocess(task), strict=True):
            self._compare(
                entry, outcome, "the order of a set, a clock, a random number, the time zone, or a global variable"
            )


class Replicas:
    """Creates simulated peers: ``peer = replicas(counter)``."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._peers: list[SimulatedPeer] = []

    def __call__(self, objects: Replicated | Iterable[Replicated] | Mapping[str, Replicated]) -> SimulatedPeer:
        """Return a simulated peer with one object, several, or a dict of objects by name."""
        self._peers.append(SimulatedPeer(named(objects), self._seed + len(self._peers)))
        return self._peers[-1]

    def finish(self) -> None:
        """Compare the final states of all peers.

        Raises:
            NotReplicableError: The replicas diverged.
        """
        for peer in self._peers:
            peer.finish()


def _apply(replica: Replica, entry: LogEntry, number: int) -> None:
    with shifted_clock(number * _CLOCK_STEP):
        for _ in replica.apply(EntryBatch.from_entries([entry])):
            pass


@contextlib.contextmanager
def shifted_clock(seconds: float) -> Iterator[None]:
    """Shift `time.time` and `time.time_ns`. ``datetime.now()`` differs anyway, as replicas run sequentially."""
    clock, clock_ns = time.time, time.time_ns
    time.time = lambda: clock() + seconds
    time.time_ns = lambda: clock_ns() + int(seconds * 1e9)
    try:
        yield
    finally:
        time.time, time.time_ns = clock, clock_ns


def _state(replica: Replica) -> bytes:
    try:
        return replica.codec.pack([[name, obj.dump()] for name, obj in replica.objects.items()])
    except (TypeError, ValueError, OverflowError) as error:
        raise NotReplicableError(f"cannot serialize the state after a command: {error}") from None


def _outcome(replica: Replica, entry: LogEntry) -> bytes:
    """Return the state after an entry and its result. Exceptions are omitted, because their text may differ."""
    result = replica.result(entry.request_id) or b""
    return _state(replica) + (result if replica.codec.unpack(result)[0] else b"")


def _named_parts(codec: Codec, call: str, outcome: bytes) -> dict[str, Any]:
    """Return the objects' attributes and the call's result by display name, such as ``Counter.total``."""
    state, *result = codec.stream([outcome])
    parts: dict[str, Any] = {}
    for name, content in state:
        parts |= _attributes(name, content) if type(content) is dict else {name: content}
    return parts | {f"the result of {call}": value for _, value in result}


def _difference(codec: Codec, path: str, one: Any, other: Any) -> str:
    """Describe the first difference between two values. ``path`` is the expression that yields them."""
    if path and isinstance(one, dict) and isinstance(other, dict) and [*one] != [*other]:
        path, one, other = f"list({path})", [*one], [*other]
    if type(one) is type(other):
        parts, others = _parts(path, one), _parts(path, other)
        for inner in parts | others:
            if inner not in parts or inner not in others:
                return f"{inner} exists on one peer, but not on another"
            if codec.pack(parts[inner]) != codec.pack(others[inner]):
                return _difference(codec, inner, parts[inner], others[inner])
    return f"{path} is {shown(one)} on one peer and {shown(other)} on another"


def _parts(path: str, value: Any) -> dict[str, Any]:
    """Return the children of a value, keyed by the expression that yields each."""
    if not path:  # the parts of an outcome
        return cast(dict[str, Any], value)
    if isinstance(value, Replicated):
        value = value.dump()
        return _attributes(path, value) if type(value) is dict else {}
    if is_dataclass(value):
        return _attributes(path, fields_of(value))
    if isinstance(value, dict):
        return {f"{path}[{shown(key)}]": item for key, item in value.items()}
    if isinstance(value, (list, tuple, deque)):
        return {f"{path}[{index}]": item for index, item in enumerate(value)}
    return {}


def _attributes(path: str, content: dict[str, Any]) -> dict[str, Any]:
    return {f"{path}.{name}": value for name, value in content.items()}


# --- another process --------------------------------------------------------------------------------------------------


def _location_of(cls: type[Replicated]) -> tuple[str, str | None, str]:
    return cls.__module__, getattr(sys.modules[cls.__module__], "__file__", None), cls.__qualname__


def _outcomes_in_subprocess(task: dict[str, Any]) -> list[bytes]:
    """Apply the entries in a process with another hash seed, and return the outcome of each."""
    seed = "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1"
    path = os.pathsep.join(entry for entry in sys.path if entry)
    process = subprocess.run(
        [sys.executable, "-m", "zmqraft.testing.replicas"],
        input=json.dumps(task),
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_S,
        env={**os.environ, "PYTHONHASHSEED": seed, "PYTHONPATH": path, "TZ": "OTHER-12:45"},
        check=False,
    )
    if process.returncode != 0:
        raise RuntimeError(f"replica subprocess failed:\n{process.stderr}")
    return [bytes.fromhex(line) for line in process.stdout.splitlines()]


def import_module_at(name: str, path: str | None) -> ModuleType:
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


def _main(task: dict[str, Any], write: Callable[[str], object]) -> None:
    objects: dict[str, Replicated] = {}
    for name, (module, path, qualname) in task["objects"].items():
        cls = getattr(import_module_at(module, path), qualname)
        objects[name] = cls.__new__(cls)
    codec = Replica("codec", {name: copy.copy(obj) for name, obj in objects.items()}).codec
    for name, obj in objects.items():
        obj.load(codec.unpack(bytes.fromhex(task["initial"][name])))
    replica = Replica("other", objects)
    for index, (request_id, data) in enumerate(task["entries"], 1):
        entry = LogEntry(index, 1, EntryType.STATE, bytes.fromhex(request_id), bytes.fromhex(data))
        _apply(replica, entry, 3)
        write(_outcome(replica, entry).hex() + "\n")


if __name__ == "__main__":
    _main(json.load(sys.stdin), sys.stdout.write)
