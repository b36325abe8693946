"""The workloads for `BenchmarkCluster.drive`. Every system runs the same code, with the same keys and values."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import importlib
import itertools
import multiprocessing
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing.connection import Connection
from statistics import median
from typing import NamedTuple, TypeVar

from bench.harness.cluster import KEYS, VALUE, BenchmarkCluster, BlockingConnect, Calls, Connect
from bench.harness.latency import after, concurrent_calls, sequential_calls
from bench.harness.processes import BenchError, cpu_time

_T = TypeVar("_T")

_TIMEOUT_S = 60.0
#: The duration of the warm-up, as a fraction of the measurement.
WARM_UP = 0.2
#: A new process is slow until it has copied the pages that it shares with its parent, and specialized its bytecode.
_PROCESS_WARM_UP_WRITES = 30
#: The interval between new writes after the leader is killed.
_PROBE_INTERVAL_S = 0.02


def over_keys(operation: Callable[[str], _T]) -> Callable[[], _T]:
    """Return a function that calls an operation with the next key."""
    keys = itertools.cycle(KEYS)
    return lambda: operation(next(keys))


@contextlib.asynccontextmanager
async def _writable(connect: Connect) -> AsyncIterator[Calls]:
    """Connect, and wait until a write succeeds: some systems report a leader before they accept writes."""
    async with connect() as calls:
        timed_out = after(_TIMEOUT_S)
        while True:
            try:
                await asyncio.wait_for(calls.put(KEYS[0]), 5.0)
                break
            except Exception as error:  # each client library has its own exceptions
                if timed_out():
                    raise BenchError(f"no write succeeded within {_TIMEOUT_S:.0f} s: {error!r}") from None
                await asyncio.sleep(0.1)
        yield calls


async def calls_per_s(calls: Sequence[Callable[[], Awaitable[object]]], seconds: float) -> float:
    """Repeat each call in its own coroutine, and return the total calls per second after a warm-up.

    Recording latencies would slow down the fastest clients.
    """

    async def repeat(call: Callable[[], Awaitable[object]], deadline: float) -> int:
        count = 0
        while not count or time.perf_counter() < deadline:
            await call()
            count += 1
        return count

    for duration in (WARM_UP * seconds, seconds):
        started = time.perf_counter()
        counts = await asyncio.gather(*(repeat(call, started + duration) for call in calls))
    return sum(counts) / (time.perf_counter() - started)


async def writes_per_s(connect: Connect, seconds: float, concurrency: int = 1000) -> float:
    async with _writable(connect) as calls:
        return await calls_per_s([over_keys(calls.put)] * concurrency, seconds)


async def batched_writes_per_s(connect: Connect, seconds: float, batch_size: int = 100) -> float:
    """Return the keys written per second, with all `KEYS` in flight."""
    batches = [KEYS[start : start + batch_size] for start in range(0, len(KEYS), batch_size)]
    async with _writable(connect) as calls:
        return batch_size * await calls_per_s([partial(calls.update, batch) for batch in batches], seconds)


async def connection_writes_per_s(connect: Connect, seconds: float, connections: int) -> float:
    """Write through several connections of this process, each with one call in flight."""
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(_writable(connect)) for _ in range(connections)]
        return await calls_per_s([over_keys(calls.put) for calls in clients], seconds)


def process_writes_per_s(
    _: Connection, cluster: BenchmarkCluster, server: int, seconds: float, processes: int
) -> float:
    """Write from several processes, each with one call in flight. Runs in a `Worker`, which forks them."""

    async def write() -> None:
        async with _writable(partial(cluster.client, server)) as calls:
            for key in KEYS[:_PROCESS_WARM_UP_WRITES]:
                await calls.put(key)
            await asyncio.to_thread(barrier.wait, _TIMEOUT_S)
            rates.put(await calls_per_s([over_keys(calls.put)], seconds))
            # Shutting down would take CPU time from the processes that are still measuring.
            await asyncio.to_thread(barrier.wait, _TIMEOUT_S)

    # Import the client once, instead of in every process.
    importlib.import_module(cluster.module)
    # Otherwise, the first full garbage collection in each process would copy all inherited memory.
    gc.freeze()
    context = multiprocessing.get_context("fork")
    barrier, rates = context.Barrier(processes), context.Queue()
    for _ in range(processes):
        context.Process(target=lambda: asyncio.run(write())).start()
    return sum(rates.get(timeout=2 * _TIMEOUT_S + seconds) for _ in range(processes))


async def reads_per_s(connect: Connect, seconds: float, concurrency: int = 1000) -> float:
    async with _writable(connect) as calls:
        await asyncio.gather(*map(calls.put, KEYS))
        return await calls_per_s([over_keys(calls.get)] * concurrency, seconds)


async def make_calls(connect: Connect, operation: str, count: int, in_flight: int = 1000) -> None:
    """Make ``count`` calls of "put" or "get", rounded down to a multiple of ``in_flight``."""
    async with connect() as calls:
        await repeat_concurrently(over_keys(getattr(calls, operation)), count // in_flight, in_flight)


async def repeat_concurrently(call: Callable[[], Awaitable[object]], count: int, coroutines: int) -> None:
    """Repeat a call ``count`` times in each of several coroutines."""

    async def repeat() -> None:
        for _ in range(count):
            await call()

    await asyncio.gather(*(repeat() for _ in range(coroutines)))


def cpu_time_per_call_s(cluster: BenchmarkCluster, operation: str, count: int) -> float:
    """Return the CPU time that the caller and all servers together spend on one call, with 1,000 in flight."""
    leader = cluster.leader()
    before = cpu_time(*cluster.servers) + time.process_time()
    cluster.drive(leader, make_calls, operation, count)
    return (cpu_time(*cluster.servers) + time.process_time() - before) / count


async def write_latency_ms(connect: Connect, seconds: float) -> float:
    """Return the median latency of sequential writes."""
    async with _writable(connect) as calls:
        latencies, _ = await concurrent_calls(over_keys(calls.put), 1, seconds)
        return median(latencies)


async def read_latency_ms(connect: Connect, seconds: float) -> float:
    """Return the median latency of sequential linearizable reads."""
    async with _writable(connect) as calls:
        await asyncio.gather(*map(calls.put, KEYS))
        latencies, _ = await concurrent_calls(over_keys(calls.get), 1, seconds)
        return median(latencies)


def django_latency_ms(
    _: Connection, cache_settings: Mapping[str, str], environment: Mapping[str, str], method: str, seconds: float
) -> float:
    """Return the median latency of "get" or "set" of Django's cache, on existing keys. Runs in a `Worker`."""
    from django.conf import settings
    from django.core.cache import cache

    os.environ.update(environment)
    settings.configure(SECRET_KEY="bench", CACHES={"default": cache_settings})
    cache.set_many(dict.fromkeys(KEYS, VALUE))
    if (found := cache.get(KEYS[0])) != VALUE:
        raise BenchError(f"the cache returned {found!r} instead of the stored value")
    call = cache.get if method == "get" else partial(cache.set, value=VALUE)
    return blocking_latency_ms(call, seconds)


def blocking_latency_ms(call: Callable[[str], object], seconds: float) -> float:
    """Return the median latency of sequential calls of a blocking API."""
    return median(sequential_calls(over_keys(call), after(seconds)))


async def lock_handoffs_per_s(connect: Connect, seconds: float, contenders: int = 8) -> float:
    """Let clients compete for one lock, each on its own connection, and release it at once.

    Every acquisition counts. That favors a lock that is not FIFO, whose holder can take it again without a handoff.
    """

    async def acquire() -> None:
        calls = idle.pop()
        async with calls.lock("lock"):
            pass
        idle.append(calls)

    async with contextlib.AsyncExitStack() as stack:
        idle = [await stack.enter_async_context(_writable(connect)) for _ in range(contenders)]
        return await calls_per_s([acquire] * contenders, seconds)


async def watch_delay_ms(connect: Connect, seconds: float, watchers: int = 100) -> float:
    """Return the median time from the start of a write until the last watcher of another client has it."""

    async def consume(changes: AsyncIterator[object]) -> None:
        async for _ in changes:
            arrivals.put_nowait(time.perf_counter())

    arrivals: asyncio.Queue[float] = asyncio.Queue()
    delays: list[float] = []
    async with contextlib.AsyncExitStack() as stack:
        writer = await stack.enter_async_context(_writable(connect))
        calls = await stack.enter_async_context(connect())
        for _ in range(watchers):
            stack.callback(asyncio.create_task(consume(await calls.watch(KEYS[0]))).cancel)
        done = after(seconds)
        while not delays or not done():
            # Let the watchers finish with the previous change.
            await asyncio.sleep(0.02)
            async with asyncio.timeout(_TIMEOUT_S):
                started = time.perf_counter()
                await writer.put(KEYS[0])
                delays.append(max([await arrivals.get() for _ in range(watchers)]) - started)
    return median(delays) * 1000


def threaded_writes_per_s(_: Connection, connect: BlockingConnect, seconds: float, threads: int) -> float:
    """Write from threads that share one blocking client. Runs in a `Worker`."""
    with connect() as put:
        return calls_per_s_of_threads(put, seconds, threads)


def calls_per_s_of_threads(put: Callable[[str], object], seconds: float, threads: int) -> float:
    """Repeat a blocking call in each of several threads, and return the total rate after a warm-up."""

    def repeat(deadline: float) -> int:
        count = 0
        while not count or time.perf_counter() < deadline:
            put(next(keys))
            count += 1
        return count

    keys = itertools.cycle(KEYS)
    with ThreadPoolExecutor(threads) as pool:
        for duration in (WARM_UP * seconds, seconds):
            started = time.perf_counter()
            count = sum(pool.map(repeat, [started + duration] * threads))
        return count / (time.perf_counter() - started)


class Failover(NamedTuple):
    """What a client saw after the leader was killed."""

    #: The time until the first new write succeeded.
    seconds: float
    failed: int
    attempted: int


def kill_leader(cluster: BenchmarkCluster) -> Failover:
    """Kill the leader with ten writes in flight through a follower, then start new writes until one succeeds."""
    leader = cluster.leader()
    result: Failover = cluster.drive((leader + 1) % cluster.size, _failover, cluster.servers[leader].pid)
    cluster.servers[leader].kill()
    return result


async def _failover(connect: Connect, leader_pid: int) -> Failover:
    async def write(is_new: bool) -> bool:
        try:
            await put()
        except Exception:
            return False
        if is_new:
            succeeded_at.append(time.perf_counter())
        return True

    succeeded_at: list[float] = []
    async with _writable(connect) as calls:
        put = over_keys(calls.put)
        # A new cluster has a leader before its slowest server has started.
        await concurrent_calls(put, 1, 1.0)
        writes = [asyncio.create_task(write(False)) for _ in range(10)]
        await asyncio.sleep(0)
        killed_at, timed_out = time.perf_counter(), after(_TIMEOUT_S)
        os.kill(leader_pid, signal.SIGKILL)
        while not succeeded_at:
            if timed_out():
                raise BenchError(f"no write succeeded within {_TIMEOUT_S:.0f} s after the leader was killed")
            writes.append(asyncio.create_task(write(True)))
            await asyncio.sleep(_PROBE_INTERVAL_S)
        done, _ = await asyncio.wait(writes, timeout=_TIMEOUT_S)
    return Failover(succeeded_at[0] - killed_at, len(writes) - sum(each.result() for each in done), len(writes))
