"""Only a job that kills its worker becomes a dead letter, in random schedules of workers, in virtual time."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from random import Random

import pytest

from support.virtual.inline_cluster import InlineMember, InlinePeer
from zmqraft import Job, JobQueue
from zmqraft.replicated.leader import clock
from zmqraft.replicated.leader.inline import InlineLeader
from zmqraft.replicated.store.locks import LOCKS, Locks

#: The test ends each lease itself, so none may expire.
FOREVER = 10**7
#: Seconds after which an idle worker calls `take` again.
IDLE_SECONDS = 20
#: Every schedule ends long before this time, unless the queue is stuck.
SECONDS_MAX = 6000
#: The run times of the jobs that do not kill their worker.
HEALTHY_SECONDS = (0.5, 2, 9, 9, 200)
#: These have timeouts that fire before the lease of a dead worker ends, and an undecodable last attempt.
QUICK_SEEDS = (3, 8, 12)

#: Something that happens over time. It yields the seconds until its next step.
Actor = Iterator[float]


@pytest.fixture(autouse=True)
def uptime_follows_the_cluster_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(InlineMember, "now", InlineLeader.now)
    # Virtual time passes in long steps, which are no stalls of the leader.
    monkeypatch.setattr(clock, "UPTIME_STEP_MAX", FOREVER)
    monkeypatch.setattr(clock, "_UPTIME_LEAD_MAX", FOREVER)


def peer_with_real_timeouts(jobs: JobQueue) -> InlinePeer:
    """Return a peer on which the timeouts of jobs follow the uptime and the leases, as in production."""
    peer = InlinePeer(jobs)
    leader = peer.cluster.leader
    leader.services = replace(leader.services, is_time_frozen=False)
    leader._start_executor(1)
    leader.run()
    return peer


@dataclass
class Process:
    leases: list[int] = field(default_factory=list)
    is_alive: bool = True


class Schedule:
    """Processes with several workers each, a supervisor that restarts them, and an admin who cancels a job."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.jobs: JobQueue = JobQueue()
        self.peer = peer_with_real_timeouts(self.jobs)
        self.locks = self.peer.client().options(object=LOCKS)
        self.now = 0.0
        self.numbers = itertools.count(1)
        self.steps: list[tuple[float, int, Actor]] = []
        self.attempts = self.random.choice([2, 2, 3])
        #: The run time of each job that has neither finished nor been cancelled, by id.
        self.pending: dict[int, float] = {}
        count = self.random.randint(3, 6)
        position = self.random.randint(0, count)
        for _ in range(position):
            self.put(self.random.choice(HEALTHY_SECONDS))
        self.killer = self.put(self.random.choice([0.2, 5, 100]))
        for _ in range(count - position):
            self.put(self.random.choice(HEALTHY_SECONDS))
        #: The jobs that no worker can decode for their last attempt, as after a rollback.
        self.undecodable = {job_id for job_id in self.pending if self.random.random() < 0.2}
        #: The leases that hold a last attempt.
        self.last_attempts: set[int] = set()

    def put(self, seconds: float) -> int:
        """Add a job with this run time. It can only exceed its timeout once its worker is dead."""
        delay = self.random.choice([0, 0, 0, 3])
        backoff = self.random.choice([0, 1, 10])
        timeout = self.random.choice([None, seconds + 1, seconds + 3])
        options = {"delay": delay, "attempts": self.attempts, "backoff": backoff, "timeout": timeout}
        job_id = self.peer.apply(self.jobs.put, "x", **options)
        self.pending[job_id] = seconds
        return job_id

    def start(self, actor: Actor, delay: float) -> None:
        heapq.heappush(self.steps, (self.now + delay, next(self.numbers), actor))

    def run(self) -> None:
        for _ in range(self.random.randint(1, 2)):
            self.start_process()
        self.start(self.admin(), self.random.uniform(10, 60))
        self.run_until_only_undecodable_jobs_remain()
        self.undecodable.clear()
        self.run_until_only_undecodable_jobs_remain()

    def run_until_only_undecodable_jobs_remain(self) -> None:
        while self.pending.keys() - self.undecodable:
            due, _, actor = heapq.heappop(self.steps)
            assert due < SECONDS_MAX, f"the queue is stuck: {self.jobs.counts()}"
            self.peer.pass_time(due - self.now)
            self.now = due
            if (delay := next(actor, None)) is not None:
                self.start(actor, delay)
            for job in self.jobs.dead_letters():
                assert job.id == self.killer, "a healthy job has become a dead letter"
                self.pending.pop(job.id, None)

    def start_process(self) -> None:
        process = Process()
        delay = self.random.choice([0, 1, 15])
        for _ in range(self.random.randint(2, 5)):
            self.start(self.worker(process), delay)
            delay += self.random.choice([0, 0.3, 2])

    def worker(self, process: Process) -> Actor:
        if not process.is_alive:
            return
        lease = next(self.numbers)
        self.locks.apply(Locks.grant, lease, FOREVER)
        process.leases.append(lease)
        while process.is_alive:
            job = self.take(lease)
            if job is None:
                yield self.random.uniform(0, IDLE_SECONDS)
                continue
            yield self.pending[job.id]
            if not process.is_alive:
                return
            self.locks.apply(Locks.renew, lease)
            if job.id == self.killer:
                self.kill(process)
                return
            assert self.peer.apply(self.jobs.done, lease, job.id)
            self.last_attempts.discard(lease)
            del self.pending[job.id]

    def take(self, lease: int) -> Job | None:
        """Take a job, and set it aside if it is undecodable."""
        try:
            job = self.peer.apply(self.jobs.take, lease, skip_undecodable=self.random.random() < 0.3)
        except IndexError:
            return None
        if job.attempts == self.attempts:
            if job.id in self.undecodable:
                self.peer.apply(self.jobs._give_back, lease, is_undecodable=True)
                return None
            assert not self.last_attempts, "two last attempts run at once"
            self.last_attempts.add(lease)
        return job

    def kill(self, process: Process) -> None:
        process.is_alive = False
        for lease in process.leases:
            # Its timeout may pass the turn before its lease ends.
            self.last_attempts.discard(lease)
            # Each worker has renewed its lease at another time.
            self.start(self.expire(lease), self.random.uniform(7.5, 10))
        self.start_process()

    def expire(self, lease: int) -> Actor:
        self.locks.apply(Locks.release, lease)
        self.peer.pass_time(0)
        yield from ()

    def admin(self) -> Actor:
        """Cancel a job, as ``zmqraft jobs cancel`` does."""
        job_id = self.random.choice([*self.pending])
        if self.peer.apply(self.jobs.cancel, job_id):
            del self.pending[job_id]
        yield from ()


@pytest.mark.parametrize(
    "seed", [seed if seed in QUICK_SEEDS else pytest.param(seed, marks=pytest.mark.slow) for seed in range(40)]
)
def test_only_a_job_that_kills_its_worker_becomes_a_dead_letter(seed: int) -> None:
    """A suspect job keeps its turn until its attempt ends or is set aside, so it takes no healthy job with it."""
    Schedule(seed).run()


@pytest.mark.parametrize("is_alive", [True, False])
def test_timeout_before_the_last_attempt_waits_for_a_renewal_or_the_end_of_the_lease(is_alive: bool) -> None:
    """Otherwise, a healthy job whose worker was killed would take no turn, and could become a dead letter."""
    peer = peer_with_real_timeouts(jobs := JobQueue())
    locks = peer.client().options(object=LOCKS)
    leases = (1, 2)
    for lease in leases:
        peer.apply(jobs.put, "x", attempts=2, backoff=0, timeout=5)
        locks.apply(Locks.grant, lease, 10)
        peer.apply(jobs.take, lease)
    peer.pass_time(4)
    for lease in leases:
        locks.apply(Locks.renew, lease)
    peer.pass_time(2.5)
    assert jobs.counts()["running"] == 2
    if is_alive:
        for lease in leases:
            locks.apply(Locks.renew, lease)
    peer.pass_time(2.5 if is_alive else 10)
    # Jobs that only hang do not take turns, or a steady rate of them would make the line grow without limit.
    ready = 2 if is_alive else 1
    assert jobs.counts() == {"delayed": 2 - ready, "ready": ready, "running": 0, "dead": 0}


@pytest.mark.parametrize("attempts", [1, 3])
def test_other_timeouts_do_not_wait_for_the_lease(attempts: int) -> None:
    peer = peer_with_real_timeouts(jobs := JobQueue())
    peer.apply(jobs.put, "x", attempts=attempts, timeout=5)
    with peer.lease(ttl=600) as lease:
        peer.apply(jobs.take, lease.id)
        peer.pass_time(5.1)
        assert jobs.counts()["running"] == 0
