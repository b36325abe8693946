"""The leader's replication state for one follower."""

from __future__ import annotations

from zmqraft.core.progress import Progress


def acknowledged(index: int) -> Progress:
    """Return the progress of a follower that has acknowledged everything up to an index."""
    progress = Progress("tcp://2", index, 0.0)
    progress.record_sent(index - 1, index, 0, 0)
    assert progress.maybe_update(1)
    return progress


def test_conflict_below_match_index_is_not_data_loss() -> None:
    """The conflicting term may begin below the match index, where the follower has the leader's entries."""
    progress = acknowledged(7)
    progress.record_sent(7, 20, 0, 0)
    progress.record_sent(20, 21, 0, 0)
    # The first append was lost. The follower's log ends with entry 8, whose older term begins at entry 7.
    assert progress.maybe_decrease(9, 2)
    assert progress.next == 9
    progress.record_sent(8, 9, 0, 0)
    assert progress.maybe_decrease(7, 1)
    assert progress.next == 8
    progress.record_sent(7, 8, 0, 0)
    assert progress.maybe_update(1)


def test_rejecting_acknowledged_entries_is_data_loss() -> None:
    progress = acknowledged(7)
    progress.record_sent(7, 20, 0, 0)
    assert not progress.maybe_decrease(1, 1)
    assert progress.next == 8


def test_acknowledgment_does_not_resend_entries_in_flight() -> None:
    progress = acknowledged(7)
    progress.record_sent(7, 8, 0, 0)
    progress.record_sent(8, 9, 0, 0)
    assert progress.maybe_update(1)
    assert (progress.match, progress.next) == (8, 10)


def test_rejection_confirms_its_read_and_abandons_later_requests() -> None:
    progress = Progress("tcp://2", 8, 0.0)
    progress.record_sent(7, 8, 0, read=1)
    progress.record_sent(8, 9, 0, read=2)
    assert progress.maybe_decrease(None, 1)
    assert not progress.pending
    assert (progress.read_sent, progress.read_acknowledged) == (1, 1)


def test_awaited_notice_is_immediate_and_capped_at_match_index() -> None:
    progress = acknowledged(7)
    progress.awaited_index = 9
    assert progress.maybe_notify_commit(9, 0.0, delay=1.0) == 7
    assert progress.maybe_notify_commit(9, 0.0, delay=1.0) is None
