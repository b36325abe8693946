"""The simulator's subscribers reach their rare paths, and its checks find their defects."""

from __future__ import annotations

import pytest

from simulator.run import PLAIN, Workload, run_seed
from zmqraft.client.session.splicer import Splicer
from zmqraft.client.session.subscription import Subscription
from zmqraft.protocol import EntryBatch
from zmqraft.storage.log.indexed_log import TimeIndex

SEEDS = range(1, 101)
EVENTS = {"broadcasts", "finished subscribers", "lagging subscribers", "overtaken subscribers", "subscribed entries"}


def first_violation() -> str:
    return next((message for seed in SEEDS if (message := run_seed(seed, workload=PLAIN).message)), "")


def test_finds_subscriber_that_skips_one_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mutant overlooks a gap of exactly one entry in the broadcast."""
    take = Splicer.take

    def take_across_gap(splicer: Splicer) -> EntryBatch | None:
        if splicer.gap_end == splicer.position + 1:
            splicer.position += 1
        return take(splicer)

    monkeypatch.setattr(Splicer, "take", take_across_gap)
    assert "receives entry" in first_violation()


@pytest.mark.slow
def test_finds_search_that_starts_late(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mutant's hint skips the first second."""
    first_since = TimeIndex.first_since
    monkeypatch.setattr(TimeIndex, "first_since", lambda index, seconds: first_since(index, seconds + 1))
    assert "past an entry that since=" in first_violation()


@pytest.mark.slow
def test_finds_subscriber_that_never_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """The mutant never releases buffer space."""
    monkeypatch.setattr(Subscription, "consumed", lambda *_: None)
    assert "waiting for the subscribers" in first_violation()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workload", "events"),
    [(PLAIN, {*EVENTS, "found times"}), (Workload(subscriber_share=1.0), {*EVENTS, "subscribed snapshots"})],
    ids=["plain", "log"],
)
def test_every_event_happens(workload: Workload, events: set[str]) -> None:
    missing = set(events)
    for seed in SEEDS:
        missing -= run_seed(seed, workload=workload).counts.keys()
        if not missing:
            break
    assert not missing
