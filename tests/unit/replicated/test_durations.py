"""Every duration that a method of an object, a peer or a client takes may be a timedelta."""

from __future__ import annotations

import inspect
from datetime import timedelta

import pytest

import zmqraft
from support.clusters.embedded import HOOKS, Shop
from support.virtual.inline_cluster import InlinePeer
from zmqraft import JobQueue, KeyValue, Replicated
from zmqraft import asyncio as aio
from zmqraft.testing import AsyncMemoryPeer, MemoryPeer

MINUTE = timedelta(minutes=1)


def test_each_parameter_in_seconds_is_annotated_to_take_a_timedelta() -> None:
    classes: list[type] = [Replicated, KeyValue, JobQueue, MemoryPeer, AsyncMemoryPeer]
    for module in (zmqraft, aio):
        classes += [getattr(module, name) for name in ("Peer", "Observer", "Client", "Lock", "Lease")]
    durations = {}
    for cls in classes:
        for name in dir(cls):
            if name.startswith("_") and name != "__init__":
                continue
            member = getattr(cls, name)
            function = member.method.function if hasattr(member, "method") else member
            if not inspect.isfunction(function) and not inspect.ismethod(function):
                continue
            for parameter in inspect.signature(function).parameters.values():
                if "float" in str(parameter.annotation):
                    durations[f"{cls.__name__}.{name}({parameter.name})"] = parameter.annotation
    assert {"KeyValue.put(ttl)", "JobQueue.consume(wait)", "Client.from_env(timeout)"} <= durations.keys()
    assert [name for name, annotation in durations.items() if "timedelta" not in annotation] == []


def test_keys_and_timers() -> None:
    peer = InlinePeer(shop := Shop())
    keys = shop.settings
    peer.apply(keys.put, "put", 1, ttl=MINUTE)
    peer.apply(keys.incr, "incr", ttl=MINUTE)
    peer.apply(keys.update, {"update": 1}, ttl=MINUTE)
    peer.apply(keys.put, "touch", 1)
    peer.apply(keys.touch, "touch", MINUTE)
    HOOKS["remind"] = lambda shop: shop.call_later(MINUTE, shop.settings.put, "reminder", 1)
    peer.apply(shop.call, "remind")
    with pytest.raises(ValueError, match="ttl must be a positive"):
        peer.apply(keys.put, "never", 1, ttl=timedelta(0))
    peer.pass_time(59)
    assert {key: keys.ttl(key) for key in keys} == {"put": 1, "incr": 1, "update": 1, "touch": 1}
    peer.pass_time(1)
    assert [*keys] == ["reminder"]


def test_jobs() -> None:
    peer = InlinePeer(jobs := JobQueue[str]())

    def check_leaves(state: str, seconds: int) -> None:
        peer.pass_time(seconds - 1)
        assert jobs.counts()[state] == 1
        peer.pass_time(1)
        assert jobs.counts()[state] == 0

    peer.apply(jobs.put, "mail", delay=MINUTE, timeout=2 * MINUTE, backoff=3 * MINUTE)
    check_leaves("delayed", 60)
    peer.apply(jobs.take, peer.grant_lease(ttl=10 * MINUTE))
    check_leaves("running", 120)
    check_leaves("delayed", 180)
    for job in jobs.consume(peer, wait=timedelta(0), ttl=10 * MINUTE):
        with job:
            pass
    assert not any(jobs.counts().values())
