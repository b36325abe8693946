"""Writers behind a slow state machine, in virtual time: their rate, their connection, and their failover."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from unittest.mock import Mock

import pytest

from support.virtual.session_driver import PEERS, SECRET, TIMEOUT_S, URLS, Driver, Sent
from zmqraft.client import ClientOptions
from zmqraft.client.io.producer import Pipeline
from zmqraft.client.io.requester import BatchingQueue, Requester, RequestFutureBase
from zmqraft.client.session.requests import update_request
from zmqraft.constants import READ_INDEX, REQUEST_CONFIG, REQUEST_LOG_INFO, UPDATES
from zmqraft.protocol import Protocols
from zmqraft.protocol.packing import unpack
from zmqraft.server.engine.clients.requests import ACCEPT_AFTER

IN_FLIGHT_MAX = 256
STEP_S = 0.02


class Cluster:
    """The peers of a session. Peer 1 leads, and commits at once. It applies all that waits as one batch."""

    def __init__(self, batch_s: float) -> None:
        self.driver = Driver.following()
        self.session = self.driver.session
        self.has_quorum = True
        self.is_leader = True
        self.loses_confirmations = False
        self.last_index = 0
        self.last_applied = 0
        self.transmission_count = 0
        self._batch_s = batch_s
        self._batch_end: tuple[float, int] | None = None
        self._indexes: dict[bytes, int] = {}
        #: The number of the link that gets the replies to each update, by message id.
        self._waiting: dict[bytes, int] = {}
        self._accept_at: dict[bytes, float] = {}

    def run(self, seconds: float, write: Callable[[], object] = lambda: None) -> None:
        for _ in range(round(seconds / STEP_S)):
            write()
            while messages := self.driver.read():
                for message in messages:
                    self._receive(message)
            self._apply()
            self._reply_to_updates()
            self.driver.advance(STEP_S)

    def _receive(self, message: Sent) -> None:
        reply = partial(self.driver.reply, message)
        if message.type == REQUEST_CONFIG:
            reply(Protocols.REQUEST_CONFIGURATION, message.url == URLS["1"], "1", PEERS, "cluster")
        elif message.type == REQUEST_LOG_INFO:
            indexes = (self.last_applied, self.last_index, self.last_index)
            reply(Protocols.REQUEST_LOG_STATUS, True, "1", 1, 1, *indexes, 0, 0)
        elif message.type != READ_INDEX:
            self._append(message)
        elif not self.is_leader:
            reply(Protocols.READ_INDEX, None, "2")
        elif self.has_quorum:
            reply(Protocols.READ_INDEX, self.last_index)

    def _append(self, message: Sent) -> None:
        self.transmission_count += 1
        self._waiting[message.id] = self.session.link.number
        self._accept_at[message.id] = self.driver.now
        if message.id not in self._indexes:
            self.last_index += len(unpack(0, *message.arguments[:2])) if message.type == UPDATES else 1
            self._indexes[message.id] = self.last_index
            self._accept_at[message.id] += ACCEPT_AFTER

    def _apply(self) -> None:
        if self._batch_end is not None and self._batch_end[0] <= self.driver.now:
            _, self.last_applied = self._batch_end
            self._batch_end = None
        if self._batch_end is None and self.last_applied < self.last_index:
            self._batch_end = (self.driver.now + self._batch_s, self.last_index)

    def _reply_to_updates(self) -> None:
        for message_id, link_number in [*self._waiting.items()]:
            if link_number != self.session.link.number:
                del self._waiting[message_id]
            elif self._indexes[message_id] <= self.last_applied:
                del self._waiting[message_id]
                if not self.loses_confirmations:
                    self.driver.committed(message_id, self._indexes[message_id])
            elif self._accept_at[message_id] <= self.driver.now:
                self._accept_at[message_id] = math.inf
                self.driver.accepted(message_id)


class UpdateFuture(RequestFutureBase, Future[int]):
    pass


def fill_producer(requester: Requester) -> Callable[[], None]:
    pipeline = Pipeline(requester)
    pipeline.on_notice()  # Otherwise, its lost updates would change the exit status of pytest.

    def fill() -> None:
        while pipeline.try_put((None, b"event")):
            pass

    return fill


def fill_client(requester: Requester) -> Callable[[], None]:
    queue = BatchingQueue(requester, partial(update_request, SECRET))

    def fill() -> None:
        while requester.limit.take(1024):
            future = UpdateFuture()
            future.owner = queue
            queue.put((None, b"event", math.inf, future))

    return fill


#: Returns a function that keeps as many updates pending as a writer on this cluster accepts.
Importer = Callable[[Cluster], Callable[[], None]]


@pytest.fixture(params=[fill_producer, fill_client])
def importer(request: pytest.FixtureRequest) -> Iterator[Importer]:
    steps: deque[Callable[[float], None]] = deque()
    requesters = []

    def start(cluster: Cluster) -> Callable[[], None]:
        thread = Mock(post=steps.append, call_soon=steps.append)
        requesters.append(Requester(cluster.session, thread, ClientOptions(in_flight_max=IN_FLIGHT_MAX), "a writer"))
        fill = request.param(requesters[-1])

        def write() -> None:
            fill()
            while steps:
                steps.popleft()(cluster.driver.now)

        return write

    yield start
    for requester in requesters:
        requester.close()


@pytest.mark.parametrize("batch_s", [0.3, 1.0, 3.0])
def test_each_slow_batch_is_full(importer: Importer, batch_s: float) -> None:
    cluster = Cluster(batch_s)
    cluster.run(4 * (batch_s + 4 * STEP_S), importer(cluster))
    assert cluster.last_applied == 4 * IN_FLIGHT_MAX


def test_updates_are_not_held_back(importer: Importer) -> None:
    """The leader commits what it has received, even if the writer's process ends."""
    cluster = Cluster(batch_s=math.inf)
    cluster.run(STEP_S, importer(cluster))
    assert cluster.last_index == IN_FLIGHT_MAX


@pytest.mark.parametrize(("batch_s", "transmission_count"), [(1.5, 1), (9.0, 2)])
def test_leader_with_a_quorum_keeps_its_connection(batch_s: float, transmission_count: int) -> None:
    """On a new connection, the session's queries would start over at the end of the backlog."""
    cluster = Cluster(batch_s)
    update = cluster.driver.update()
    cluster.run(batch_s + 2 * STEP_S)
    assert update.result == 1
    assert cluster.driver.links == [URLS["1"]]
    assert cluster.transmission_count == transmission_count


@pytest.mark.parametrize(("isolated_at", "is_busy"), [*itertools.product([0.2, 0.5, 0.9, 3.3], [False, True])])
def test_lost_quorum_starts_a_failover_within_the_timeout(isolated_at: float, is_busy: bool) -> None:
    cluster = Cluster(batch_s=math.inf)
    cluster.driver.update()
    write = cluster.driver.update if is_busy else lambda: None
    cluster.run(isolated_at, write)
    assert not cluster.driver.polled
    assert cluster.session.counters.searches == 0
    cluster.has_quorum = False
    cluster.run(TIMEOUT_S + 2 * STEP_S, write)
    assert cluster.driver.polled or cluster.session.counters.searches
    cluster.run(TIMEOUT_S / 3, write)
    assert cluster.session.counters.searches == 1


def test_deposed_leader_redirects_the_probe() -> None:
    cluster = Cluster(batch_s=math.inf)
    cluster.driver.update()
    cluster.run(1.0)
    cluster.is_leader = False
    cluster.run(TIMEOUT_S / 2)
    assert cluster.driver.links[:2] == [URLS["1"], URLS["2"]]
    assert cluster.session.counters.searches == 0


def test_lost_confirmation_is_requested_again() -> None:
    cluster = Cluster(batch_s=1.0)
    cluster.loses_confirmations = True
    update = cluster.driver.update()
    cluster.run(1.1)
    assert update.pending
    cluster.loses_confirmations = False
    cluster.run(2.0)
    assert update.result == 1
