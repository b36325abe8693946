"""User-defined state machines in the simulator and the determinism check."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable, Iterable
from operator import attrgetter
from random import Random
from typing import Any

import pytest

from zmqraft.api import StateMachineBase
from zmqraft.asyncio import StateMachineBase as AsyncStateMachineBase
from zmqraft.protocol import EntryBatch
from zmqraft.testing.determinism import NotDeterministicError, canonical, check_determinism
from zmqraft.testing.fixtures import RaftSimulation, raft_determinism, raft_simulation

__all__ = ["raft_determinism", "raft_simulation"]


class Words(StateMachineBase):
    """Counts words, and is deterministic."""

    def __init__(self) -> None:
        self.counts: dict[bytes, int] = {}
        self.seen: set[bytes] = set()

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        for entry in entries:
            if entry.is_state:
                self.counts[entry.data] = self.counts.get(entry.data, 0) + 1
                self.seen.add(entry.data)


class UsesSetOrder(Words):
    """Depends on the order of a set, from the third word on."""

    def __init__(self) -> None:
        super().__init__()
        self.chosen = b""

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        super().apply_entries(entries, term)
        if len(self.seen) >= 3:
            self.chosen = next(iter(self.seen))


class UsesClock(Words):
    """Reads the clock for the fourth word."""

    def __init__(self) -> None:
        super().__init__()
        self.at = 0

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        super().apply_entries(entries, term)
        if sum(self.counts.values()) == 4:
            self.at = int(time.time())


class UsesRandom(Words):
    """Uses a random number for the second word."""

    def __init__(self) -> None:
        super().__init__()
        self.number = 0

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        super().apply_entries(entries, term)
        if sum(self.counts.values()) == 2:
            self.number = random.randrange(1 << 30)


class UsesTerm(Words):
    """Depends on the peer's current term."""

    def __init__(self) -> None:
        super().__init__()
        self.terms = 0

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        super().apply_entries(entries, term)
        self.terms = max(self.terms, term)


class Fails(Words):
    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        if entries.request_id(0)[-1] > 1:
            raise KeyError("bad")


class AsyncWords(AsyncStateMachineBase):
    """The asyncio version of `Words`."""

    def __init__(self) -> None:
        self.words = Words()

    async def apply_entries(self, entries: EntryBatch, term: int) -> None:
        await asyncio.sleep(0)
        self.words.apply_entries(entries, term)


class AsyncFails(AsyncWords):
    def __init__(self) -> None:
        self.words = Fails()


WORDS = [b"alpha", b"beta", b"gamma", b"delta", b"epsilon", b"alpha", b"zeta", b"eta", b"theta", b"iota"] * 3


def test_deterministic_machine_passes(
    raft_determinism: Callable[[type[StateMachineBase], Iterable[bytes]], int],
) -> None:
    assert raft_determinism(Words, WORDS) == len(WORDS)


@pytest.mark.parametrize(("machine", "first", "last"), [(UsesSetOrder, 3, 30), (UsesClock, 4, 4), (UsesRandom, 2, 2)])
def test_reports_index_of_divergence(machine: type[StateMachineBase], first: int, last: int) -> None:
    with pytest.raises(NotDeterministicError, match=f"{machine.__name__} is not deterministic") as raised:
        check_determinism(machine, WORDS, replicas=3)
    assert first <= raised.value.index <= last
    assert f"after entry {raised.value.index} " in str(raised.value)


@pytest.mark.parametrize("machine", [Fails, AsyncFails])
def test_replica_failure_is_not_divergence(machine: type[Fails | AsyncFails]) -> None:
    with pytest.raises(RuntimeError, match="replica 1 failed after 1 entries"):
        check_determinism(machine, [b"good", b"bad"])


def test_canonical_ignores_order() -> None:
    first, second = {b"a": {3, 1}, b"b": [1.5, None]}, {b"b": [1.5, None], b"a": {1, 3}}
    assert canonical(first) == canonical(second)
    assert canonical([1]) != canonical(["1"])
    assert canonical({1: 2}) != canonical({1: 3})


def word(chance: Random) -> bytes:
    return chance.choice(WORDS)


def test_simulates_custom_machine(raft_simulation: RaftSimulation) -> None:
    results = raft_simulation(Words, word, seeds=8)
    assert [result.violation for result in results] == [None] * 8
    assert sum(result.acknowledged for result in results) > 60


@pytest.mark.parametrize(
    ("machine", "counts"), [(Words, attrgetter("counts")), (AsyncWords, attrgetter("words.counts"))]
)
def test_state_of_may_return_mutable_state(
    raft_simulation: RaftSimulation, machine: type[Words | AsyncWords], counts: Callable[[Any], object]
) -> None:
    (result,) = raft_simulation(machine, word, seeds=1, state_of=counts)
    assert result.acknowledged > 0


@pytest.mark.parametrize("machine", [Fails, AsyncFails])
def test_simulation_reports_machine_error(raft_simulation: RaftSimulation, machine: type[Fails | AsyncFails]) -> None:
    with pytest.raises(AssertionError, match="bad"):
        raft_simulation(machine, word, seeds=1)


def test_simulation_detects_divergence(raft_simulation: RaftSimulation) -> None:
    with pytest.raises(AssertionError, match=r"seed \d+: divergence: after entry \d+ ") as raised:
        raft_simulation(UsesTerm, word, seeds=10)
    assert "faults:" in str(raised.value)
