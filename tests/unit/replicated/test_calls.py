"""How peers and clients name their calls, and the errors for misuse, which name the remedy."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import cached_property, partial, update_wrapper, wraps
from typing import Any

import pytest

from support.clusters.embedded import HOOKS, SECRET, Item, Shop
from support.virtual.inline_cluster import InlinePeer
from zmqraft import Client, IdempotencyKeyError, KeyValue, Observer, Peer, Replicated, SchemaError, command, query
from zmqraft.testing import AsyncMemoryPeer

URLS = {"a": "127.0.0.1:8047"}


def test_named_and_nested_objects() -> None:
    peer = InlinePeer(shops := {"today": Shop(), "ever": Shop()})
    today, ever = (peer.client().options(object=name) for name in ("today", "ever"))
    settings = ever.nested(Shop, "settings")
    today.apply(Shop.add, 2)
    assert (today.query(Shop.get_total), ever.query(Shop.get_total)) == (2, 0)
    peer.apply(shops["ever"].settings.put, "color", "red")
    settings.apply(KeyValue.put, "size", 5)
    assert settings.query(KeyValue.items) == {"color": "red", "size": 5}
    assert len(shops["today"].settings) == 0
    with pytest.raises(SchemaError, match="has no object 'Shop'"):
        peer.client().apply(Shop.add)


def test_options_keep_idempotency_key() -> None:
    peer = InlinePeer(shop := Shop())
    once = peer.options(idempotency_key="order 1")
    assert once.apply(shop.add, 100) == once.options(timeout=60).apply(shop.add, 100) == 100
    with pytest.raises(IdempotencyKeyError):
        once.apply(shop.add, -30)
    assert shop.total == 100


def test_decorated_commands_keep_their_names() -> None:
    def without_wraps(method: Callable[[Any, int], int]) -> Callable[[Any, int], int]:
        return lambda self, amount: method(self, amount)

    class Account(Replicated):
        @command
        @without_wraps
        def deposit(self, amount: int) -> int:
            return amount

        @command
        @without_wraps
        def withdraw(self, amount: int) -> int:
            return -amount

    peer = InlinePeer(account := Account())
    assert (peer.apply(account.deposit, 100), peer.apply(account.withdraw, 100)) == (100, -100)
    assert peer.client().apply(Account.deposit, 100) == 100


def bare_wrapper(method: Any) -> Any:
    return lambda *args: method(*args)


@pytest.mark.parametrize("mark", [command, query])
@pytest.mark.parametrize(
    "traced",
    [
        bare_wrapper,
        lambda method: wraps(method)(bare_wrapper(method)),
        lambda method: bare_wrapper(bare_wrapper(method)),
        lambda method: update_wrapper(partial(bare_wrapper(method)), method),
        lambda method: method.__name__ and method.__qualname__ and bare_wrapper(method),
    ],
    ids=["closure", "wraps", "stacked", "object", "reads the name"],
)
def test_decorator_above_command_or_query_is_reported(mark: Any, traced: Any) -> None:
    with pytest.raises(TypeError, match=rf"Account\.deposit has a decorator above @{mark.__name__}"):

        class Account(Replicated):
            @traced
            @mark
            def deposit(self) -> None: ...


def test_proxy_above_command_is_reported() -> None:
    class Proxy:
        """Like the wrappers of wrapt, it claims the class of what it wraps."""

        __class__ = property(lambda _: type(command(lambda self: None)))

        def __get__(self, instance: object, owner: type) -> None: ...

    with pytest.raises(TypeError, match=r"Account\.deposit has a decorator above @command"):
        type("Account", (Replicated,), {"deposit": Proxy()})


def new_peer(*arguments: Any, **options: Any) -> Peer:
    return Peer(*arguments, **{"data_dir": "never used", "secret": SECRET, **options})


async def waits(self: Shop) -> None: ...
def takes_any(self: Shop, *args: int) -> None: ...
def takes_nothing() -> None: ...


@pytest.mark.parametrize(
    ("create", "message"),
    [
        (lambda: new_peer("a", URLS, Shop), r"expected an instance of a Replicated subclass, such as Counter\(\)"),
        (lambda: new_peer("a", URLS, None), "expected an instance of a Replicated subclass"),
        (lambda: new_peer("a", URLS, [Shop(), Shop()]), "pass a dict that gives each one a name"),
        (lambda: new_peer("a", URLS, dict.fromkeys("xy", Shop())), "y is the same object as x"),
        (lambda: new_peer("a", URLS, {"x.y": Shop()}), "must be a string without '.'"),
        (lambda: new_peer("a", Shop(), URLS), r"must be a dict of their ids and addresses, like \{'a': "),
        (lambda: new_peer("b", URLS, Shop()), r"'b' is not in the list of peers \(a\)"),
        (lambda: new_peer("a", URLS, Shop(), timeout="3"), "must be a positive number of seconds, not '3'"),
        (lambda: new_peer("a", URLS, Shop(), types=Item), "types must be a list of classes"),
        (lambda: new_peer("a", URLS, Shop(), limits={"command_timeout": 1}), r"limits must be an ObjectLimits"),
        (lambda: Observer({}, Shop(), secret=SECRET), r"must be a dict .*, not \{\}"),
        (lambda: Client([], secret=SECRET), "needs the URL of at least one peer"),
        (lambda: Client(URLS), "pass keys .* or a secret"),
        (lambda: command(waits), "waits: a command cannot be a coroutine"),
        (lambda: query(waits), "waits: a query cannot be a coroutine"),
        (lambda: command(takes_any), "must be an ordinary parameter with a name"),
        (lambda: command(takes_nothing), "takes_nothing lacks the parameter self"),
        (lambda: command(staticmethod(waits)), "write @command directly above its `def`"),
        (lambda: type("Jobs", (Replicated,), {"queue": deque()}), "Jobs.queue is a class attribute, .* in __init__"),
        (lambda: type("Jobs", (Replicated,), {"count": cached_property(len)}), "change the state .*; use @property"),
        (lambda: type("Jobs", (Replicated,), {"version": "2"}), "Jobs.version must be a positive integer, not '2'"),
    ],
)
def test_invalid_definition(create: Callable[[], object], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        create()


def test_rejected_arguments_leave_objects_plain() -> None:
    with pytest.raises(ValueError, match="timeout"):
        new_peer("a", URLS, shop := Shop(), timeout=0)
    assert shop.add() == 1


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda peer, shop: peer.apply(shop.get_total), "needs a @command of an object"),
        (lambda peer, shop: peer.apply(Shop.add), "such as counter.add, not <command Shop.add of the class>"),
        (lambda peer, shop: peer.apply(Shop().add), "not one of the objects that were passed to this peer"),
        (lambda peer, shop: peer.apply(shop.add()), r"Shop.add\(\) cannot be called outside a command; use peer.apply"),
        (lambda peer, shop: setattr(shop, "total", 1), "Shop.total is read-only outside a command"),
        (lambda peer, shop: peer.apply(shop.put), r"put\(\): missing a required argument: 'item'"),
        (lambda peer, shop: peer.apply(shop.put, object()), "arguments of Shop.put: .*object"),
        (lambda peer, shop: peer.apply(shop.call, "object"), "the result of Shop.call: .*object"),
        (lambda peer, shop: peer.apply(shop.call, "apply"), "call another command like an ordinary method"),
        (lambda peer, shop: peer.apply(shop.call, "global"), "can only access replicated state through self"),
        (lambda peer, shop: next(peer.changes(Shop())), "not one of the objects that were passed to this peer"),
        (lambda peer, shop: peer.options(timeout=0), "must be a positive number of seconds, not 0"),
        (lambda peer, shop: peer.options(idempotency_key=5), "idempotency_key must be a string, not 5"),
        (lambda peer, shop: peer.on("leaders", print), "there is no event 'leaders', only 'leader', 'error'"),
        (lambda peer, shop: peer.on("leader", waits), "pass a plain function"),
        (lambda peer, shop: peer.drop(shop), "needs the name of an object"),
        (lambda peer, shop: new_peer("a", URLS, shop), "already belongs to a peer; create a new object"),
    ],
)
def test_invalid_call_of_peer(call: Callable[[Peer, Shop], object], message: str) -> None:
    peer = InlinePeer(shop := Shop())
    HOOKS["object"] = lambda _: object()
    HOOKS["apply"] = lambda _: peer.apply(shop.add)
    HOOKS["global"] = lambda _: shop.total
    with pytest.raises((TypeError, ValueError, RuntimeError), match=message):
        call(peer, shop)


def test_invalid_call_of_client() -> None:
    client = InlinePeer(shop := Shop()).client()
    for wrong in (shop.add, Shop.get_total, len):
        with pytest.raises(TypeError, match="needs a @command of a class"):
            client.apply(wrong)
    with pytest.raises(TypeError, match="needs a @query of a class"):
        client.query(Shop.add)


def test_empty_idempotency_key_is_refused() -> None:
    peer = InlinePeer(Shop())
    for caller in (peer, peer.client(), peer.options(idempotency_key="order"), AsyncMemoryPeer(Shop())):
        with pytest.raises(ValueError, match="idempotency_key must not be empty"):
            caller.options(idempotency_key="")


def test_path_of_a_nested_object_is_refused() -> None:
    client = InlinePeer(Shop()).client()
    with pytest.raises(ValueError, match=r"use client\.nested\(Shop, 'settings'\)"):
        client.options(object="Shop.settings")
    with pytest.raises(SchemaError, match=r"can name one with nested\(Shop, 'settings'\)"):
        client.query(KeyValue.get, "tea")
