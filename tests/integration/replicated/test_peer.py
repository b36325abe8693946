"""Peers with replicated objects, several in this process: the blocking ones, and those for asyncio."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import threading
import time
from collections import Counter as Counts
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from support.command import WAIT_TIMEOUT_S, free_ports
from support.local_cluster import wait_for
from support.replicas import TRICKS, Cluster, Color, Counter, Item, Shop, TooManyError
from zmqraft import Client, Observer, Peer, Replicated, command, new_request_id
from zmqraft.asyncio import Client as AsyncClient
from zmqraft.asyncio import Observer as AsyncObserver
from zmqraft.asyncio import Peer as AsyncPeer
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient, ZmqRaftSubscriber
from zmqraft.client.io.waiting import run
from zmqraft.errors import (
    AccessDeniedError,
    ClosedError,
    ConfigurationError,
    CorruptionError,
    LeaseLostError,
    OutcomeUnknownError,
    ReplicaFailedError,
    RequestTimeoutError,
)
from zmqraft.monitor.source import Source
from zmqraft.protocol import EntryBatch
from zmqraft.replicated.clock import LogClock
from zmqraft.replicated.duties import Duties
from zmqraft.replicated.node import Node
from zmqraft.replicated.peer import host
from zmqraft.replicated.proposals import Proposals
from zmqraft.server import DataSettings, PeerAddress, Settings, ZmqRaft, build_peer
from zmqraft.storage.memory import MemorySnapshot

SECRET = "sekret"


def addresses(count: int = 3) -> dict[str, str]:
    return dict(zip("abc", (f"127.0.0.1:{port}" for port in free_ports(count)), strict=False))


@contextlib.contextmanager
def cluster(
    directory: Path, *, keys: Path | None = None, **options: Any
) -> Iterator[tuple[dict[str, str], list[Peer], list[Shop]]]:
    """Run three blocking peers, each with a shop. With ``keys``, each has its own key in this directory."""
    peers, shops = addresses(), [Shop(), Shop(), Shop()]
    if keys is not None:
        peers = {name: f"{address}?key={create_key(keys / name, 'peer')}" for name, address in peers.items()}
    options = {"data_dir": directory, "secret": SECRET, "timeout": WAIT_TIMEOUT_S, **options}

    def start(name: str, shop: Shop) -> Peer:
        return Peer(name, peers, shop, keys=None if keys is None else keys / name, **options).__enter__()

    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        started = threads.map(start, peers, shops)
        yield peers, [stack.enter_context(contextlib.closing(peer)) for peer in started], shops


def test_every_peer_tells_its_program_who_leads_and_why(tmp_path: Path) -> None:
    peers = addresses()
    heard: dict[str, list[tuple[str | None, str]]] = {name: [] for name in peers}
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        all_peers = {name: Peer(name, peers, Shop(), data_dir=tmp_path, secret=SECRET) for name in peers}
        for name, peer in all_peers.items():
            peer.on("leader", lambda *values, name=name: heard[name].append(values))  # type: ignore[misc]
            stack.enter_context(contextlib.closing(peer))
        list(threads.map(Peer.__enter__, all_peers.values()))
        wait_for(lambda: heard["a"] and heard["a"][-1][0], "the first leader")
        old = str(heard["a"][-1][0])
        all_peers.pop(old).close()
        one, other = (heard[name] for name in all_peers)
        wait_for(lambda: one and other and one[-1][0] == other[-1][0] not in (old, None), "the next leader")
        assert all(reason for _, reason in one + other)


def test_an_asyncio_peer_tells_its_program_who_leads_in_the_event_loop(tmp_path: Path) -> None:
    async def main() -> None:
        leads = asyncio.get_running_loop().create_future()
        peer = AsyncPeer("a", addresses(1), Shop(), data_dir=tmp_path, secret=SECRET)
        peer.on("leader", lambda *values: leads.set_result((asyncio.get_running_loop() is not None, *values)))
        async with peer:
            assert await leads == (True, "a", "a is the only member")
        with pytest.raises(ValueError, match="there is no event 'leaders', only 'leader'"):
            peer.on("leaders", print)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="must be a plain function"):
            peer.on("leader", main)  # type: ignore[arg-type]

    asyncio.run(main())


def test_calls_are_spans_if_there_is_a_tracer(tmp_path: Path) -> None:
    exporter, provider, shop = InMemorySpanExporter(), TracerProvider(), Shop()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    tracer = provider.get_tracer("shop")
    peers = addresses(1)
    with (
        Peer("a", peers, shop, data_dir=tmp_path, secret=SECRET) as peer,
        Client(peers, secret=SECRET) as client,
        tracer.start_as_current_span("order"),
    ):
        peer.apply(shop.put, Item("not traced"))
        peer.options(tracer=tracer).apply(shop.put, Item("one"))
        with pytest.raises(TooManyError):
            client.options(tracer=tracer).apply(Shop.put, Item("many", 101))
    first, second, order = exporter.get_finished_spans()
    assert (first.name, second.name, order.name) == ("zmqraft Shop.put", "zmqraft Shop.put", "order")
    assert (first.status.is_ok, second.status.is_ok) == (True, False)
    assert first.parent == second.parent == order.context


def test_every_peer_can_change_the_objects(tmp_path: Path) -> None:
    with cluster(tmp_path) as (_, peers, shops):
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda n: peers[n % 3].apply(shops[n % 3].put, Item(str(n))), range(60)))
        for peer, shop in zip(peers, shops, strict=True):
            peer.refresh()
            assert len(shop.shelf.items) == shop.counter.total == 60
            assert peer.ready
        with pytest.raises(TooManyError):
            peers[0].apply(shops[0].put, Item("many", 101))
        with pytest.raises(TypeError, match=r"the Shop of <command Shop\.put> was not passed to this peer"):
            peers[0].apply(shops[1].put, Item("other"))
        with pytest.raises(ValueError, match="not a request id: 'twelve chars'"):
            peers[0].options(request_id="twelve chars")  # type: ignore[arg-type]
        with pytest.raises(RuntimeError, match=r"run it with peer.apply\(\)"):
            shops[0].put(Item("direct"))


def test_a_client_calls_commands_and_queries(tmp_path: Path) -> None:
    with cluster(tmp_path) as (urls, peers, _), Client(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
        request_id = new_request_id()
        for _ in range(2):
            assert client.options(request_id=request_id).apply(Shop.put, Item("pen", 3)) is None
        assert client.query(Shop.total, factor=2) == 6
        with pytest.raises(TooManyError):
            client.apply(Shop.put, Item("many", 101))
        with pytest.raises(TypeError, match="unsupported operand"):
            client.query(Shop.total, None)  # type: ignore[arg-type]
        (leader,) = [peer for peer in peers if peer._node.raft.state == "leader"]
        leader.close()
        assert client.options(request_id=request_id).apply(Shop.put, Item("pen", 3)) is None
        assert client.query(Shop.total) == 3


def test_a_client_calls_one_of_several_objects_of_a_class(tmp_path: Path) -> None:
    objects = {"today": Shop(), "ever": Shop()}
    with (
        Peer("a", urls := addresses(1), objects, data_dir=tmp_path, secret=SECRET),
        Client(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client,
    ):
        today, ever = (client.options(object=name) for name in objects)
        today.apply(Shop.put, Item("pen", 2))
        assert (today.query(Shop.total), ever.query(Shop.total)) == (2, 0)


def test_subscribers_get_commands_at_once(tmp_path: Path) -> None:
    urls, shop, published = addresses(2), Shop(), []
    pub = urls.pop("b")
    with (
        Peer("a", urls, shop, data_dir=tmp_path, secret=SECRET, pub=pub) as peer,
        ZmqRaftSubscriber(urls["a"], secret=SECRET) as subscriber,
    ):
        subscriber.on("pulse", lambda index, term, entries: published.append(len(entries)))
        wait_for(lambda: published, "the publisher")
        peer.apply(shop.put, Item("pen"))
        wait_for(lambda: any(published), "the command")


def test_a_result_arrives_while_a_new_leader_gets_the_commands() -> None:
    sent: list[tuple[bytes, bytes]] = []
    node = SimpleNamespace(runner=SimpleNamespace(new_signal=lambda: None), raft=SimpleNamespace(propose=sent.extend))
    proposals = Proposals(cast(Any, node))

    class Applied:
        began = 0.0

        @property
        def data(self) -> bytes:
            proposals.applied(b"1")
            return b"data"

    proposals._under_way = cast(Any, {b"1": Applied(), b"2": Applied()})
    proposals.leader_changed()
    assert sent == [(b"1", b"data"), (b"2", b"data")]


def test_a_command_is_repeated_only_if_it_is_lost() -> None:
    """On a busy machine, commands may wait for their turn much longer than a lost one should."""
    now, repeated = 0.0, []
    applied = iter([b"0", b"1", b"2", b"4", b"5", b"6"])

    async def wait(deadline: float) -> None:
        nonlocal now
        now = deadline
        proposals.applied(next(applied, b""))
        node.is_closed = now >= 3.0

    node = SimpleNamespace(
        is_closed=False,
        fail_overdue=lambda: None,
        now=lambda: now,
        raft=SimpleNamespace(accepts_proposals=True, propose=list),
        runner=SimpleNamespace(new_signal=lambda: SimpleNamespace(wait=wait), after_ready=lambda function: function()),
        send=lambda data, request_id, left_s, future: repeated.append((request_id, now)),
    )
    proposals = Proposals(cast(Any, node))
    proposals._task = cast(Any, "a task")
    for number in range(9):
        now = number / 1000
        assert proposals.add(b"data", str(number).encode(), None, cast(Any, None))
    run(proposals._run())
    assert [request_id for request_id, _ in repeated] == [b"3", b"7", b"8"]
    assert repeated[0][1] < 1.5 < 2.5 < repeated[1][1]


def test_a_new_peer_does_not_tell_the_time_of_its_own_clock() -> None:
    """It could be wrong. The first comparison of states waits until the peer has heard the time of the log."""
    now, written = 0.0, []

    async def write(name: str, **_: Any) -> None:
        written.append(name)

    replica = SimpleNamespace(id="a", wants_clock=False, is_suspect=False, has_news=True, parts=0, digests=(0, {}))
    node = SimpleNamespace(
        now=lambda: now,
        clock=LogClock(),
        failure=None,
        replica=replica,
        raft=SimpleNamespace(state="leader"),
        runner=SimpleNamespace(wall_seconds=lambda: 0.0),
        has_caught_up=False,
    )
    duties = Duties(cast(Any, node))
    duties._write = write  # type: ignore[method-assign]
    now = 1000.0
    duties._introduce_at = now + 1  # it has just done that
    run(duties._do_next(now))
    assert written == []
    node.clock.set(1, now)
    replica.is_known, node.expiry = True, None
    run(duties._do_next(now))
    assert written == ["check"]


def test_the_time_of_the_log_is_what_most_clocks_say(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The peer that tells the time has a clock that is 10 hours ahead. Later, all machines sleep for 8 hours."""
    monkeypatch.setattr(Duties, "_is_in_charge", property(lambda duties: duties._node.replica.id == "a"))
    monkeypatch.setattr("zmqraft.replicated.duties._PROBE_TIMEOUT", WAIT_TIMEOUT_S)
    monkeypatch.setattr("zmqraft.replicated.duties._CHECK_INTERVAL", 0.1)
    urls, shop, slept_s = addresses(), Shop(), 0.0
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        peers = [Peer(name, urls, shop if name == "a" else Shop(), data_dir=tmp_path, secret=SECRET) for name in urls]
        for peer, ahead_s in zip(peers, (36000, 0, 0), strict=True):
            peer._runner.wall_seconds = lambda ahead_s=ahead_s: time.time() + ahead_s + slept_s  # type: ignore[misc]
            stack.enter_context(contextlib.closing(peer))
        list(threads.map(Peer.__enter__, peers))

        def ahead_h() -> int:
            return round((peers[0].apply(shop.note)[0].timestamp() - time.time()) / 3600)

        assert ahead_h() == 0
        slept_s = 8 * 3600.0
        wait_for(lambda: ahead_h() == 8, "the time after the sleep")
        monkeypatch.setattr("zmqraft.replicated.duties._PROBE_TIMEOUT", 0.1)  # the peers do not end together


def test_a_restarted_peer_has_its_state(tmp_path: Path) -> None:
    peers, request_id = addresses(1), new_request_id()
    for _ in range(2):
        shop = Shop()
        with Peer("a", peers, shop, data_dir=tmp_path, secret=SECRET, timeout=WAIT_TIMEOUT_S) as peer:
            assert peer.options(request_id=request_id).apply(shop.put, Item("pen")) is None
            assert shop.counter.total == 1
        shop.put(Item("another"))  # the peer is closed
        with pytest.raises(ClosedError):
            peer.apply(shop.put, Item("pen"))


class Renamed(Replicated):
    """A counter whose parameter has another name."""

    @command
    def add(self, number: int = 1) -> None: ...


def test_a_program_that_does_not_fit_its_log_does_not_start(tmp_path: Path) -> None:
    options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S}
    with Peer("a", urls := addresses(1), counter := Counter(), **options) as peer:
        peer.apply(counter.add, 5)
    with pytest.raises(ReplicaFailedError, match=r"Counter\.add with the parameter amount, .*; put it back"):
        Peer("a", urls, {"Counter": Renamed()}, **options).start()


def test_the_objects_of_all_peers_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Then the message says what to do, and one peer with a correct program is enough for the others to go on."""
    attempts: Counts[str] = Counts()
    remain_failed = Node.remain_failed

    def count(node: Node) -> None:
        remain_failed(node)
        attempts[node.replica.id] += 1

    monkeypatch.setattr(Node, "remain_failed", count)
    monkeypatch.setattr("zmqraft.replicated.duties._REBUILD_DELAY", 0.1)
    caplog.set_level("INFO")
    urls, counter = addresses(), Counter()
    options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S, "wait": False}
    with contextlib.ExitStack() as stack:
        peers = [stack.enter_context(Peer(name, urls, Counter(), **options)) for name in "bc"]
        peers.append(stack.enter_context(Peer("a", urls, counter, **options)))
        peers[-1].apply(counter.add, 5)
    with contextlib.ExitStack() as stack:
        a, b, c = [stack.enter_context(Peer(name, urls, {"Counter": Renamed()}, **options)) for name in urls]
        wait_for(lambda: len(attempts) == 3, "all peers to give up")
        caplog.clear()
        attempts.clear()
        wait_for(lambda: len(attempts) == 3 and min(attempts.values()) > 1, "more attempts")
        assert "received a transfer request" not in caplog.text  # no other leader would be better
        for peer in (a, b, c):
            with pytest.raises(ReplicaFailedError, match=r"put it back.*\. No other peer has a state to copy"):
                peer.refresh()
        a.close()
        a = stack.enter_context(Peer("a", urls, counter := Counter(), **options))
        wait_for(lambda: a.ready and b.ready and c.ready, "the state of the restarted peer")
        assert counter.total == 5


def test_the_log_is_compacted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Afterwards, a repeated command still takes effect once."""
    monkeypatch.setattr("zmqraft.replicated.duties._COMPACT_BYTES", 10_000)
    peers, request_id, shop = addresses(1), new_request_id(), Shop()
    options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S}
    compacted: list[int] = []
    with Peer("a", peers, shop, **options) as peer:
        peer._node.raft.on("compact", compacted.append)
        peer.options(request_id=request_id).apply(shop.put, Item("pen", 5))
        while not compacted:
            peer.apply(shop.put, Item("pencil"))
        total = shop.counter.total
    with Peer("a", peers, shop := Shop(), **options) as peer:
        assert shop.counter.total == total
        assert peer.options(request_id=request_id).apply(shop.put, Item("pen", 5)) is None
        assert shop.counter.total == total


def test_a_peer_without_a_program_deletes_old_files(tmp_path: Path) -> None:
    """Nobody has to set that, because its log is compacted without settings, too."""
    url = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    settings = Settings(id="a", peers=(PeerAddress("a", url),), secret=SECRET.encode(), data=DataSettings(tmp_path))
    node, raft = host(settings, [Shop()], stopped=lambda: False)
    with contextlib.closing(node), Client([url], secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
        node.start()
        assert client.apply(Shop.put, Item("pen")) is None
        assert raft.settings.data.compact.keep_files == 0


def test_reads_never_see_half_a_command(tmp_path: Path) -> None:
    def slowly(shop: Shop) -> None:
        shop.log.append(1)
        time.sleep(0.02)
        shop.log.append(2)

    TRICKS["slowly"] = slowly
    shop = Shop()
    with Peer("a", addresses(1), shop, data_dir=tmp_path, secret=SECRET, timeout=WAIT_TIMEOUT_S) as peer:
        calls = [threading.Thread(target=peer.apply, args=(shop.call, "slowly")) for _ in range(10)]
        for call in calls:
            call.start()
        while len(shop.log) < 20:
            with peer.reading():
                assert len(shop.log) % 2 == 0
                with pytest.raises(RuntimeError, match="no command can run"):
                    peer.apply(shop.call, "slowly")
        for call in calls:
            call.join()


def test_changes_are_merged(tmp_path: Path) -> None:
    shop = Shop()
    with Peer("a", addresses(1), shop, data_dir=tmp_path, secret=SECRET, timeout=WAIT_TIMEOUT_S) as peer:
        changes = peer.changes(shop)
        next(changes)
        for _ in range(5):
            peer.apply(shop.put, Item("pen"))
        next(changes)
        threading.Timer(0.05, lambda: peer.apply(shop.put, Item("pen"))).start()
        next(changes)
        assert shop.counter.total == 6
    with pytest.raises(ClosedError):
        next(changes)


def test_an_object_expires(tmp_path: Path) -> None:
    shop = Shop()
    with Peer("a", addresses(1), shop, data_dir=tmp_path, secret=SECRET, timeout=WAIT_TIMEOUT_S) as peer:
        peer.apply(shop.end_after, 0.1)
        wait_for(lambda: shop.log == ["expired"], "the entry of the leader")


def test_a_wrong_time_of_expiry_does_not_flood_the_log(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    class Wrong(Counter):
        def expires_at(self) -> Any:
            return time.time()

    with Peer("a", addresses(1), counter := Wrong(), data_dir=tmp_path, secret=SECRET, timeout=WAIT_TIMEOUT_S) as peer:
        assert [peer.apply(counter.add) for _ in range(3)] == [1, 2, 3]
    assert caplog.messages.count("a: expires_at() failed, so nothing expires") == 1


def test_a_new_peer_without_members_says_what_is_missing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    bind = f"127.0.0.1:{free_ports(1)[0]}"
    with Peer("d", addresses(), Shop(), data_dir=tmp_path, secret=SECRET, bind=bind, wait=False):
        wait_for(lambda: caplog.messages, "a message")
        assert caplog.messages[0].endswith("is joining: waiting for a leader; no response from a, b, c")


def test_a_peer_alone_says_what_is_missing(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    shop, urls = Shop(), addresses()
    with contextlib.ExitStack() as stack:
        for peer_id in "cba":
            stack.enter_context(Peer(peer_id, urls, Shop(), data_dir=tmp_path, secret=SECRET, wait=peer_id == "a"))
    caplog.clear()
    with Peer("a", urls, shop, data_dir=tmp_path, secret=SECRET, wait=False) as peer:
        wait_for(lambda: caplog.messages, "a message")
        assert caplog.messages == ["a: waiting for a majority; b and c are not responding"]
        assert not peer.ready
        with pytest.raises(RequestTimeoutError, match="a cannot serve yet"):
            peer.options(timeout=0.01).apply(shop.put, Item("pen"))


def test_other_threads_can_use_a_peer_of_an_event_loop(tmp_path: Path) -> None:
    """For example, a handler of FastAPI without ``async``."""

    async def add_locked(peer: AsyncPeer, counter: Counter) -> int:
        async with peer.lock("count"):
            return await peer.apply(counter.add)

    async def scenario() -> None:
        async with AsyncPeer("a", addresses(1), counter := Counter(), data_dir=tmp_path, secret=SECRET) as peer:
            assert await asyncio.to_thread(lambda: asyncio.run(add_locked(peer, counter))) == 1
            assert counter.total == 1

    asyncio.run(scenario())


def test_other_threads_hear_of_changes(tmp_path: Path) -> None:
    """At once, although nothing else wakes their event loop."""

    async def scenario() -> None:
        heard: asyncio.Queue[int] = asyncio.Queue()
        loop = asyncio.get_running_loop()

        async def watch() -> None:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                async for _ in peer.changes(counter):
                    loop.call_soon_threadsafe(heard.put_nowait, counter.total)
                    if counter.total == 20:
                        return

        async with (
            AsyncPeer("a", addresses(1), counter := Counter(), data_dir=tmp_path, secret=SECRET) as peer,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(asyncio.to_thread(asyncio.run, watch()))
            for total in range(20):
                while await heard.get() < total:
                    pass
                await peer.apply(counter.add)

    asyncio.run(scenario())


def test_a_signal_ends_the_start(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """uvicorn only takes a note of a signal, and looks at it after the application has started."""
    heard = []
    before = signal.signal(signal.SIGTERM, lambda number, _: heard.append(number))

    async def scenario() -> None:
        async with AsyncPeer("a", addresses(), Shop(), data_dir=tmp_path, secret=SECRET) as peer:
            assert not peer.ready

    def stop() -> None:
        wait_for(lambda: caplog.messages, "a message")
        os.kill(os.getpid(), signal.SIGTERM)

    try:
        with ThreadPoolExecutor(1) as thread:
            stopping = thread.submit(stop)
            asyncio.run(asyncio.wait_for(scenario(), WAIT_TIMEOUT_S))
            stopping.result()
        assert heard == [signal.SIGTERM]
    finally:
        signal.signal(signal.SIGTERM, before)


def test_a_program_can_handle_signals_while_its_peer_starts(tmp_path: Path) -> None:
    """The end of the start does not bring back the handler from before."""
    before, later = signal.signal(signal.SIGTERM, old := lambda *_: None), lambda *_: None

    async def scenario() -> None:
        starting = asyncio.create_task(AsyncPeer("a", addresses(), Shop(), data_dir=tmp_path, secret=SECRET).start())
        while signal.getsignal(signal.SIGTERM) is old:
            await asyncio.sleep(0.01)
        signal.signal(signal.SIGTERM, later)
        starting.cancel()
        await asyncio.wait([starting])
        assert signal.getsignal(signal.SIGTERM) is later

    try:
        asyncio.run(asyncio.wait_for(scenario(), WAIT_TIMEOUT_S))
    finally:
        signal.signal(signal.SIGTERM, before)


def test_a_second_start_does_not_harm_a_running_peer(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with AsyncPeer("a", addresses(1), shop := Shop(), data_dir=tmp_path, secret=SECRET) as peer:
            with pytest.raises(ClosedError, match="this peer was already started"):
                await peer.start()
            with pytest.raises(ClosedError, match="this peer was already started"):
                await asyncio.to_thread(asyncio.run, peer.start())  # in another event loop
            assert await peer.apply(shop.put, Item("pen")) is None

    asyncio.run(scenario())


def test_the_objects_are_free_after_a_failed_start(tmp_path: Path) -> None:
    peers, shop = addresses(1), Shop()
    with Peer("a", peers, Shop(), data_dir=tmp_path / "first", secret=SECRET):
        with pytest.raises(ConfigurationError, match="another process uses this address"):
            Peer("a", peers, shop, data_dir=tmp_path / "second", secret=SECRET).start()
        assert shop.put(Item("pen")) is None


def test_a_peer_is_closed_while_it_starts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """For example, by a signal handler."""
    peer = Peer("a", addresses(1), Shop(), data_dir=tmp_path, secret=SECRET, wait=False)
    connect = peer._node._connect

    def close_first(node: Node) -> Any:
        peer.close()
        return connect(node)

    monkeypatch.setattr(peer._node, "_connect", close_first)
    with pytest.raises(ClosedError, match="the peer is closed"):
        peer.start()
    assert cast(ZmqRaft, peer._node.raft).wait_closed(0)


def test_calls_wait_until_the_peer_can_serve(tmp_path: Path) -> None:
    """Without an error, also in a web application that has started its peer with ``wait=False``."""
    options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S, "wait": False}
    peers, shop = addresses(1), Shop()
    with Peer("a", peers, shop, **options) as peer:
        assert peer.apply(shop.put, Item("pen")) is None

    async def scenario() -> None:
        shop = Shop()
        peer = AsyncPeer("a", peers, shop, **options)
        async with peer.lifespan(None):
            assert await peer.apply(shop.put, Item("pen")) == Item("pen")

    asyncio.run(scenario())


def test_calls_end_at_the_deadline_although_the_peer_hangs(tmp_path: Path) -> None:
    """Its disk may hang, for example. The others go on, so the command is committed, but not applied here."""
    goes_on = threading.Event()
    with cluster(tmp_path) as (_, peers, shops), ThreadPoolExecutor() as threads:
        leader_id = peers[0]._node.raft.leader_id
        number = next(number for number, peer in enumerate(peers) if peer.id != leader_id)
        hanging, shop = peers[number].options(timeout=1.5), shops[number]
        cast(ZmqRaft, hanging._node.raft).call_soon(lambda: goes_on.wait(WAIT_TIMEOUT_S))
        try:
            with pytest.raises(OutcomeUnknownError):
                threads.submit(hanging.apply, shop.put, Item("pen")).result(WAIT_TIMEOUT_S / 2)
            with pytest.raises(RequestTimeoutError):
                threads.submit(hanging.refresh).result(WAIT_TIMEOUT_S / 2)
        finally:
            goes_on.set()
        wait_for(lambda: shop.counter.total == 1, "the command")


def test_the_outcome_is_unknown_without_a_majority(tmp_path: Path) -> None:
    with cluster(tmp_path) as (_, peers, shops):
        peers[1].close()
        peers[2].close()
        with pytest.raises(OutcomeUnknownError) as raised:
            peers[0].options(timeout=0.5).apply(shops[0].put, Item("pen"))
        assert len(raised.value.request_id) == 12


def test_a_leader_without_the_objects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A peer of `zmqraft run` can be a member, and even lead. The others do what a leader with objects would do."""
    monkeypatch.setattr("zmqraft.replicated.client._PATIENCE", 0.1)
    monkeypatch.setattr("zmqraft.replicated.duties._CHECK_INTERVAL", 0.1)
    TRICKS["differ"] = lambda shop: shop.log.append(threading.current_thread().name)
    urls, shops = addresses(), [Shop(), Shop()]
    settings = Settings(
        id="c",
        peers=tuple(PeerAddress(*peer) for peer in urls.items()),
        secret=SECRET.encode(),
        data=DataSettings(tmp_path / "c"),
    )
    options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S, "wait": False}
    with (
        build_peer(settings) as plain,
        Peer("a", urls, shops[0], **options) as first,
        Peer("b", urls, shops[1], **options) as second,
    ):
        wait_for(lambda: first.ready and second.ready, "both peers")
        for peer in (first, second):
            if peer._node.raft.state == "leader":
                peer._node.raft.transfer_leadership("c").result(WAIT_TIMEOUT_S)
        wait_for(lambda: plain.state == "leader", "the plain peer to lead")
        assert first.apply(shops[0].put, Item("pen")) is None
        assert second.apply(shops[1].put, Item("pen", 2)) == Item("pen")

        async def call() -> None:
            async with AsyncClient(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
                assert await client.apply(Shop.put, Item("pen", 3)) == Item("pen", 2)
                assert await client.query(Shop.total) == 6

        asyncio.run(call())
        with Client(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
            assert client.apply(Shop.put, Item("pen", 4)) == Item("pen", 3)
            assert client.query(Shop.total) == 10
        first.apply(shops[0].end_after, 0.1)
        wait_for(lambda: shops[0].log == shops[1].log == ["expired"], "the entry of another peer")
        first.apply(shops[0].call, "differ")
        wait_for(lambda: shops[0].log == shops[1].log, "a comparison of the states")
        assert "the state of Shop differs from that of other peers" in caplog.text


def test_a_new_peer_becomes_a_member(tmp_path: Path) -> None:
    with cluster(tmp_path) as (urls, peers, shops):
        peers[0].apply(shops[0].put, Item("pen"))
        address, shop = f"127.0.0.1:{free_ports(1)[0]}", Shop()
        options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S}
        with Peer("d", urls, shop, bind=address, **options) as new:
            assert new.apply(shop.put, Item("pen", 2)) == Item("pen")
            members = [(name, f"tcp://{url}") for name, url in {**urls, "d": address}.items()]
            with ZmqRaftClient([*urls.items()], secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
                client.request_config_update(None, members)
            (leader,) = [peer for peer in peers if peer._node.raft.state == "leader"]
            leader._node.raft.transfer_leadership("d").result(WAIT_TIMEOUT_S)
            assert new.apply(shop.put, Item("pen", 3)) == Item("pen", 2)
            assert peers[0].apply(shops[0].put, Item("pen")) == Item("pen", 3)


def test_a_wrong_state_is_replaced(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Meanwhile, the peer still votes. It gets the state of another peer, and has it after a restart, too."""

    failures: list[Shop] = []
    compacted: list[int] = []

    def fail_on_a(shop: Shop) -> None:
        shop.log.append("kept")
        if threading.current_thread().name == "zmqraft a applier":
            failures.append(shop)
            raise KeyboardInterrupt

    TRICKS["fail_on_a"] = fail_on_a
    with cluster(tmp_path) as (urls, peers, shops):
        peers[0]._node.raft.on("compact", compacted.append)
        peers[1].apply(shops[1].call, "fail_on_a")
        # Otherwise it might be a peer of zmq-raft, and the compaction would have to wait.
        wait_for(lambda: not peers[0]._node.raft.engine.zmq_raft_members(), "an answer of the others")
        peers[2].close()
        for _ in range(5):
            peers[1].apply(shops[1].put, Item("pen"))
        wait_for(lambda: peers[0].ready, "the state of another peer")
        peers[0].refresh()
        assert shops[0].log == ["kept"]
        assert peers[0].apply(shops[0].put, Item("pen")) == Item("pen")
        assert shops[0].counter.total == 6
        assert "a: copied the state of the objects from b" in caplog.text
        wait_for(lambda: compacted, "a snapshot of the right state")
        peers[0].close()
        shop = Shop()
        with Peer("a", urls, shop, data_dir=tmp_path, secret=SECRET):
            assert shop.counter.total == 6
        assert len(failures) == 1


def test_peers_and_observers_find_each_other_after_the_first_members_have_left(tmp_path: Path) -> None:
    def fail_on_b(shop: Shop) -> None:
        if threading.current_thread().name == "zmqraft b applier":
            raise KeyboardInterrupt

    TRICKS["fail_on_b"] = fail_on_b
    urls, shops = addresses(), [Shop(), Shop(), Shop()]
    first = {"a": urls["a"]}
    options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S}
    with (
        Peer("a", first, shops[0], **options) as a,
        Peer("b", first, shops[1], bind=urls["b"], **options) as b,
        Peer("c", first, shops[2], bind=urls["c"], **options) as c,
        Observer(first, observed := Shop(), secret=SECRET),
        ZmqRaftClient(urls["a"], secret=SECRET, timeout=WAIT_TIMEOUT_S) as client,
    ):
        members = [(name, f"tcp://{url}") for name, url in urls.items()]
        client.request_config_update(None, members)
        client.request_config_update(None, members[1:])
        a.close()
        c.apply(shops[2].call, "fail_on_b")
        c.apply(shops[2].put, Item("pen"))
        wait_for(lambda: b.ready and shops[1].counter.total == 1, "the state of the other peer")
        wait_for(lambda: observed.counter.total == 1, "the observer")


def test_a_difference_is_found_and_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("zmqraft.replicated.duties._CHECK_INTERVAL", 0.1)
    TRICKS["differ"] = lambda shop: shop.log.append(threading.current_thread().name == "zmqraft a applier")
    with cluster(tmp_path) as (_, peers, shops):
        peers[1].apply(shops[1].call, "differ")
        wait_for(lambda: shops[0].log == [False], "the state of the majority")
        assert "the state of Shop differs from that of the majority" in caplog.text
        assert "Shop.call (1x)" in caplog.text


def test_workers_share_a_peer(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The second process with the same arguments observes, and takes over when the first one ends."""
    caplog.set_level("INFO")
    peers, shops = addresses(1), [Shop(), Shop()]
    options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S}
    with Peer("a", peers, shops[0], **options) as first, Peer("a", peers, shops[1], **options) as second:
        assert (
            "a: another process already runs this peer; this one takes over when that process ends" in caplog.messages
        )
        first.apply(shops[0].put, Item("pen"))
        assert second.apply(shops[1].put, Item("pen", 2)) == Item("pen")
        first.close()
        assert second.apply(shops[1].put, Item("pen")) == Item("pen", 2)
        assert shops[1].counter.total == 4
        wait_for(lambda: "a: this process has taken over the peer" in caplog.messages, "the second process")
    with Peer("a", peers, shop := Shop(), **options):
        assert shop.counter.total == 4


def test_a_worker_with_fewer_objects_than_its_peer_is_told(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """If it took over the peer, calls of the others would fail in the whole cluster."""
    peers, options = addresses(1), {"data_dir": tmp_path, "secret": SECRET}
    with Peer("a", peers, [Shop(), Counter()], **options), Peer("a", peers, Shop(), **options):
        assert [message for message in caplog.messages if message.startswith("a: this program lacks Counter, which")]


def test_a_worker_that_cannot_take_over_says_so_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("zmqraft.replicated.node._TAKE_OVER_INTERVAL", 0.01)
    peers, attempts = addresses(1), []

    def fail(_: Node) -> Any:
        attempts.append(1)
        raise CorruptionError("entry 2 is damaged")

    with (
        Peer("a", peers, Shop(), data_dir=tmp_path, secret=SECRET),
        Peer("a", peers, Shop(), data_dir=tmp_path, secret=SECRET) as second,
    ):
        monkeypatch.setattr(second._node, "_connect", fail)
        wait_for(lambda: len(attempts) > 2, "three attempts")
    assert caplog.messages.count("a: cannot take over: entry 2 is damaged") == 1


def test_an_observer_alone_says_what_is_missing(caplog: pytest.LogCaptureFixture) -> None:
    with Observer(addresses(2), Shop(), secret=SECRET, wait=False) as observer:
        wait_for(lambda: caplog.messages, "a message")
        assert caplog.messages == ["observer: waiting for an answer from a or b"]
        assert not observer.ready


def test_an_observer_does_not_wait_for_a_peer_that_is_down(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.replicated.questions._PATIENCE", 3600.0)
    with Peer("a", addresses(1), Shop(), data_dir=tmp_path, secret=SECRET) as peer:
        peers = {"down": f"127.0.0.1:{free_ports(1)[0]}", **peer._node.peers}
        with Observer(peers, Shop(), secret=SECRET) as observer:
            assert observer.ready


def test_the_state_of_an_observer_never_goes_back() -> None:
    """The next peer that it asks may be behind the previous one."""
    source = Cluster(Counter)
    index = len(source.log)
    observer = Observer({"a": "127.0.0.1:1"}, Counter(), secret=SECRET)
    observer._node.rebuild(index, source.replicas[0].snapshot())
    assert observer._node.begin_rebuild() == index


def test_a_failed_state_is_not_replaced_by_an_older_one() -> None:
    """The program has already seen a later one."""
    source = Cluster(Counter)
    old = MemorySnapshot(len(source.log), 1, b"".join(source.replicas[0].snapshot()))
    source.call("Counter.add", 5)
    node = Observer({"a": "127.0.0.1:1"}, Counter(), secret=SECRET)._node
    node.rebuild(len(source.log), source.replicas[0].snapshot())
    node._give_up(ReplicaFailedError("differs"))
    node.restore(old)
    assert node.replica.index == len(source.log)


def test_a_copied_state_that_comes_too_late_is_ignored() -> None:
    """A worker may become the peer, and apply its own log, while it still copies the state of another peer."""
    source = Cluster(Counter)
    index, state = len(source.log), source.states()[0]
    source.call("Counter.add", 5)
    node = Observer({"a": "127.0.0.1:1"}, counter := Counter(), secret=SECRET)._node
    node.begin_rebuild()
    node.apply(EntryBatch.from_entries(source.log))
    node.rebuild(index, [state])
    assert (node.replica.index, counter.total) == (len(source.log), 5)


def test_entries_are_not_applied_across_a_gap() -> None:
    source = Cluster(Counter)
    source.call("Counter.add", 5)
    node = Observer({"a": "127.0.0.1:1"}, Counter(), secret=SECRET)._node
    node.apply(EntryBatch.from_entries(source.log[1:]))
    assert isinstance(node.failure, ReplicaFailedError)
    assert "entry 1 is missing" in str(node.failure)


def test_entries_are_not_kept_if_there_is_no_state_to_copy() -> None:
    """Programs without objects may write entries for days, until somebody has corrected the program."""
    source = Cluster(Counter)
    node = Observer({"a": "127.0.0.1:1"}, Counter(), secret=SECRET)._node
    node._give_up(ReplicaFailedError("differs"))
    node.begin_rebuild()
    node.remain_failed()
    node.apply(EntryBatch.from_entries(source.log))
    assert not node._missed


def test_a_program_that_is_too_old_for_the_state_does_not_repeat_that(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    source = Cluster(Shop)
    source.call("Shop.put", Item("pen", 1, (Color.RED,)))
    with monkeypatch.context() as patch:
        patch.delattr("support.replicas.Color")
        node = Observer({"a": "127.0.0.1:1"}, Shop(), secret=SECRET)._node
    for _ in range(2):
        with pytest.raises(ReplicaFailedError, match=r"this program does not have the class Color, .*; update"):
            node.rebuild(len(source.log), source.replicas[0].snapshot())
        node.remain_failed()
    assert [record.levelname for record in caplog.records if "class Color" in record.message] == ["CRITICAL"] * 2


def test_a_program_with_an_older_version_than_the_state_does_not_start(caplog: pytest.LogCaptureFixture) -> None:
    """Its objects would contain half of the state."""

    class New(Replicated):
        version = 2

        def __init__(self) -> None:
            self.new = 0

        @command
        def add(self) -> None:
            self.new += 1

    New.__name__ = "Counter"
    source = Cluster(New)
    source.call("Counter.add")
    node = Observer({"a": "127.0.0.1:1"}, Counter(), secret=SECRET)._node
    with pytest.raises(ReplicaFailedError, match="the cluster uses version 2 of Counter, but this program has version"):
        node.rebuild(len(source.log), source.replicas[0].snapshot())
    assert "If you have renamed it" not in caplog.text


def test_an_observer_keeps_only_its_own_objects() -> None:
    """It writes no snapshots. Calls of other objects would fill its memory."""
    source = Cluster(Counter, Shop)
    node = Observer({"a": "127.0.0.1:1"}, Counter(), secret=SECRET)._node
    source.call("Shop.put", Item("first pencil"))
    node.rebuild(len(source.log), source.replicas[0].snapshot())
    source.call("Shop.put", Item("second pencil"))
    node.apply(EntryBatch.from_entries(source.log))
    assert node.replica.index == len(source.log)
    assert not any(b"pencil" in part for part in node.replica.snapshot())


def test_observers(tmp_path: Path) -> None:
    """They have the same state as the peers, whichever peer they read it from."""
    with cluster(tmp_path) as (urls, peers, shops):
        peers[0].apply(shops[0].put, Item("early"))
        shop = Shop()
        with Observer(urls, shop, secret=SECRET, timeout=WAIT_TIMEOUT_S) as observer:
            assert shop.counter.total == 1
            assert observer.apply(shop.put, Item("pen")) is None
            changes = observer.changes(shop)
            next(changes)
            peers[1].apply(shops[1].put, Item("pen"))
            next(changes)
            assert shop.counter.total == 3
            peers[0].close()
            peers[1].apply(shops[1].put, Item("pen"))
            observer.refresh()
            assert shop.counter.total == 4
            with observer.lock("report"):
                assert observer.apply(shop.put, Item("pen")) == Item("pen")


@pytest.mark.parametrize("count", [0, 20])
def test_an_observer_notices_that_a_cluster_was_started_anew(tmp_path: Path, count: int) -> None:
    """It must not apply the new entries to its old state, nor keep that until the new log is as long as the old one."""
    urls = addresses(1)
    options: dict[str, Any] = {"secret": SECRET, "timeout": WAIT_TIMEOUT_S}
    with Observer(urls, seen := Counter(), wait=False, **options) as observer:
        with Peer("a", urls, counter := Counter(), data_dir=tmp_path / "old", **options) as peer:
            for _ in range(10):
                peer.apply(counter.add, 100)
            observer.refresh()
            assert seen.total == 1000
        with (
            Peer("a", urls, counter := Counter(), data_dir=tmp_path / "new", **options) as peer,
            Observer(urls, Counter(), **options),  # so that the peer keeps its last entries
        ):
            for _ in range(count):
                peer.apply(counter.add)
            wait_for(lambda: seen.total == count, "the state of the new cluster")
            assert observer.apply(seen.add) == count + 1


def test_a_worker_notices_that_it_takes_over_an_older_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the data was lost, its peer could not start again. The worker takes over when a backup is in place."""
    urls, is_free = addresses(1), threading.Event()
    options: dict[str, Any] = {"data_dir": tmp_path, "secret": SECRET, "timeout": WAIT_TIMEOUT_S}
    with Peer("a", urls, counter := Counter(), **options) as peer:
        peer.apply(counter.add)
    shutil.copytree(tmp_path / "a", tmp_path / "backup")
    with contextlib.ExitStack() as stack:
        with Peer("a", urls, counter := Counter(), **options) as peer:
            worker = stack.enter_context(Peer("a", urls, seen := Counter(), **options))
            use = worker._node._connect
            monkeypatch.setattr(worker._node, "_connect", lambda node: is_free.wait(WAIT_TIMEOUT_S) and use(node))
            for _ in range(20):
                peer.apply(counter.add)
            worker.refresh()
        shutil.rmtree(tmp_path / "a")
        (tmp_path / "backup").rename(tmp_path / "a")
        is_free.set()
        wait_for(lambda: worker._node.failure is not None, "the failure")
        with pytest.raises(ReplicaFailedError, match="the cluster was recovered or started anew"):
            worker.apply(seen.add)


# --- asyncio ----------------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def async_cluster(
    directory: Path,
) -> AsyncIterator[tuple[dict[str, str], list[AsyncPeer], list[Shop]]]:
    urls, shops = addresses(), [Shop(), Shop(), Shop()]
    peers = [
        AsyncPeer(name, urls, shop, data_dir=directory, secret=SECRET, timeout=WAIT_TIMEOUT_S)
        for name, shop in zip(urls, shops, strict=True)
    ]
    await asyncio.gather(*(peer.__aenter__() for peer in peers))
    try:
        yield urls, peers, shops
    finally:
        await asyncio.gather(*(peer.close() for peer in peers))


def test_asyncio(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with (
            async_cluster(tmp_path) as (urls, peers, shops),
            AsyncClient(urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client,
        ):
            await asyncio.gather(*(peers[n % 3].apply(shops[n % 3].put, Item(str(n))) for n in range(60)))
            changes = peers[2].changes(shops[2])
            await anext(changes)
            change = asyncio.ensure_future(anext(changes))
            assert await client.apply(Shop.put, Item("pen")) is None
            await asyncio.wait_for(change, WAIT_TIMEOUT_S)
            assert await client.query(Shop.total) == 61
            await peers[0].refresh()
            assert shops[0].counter.total == 61
            with pytest.raises(TooManyError):
                await peers[1].apply(shops[1].put, Item("many", 101))
            with pytest.raises(TooManyError):
                await client.apply(Shop.put, Item("many", 101))
            await changes.aclose()

    asyncio.run(scenario())


# --- locks ------------------------------------------------------------------------------------------------------------


def test_a_lock_is_held_by_one_program(tmp_path: Path) -> None:
    tokens: list[int] = []
    inside = threading.Semaphore()

    def hold(peer: Peer) -> None:
        for _ in range(3):
            with peer.lock("report", ttl=WAIT_TIMEOUT_S) as lease:
                assert inside.acquire(blocking=False)
                tokens.append(lease.token)
                time.sleep(0.01)
                inside.release()

    with cluster(tmp_path) as (_, peers, _), ThreadPoolExecutor() as threads:
        list(threads.map(hold, peers))
    assert len(tokens) == 9
    assert tokens == sorted(set(tokens))


def test_a_lost_lease(tmp_path: Path) -> None:
    """The holder is cancelled before another program can get the lock."""

    async def scenario() -> None:
        async with async_cluster(tmp_path) as (_, peers, _):

            async def hold() -> None:
                async with peers[0].lock("report", ttl=0.5):
                    await asyncio.gather(peers[1].close(), peers[2].close())
                    await asyncio.sleep(WAIT_TIMEOUT_S)

            with pytest.raises(LeaseLostError):
                await hold()
            task = asyncio.current_task()
            assert task is not None
            assert not getattr(task, "cancelling", lambda: 0)()

    asyncio.run(scenario())


def test_a_program_can_be_stopped_while_it_loses_a_lease(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, `run_on_one` would wait for the lock again, and the program would not end."""

    async def scenario() -> None:
        async def lose(*_: object) -> None:
            task.cancel()

        monkeypatch.setattr(AsyncPeer, "_renew", lose)
        async with AsyncPeer("a", addresses(1), [], data_dir=tmp_path, secret=SECRET) as peer:
            task = asyncio.create_task(peer.run_on_one("report", lambda: asyncio.sleep(WAIT_TIMEOUT_S)))
            with pytest.raises(asyncio.CancelledError):
                await asyncio.wait_for(task, WAIT_TIMEOUT_S / 2)

    asyncio.run(scenario())


def test_a_task_moves_on_when_its_program_ends(tmp_path: Path) -> None:
    async def scenario() -> None:
        # A cancelled task releases the lock, so the next one does not have to wait for the end of the lease.
        ran: asyncio.Queue[str] = asyncio.Queue()

        async def run(peer: AsyncPeer) -> None:
            async def work() -> None:
                ran.put_nowait(peer.id)
                await asyncio.sleep(WAIT_TIMEOUT_S)

            with contextlib.suppress(ClosedError):
                await peer.run_on_one("scheduler", work, ttl=WAIT_TIMEOUT_S)

        async with async_cluster(tmp_path) as (_, peers, _):
            tasks = {peer.id: asyncio.create_task(run(peer)) for peer in peers}
            first = await asyncio.wait_for(ran.get(), WAIT_TIMEOUT_S)
            tasks.pop(first).cancel()
            second = await asyncio.wait_for(ran.get(), WAIT_TIMEOUT_S)
            assert second != first
            assert ran.empty()
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)

    asyncio.run(scenario())


def test_objects_in_a_cluster_with_keys(tmp_path: Path) -> None:
    """A reader may ask and observe, and a writer may also run commands."""
    keys = tmp_path / "keys"
    for role in ("reader", "writer"):
        create_key(keys / role, role)
    with cluster(tmp_path, secret=None, keys=keys) as (urls, peers, shops):
        peers[1].apply(shops[1].put, Item("pen", 3))
        with Client(urls, keys=keys / "writer", timeout=WAIT_TIMEOUT_S) as client:
            client.apply(Shop.put, Item("pen", 3))
        with Client(urls, keys=keys / "reader", timeout=WAIT_TIMEOUT_S) as client:
            assert client.query(Shop.total) == 6
            with pytest.raises(AccessDeniedError):
                client.apply(Shop.put, Item("pen", 3))
        with Observer(urls, shop := Shop(), keys=keys / "reader", timeout=WAIT_TIMEOUT_S) as observer:
            observer.refresh()
            assert shop.counter.total == 6
            with pytest.raises(AccessDeniedError):
                observer.apply(shop.put, Item("pen", 3))
        with (
            Client(urls, secret="without keys", timeout=2) as client,
            pytest.raises(RequestTimeoutError, match="accepts only encrypted connections"),
        ):
            client.query(Shop.total)
        assert asyncio.run(total_for_a_reader(urls, keys / "reader")) == (6, 6)
    with pytest.raises(TypeError, match="pass keys"):
        Client(urls)


def test_objects_while_a_cluster_gets_keys(tmp_path: Path) -> None:
    """The cluster still knows only the addresses for programs without keys, but peers and observers have keys."""
    keys, plain = tmp_path / "keys", addresses()
    create_key(keys / "reader", "reader")
    with cluster(tmp_path, keys=keys, plain=plain) as (urls, peers, shops):
        peers[1].apply(shops[1].put, Item("pen", 3))
        with Client(plain, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
            client.apply(Shop.put, Item("pen", 3))
        with Observer(urls, shop := Shop(), secret=SECRET, keys=keys / "reader", timeout=WAIT_TIMEOUT_S) as observer:
            observer.refresh()
            assert shop.counter.total == 6
        # The peers themselves may not all have keys yet.
        expected = {name: f"tcp://{address}?key=none" for name, address in plain.items()}
        assert Source(lambda: peers[0]).members() == peers[0]._node.peers == expected


def test_objects_after_a_cluster_has_moved(tmp_path: Path) -> None:
    """The cluster still knows the old address, but its programs use the new one."""
    key = create_key(tmp_path / "keys" / "a", "peer")
    options: dict[str, Any] = {"keys": tmp_path / "keys" / "a", "timeout": WAIT_TIMEOUT_S}
    for address in addresses(2).values():
        urls = {"a": f"{address}?key={key}"}
        with Peer("a", urls, Shop(), data_dir=tmp_path, **options) as peer:
            assert Source(lambda peer=peer: peer).members() == peer._node.peers == {"a": f"tcp://{urls['a']}"}
    with Observer(urls, seen := Shop(), wait=False, **options) as observer:
        for total in (1, 2):
            with Peer("a", urls, shop := Shop(), data_dir=tmp_path, **options) as peer:
                peer.apply(shop.put, Item("pen"))
                wait_for(lambda total=total: observer.ready and seen.counter.total == total, "the observer")
            wait_for(lambda: not observer.ready, "the end of the connection")


async def total_for_a_reader(urls: dict[str, str], keys: Path) -> tuple[int, int]:
    """Return what a client and an observer for asyncio see."""
    async with (
        AsyncClient(urls, keys=keys, timeout=WAIT_TIMEOUT_S) as client,
        AsyncObserver(urls, shop := Shop(), keys=keys, timeout=WAIT_TIMEOUT_S) as observer,
    ):
        await observer.refresh()
        return await client.query(Shop.total), shop.counter.total
