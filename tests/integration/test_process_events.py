"""A library is a guest in its process: every public client and peer class goes through the same process events.

Nothing hangs. A call works, or raises an error that names the cause.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import itertools
import linecache
import logging
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any
from unittest.mock import Mock, patch

import pytest

import zmqraft.asyncio
from support.clusters.guests import ASYNCIO, BLOCKING, CLIENTS, SECRET, Guest, settings_of
from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_url
from support.process import run_program
from zmqraft import Client, ClosedError, KeyValue, Peer, _process
from zmqraft._logging import LOG_QUEUE, get_logger
from zmqraft.cli.appender import append_all
from zmqraft.cli.keys import create_key
from zmqraft.client.bulk import BulkProducer
from zmqraft.client.io import io_thread
from zmqraft.protocol.keys import Keys
from zmqraft.server import build_peer
from zmqraft.server.runtime.peer import lifecycle_of
from zmqraft.storage import FileLog, RaftPersistence, SnapshotFile, SnapshotWriter

Urls = tuple[str, str]
Opener = Callable[[str], Guest]


def each(names: list[str]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("name", names)


@pytest.fixture(scope="module")
def urls(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Urls]:
    objects, log, directory = free_url(), free_url(), tmp_path_factory.mktemp("servers")
    peer = Peer("a", {"a": objects}, KeyValue(), data_dir=directory, secret=SECRET)
    with peer, build_peer(settings_of(log, directory / "log")):
        yield objects, log


@pytest.fixture
def open_guest(urls: Urls, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Opener]:
    """Open a class with a relative data directory, and make a first call."""
    monkeypatch.chdir(tmp_path)
    numbers = itertools.count()
    with contextlib.ExitStack() as stack:

        def open_guest(name: str) -> Guest:
            guest = stack.enter_context(contextlib.closing(Guest(name, urls, f"data{next(numbers)}")))
            guest.call()
            return guest

        yield open_guest


def test_covers_every_public_class() -> None:
    classes = {name: getattr(zmqraft.asyncio, name) for name in zmqraft.asyncio.__all__}
    del classes["StateMachineBase"]  # Its peer closes it.
    assert {name for name, cls in classes.items() if hasattr(cls, "close") and "Stream" not in name} == {*BLOCKING}


# --- the working directory --------------------------------------------------------------------------------------------


@each(BLOCKING + ASYNCIO)
def test_working_directory_changes(open_guest: Opener, name: str, tmp_path: Path) -> None:
    guest = open_guest(name)
    (other := tmp_path / "other").mkdir()
    os.chdir(other)
    guest.call()
    if guest.kind == "Peer":
        guest.subject._agent.peer.compact(force=True, timeout=WAIT_TIMEOUT_S)
    guest.call()
    guest.close()
    assert [*other.iterdir()] == []


def test_paths_are_resolved_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    create_key(Path("keys/a"), "peer")
    keys, settings = Keys("keys/a"), settings_of(free_url(), "data")
    with (
        contextlib.closing(FileLog.open("log", "snap")) as log,
        contextlib.closing(RaftPersistence.open("raft.pers", peer_id="a", cluster=SECRET)) as state,
        SnapshotWriter("new", 0, 0) as writer,
    ):
        (other := tmp_path / "other").mkdir()
        os.chdir(other)
        state.update_vote(1, "a")
        log.sync()
        writer.finish().close()
        assert isinstance(log.snapshot, SnapshotFile)
        assert (state.path, log.snapshot.path) == (str(tmp_path / "raft.pers"), str(tmp_path / "snap"))
    assert (keys.authorized_path.parent, settings.data.directory) == (tmp_path / "keys", tmp_path / "data")
    assert [*other.iterdir()] == []


# --- sandboxes --------------------------------------------------------------------------------------------------------


def test_client_works_without_the_boot_clock(open_guest: Opener, monkeypatch: pytest.MonkeyPatch) -> None:
    read_clock = Mock(side_effect=OSError(errno.EINVAL, "no such clock"))
    monkeypatch.setattr(time, "clock_gettime", read_clock)
    with open_guest("Client").subject.lock("name"):
        assert read_clock.called


# --- signal handlers --------------------------------------------------------------------------------------------------


def interrupt(call: Callable[[], object], number: int, handler: Callable[[], object]) -> bool:
    """Run ``handler`` like a signal handler at one point of a call. Return False if there are fewer points.

    The points are the lines that follow the acquisition of a lock, and a sample of the others.
    """
    lines, points, previous, outcome = itertools.count(), itertools.count(), "", Future[None]()
    seen = set()

    def trace(frame: FrameType, event: str, _argument: object) -> Any:
        nonlocal previous
        if event == "line" and (place := (frame.f_code.co_filename, frame.f_lineno)) not in seen:
            seen.add(place)
            is_locked = re.search(r"with self\.\w*(lock|condition)|_lock\.__enter__|\.acquire\(", previous)
            previous = linecache.getline(*place)
            if (is_locked or next(lines) % 40 == 0) and next(points) == number:
                handler()
        return trace

    def run() -> None:
        sys.settrace(trace)
        try:
            call()
        except BaseException as error:
            outcome.set_exception(error)
        else:
            sys.settrace(None)
            outcome.set_result(None)

    # Handlers run only in the main thread, but there a deadlock would block the test.
    thread = threading.Thread(target=run, daemon=True)
    with patch("threading.main_thread", lambda: thread), contextlib.suppress(ClosedError):
        thread.start()
        outcome.result(WAIT_TIMEOUT_S)
    return next(points) > number


@each(BLOCKING)
def test_call_in_signal_handler(open_guest: Opener, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It works, or is refused."""
    monkeypatch.setattr(io_thread, "HANDLER_WAIT_S", 0.05)
    monkeypatch.setattr(_process, "HANDLER_WAIT_S", 0.05)
    monkeypatch.setattr(io_thread, "SIGNAL_CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(_process, "SIGNAL_CHECK_INTERVAL_S", 0.05)
    guest, errors = open_guest(name), []

    def handler() -> None:
        try:
            guest.call()
        except Exception as error:
            errors.append(error)

    count = next(number for number in itertools.count() if not interrupt(guest.call, number, handler))
    assert count > 2
    assert [error for error in errors if "a signal handler cannot wait" not in str(error)] == []
    guest.call()


@each(BLOCKING)
def test_close_in_signal_handler(open_guest: Opener, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_thread, "HANDLER_WAIT_S", 0.2)
    monkeypatch.setattr(_process, "HANDLER_WAIT_S", 0.2)
    monkeypatch.setattr("zmqraft.client.io.submissions.HANDLER_WAIT_S", 0.2)

    def close() -> None:
        # The interrupted code may hold the lock of its future, whose confirmation then cannot arrive.
        with contextlib.suppress(zmqraft.errors.RequestTimeoutError):
            guest.close()

    for number in itertools.count():
        guest = open_guest(name)
        if not interrupt(guest.call, number, close):
            break
        with pytest.raises(ClosedError):
            guest.call()
    assert number > 2


@pytest.mark.parametrize("name", ["ZmqRaftSubscriber", "ZmqRaft", "Client", "log append"])
def test_endless_wait_notices_a_signal_that_has_not_woken_it(open_guest: Opener, name: str) -> None:
    """That happens if it arrives just before the wait, or, as here, in another thread."""

    def send_signal() -> None:
        signal.pthread_kill(threading.get_ident(), signal.SIGINT)

    with contextlib.ExitStack() as stack:
        if name == "Client":
            client = stack.enter_context(contextlib.closing(Client([free_url()], secret=SECRET, timeout=None)))
            wait = partial(client.apply, KeyValue.put, "key", 1)
        elif name == "log append":
            end_of_input = threading.Event()
            stack.callback(end_of_input.set)
            wait = partial(append_all, BulkProducer([free_url()]), iter(end_of_input.wait, True), None, Mock())
        else:
            subject = open_guest(name).subject
            wait = subject.wait_closed if name == "ZmqRaft" else partial(list, subject)
        timer = threading.Timer(0.2, send_signal)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012
            timer.start()
            wait()
        timer.join()


def raise_in(call: Callable[[], object], number: int) -> bool:
    """Raise KeyboardInterrupt on entry to one function of `threading`. Return False if the call enters fewer."""
    entries = itertools.count()

    def trace(frame: FrameType, *_: object) -> None:
        if frame.f_globals is vars(threading) and next(entries) == number:
            raise KeyboardInterrupt

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    except KeyboardInterrupt:
        return True
    finally:
        sys.settrace(previous)
    return False


@each(["ZmqRaftClient", "ZmqRaft"])
def test_close_after_signal_handler_has_raised(open_guest: Opener, name: str) -> None:
    """The next call works, and no thread stays behind."""
    threads = {*threading.enumerate()}
    guest = open_guest(name)
    for number in itertools.count():
        if not raise_in(guest.call, number):
            break
        guest.call()
    assert number > 0
    guest.close()
    assert "ZmqRaftClient" not in [thread.name for thread in {*threading.enumerate()} - threads]


@pytest.mark.parametrize("method", ["done", "cancel", "result", "exception"])
def test_future_is_not_left_locked_after_signal_handler_has_raised(method: str) -> None:
    """The I/O thread would block forever when it sets the result, and all later calls with it."""

    def call() -> None:
        arguments = [0] if method in ("result", "exception") else []
        with contextlib.suppress(TimeoutError):
            getattr(future, method)(*arguments)

    for number in itertools.count():
        future = io_thread.RequestFuture[None]()
        has_raised = raise_in(call, number)
        thread = threading.Thread(target=future.set_result, args=[None], daemon=True)
        thread.start()
        thread.join(WAIT_TIMEOUT_S)
        assert not thread.is_alive()
        if not has_raised:
            break


def test_close_returns_while_interrupted_code_holds_a_future(
    open_guest: Opener, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(io_thread, "HANDLER_WAIT_S", 0.01)
    monkeypatch.setattr(_process, "HANDLER_WAIT_S", 0.01)
    guest, future = open_guest("ZmqRaft"), io_thread.RequestFuture[None]()
    driver = lifecycle_of(guest.subject).local_updates.client(io_thread.IoThread).driver
    with future._condition:
        driver.call(lambda _: future.set_result(None))
        guest.close()
        assert driver._thread.is_alive()
    wait_for(lambda: not driver._thread.is_alive(), "the end of the I/O thread")


def test_close_gives_up_only_in_signal_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_process, "HANDLER_WAIT_S", 0.001)
    may_end = threading.Event()
    (thread := threading.Thread(target=may_end.wait, args=[WAIT_TIMEOUT_S])).start()
    before = signal.signal(signal.SIGUSR1, lambda *_: _process.join(thread))
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert thread.is_alive()
    threading.Timer(0.05, may_end.set).start()
    _process.join(thread)
    assert not thread.is_alive()


# --- interpreter exit -------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def exit_output(urls: Urls, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The output of a process that closes nothing, and then uses the blocking classes in ``__del__``."""
    done = run_program("exit_without_close", *urls, cwd=tmp_path_factory.mktemp("exit"))
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    return done.stdout


@each(BLOCKING)
def test_exit_without_close(exit_output: str, name: str) -> None:
    cause = "the peer is closed" if name in ("Peer", "Observer") else "the interpreter is shutting down"
    assert re.search(f"^{name}: {cause}", exit_output, re.MULTILINE), exit_output


# --- a second event loop ----------------------------------------------------------------------------------------------


@each(ASYNCIO)
@pytest.mark.parametrize("state", ["is closed", "has stopped"])
def test_second_event_loop(open_guest: Opener, name: str, state: str) -> None:
    guest = open_guest(name)
    if state == "is closed":
        guest.close_loop()

    async def lock() -> None:
        async with guest.subject.lock("name"):
            pass

    async def watch() -> None:
        await anext(KeyValue.watch(guest.subject) if guest.kind == "Client" else guest.store.watch(guest.subject))

    async def get() -> None:
        while True:
            await guest.subject.get()

    uses: list[Callable[[], Any]] = [guest.request]
    uses += [lock, watch] if hasattr(guest.subject, "lock") else [get] if hasattr(guest.subject, "get") else []
    for use in uses:
        if guest.kind == "ZmqRaft":  # Its threads do all the work.
            asyncio.run(use())
            continue
        with pytest.raises(RuntimeError, match=f"belongs to (another event loop|an event loop that {state})"):
            asyncio.run(asyncio.wait_for(use(), WAIT_TIMEOUT_S))
    if state == "has stopped":
        guest.call()


def test_first_event_loop_stops_during_call(open_guest: Opener) -> None:
    guest = open_guest("asyncio.Client")
    loop = guest.loop
    assert loop is not None
    is_running, is_called = threading.Event(), threading.Event()
    loop.call_soon(lambda: (is_running.set(), is_called.wait(WAIT_TIMEOUT_S), loop.stop()))
    (thread := threading.Thread(target=loop.run_forever)).start()

    async def call() -> None:
        asyncio.get_running_loop().call_later(0, is_called.set)
        await guest.request()

    assert is_running.wait(WAIT_TIMEOUT_S)
    with pytest.raises(RuntimeError, match="has stopped"):
        asyncio.run(asyncio.wait_for(call(), WAIT_TIMEOUT_S))
    thread.join()
    guest.call()


# --- logging ----------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="class")
def blocked_handler() -> Iterator[logging.Handler]:
    """A handler for all levels that stays blocked. It is shared, because it delays the first `close`."""
    logger, handler = logging.getLogger("zmqraft"), logging.Handler()
    handler.emit = lambda _record: is_unblocked.wait(2 * WAIT_TIMEOUT_S) or is_unblocked.set()  # type: ignore[assignment, method-assign]
    is_unblocked = threading.Event()
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    get_logger("zmqraft.test").warning("the first record")
    yield handler
    is_unblocked.set()
    wait_for(LOG_QUEUE.flush, "the queued records")
    logger.setLevel(logging.NOTSET)
    logger.removeHandler(handler)


class TestBlockedLogHandler:
    @each(BLOCKING + ASYNCIO)
    @pytest.mark.usefixtures("blocked_handler")
    def test_starts_calls_and_closes(self, open_guest: Opener, name: str) -> None:
        open_guest(name).close()
        assert not LOG_QUEUE.flush(0)


# --- garbage collection -----------------------------------------------------------------------------------------------


@each([prefix + name for prefix in ("", "asyncio.") for name in CLIENTS])
def test_dropped_client_is_closed(open_guest: Opener, name: str) -> None:
    threads, guest = {*threading.enumerate()}, open_guest(name)
    driver = getattr(guest.subject, "_channel", guest.subject)
    driver = driver.driver if guest.kind == "Client" else driver._driver
    connection = driver.dealer
    with pytest.warns(ResourceWarning, match="was not closed"):
        guest.subject = None
    guest.run(guest.loop and asyncio.sleep(0))
    wait_for(lambda: connection.closed and {*threading.enumerate()} <= threads, "the cleanup")


def test_handles_keep_dropped_client_open(urls: Urls) -> None:
    handle = Client([urls[0]], secret=SECRET).options(timeout=WAIT_TIMEOUT_S)
    with handle:
        handle.apply(KeyValue.put, "key", 1)
