"""The fixture ``replicas`` passes good objects, and finds out what is wrong with others."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from support.process import run_python
from support.replicas import Counter, Item, Shop, TooManyError
from zmqraft import KeyValue, Replicated, command
from zmqraft.pytest_plugin import replicas as replicas
from zmqraft.testing.replicas import NotReplicableError, Replicas


def test_good_objects(replicas: Replicas) -> None:
    shop, counter = Shop(), Counter()
    peer = replicas({"shop": shop, "counter": counter})
    for number in range(30):
        peer.apply(shop.put, Item(str(number)), tag=str(number))
        assert peer.apply(counter.add) == number + 1
        peer.apply(shop.note)
    with pytest.raises(TooManyError):
        peer.apply(shop.put, Item("many", 101))
    assert len(shop.shelf.items) == 30
    with pytest.raises(RuntimeError, match="belongs to a running peer"):
        counter.add()


def test_time_passes_when_the_test_says_so(replicas: Replicas) -> None:
    store = KeyValue()
    peer = replicas(store)
    peer.apply(store.put, "a", 1, ttl=5)
    peer.pass_time(4)
    assert "a" in store
    peer.pass_time(2)
    assert "a" not in store


class Bad(Replicated):
    """Each action breaks a rule."""

    made = 0

    def __init__(self) -> None:
        self.values: list[Any] = []
        self.names: set[str] = set()

    @command
    def do(self, action: str) -> None:
        self.values.append(ACTIONS[action](self))

    @command
    def tell(self, action: str) -> Any:
        return ACTIONS[action](self)


def count(bad: Bad) -> int:
    Bad.made += 1
    return Bad.made


def order(bad: Bad) -> list[str]:
    bad.names.update(map(str, range(100)))
    return list(bad.names)


def share(bad: Bad) -> None:
    if not bad.values:
        bad.values += [[]] * 2
    bad.values[0].append(1)


def fail(bad: Bad) -> None:
    bad.values.append(1)
    raise KeyError


ACTIONS: dict[str, Callable[[Bad], Any]] = {
    "time": lambda bad: int(time.time()) // 1000,
    "datetime": lambda bad: datetime.now(UTC),
    "random": lambda bad: random.random(),
    "global": count,
    "order": order,
    "fail": fail,
    "share": share,
    "keys": lambda bad: dict.fromkeys([*range(99), random.random()]),
    "length": lambda bad: [1] * count(bad),
    "item": lambda bad: Item("pen", count(bad)),
    "zone": lambda bad: time.localtime(0).tm_hour,
    "object": lambda bad: object(),
}


@pytest.mark.parametrize(
    ("action", "message"),
    [
        ("time", r"^after Bad\.do, Bad\.values\[0\] is \d+ on one peer and \d+ on another\. .* a clock"),
        ("datetime", r"Bad\.values\[0\] is datetime.* a clock"),
        ("random", r"Bad\.values\[0\] is 0\..* a random number"),
        ("global", r"Bad\.values\[0\] is 1 on one peer and 2 on another\. .* a global variable"),
        ("order", r"Bad\.values\[0\]\[\d+\] is '\d+' on one peer and .* the order of a set"),
        ("keys", r"list\(Bad\.values\[0\]\)\[99\] is 0\..* on one peer"),
        ("length", r"Bad\.values\[0\]\[\d\] exists on one peer, but not on another"),
        ("item", r"Bad\.values\[0\]\.count is \d+ on one peer and"),
        ("object", "cannot serialize the state after a command: a value of type object"),
        ("fail", r"Bad\.do modified the state and then raised KeyError\(\); validate before modifying"),
    ],
)
def test_bad_commands_are_found(action: str, message: str) -> None:
    bad, replicas = Bad(), Replicas(seed=1)
    peer = replicas(bad)

    def run() -> None:
        peer.apply(bad.do, action)
        replicas.finish()

    with pytest.raises(NotReplicableError, match=message):
        run()


def test_a_value_may_not_be_in_the_state_twice() -> None:
    """After a restart, a change of one does not change the other."""
    bad, replicas = Bad(), Replicas(seed=1)
    peer = replicas(bad)

    def run() -> None:
        peer.apply(bad.do, "share")
        peer.apply(bad.do, "share")
        replicas.finish()

    with pytest.raises(NotReplicableError, match="a mutation of an aliased value"):
        run()


def test_results_may_not_differ_either() -> None:
    """After a failure, a repeated call gets its result from another peer."""
    bad, replicas = Bad(), Replicas(seed=1)
    peer = replicas(bad)
    with pytest.raises(TypeError, match=r"Bad\.tell, result: a value of type object"):
        peer.apply(bad.tell, "object")
    peer.apply(bad.tell, "zone")
    with pytest.raises(NotReplicableError, match=r"the result of Bad\.tell is 0 on one peer and 12 .* the time zone"):
        replicas.finish()


def test_an_object_of_a_script(tmp_path: Path) -> None:
    source = """
from zmqraft import Replicated, command
from zmqraft.testing.replicas import Replicas

class Counter(Replicated):
    total = 0

    @command
    def add(self) -> int:
        self.total += 1
        return self.total

if __name__ == "__main__":
    counter, replicas = Counter(), Replicas(seed=1)
    print(replicas(counter).apply(counter.add))
    replicas.finish()
"""
    (tmp_path / "script.py").write_text(source, encoding="utf-8")
    result = run_python("import runpy; runpy.run_path('script.py', run_name='__main__')", tmp_path)
    assert (result.stdout, result.stderr) == ("1\n", "")
