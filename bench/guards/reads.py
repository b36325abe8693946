"""The Python calls of local reads, and of deleting by prefix."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from zmqraft import KeyValue, Replicated, Table
from zmqraft.replicated import ObjectLimits
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.leader.inline import InlineLeader
from zmqraft.replicated.messages import Commands, OpenSession, decode_result
from zmqraft.replicated.store.records import Store
from zmqraft.replicated.store.view import View

_COUNT: Final = 1000
_NAMES: Final = [f"key/{number}" for number in range(_COUNT)]
_PAIRS: Final = [("é", number) for number in range(_COUNT)]


class Shop(Replicated):
    """A table with compound keys and mutable values."""

    def __init__(self) -> None:
        self.orders: Table[tuple[str, int], dict[str, list[int]]] = Table({key: {"items": [1]} for key in _PAIRS})


def rows(directory: Path) -> list[tuple[str, float, float]]:
    """Return the name, the upper limit and the measured value of each count."""
    store = KeyValue()
    shop = Shop()
    catalog = catalog_of([store, shop])
    leader = InlineLeader("bench", catalog, ObjectLimits(), Store({}), time.time_ns() // 1000)
    View(catalog, lambda: leader.store, time.time).adopt(catalog)
    codec = catalog.definitions["KeyValue"].codec
    session = leader.request(OpenSession())[1]

    def apply(sequence: int, name: str, **arguments: Any) -> Any:
        _, (result,) = leader.request(Commands(session, sequence, None, [(name, None, codec.encode(arguments), b"")]))
        return decode_result(codec, result)

    apply(1, "KeyValue.update", values=dict.fromkeys(_NAMES, "value"))
    operations: list[tuple[str, float, Callable[[], int]]] = [
        ("local KeyValue.get()", 5.5, lambda: [*map(store.get, _NAMES)].count("value")),
        ("local read of a table's item", 1.5, lambda: len([shop.orders[key] for key in _PAIRS])),
        ("item of a local KeyValue.items()", 0.5, lambda: len(store.items())),
        ("key of a table's iteration", 0.5, lambda: len([*shop.orders])),
        ("item of Table.items()", 0.5, lambda: len([*shop.orders.items()])),
        ("item of Table.range()", 0.5, lambda: len([*shop.orders.range()])),
        ("key of delete_prefix()", 9, lambda: apply(2, "KeyValue.delete_prefix", prefix="key/")),
    ]
    return [(f"Python calls per {name}", limit, _calls_per_item(run)) for name, limit, run in operations]


def _calls_per_item(run: Callable[[], int]) -> float:
    """Count the calls of a function that returns the number of items that it has handled."""
    events = Counter[str]()
    sys.setprofile(lambda _, event, __: events.update([event]))
    try:
        count = run()
    finally:
        sys.setprofile(None)
    return events["call"] / count
