"""The promises of docs/log-clients.md, "Shutting down", for the futures of clients and peers."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import signal
import threading
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.clusters.both_clients import until
from support.clusters.local_cluster import SECRET, cluster_settings, free_url, wait_for
from support.command import WAIT_TIMEOUT_S
from support.network.fake_peers import fake_peers, numbers
from support.process import run_program, run_python
from support.trackers import bare_tracker
from zmqraft._logging import LOG_QUEUE
from zmqraft._process import SIGNAL_CHECK_INTERVAL_S
from zmqraft.api import PeerHandle, StateMachineBase
from zmqraft.client import ZmqRaftClient
from zmqraft.client.io import endings, submissions
from zmqraft.client.io.waiting import run
from zmqraft.errors import ClosedError, CommandError, DiskFullError, RequestTimeoutError
from zmqraft.protocol import LogEntry, Protocols
from zmqraft.server import build_peer


class Echo(StateMachineBase):
    def __init__(self) -> None:
        super().__init__()
        self.may_finish = threading.Event()

    def start(self, peer: PeerHandle) -> None:
        self.handle = peer

    def apply(self, entry: LogEntry) -> bytes:
        if entry.data == b"bad":
            raise CommandError("rejected")
        if entry.data == b"slow":
            self.may_finish.wait(WAIT_TIMEOUT_S)
        return entry.data


class Submitter:
    """A client or peer behind one async interface. Unlike `both_clients.Proxy`, it never touches a future."""

    def __init__(self, kind: str, directory: Path) -> None:
        self._kind = kind
        self._directory = directory
        self.machine = Echo()
        self.target: Any = None

    @contextlib.asynccontextmanager
    async def block(self, *, has_quorum: bool = True) -> AsyncIterator[None]:
        settings = cluster_settings(self._directory, 1 if has_quorum else 3)[0]
        is_asyncio = "asyncio" in self._kind
        async with contextlib.AsyncExitStack() as stack:
            if "peer" in self._kind:
                build = zmqraft.asyncio.build_peer if is_asyncio else build_peer
                self.target = build(settings, state_machine=lambda _: self.machine)
            else:
                peer = stack.enter_context(build_peer(settings, state_machine=lambda _: self.machine))
                client_type = zmqraft.asyncio.ZmqRaftClient if is_asyncio else ZmqRaftClient
                self.target = client_type(peer.url, secret=SECRET)
            if is_asyncio:
                await stack.enter_async_context(self.target)
            else:
                stack.enter_context(self.target)
            yield

    async def submit(self, data: bytes) -> Any:
        return await finished(getattr(self.target, "peer", self.target).submit(data))


async def finished(value: Any) -> Any:
    return await value if inspect.iscoroutine(value) else value


@pytest.fixture(params=["client", "asyncio-client", "peer", "asyncio-peer"])
def submitter(request: pytest.FixtureRequest, tmp_path: Path) -> Submitter:
    return Submitter(request.param, tmp_path)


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
    client = ZmqRaftClient(free_url())
    yield client
    client.close(wait=False)


@pytest.mark.quick
def test_block_waits_for_its_updates(submitter: Submitter, warnings: Callable[[], list[str]]) -> None:
    async def scenario() -> None:
        async with submitter.block():
            futures = [await submitter.submit(data) for data in numbers(2000)]
        assert [future.result() for future in futures] == numbers(2000)

    asyncio.run(scenario())
    assert warnings() == []


@pytest.mark.quick
def test_close_waits_for_its_updates(submitter: Submitter, warnings: Callable[[], list[str]]) -> None:
    async def scenario() -> None:
        async with submitter.block():
            futures = [await submitter.submit(data) for data in numbers(2000)]
            await finished(submitter.target.close())
            assert all(future.done() for future in futures)
        assert [future.result() for future in futures] == numbers(2000)

    asyncio.run(scenario())
    assert warnings() == []


@pytest.mark.quick
def test_close_raises_only_for_a_lost_update_that_was_pending() -> None:
    class Failing:
        """A signal during whose wait the updates fail, and a later one is submitted."""

        def set(self) -> None:
            pass

        async def wait(self, deadline: float = 0) -> bool:
            tracker.track(submissions.SubmittedFuture(tracker))
            for future, error in pending:
                future.set_exception(error)
            return True

    for errors in ([CommandError("rejected")], [CommandError("rejected"), DiskFullError("pending")]):
        tracker = bare_tracker()
        tracker.track(submissions.SubmittedFuture(tracker)).set_exception(DiskFullError("earlier"))
        pending = [(tracker.track(submissions.SubmittedFuture(tracker)), error) for error in errors]
        with pytest.raises(DiskFullError, match="pending") if len(errors) > 1 else contextlib.nullcontext():
            run(tracker.finish(Failing(), lambda: 0.0))
        for future, _ in pending:
            future.exception()
        tracker.close()


@pytest.mark.parametrize("end", ["close", "exception"])
def test_updates_are_sent_while_the_state_machine_is_busy(submitter: Submitter, end: str) -> None:
    def finish_once_committed() -> None:
        url = getattr(submitter.target, "url", None) or submitter.target._session.peer_urls[0]
        with ZmqRaftClient(url, secret=SECRET) as client:
            wait_for(lambda: client.request_log_info().commit_index > 1000, "all updates")
        submitter.machine.may_finish.set()

    async def scenario() -> None:
        with contextlib.suppress(KeyError):
            async with submitter.block():
                futures = [await submitter.submit(data) for data in [b"slow", *numbers(1000)]]
                watcher = pool.submit(finish_once_committed)
                if end == "exception":
                    raise KeyError
                await finished(submitter.target.close())
        watcher.result()
        assert futures[-1].result() == numbers(1000)[-1]

    with ThreadPoolExecutor() as pool:
        asyncio.run(scenario())


@pytest.mark.parametrize("error", [KeyError(), SystemExit(0), GeneratorExit()], ids=repr)
def test_block_waits_after_exception(submitter: Submitter, error: BaseException) -> None:
    async def scenario() -> None:
        with contextlib.suppress(type(error)):
            async with submitter.block():
                futures = [await submitter.submit(data) for data in numbers(100)]
                raise error
        assert [future.result() for future in futures] == numbers(100)

    asyncio.run(scenario())


@pytest.mark.parametrize(("status", "raised"), [(0, CommandError), (1, SystemExit)])
def test_unretrieved_error_is_raised_or_logged(
    warnings: Callable[[], list[str]], status: int, raised: type[BaseException]
) -> None:
    tracker = bare_tracker()
    future = tracker.track(submissions.SubmittedFuture(tracker))
    future.set_exception(CommandError("rejected"))
    with pytest.raises(CommandError) if raised is CommandError else contextlib.nullcontext():
        tracker.end_block_in_thread(SystemExit(status), lambda: True)
    del future
    assert len(warnings()) == (raised is SystemExit)


@pytest.mark.quick("False")
@pytest.mark.parametrize("is_dropped", [False, True])
def test_lost_update_comes_before_command_error(is_dropped: bool) -> None:
    tracker = bare_tracker()
    futures = []
    for error in (CommandError("rejected"), DiskFullError("full"), CommandError("rejected")):
        futures.append(tracker.track(submissions.SubmittedFuture(tracker)))
        futures[-1].set_exception(error)
        if is_dropped:
            futures.clear()
    with pytest.raises(DiskFullError):
        tracker.end_block_in_thread(None, lambda: True)
    tracker.close()


def test_slow_state_machine_is_no_outage(submitter: Submitter, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions, "SIGNAL_CHECK_INTERVAL_S", 0.01)
    poll = submissions.LeaderCheck.poll
    answers = []

    def record(check: submissions.LeaderCheck) -> bool:
        answers.append(poll(check))
        if sum(answers) == 3:
            submitter.machine.may_finish.set()
        return answers[-1]

    async def scenario() -> None:
        async with submitter.block():
            await submitter.submit(b"slow")

    monkeypatch.setattr(submissions.LeaderCheck, "poll", record)
    asyncio.run(scenario())
    assert sum(answers) >= 3


def test_leader_without_quorum_is_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submissions, "SIGNAL_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(submissions, "_OUTAGE_TIMEOUT_S", 0.2)
    uncommitted = Protocols.REQUEST_LOG_INFO.encode_response(True, "1", 1, 1, 5, 5, 6, 0, 0)
    with fake_peers(1, secret=b"") as peers:
        peers["1"].script[b"="] = lambda _: [Protocols.REQUEST_UPDATE.encode_response(True)]
        peers["1"].script[b"%"] = lambda _: [uncommitted]
        client = ZmqRaftClient(peers.urls)
        assert client.request_log_info().is_leader
        with pytest.raises(RequestTimeoutError, match="no leader has accepted"), client:
            client.submit_update(b"event")


class VirtualWait:
    """A signal in virtual time. Its update finishes after a minute, and its first wait may be interrupted."""

    def __init__(self, interruption: BaseException | None = None) -> None:
        self.now = 0.0
        self._interruptions = [interruption] if interruption else []
        self._tracker = bare_tracker()
        self._future = self._tracker.track(submissions.SubmittedFuture(self._tracker))

    def set(self) -> None:
        pass

    async def wait(self, deadline: float = 0) -> bool:
        if self._interruptions:
            raise self._interruptions.pop()
        self.now = deadline
        if self.now >= 60:
            self._future.set_result(None)
        return False

    def end_block(self, *, has_leader: bool) -> None:
        with contextlib.closing(self._tracker):
            run(self._tracker.end_block(None, lambda: has_leader, self, lambda: self.now))


def test_wait_under_a_leader_has_no_limit_and_is_logged(
    warnings: Callable[[], list[str]], caplog: pytest.LogCaptureFixture
) -> None:
    VirtualWait().end_block(has_leader=True)
    assert warnings() == []
    assert caplog.text.count("is waiting for 1 update(s)") == 1


@pytest.mark.quick("interruption3-KeyboardInterrupt-0", "None-RequestTimeoutError-10")
@pytest.mark.parametrize(
    ("interruption", "raised", "seconds"),
    [
        (None, RequestTimeoutError, 10),
        (SystemExit(0), RequestTimeoutError, 10),
        (SystemExit(1), SystemExit, 10),
        (KeyboardInterrupt(), KeyboardInterrupt, 0),
    ],
)
def test_outage_or_interruption_limits_the_wait(
    interruption: BaseException | None, raised: type[BaseException], seconds: int
) -> None:
    wait = VirtualWait(interruption)
    with pytest.raises(raised):
        wait.end_block(has_leader=interruption is not None)
    assert wait.now == seconds


def test_dropped_errors_warn_at_bounded_rate_and_fail_the_block(
    submitter: Submitter, warnings: Callable[[], list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submissions, "_WARNING_INTERVAL_S", 1e9)

    async def scenario() -> None:
        async with submitter.block():
            references = [weakref.ref(await submitter.submit(b"bad")) for _ in range(50)]
            await until(lambda: not any(reference() for reference in references))
            await finished(submitter.target.apply(b"good"))  # The I/O thread has now run the last finalizer.

    with pytest.raises(CommandError):
        asyncio.run(scenario())
    first, rest = warnings()
    assert "rejected" in first
    assert rest.startswith("49 more")


def test_retrieved_errors_are_not_reported(submitter: Submitter, warnings: Callable[[], list[str]]) -> None:
    waits: list[Callable[[Any], Awaitable[Any]]] = [
        asyncio.wrap_future,
        lambda future: asyncio.gather(asyncio.wrap_future(future)),
    ]

    async def scenario() -> None:
        async with submitter.block():
            for wait in waits:
                with pytest.raises(CommandError):
                    await wait(await submitter.submit(b"bad"))
            for retrieve in (*waits, lambda future: future.result()):
                future = await submitter.submit(b"bad")
                await until(future.done)
                with pytest.raises(CommandError):
                    await retrieve(future)
            with pytest.raises(CommandError):
                await finished(submitter.target.apply(b"bad"))
            future = await submitter.submit(b"bad")
            future.add_done_callback(lambda done: done.exception())

    asyncio.run(scenario())
    assert warnings() == []


def test_cancellation_is_no_failure(submitter: Submitter) -> None:
    async def scenario() -> None:
        async with submitter.block(has_quorum=False):
            future = await submitter.submit(b"event")
            assert future.cancel()

    asyncio.run(scenario())


@pytest.mark.parametrize("end", ["outage", "exception", "exit", "interrupt", "close", "abandon"])
def test_abandoned_updates_are_counted(
    submitter: Submitter, warnings: Callable[[], list[str]], monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    monkeypatch.setattr(submissions, "SIGNAL_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(submissions, "_OUTAGE_TIMEOUT_S", 0.01 if end == "outage" else 1e9)
    monkeypatch.setattr(endings, "EXIT_WAIT_S", 0.01 if end in ("exception", "exit") else 1e9)
    monkeypatch.setattr(submissions, "STALL_TIMEOUT_S", 0.01 if end == "close" else 1e9)
    errors = {"exception": KeyError, "exit": SystemExit, "interrupt": KeyboardInterrupt}
    futures: list[Any] = []

    async def scenario() -> None:
        async with submitter.block(has_quorum=False):
            futures.extend([await submitter.submit(data) for data in numbers(3)])
            if end in errors:
                raise errors[end]
            if end in ("close", "abandon"):
                await finished(submitter.target.close(wait=end == "close"))

    expectations: dict[str, Any] = {
        "outage": pytest.raises(RequestTimeoutError, match="3 submitted"),
        "exception": pytest.raises(KeyError),
        "exit": pytest.raises(RequestTimeoutError, match="3 submitted"),
        "interrupt": pytest.raises(KeyboardInterrupt),
        "close": pytest.raises(RequestTimeoutError, match=r"3 submitted.*close\(wait=False\)"),
        "abandon": contextlib.nullcontext(),
    }
    with expectations[end]:
        asyncio.run(scenario())
    assert isinstance(futures[0].exception(), ClosedError)
    futures.clear()
    (warning,) = warnings()
    assert "3 submitted" in warning


@pytest.mark.parametrize("submitter", ["asyncio-client", "asyncio-peer"], indirect=True)
def test_cancelled_exit_closes(submitter: Submitter) -> None:
    async def scenario() -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None) as timeout, submitter.block(has_quorum=False):
                future = await submitter.submit(b"event")
                timeout.reschedule(0)
        assert timeout.expired()
        assert isinstance(future.exception(), ClosedError)

    asyncio.run(scenario())


@pytest.mark.parametrize("kind", ["client", "peer"])
def test_callback_cannot_wait_but_can_end_the_block(kind: str, cut_off: ZmqRaftClient, tmp_path: Path) -> None:
    refusal: Future[Exception] = Future()

    def callback(*_: object) -> None:
        try:
            future.result()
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
    previous = signal.signal(signal.SIGUSR1, lambda *_: cut_off.__exit__(None, None, None))
    try:
        with pytest.raises(RuntimeError, match="signal handler"):
            signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_only_the_parent_of_a_fork_warns_at_exit(tmp_path: Path) -> None:
    result = run_program("unclosed_client", free_url(), cwd=tmp_path)
    output = result.stdout + result.stderr
    assert "the child cannot submit" in output
    assert "the child has left the block" in output
    assert output.count("3 submitted update(s)") == 1


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
def test_forked_child_cannot_join_queued_updates(api: str, tmp_path: Path) -> None:
    assert "does not survive a fork" in run_program("forked_submitter", api, free_url(), cwd=tmp_path).stdout


def test_forked_child_cannot_use_peer(tmp_path: Path) -> None:
    code = f"""
import asyncio, os, pathlib, signal, zmqraft.asyncio
from zmqraft.config.settings import DataSettings, PeerAddress, Settings

class Machine(zmqraft.asyncio.StateMachineBase):
    async def apply(self, entry): pass

async def main():
    settings = Settings(id="1", peers=(PeerAddress("1", "{free_url()}"),), data=DataSettings(pathlib.Path("data")))
    async with zmqraft.asyncio.build_peer(settings, state_machine=lambda _: Machine()) as peer:
        await asyncio.to_thread(asyncio.run, peer.apply(b"event"))
        for _ in range(50): peer.peer.submit(b"event")
        if os.fork() == 0:
            signal.alarm(60)
            for call in (peer.peer.submit, lambda data: asyncio.run(peer.apply(data))):
                try: call(b"event")
                except zmqraft.errors.ClosedError as error: print(error, flush=True)
            os._exit(0)
        os.wait()

asyncio.run(main())
"""
    assert run_python(code, tmp_path).stdout.count("does not survive a fork") == 2


def test_lifespan_waits_for_its_updates(tmp_path: Path) -> None:
    async def scenario() -> None:
        peer = zmqraft.asyncio.build_peer(cluster_settings(tmp_path, 1)[0], state_machine=lambda _: Echo())
        async with peer.lifespan(None):
            futures = [peer.peer.submit(data) for data in numbers(2000)]
        assert [future.result(0) for future in futures] == numbers(2000)

    asyncio.run(scenario())


def test_multiprocessing_worker_warns_at_exit(tmp_path: Path) -> None:
    code = f"""
import multiprocessing, zmqraft.client.io.endings
zmqraft.client.io.endings.STALL_TIMEOUT_S = 0.1
produce = lambda: zmqraft.ZmqRaftClient("{free_url()}").submit_update(b"event")
multiprocessing.get_context("fork").Process(target=produce).start()
"""
    assert "1 submitted update(s)" in run_python(code, tmp_path).stderr


def test_exit_waits_while_updates_finish_but_only_briefly_for_later_ones() -> None:
    tracker = bare_tracker()
    futures = [tracker.track(submissions.SubmittedFuture(tracker)) for _ in range(100)]

    class SlowCluster:
        """A signal in virtual time. During each wait, one update finishes and another is submitted."""

        wait_count = 0

        def set(self) -> None:
            pass

        async def wait(self, deadline: float = 0) -> bool:
            futures[self.wait_count].set_result(None)
            futures.append(tracker.track(submissions.SubmittedFuture(tracker)))
            self.wait_count += 1
            return False

    cluster = SlowCluster()
    with pytest.raises(RequestTimeoutError, match="100 submitted"):
        run(tracker.end_block(None, lambda: False, cluster, lambda: cluster.wait_count * SIGNAL_CHECK_INTERVAL_S))
    assert cluster.wait_count == 100 + 10 / SIGNAL_CHECK_INTERVAL_S
    tracker.close()


@pytest.mark.quick
def test_only_one_dropped_error_is_kept() -> None:
    tracker = bare_tracker()
    references = []
    for _ in range(100):
        error = CommandError("rejected")
        references.append(weakref.ref(error))
        tracker.track(submissions.SubmittedFuture(tracker)).set_exception(error)
    del error
    assert sum(reference() is not None for reference in references) == 1
    tracker.close()
