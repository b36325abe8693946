"""Whom the leader wakes for the items of a queue, and which failures of a command let its caller wait."""

from __future__ import annotations

import math

import pytest

from support.virtual import executors
from zmqraft import Queue, Replicated, command
from zmqraft.replicated.leader.executor import PendingRequest
from zmqraft.replicated.leader.waiters import WAKEUP_TIMEOUT, Waiters
from zmqraft.replicated.messages import WATCH_WAIT, Wait
from zmqraft.replicated.store.collections import awaited_queues

HIGH, LOW = "Inbox.high", "Inbox.low"


class Inbox(Replicated):
    def __init__(self) -> None:
        self.high: Queue[int] = Queue()
        self.low: Queue[int] = Queue()

    @command
    def run(self, code: str) -> None:
        exec(code, {"high": self.high, "low": self.low})


class Harness:
    def __init__(self, term: int = 1) -> None:
        self.inbox = Inbox()
        self.leader = executors.Leader(self.inbox)
        self.waiters = Waiters(term, self._respond)
        self.woken: list[int] = []
        self.tickets: dict[int, bytes] = {}
        self.now = 0.0

    def _respond(self, request: PendingRequest, value: tuple[bool, bytes]) -> None:
        queues, waiter, _ = request.operation
        is_woken, self.tickets[waiter] = value
        if is_woken and queues:
            self.woken.append(waiter)

    def poll(self, *waiters: int, queues: tuple[str, ...] = (LOW,)) -> None:
        for each in waiters:
            wait = Wait(queues, each, self.tickets.get(each, b""))
            self.waiters.add(PendingRequest(wait, executors.WRITER, None, print, 0), wait, self.leader.store, self.now)

    def run(self, code: str) -> None:
        self.leader.apply(self.inbox.run, code)
        self.pass_time(0)

    def pass_time(self, seconds: float) -> float:
        self.now += seconds
        return self.waiters.serve(self.leader.store, self.now)


def test_wakes_one_caller_per_item_oldest_first() -> None:
    harness = Harness()
    harness.poll(9, 3, 7, 1)
    harness.run("low.extend([1, 2])")
    harness.run("low.popleft()")
    harness.poll(9, queues=())
    assert harness.woken == [9, 3]
    harness.run("low.append(3)")
    assert harness.woken == [9, 3, 7]


def test_wakes_the_next_caller_if_the_first_is_silent_or_leaves() -> None:
    harness = Harness()
    harness.poll(1, 2, 3)
    harness.run("low.append(1)")
    assert (harness.pass_time(WAKEUP_TIMEOUT / 2), harness.woken) == (WAKEUP_TIMEOUT, [1])
    harness.pass_time(WAKEUP_TIMEOUT / 2)
    assert harness.woken == [1, 2]
    harness.poll(2, queues=())
    assert harness.woken == [1, 2, 3]
    assert harness.pass_time(WAKEUP_TIMEOUT) == math.inf


def test_caller_keeps_its_place_across_polls_and_leaders() -> None:
    old, new = Harness(), Harness(term=2)
    old.poll(3, 2)
    old.pass_time(WATCH_WAIT)
    new.tickets = old.tickets
    new.poll(1, 2, 3)
    new.run("low.extend([1, 2, 3])")
    assert (old.woken, new.woken) == ([], [3, 2, 1])


def test_any_of_several_queues_wakes_a_caller_once() -> None:
    harness = Harness()
    harness.poll(1, 2, 3, queues=(HIGH, LOW))
    harness.run("high.append(1), low.append(2)")
    assert harness.woken == [1, 2]


def test_nobody_waits_for_a_queue_that_is_gone() -> None:
    harness = Harness()
    harness.poll(1, queues=(LOW, "Inbox.removed"))
    assert (harness.woken, harness.pass_time(0)) == ([1], math.inf)


@pytest.mark.parametrize(
    ("stored", "code", "queues"),
    [
        ([], "low.popleft()", (LOW,)),
        ([], "low.pop()", (LOW,)),
        ([], "(high or low).popleft()", (HIGH, LOW)),
        ([], "high.append(1), low.popleft()", (LOW,)),
        ([], "len(low), [].pop()", ()),
        ([1], "low.popleft(), low.popleft()", ()),
        ([1], "low[1]", ()),
    ],
)
def test_error_names_the_queues_that_were_found_empty(stored: list[int], code: str, queues: tuple[str, ...]) -> None:
    harness = Harness()
    harness.run(f"low.extend({stored})")
    with pytest.raises(IndexError) as raised:
        harness.run(code)
    assert awaited_queues(raised.value) == queues
