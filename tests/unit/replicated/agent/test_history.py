"""When a member takes a snapshot, and how long it keeps the entries before it."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.storage.logs import batch_of, make_entry
from zmqraft.replicated import ObjectLimits
from zmqraft.replicated.agent.history import History
from zmqraft.replicated.local_copy import State
from zmqraft.replicated.messages import Position
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.records import EMPTY, Store
from zmqraft.storage import FileLog


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FileLog]:
    """Ten entries of about 1000 bytes. Entry n was written at second n, but the first has no header."""
    path: Path = tmp_path_factory.mktemp("history")
    log = FileLog.open(path / "log", path / "snap")
    payloads = [entries.encode(1, b"", Store({}, time_us=n * 10**6), [bytes(1000)], 2000)[0] for n in range(2, 11)]
    log.append(batch_of(*(make_entry(index, 1, data) for index, data in enumerate([bytes(1000), *payloads], 1))))
    log.sync()
    yield log
    log.close()


def state(index: int, size: int = 0) -> State:
    return State(Position(b"", 1, index), Store({"s": EMPTY._replace(size=size)}, time_us=index * 10**6))


def test_snapshot_is_due_when_entries_outweigh_limit_and_state(log: FileLog) -> None:
    limits = ObjectLimits(history_size=5000)
    history = History(log, limits)
    assert [history.fullness(state(index), 0) >= 1 for index in (0, 4, 5)] == [False, False, True]
    assert [history.fullness(state(index, 32_000), 0) >= 1 for index in (7, 8)] == [False, True]


def test_history_of_idle_cluster_expires(log: FileLog) -> None:
    history = History(log, ObjectLimits(history_ttl=100))
    assert [history.fullness(state(10), now) == math.inf for now in (101, 102)] == [False, True]
    assert [history.retains(index, state(10), 105) for index in (5, 6, 10)] == [False, True, True]


def test_entries_before_first_transaction_do_not_expire(log: FileLog) -> None:
    assert History(log, ObjectLimits()).fullness(State(Position(b"", 1, 1)), 2e9) < 1


def test_retains_entries_until_later_ones_are_a_full_history(log: FileLog) -> None:
    history = History(log, ObjectLimits(history_size=5000))
    assert [history.retains(3, state(index), 0) for index in (3, 7, 8)] == [True, True, False]
