"""``options(wait=...)`` and `JobQueue`, on real peers."""

from __future__ import annotations

import asyncio
import math
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.clusters.applications import KeyValueCluster
from support.clusters.embedded import EmbeddedCluster
from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import SECRET
from support.command import WAIT_TIMEOUT_S
from support.process import PYTHON, Process, program
from zmqraft import Client, ClosedError, JobQueue, Peer, Queue, Replicated, command
from zmqraft.replicated.recipes import job_queue
from zmqraft.testing import AsyncMemoryPeer, MemoryPeer

IDLE = {"delayed": 0, "ready": 0, "running": 0, "dead": 0}


class Inbox(Replicated):
    def __init__(self) -> None:
        self.items: Queue[int] = Queue()

    @command
    def put(self, items: list[int]) -> None:
        self.items.extend(items)

    @command
    def pop(self) -> int:
        return self.items.popleft()


def waiting(peer: Peer) -> int:
    """Return how many callers are in the longest line for a queue."""
    leader = peer._agent.member._leader
    # Do not count `_polls`. For a moment, it also has the poll with which a caller stops waiting.
    lines = {} if leader is None else leader.reads._waiters._lines.copy()
    return max(map(len, lines.values()), default=0)


def empty_executions(peer: Peer, name: str) -> int:
    return peer._agent.member._invoker.status()["commands"].get(name, {"failed": 0})["failed"]


# --- waiting ----------------------------------------------------------------------------------------------------------


@pytest.mark.quick
def test_every_kind_of_caller_waits_through_a_leader_change(cluster: EmbeddedCluster) -> None:
    peer, inbox = cluster.start(Inbox)
    cluster.elect("a")
    callers = [cluster["a"], cluster["b"], (cluster.observer(copy := Inbox()), copy), (cluster.client(), Inbox)]
    with ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(caller.options(wait=WAIT_TIMEOUT_S).apply, target.pop) for caller, target in callers]
        wait_for(lambda: sum(map(waiting, cluster.peers.values())) == 4, "the waiters")
        cluster.elect("b")
        peer.apply(inbox.put, [1, 2, 3, 4])
        assert sorted(call.result() for call in calls) == [1, 2, 3, 4]


def test_wait_ends_with_the_error_of_the_command_or_with_the_peer() -> None:
    with ThreadPoolExecutor() as pool, MemoryPeer(inbox := Inbox()) as peer:
        call = pool.submit(peer.options(wait=math.inf).apply, inbox.pop)
        wait_for(lambda: waiting(peer), "the waiter")
        with pytest.raises(IndexError, match="the queue is empty"):
            peer.options(wait=0.01).apply(inbox.pop)
        with pytest.raises(ValueError, match="wait must be a number of seconds"):
            peer.options(wait=True)
    assert isinstance(call.exception(), ClosedError)


def test_idle_waiters_write_nothing(single: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Afterward, each gets one item, unless it was cancelled."""
    monkeypatch.setattr("zmqraft.replicated.leader.waiters.WAKEUP_TIMEOUT", WAIT_TIMEOUT_S)
    peer, _ = single.start(Inbox)
    waiters, polls = peer._agent.member._leader.reads._waiters, Counter[int]()
    add = waiters.add
    waiters.add = lambda request, wait, *rest: (polls.update([wait.waiter_id]), add(request, wait, *rest))

    async def last_index_after(rounds: int) -> int:
        await asyncio.to_thread(wait_for, lambda: len(polls) == 1000 and min(polls.values()) >= rounds, "the polls")
        return single.raft("a").status()["commitIndex"]

    async def main() -> None:
        async with zmqraft.asyncio.Client(single.urls, **single.options()) as client:
            calls = [asyncio.create_task(client.options(wait=math.inf).apply(Inbox.pop)) for _ in range(1000)]
            assert await last_index_after(1) == await last_index_after(2)
            for call in calls[:10]:
                call.cancel()
            await client.apply(Inbox.put, [*range(1000)])
            assert sorted(await asyncio.gather(*calls[10:])) == [*range(990)]

    asyncio.run(main())
    assert empty_executions(peer, "Inbox.pop") == 1000


# --- jobs -------------------------------------------------------------------------------------------------------------


def test_async_worker_holds_no_job_between_two(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_queue, "_BUSY_SECONDS", math.inf)

    async def main() -> None:
        async with AsyncMemoryPeer(jobs := JobQueue()) as peer:
            for payload in "abc":
                await peer.apply(jobs.put, payload)
            async for job in jobs.consume(peer, wait=0):
                async with job:
                    pass
                assert jobs.counts()["running"] == 0

    asyncio.run(main())


def test_cancelled_subtask_fails_only_its_job() -> None:
    async def main() -> None:
        async with AsyncMemoryPeer(jobs := JobQueue()) as peer:
            await peer.apply(jobs.put, "x", attempts=1)
            async for job in jobs.consume(peer, wait=0):
                async with job:
                    (subtask := asyncio.Future()).cancel()
                    await subtask
            assert "CancelledError" in jobs.dead_letters()[0].error

    asyncio.run(main())


def test_stop_ends_an_idle_worker(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqraft.replicated.leader.waiters.WATCH_WAIT", 0.1)
    monkeypatch.setattr("zmqraft.replicated.recipes.job_queue._TAKE_INTERVAL", math.inf)
    with ThreadPoolExecutor() as pool, MemoryPeer(jobs := JobQueue()) as peer:
        worker = pool.submit(list, jobs.consume(peer, stop=(stop := threading.Event())))
        wait_for(lambda: waiting(peer), "the worker")
        stop.set()
        assert worker.result(WAIT_TIMEOUT_S) == []


def test_job_of_a_cancelled_task_goes_to_another() -> None:
    async def main() -> None:
        attempts: asyncio.Queue[tuple[Any, int]] = asyncio.Queue()

        async def work() -> None:
            async for job in jobs.consume(peer, ttl=3600):
                async with job:
                    attempts.put_nowait((asyncio.current_task(), job.attempts))
                    await asyncio.Future()

        async with asyncio.timeout(WAIT_TIMEOUT_S), AsyncMemoryPeer(jobs := JobQueue()) as peer:
            with pytest.raises(TypeError, match="async for"):
                list(jobs.consume(peer))
            workers = [asyncio.create_task(work()) for _ in range(2)]
            await peer.apply(jobs.put, "x", backoff=0)
            for expected in (1, 2):
                worker, attempt = await attempts.get()
                assert attempt == expected
                worker.cancel()
            await asyncio.wait(workers)

    asyncio.run(main())


def test_no_job_is_lost_when_leaders_and_workers_are_killed(tmp_path: Path) -> None:
    with KeyValueCluster(tmp_path) as cluster, Client(cluster.urls, secret=SECRET, timeout=WAIT_TIMEOUT_S) as client:

        def start_worker() -> Process:
            return cluster.enter_context(Process(*PYTHON, program("job_worker"), SECRET, *cluster.urls.values()))

        def kill_stuck_workers() -> None:
            for worker in [each for each in workers if each.output[-1:] == ["stuck"] and each.poll() is None]:
                worker.close()
                workers.append(start_worker())

        def empty_on(node: str) -> int:
            return cluster.evaluate(node, "status()['objects']['commands'].get('JobQueue.take', {}).get('failed', 0)")

        def finished() -> list[int]:
            return [int(line) for worker in workers for line in worker.output if line != "stuck"]

        for node in "abc":
            cluster.launch(node, code="objects.append(JobQueue())")
        workers, empty = [start_worker() for _ in range(6)], 0
        for number in range(1000):
            client.apply(JobQueue.put, number, backoff=0)
            kill_stuck_workers()
            if number % 300 == 200:
                empty += empty_on(leader := cluster.settle()[0])
                cluster.kill(leader)
                cluster.launch(leader, code="objects.append(JobQueue())")
        wait_for(lambda: kill_stuck_workers() or client.query(JobQueue.counts) == IDLE, "an empty queue")
        wait_for(lambda: {*finished()} == {*range(1000)}, "the output of all jobs")
        empty += sum(map(empty_on, "abc"))
        print(f"{len(finished())} runs, {empty} empty executions, {len(workers) - 6} killed workers")


def test_job_costs_at_most_one_empty_execution(monkeypatch: pytest.MonkeyPatch) -> None:
    """In the worst case, all workers are idle whenever a job arrives. Each also starts with an empty execution."""
    monkeypatch.setattr("zmqraft.replicated.leader.waiters.WAKEUP_TIMEOUT", WAIT_TIMEOUT_S)
    monkeypatch.setattr("zmqraft.replicated.recipes.job_queue._TAKE_INTERVAL", math.inf)

    def work() -> None:
        for job in jobs.consume(peer, ttl=3600):
            with job:
                pass

    with ThreadPoolExecutor(6) as pool, MemoryPeer(jobs := JobQueue()) as peer:
        for _ in range(6):
            pool.submit(work)
        for number in range(30):
            wait_for(lambda: jobs.counts() == IDLE and waiting(peer) == 6, "idle workers")
            assert empty_executions(peer, "JobQueue.take") == 6 + number
            peer.apply(jobs.put, number)
