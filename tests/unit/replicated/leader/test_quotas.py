"""A full quota evicts old idempotency keys, and the leader logs what fills up.

To run the tutorial's service for two virtual days, at 1/16 of the quotas and the rate::

    ZMQRAFT_AGING_DIVISOR=16 pytest tests/unit/replicated/leader/test_quotas.py -k tutorial
"""

from __future__ import annotations

import importlib.util
import os
import sys
from dataclasses import replace
from typing import Any

import pytest

from support.docs.tickets import EXAMPLE
from support.virtual.executors import Leader, reloaded
from support.virtual.inline_cluster import InlinePeer
from zmqraft import ConfigurationError, KeyValue, ObjectLimits, QuotaExceededError, Replicated, command
from zmqraft.replicated.leader import sessions

#: The tutorial's service runs at this fraction of the rates and the quotas.
SCALE = 1 / int(os.environ.get("ZMQRAFT_AGING_DIVISOR", "512"))
#: The bytes of a key whose call has returned a small number.
KEY_SIZE = 72


class Counter(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, padding: int = 0) -> Any:
        self.total += 1
        return bytes(padding) or 0


def fill(leader: Leader, counter: Counter, count: int, interval: float) -> None:
    for number in range(count):
        leader.apply(counter.add, key=str(number))
        leader.pass_time(interval)


def window(leader: Leader) -> float:
    return sessions.key_window(leader.store.space(sessions.KEYS), leader.wall_us, leader.services.limits)


def test_evicts_only_the_oldest_keys_that_it_must() -> None:
    leader = Leader(counter := Counter(), idempotency_size=10 * KEY_SIZE)
    assert window(leader) == 86_400
    fill(leader, counter, 12, interval=100)
    assert window(leader) == pytest.approx(1000)
    leader = Leader(counter := Counter(), reloaded(leader.store), idempotency_size=10 * KEY_SIZE)
    for number in range(2, 12):
        leader.apply(counter.add, key=str(number))
    assert counter.total == 12
    leader.apply(counter.add, key="1")
    assert counter.total == 13


def test_keeps_keys_for_the_guaranteed_minimum() -> None:
    leader = Leader(counter := Counter(), idempotency_size=6 * KEY_SIZE)
    fill(leader, counter, 6, interval=0)
    leader.pass_time(599)
    with pytest.raises(QuotaExceededError, match=r"not run.*fits 0.01 new keys per second.*idempotency_size"):
        leader.apply(counter.add, key="new")
    leader.apply(counter.add, key="0")
    assert counter.total == 6
    leader.pass_time(1)
    leader.apply(counter.add, key="new")
    assert counter.total == 7


@pytest.mark.slow
def test_evicts_in_bounded_steps() -> None:
    leader = Leader(counter := Counter(), idempotency_size=600 * KEY_SIZE)
    fill(leader, counter, 599, interval=0)
    leader.pass_time(600)
    leader.apply(counter.add, 580 * KEY_SIZE, key="large")
    leader.proposals.clear()
    leader.apply(counter.add, key="next")
    lengths = [proposal.store.space(sessions.KEYS).length for proposal in leader.proposals]
    assert (lengths, counter.total) == ([344, 88, 20], 601)


def test_explicit_ttl_is_never_shortened() -> None:
    default = ObjectLimits()
    assert (default.idempotency_ttl_min, default.idempotency_ttl) == (600, 86_400)
    assert replace(default, state_size=1).idempotency_ttl_min == 600
    assert replace(default, idempotency_ttl=86_400).idempotency_ttl_min == 86_400
    assert ObjectLimits.from_table({"idempotencyTtl": 5000}).idempotency_ttl_min == 5
    assert ObjectLimits(idempotency_ttl=3600, idempotency_ttl_min=600).idempotency_ttl_min == 600
    assert ObjectLimits(idempotency_ttl_min=259_200).idempotency_ttl == 259_200
    with pytest.raises(ConfigurationError, match="at most idempotencyTtl"):
        ObjectLimits(idempotency_ttl=5, idempotency_ttl_min=6)


def test_logs_each_level_of_the_key_quota(caplog: pytest.LogCaptureFixture) -> None:
    leader = Leader(counter := Counter(), idempotency_size=10 * KEY_SIZE)
    fill(leader, counter, 10, interval=1)
    for _ in range(3):
        with pytest.raises(QuotaExceededError):
            leader.apply(counter.add, key="new")
    leader.pass_time(690)
    leader.apply(counter.add, key="new")
    leader.pass_time(86_400)
    expected = ("is 90% full", "is refusing calls", "are now kept for 700 s", "has room again, and is 0% full")
    messages = [message for message in caplog.messages if "ObjectLimits.idempotency_size" in message]
    assert [text in message for text, message in zip(expected, messages, strict=True)] == [True] * 4


def test_logs_the_state_quota_at_a_bounded_rate(caplog: pytest.LogCaptureFixture) -> None:
    leader = Leader(store := KeyValue(), state_size=100_000)
    for _ in range(20):
        leader.apply(store.put, "first", bytes(85_000))
        leader.apply(store.put, "second", bytes(20_000))
        with pytest.raises(QuotaExceededError):
            leader.apply(store.put, "third", 1)
        leader.apply(store.delete, "second")
        leader.apply(store.delete, "first")
    expected = ("% full. At 100%", "is refusing calls", "has room again, and is 8", "has room again", "% full. At 100%")
    assert [text in message for text, message in zip(expected, caplog.messages, strict=True)] == [True] * 5
    leader.pass_time(60)
    assert "state_size has room again" in caplog.messages[5]


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "hours", "window_hours"), [(20, 48, 5), (200, 2, 0.5)])
def test_tutorial_service_outlasts_its_quota(rate: int, hours: int, window_hours: float) -> None:
    spec = importlib.util.spec_from_file_location("box_office", EXAMPLE / "box_office.py")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, spec.name, module := importlib.util.module_from_spec(spec))
        spec.loader.exec_module(module)
        default = ObjectLimits()
        quotas = {name: int(getattr(default, name) * SCALE) for name in ("state_size", "idempotency_size")}
        peer = InlinePeer(office := module.BoxOffice(), **quotas)
    interval = 1 / (rate * SCALE)
    # The latest request that is only just within the guaranteed minimum.
    lag = int(default.idempotency_ttl_min / interval)
    tickets = []
    for number in range(int(hours * 3600 / interval)):
        tickets.append(peer.options(idempotency_key=str(number)).apply(office.hold, f"seat {number}", "ada"))
        if number >= lag and number % 10 == 0:
            old = number - lag
            assert peer.options(idempotency_key=str(old)).apply(office.hold, f"seat {old}", "ada") == tickets[old]
        peer.pass_time(interval)
    assert window(peer.cluster.leader) == pytest.approx(window_hours * 3600, rel=0.2)
