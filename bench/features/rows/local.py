"""Reads from a peer in the same process."""

from __future__ import annotations

import contextlib
import sqlite3
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, NamedTuple

from bench.features.applications import App, Line
from bench.features.peers import TIMEOUT_S, batches
from bench.features.row import Setup, Trial, check, row
from bench.features.setups import KEYS
from zmqraft import KeyValue, Peer


class Filled(NamedTuple):
    """A store, table or database, and what it should contain."""

    container: Any
    items: dict[Any, Any]


@contextlib.contextmanager
def _store(trial: Trial) -> Iterator[Filled]:
    store, items = KeyValue(), trial.inputs.items(trial.count)
    with Peer.local(store, trial.directory / "data", timeout=TIMEOUT_S, types=[Line]) as peer:
        for batch in batches(items):
            peer.apply(store.update, batch)
        yield Filled(store, items)


@contextlib.contextmanager
def _table(trial: Trial) -> Iterator[Filled]:
    app, items = App(), trial.inputs.table_items(trial.count)
    with Peer.local(app, trial.directory / "data", timeout=TIMEOUT_S) as peer:
        for batch in batches(items):
            peer.apply(app.add_rows, [*batch.items()])
        yield Filled(app, items)


@contextlib.contextmanager
def _sqlite(trial: Trial) -> Iterator[Filled]:
    items = {key: str(value) for key, value in trial.inputs.items(trial.count).items()}
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        database.execute("CREATE TABLE t (k TEXT PRIMARY KEY, v TEXT) WITHOUT ROWID")
        database.executemany("INSERT INTO t VALUES (?, ?)", items.items())
        yield Filled(database, items)


def _get(get: Callable[[Any, Any], Any], filled: Filled, trial: Trial) -> None:
    _iterate(lambda container: map(partial(get, container), filled.items), dict.values, filled, trial)


def _iterate(
    read: Callable[[Any], Iterable[Any]], expected: Callable[[Any], Iterable[Any]], filled: Filled, trial: Trial
) -> None:
    # Keeping or comparing the results would cost about as much as reading them, so a second pass checks them.
    with trial.timed():
        deque(read(filled.container), maxlen=0)
    check([*read(filled.container)], [*expected(filled.items)])


def _select(database: sqlite3.Connection, key: str) -> Any:
    return database.execute("SELECT v FROM t WHERE k = ?", (key,)).fetchone()[0]


_STORE = Setup(_store, is_sized=True)
_TABLE = Setup(_table, is_sized=True)
_SQLITE = Setup(_sqlite, is_sized=True)

row("ref.sqlite-get", _SQLITE, KEYS)(partial(_get, _select))
row("local.kv-get", _STORE, KEYS, "ref.sqlite-get")(partial(_get, lambda store, key: store.get(key)))
row("local.table-get", _TABLE, KEYS, "ref.sqlite-get")(partial(_get, lambda app, key: app.rows[key]))
row("ref.sqlite-scan", _SQLITE, KEYS)(partial(_iterate, lambda db: db.execute("SELECT k, v FROM t"), dict.items))
for name, setup, read, expected in [
    ("local.kv-items", _STORE, lambda store: store.items().items(), dict.items),
    ("local.table-keys", _TABLE, lambda app: app.rows, dict.keys),
    ("local.table-items", _TABLE, lambda app: app.rows.items(), dict.items),
    ("local.table-range", _TABLE, lambda app: app.rows.range(), dict.items),
]:
    row(name, setup, KEYS, "ref.sqlite-scan")(partial(_iterate, read, expected))
