"""The promises of docs/log-clients.md, "Producers" and "Shutting down", for the blocking and the asyncio producer."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import itertools
import math
import pickle
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.clusters.both_clients import Clients, no_leaks, until
from support.clusters.local_cluster import free_url, wait_for
from support.command import WAIT_TIMEOUT_S
from support.network.fake_peers import SECRET, FakePeers, numbers
from support.process import run_python
from zmqraft import LogEntry, StateMachineBase, ZmqRaftProducer
from zmqraft._logging import LOG_QUEUE
from zmqraft.errors import (
    ClosedError,
    CommandError,
    HistoryLostError,
    LocalProtocolError,
    ProducerError,
    RequestExpiredError,
    RequestTimeoutError,
)
from zmqraft.protocol import Protocols, new_request_id
from zmqraft.testing import LocalCluster

Warnings = Callable[[], list[str]]


@pytest.fixture
def warnings(caplog: pytest.LogCaptureFixture) -> Warnings:
    def read() -> list[str]:
        LOG_QUEUE.flush(WAIT_TIMEOUT_S)
        return [message for message in caplog.messages if message.startswith("the producer")]

    read()
    caplog.clear()
    return read


@pytest.fixture
def short_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.client.io.endings.EXIT_WAIT_S", 0.05)
    monkeypatch.setattr("zmqraft.client.io.producer.EXIT_WAIT_S", 0.05)


@pytest.fixture
def endless_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.client.io.endings.EXIT_WAIT_S", 1e6)


@pytest.fixture(params=["blocking", "asyncio"])
def run_block(request: pytest.FixtureRequest) -> Callable[[Any, BaseException | None], None]:
    """A function that sends three updates in a block, and then raises an exception, if any."""

    def blocking(urls: Any, error: BaseException | None) -> None:
        with ZmqRaftProducer(urls, secret=SECRET) as producer:
            for data in numbers(3):
                producer.send(data)
            if error is not None:
                raise error

    async def in_loop(urls: Any, error: BaseException | None) -> None:
        async with zmqraft.asyncio.ZmqRaftProducer(urls, secret=SECRET) as producer:
            for data in numbers(3):
                await producer.send(data)
            if error is not None:
                raise error

    return blocking if request.param == "blocking" else lambda *arguments: asyncio.run(in_loop(*arguments))


def logged(peers: FakePeers) -> list[bytes]:
    return [entry.data for entry in peers.log]


@contextlib.contextmanager
def signalled(condition: Callable[[], object], handler: Callable[[], object]) -> Iterator[None]:
    """Run a signal handler in the main thread, once a condition holds."""

    def send() -> None:
        wait_for(condition, "the moment for the signal")
        signal.raise_signal(signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, lambda *_: handler())
    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield
    finally:
        thread.join()
        signal.signal(signal.SIGUSR1, previous)


# --- sending and failing ----------------------------------------------------------------------------------------------


class Rejecting(StateMachineBase):
    def apply(self, entry: LogEntry) -> None:
        raise CommandError("rejected")


@pytest.mark.quick
def test_failure_is_permanent_and_a_new_producer_completes_the_log(clients: Clients, warnings: Warnings) -> None:
    expired_id = new_request_id(1)

    async def scenario() -> None:
        producer = clients.ZmqRaftProducer(cluster.leader().url, secret="s")
        assert await producer.flush() == 0
        accepted = []
        with contextlib.suppress(ProducerError):
            for data in numbers(50):
                await producer.send(data, request_id=expired_id if data == b"20" else None)
                accepted.append(data)
        await until(warnings)
        for call in 2 * [producer.flush, lambda: producer.send(b"late"), producer.close]:
            with pytest.raises(ProducerError) as raised:
                await call()
            assert isinstance(raised.value.__cause__, RequestExpiredError)
            assert not isinstance(raised.value, TimeoutError)
            assert [data for _, data in raised.value.unconfirmed] == accepted[20:]
        refused, *rest = pickle.loads(pickle.dumps(raised.value)).unconfirmed
        assert refused == (expired_id, b"20")
        async with clients.ZmqRaftProducer(cluster.leader().url, secret="s") as successor:
            for request_id, data in [(None, b"20"), *rest]:
                await successor.send(data, request_id=request_id)
            last_index = await successor.flush()
        with cluster.client() as client:
            entries = [entry for entry in client.request_entries() if entry.is_state]
        assert [entry.data for entry in entries] == accepted
        assert entries[-1].index == last_index

    with LocalCluster(Rejecting, size=1, settings={"secret": "s"}) as cluster:
        clients.run(scenario(), count_descriptors=False)
    assert len(warnings()) == 1


def test_timeouts_and_bad_arguments_take_nothing(clients: Clients, scripted: FakePeers) -> None:
    async def scenario() -> None:
        scripted.leader = None
        options = {"timeout": 0.02, "idle_timeout": 0.01, "in_flight_max": 2}
        producer = clients.ZmqRaftProducer(scripted.urls, secret=SECRET, **options)
        await producer.send(b"0")
        for data, request_id in [(b"", None), ("text", None), (b"data", b"short")]:
            with pytest.raises(LocalProtocolError):
                await producer.send(data, request_id=request_id)
        await producer.send(b"1", timeout=WAIT_TIMEOUT_S)
        with pytest.raises(RequestTimeoutError, match="not accepted"):
            await producer.send(b"no capacity")
        problem = None
        while problem != "the cluster has no leader":
            with pytest.raises(RequestTimeoutError, match="keeps trying") as raised:
                await producer.flush()
            problem = raised.value.problem
        scripted.leader = "1"
        await producer.send(b"2", timeout=WAIT_TIMEOUT_S)
        await producer.close(WAIT_TIMEOUT_S)
        assert await producer.flush() == 3
        with pytest.raises(ClosedError):
            await producer.send(b"late")

    clients.run(scenario())
    assert logged(scripted) == numbers(3)


def test_pending_bytes_are_bounded() -> None:
    producer = ZmqRaftProducer(free_url(), timeout=0.2)
    data = bytes(8 * 1024 * 1024)
    with pytest.raises(RequestTimeoutError):
        [producer.send(data) for _ in range(30)]  # type: ignore[func-returns-value]
    with pytest.raises(ProducerError):
        producer.close()


@pytest.mark.quick
def test_failed_producer_frees_its_updates_without_a_garbage_collection() -> None:
    data = bytes(1000)
    reference_count = sys.getrefcount(data)
    gc.disable()
    try:
        producer = ZmqRaftProducer(free_url())
        producer.send(data)
        with contextlib.suppress(ProducerError):
            producer.close(timeout=0.01)
        del producer
        wait_for(lambda: sys.getrefcount(data) == reference_count, "the release of the data")
    finally:
        gc.enable()


@pytest.mark.quick("asyncio")
def test_waits_for_disk_space_with_one_warning(clients: Clients, scripted: FakePeers, warnings: Warnings) -> None:
    async def scenario() -> None:
        scripted["1"].script[b"="] = lambda _: [Protocols.REQUEST_UPDATE.encode_response(False, None, "no space")]
        async with clients.ZmqRaftProducer(scripted.urls, secret=SECRET) as producer:
            await producer.send(b"0")
            await until(lambda: scripted["1"].count(b"=") > 2)
            with pytest.raises(RequestTimeoutError, match="no space"):
                await producer.flush(0.01)
            scripted["1"].script.clear()

    clients.run(scenario())
    assert logged(scripted) == [b"0"]
    assert warnings() == ["the producer waits for disk space: the leader refused the update: no space"]


def test_fails_if_the_cluster_is_replaced(scripted: FakePeers) -> None:
    scripted.is_zmqraft = True
    producer = ZmqRaftProducer(scripted.urls, secret=SECRET)
    producer.send(b"0")
    producer.flush()
    reply = Protocols.REQUEST_CONFIGURATION.encode_response(True, "1", scripted.peer_list, "another cluster id")
    for peer in scripted.peers.values():
        peer.stop()
        peer.script[b"^"] = lambda _: [reply]
    producer.send(b"1")
    for peer in scripted.peers.values():
        peer.start()
    with pytest.raises(ProducerError) as raised:
        producer.flush()
    assert isinstance(raised.value.__cause__, HistoryLostError)
    assert logged(scripted) == [b"0"]


def test_waiting_tasks_keep_their_order_and_cancelled_ones_take_nothing(scripted: FakePeers) -> None:
    async def scenario() -> list[bytes]:
        async with zmqraft.asyncio.ZmqRaftProducer(scripted.urls, secret=SECRET, in_flight_max=4) as producer:
            tasks = {data: asyncio.create_task(producer.send(data)) for data in numbers(200)}
            for task, successor in itertools.pairwise([*tasks.values()][:100]):
                # The successor may have got its capacity by then, without having resumed.
                task.add_done_callback(lambda done, successor=successor: done.cancelled() or successor.cancel())  # type: ignore[misc]
            await asyncio.sleep(0)
        assert any(task.cancelled() for task in tasks.values())
        return [data for data, task in tasks.items() if not task.cancelled()]

    assert asyncio.run(scenario()) == logged(scripted)


@pytest.mark.quick
def test_other_event_loop_is_refused_but_can_close(scripted: FakePeers) -> None:
    async def create() -> zmqraft.asyncio.ZmqRaftProducer:
        producer = zmqraft.asyncio.ZmqRaftProducer(scripted.urls, secret=SECRET)
        await producer.send(b"0")
        return producer

    producer = asyncio.run(create())
    for call in (producer.send(b"1"), producer.flush()):
        with pytest.raises(RuntimeError, match="another event loop"):
            asyncio.run(call)
    asyncio.run(producer.close())
    assert logged(scripted) == [b"0"]


@pytest.mark.quick
@pytest.mark.parametrize("own_loop", ["stopped", "in this thread", "moved to another thread"])
def test_other_event_loop_cannot_join_queued_updates(scripted: FakePeers, own_loop: str) -> None:
    async def create() -> zmqraft.asyncio.ZmqRaftProducer:
        producer = zmqraft.asyncio.ZmqRaftProducer(scripted.urls, secret=SECRET)
        producer._time_slice.ends_at = math.inf  # After a time slice, a call would get the full check anyway.
        producer._driver.post(lambda _: may_continue.wait())  # The update stays queued.
        await producer.send(b"0")
        return producer

    def intrude() -> None:
        with pytest.raises(RuntimeError, match="another event loop"):
            asyncio.run(producer.send(b"intruder"))

    may_continue = threading.Event()
    with contextlib.closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor(1) as executor:
        producer = loop.run_until_complete(create())
        try:
            if own_loop == "stopped":
                intrude()
            elif own_loop == "in this thread":
                loop.run_until_complete(loop.run_in_executor(executor, intrude))
            else:
                executor.submit(loop.run_forever)
                asyncio.run_coroutine_threadsafe(producer.send(b"1"), loop).result()
                intrude()
        finally:
            loop.call_soon_threadsafe(loop.stop)
            may_continue.set()
            asyncio.run(producer.close())
    assert logged(scripted) == numbers(2 if own_loop == "moved to another thread" else 1)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_interrupt_at_any_line_of_send_loses_neither_capacity_nor_updates(scripted: FakePeers) -> None:
    def trace(*_: object) -> Any:
        if next(events) == position:
            raise KeyboardInterrupt
        return trace

    with ZmqRaftProducer(scripted.urls, secret=SECRET, in_flight_max=1) as producer:
        for position in range(200):
            producer.send(b"%d" % position)
            events = itertools.count()
            previous = sys.gettrace()
            gc.disable()  # An interrupt in a finalizer would be reported.
            with contextlib.suppress(KeyboardInterrupt):
                sys.settrace(trace)
                producer.send(b"maybe")
                sys.settrace(None)
            sys.settrace(previous)
            gc.enable()
    assert [data for data in logged(scripted) if data != b"maybe"] == numbers(200)


def test_signal_handler_can_send_and_flush_during_a_wait(scripted: FakePeers) -> None:
    def handler() -> None:
        scripted.leader = "1"
        producer.send(b"1", timeout=WAIT_TIMEOUT_S)
        assert producer.flush(WAIT_TIMEOUT_S) == 2

    scripted.leader = None
    with ZmqRaftProducer(scripted.urls, secret=SECRET, in_flight_max=1) as producer:
        producer.send(b"0")
        with signalled(lambda: producer._pipeline.senders, handler):
            producer.send(b"2")
    assert logged(scripted) == numbers(3)


# --- shutting down ----------------------------------------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.usefixtures("endless_exit")
@pytest.mark.parametrize("error", [None, ValueError(), SystemExit(0), GeneratorExit()], ids=repr)
def test_block_waits(run_block: Any, scripted: FakePeers, warnings: Warnings, error: BaseException | None) -> None:
    with contextlib.nullcontext() if error is None else pytest.raises(type(error)):
        run_block(scripted.urls, error)
    assert logged(scripted) == numbers(3)
    assert warnings() == []


@pytest.mark.usefixtures("short_exit")
@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ValueError(), ValueError),
        (GeneratorExit(), GeneratorExit),
        (SystemExit(2), SystemExit),
        (SystemExit(0), ProducerError),
        (SystemExit(), ProducerError),
    ],
    ids=repr,
)
def test_exception_limits_the_wait(run_block: Any, warnings: Warnings, error: BaseException, expected: Any) -> None:
    with pytest.raises(expected):
        run_block(free_url(), error)
    (warning,) = warnings()
    assert "3 update(s)" in warning


@pytest.mark.quick("asyncio-CancelledError()")
@pytest.mark.usefixtures("endless_exit")
@pytest.mark.parametrize("error", [KeyboardInterrupt(), asyncio.CancelledError()], ids=repr)
def test_interrupt_does_not_wait(run_block: Any, warnings: Warnings, error: BaseException) -> None:
    with pytest.raises(type(error)):
        run_block(free_url(), error)
    wait_for(lambda: "3 update(s)" in "".join(warnings()), "a warning")


@pytest.mark.usefixtures("short_exit")
@pytest.mark.parametrize("action", ["exit", "close", "interrupt"])
def test_signal_ends_the_wait_of_a_block(action: str, warnings: Warnings) -> None:
    producer = ZmqRaftProducer(free_url())
    producer.send(b"0")
    handlers: dict[str, Callable[[], object]] = {
        "exit": sys.exit,
        "close": producer.close,
        "interrupt": lambda: signal.default_int_handler(signal.SIGINT, None),
    }
    expected = KeyboardInterrupt if action == "interrupt" else ProducerError
    with signalled(lambda: producer._pipeline.closers, handlers[action]), pytest.raises(expected), producer:
        pass
    wait_for(lambda: "1 update(s)" in "".join(warnings()), "a warning")


@pytest.mark.usefixtures("endless_exit")
def test_cancellation_ends_the_wait_of_a_block(warnings: Warnings) -> None:
    async def scenario() -> None:
        async with asyncio.timeout(None) as limit, zmqraft.asyncio.ZmqRaftProducer(free_url()) as producer:
            await producer.send(b"0")
            limit.reschedule(0)

    with pytest.raises(TimeoutError):
        asyncio.run(scenario())
    wait_for(lambda: "1 update(s)" in "".join(warnings()), "a warning")


@pytest.mark.parametrize("is_in_block", [True, False])
@pytest.mark.parametrize("has_leader", [True, False])
def test_exit_while_the_task_is_suspended(
    scripted: FakePeers, tmp_path: Path, has_leader: bool, is_in_block: bool
) -> None:
    code = f"""
import asyncio, sys, zmqraft.asyncio
zmqraft.client.io.endings.EXIT_WAIT_S = {WAIT_TIMEOUT_S if has_leader else 0.05}
async def main():
    async with zmqraft.asyncio.ZmqRaftProducer({scripted.urls}, secret={SECRET!r}) as producer:
        await producer.send(b"0")
        asyncio.get_running_loop().call_soon(sys.exit)
        if {is_in_block}:
            await asyncio.Future()
asyncio.run(main())
"""
    scripted.leader = "1" if has_leader else None
    status = run_python(code, tmp_path).returncode
    assert (status, logged(scripted)) == ((0, [b"0"]) if has_leader else (1, []))


def test_close_that_gives_up_lists_only_ids_that_may_be_in_use(clients: Clients, scripted: FakePeers) -> None:
    own_id = new_request_id()

    async def scenario() -> None:
        await clients.ZmqRaftProducer(scripted.urls).close(timeout=0)
        scripted["1"].script[b"="] = lambda _: [Protocols.REQUEST_UPDATE.encode_response(False, None)]
        producer = clients.ZmqRaftProducer(scripted.urls, secret=SECRET)
        await producer.send(b"0")
        await until(lambda: scripted["1"].count(b"="))
        for peer in scripted.peers.values():
            peer.stop()
        await until(lambda: producer._requester.session.link.url is None)
        await producer.send(b"1")
        await producer.send(b"2", request_id=own_id)
        with pytest.raises(ProducerError) as raised:
            await producer.close(timeout=0)
        assert producer.closed
        (transmitted_id, _), *rest = raised.value.unconfirmed
        assert transmitted_id is not None
        assert rest == [(None, b"1"), (own_id, b"2")]

    clients.run(scenario())


@pytest.mark.quick("asyncio")
def test_dropped_producer_keeps_sending_and_then_ends(clients: Clients, scripted: FakePeers) -> None:
    async def scenario() -> None:
        await clients.ZmqRaftProducer(scripted.urls, secret=SECRET).send(b"0")

    scripted.leader = None
    with no_leaks():
        with pytest.warns(ResourceWarning, match="ZmqRaftProducer"):
            asyncio.run(scenario())
        scripted.leader = "1"
    assert logged(scripted) == [b"0"]


def test_fork_is_refused_and_only_the_parent_warns_at_exit(tmp_path: Path) -> None:
    code = f"""
import os, threading, zmqraft
producer = zmqraft.ZmqRaftProducer({free_url()!r})
producer._driver.post(lambda _: threading.Event().wait())  # The update stays queued.
producer.send(b"0")
if os.fork():
    os.wait()
else:
    with producer:
        for call in (lambda: producer.send(b"1"), producer.flush, producer.close):
            try:
                call()
            except zmqraft.ClosedError as error:
                print(error)
"""
    result = run_python(code, tmp_path)
    assert result.stdout.count("does not survive a fork") == 3
    assert result.stderr.count("1 update(s) pending") == 1
    assert "Traceback" not in result.stderr


@pytest.mark.quick
def test_task_that_forks_cannot_join_queued_updates_in_the_child(tmp_path: Path) -> None:
    code = f"""
import asyncio, math, os, threading, zmqraft.asyncio
async def main():
    producer = zmqraft.asyncio.ZmqRaftProducer({free_url()!r})
    producer._time_slice.ends_at = math.inf
    producer._driver.post(lambda _: threading.Event().wait())  # The update stays queued.
    await producer.send(b"0")
    if os.fork():
        os.wait()
    else:
        try:
            await producer.send(b"1")
        except zmqraft.ClosedError as error:
            print(error, flush=True)
    os._exit(0)
asyncio.run(main())
"""
    assert "does not survive a fork" in run_python(code, tmp_path).stdout


def test_local_cluster_abandons_its_producers() -> None:
    with LocalCluster(size=1) as cluster:
        cluster.crash("a")
        producer = cluster.producer(timeout=None)
        producer.send(b"0")
    assert producer.closed


# --- request_update ---------------------------------------------------------------------------------------------------


def test_request_update_tells_its_forms_apart_by_the_number_of_arguments(clients: Clients, scripted: FakePeers) -> None:
    own_id = new_request_id()

    async def scenario() -> None:
        async with clients.ZmqRaftClient(scripted.urls, secret=SECRET) as client:
            assert await client.request_update(own_id) == 1
            assert await client.request_update(b"tea", request_id=own_id) == 2
            assert await client.request_update(own_id, b"tea") == 2
            assert await client.request_update(request_id=own_id, data=b"tea") == 2
            assert await client.request_update(None, data=b"tea") == 3
            with pytest.raises(TypeError):
                await client.request_update(own_id, b"tea", request_id=own_id)
            with pytest.raises(LocalProtocolError):
                await client.request_update(own_id, data=None)

    clients.run(scenario())
    assert logged(scripted) == [own_id, b"tea", b"tea"]
