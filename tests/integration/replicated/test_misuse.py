"""Wrong uses of peers, clients and objects raise errors that say what to do."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from functools import cached_property
from typing import Any

import pytest

from support.command import WAIT_TIMEOUT_S, free_ports
from support.replicas import TRICKS, Counter, Item, Shop
from zmqraft import Client, Observer, Peer, Replicated, command, query
from zmqraft.asyncio import Peer as AsyncPeer
from zmqraft.errors import ClosedError, RequestTimeoutError

URLS = {"a": "127.0.0.1:8047"}


def new_peer(*arguments: Any, **options: Any) -> Peer:
    return Peer(*arguments, **{"data_dir": "never used", "secret": "sekret", "timeout": WAIT_TIMEOUT_S, **options})


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: new_peer("a", URLS, Counter), r"pass an object, Counter\(\)"),
        (lambda: new_peer("a", URLS, None), "derive its class from Replicated"),
        (lambda: new_peer("a", URLS, [Counter(), Counter()]), "two objects of one class need names: {'first': "),
        (lambda: new_peer("a", URLS, {"x": (counter := Counter()), "y": counter}), "create an object for each place"),
        (lambda: new_peer("a", URLS, {"x.y": Counter()}), "must be a text without periods"),
        (lambda: new_peer("a", Counter(), URLS), r"must be a dict of their ids and addresses, like \{'a': "),
        (lambda: new_peer("b", URLS, Counter()), r"'b' is not in the list of peers \(a\)"),
        (lambda: new_peer("a", URLS, Counter(), timeout="3"), "must be a positive number of seconds, not '3'"),
        (lambda: Observer({}, Counter(), secret="sekret"), r"must be a dict .*, not \{\}"),
        (lambda: Client([], secret="sekret"), "needs the URL of at least one peer"),
    ],
)
def test_creating_a_peer_or_client(create: Callable[[], object], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        create()


async def waits(self: Counter) -> None: ...
def takes_any(self: Counter, *args: int) -> None: ...
def takes_nothing() -> None: ...


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: command(waits), "waits: a command is one step, so it cannot be a coroutine function"),
        (lambda: query(waits), "waits: a query is one step"),
        (lambda: command(takes_any), "must be an ordinary parameter with a name"),
        (lambda: command(takes_nothing), "takes_nothing lacks the parameter self"),  # type: ignore[arg-type]
        (lambda: command(staticmethod(waits)), "write @command directly above its `def`"),
        (lambda: type("Names", (Replicated,), {"names": []}), "Names.names belongs to the class, .* in __init__"),
        (lambda: type("Jobs", (Replicated,), {"queue": deque()}), "Jobs.queue belongs to the class, .* in __init__"),
        (lambda: type("Jobs", (Replicated,), {"count": cached_property(len)}), "change the state .*; use @property"),
        (lambda: type("Names", (Replicated,), {"version": "2"}), "Names.version must be an integer, not '2'"),
    ],
)
def test_writing_a_class(create: Callable[[], object], message: str) -> None:
    with pytest.raises(TypeError, match=message):
        create()


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    urls = {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    with new_peer("a", urls, SHOP, data_dir=tmp_path_factory.mktemp("misuse")) as peer:
        yield peer


SHOP = Shop()


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda peer: peer.apply(SHOP.total), "needs a method with @command of an object of this peer"),
        (lambda peer: peer.apply(Shop.put, Item("pen")), "such as counter.add, not <command Shop.put of the class>"),
        (lambda peer: peer.apply(Shop().put, Item("pen")), "Shop.put> was not passed to this peer"),
        (lambda peer: peer.apply(SHOP.counter.add), "write a command for the whole object"),
        (lambda peer: peer.apply(SHOP.put(Item("pen"))), r"Shop.put belongs to a running peer: run it with peer.apply"),
        (lambda peer: peer.apply(SHOP.put), "Shop.put: missing a required argument: 'item'"),
        (lambda peer: peer.apply(SHOP.put, object()), "Shop.put, argument 'item': a value of type object cannot be"),
        (lambda peer: peer.apply(SHOP.call, "object"), "Shop.call, result: a value of type object cannot be"),
        (lambda peer: peer.apply(SHOP.call, "apply"), "to run another command, call it like an ordinary method"),
        (lambda peer: peer.apply(SHOP.call, "refresh"), "a command cannot use the peer"),
        (lambda peer: next(peer.changes(Shop())), "not an object that was passed to this peer"),
        (lambda peer: peer.options(timeout=0), "must be a positive number of seconds, not 0"),
        (lambda peer: peer.lock("report", ttl=0).__enter__(), "must be a positive number of seconds, not 0"),
        (lambda peer: peer.lock("report", ttl=math.inf).__enter__(), "must be a positive number of seconds, not"),
        (lambda peer: Peer.__enter__(peer), "was already started or closed; create a new one, with new objects"),
        (lambda peer: new_peer("a", URLS, SHOP), "was already part of a peer"),
    ],
)
def test_calling_a_peer(peer: Peer, call: Callable[[Peer], object], message: str) -> None:
    TRICKS["object"] = lambda shop: object()
    TRICKS["apply"] = lambda shop: peer.apply(shop.put, Item("pen"))
    TRICKS["refresh"] = lambda shop: peer.refresh()
    with pytest.raises((TypeError, ValueError, RuntimeError, ClosedError), match=message):
        call(peer)


def test_a_client_with_a_wrong_address() -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    for peers in ({"a": address}, [address], address):
        with (
            Client(peers, secret="sekret", timeout=0.1) as client,
            pytest.raises(RequestTimeoutError, match=f"{address} (refuses connections|does not respond|before)"),
        ):
            client.query(Shop.total)


def test_calling_a_client(peer: Peer) -> None:
    command: Any = Shop.put
    wrong: Any
    with Client(peer._node.peers, secret="sekret", timeout=WAIT_TIMEOUT_S) as client:
        for wrong in (SHOP.put, Shop.total, len):
            with pytest.raises(TypeError, match="needs a method with @command of a class"):
                client.apply(wrong)
        with pytest.raises(TypeError, match="needs a method with @query of a class"):
            client.query(command)
    with pytest.raises(ClosedError, match="the client is closed"):
        client.query(Shop.total)


@pytest.mark.parametrize(
    ("call", "begin"),
    [
        (lambda peer, counter: peer.apply(counter.add), lambda peer, counter: peer.apply(counter.add)),
        (lambda peer, counter: peer.refresh(), lambda peer, counter: peer.refresh()),
        (lambda peer, counter: next(peer.changes(counter)), lambda peer, counter: anext(peer.changes(counter))),
        (lambda peer, counter: peer.lock("x").__enter__(), lambda peer, counter: peer.lock("x").__aenter__()),
    ],
)
def test_a_peer_that_does_not_run(
    call: Callable[[Peer, Counter], object], begin: Callable[[AsyncPeer, Counter], Awaitable[object]]
) -> None:
    """Before the start and after the end, blocking and with asyncio."""
    not_started = "the peer is not started; use it in a `with` or `async with` block"
    peer = new_peer("a", URLS, counter := Counter())
    with pytest.raises(ClosedError, match=not_started):
        call(peer, counter)
    peer.close()
    with pytest.raises(ClosedError):
        call(peer, counter)

    async def scenario() -> None:
        peer = AsyncPeer("a", URLS, counter := Counter(), data_dir="never used", secret="sekret")
        with pytest.raises(ClosedError, match=not_started):
            await begin(peer, counter)
        await peer.close()
        with pytest.raises(ClosedError):
            await begin(peer, counter)

    asyncio.run(scenario())
