"""The timeouts and waits of a running peer may be timedeltas."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from zmqraft import JobQueue, KeyValue, Replicated, RequestTimeoutError
from zmqraft.replicated.caller.calls import channel_of
from zmqraft.testing import AsyncMemoryPeer, MemoryPeer

MINUTE = timedelta(minutes=1)
INSTANT = timedelta(milliseconds=1)


class App(Replicated):
    def __init__(self) -> None:
        self.keys = KeyValue()
        self.jobs = JobQueue[str]()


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
        assert not list(app.jobs.consume(peer, wait=INSTANT, ttl=10 * MINUTE))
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
