"""An acknowledged value comes back the same, even from a snapshot. Any other value fails its command."""

from __future__ import annotations

import collections
import threading
from dataclasses import dataclass
from datetime import datetime, timedelta, timezone
from typing import Any

import pytest

from support.clusters.embedded import HOOKS, Shop
from support.virtual.inline_cluster import InlinePeer
from zmqraft import KeyValue, Replicated, command


@dataclass
class Invoice:
    amount: int
    paid = False  # The annotation is missing, so this is not a field.


class Books(Replicated):
    def __init__(self) -> None:
        self.invoice = Invoice(5)
        self.values: dict[str, Any] = {}

    @command
    def store(self, key: str, hook: str) -> None:
        self.values[key] = HOOKS[hook](self)

    @command
    def types(self) -> dict[str, str]:
        return {key: repr(value) for key, value in self.values.items()}


def test_values_survive_snapshot() -> None:
    values = {"due": datetime(2030, 1, 1, tzinfo=timezone(timedelta(hours=1))), "seats": bytearray(b"\1\0")}
    peer = InlinePeer(books := Books())
    for key, value in values.items():
        HOOKS["value"] = lambda _, value=value: value
        peer.apply(books.store, key, "value")
    HOOKS["pay"] = lambda books: setattr(books.invoice, "paid", True)
    with pytest.raises((TypeError, ValueError), match=r"Books\.invoice.*paid"):
        peer.apply(books.store, "paid", "pay")
    peer.deploy(books := Books())
    assert peer.apply(books.types) == {key: repr(value) for key, value in values.items()}


def test_unsupported_value_fails_its_command() -> None:
    peer = InlinePeer([books := Books(), KeyValue()])
    HOOKS["counter"], HOOKS["lock"] = lambda _: collections.Counter("aba"), lambda _: threading.Lock()
    peer.apply(books.store, "words", "counter")
    with pytest.raises(TypeError, match=r"Books\.values.*lock"):
        peer.apply(books.store, "unsupported", "lock")
    peer.deploy(KeyValue())
    peer.deploy(books := Books())
    assert peer.apply(books.types) == {"words": "Counter({'a': 2, 'b': 1})"}


def test_nested_object_stays_current() -> None:
    peer = InlinePeer(Shop())
    for value in (1, 2):
        flags = (shop := Shop()).settings
        peer.deploy(shop)
        assert flags.get("key", 0) == value - 1
        HOOKS["set"] = lambda shop, value=value: shop.settings.put("key", value)
        peer.apply(shop.call, "set")
        assert flags.get("key") == shop.settings.get("key") == value
