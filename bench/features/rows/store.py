"""Many keys of a `KeyValue` store: writing, listing, watching and deleting them, and their history."""

from __future__ import annotations

import contextlib
import sqlite3
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from itertools import islice

from bench.features.applications import Line
from bench.features.peers import TIMEOUT_S, Peers, batches, delete_keys, put_keys
from bench.features.row import Trial, check, row
from bench.features.setups import APP, FILLED_ETCD, HISTORY, HOT_KEY_COUNT, KEYS, NOTHING, STORE, fill_etcd
from bench.systems.third_party import EtcdWithEtcdctl
from zmqraft import KeyValue, Observer

_WRITES = (3000, 30_000)
#: One result cannot hold all keys, so `KeyValue.items` reads those that differ only in this many digits.
_PAGE_DIGITS = 4


@row("ref.sqlite-import", NOTHING, _WRITES)
def _import_into_sqlite(_: object, trial: Trial) -> None:
    items = {key: str(value) for key, value in trial.inputs.items(trial.count).items()}
    with contextlib.closing(sqlite3.connect(f"{tempfile.mkdtemp(dir=trial.directory)}/db")) as database:
        database.execute("CREATE TABLE t (k TEXT PRIMARY KEY, v TEXT) WITHOUT ROWID")
        with trial.timed():
            for batch in batches(items):
                with database:
                    database.executemany("INSERT INTO t VALUES (?, ?)", batch.items())
        check(database.total_changes, trial.count)


def _import(ttl: float | None, peers: Peers, trial: Trial) -> None:
    items = trial.inputs.items(trial.count, "import/")
    with peers.objects_client() as client:
        with trial.timed():
            put_keys(client, items, ttl=ttl)
        check(delete_keys(client, "import/"), trial.count)


row("kv.import", APP, _WRITES, "ref.sqlite-import")(partial(_import, None))
row("kv.import-ttl", APP, _WRITES, "kv.import")(partial(_import, 3600))


@row("kv.expire", APP, (1000, 10_000), "kv.import")
def _expire(peers: Peers, trial: Trial) -> None:
    items = trial.inputs.items(trial.count, "expire/")
    with peers.objects_client() as client:
        revision = client.apply(KeyValue.update, items, ttl=1)
        changes = KeyValue.watch(client, max(items), revision=revision, timeout=TIMEOUT_S)
        time.sleep(client.query(KeyValue.ttl, min(items)))
        with trial.timed():
            check(next(changes).is_deleted, True)


@row("kv.watch-changes", APP, _WRITES, "read.subscriber")
def _watch_changes(peers: Peers, trial: Trial) -> None:
    items = trial.inputs.items(trial.count, "watch/")
    with peers.objects_client() as client:
        revision = client.apply(KeyValue.put, "before", 1)
        put_keys(client, items)
        changes = KeyValue.watch(client, "watch/", revision=revision, timeout=TIMEOUT_S)
        with trial.timed():
            seen = {change.key: change.value for change in islice(changes, trial.count)}
        check(seen, items)
        delete_keys(client, "watch/")


@row("ref.etcdctl-list", FILLED_ETCD, KEYS)
def _list_etcd(etcd: EtcdWithEtcdctl, trial: Trial) -> None:
    check(trial.run(etcd.etcdctl("get", "--prefix", "key/")).count(b"key/"), trial.count)


@row("kv.items", STORE, KEYS, "ref.etcdctl-list")
def _items(peers: Peers, trial: Trial) -> None:
    prefixes = [trial.inputs.key(number)[:-_PAGE_DIGITS] for number in range(0, trial.count, 10**_PAGE_DIGITS)]
    seen = {}
    with peers.objects_client() as client, trial.timed():
        for prefix in prefixes:
            seen |= client.query(KeyValue.items, prefix)
    check(seen, trial.inputs.items(trial.count))


@row("kv.scan", STORE, KEYS, "ref.etcdctl-list")
def _scan(peers: Peers, trial: Trial) -> None:
    start, seen = "", []
    with peers.objects_client() as client, trial.timed():
        while start is not None:
            items, start, _ = client.query(KeyValue.scan, "key/", start=start)
            seen += items
    check({item.key: item.value for item in seen}, trial.inputs.items(trial.count))


@row("kv.watch-contents", STORE, KEYS, "ref.etcdctl-list")
def _watch_contents(peers: Peers, trial: Trial) -> None:
    with peers.objects_client() as client, trial.timed():
        seen = {change.key: change.value for change in islice(KeyValue.watch(client), trial.count)}
    check(seen, trial.inputs.items(trial.count))


@row("observer.start", STORE, KEYS, "ref.etcdctl-list")
def _observe(peers: Peers, trial: Trial) -> None:
    store = KeyValue()
    with contextlib.ExitStack() as stack:
        with trial.timed():
            stack.enter_context(peers.connect(Observer, objects=store, types=[Line]))
        check(store.items(), trial.inputs.items(trial.count))


def _print_keys(arguments: Sequence[str], peers: Peers, trial: Trial) -> None:
    check(trial.run(peers.cli(*arguments)).count(b"key/"), trial.count)


for name, arguments in [("cli.kv-scan", ["kv", "scan"]), ("cli.kv-scan-json", ["kv", "scan", "--json"])]:
    row(name, STORE, KEYS, "ref.etcdctl-list", takes_dataclasses=False)(partial(_print_keys, arguments))
row("cli.state", STORE, KEYS, "ref.etcdctl-list")(partial(_print_keys, ["state"]))


def _list_one(command: str, expected: bytes, peers: Peers, trial: Trial) -> None:
    """List the only job or timer. The time should not depend on the number of keys."""
    trial.operations = 1
    check(trial.run(peers.cli(command, "list")).count(expected), 1)


row("cli.jobs-list", STORE, KEYS, "cli.kv-get")(partial(_list_one, "jobs", b"mail"))
row("cli.timers-list", STORE, KEYS, "cli.kv-get")(partial(_list_one, "timers", b"fire"))


@row("kv.delete-prefix", STORE.unshared(), KEYS, "ref.etcdctl-delete")
def _delete(peers: Peers, trial: Trial) -> None:
    with peers.objects_client() as client:
        with trial.timed():
            check(delete_keys(client, "key/"), trial.count)
        put_keys(client, trial.inputs.items(trial.count))


@row("ref.etcdctl-delete", FILLED_ETCD.unshared(), KEYS)
def _delete_from_etcd(etcd: EtcdWithEtcdctl, trial: Trial) -> None:
    check(int(trial.run(etcd.etcdctl("del", "--prefix", "key/"))), trial.count)
    fill_etcd(etcd, trial)


@row("cli.history", HISTORY, KEYS, "restart.objects-replay")
def _print_history(peers: Peers, trial: Trial) -> None:
    lines = trial.run(peers.cli("history")).splitlines()
    check(sum(line.startswith(b"  + ") and b"key/" in line for line in lines), trial.count)


@row("cli.history-key", HISTORY, KEYS, "restart.objects-replay")
def _print_history_of_key(peers: Peers, trial: Trial) -> None:
    output = trial.run(peers.cli("history", "--key", trial.inputs.key(0)))
    check(output.count(b"\n  + "), len(range(0, trial.count, HOT_KEY_COUNT)))
