"""Keep a busy machine from causing elections among the peers in this process."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from unittest import mock

import pytest

from support.local_cluster import RELAXED_TIMEOUTS
from zmqraft.core.raft import Raft


@pytest.fixture(scope="module", autouse=True)
def _stable_leaders() -> Iterator[None]:
    """Extend the timeouts of a peer while it knows a leader.

    Longer timeouts in the settings would also delay the first election of every cluster. A leader that stops is still
    replaced at once, by a leadership transfer or an early election.
    """
    restart_timer, update_deadline = Raft._restart_election_timer, Raft._update_quorum_deadline

    def extension(raft: Raft) -> float:
        is_virtual = threading.current_thread() is threading.main_thread()
        return 0.0 if is_virtual or raft.leader_id is None else RELAXED_TIMEOUTS["election_timeout_min"]

    def restart_timer_later(raft: Raft, now: float) -> None:
        restart_timer(raft, now + extension(raft))

    def update_deadline_later(raft: Raft, now: float) -> float:
        raft.quorum_until = update_deadline(raft, now) + extension(raft)
        return raft.quorum_until

    with mock.patch.multiple(
        Raft, _restart_election_timer=restart_timer_later, _update_quorum_deadline=update_deadline_later
    ):
        yield
