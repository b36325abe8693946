"""The promises of docs/log-clients.md, "Ending a producer", for clients and peers, blocking and asyncio."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import signal
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.both_clients import until
from support.command import WAIT_TIMEOUT_S
from support.fake_peers import numbers
from support.local_cluster import SECRET, cluster_settings, free_url, wait_for
from support.process import run_program, run_python
from zmqraft._logging import LOG_QUEUE
from zmqraft.api import PeerHandle, StateMachineBase
from zmqraft.client import ZmqRaftClient
from zmqraft.client.io import submissions
from zmqraft.client.io.io_thread import SIGNAL_CHECK_INTERVAL_S, RequestFuture
from zmqraft.client.io.waiting import run
from zmqraft.errors import ClosedError, CommandError, RequestTimeoutError
from zmqraft.protocol import LogEntry
from zmqraft.server import build_peer


class Echo(StateMachineBase):
    def start(self, peer: PeerHandle) -> None:
        self.handle = peer

    def apply(self, entry: LogEntry) -> bytes:
        if entry.data == b"bad":
            raise CommandError("rejected")
        return entry.data


class Producer:
    """A client or peer behind one async interface. Unlike `both_clients.Proxy`, it never touches a future."""

    def __init__(self, kind: str, directory: Path) -> None:
        self._kind = kind
        self._directory = directory
        self.target: Any = None

    @contextlib.asynccontextmanager
    async def block(self, *, has_quorum: bool = True) -> AsyncIterator[None]:
        settings = cluster_settings(self._directory, 1 if has_quorum else 3)[0]
        is_asyncio = "asyncio" in self._kind
        async with contextlib.AsyncExitStack() as stack:
            if "peer" in self._kind:
                build = zmqraft.asyncio.build_peer if is_asyncio else build_peer
                self.target = build(settings, state_machine=lambda _: Echo())
            else:
                peer = stack.enter_context(build_peer(settings, state_machine=lambda _: Echo()))
                client_type = zmqraft.asyncio.ZmqRaftClient if is_asyncio else ZmqRaftClient
                self.target = client_type(peer.url, secret=SECRET)
            if is_asyncio:
                await stack.enter_async_context(self.target)
            else:
                stack.enter_context(self.target)
            yield

    async def submit(self, data: bytes) -> Any:
        return await finished(getattr(self.target, "peer", self.target).submit(data))

    async def flush(self, timeout: float | None = None) -> None:
        await finished(self.target.flush(timeout))


async def finished(value: Any) -> Any:
    return await value if inspect.iscoroutine(value) else value


@pytest.fixture(params=["client", "asyncio-client", "peer", "asyncio-peer"])
def producer(request: pytest.FixtureRequest, tmp_path: Path) -> Producer:
    return Producer(request.param, tmp_path)


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture) -> Callable[[], list[str]]:
    def read() -> list[str]:
        gc.collect()
        LOG_QUEUE.flush(WAIT_TIMEOUT_S)
        return [message for message in caplog.messages if "submitted" in message or "retrieved" in message]

    read()  # Earlier tests may have left failed futures.
    caplog.clear()
    return read


@pytest.fixture
def cut_off() -> Iterator[ZmqRaftClient]:
    with contextlib.closing(ZmqRaftClient(free_url())) as client:
        yield client


@pytest.mark.quick
def test_block_ends_with_flush(producer: Producer, warnings: Callable[[], list[str]]) -> None:
    async def scenario() -> None:
        async with producer.block():
            futures = [await producer.submit(data) for data in numbers(2000)]
        assert [future.result() for future in futures] == numbers(2000)

    asyncio.run(scenario())
    assert warnings() == []


def test_unretrieved_error_is_raised_once(producer: Producer) -> None:
    async def scenario() -> None:
        async with producer.block():
            futures = [await producer.submit(data) for data in (b"bad", b"bad", b"good")]
            with pytest.raises(CommandError):
                await producer.flush()
            assert all(future.done() for future in futures)
            await producer.flush()

    asyncio.run(scenario())


def test_dropped_errors_warn_at_bounded_rate_and_fail_the_block(
    producer: Producer, warnings: Callable[[], list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submissions, "_WARNING_INTERVAL_S", 1e9)

    async def scenario() -> None:
        async with producer.block():
            references = [weakref.ref(await producer.submit(b"bad")) for _ in range(50)]
            await until(lambda: not any(reference() for reference in references))
            await finished(producer.target.apply(b"good"))  # The I/O thread has now run the last finalizer.

    with pytest.raises(CommandError):
        asyncio.run(scenario())
    first, rest = warnings()
    assert "rejected" in first
    assert rest.startswith("49 more")


def test_retrieved_errors_are_not_reported(producer: Producer, warnings: Callable[[], list[str]]) -> None:
    waits: list[Callable[[Any], Awaitable[Any]]] = [
        asyncio.wrap_future,
        lambda future: asyncio.gather(asyncio.wrap_future(future)),
    ]

    async def scenario() -> None:
        async with producer.block():
            for wait in waits:
                with pytest.raises(CommandError):
                    await wait(await producer.submit(b"bad"))
            for retrieve in (*waits, lambda future: future.result()):
                future = await producer.submit(b"bad")
                await until(future.done)
                with pytest.raises(CommandError):
                    await retrieve(future)
            with pytest.raises(CommandError):
                await finished(producer.target.apply(b"bad"))
            future = await producer.submit(b"bad")
            future.add_done_callback(lambda done: done.exception())

    asyncio.run(scenario())
    assert warnings() == []


def test_timeout_keeps_updates_and_cancellation_is_no_failure(producer: Producer) -> None:
    async def scenario() -> None:
        async with producer.block(has_quorum=False):
            future = await producer.submit(b"event")
            with pytest.raises(RequestTimeoutError, match="1 submitted"):
                await producer.flush(0.01)
            assert future.cancel()

    asyncio.run(scenario())


@pytest.mark.parametrize("end", ["outage", "exception", "close"])
def test_abandoned_updates_are_counted(
    producer: Producer, warnings: Callable[[], list[str]], monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(submissions, "_EXIT_IDLE_TIMEOUT_S", 0.01)
    futures: list[Any] = []

    async def scenario() -> None:
        async with producer.block(has_quorum=False):
            futures.extend([await producer.submit(data) for data in numbers(3)])
            if end == "exception":
                raise KeyError
            if end == "close":
                await finished(producer.target.close())

    expectations: dict[str, Any] = {
        "outage": pytest.raises(RequestTimeoutError, match="3 submitted"),
        "exception": pytest.raises(KeyError),
        "close": contextlib.nullcontext(),
    }
    with expectations[end]:
        asyncio.run(scenario())
    assert isinstance(futures[0].exception(), ClosedError)
    futures.clear()
    (warning,) = warnings()
    assert "3 submitted" in warning


@pytest.mark.parametrize("producer", ["asyncio-client", "asyncio-peer"], indirect=True)
def test_cancelled_exit_closes(producer: Producer) -> None:
    async def scenario() -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout, producer.block(has_quorum=False):
                future = await producer.submit(b"event")
                timeout.reschedule(0)
        assert timeout.expired()
        assert isinstance(future.exception(), ClosedError)

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", ["client", "peer"])
def test_callback_cannot_flush_but_can_end_the_block(kind: str, cut_off: ZmqRaftClient, tmp_path: Path) -> None:
    refusal: Future[Exception] = Future()

    def callback(*_: object) -> None:
        try:
            target.flush()
        except RuntimeError as error:
            target.__exit__(None, None, None)
            refusal.set_result(error)

    with build_peer(cluster_settings(tmp_path, 3)[0]) as peer:
        target = peer if kind == "peer" else cut_off
        future = target.submit(b"event")
        schedule = peer.call_soon if kind == "peer" else cut_off._driver.call
        schedule(callback)
        assert "callback" in str(refusal.result(WAIT_TIMEOUT_S))
        assert isinstance(future.exception(WAIT_TIMEOUT_S), ClosedError)


def test_updates_of_state_machine_do_not_delay_exit(tmp_path: Path, warnings: Callable[[], list[str]]) -> None:
    machine = Echo()
    with build_peer(cluster_settings(tmp_path, 3)[0], state_machine=lambda _: machine):
        wait_for(lambda: hasattr(machine, "handle"), "the start")
        machine.handle.submit(b"event")
    assert warnings() == []


def test_block_of_failed_peer_reports_lost_updates(tmp_path: Path) -> None:
    def fail() -> None:
        raise OSError("broken")

    def produce() -> None:
        with build_peer(cluster_settings(tmp_path, 3)[0]) as peer:
            peer.submit(b"event")
            peer.call_soon(fail)
            peer.wait_closed()

    with pytest.raises(ClosedError, match="broken"):
        produce()


def test_signal_handler_does_not_hang(cut_off: ZmqRaftClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions, "HANDLER_WAIT_S", 0)
    cut_off.submit_update(b"event")
    previous = signal.signal(signal.SIGUSR1, lambda *_: cut_off.flush())
    try:
        with pytest.raises(RuntimeError, match="signal handler"):
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_only_the_parent_of_a_fork_warns_at_exit(tmp_path: Path) -> None:
    result = run_program("unflushed_producer", free_url(), cwd=tmp_path)
    output = result.stdout + result.stderr
    assert "the child cannot flush" in output
    assert "the child has left the block" in output
    assert output.count("3 submitted update(s)") == 1


def test_multiprocessing_worker_warns_at_exit(tmp_path: Path) -> None:
    code = f"""
import multiprocessing, zmqraft
produce = lambda: zmqraft.ZmqRaftClient("{free_url()}").submit_update(b"event")
multiprocessing.get_context("fork").Process(target=produce).start()
"""
    assert "1 submitted update(s)" in run_python(code, tmp_path).stderr


def test_exit_waits_while_updates_finish_but_not_for_later_ones() -> None:
    tracker = submissions.Submissions("client")
    futures = [tracker.track(RequestFuture[None]()) for _ in range(100)]

    class SlowCluster:
        """A signal in virtual time. During each wait, one update finishes and another is submitted."""

        wait_count = 0

        def set(self) -> None:
            pass

        async def wait(self, deadline: float = 0) -> bool:
            futures[self.wait_count].set_result(None)
            futures.append(tracker.track(RequestFuture[None]()))
            self.wait_count += 1
            return False

    cluster = SlowCluster()
    run(tracker.flush(cluster, lambda: cluster.wait_count * SIGNAL_CHECK_INTERVAL_S, None, is_exit=True))
    assert cluster.wait_count == 100
    tracker.close()


def test_only_one_dropped_error_is_kept() -> None:
    tracker = submissions.Submissions("client")
    references = []
    for _ in range(100):
        error = CommandError("rejected")
        references.append(weakref.ref(error))
        tracker.track(RequestFuture[None]()).set_exception(error)
    del error
    assert sum(reference() is not None for reference in references) == 1
    tracker.close()


@pytest.mark.parametrize("producer", ["client", "asyncio-client"], indirect=True)
def test_stream_that_is_never_iterated_warns(producer: Producer, warnings: Callable[[], list[str]]) -> None:
    async def scenario() -> None:
        async with producer.block():
            stream = producer.target.request_updates([b"sent"])
            assert await finished(next(stream) if isinstance(stream, Iterator) else anext(stream))
            del stream
            assert warnings() == []
            producer.target.request_updates([b"forgotten"])

    asyncio.run(scenario())
    [warning] = warnings()
    assert "request_updates()" in warning
