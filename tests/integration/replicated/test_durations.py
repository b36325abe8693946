"""Every duration that a method of an object, a peer or a client takes may be a timedelta."""

from __future__ import annotations

import asyncio
import inspect
from datetime import timedelta
from typing import Any

import pytest

import zmqraft
from zmqraft import JobQueue, KeyValue, Replicated, RequestTimeoutError, command
from zmqraft import asyncio as aio
from zmqraft.replicated.caller.calls import channel_of
from zmqraft.testing import AsyncMemoryPeer, MemoryPeer

SECOND = timedelta(seconds=1)
MINUTE = timedelta(minutes=1)
INSTANT = timedelta(milliseconds=1)


class App(Replicated):
    def __init__(self) -> None:
        self.keys = KeyValue()
        self.jobs = JobQueue[str]()

    @command
    def remind(self) -> None:
        self.call_later(MINUTE, self.keys.put, "reminder", 1)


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
    with MemoryPeer(app := App(), timeout=None) as peer:
        keys = app.keys
        peer.apply(keys.put, "put", 1, ttl=MINUTE)
        peer.apply(keys.incr, "incr", ttl=MINUTE)
        peer.apply(keys.update, {"update": 1}, ttl=MINUTE)
        peer.apply(keys.put, "touch", 1)
        peer.apply(keys.touch, "touch", MINUTE)
        peer.apply(app.remind)
        with pytest.raises(ValueError, match="ttl must be a positive"):
            peer.apply(keys.put, "never", 1, ttl=timedelta(0))
        peer.pass_time(MINUTE - SECOND)
        assert {key: keys.ttl(key) for key in keys} == {"put": 1, "incr": 1, "update": 1, "touch": 1}
        peer.pass_time(SECOND)
        assert [*keys] == ["reminder"]


def test_jobs() -> None:
    with MemoryPeer(app := App(), timeout=None) as peer:
        jobs = app.jobs

        def check_leaves(state: str, after: timedelta) -> None:
            peer.pass_time(after - SECOND)
            assert jobs.counts()[state] == 1
            peer.pass_time(SECOND)
            assert jobs.counts()[state] == 0

        peer.apply(jobs.put, "mail", delay=MINUTE, timeout=2 * MINUTE, backoff=3 * MINUTE)
        check_leaves("delayed", MINUTE)
        peer.apply(jobs.take, peer.grant_lease(ttl=10 * MINUTE))
        check_leaves("running", 2 * MINUTE)
        check_leaves("delayed", 3 * MINUTE)
        for job in jobs.consume(peer, wait=INSTANT, ttl=10 * MINUTE):
            with job:
                pass
        assert not any(jobs.counts().values())


def test_options_locks_leases_and_watches() -> None:
    app = App()
    peer = MemoryPeer(app, timeout=10 * MINUTE)
    peer.start(timeout=MINUTE)
    try:
        assert channel_of(peer)[1] == 600
        assert channel_of(peer.options(timeout=MINUTE))[1] == 60
        with peer.lease(ttl=10 * MINUTE) as lease:
            assert not lease.wait_lost(INSTANT)
            with pytest.raises(IndexError):
                peer.options(wait=INSTANT).apply(app.jobs.take, lease.id)
        with peer.lock("name", ttl=10 * MINUTE, timeout=MINUTE):
            assert peer.locks()["name"].holder.ttl == 600
            assert not peer.lock("name", ttl=10 * MINUTE).acquire(timeout=timedelta(0))
        waits: list[Any] = [app.keys.watch(peer, timeout=INSTANT), peer.changes(app.keys, timeout=INSTANT)]
        for changes in waits:
            with pytest.raises(RequestTimeoutError):
                list(changes)
    finally:
        peer.close()


def test_asyncio() -> None:
    async def main() -> None:
        peer = AsyncMemoryPeer(app := App(), timeout=10 * MINUTE)
        await peer.start(timeout=MINUTE)
        try:
            started = app.now
            await peer.pass_time(MINUTE)
            assert app.now - started == MINUTE
            locks = await peer.run_on_one("name", peer.locks, ttl=10 * MINUTE)
            assert locks["name"].holder.ttl == 600
        finally:
            await peer.close()

    asyncio.run(main())
