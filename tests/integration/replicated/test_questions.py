"""Questions to the objects of a peer that come early, are malformed, or are too many."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import msgpack
import pytest

from support.command import WAIT_TIMEOUT_S, free_ports
from support.local_cluster import wait_for
from support.replicas import Item, Shop
from zmqraft import Client, KeyValue, Observer, Peer
from zmqraft.client.io.waiting import run
from zmqraft.errors import OutcomeUnknownError, RequestTimeoutError
from zmqraft.replicated.duties import Duties
from zmqraft.replicated.questions import MESSAGE, Answers, _Question, ask
from zmqraft.replicated.replica import codec_for
from zmqraft.server import DataSettings, PeerAddress, Settings, build_peer
from zmqraft.testing.entries import batch_of, make_entry

SECRET = "sekret"
ROUTE = (b"client", b"1")


@pytest.fixture
def peer(tmp_path: Path) -> Peer:
    """A peer with a shop, which a test can start."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    return Peer("a", {"a": address}, Shop(), data_dir=tmp_path, secret=SECRET, timeout=WAIT_TIMEOUT_S)


@pytest.fixture
def client(peer: Peer) -> Iterator[Client]:
    with Client(peer._node.peers, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:
        yield client


def test_a_question_may_come_before_the_leader_has_told_the_time(
    peer: Peer, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_come = threading.Event()
    answer, introduce = Answers._answer, Duties._introduce

    def answer_early(self: Answers, question: Any) -> None:
        answer(self, question)
        has_come.set()

    async def introduce_late(self: Duties, now: float) -> None:
        has_come.wait(WAIT_TIMEOUT_S)
        await introduce(self, now)

    monkeypatch.setattr(Answers, "_answer", answer_early)
    monkeypatch.setattr(Duties, "_introduce", introduce_late)
    with ThreadPoolExecutor() as threads:
        result = threads.submit(client.apply, Shop.put, Item("pen"))
        with peer:
            assert result.result() is None


def test_observers_leave_a_peer_without_a_leader(peer: Peer) -> None:
    """It may have been removed from the cluster, and would say for ever that there is nothing new."""
    node, sent = peer._node, []
    node.clock.set(1, node.now())
    question = _Question(ROUTE, MESSAGE, [node.replica.codec.pack([2, "entries", 1])], 0.0)
    for leader_id, count in ((None, 0), ("a", 1)):
        node.raft = cast(Any, SimpleNamespace(leader_id=leader_id, send=lambda *answer: sent.append(answer)))
        node.answers._send_nothing(question)
        assert len(sent) == count


def test_a_dropped_question_is_asked_again(peer: Peer, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.replicated.client._PATIENCE", 0.1)
    receive, dropped = Answers.receive, set()

    def receive_second(self: Answers, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        if frames[0] in dropped:
            receive(self, route, message_type, frames)
        dropped.add(frames[0])

    monkeypatch.setattr(Answers, "receive", receive_second)
    with peer:
        assert client.apply(Shop.put, Item("pen")) is None
        assert client.query(Shop.total) == 1
    assert len(dropped) == 3


def test_a_busy_peer_is_not_asked_again_and_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each repetition would make it busier. After one slow answer, the client waits longer."""
    now, codec = 100.0, codec_for([KeyValue])
    monkeypatch.setattr("zmqraft.replicated.client.time", SimpleNamespace(monotonic=lambda: now))
    asked = 0

    class BusyClient(Client):
        async def _request(self, url: str | None, name: str, *arguments: Any, timeout: float | None) -> Any:
            nonlocal now, asked
            if name != "request_message":
                return {"read_index": 1, "request_config": SimpleNamespace(peers=[("a", "url")], leader_id="a")}[name]
            asked += 1
            assert timeout is not None
            now += min(timeout, 0.7)
            if timeout < 0.7:
                raise RequestTimeoutError
            return (codec.pack([1, codec.pack([True, "red"])]),)

    with BusyClient(["127.0.0.1:1"], secret=SECRET) as client:
        assert client.query(KeyValue.get, "color") == "red"
        assert asked > 1
        for _ in range(5):
            asked = 0
            assert client.query(KeyValue.get, "color") == "red"
            assert asked == 1


def test_a_slow_peer_may_answer_although_the_leader_cannot(monkeypatch: pytest.MonkeyPatch) -> None:
    now, codec = 100.0, codec_for([KeyValue])
    monkeypatch.setattr("zmqraft.replicated.client.time", SimpleNamespace(monotonic=lambda: now))

    class SlowClient(Client):
        async def _request(self, url: str | None, name: str, *arguments: Any, timeout: float | None) -> Any:
            nonlocal now
            if name != "request_message":
                members = SimpleNamespace(peers=[("a", "leads"), ("b", "slow")], leader_id="a")
                return {"read_index": 1, "request_config": members}[name]
            if url is None:
                return (b"",)
            assert timeout is not None
            now += min(timeout, 2.0)
            if timeout < 2.0:
                raise RequestTimeoutError
            return (codec.pack([1, codec.pack([True, "red"])]),)

    with SlowClient(["127.0.0.1:1"], secret=SECRET) as client:
        assert client.query(KeyValue.get, "color") == "red"


def test_a_cluster_without_the_objects(tmp_path: Path) -> None:
    url = f"tcp://127.0.0.1:{free_ports(1)[0]}"
    settings = Settings(id="a", peers=(PeerAddress("a", url),), secret=SECRET.encode(), data=DataSettings(tmp_path))
    with build_peer(settings) as plain, Client([url], secret=SECRET, timeout=1) as client:
        wait_for(lambda: plain.state == "leader", "the leader")
        for call in (lambda: client.query(Shop.total), lambda: client.apply(Shop.put, Item("pen"))):
            with pytest.raises(RequestTimeoutError, match=r"nothing was changed\. Check .* have the object Shop"):
                call()


def test_an_observer_gets_all_new_entries_at_once(peer: Peer, client: Client) -> None:
    """Otherwise, it would fall behind a busy cluster, where entries arrive one by one."""
    with peer:
        answers, question = peer._node.answers, cast(Any, None)
        answers._entries_after(question, 0)  # from now on, the peer keeps the entries
        client.apply(Shop.put, Item("pen"))
        index = peer._node.replica.index
        for _ in range(5):
            client.apply(Shop.put, Item("pen"))

        def count() -> int:
            with peer.reading():
                return len(answers._entries_after(question, index)[1] or ())

        wait_for(lambda: count() >= 5, "five entries in one answer")


def test_an_observer_gets_no_entries_across_a_gap(peer: Peer) -> None:
    """A peer that gets a snapshot from the leader misses entries. An observer would number the next ones wrongly."""
    answers, question = peer._node.answers, cast(Any, None)
    answers._entries_after(question, 0)  # from now on, the peer keeps the entries
    for first_index, known in ((1, 2), (3, 4), (7, None)):
        answers.applied(batch_of(make_entry(first_index), make_entry(first_index + 1)))
        first, frames, _ = answers._entries_after(question, 0)
        assert (first, frames and len(frames)) == (1, known)
    assert len(answers._entries_after(question, 6)[1]) == 2


def test_several_programs_copy_a_state_that_changes(peer: Peer, client: Client) -> None:
    """They share a snapshot. If each of them got a new one, that would interrupt the others."""
    node = peer._node
    with peer, contextlib.closing(node.runner.connect(node.peers["a"], node.secret)) as connection:

        def part(offset: int, index: int) -> list[Any]:
            return cast(Any, run(ask(node, connection, [0, "state", offset, index], WAIT_TIMEOUT_S))[1])

        first, size, state = part(0, 0)
        client.apply(Shop.put, Item("pen"))
        assert part(0, first) == [first, size, state]
        second, _, _ = part(0, first + 1)
        assert second > first
        assert part(1, second)[2]
        assert not part(1, first)[2]


def test_an_observer_waits_for_entries_until_the_deadline(
    peer: Peer, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer that it follows may be cut off from the leader."""
    with peer, Observer(peer._node.peers, shop := Shop(), secret=SECRET, timeout=WAIT_TIMEOUT_S) as observer:
        history = observer._node.replica.history
        monkeypatch.setitem(peer._node.answers._kinds, "entries", lambda question, index: [index + 1, [], history])
        with ThreadPoolExecutor() as threads:
            assert client.apply(Shop.put, Item("pen")) is None
            waiting = threads.submit(observer.options(timeout=0.5).refresh)
            with pytest.raises(RequestTimeoutError):
                waiting.result(WAIT_TIMEOUT_S)
        with pytest.raises(OutcomeUnknownError):
            observer.options(timeout=0.5).apply(shop.put, Item("pen"))
        # As asyncio does if a coroutine is cancelled during `refresh`.
        link = observer._node.raft
        refreshing = link.read_index(timeout=None)
        wait_for(lambda: link._waiting, "the index of the leader")  # type: ignore[attr-defined]
        refreshing.cancel()
        monkeypatch.undo()
        observer.refresh()
        assert shop.counter.total == 2
        assert observer.ready


def test_malformed_questions_are_dropped(
    peer: Peer, client: Client, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    random = Random(seed)
    values: list[Any] = [None, -1, 2**63, 1.5, "", "x", b"", [], [1], {}, {1: 2}, True]
    with peer:
        answers = peer._node.answers
        answers.receive(ROUTE, MESSAGE, [])
        for _ in range(500):
            kind = random.choice(["time", "result", "query", "state", "entries", None, []])
            question = [random.choice([0, 0, "x", None]), kind, *random.choices(values, k=random.randrange(4))]
            answers.receive(ROUTE, MESSAGE, [msgpack.packb(question)])
            answers.receive(ROUTE, MESSAGE, [random.randbytes(random.randrange(20))])
        answers.receive(ROUTE, MESSAGE, [b"\x91" * 5000 + b"\xc0"])
        assert client.query(Shop.total) == 0
        peer._node.wake.set()
        assert client.apply(Shop.put, Item("pen")) is None
    assert [record for record in caplog.records if record.levelno > logging.WARNING] == []


def test_waiting_questions_have_a_limited_size(peer: Peer, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.replicated.questions._WAITING_SIZE_MAX", 10_000)
    with peer:
        answers = peer._node.answers
        for _ in range(100):
            answers.receive(ROUTE, MESSAGE, [msgpack.packb([2**40, "query", "Shop.total", bytes(1000)])])
        wait_for(lambda: len(answers._waiting) == 10, "the first questions")
        assert client.query(Shop.total) == 0
        assert len(answers._waiting) == 10
