"""The lifecycle contract of all public peer classes. Every test also checks that nothing leaks.

The asyncio classes run in an event loop in another thread, so that the same blocking test drives them all.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
import zmqraft.server
from support.clusters.embedded import HOOKS, SECRET, EmbeddedCluster, Shop
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S
from support.process import open_descriptors
from zmqraft import ClosedError, ConfigurationError, PeerFailedError, RequestTimeoutError
from zmqraft.api import StateMachineBase
from zmqraft.protocol import EntryBatch
from zmqraft.protocol.keys import Keys
from zmqraft.server import DataSettings, PeerAddress, Settings, ZmqRaft
from zmqraft.server.runtime.lifecycle import Lifecycle
from zmqraft.storage import lock_directory

CLASSES = [prefix + name for name in ("Peer", "Observer", "ZmqRaft") for prefix in ("", "asyncio.")]
members = pytest.mark.parametrize("subject", [name for name in CLASSES if "Observer" not in name], indirect=True)


class Machine(StateMachineBase):
    def __init__(self, hang: Callable[[], object]) -> None:
        self._hang = hang

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        if any(entry.data == b"hang" for entry in entries):
            self._hang()


class Subject(contextlib.ExitStack):
    """One instance of a class under test, as ``peer``."""

    def __init__(self, name: str, directory: Path) -> None:
        super().__init__()
        self.name, self.directory, self.is_raft = name, directory, name.endswith("ZmqRaft")
        self.is_hanging, self.may_continue = threading.Event(), threading.Event()
        self.threads = self.enter_context(ThreadPoolExecutor(8))
        self.loop = asyncio.new_event_loop()
        self.loop.set_debug(True)  # detects calls from the wrong thread
        self.callback(self._stop_loop, self.threads.submit(self.loop.run_forever))

    def _stop_loop(self, running: Future[None]) -> None:
        asyncio.run_coroutine_threadsafe(self.loop.shutdown_default_executor(), self.loop).result(WAIT_TIMEOUT_S)
        self.loop.call_soon_threadsafe(self.loop.stop)
        running.result(WAIT_TIMEOUT_S)
        assert not asyncio.all_tasks(self.loop)
        self.loop.close()

    def _hang(self, *_: object) -> None:
        self.is_hanging.set()
        self.may_continue.wait(WAIT_TIMEOUT_S)

    def create(self, *, has_quorum: bool = True, **options: Any) -> Any:
        self.cluster = cluster = self.enter_context(EmbeddedCluster(self.directory, "a" if has_quorum else "abc"))
        self.shop, HOOKS["hang"] = Shop(), self._hang
        is_async = self.name.startswith("asyncio")
        module = zmqraft.asyncio if is_async else zmqraft.server if self.is_raft else zmqraft
        if self.is_raft:
            peers = tuple(PeerAddress(*peer) for peer in cluster.urls.items())
            settings = Settings(id="a", peers=peers, secret=SECRET.encode(), data=DataSettings(self.directory / "a"))
            self.peer = module.build_peer(settings, state_machine=lambda _: Machine(self._hang))
        elif self.name.endswith("Peer"):
            self.peer = cluster.peer("a", self.shop, module.Peer, **options)
        else:
            if has_quorum:
                cluster.start()
            self.peer = module.Observer(cluster.urls, self.shop, **cluster.options(), **options)
        self.callback(self.run, self.peer.close)
        self.callback(self.may_continue.set)
        return self.peer

    def submit(self, function: Callable[[], Any]) -> Future[Any]:
        """Call a method in the background. The future has its final outcome."""

        async def in_loop() -> Any:
            return await result if inspect.isawaitable(result := function()) else result

        def in_thread() -> Any:
            return result.result(WAIT_TIMEOUT_S) if isinstance(result := function(), Future) else result

        if self.name.startswith("asyncio"):
            return asyncio.run_coroutine_threadsafe(in_loop(), self.loop)
        return self.threads.submit(in_thread)

    def run(self, function: Callable[[], Any]) -> Any:
        return self.submit(function).result(WAIT_TIMEOUT_S)

    def write(self, *, hang: bool = False, timeout: float | None = None) -> Any:
        if self.is_raft:
            return self.peer.apply(b"hang" if hang else b"data", timeout=timeout)
        peer = self.peer.options(timeout=timeout)
        return peer.apply(self.shop.call, "hang") if hang else peer.apply(self.shop.add)

    def read(self, *, timeout: float | None = None) -> Any:
        return self.peer.read_index(timeout=timeout) if self.is_raft else self.peer.options(timeout=timeout).refresh()

    def wait(self) -> Any:
        """Wait for a change that never comes."""
        if self.is_raft:
            return self.peer.wait_applied(10**9, timeout=None)
        changes = self.peer.changes(self.shop)

        async def consume() -> None:
            async for _ in changes:
                pass

        return consume() if hasattr(changes, "__anext__") else [*changes]

    def check_calls_raise(self, message: str) -> None:
        for call in (self.write, self.read, self.wait):
            with pytest.raises((ClosedError, PeerFailedError), match=message):
                self.run(call)


def open_files() -> set[str]:
    gc.collect()
    found = set()
    for descriptor in open_descriptors():
        with contextlib.suppress(FileNotFoundError):
            found.add(f"{descriptor} {os.path.realpath(f'/dev/fd/{descriptor}')}")
    return found


@pytest.fixture(scope="module", autouse=True)
def _open_shared_resources(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """The first peer of a process opens some that stay, such as a ZeroMQ context."""
    with EmbeddedCluster(tmp_path_factory.mktemp("first"), "a") as cluster:
        cluster.start()
        cluster.client().query(Shop.get_total)
    gc.freeze()  # for fast collections
    yield
    gc.unfreeze()


@pytest.fixture(params=CLASSES)
def subject(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Subject]:
    threads, files = {*threading.enumerate()}, open_files()
    with Subject(request.param, tmp_path) as subject:
        yield subject
    lock_directory(tmp_path / "a").close()
    with contextlib.suppress(AssertionError):
        wait_for(lambda: {*threading.enumerate()} <= threads and open_files() <= files, "the cleanup")
    assert ({*threading.enumerate()} - threads, open_files() - files) == (set(), set())


@pytest.mark.quick("Peer", "Observer")
def test_use_and_close_before_start(subject: Subject) -> None:
    peer = subject.create(has_quorum=False)
    subject.check_calls_raise("not started")
    for name in ("compact", "install_snapshot"):
        if hasattr(peer, name):
            with pytest.raises(ClosedError, match="not started"):
                subject.run(getattr(peer, name))
    for closing in [subject.submit(peer.close) for _ in range(3)]:
        closing.result(WAIT_TIMEOUT_S)
    with pytest.raises(ClosedError, match="already started or closed"):
        subject.run(peer.start)
    subject.check_calls_raise("closed")


def test_second_start(subject: Subject) -> None:
    """It fails, and does not harm the running peer."""
    peer = subject.create()
    enter = peer.__aenter__ if subject.name.startswith("asyncio") else peer.__enter__
    assert subject.run(enter) is peer
    for start in (peer.start, enter):
        with pytest.raises(ClosedError, match="already started"):
            subject.run(start)
    subject.run(subject.write)
    subject.run(subject.read)
    for _ in range(2):
        subject.run(peer.close)
    with pytest.raises(ClosedError, match="already started or closed"):
        subject.run(peer.start)
    subject.check_calls_raise("closed")


@pytest.mark.quick("Peer", "ZmqRaft", "Observer")
def test_close_fails_pending_calls(subject: Subject) -> None:
    """It is called in another thread, which has its own event loop."""
    peer = subject.create(has_quorum=False, wait=False)
    subject.run(peer.start)
    pending = [subject.submit(call) for call in (subject.write, subject.read, subject.wait)]
    with pytest.raises(RequestTimeoutError):
        subject.run(lambda: subject.write(timeout=0.05))
    assert not any(call.done() for call in pending)
    if inspect.iscoroutine(closing := peer.close()):
        asyncio.run(closing)
    assert [type(call.exception(WAIT_TIMEOUT_S / 2)) for call in pending] == [ClosedError] * 3


@pytest.mark.parametrize("subject", CLASSES[:4], indirect=True)
def test_close_while_start_waits_for_quorum(subject: Subject) -> None:
    peer = subject.create(has_quorum=False)
    starting = subject.submit(peer.start)
    wait_for(lambda: peer._agent._driver is not None, "the start")
    subject.run(peer.close)
    assert isinstance(starting.exception(WAIT_TIMEOUT_S), ClosedError)


@members
@pytest.mark.parametrize("step", ["_prepare", "start"])
def test_close_during_start(subject: Subject, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    owner: type = ZmqRaft
    if subject.is_raft and step == "_prepare":
        owner, step = Lifecycle, "_run"  # It is already constructed.
    peer, original, closing = subject.create(), getattr(owner, step), []

    def close_first(*arguments: Any, **options: Any) -> None:
        closing.append(subject.submit(peer.close))
        with contextlib.suppress(TimeoutError):  # close() may wait for the start
            closing[0].result(0.2)
        original(*arguments, **options)

    monkeypatch.setattr(owner, step, close_first)
    with contextlib.suppress(ClosedError):
        subject.run(peer.start)
    closing[0].result(WAIT_TIMEOUT_S)
    subject.check_calls_raise("closed")
    lock_directory(subject.directory / "a").close()


@pytest.mark.parametrize("subject", ["asyncio.ZmqRaft"], indirect=True)
def test_start_raises_if_closed_while_opening(subject: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    peer, original = subject.create(), Lifecycle._open

    def close_first(*arguments: Any) -> None:
        peer.peer.close()
        original(*arguments)

    monkeypatch.setattr(Lifecycle, "_open", close_first)
    with pytest.raises(ClosedError):
        subject.run(peer.start)
    lock_directory(subject.directory / "a").close()


@pytest.mark.parametrize("subject", [name for name in CLASSES if name.startswith("asyncio")], indirect=True)
def test_cancelled_start_closes(subject: Subject) -> None:
    peer = subject.create(has_quorum=False)

    async def cancel() -> None:
        starting = asyncio.create_task(peer.start())
        await asyncio.sleep(0)
        starting.cancel()
        await asyncio.wait([starting])
        assert starting.cancelled()

    subject.run(cancel)
    subject.check_calls_raise("closed")
    lock_directory(subject.directory / "a").close()


@members
def test_close_from_leader_callback(subject: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    peer, closed = subject.create(), Future[object]()

    def close(*_: object) -> None:
        if not closed.done():
            closed.set_result(subject.submit(peer.close) if subject.name.startswith("asyncio") else peer.close())

    if subject.name == "asyncio.ZmqRaft":
        monkeypatch.setattr(Machine, "on_role_change", close)
    else:
        peer.on("leader", close)
    with contextlib.suppress(ClosedError):
        subject.run(peer.start)
    if isinstance(closing := closed.result(WAIT_TIMEOUT_S), Future):
        closing.result(WAIT_TIMEOUT_S)
    with pytest.raises(ClosedError):
        subject.run(subject.wait)


@pytest.mark.parametrize("subject", ["ZmqRaft"], indirect=True)
@pytest.mark.parametrize("timeout", [None, 0.2], ids=["applier", "client"])
def test_close_from_future_callback(subject: Subject, timeout: float | None) -> None:
    """It runs in a thread that the peer's shutdown joins."""
    peer, closed = subject.create(), Future[None]()
    peer.start()
    peer.submit(b"hang")
    assert subject.is_hanging.wait(WAIT_TIMEOUT_S)
    local = peer._host.local_updates
    call = local.wait_applied(peer.last_applied + 1) if timeout is None else local.read_index(timeout)
    call.add_done_callback(lambda _: closed.set_result(peer.close()))
    if timeout is None:
        subject.may_continue.set()
    closed.result(WAIT_TIMEOUT_S / 3)


@pytest.mark.parametrize("subject", ["Peer"], indirect=True)
def test_close_interrupts_running_command(subject: Subject) -> None:
    def spin(_: Shop) -> None:
        subject.is_hanging.set()
        while True:
            threading.Event().wait(0.01)

    subject.create().start()
    HOOKS["hang"] = spin
    pending = subject.submit(lambda: subject.write(hang=True))
    assert subject.is_hanging.wait(WAIT_TIMEOUT_S)
    subject.peer.close()
    assert isinstance(pending.exception(WAIT_TIMEOUT_S), ClosedError)


@pytest.mark.parametrize("subject", ["Peer"], indirect=True)
@pytest.mark.quick("Peer")
def test_close_releases_waiting_snapshot(subject: Subject) -> None:
    (peer := subject.create()).start()
    peer._agent.peer.compact(timeout=WAIT_TIMEOUT_S)
    assert (subject.directory / "a" / "snap.next").exists()


@members
def test_failed_start_closes(subject: Subject, tmp_path: Path) -> None:
    peer = subject.create()
    subject.cluster.start(data_dir=tmp_path / "other")
    with pytest.raises(ConfigurationError, match="another process uses this address"):
        subject.run(peer.start)
    subject.check_calls_raise("closed|failed")
    lock_directory(tmp_path / "a").close()


def test_start_with_unusable_authorized_keys_leaks_nothing(tmp_path: Path) -> None:
    files = open_files()
    with EmbeddedCluster(tmp_path, "a", has_keys=True) as cluster:
        Keys(tmp_path / "keys" / "a").authorized_path.write_text("not a key")
        with pytest.raises(ConfigurationError, match="authorized"):
            cluster.start()
    assert open_files() <= files


@members
def test_lost_close(subject: Subject, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failure right after the start is reported, and nothing waits for the failed peer."""
    peer, start = subject.create(), ZmqRaft.start

    def start_and_fail(raft: ZmqRaft, **options: Any) -> None:
        start(raft, **options)
        raft.call_soon(lambda: 1 / 0)
        assert raft.wait_closed(WAIT_TIMEOUT_S)

    monkeypatch.setattr(ZmqRaft, "start", start_and_fail)
    with contextlib.suppress(PeerFailedError):
        subject.run(peer.start)
    subject.check_calls_raise("the peer has failed: division by zero")
    lock_directory(subject.directory / "a").close()


@pytest.mark.parametrize("subject", ["Peer", "asyncio.Peer"], indirect=True)
@pytest.mark.parametrize("fails", [False, True])
def test_failure_event(subject: Subject, fails: bool) -> None:
    peer, errors = subject.create(), []
    peer.on("error", errors.append)
    subject.run(peer.start)
    if fails:
        peer._agent.peer.call_soon(lambda: 1 / 0)
        wait_for(lambda: errors, "the event")
    subject.run(peer.close)
    assert [str(error) for error in errors] == ["the peer has failed: division by zero"] * fails


@members
@pytest.mark.quick("Peer")
def test_failure_fails_pending_calls(subject: Subject) -> None:
    peer = subject.create(has_quorum=False, wait=False)
    subject.run(peer.start)
    pending = [subject.submit(call) for call in (subject.write, subject.read, subject.wait)]
    raft = peer._threaded() if subject.is_raft else peer._agent.peer
    raft.call_soon(lambda: 1 / 0)
    for call in pending:
        assert "the peer has failed: division by zero" in str(call.exception(WAIT_TIMEOUT_S))


@pytest.mark.parametrize("subject", ["ZmqRaft"], indirect=True)
@pytest.mark.parametrize("call", [Subject.write, Subject.read])
def test_failure_while_call_begins(
    subject: Subject, monkeypatch: pytest.MonkeyPatch, call: Callable[[Subject], object]
) -> None:
    (peer := subject.create()).start()
    open_client = peer._host.local_updates.client

    def open_and_fail(driver_type: type) -> object:
        client = open_client(driver_type)
        peer.call_soon(lambda: 1 / 0)
        assert peer.wait_closed(WAIT_TIMEOUT_S)
        return client

    monkeypatch.setattr(peer._host.local_updates, "client", open_and_fail)
    with pytest.raises(ClosedError, match="the peer has failed: division by zero"):
        subject.run(lambda: call(subject))


def test_deadline(subject: Subject) -> None:
    """Timeouts fire while the state machine or the executor hangs."""
    subject.run(subject.create().start)
    hanging = subject.submit(lambda: subject.write(hang=True))
    assert subject.is_hanging.wait(WAIT_TIMEOUT_S)
    # Reads of objects do not wait for the executor.
    for call in [subject.write, subject.read][: 1 + subject.is_raft]:
        error = subject.submit(lambda call=call: call(timeout=0.2)).exception(WAIT_TIMEOUT_S / 2)
        assert isinstance(error, RequestTimeoutError)
    subject.may_continue.set()
    hanging.result(WAIT_TIMEOUT_S)
    subject.run(subject.write)
    subject.run(subject.read)
