"""The direct path of sequential commands, and how a call gets from there back to the session."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import FrameType
from typing import Any

import pytest

from support.clusters.embedded import HOOKS, EmbeddedCluster, Item, Shop, TooManyError
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from zmqraft import Client, Peer, _process
from zmqraft import asyncio as aio
from zmqraft.client.io import io_thread
from zmqraft.errors import ClosedError, RequestTimeoutError
from zmqraft.replicated.agent import channel
from zmqraft.replicated.caller import direct
from zmqraft.server.engine import _queues

#: Seconds that never pass, so that a call leaves the path only for the reason under test.
FOREVER_S = 1e5
#: The files in which a blocking caller shares state with other threads.
SHARED_FILES = {direct.__file__, io_thread.__file__, _process.__file__, channel.__file__, _queues.__file__}


def set_direct_timeout(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    monkeypatch.setattr("zmqraft.replicated.caller.direct.DIRECT_TIMEOUT", seconds)
    monkeypatch.setattr("zmqraft.asyncio.direct.DIRECT_TIMEOUT", seconds)


@pytest.fixture(autouse=True)
def eager_path(monkeypatch: pytest.MonkeyPatch) -> None:
    set_direct_timeout(monkeypatch, FOREVER_S)
    monkeypatch.setattr(direct, "_STREAK_LENGTH", 1)
    monkeypatch.setattr(direct, "_IDLE_TIMEOUT", FOREVER_S)


class Caller(contextlib.ExitStack):
    """A blocking or asyncio client or peer, whose calls run in other threads."""

    def __init__(self, is_async: bool) -> None:
        super().__init__()
        self.is_async = is_async
        self.target: Any = Shop
        self._pool = ThreadPoolExecutor(8)
        self.callback(self._pool.shutdown)
        self._loop = asyncio.new_event_loop()
        self.callback(self._loop.close)
        thread = threading.Thread(target=self._loop.run_forever)
        thread.start()
        self.callback(thread.join)
        self.callback(self._loop.call_soon_threadsafe, self._loop.stop)

    def connect(self, cluster: EmbeddedCluster) -> None:
        async def create() -> aio.Client:
            return aio.Client(cluster.urls, **cluster.options())

        self._use(self._run(create).result() if self.is_async else Client(cluster.urls, **cluster.options()))

    def join(self, cluster: EmbeddedCluster, leader_id: str) -> None:
        """Become the member a."""
        cluster.start(ids="bc", wait=False)
        self.target = Shop()
        cluster.peers["a"] = peer = cluster.peer("a", self.target, aio.Peer if self.is_async else Peer)
        self._use(peer)
        self._run(peer.start).result(WAIT_TIMEOUT_S)
        cluster.elect(leader_id)

    def _use(self, handle: Any) -> None:
        self.handle = handle
        self.callback(self.close_handle)

    def _run(self, function: Callable[..., Any], *arguments: object) -> Future[Any]:
        if self.is_async:
            return asyncio.run_coroutine_threadsafe(function(*arguments), self._loop)
        return self._pool.submit(function, *arguments)

    def close_handle(self) -> None:
        self._run(self.handle.close).result(WAIT_TIMEOUT_S)

    @property
    def path(self) -> Any:
        return self.handle._channel.driver.direct_path

    def start(self, name: str, *arguments: object, timeout: float = math.inf) -> Future[Any]:
        return self._run(self.handle.options(timeout=timeout).apply, getattr(self.target, name), *arguments)

    def apply(self, name: str, *arguments: object, timeout: float = math.inf) -> Any:
        return self.start(name, *arguments, timeout=timeout).result(WAIT_TIMEOUT_S)

    def open_path(self) -> None:
        wait_for(lambda: (self.apply("add", 0), self.path.is_open)[1], "the direct path")


@pytest.fixture(params=["blocking", "asyncio"])
def caller(request: pytest.FixtureRequest) -> Iterator[Caller]:
    with Caller(request.param == "asyncio") as caller:
        yield caller


class Gate:
    """The hook ``gate``, which adds 1 to the total once the gate is open."""

    def __init__(self) -> None:
        self.is_reached, self.is_open = threading.Event(), threading.Event()

    def __call__(self, shop: Shop) -> int:
        self.is_reached.set()
        self.is_open.wait()
        return shop.add()


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Iterator[Gate]:
    monkeypatch.setitem(HOOKS, "gate", gate := Gate())
    yield gate
    gate.is_open.set()


def attach(caller: Caller, cluster: EmbeddedCluster, role: str) -> None:
    """Start the cluster, and open the path. The leader is a, unless that is the caller's role of follower."""
    if role == "client":
        cluster.start()
        cluster.elect("a")
        caller.connect(cluster)
    else:
        caller.join(cluster, "a" if role == "leader" else "b")
    caller.open_path()


@pytest.mark.parametrize("role", ["client", "leader", "follower"])
def test_calls_bypass_the_session_until_the_leader_changes(cluster: EmbeddedCluster, caller: Caller, role: str) -> None:
    attach(caller, cluster, role)
    session, submitted = caller.handle._channel.session, list[object]()
    submit = session.submit
    session.submit = lambda call, *now: submitted.append(call) or submit(call, *now)  # type: ignore[func-returns-value]
    totals = itertools.count(1)

    def bypasses_the_session() -> bool:
        submitted.clear()
        for total in itertools.islice(totals, 20):
            assert caller.apply("add") == total
            assert role == "client" or caller.target.total == total
        with pytest.raises(TooManyError):
            caller.apply("put", Item("pen", 100))
        return not submitted

    # The path closes for one call whenever the session reconnects, which it may still be doing.
    wait_for(bypasses_the_session, "a series of calls on the direct path")
    cluster.elect("c")
    assert caller.apply("add") == next(totals)
    caller.open_path()
    assert caller.apply("add") == next(totals)


@pytest.mark.parametrize("role", ["client", "leader"])
def test_slow_command_is_sent_again_and_runs_once(
    cluster: EmbeddedCluster, caller: Caller, gate: Gate, role: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_direct_timeout(monkeypatch, 0.05)
    attach(caller, cluster, role)

    def leaves_the_path() -> bool:
        caller.open_path()
        gate.is_open.clear()
        total, result = caller.apply("add", 0), caller.start("call", "gate")
        wait_for(lambda: caller.handle._channel.session._rpcs, "the session to take over")
        has_left = not caller.path.is_open
        gate.is_open.set()
        assert (result.result(WAIT_TIMEOUT_S), caller.apply("add")) == (total + 1, total + 2)
        return has_left

    # A call does not take the path while its session has other work.
    wait_for(leaves_the_path, "a slow call on the direct path")


def test_call_fails_over_when_the_connection_is_lost(cluster: EmbeddedCluster, caller: Caller, gate: Gate) -> None:
    cluster.start()
    cluster.elect("a")
    caller.connect(cluster)
    caller.open_path()
    result = caller.start("call", "gate")
    assert gate.is_reached.wait(WAIT_TIMEOUT_S)
    cluster.peers["a"].close()
    gate.is_open.set()
    assert (result.result(WAIT_TIMEOUT_S), caller.apply("add")) == (1, 2)


def test_call_times_out(single: EmbeddedCluster, caller: Caller, monkeypatch: pytest.MonkeyPatch) -> None:
    set_direct_timeout(monkeypatch, 0.05)
    single.start()
    caller.connect(single)
    caller.open_path()
    with single.stalled("a"), pytest.raises(RequestTimeoutError):
        caller.apply("add", 0, timeout=0.2)
    assert caller.apply("add") == 1


def test_call_waits_for_a_lagging_replica(
    cluster: EmbeddedCluster, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_direct_timeout(monkeypatch, 0.05)
    attach(caller, cluster, "follower")
    with cluster.stalled("a"):
        result = caller.start("add")
        wait_for(lambda: caller.handle._channel.session.is_waiting, "the session to take over")
        assert not result.done()
        with pytest.raises(RequestTimeoutError):
            caller.apply("add", 0, timeout=0.2)
    assert result.result(WAIT_TIMEOUT_S) == caller.target.total == 1


def test_close_fails_the_call_and_closes_the_connection(
    single: EmbeddedCluster, caller: Caller, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not caller.is_async:
        set_direct_timeout(monkeypatch, 0.2)
    single.start()
    caller.connect(single)
    caller.open_path()
    connection, result = caller.path._connection, caller.start("call", "gate")
    assert gate.is_reached.wait(WAIT_TIMEOUT_S)
    caller.close_handle()
    assert isinstance(result.exception(WAIT_TIMEOUT_S), ClosedError)
    assert connection.closed


def test_idle_path_returns_its_resources(
    single: EmbeddedCluster, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(direct, "_IDLE_TIMEOUT", 0.2)
    single.start()
    caller.connect(single)
    caller.open_path()
    # The path has borrowed one client session, so the call that opened it has needed another.
    wait_for(lambda: len(caller.handle._channel.session._idle_sessions) > 1, "the return of the client session")
    wait_for(lambda: caller.path._connection is None, "the connection to close")


def test_concurrent_callers_get_their_own_results(single: EmbeddedCluster, caller: Caller) -> None:
    single.start()
    caller.connect(single)
    totals = []
    for count in [1, 1, 1, 2, 1, 1, 8] * 10:
        totals += [each.result(WAIT_TIMEOUT_S) for each in [caller.start("add") for _ in range(count)]]
    assert sorted(totals) == [*range(1, 151)]


def test_cancelled_call_keeps_its_result_from_the_next(single: EmbeddedCluster, gate: Gate) -> None:
    with Caller(is_async=True) as caller:
        single.start()
        caller.connect(single)
        caller.open_path()
        cancelled = caller.start("call", "gate")
        assert gate.is_reached.wait(WAIT_TIMEOUT_S)
        cancelled.cancel()
        result = caller.start("add", 10)
        gate.is_open.set()
        assert (result.result(WAIT_TIMEOUT_S), caller.apply("add")) == (11, 12)


def call_with_handler(call: Callable[[], object], number: int, handler: Callable[[], object]) -> bool:
    """Run ``handler`` like a signal handler, before a line of `SHARED_FILES`. Return False if there are fewer."""
    lines = itertools.count()

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        if event == "line" and next(lines) == number:
            handler()
        return trace if frame.f_code.co_filename in SHARED_FILES else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        with contextlib.suppress(KeyboardInterrupt):
            call()
    finally:
        sys.settrace(previous)
    return next(lines) > number


@pytest.mark.parametrize("role", ["client", "leader"])
@pytest.mark.parametrize("is_interrupt", [True, False])
def test_signal_handler_can_run_anywhere(single: EmbeddedCluster, role: str, is_interrupt: bool) -> None:
    peer, shop = single.start()
    handle: Any = (single.client() if role == "client" else peer).options(timeout=math.inf)
    target, path = Shop if role == "client" else shop, handle._channel.driver.direct_path

    def check_result() -> bool:
        item = Item(f"item {next(numbers)}", 0)
        assert (handle.apply(target.put, item), handle.apply(target.put, item)) == (None, item)
        return bool(path.is_open)

    def interrupt() -> None:
        raise KeyboardInterrupt

    numbers = itertools.count()
    for line in itertools.count():
        wait_for(check_result, "the direct path")
        if not call_with_handler(lambda: handle.apply(target.add), line, interrupt if is_interrupt else check_result):
            break
    assert line > 20


@pytest.mark.parametrize("closes_path", [False, True])
def test_other_threads_continue_during_signal_handler(single: EmbeddedCluster, closes_path: bool) -> None:
    """Callers submit their work without a lock, so a signal handler that interrupts a call cannot deadlock."""
    peer, shop = single.start()
    handle: Any = peer.options(timeout=math.inf)
    path = handle._channel.driver.direct_path

    def open_path() -> bool:
        handle.apply(shop.add, 0)
        return bool(path.is_open)

    with ThreadPoolExecutor(1) as pool:
        for line in itertools.count():
            wait_for(open_path, "the direct path")
            if closes_path:
                path._routing = None
            if not call_with_handler(open_path, line, lambda: pool.submit(open_path).result(WAIT_TIMEOUT_S)):
                break
    assert line > 20
