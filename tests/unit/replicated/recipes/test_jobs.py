"""`JobQueue` and the loop of a worker, in virtual time."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import pytest

from support.virtual.inline_cluster import InlinePeer
from zmqraft import JobQueue, KeyValue
from zmqraft.client.io.waiting import run
from zmqraft.replicated.caller.call_queue import COMMAND
from zmqraft.replicated.recipes import job_queue
from zmqraft.replicated.store.collections import awaited_queues

IDLE = {"delayed": 0, "ready": 0, "running": 0, "dead": 0}


@dataclass
class Email:
    to: str


@dataclass
class Report:
    day: int


@pytest.fixture
def jobs() -> JobQueue:
    return JobQueue()


@pytest.fixture
def peer(jobs: JobQueue) -> InlinePeer:
    return InlinePeer(jobs)


def drain(jobs: Any, caller: Any, error: Exception | None = None) -> list[tuple[Any, int]]:
    """Run the ready jobs, and return their payloads and attempts."""
    seen = []
    for job in jobs.consume(caller, wait=0):
        with job:
            seen.append((job.payload, job.attempts))
            if error is not None:
                raise error
    return seen


def test_delay_backoff_and_dead_letters(peer: InlinePeer, jobs: JobQueue) -> None:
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
    peer.apply(jobs.put, "y", attempts=1)
    drain(jobs, peer, ValueError())
    assert "in drain" in jobs.dead_letters()[0].traceback


def test_cancel_removes_any_job_that_is_not_running(peer: InlinePeer, jobs: JobQueue) -> None:
    with peer.lease(ttl=600) as lease:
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


def test_timeout_ends_only_its_own_attempt(peer: InlinePeer, jobs: JobQueue) -> None:
    with peer.lease(ttl=600) as lease:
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


def test_busy_worker_takes_the_next_job_early_and_gives_it_back(peer: InlinePeer, jobs: JobQueue) -> None:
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


def test_type_parameter_registers_the_payload() -> None:
    client = InlinePeer(JobQueue[Email]()).client()
    client.apply(JobQueue[Email].put, Email("ada"))
    assert drain(JobQueue[Email], client) == [(Email("ada"), 1)]


@pytest.mark.parametrize("outdated", ["worker", "leader"])
def test_undecodable_job_is_set_aside_without_an_attempt(outdated: str) -> None:
    peer = InlinePeer(jobs := JobQueue[Email | Report]())
    for payload in (Report(1), Email("ada")):
        peer.apply(jobs.put, payload, attempts=1)
    if outdated == "leader":
        peer.deploy(JobQueue[Email]())
    assert drain(JobQueue[Email], peer.client()) == [(Email("ada"), 1)]
    assert len(jobs._undecodable) == 1
    peer.deploy(jobs := JobQueue[Email | Report]())
    assert drain(jobs, peer) == [(Report(1), 1)]


def test_undecodable_jobs_hold_up_no_others() -> None:
    """Neither one that another worker has set aside behind them, nor one that is ready."""
    peer = InlinePeer(jobs := JobQueue[Email | Report]())
    with peer.lease(ttl=600) as lease:
        for payload in (*map(Report, range(5)), Email("set aside")):
            peer.apply(jobs.put, payload)
            peer.apply(jobs.take, lease.id, skip_undecodable=True)
            peer.apply(jobs._give_back, lease.id, is_undecodable=True)
        peer.apply(jobs.put, Email("ready"))
        assert drain(JobQueue[Email], peer.client()) == [(Email("ready"), 1), (Email("set aside"), 1)]
        assert sorted((report.day, attempts) for report, attempts in drain(jobs, peer)) == [(n, 1) for n in range(5)]


@pytest.mark.parametrize(("seconds_per_job", "pause"), [(0.01, 5), (0.5, 20), (100, 60)])
def test_worker_skips_undecodable_jobs_after_trying_all(seconds_per_job: float, pause: float) -> None:
    set_aside = job_queue._SetAsidePass()
    for now in (1000, 2000):
        for job_id in (1, 2, 3, 1):
            assert set_aside.skips_until < now
            set_aside.record_failure(job_id, now - seconds_per_job, now)
        assert set_aside.skips_until == now + pause


def test_payload_can_exceed_half_of_a_transaction(peer: InlinePeer, jobs: JobQueue) -> None:
    peer.apply(jobs.put, bytes(5 << 20))
    assert [len(payload) for payload, _ in drain(jobs, peer)] == [5 << 20]


def test_interrupted_job_fails_although_its_iterator_lives_on(peer: InlinePeer, jobs: JobQueue) -> None:
    peer.apply(jobs.put, "x")
    iterator = iter(jobs.consume(peer))
    with pytest.raises(KeyboardInterrupt), next(iterator):
        raise KeyboardInterrupt
    assert jobs.counts()["delayed"]


def test_exit_in_a_worker_thread_fails_only_its_job(
    peer: InlinePeer, jobs: JobQueue, caplog: pytest.LogCaptureFixture
) -> None:
    for payload in "xy":
        peer.apply(jobs.put, payload, attempts=1)
    with ThreadPoolExecutor() as pool:
        assert pool.submit(drain, jobs, peer, SystemExit("bad input")).result() == [("x", 1), ("y", 1)]
    assert [job.error for job in jobs.dead_letters()] == ["SystemExit: bad input"] * 2
    assert "bad input" in caplog.text


def test_mistakes_are_explained(peer: InlinePeer, jobs: JobQueue) -> None:
    for queue, caller in ((jobs, peer.client()), (JobQueue, peer)):
        with pytest.raises(TypeError, match=r"JobQueue.consume\(client\)"):
            queue.consume(caller)
    with pytest.raises(ValueError, match="timeout must be"):
        peer.apply(jobs.put, "x", timeout=0)


def test_lease_holds_one_job_until_it_is_done(peer: InlinePeer, jobs: JobQueue) -> None:
    with peer.lease() as lease, peer.lease() as other:
        first, second = peer.apply(jobs.put, 1), peer.apply(jobs.put, 2)
        assert peer.apply(jobs.take, lease.id) == peer.apply(jobs.take, lease.id)
        assert not peer.apply(jobs.done, other.id, first)
        assert peer.apply(jobs.done, lease.id, first)
        assert peer.apply(jobs.take, lease.id).id == second
        assert not peer.apply(jobs.done, lease.id, first)


def test_only_a_completed_block_finishes_a_job(peer: InlinePeer, jobs: JobQueue) -> None:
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


def test_worker_continues_after_losing_its_lease(
    peer: InlinePeer, jobs: JobQueue, caplog: pytest.LogCaptureFixture
) -> None:
    peer.apply(jobs.put, "x", backoff=0)
    for job in jobs.consume(peer, wait=0):
        with job:
            if job.attempts == 1:
                run(peer._call_locks(COMMAND, "release", lease=job._worker._lease.id))
                peer.pass_time(0)
    assert (job.attempts, jobs.counts()) == (2, IDLE)
    assert "may run again" in caplog.text


def test_exception_that_is_caused_by_its_own_group_fails_only_its_job(peer: InlinePeer, jobs: JobQueue) -> None:
    peer.apply(jobs.put, "x", attempts=1)
    error = KeyError("x")
    error.__cause__ = ExceptionGroup("tasks", [error])
    drain(jobs, peer, error)
    assert jobs.counts()["dead"] == 1


def test_call_of_a_missing_object_fails_its_job(peer: InlinePeer, jobs: JobQueue) -> None:
    """That is a SchemaError, too, but no deploy may ever end it."""
    peer.apply(jobs.put, "x", attempts=1)
    for job in jobs.consume(peer, wait=0):
        with job:
            peer.client().apply(KeyValue.put, "tea", 12)
    assert "SchemaError" in jobs.dead_letters()[0].error


def run_together(peer: InlinePeer, jobs: JobQueue) -> list[Any]:
    """Run all ready jobs in one process, which the job "bad" kills, and return their payloads."""
    with ExitStack() as process:
        leases = [process.enter_context(peer.lease(ttl=600)) for _ in range(jobs.counts()["ready"])]
        taken = {lease.id: peer.apply(jobs.take, lease.id) for lease in leases}
        payloads = [job.payload for job in taken.values()]
        if "bad" not in payloads:
            for lease_id, job in taken.items():
                peer.apply(jobs.done, lease_id, job.id)
    peer.pass_time(10)
    return payloads


@pytest.mark.parametrize("backoff", [0, 1])
@pytest.mark.parametrize("attempts", [2, 5])
def test_crashing_job_is_the_only_dead_letter(peer: InlinePeer, jobs: JobQueue, attempts: int, backoff: int) -> None:
    for payload in ("a", "bad", "c"):
        peer.apply(jobs.put, payload, attempts=attempts, backoff=backoff)
    counts = [len(run_together(peer, jobs)) for _ in range(attempts + 2)]
    assert [(job.payload, job.attempts) for job in jobs.dead_letters()] == [("bad", attempts)]
    assert counts == [3] * (attempts - 1) + [1, 1, 1]
    assert jobs.counts() == IDLE | {"dead": 1}


@pytest.mark.parametrize("action", ["cancel", "retry"])
@pytest.mark.parametrize("index", range(3))
def test_suspects_can_be_cancelled_and_retried(peer: InlinePeer, jobs: JobQueue, action: str, index: int) -> None:
    ids = [peer.apply(jobs.put, "bad", attempts=2) for _ in range(3)]
    run_together(peer, jobs)
    peer.pass_time(2 * job_queue._SUSPECT_DELAY)
    assert jobs.counts() == IDLE | {"ready": 1, "delayed": 2}
    assert peer.apply(getattr(jobs, action), ids[index])
    ready = 2 if action == "retry" else 1
    assert jobs.counts() == IDLE | {"ready": ready, "delayed": 1}
    assert len(drain(jobs, peer)) == ready + 1
    assert jobs.counts() == IDLE


def test_hanging_suspect_delays_only_suspects_until_its_timeout(peer: InlinePeer, jobs: JobQueue) -> None:
    for _ in range(2):
        peer.apply(jobs.put, "bad", attempts=2, timeout=30)
    run_together(peer, jobs)
    with peer.lease(ttl=600) as lease:
        peer.apply(jobs.take, lease.id)
        peer.apply(jobs._give_back, lease.id, False)
        peer.apply(jobs.take, lease.id)
        peer.apply(jobs.put, "other", attempts=2, backoff=0)
        assert drain(jobs, peer, ValueError()) == [("other", 1), ("other", 2)]
        peer.pass_time(30)
        assert drain(jobs, peer) == [("bad", 2)]


def put_suspect(peer: InlinePeer, jobs: JobQueue, payload: str) -> None:
    """Add a job, and let it lose its worker at the first of two attempts."""
    peer.apply(jobs.put, payload, attempts=2, backoff=0)
    with peer.lease() as lease:
        peer.apply(jobs.take, lease.id, skip_undecodable=True)
    peer.pass_time(1)


def test_suspect_keeps_its_turn_while_it_runs(peer: InlinePeer, jobs: JobQueue) -> None:
    ids = [peer.apply(jobs.put, "bad", attempts=2) for _ in range(3)]
    run_together(peer, jobs)
    with peer.lease(ttl=600) as lease:
        peer.apply(jobs.take, lease.id)
        peer.pass_time(3 * job_queue._SUSPECT_DELAY)
        assert peer.apply(jobs.cancel, ids[1])
        peer.apply(jobs.put, "other")
        assert drain(jobs, peer) == [("other", 1)]
        assert peer.apply(jobs.done, lease.id, ids[0])
    assert drain(jobs, peer) == [("bad", 2)]


def test_undecodable_suspect_holds_up_no_other_job() -> None:
    peer = InlinePeer(jobs := JobQueue[Email | Report]())
    with ExitStack() as process:
        for payload in (Report(1), Email("ada"), Report(2)):
            peer.apply(jobs.put, payload, attempts=2, backoff=0)
        for _ in range(3):
            lease = process.enter_context(peer.lease())
            peer.apply(jobs.take, lease.id)
    peer.pass_time(1)
    assert drain(JobQueue[Email], peer.client()) == [(Email("ada"), 2)]
    assert sorted(report.day for report, _ in drain(jobs, peer)) == [1, 2]


def test_suspect_that_is_set_aside_waits_for_its_turn(peer: InlinePeer, jobs: JobQueue) -> None:
    with peer.lease(ttl=600) as lease, peer.lease(ttl=600) as other:
        put_suspect(peer, jobs, "set aside")
        peer.apply(jobs.put, "healthy")
        for _ in range(2):
            peer.apply(jobs.take, lease.id, skip_undecodable=True)
            peer.apply(jobs._give_back, lease.id, is_undecodable=True)
        put_suspect(peer, jobs, "long")
        long = peer.apply(jobs.take, lease.id, skip_undecodable=True)
        assert drain(jobs, peer) == [("healthy", 1)]
        with pytest.raises(IndexError) as caught:
            peer.apply(jobs.take, other.id)
        # A table that has an item would wake the worker at once, again and again.
        assert awaited_queues(caught.value) == ("JobQueue._ready",)
        assert peer.apply(jobs.done, lease.id, long.id)
    assert drain(jobs, peer) == [("set aside", 2)]


def test_suspect_that_was_set_aside_takes_the_turn_when_it_runs(peer: InlinePeer, jobs: JobQueue) -> None:
    put_suspect(peer, jobs, "set aside")
    with peer.lease(ttl=600) as lease:
        peer.apply(jobs.take, lease.id)
        peer.apply(jobs._give_back, lease.id, is_undecodable=True)
        job = peer.apply(jobs.take, lease.id)
        put_suspect(peer, jobs, "next")
        assert drain(jobs, peer) == []
        assert peer.apply(jobs.done, lease.id, job.id)
    assert drain(jobs, peer) == [("next", 2)]
