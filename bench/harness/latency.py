"""Closed-loop load from Python clients."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable


class Latencies(list[float]):
    """The latencies of updates in milliseconds."""

    def percentile(self, percent: float) -> float:
        return sorted(self)[int(len(self) * percent / 100)]

    def __str__(self) -> str:
        p50, p99 = self.percentile(50), self.percentile(99)
        return f"{len(self)} updates, p50 {p50:.2f} ms, p99 {p99:.2f} ms, max {max(self):.1f} ms"


def sequential_calls(call: Callable[[], object], done: Callable[[], bool]) -> Latencies:
    """Repeat a blocking call until ``done()``, and at least once."""
    latencies = Latencies()
    while not latencies or not done():
        started = time.perf_counter()
        call()
        latencies.append((time.perf_counter() - started) * 1000)
    return latencies


def after(seconds: float) -> Callable[[], bool]:
    """Return a predicate that becomes true ``seconds`` from now."""
    deadline = time.perf_counter() + seconds
    return lambda: time.perf_counter() >= deadline


async def concurrent_calls(
    call: Callable[[], Awaitable[object]], concurrency: int, seconds: float
) -> tuple[Latencies, float]:
    """Repeat a call in several coroutines for ``seconds``. Return the latencies and the calls per second."""
    started, latencies = time.perf_counter(), Latencies()

    async def repeat() -> None:
        now = time.perf_counter()
        while True:
            await call()
            before, now = now, time.perf_counter()
            latencies.append((now - before) * 1000)
            if now >= started + seconds:
                return

    await asyncio.gather(*(repeat() for _ in range(concurrency)))
    return latencies, len(latencies) / (time.perf_counter() - started)
