"""Fuzz the messages that the commit loop parses: appends, commit notices, their replies, updates and queries.

Two equal clusters, one with the loop and one without, get the same damaged messages, and must behave equally. The
messages are damaged on delivery, so that the rest of each one fits the state of its receiver.
"""

from __future__ import annotations

import itertools
import logging
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Any

import pytest

from simulator.cluster import SECRET, SimulatedCluster
from simulator.environment import Violation
from simulator.machine import KeyValueMachine
from simulator.peer import SimulatedPeer
from support.builds import BUILDS, COMPILED
from support.fuzzing import mutated, mutated_frames, ticket_frames
from zmqraft import constants
from zmqraft.protocol import EntryBatch, EntryType, LogEntry
from zmqraft.protocol.packing import pack
from zmqraft.protocol.results import pack_queries

pytestmark = pytest.mark.skipif(COMPILED not in BUILDS, reason="needs the compiled modules")

#: The number of runs, unless a duration is given, and the number of client requests in each.
_RUNS, _REQUESTS = 10, 80
_REPLY = b"reply"
_KINDS = {
    constants.APPEND_ENTRIES,
    constants.PACKED_APPEND,
    constants.COMMIT_NOTICE,
    constants.REQUEST_UPDATE,
    constants.UPDATES,
    constants.APPLY,
    constants.QUERY,
    _REPLY,
}


class Unchecked:
    """Stands in for the invariants, which forged messages can violate."""

    def __getattr__(self, name: str) -> Unchecked:
        return self

    def __call__(self, *arguments: object, **keywords: object) -> None:
        pass


class RecordingMachine(KeyValueMachine):
    """Accepts any data."""

    def apply_entries(self, entries: EntryBatch, term: int) -> list[bytes]:
        self.index = entries.last_index
        self.results.update((entry.index, entry.to_bytes().hex()) for entry in entries)
        return [entry.data for entry in entries]

    def query(self, data: bytes) -> bytes:
        return b"%d %b" % (self.index, data)


def damaged(random: Random, frames: list[bytes]) -> list[bytes]:
    """Damage a message. Most changes are small, so that only one check can notice them."""
    kind, at = random.randrange(5), random.choice((random.randrange(len(frames)), len(frames) - 1))
    frame = frames[at]
    if kind == 0:
        return mutated_frames(random, [frames]) or [b""]
    if kind == 1 or not frame:
        frame = mutated(random, frame)
    elif kind == 2:
        frame = random.choice((frame[:-1], frame + b"\0", frame[: random.randrange(len(frame))]))
    else:
        position = random.randrange(min(len(frame), 24))
        frame = frame[:position] + bytes([(frame[position] + random.choice((-1, 1))) % 256]) + frame[position + 1 :]
    return [*frames[:at], frame, *frames[at + 1 :]]


class FuzzedCluster(SimulatedCluster):
    def __init__(self, seed: int, *, uses_commit_loop: bool) -> None:
        super().__init__(3, seed, trace_kept=0, index_file_capacity=1024)
        self.uses_commit_loop = uses_commit_loop
        unchecked: Any = Unchecked()
        self.invariants = self.responses = unchecked
        self.make_machine = lambda peer: RecordingMachine(inline=seed % 2 == 0)
        self.random = Random(seed)
        #: By type, the number of damaged messages that arrived while the loop was running.
        self.damaged_in_loop: Counter[bytes] = Counter()

    def reply(self, peer: SimulatedPeer, frames: Sequence[bytes]) -> None:
        """Also trace the replies that the network cannot deliver."""
        self.trace.note(self.now, f"{peer.id} replies", frames)
        super().reply(peer, frames)

    def deliver_damaged(
        self, peer: SimulatedPeer, deliver: Callable[[str, list[bytes]], None], source: str, frames: list[bytes]
    ) -> None:
        if self.random.random() < 0.15:
            if peer.host.loop is not None and peer.host.loop.is_active:
                self.damaged_in_loop[_REPLY if source else frames[2]] += 1
            # The identity comes from the ROUTER, and not from the sender.
            start = 0 if source else 1
            deliver(source, [*frames[:start], *damaged(self.random, frames[start:])])
            if self.random.random() < 0.1:
                return
        deliver(source, frames)

    def send_request(self, peer: SimulatedPeer, step: int) -> None:
        random, seconds = self.random, int(peer.wall_seconds()).to_bytes(4, "big")
        updates = [
            LogEntry(index, 0, EntryType.STATE, seconds + random.randbytes(8), random.randbytes(random.randint(1, 9)))
            for index in range(1, random.choice((2, 2, 3, 5)))
        ]
        message_type = random.choice((constants.UPDATES, constants.UPDATES, constants.APPLY, constants.QUERY))
        ticket = ticket_frames(random, step)
        if message_type == constants.QUERY:
            queries = pack_queries([update.data for update in updates])
            peer.deliver("", [b"client", random.randbytes(4), message_type, SECRET, *queries])
        elif message_type == constants.UPDATES and len(updates) == 1:
            (update,) = updates
            peer.deliver("", [b"client", update.request_id, constants.REQUEST_UPDATE, SECRET, update.data, *ticket])
        else:
            packed = pack(EntryBatch.from_entries(updates))
            peer.deliver("", [b"client", updates[-1].request_id, message_type, SECRET, *map(bytes, packed), *ticket])

    def fuzz(self) -> list[object]:
        """Run the cluster, and return all that must not depend on the loop."""
        self.start()
        self.run_until(self.leader)
        self.run(0.2)
        for peer in self.alive:
            peer.deliver = partial(self.deliver_damaged, peer, peer.deliver)  # type: ignore[method-assign]
        try:
            for step in range(1, _REQUESTS + 1):
                self.send_request(self.leader() or self.peers["1"], step)
                self.run(self.random.choice((0.0, 0.002, 0.01, 0.03)))
        except Violation as violation:
            return [self.trace.hexdigest(), str(violation)]
        states = [(self.describe(peer), peer.running.dropped, vars(peer.machine)) for peer in self.alive]
        return [self.trace.hexdigest(), *states]


def test_loop_handles_damaged_messages_like_engine(
    seed: int, fuzz_seconds: float | None, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL + 1, "zmqraft")
    end = time.process_time() + (fuzz_seconds or 0)
    counts: Counter[bytes] = Counter()
    for run in itertools.takewhile(lambda run: run < _RUNS or time.process_time() < end, itertools.count()):
        engine, loop = (FuzzedCluster(seed * 1_000_000 + run, uses_commit_loop=each) for each in (False, True))
        assert loop.fuzz() == engine.fuzz(), f"run {run} of seed {seed}"
        counts += loop.damaged_in_loop
    assert counts.keys() >= _KINDS
