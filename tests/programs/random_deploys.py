"""Prints what commands and local reads see after random deploys, so that a test can compare the two builds.

Usage: random_deploys.py BUILD COUNT
"""

import logging
import os
import random
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

if sys.argv[1] == "pure":
    os.environ["ZMQRAFT_NO_EXTENSIONS"] = "1"
sys.path.insert(0, str(Path(__file__).parents[1]))

from support.virtual.executors import NO_DATA, Leader, reloaded
from zmqraft import Queue, Replicated, Table, command

NAMES = ("a", "b")
#: For each kind of attribute, its initial values. A float is no key of a table, so it makes a conversion fail.
KINDS: list[list[Callable[[], Any]]] = [
    [dict, lambda: {1: [1]}, lambda: {1: [1], 1.5: [2]}, lambda: {**dict.fromkeys(range(600)), 1.5: 2}, Table, Table],
    [list, lambda: [1, 2], lambda: deque([1], maxlen=2), Queue, Queue],
]
#: The bodies of commands and upgrades. ``x`` is the value of the attribute ``name``.
STATEMENTS = [
    "pass",
    "x[1] = [7]",
    "x[2.5] = [8]",
    "x[1].append(9)",
    "x.pop(1.5, None)",
    "x.append([3])",
    "x.clear()",
    "setattr(self, name, {4: [4]})",
    "setattr(self, name, Table({5: [5]}))",
    "setattr(self, name, Queue([6]))",
    "self.a, self.b = self.b, self.a",
    "x.clear(); 1 / 0",
]


def describe(app: Replicated) -> list[Any]:
    values = [getattr(app, name) for name in NAMES]
    return [(len(x), [*x][-3:], [*x.values()][-3:] if hasattr(x, "values") else None) for x in values]


def release(version: int, initial: dict[str, Any], upgrade: tuple[str, str]) -> Any:
    def execute(self: Replicated, name: str, statement: str) -> list[Any]:
        x = self.a if name == "a" else self.b  # The kernel preloads only the tables that a command names.
        exec(statement, {"self": self, "name": name, "x": x, "Table": Table, "Queue": Queue})
        return describe(self)

    namespace = {"version": version, "run": command(execute), "upgrade": lambda self, _: execute(self, *upgrade)}
    app = type("App", (Replicated,), namespace)()
    vars(app).update(initial)
    return app


def attempt(function: Callable[..., Any], *args: Any) -> Any:
    try:
        return function(*args)
    except Exception as error:
        return type(error).__name__


def history(seed: int) -> Iterator[str]:
    choose = random.Random(seed).choice
    kinds = {name: choose([KINDS[0], *KINDS]) for name in NAMES}
    store = NO_DATA
    version = 1
    for _ in range(5):
        initial = {name: choose(kinds[name])() for name in NAMES}
        app = release(version + choose([0, 0, 1]), initial, upgrade=(choose(NAMES), choose(STATEMENTS)))
        leader = Leader(app, store)
        previous = version
        version = leader.services.catalog.definitions["App"].data_version(leader.store.spaces)
        failure = leader.executor.failures.get("App", "").partition(" failed")[0]
        yield f"upgraded: {version > previous}, failed: {failure}"
        for statement in ("pass", choose(STATEMENTS), choose(STATEMENTS)):
            result = attempt(leader.apply, app.run, choose(NAMES), statement)
            yield f"{statement} -> {result}, read {attempt(describe, app)}"
        writes = [write for each in leader.transactions() for write in each.writes if write[0].startswith("App")]
        yield f"{len(writes)} writes with the checksum {zlib.crc32(repr(writes).encode())}"
        store = choose([leader.store, reloaded(leader.store)])


logging.disable()
for seed in range(int(sys.argv[2])):
    for line in history(seed):
        print(seed, line)
