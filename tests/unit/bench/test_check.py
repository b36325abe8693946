"""The performance regression check."""

from __future__ import annotations

import json
import time
from itertools import chain, count, repeat
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from bench.scenarios import check
from bench.scenarios.check import ATTEMPTS, CALLS, ROUNDS, STORED, STREAMING, UPDATES, best_medians, regressions
from bench.scenarios.operations import Operations
from bench.systems.streams import PlainLog
from support.builds import PURE
from support.missing import linux_only


def test_detects_slowdown_by_half_but_not_by_a_third() -> None:
    stored = [{"frames": 10.0, "baseline": 0.6}]
    assert regressions(best_medians(repeat({"frames": 5.0, "baseline": 0.4}), stored), stored) == ["frames"]
    assert regressions(best_medians(repeat({"frames": 6.7, "baseline": 0.3}), stored), stored) == ["baseline"]


def test_regression_does_not_pass_as_another_profile() -> None:
    profiles = [dict.fromkeys("abc", 10.0), dict.fromkeys("abc", 25.0)]
    assert regressions({"a": 25.0, "b": 25.0, "c": 12.0}, profiles) == ["c"]
    assert regressions({"a": 10.0, "b": 10.0, "c": 5.0}, profiles) == ["c"]
    assert regressions(dict.fromkeys("abc", 5.0), profiles) == ["a", "b", "c"]


def test_build_between_profiles_passes() -> None:
    profiles = [dict.fromkeys("abc", 10.0), dict.fromkeys("abc", 25.0)]
    assert regressions({"a": 19.0, "b": 19.0, "c": 12.0}, profiles) == []


def test_each_ratio_needs_only_one_good_attempt() -> None:
    rounds = chain(repeat({"a": 1.0, "b": 9.0}, (ATTEMPTS - 1) * ROUNDS), repeat({"a": 9.9, "b": 1.0}))
    assert best_medians(rounds, [{"a": 10.0, "b": 10.0}]) == {"a": 9.9, "b": 9.0}


@pytest.mark.slow
def test_every_ratio_is_stored() -> None:
    """A ratio without a stored value would never fail the check."""
    fractions = [f"fraction of baseline, {in_flight} in flight" for in_flight in UPDATES]
    for profile in json.loads(STORED.read_text()).values():
        assert list(profile) == [name for name, _ in Operations(PURE)] + fractions + [*CALLS, *STREAMING]


@pytest.mark.slow
@linux_only("the benchmarks")
def test_streaming_ratios_count_waits(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Each workload seems to last an hour, nearly all of it without using the CPU."""
    hours = count(step=3600)
    monkeypatch.setattr(check, "time", Mock(wraps=time, monotonic=lambda: next(hours)))
    monkeypatch.setattr(check, "_task_switches_s", AsyncMock(return_value=1))
    monkeypatch.setattr(check, "_ENTRY_COUNT", 36)
    with PlainLog().running(tmp_path) as log:
        assert check._streaming_ratios(log) == dict.fromkeys(STREAMING, 0.01)


@pytest.mark.slow
def test_reports_only_counts_above_their_limit(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def count_calls(*_: object, keys: bool) -> dict[str, dict[str, dict[str, float]]]:
        return {"put": {"leader": {"a": 60, "b": 40}, "follower": {"a": 20, "b": 16 if keys else 15}}}

    monkeypatch.setattr(check, "count_calls", count_calls)
    monkeypatch.setattr(check, "calls_per_ttl_overwrite", lambda: 20)
    monkeypatch.setattr(check, "calls_per_send", lambda: 2)
    monkeypatch.setattr(check, "bytes_per_pending_update", lambda: 200)
    monkeypatch.setattr(check, "calls_per_broadcast", lambda _: 1)
    monkeypatch.setattr(check, "commands_per_job", lambda _: 2)
    monkeypatch.setattr(check, "batches_per_put", lambda _: 1)
    monkeypatch.setattr(check, "delayed_follower_writes", lambda _: 1)
    monkeypatch.setattr(check, "GUARDS", [Mock(rows=lambda _: [("within", 2, 2), ("beyond", 2, 3)])])
    assert check.check_counts(tmp_path) == [
        "commands per job in a backlog: 2.00 exceeds 1.1",
        "applier's batches per put: 1.00 exceeds 0.4",
        "fraction of a follower's writes with a delayed commit notice: 1.00 exceeds 0.25",
        "beyond: 3.00 exceeds 2",
        "follower's Python calls per put, with keys: 36.00 exceeds 35",
    ]
