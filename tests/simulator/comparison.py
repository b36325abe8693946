"""Compares the commit loop with the engine, by running a seed once with each.

A rule that differs may change a message only much later, or only on a rare link. So besides the events of the trace,
the two runs must have the same disk writes, and the same state after each iteration.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple
from unittest import mock

from simulator.disk import SimulatedDisk
from simulator.peer import SimulatedPeer
from simulator.run import RunResult, Workload, run_seed
from simulator.trace import Trace, format_message
from zmqraft.server.engine.engine import Engine

#: The name of the violation.
DIFFERENCE = "commit loop"
#: The number of events that a report shows before the first difference.
_CONTEXT_COUNT = 12
_SCALAR_TYPES = frozenset({bool, int, float, type(None)})
#: A cache of the names of each class's public attributes.
_PUBLIC_NAMES: dict[type, list[str]] = {}


class _Event(NamedTuple):
    now: float
    what: str
    frames: list[bytes]

    def __str__(self) -> str:
        return f"{self.now:13.9f}  {self.what}{format_message(self.frames)}"


class _State(NamedTuple):
    now: float
    peer_id: str
    owner: str
    values: dict[str, object]

    def __str__(self) -> str:
        return f"{self.now:13.9f}  {self.peer_id} ends an iteration with {self.owner}: {self.values}"


_Record = _Event | _State


def compare_seed(seed: int, *, workload: Workload) -> RunResult:
    """Run a seed with and without the commit loop. Return the first run, which fails if the second one differs."""
    result, with_loop = _record(seed, workload)
    # The loop still exists, so its inbox takes direct updates in both runs.
    with mock.patch.object(Engine, "is_steady", False):
        engine_result, without_loop = _record(seed, workload)
    # One run may be longer: each ends once no work is pending, and only the engine resets some of those counters.
    for position, (in_loop, in_engine) in enumerate(zip(with_loop, without_loop, strict=False)):
        if in_loop != in_engine:
            events = [str(record) for record in with_loop[:position] if isinstance(record, _Event)]
            lines = ["the commit loop differs from the engine after these events:", *events[-_CONTEXT_COUNT:]]
            lines += ["with the loop:", _describe(in_loop, in_engine), "without it:", _describe(in_engine, in_loop)]
            return replace(result, violation=DIFFERENCE, message="\n".join(lines))
    if result.violation is None and engine_result.violation is not None:
        return replace(result, violation=DIFFERENCE, message=f"only without the commit loop: {engine_result.message}")
    return result


def _describe(record: _Record, other: _Record) -> str:
    """Describe a record, without the values that the other record has, too."""
    if isinstance(record, _State) and isinstance(other, _State):
        record = record._replace(values=dict(sorted(record.values.items() - other.values.items())))
    return str(record)


def _record(seed: int, workload: Workload) -> tuple[RunResult, list[_Record]]:
    records: list[_Record] = []
    note = Trace.note
    pwrite = SimulatedDisk.pwrite
    finish_iteration = SimulatedPeer._finish_iteration

    def recording_note(trace: Trace, now: float, what: str, frames: Sequence[bytes] = ()) -> None:
        note(trace, now, what, frames)
        records.append(_Event(now, what, [*frames]))

    def recording_pwrite(disk: SimulatedDisk, handle: int, data: bytes | memoryview, offset: int) -> None:
        pwrite(disk, handle, data, offset)
        what = f"{len(data)} bytes with CRC {zlib.crc32(data):08x} go to {disk._paths[handle]} at {offset}"
        now = records[-1].now if records else 0.0  # A disk has no clock.
        records.append(_Event(now, what, []))

    def recording_iteration(peer: SimulatedPeer) -> None:
        finish_iteration(peer)
        records.extend(_State(peer._cluster.now, peer.id, owner, values) for owner, values in _state_of(peer))

    with (
        mock.patch.object(Trace, "note", recording_note),
        mock.patch.object(SimulatedDisk, "pwrite", recording_pwrite),
        mock.patch.object(SimulatedPeer, "_finish_iteration", recording_iteration),
    ):
        return run_seed(seed, workload=workload), records


def _state_of(peer: SimulatedPeer) -> Iterator[tuple[str, dict[str, object]]]:
    """Yield the name and the values of each object that the loop writes to."""
    engine = peer.running
    yield "host", _scalars_of(peer.host)
    yield "engine", _scalars_of(engine)
    for name in ("raft", "writer", "clients", "counters"):
        yield name, _scalars_of(getattr(engine, name))
    for peer_id, remote in engine.outbound.peers.items():
        requests = tuple((sent.message_id, sent.timeout, sent.size, sent.sent_at) for sent in remote.outstanding)
        yield f"peers[{peer_id}]", _scalars_of(remote) | {"outstanding": requests}
    for peer_id, progress in engine.raft.progress.items():
        yield f"progress[{peer_id}]", _scalars_of(progress) | {"pending": tuple(progress.pending)}


def _scalars_of(owner: object) -> dict[str, object]:
    """Return all public attributes that hold a number, a flag or None, so that a new one is compared, too."""
    if type(owner) not in _PUBLIC_NAMES:
        names = getattr(owner, "__slots__", None) or vars(owner)
        _PUBLIC_NAMES[type(owner)] = [name for name in names if not name.startswith("_")]
    return {name: value for name in _PUBLIC_NAMES[type(owner)] if type(value := getattr(owner, name)) in _SCALAR_TYPES}
