"""How many updates a session keeps in flight, against a model of a leader with a disk and a state machine."""

from __future__ import annotations

import heapq
import itertools
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import pytest

from support.virtual.session_driver import PEERS, SECRET, Driver, Sent
from zmqraft.client.session.requests import Request, update_request
from zmqraft.constants import REQUEST_CONFIG, REQUEST_LOG_INFO, UPDATES
from zmqraft.protocol import Protocols
from zmqraft.protocol.packing import unpack

IN_FLIGHT_MAX = 2048
BATCH_COUNT = 512


class Leader:
    """Syncs and applies in groups, like the real one. Times are virtual seconds."""

    def __init__(self, entry_s: float, *, batch_s: float = 0.0, sync_s: float = 0.002, link_s: float = 0.0) -> None:
        self.now = 1000.0
        self.link_s = link_s
        self.last_index = 0
        self.disk = Stage(self, lambda _: self.sync_s, lambda update: self.machine.put(update))
        self.machine = Stage(self, lambda count: batch_s + count * self.entry_s, lambda update: update[1]())
        self.entry_s = entry_s
        self.sync_s = sync_s
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()

    def later(self, seconds: float, function: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._numbers), function))

    def run(self, seconds: float) -> tuple[float, float]:
        """Return the applied entries per second, and the longest backlog of the state machine, in seconds."""
        end, first_index, backlog_max = self.now + seconds, self.machine.index, 0
        while self._events and self._events[0][0] <= end:
            self.now, _, function = heapq.heappop(self._events)
            function()
            backlog_max = max(backlog_max, self.disk.index - self.machine.index)
        self.now = end
        return (self.machine.index - first_index) / seconds, backlog_max * self.entry_s

    def receive(self, client: Importer, message: Sent) -> None:
        def reply(protocol, *values) -> None:
            self.later(self.link_s, partial(client.receive, message, protocol, *values))

        if message.type == REQUEST_CONFIG:
            reply(Protocols.REQUEST_CONFIGURATION, True, "1", PEERS, "cluster", 1000)
        elif message.type == REQUEST_LOG_INFO:
            indexes = (self.machine.index, self.disk.index, self.last_index)
            reply(Protocols.REQUEST_LOG_STATUS, True, "1", 1, 1, *indexes, 0, 0)
        else:
            self.last_index += len(unpack(0, *message.arguments[:2])) if message.type == UPDATES else 1
            self.disk.put((self.last_index, partial(reply, Protocols.REQUEST_UPDATE, True, self.last_index)))


class Stage:
    """Handles everything that waits for it as one group."""

    def __init__(self, leader: Leader, seconds: Callable[[int], float], on_done: Callable) -> None:
        self.index = 0
        self._leader, self._seconds, self._on_done = leader, seconds, on_done
        self._waiting: deque = deque()
        self._is_busy = False

    def put(self, update) -> None:
        self._waiting.append(update)
        if not self._is_busy:
            self._is_busy = True
            self._leader.later(0, self._begin)

    def _begin(self) -> None:
        group, self._waiting = self._waiting, deque()
        self._is_busy = bool(group)
        if group:
            self._leader.later(self._seconds(group[-1][0] - self.index), partial(self._finish, group))

    def _finish(self, group) -> None:
        self.index = group[-1][0]
        for update in group:
            self._on_done(update)
        self._begin()


class Importer:
    """A session that always has updates to send. It is also their sink."""

    def __init__(self, leader: Leader, count_max: int = IN_FLIGHT_MAX) -> None:
        self.leader = leader
        self.driver = Driver.following()
        self.driver.session.detector.base_timeout_s = 60.0  # The model never replies "accepted".
        self.confirmed_count = 0
        self._batch_count = min(BATCH_COUNT, count_max)
        self._free_count = count_max
        self._sent_at = 0.0
        self._tick()

    def _tick(self) -> None:
        self.driver.advance(self.leader.now - self.driver.now)
        self._send()
        self.leader.later(0.02, self._tick)

    def _send(self) -> None:
        while self._free_count >= self._batch_count:
            self._free_count -= self._batch_count
            request = update_request(SECRET, [None] * self._batch_count, [b"x"] * self._batch_count)
            request.sink = self
            self.driver.start(request)
        for message in self.driver.read():
            self._sent_at = max(self._sent_at + 1e-4, self.leader.now)  # One message leaves after the other.
            self.leader.later(
                self._sent_at - self.leader.now + self.leader.link_s, partial(self.leader.receive, self, message)
            )

    def receive(self, message: Sent, protocol, *values) -> None:
        self.driver.now = self.leader.now
        self.driver.reply(message, protocol, *values)
        self._send()

    def set_result(self, result: int | range) -> None:
        count = len(result) if isinstance(result, range) else 1
        self.confirmed_count += count
        self._free_count += count

    def split(self, requests: Sequence[Request]) -> Sequence[Request]:
        for request in requests:
            request.sink = self
        return requests


def steady_rate(leader: Leader, *, has_window: bool) -> float:
    importer = Importer(leader)
    if not has_window:
        importer.driver.session.lift_window(leader.now)
    leader.run(8)
    return leader.run(12)[0]


@pytest.mark.quick("0.002-0.0")
@pytest.mark.parametrize(("entry_s", "link_s"), [(0.002, 0.0), (0.002, 0.035), (0.0005, 0.0), (0.01, 0.0)])
def test_slow_state_machine_has_a_short_backlog_and_stays_busy(entry_s: float, link_s: float) -> None:
    leader = Leader(entry_s, link_s=link_s)
    Importer(leader)
    assert leader.run(2)[1] < 1.2
    rate, backlog_s = leader.run(20)
    assert rate * entry_s > 0.9
    assert backlog_s < 1.2


@pytest.mark.slow
def test_backlog_does_not_creep_with_time_or_later_clients() -> None:
    leader = Leader(0.002)
    importers = []
    for _ in range(4):
        importers.append(Importer(leader))
        leader.run(10)
    leader.run(60)
    before = [each.confirmed_count for each in importers]
    assert leader.run(60)[1] < 1.5
    shares = [each.confirmed_count - count for each, count in zip(importers, before, strict=True)]
    assert min(shares) > max(shares) / 2


def test_burst_beside_an_import_is_confirmed_soon() -> None:
    leader = Leader(0.002)
    Importer(leader)
    leader.run(5)
    burst = Importer(leader, count_max=200)
    leader.run(3)
    assert burst.confirmed_count >= 200


@pytest.mark.slow
@pytest.mark.parametrize("delays", [{"sync_s": 0.6}, {"batch_s": 0.6}, {"link_s": 0.035}, {"link_s": 0.4}], ids=str)
def test_fixed_delay_costs_no_rate(delays: dict[str, float]) -> None:
    limited, unlimited = (steady_rate(Leader(1e-5, **delays), has_window=each) for each in (True, False))
    assert limited >= 0.93 * unlimited


@pytest.mark.slow
def test_disk_that_becomes_slow_costs_no_rate() -> None:
    leader = Leader(1e-4)
    Importer(leader)
    leader.run(1)
    leader.sync_s = 0.6
    leader.run(5)
    assert leader.run(12)[0] >= 0.9 * IN_FLIGHT_MAX / (2 * leader.sync_s)


@pytest.mark.slow
def test_state_machine_that_becomes_slow_and_fast_again() -> None:
    leader = Leader(1e-4)
    Importer(leader)
    leader.run(1)
    leader.entry_s = 0.002
    leader.run(10)
    assert leader.run(5)[1] < 1.2
    leader.entry_s = 1e-4
    leader.run(1)
    assert leader.run(1)[0] > 9000


def test_lifted_window_sends_everything() -> None:
    leader = Leader(0.002)
    importer = Importer(leader)
    leader.run(0.9)
    assert leader.last_index < 1000
    importer.driver.session.lift_window(leader.now)
    leader.run(0.2)
    assert leader.last_index >= IN_FLIGHT_MAX
