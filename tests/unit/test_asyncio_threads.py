"""The threads in which the asyncio classes make blocking calls."""

from __future__ import annotations

import asyncio
import threading

from support.command import WAIT_TIMEOUT_S
from zmqraft.asyncio.threads import ThreadPool


def test_full_pool_queues_calls_and_skips_cancelled_ones() -> None:
    may_return = threading.Event()
    has_run = threading.Event()

    def block() -> threading.Thread:
        may_return.wait(WAIT_TIMEOUT_S)
        return threading.current_thread()

    async def scenario() -> None:
        pool = ThreadPool(1)
        first = pool.run(block)
        pool.run(has_run.set).cancel()
        last = pool.run(threading.current_thread)
        await asyncio.sleep(0)  # The cancellation reaches the pool through a callback.
        may_return.set()
        thread = await first
        assert await last is thread
        assert not has_run.is_set()
        thread.join(WAIT_TIMEOUT_S)
        assert await pool.run(threading.current_thread) is not thread

    asyncio.run(asyncio.wait_for(scenario(), WAIT_TIMEOUT_S))
