"""What `request_updates` sends if an update fails, in virtual time."""

from __future__ import annotations

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, cast

import pytest

from support.fake_peers import Frames
from support.session_driver import Driver
from zmqraft.client import UpdatesStream
from zmqraft.client.io import streams
from zmqraft.client.io.updates import Update
from zmqraft.client.io.waiting import InFlightLimit, run
from zmqraft.constants import ABSENT
from zmqraft.errors import (
    RequestExpiredError,
    RequestTimeoutError,
)
from zmqraft.protocol.schema import Protocols


class Source:
    """An endless iterable of updates that counts how many were taken."""

    def __init__(self) -> None:
        self.taken = 0

    def __iter__(self) -> Iterator[bytes]:
        for number in itertools.count():
            self.taken += 1
            yield b"%d" % number


def numbers(count: int) -> list[bytes]:
    return [b"%d" % number for number in range(count)]


def expired() -> Frames:
    return Protocols.REQUEST_UPDATE.encode_response(False, ABSENT)


class UnusedSignal:
    """The signal of a stream that never has to wait."""

    def set(self) -> None:
        """Do nothing."""

    async def wait(self, deadline: float = math.inf) -> bool:
        raise AssertionError("the stream would wait")


class InlineDriver:
    """Runs commands in virtual time: at once, or later if ``held`` is a list."""

    def __init__(self, driver: Driver) -> None:
        self.driver = driver
        self.held: list[Callable[[float], object]] | None = None

    def new_signal(self) -> UnusedSignal:
        return UnusedSignal()

    def can_wait(self) -> bool:
        return True

    def call(self, command: Callable[[float], object]) -> None:
        if self.held is None:
            command(self.driver.now)
        else:
            self.held.append(command)

    call_if_open = call_from_collector = call_soon = call

    def let_go(self) -> None:
        held, self.held = self.held or [], None
        for command in held:
            command(self.driver.now)


class Virtual:
    """A stream over a session in virtual time, with as many updates in flight as allowed."""

    def __init__(self, in_flight: int, *, deadlines_s: tuple[float, ...] = ()) -> None:
        self.driver = Driver.following()
        self.thread = InlineDriver(self.driver)
        self.source = Source()
        deadlines = iter(deadlines_s)

        def make(item: object) -> Update:
            return None, cast(bytes, item), self.driver.now + next(deadlines, 1e9), None

        thread = cast(Any, self.thread)
        self.limit = InFlightLimit(thread, 1000, 1000_000)
        source = streams.Source(iter(self.source))
        stream = streams.UpdatesStream(thread, self.driver.session, self.limit, source, make, in_flight)
        self.stream = UpdatesStream(stream)
        self.fill()

    def fill(self) -> None:
        run(self.stream._async_stream._fill())

    def check_nothing_is_left(self) -> None:
        assert self.driver.session.request_count == 0
        assert (self.limit.count, self.limit.size) == (0, 0)


class EmptiedByAnotherThread(deque[Any]):
    def __getitem__(self, position: Any) -> Any:
        item = super().__getitem__(position)
        self.clear()
        return item


class TestWhatIsSent:
    def test_another_thread_may_remove_updates_while_the_client_is_closed(self) -> None:
        virtual = Virtual(1)
        virtual.thread.held, virtual.stream._stream._in_flight = [], 10
        virtual.fill()
        pipeline = virtual.stream._stream._pipeline
        pipeline._count_max, pipeline._updates = 10, EmptiedByAnotherThread(pipeline._updates)
        virtual.thread.let_go()
        assert len(pipeline.batches) == 2

    def test_updates_behind_a_failed_one_are_not_sent(self) -> None:
        virtual = Virtual(5, deadlines_s=(1000.0, 1000.0, 0.1))
        driver = virtual.driver
        driver.advance(0.2)
        virtual.fill()
        assert virtual.source.taken == 5
        driver.find_leader()
        sent = driver.read()
        assert [message.arguments for message in sent] == [(b"0",), (b"1",)]
        for index, message in enumerate(sent, 1):
            driver.committed(message, index)
        assert [next(virtual.stream), next(virtual.stream)] == [1, 2]
        with pytest.raises(RequestTimeoutError):
            next(virtual.stream)
        assert driver.read() == []
        virtual.check_nothing_is_left()

    def test_updates_that_start_only_after_the_failure_are_not_sent(self) -> None:
        virtual = Virtual(1)
        driver, thread, stream = virtual.driver, virtual.thread, virtual.stream
        driver.find_leader()
        (sent,) = driver.read()
        thread.held = []
        stream._stream._in_flight = 3
        virtual.fill()
        assert virtual.source.taken == 3
        driver.reply_frames(sent, *expired())
        thread.let_go()
        driver.flush()
        assert driver.read() == []
        with pytest.raises(RequestExpiredError):
            next(stream)
        virtual.check_nothing_is_left()

    def test_earlier_updates_return_their_indexes_first(self) -> None:
        virtual = Virtual(4)
        driver, stream = virtual.driver, virtual.stream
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
        assert virtual.source.taken == 4
        virtual.check_nothing_is_left()

    def test_the_first_of_two_failures_counts(self) -> None:
        virtual = Virtual(3)
        driver = virtual.driver
        driver.find_leader()
        sent = driver.read()
        driver.reply_frames(sent[1], *expired())
        driver.reply_frames(sent[0], *expired())
        with pytest.raises(RequestExpiredError, match=sent[0].id.hex()):
            next(virtual.stream)
        virtual.check_nothing_is_left()
