"""Failure handling in `request_updates`, in virtual time."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from support.fake_peers import Frames, numbers
from support.session_driver import Driver
from zmqraft.client import UpdatesStream
from zmqraft.client.io import streams
from zmqraft.client.io.updates import Update
from zmqraft.client.io.waiting import InFlightLimit, run
from zmqraft.constants import ABSENT
from zmqraft.errors import RequestExpiredError, RequestTimeoutError
from zmqraft.protocol.schema import Protocols


class Source:
    """An endless iterable of updates that counts the items consumed."""

    def __init__(self) -> None:
        self.taken = 0

    def __iter__(self) -> Iterator[bytes]:
        for number in itertools.count():
            self.taken += 1
            yield b"%d" % number


def expired() -> Frames:
    return Protocols.REQUEST_UPDATE.encode_response(False, ABSENT)


class UnusedSignal:
    """The signal of a stream that never has to wait."""

    def set(self) -> None:
        """Do nothing."""

    async def wait(self, deadline: float = math.inf) -> bool:
        raise AssertionError("the stream would wait")


class InlineDriver:
    """Runs commands immediately, or collects them while ``deferred`` is a list."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.deferred: list[Callable[[float], object]] | None = None

    def new_signal(self) -> UnusedSignal:
        return UnusedSignal()

    def can_wait(self) -> bool:
        return True

    def call(self, command: Callable[[float], object]) -> None:
        if self.deferred is None:
            command(self.driver.now)
        else:
            self.deferred.append(command)

    call_if_open = call_from_finalizer = call_soon = call

    def run_deferred(self) -> None:
        deferred, self.deferred = self.deferred or [], None
        for command in deferred:
            command(self.driver.now)


class Harness:
    """An update stream with a full pipeline, on a session in virtual time."""

    def __init__(self, in_flight: int, *, deadlines_s: tuple[float, ...] = ()) -> None:
        self.driver = Driver.following()
        self.thread = InlineDriver(self.driver)
        self.source = Source()
        deadlines = iter(deadlines_s)

        def make(request_id: bytes | None, item: object) -> Update:
            return request_id, cast(bytes, item), self.driver.now + next(deadlines, 1e9), None

        thread = cast(Any, self.thread)
        self.limit = InFlightLimit(thread, 1000, 1000_000)
        source = streams.UpdateInput(iter(self.source))
        stream = streams.UpdatesStream(thread, self.driver.session, self.limit, source, make, in_flight)
        self.stream = UpdatesStream(stream)
        self.fill()

    def fill(self) -> None:
        run(self.stream._stream._fill())

    def assert_drained(self) -> None:
        assert self.driver.session.request_count == 0
        assert (self.limit.count, self.limit.size) == (0, 0)


class EmptiedByAnotherThread(deque[Any]):
    def __getitem__(self, position: Any) -> Any:
        item = super().__getitem__(position)
        self.clear()
        return item


class TestFailures:
    def test_tolerates_concurrent_removal_during_close(self) -> None:
        harness = Harness(1)
        harness.thread.deferred, harness.stream._stream._in_flight = [], 10
        harness.fill()
        pipeline = harness.stream._stream._pipeline
        pipeline._count_max, pipeline.queued = 10, EmptiedByAnotherThread(pipeline.queued)
        harness.thread.run_deferred()
        assert len(pipeline.batches) == 2

    def test_updates_after_failed_one_are_not_sent(self) -> None:
        harness = Harness(5, deadlines_s=(1000.0, 1000.0, 0.1))
        driver = harness.driver
        driver.advance(0.2)
        harness.fill()
        assert harness.source.taken == 5
        driver.find_leader()
        sent = driver.read()
        assert [message.arguments for message in sent] == [(b"0",), (b"1",)]
        for index, message in enumerate(sent, 1):
            driver.committed(message, index)
        assert [next(harness.stream), next(harness.stream)] == [1, 2]
        with pytest.raises(RequestTimeoutError):
            next(harness.stream)
        assert driver.read() == []
        harness.assert_drained()

    def test_updates_queued_during_failure_are_not_sent(self) -> None:
        harness = Harness(1)
        driver, thread, stream = harness.driver, harness.thread, harness.stream
        driver.find_leader()
        (sent,) = driver.read()
        thread.deferred = []
        stream._stream._in_flight = 3
        harness.fill()
        assert harness.source.taken == 3
        driver.reply_frames(sent, *expired())
        thread.run_deferred()
        driver.flush()
        assert driver.read() == []
        with pytest.raises(RequestExpiredError):
            next(stream)
        harness.assert_drained()

    def test_yields_earlier_indexes_before_error(self) -> None:
        harness = Harness(4)
        driver, stream = harness.driver, harness.stream
        driver.find_leader()
        sent = driver.read()
        assert [message.arguments for message in sent] == [(data,) for data in numbers(4)]
        driver.reply_frames(sent[2], *expired())
        assert driver.session.request_count == 2
        driver.committed(sent[3], 10)
        assert driver.session.counters.unknown_replies == 1
        driver.committed(sent[1], 8)
        driver.committed(sent[0], 7)
        assert [next(stream), next(stream)] == [7, 8]
        with pytest.raises(RequestExpiredError):
            next(stream)
        assert harness.source.taken == 4
        harness.assert_drained()

    def test_raises_error_of_earliest_update(self) -> None:
        harness = Harness(3)
        driver = harness.driver
        driver.find_leader()
        sent = driver.read()
        driver.reply_frames(sent[1], *expired())
        driver.reply_frames(sent[0], *expired())
        with pytest.raises(RequestExpiredError, match=sent[0].id.hex()):
            next(harness.stream)
        harness.assert_drained()
