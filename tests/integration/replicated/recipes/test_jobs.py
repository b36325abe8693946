"""``options(wait=...)`` and `JobQueue`, on real peers."""

from __future__ import annotations

import asyncio
import math
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.applications import KeyValueCluster
from support.command import WAIT_TIMEOUT_S
from support.embedded import EmbeddedCluster
from support.local_cluster import wait_for
from support.process import PYTHON, Process, program
from support.process_cluster import SECRET
from zmqraft import Client, ClosedError, JobQueue, Peer, Queue, Replicated, command
from zmqraft.client.io.waiting import run
from zmqraft.replicated.caller.call_queue import COMMAND
from zmqraft.replicated.recipes import job_queue
from zmqraft.testing import AsyncMemoryPeer, MemoryPeer

IDLE = {"delayed": 0, "ready": 0, "running": 0, "dead": 0}


@dataclass
class Email:
    to: str


@dataclass
class Report:
    day: int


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
    leader = peer._node.member._leader
    # Do not count `_polls`. For a moment, it also has the poll with which a caller stops waiting.
    lines = {} if leader is None else leader.reads._waiters._lines.copy()
    return max(map(len, lines.values()), default=0)


def empty_executions(peer: Peer, name: str) -> int:
    return peer._node.member._invoker.status()["commands"].get(name, {"failed": 0})["failed"]


# --- waiting ----------------------------------------------------------------------------------------------------------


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


@pytest.mark.slow
def test_idle_waiters_write_nothing(single: EmbeddedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """Afterward, each gets one item, unless it was cancelled."""
    monkeypatch.setattr("zmqraft.replicated.leader.waiters.WAKEUP_TIMEOUT", WAIT_TIMEOUT_S)
    peer, _ = single.start(Inbox)
    waiters, polls = peer._node.member._leader.reads._waiters, Counter[int]()
    add = waiters.add
    waiters.add = lambda request, wait, *rest: (polls.update([wait.waiter_id]), add(request, wait, *rest))

    async def last_index_after(rounds: int) -> int:
        await asyncio.to_thread(wait_for, lambda: len(polls) == 1000 and min(polls.values()) >= rounds, "the polls")
        return single.raft("a").status().result()["commitIndex"]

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


def drain(jobs: Any, caller: Any, error: Exception | None = None) -> list[tuple[Any, int]]:
    """Run the ready jobs, and return their payloads and attempts."""
    seen = []
    for job in jobs.consume(caller, wait=0):
        with job:
            seen.append((job.payload, job.attempts))
            if error is not None:
                raise error
    return seen


def test_delay_backoff_and_dead_letters() -> None:
    with MemoryPeer(jobs := JobQueue()) as peer:
        job_id = peer.apply(jobs.put, "x", delay=60, attempts=3, backoff=10)
        for attempt, seconds in enumerate([60, 10, 20], 1):
            peer.pass_time(seconds - 0.5)
            assert jobs.counts() == IDLE | {"delayed": 1}
            peer.pass_time(0.5)
            assert drain(jobs, peer, IndexError("boom")) == [("x", attempt)]
        assert [(job.id, job.error) for job in jobs.dead_letters()] == [(job_id, "IndexError: boom")]
        assert jobs.dead_letters(after=job_id) == []
        peer.apply(jobs.retry, job_id)
        assert drain(jobs, peer) == [("x", 1)]
        job_id = peer.apply(jobs.put, "y", attempts=1)
        drain(jobs, peer, ValueError())
        assert "in drain" in jobs.dead_letters()[0].traceback


def test_cancel_removes_any_job_that_is_not_running() -> None:
    with MemoryPeer(jobs := JobQueue()) as peer, peer.lease(ttl=600) as lease:
        dead, retrying = (peer.apply(jobs.put, "x", attempts=attempts) for attempts in (1, 2))
        drain(jobs, peer, ValueError())
        running, _, ready, _ = (peer.apply(jobs.put, payload) for payload in "abcd")
        peer.apply(jobs.take, lease.id)
        for job_id in (dead, retrying, ready, peer.apply(jobs.put, "x", delay=60)):
            assert [peer.apply(jobs.cancel, job_id) for _ in range(2)] == [True, False]
        assert [peer.apply(each, running) for each in (jobs.cancel, jobs.retry)] == [False, False]
        peer.pass_time(60)
        assert drain(jobs, peer) == [("b", 1), ("d", 1)]
        assert [*jobs._payloads] == [running]


def test_timeout_ends_only_its_own_attempt() -> None:
    with MemoryPeer(jobs := JobQueue()) as peer, peer.lease(ttl=600) as lease:
        job_id = peer.apply(jobs.put, "x", attempts=2, backoff=0, timeout=10)
        peer.apply(jobs.take, lease.id)
        peer.pass_time(9)
        assert peer.apply(jobs.done, lease.id, job_id, "error")
        peer.apply(jobs.take, lease.id, label="web:17")
        peer.pass_time(9)
        assert jobs.counts() == IDLE | {"running": 1}
        peer.pass_time(1)
        assert not peer.apply(jobs.done, lease.id, job_id)
        assert jobs.dead_letters()[0].error.startswith("timed out: the worker web:17 has exceeded 10 s")


def test_busy_worker_takes_the_next_job_early_and_gives_it_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_queue, "_BUSY_SECONDS", math.inf)
    with MemoryPeer(jobs := JobQueue()) as peer:
        for payload in "abcd":
            peer.apply(jobs.put, payload)
        running = []
        for job in jobs.consume(peer):
            with job:
                pass
            running.append(jobs.counts()["running"])
            if job.payload == "b":
                break
        # The first job does not show yet whether the loop comes back for more.
        assert running == [0, 1]
        assert drain(jobs, peer) == [("c", 1), ("d", 1)]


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


def test_type_parameter_registers_the_payload(single: EmbeddedCluster) -> None:
    single.start(JobQueue[Email])
    (client := single.client()).apply(JobQueue[Email].put, Email("ada"))
    assert drain(JobQueue[Email], client) == [(Email("ada"), 1)]


@pytest.mark.parametrize("outdated", ["worker", "leader"])
def test_undecodable_job_is_set_aside_without_an_attempt(single: EmbeddedCluster, outdated: str) -> None:
    peer, jobs = single.start(JobQueue[Email | Report])
    for payload in (Report(1), Email("ada")):
        peer.apply(jobs.put, payload, attempts=1)
    if outdated == "leader":
        single.start(JobQueue[Email])
    assert drain(JobQueue[Email], single.client()) == [(Email("ada"), 1)]
    assert single.raft("a").status().result()["objects"]["tables"]["JobQueue._undecodable"]["items"] == 1
    peer, jobs = single.start(JobQueue[Email | Report])
    assert drain(jobs, peer) == [(Report(1), 1)]


def test_undecodable_jobs_hold_up_no_others() -> None:
    """Neither one that another worker has set aside behind them, nor one that is ready."""
    with MemoryPeer(jobs := JobQueue[Email | Report]()) as peer, peer.client() as client, peer.lease(ttl=600) as lease:
        for payload in (*map(Report, range(5)), Email("set aside")):
            peer.apply(jobs.put, payload)
            peer.apply(jobs.take, lease.id, skip_undecodable=True)
            peer.apply(jobs._give_back, lease.id, is_undecodable=True)
        peer.apply(jobs.put, Email("ready"))
        assert drain(JobQueue[Email], client) == [(Email("ready"), 1), (Email("set aside"), 1)]
        assert sorted((report.day, attempts) for report, attempts in drain(jobs, peer)) == [(n, 1) for n in range(5)]


@pytest.mark.parametrize(("seconds_per_job", "pause"), [(0.01, 5), (0.5, 20), (100, 60)])
def test_worker_skips_undecodable_jobs_after_trying_all(seconds_per_job: float, pause: float) -> None:
    set_aside = job_queue._SetAsidePass()
    for now in (1000, 2000):
        for job_id in (1, 2, 3, 1):
            assert set_aside.skips_until < now
            set_aside.record_failure(job_id, now - seconds_per_job, now)
        assert set_aside.skips_until == now + pause


def test_payload_can_exceed_half_of_a_transaction() -> None:
    with MemoryPeer(jobs := JobQueue()) as peer:
        peer.apply(jobs.put, bytes(5 << 20))
        assert [len(payload) for payload, _ in drain(jobs, peer)] == [5 << 20]


def test_interrupted_job_fails_although_its_iterator_lives_on() -> None:
    with MemoryPeer(jobs := JobQueue()) as peer:
        peer.apply(jobs.put, "x")
        iterator = iter(jobs.consume(peer))
        with pytest.raises(KeyboardInterrupt), next(iterator):
            raise KeyboardInterrupt
        wait_for(lambda: jobs.counts()["delayed"], "the retry")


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


def test_mistakes_are_explained() -> None:
    with MemoryPeer(jobs := JobQueue()) as peer, peer.client() as client:
        for queue, caller in ((jobs, client), (JobQueue, peer)):
            with pytest.raises(TypeError, match=r"JobQueue.consume\(client\)"):
                queue.consume(caller)
        with pytest.raises(ValueError, match="timeout must be"):
            peer.apply(jobs.put, "x", timeout=0)


def test_lease_holds_one_job_until_it_is_done() -> None:
    with MemoryPeer(jobs := JobQueue()) as peer, peer.lease() as lease, peer.lease() as other:
        first, second = peer.apply(jobs.put, 1), peer.apply(jobs.put, 2)
        assert peer.apply(jobs.take, lease.id) == peer.apply(jobs.take, lease.id)
        assert not peer.apply(jobs.done, other.id, first)
        assert peer.apply(jobs.done, lease.id, first)
        assert peer.apply(jobs.take, lease.id).id == second
        assert not peer.apply(jobs.done, lease.id, first)


def test_only_a_completed_block_finishes_a_job() -> None:
    with MemoryPeer(jobs := JobQueue()) as peer:
        peer.apply(jobs.put, "x")
        with pytest.raises(RuntimeError, match="with job:"):
            list(jobs.consume(peer, wait=0))
        peer.pass_time(1)
        with pytest.raises(SystemExit):
            drain(jobs, peer, SystemExit())
        peer.pass_time(2)
        for job in jobs.consume(peer, wait=0):
            with job:
                break
        assert (job.attempts, jobs.counts()) == (3, IDLE)


def test_worker_continues_after_losing_its_lease(caplog: pytest.LogCaptureFixture) -> None:
    with MemoryPeer(jobs := JobQueue()) as peer:
        peer.apply(jobs.put, "x", backoff=0)
        for job in jobs.consume(peer, wait=0):
            with job:
                if job.attempts == 1:
                    run(peer._call_locks(COMMAND, "release", lease=job._worker._lease.id))
                    peer.pass_time(0)
        assert (job.attempts, jobs.counts()) == (2, IDLE)
    assert "may run again" in caplog.text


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


@pytest.mark.slow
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
