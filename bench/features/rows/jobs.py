"""A `JobQueue`, beside the reliable queue of Redis's documentation."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from bench.features.peers import Peers, call_objects
from bench.features.row import Trial, check, row
from bench.features.setups import APP, REDIS
from zmqraft import JobQueue
from zmqraft import asyncio as aio

_WORKERS = 32
_JOBS = (300, 3000)


# It leaves its jobs in the queue.
@row("jobs.put-many", APP.unshared(), (1000, 10_000), "kv.put-many")
def _put(peers: Peers, trial: Trial) -> None:
    payload = trial.inputs.value(0)
    ids = call_objects(peers, trial, lambda client, _: client.apply(JobQueue.put, payload))
    check(len(set(ids)), trial.count)


def _fill(peers: Peers, trial: Trial) -> Any:
    """Add jobs without timing that, and return their payload."""
    _put(peers, Trial(trial.inputs, trial.count, trial.directory))
    return trial.inputs.value(0)


def _run_in_threads(work: Callable[[], int], workers: int, trial: Trial) -> None:
    with trial.timed(), ThreadPoolExecutor(workers) as pool:
        futures = [pool.submit(work) for _ in range(workers)]
    check(sum(future.result() for future in futures), trial.count)


def _run(workers: int, peers: Peers, trial: Trial) -> None:
    def work() -> int:
        done = 0
        for job in JobQueue.consume(client, wait=0):
            with job:
                done += job.payload == payload
        return done

    payload = _fill(peers, trial)
    with peers.objects_client() as client:
        _run_in_threads(work, workers, trial)


def _run_on_redis(workers: int, redis: Any, trial: Trial) -> None:
    def work() -> int:
        done = 0
        while job := redis.lmove("jobs", "running"):
            done += redis.lrem("running", 1, job)
        return done

    redis.rpush("jobs", *(str(trial.inputs.value(number)) for number in range(trial.count)))
    _run_in_threads(work, workers, trial)


for workers, sizes in [(1, (50, 500)), (_WORKERS, _JOBS)]:
    row(f"ref.redis-jobs-{workers}", REDIS, sizes)(partial(_run_on_redis, workers))
    row(f"jobs.run-{workers}", APP, sizes, f"ref.redis-jobs-{workers}")(partial(_run, workers))


@row(f"jobs.run-asyncio-{_WORKERS}", APP, _JOBS, f"ref.redis-jobs-{_WORKERS}")
def _run_in_tasks(peers: Peers, trial: Trial) -> None:
    async def work(client: aio.Client) -> int:
        done = 0
        async for job in JobQueue.consume(client, wait=0):
            async with job:
                done += job.payload == payload
        return done

    async def main() -> int:
        async with peers.objects_client(aio.Client) as client:
            with trial.timed():
                return sum(await asyncio.gather(*(work(client) for _ in range(_WORKERS))))

    payload = _fill(peers, trial)
    check(asyncio.run(main()), trial.count)
