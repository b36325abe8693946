"""What is due, and why a snapshot waits, without threads or files."""

from __future__ import annotations

import math
from typing import Any
from unittest.mock import Mock

import pytest

from zmqraft.config.settings import CompactSettings
from zmqraft.server.host.compaction_policy import CompactionPolicy, SnapshotState
from zmqraft.server.host.interface import MachineKind

NODE_MEMBER = {"zmq_raft_members.return_value": ["b"]}


def policy_of(applied: int, waiting_index: int = 0, **engine_state: Any) -> CompactionPolicy:
    """Entries have one byte. A snapshot is due after 100 of them, and waits for 50 more."""
    log = Mock(last_index=applied, prune_index=0, snapshot=Mock(index=0, size=0), request_index=Mock(packed_size=0))
    log.size_between = lambda first, last: last - first + 1
    log.shortage.return_value = None
    log.snapshot_spare_size.return_value = math.inf
    engine = Mock(log=log, last_applied=applied, is_receiving_snapshot=False)
    engine.disk.snapshot_spare_size = math.inf
    engine.settings.id = "a"
    engine.settings.data.compact = CompactSettings(after_bytes=100, keep_bytes=50)
    engine.raft.configuration.urls = ["a", "b", "c"]
    engine.zmq_raft_members.return_value = []
    engine.clients.log_readers.retention_reason.return_value = None
    engine.configure_mock(**engine_state)
    machine = Mock(
        kind=MachineKind.STATE_MACHINE, has_snapshots=True, log_fullness=lambda _: 0.0, retention_reason=lambda *_: None
    )
    waiting = Mock(index=waiting_index, size=1) if waiting_index else None
    return CompactionPolicy(engine, machine, waiting, wall_seconds=lambda: 0.0)


@pytest.mark.parametrize(
    ("applied", "engine_state", "state", "is_failure"),
    [
        (149, {}, SnapshotState.RETAINED, None),
        (149, {"disk.snapshot_spare_size": 0}, SnapshotState.RETAINED, True),
        (150, {}, SnapshotState.READY, None),
        (150, NODE_MEMBER, SnapshotState.BLOCKED, False),
        (150, NODE_MEMBER | {"log.prune_index": 100}, SnapshotState.READY, None),
        (150, {"clients.log_readers.retention_reason.return_value": "a reader"}, SnapshotState.BLOCKED, False),
        (150, {"is_receiving_snapshot": True}, SnapshotState.SUPERSEDED, None),
        (150, {"log.snapshot.index": 100}, SnapshotState.SUPERSEDED, None),
    ],
)
def test_waiting_snapshot(
    applied: int, engine_state: dict[str, Any], state: SnapshotState, is_failure: bool | None
) -> None:
    policy = policy_of(applied, waiting_index=100, **engine_state)
    blocker = policy.blocker()
    assert (policy.state(), blocker and blocker.is_failure) == (state, is_failure)


@pytest.mark.parametrize(("stored_index", "state"), [(99, SnapshotState.STALE), (100, SnapshotState.READY)])
def test_snapshot_is_stale_if_the_replay_reaches_it(stored_index: int, state: SnapshotState) -> None:
    policy = policy_of(150, waiting_index=100)
    policy.resume_after(stored_index)
    assert policy.state() is state


@pytest.mark.slow
def test_snapshot_is_due_at_its_turn_or_once_it_is_overdue() -> None:
    due = [applied for applied in range(152) if policy_of(applied).take_due_snapshot(now=0.0)]
    assert due == [120, 144, 150, 151]


def test_retry_waits_for_a_minute_but_for_no_turn() -> None:
    policy = policy_of(101)
    policy.on_failed(RuntimeError(), begun_at=0.0)
    assert [policy.take_due_snapshot(now) for now in (59.0, 60.0)] == [False, True]


def test_unwritten_part_of_a_snapshot_stays_reserved() -> None:
    """Otherwise, a burst of writes could take that space, and the snapshot would then fill the disk."""
    size = 64 << 20
    policy = policy_of(150, **{"log.snapshot.size": size, "disk.shortage": None})
    policy.on_write_begun()
    assert policy.reserved_size(has_job=True, is_between_jobs=False) == 0  # A waiting one may still have the space.
    policy.on_waiting_deleted()
    assert policy.reserved_size(has_job=True, is_between_jobs=False) == size
    chunks = policy.counted([bytes(1000)] * 2)
    assert [size - policy.reserved_size(has_job=True, is_between_jobs=False) for _ in chunks] == [1000, 2000]
    assert policy.reserved_size(has_job=True, is_between_jobs=False) == 0
