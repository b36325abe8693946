"""Calls with results, one at a time and many in flight."""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from bench.features.applications import App, Line, Order
from bench.features.peers import Peers, call_many, call_objects
from bench.features.row import Trial, check, row
from bench.features.setups import APP, ENCRYPTED_APP, HOT_KEY_COUNT, LOG, NOTHING, REDIS, TALLY
from bench.harness.processes import wait_until
from zmqraft import KeyValue
from zmqraft import asyncio as aio

_CALLS = (5000, 50_000)
_OBJECT_CALLS = (2000, 20_000)
_SINGLE_CALLS = 300
_PENDING_MAX = 4096
_ORDER_LINES = (1000, 10_000)
_ORDER_EDITS = 10


def _submit(method: str, peers: Peers, trial: Trial) -> None:
    entry = trial.inputs.entry()
    pending: deque[Any] = deque()
    results = []
    with trial.timed(), peers.connect() as client:
        submit = getattr(client, method)
        for _ in range(trial.count):
            pending.append(submit(entry))
            if len(pending) > _PENDING_MAX:
                results.append(pending.popleft().result())
        results += [future.result() for future in pending]
    check(len(set(results)), trial.count)


row("log.submit-update", LOG, _CALLS, "log.write")(partial(_submit, "submit_update"))
row("machine.submit", TALLY, _CALLS, "machine.write")(partial(_submit, "submit"))


@row("machine.apply-asyncio", TALLY, _CALLS, "machine.write")
def _apply_many(peers: Peers, trial: Trial) -> None:
    entry = trial.inputs.entry()
    counts = call_many(partial(peers.connect, aio.ZmqRaftClient), trial, lambda client, _: client.apply(entry))
    check(len(set(counts)), trial.count)


@row("machine.query-asyncio", TALLY, (3000, 30_000), "machine.apply-asyncio")
def _query_many(peers: Peers, trial: Trial) -> None:
    sizes = call_many(partial(peers.connect, aio.ZmqRaftClient), trial, lambda client, _: client.query(b"size"))
    check(sizes, [b"0"] * trial.count)


@row("keys.put-many", ENCRYPTED_APP, _OBJECT_CALLS, "kv.put-many")
@row("kv.put-many", APP, _OBJECT_CALLS, "machine.apply-asyncio")
def _put_many(peers: Peers, trial: Trial) -> None:
    items = [*trial.inputs.items(HOT_KEY_COUNT).items()]
    revisions = call_objects(peers, trial, lambda client, n: client.apply(KeyValue.put, *items[n % HOT_KEY_COUNT]))
    check(len(set(revisions)), trial.count)


@row("kv.get-many", APP, _OBJECT_CALLS, "machine.query-asyncio")
def _get_many(peers: Peers, trial: Trial) -> None:
    key, value = trial.inputs.key(0), trial.inputs.value(0)
    with peers.objects_client() as client:
        client.apply(KeyValue.put, key, value)
    check(call_objects(peers, trial, lambda client, _: client.query(KeyValue.get, key)), [value] * trial.count)


def _one_by_one(trial: Trial, call: Callable[[], Any]) -> list[Any]:
    """Return the results of sequential calls. Connecting is not timed."""
    call()
    with trial.timed():
        return [call() for _ in range(trial.count)]


@row("ref.redis-incr", REDIS, _SINGLE_CALLS)
def _redis_incr(redis: Any, trial: Trial) -> None:
    check(len(set(_one_by_one(trial, partial(redis.incr, "count")))), trial.count)


@row("ref.redis-get", REDIS, _SINGLE_CALLS)
def _redis_get(redis: Any, trial: Trial) -> None:
    redis.set("size", b"0")
    check(set(_one_by_one(trial, partial(redis.get, "size"))), {b"0"})


@row("machine.apply-single", TALLY, _SINGLE_CALLS, "ref.redis-incr")
def _apply(peers: Peers, trial: Trial) -> None:
    with peers.connect() as client:
        check(len(set(_one_by_one(trial, partial(client.apply, trial.inputs.entry())))), trial.count)


@row("machine.query-single", TALLY, _SINGLE_CALLS, "ref.redis-get")
def _query(peers: Peers, trial: Trial) -> None:
    with peers.connect() as client:
        check(set(_one_by_one(trial, partial(client.query, b"size"))), {b"0"})


@row("keys.put-single", ENCRYPTED_APP, _SINGLE_CALLS, "kv.put-single")
@row("kv.put-single", APP, _SINGLE_CALLS, "machine.apply-single")
def _put(peers: Peers, trial: Trial) -> None:
    with peers.objects_client() as client:
        put = partial(client.apply, KeyValue.put, trial.inputs.key(0), trial.inputs.value(0))
        check(len(set(_one_by_one(trial, put))), trial.count)


@row("kv.get-single", APP, _SINGLE_CALLS, "machine.query-single")
def _get(peers: Peers, trial: Trial) -> None:
    key, value = trial.inputs.key(0), trial.inputs.value(0)
    with peers.objects_client() as client:
        client.apply(KeyValue.put, key, value)
        check(_one_by_one(trial, partial(client.query, KeyValue.get, key)), [value] * trial.count)


@row("lock.single", APP, _SINGLE_CALLS, "kv.put-single")
def _lock(peers: Peers, trial: Trial) -> None:
    def take_token() -> int:
        with client.lock("single") as lock:
            return int(lock.token)

    with peers.objects_client() as client:
        check(len(set(_one_by_one(trial, take_token))), trial.count)


def _lines(count: int) -> list[Line]:
    return [Line("sku", number, 1.5) for number in range(count)]


@row("ref.pickle-dataclass", NOTHING, _ORDER_LINES)
def _pickle_order(_: object, trial: Trial) -> None:
    trial.operations = _ORDER_EDITS
    order = Order(_lines(trial.count))
    data = pickle.dumps(order)
    with trial.timed():
        for _ in range(_ORDER_EDITS):
            data = pickle.dumps(pickle.loads(data))
    check(pickle.loads(data), order)


@row("object.large-dataclass", APP, _ORDER_LINES, "ref.pickle-dataclass")
def _edit_order(peers: Peers, trial: Trial) -> None:
    trial.operations = _ORDER_EDITS
    with peers.objects_client() as client:
        client.apply(App.set_order, _lines(trial.count))
        with trial.timed():
            edits = [client.apply(App.edit_order) for _ in range(_ORDER_EDITS)]
    check(edits[-1], _ORDER_EDITS)


@row("object.queue", APP, (1000, 10_000), "kv.put-many")
def _push_and_pop(peers: Peers, trial: Trial) -> None:
    trial.operations = 2 * trial.count
    value = trial.inputs.value(0)
    call_objects(peers, trial, lambda client, _: client.apply(App.push, value))
    check(call_objects(peers, trial, lambda client, _: client.apply(App.pop)), [value] * trial.count)


@row("object.timers", APP, (500, 5000), "kv.put-many")
def _fire_timers(peers: Peers, trial: Trial) -> None:
    with peers.objects_client() as client:
        target = client.query(App.fired_count) + trial.count
        with trial.timed():
            client.apply(App.set_timers, trial.count, 0)
            wait_until(lambda: client.query(App.fired_count) == target, "the timers", peers.servers, 0.02)
