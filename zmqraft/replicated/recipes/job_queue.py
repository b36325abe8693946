"""A durable job queue, and the loop of its workers.

`JobQueue` is the replicated object, whose commands run on the leader. `Consumer` is the loop of a worker, which calls
those commands. A worker holds a *lease*, which ends if the worker dies, and then the cluster retries the worker's job.

A *dead letter* is a job that has no attempts left. If a worker cannot decode the payload of a job, for example during a
deploy, it *sets the job aside*: the job keeps its attempts, and waits in a separate table for a worker that can.

A job that kills its process also fails the other jobs in that process, and they would meet again in every retry. So a
job that has lost its worker and has one attempt left is a *suspect*, and only one suspect runs at a time. Suspects
wait in a line, and only the first one can be ready or running. It stays first until its attempt ends or is set aside.
A suspect that was set aside is tried again once no other job waits for a turn.

A job that only hangs is no suspect. To tell a hang from a crash, the attempt before the last one outlasts its timeout
until the worker renews or loses its lease. That takes less than half of the ttl if the worker is alive.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import functools
import math
import threading
import traceback
import weakref
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Generic, Self, TypeVar, cast

from zmqraft._logging import get_logger
from zmqraft._process import running_loop
from zmqraft.client.arguments import as_seconds
from zmqraft.client.io.waiting import iterate, run
from zmqraft.errors import (
    CommandError,
    DecodeError,
    DiskFullError,
    LeaseLostError,
    RequestTimeoutError,
    ResultDecodeError,
    SchemaError,
    ZmqRaftError,
)
from zmqraft.replicated.agent.jobs import JobRecord
from zmqraft.replicated.caller.call_queue import LOCAL_COPY_LAG
from zmqraft.replicated.caller.calls import CallerBase, callee_of, channel_of, check_wait
from zmqraft.replicated.caller.keeper import LeaseKeeper, Terms, acquire
from zmqraft.replicated.client import ClientBase
from zmqraft.replicated.locks import TTL, process_label
from zmqraft.replicated.store.collections import Table, awaited_queues, empty_error
from zmqraft.replicated.store.locks import check_ttl
from zmqraft.replicated.store.objects import (
    Replicated,
    Timer,
    Trait,
    command,
    query,
    source_of,
    steady_time_us,
    with_traits,
)
from zmqraft.replicated.store.schema import is_version_mismatch
from zmqraft.replicated.store.timers import LEASES, microseconds, read_lease
from zmqraft.replicated.store.transaction import Context, Transaction

if TYPE_CHECKING:
    from builtins import classmethod as instance_or_class_method

    import typing_extensions

    from zmqraft.replicated.peer import PeerBase

    _T = typing_extensions.TypeVar("_T", default=Any)
else:
    from zmqraft.replicated.recipes.key_value import instance_or_class_method

    _T = TypeVar("_T")

logger = get_logger(__name__)

#: The longest delay between two attempts, in seconds.
_BACKOFF_MAX: Final = 3600
#: The maximum number of characters that are stored of a traceback, of an error, and of a worker's label.
_TRACEBACK_LENGTH: Final = 3000
_ERROR_LENGTH: Final = 200
_LABEL_LENGTH: Final = 100
#: A queue keeps this many tracebacks.
_TRACEBACK_COUNT: Final = 1000
#: Beyond this fraction of the quota, a failure stores only the type of its exception. Otherwise, an outage that fails a
#: whole backlog would fill the quota.
_DETAILS_USAGE_MAX: Final = 0.8
#: The maximum number of characters that are stored of the type of an exception.
_ERROR_TYPE_LENGTH: Final = 30
#: The type of the error of an attempt whose lease has ended.
_WORKER_LOST: Final = "worker lost"
#: Seconds for which a suspect is delayed at a time. The end of the previous suspect cuts the delay short.
_SUSPECT_DELAY: Final = 60
#: The number of delayed jobs that become ready in one transaction.
_ENQUEUE_COUNT_MAX: Final = 100
#: Seconds after which an idle worker calls `take` again. An earlier call that has timed out may have taken a job for
#: this worker's lease after all, and the new call returns that job.
_TAKE_INTERVAL: Final = 60.0
#: The errors after which a worker retries a call.
_OUTAGES: Final = (RequestTimeoutError, DiskFullError)
#: Seconds before such a retry.
_RETRY_DELAY: Final = 1.0
#: The longest pause after a version mismatch inside a job's block, in seconds.
_PAUSE_MAX: Final = 30.0
#: The shortest delay, in seconds, before a job's timeout is checked again. The timeout is measured by the cluster's
#: uptime, which may stand still, so the remaining time alone could make the timer fire again and again.
_TIMEOUT_RECHECK_MIN: Final = 0.05
#: The fraction of its ttl after which the lease of an overdue job is checked again for a renewal.
_RENEWAL_RECHECK: Final = 0.125
#: A *pass* is one try at each job that is set aside; see `_SetAsidePass`. After a pass, a worker skips those jobs for
#: this multiple of the time that it has spent on the ones that it could not decode.
_SET_ASIDE_FACTOR: Final = 10
#: The shortest and the longest time for which a worker skips those jobs, in seconds.
_SET_ASIDE_SECONDS_MIN: Final = 5.0
_SET_ASIDE_SECONDS_MAX: Final = 60.0
#: The number of undecodable jobs after which a pass ends early. The next one continues from there.
_PASS_LENGTH_MAX: Final = 10_000
#: A worker counts as busy if it asks for a job within this many seconds of finishing one. A busy worker prefetches.
_BUSY_SECONDS: Final = 0.1


@dataclass(frozen=True)
class Job(Generic[_T]):
    """A job of a `JobQueue`.

    Attributes:
        id: The id, which is unique in its queue and the same in every attempt.
        payload: The value that was passed to `JobQueue.put`.
        attempts: The number of attempts so far, including a running one.
        error: Why the last attempt has failed, or None. If space is short, it is only the type of the exception.
        traceback: The end of its traceback, or None. A queue keeps the latest 1,000, and adds none if space is short.
    """

    __zmqraft_name__ = "zmqraft.Job"

    id: int
    payload: _T
    attempts: int
    error: str | None
    traceback: str | None


class JobQueue(Replicated, Generic[_T]):
    """A durable job queue with delays, retries and dead letters. Each job is delivered at least once.

    Any process can add jobs, and any number of workers can run them::

        jobs = JobQueue[Email]()
        with Peer.from_env(jobs) as peer:
            peer.apply(jobs.put, Email("ada@example.com"))
            for job in jobs.consume(peer):
                with job:
                    send(job.payload)

    The type parameter is optional. It registers the classes of the payloads, like ``types=`` does. At run time, `put`
    does not check a payload against the type parameter; only a static type checker does.
    """

    def __init__(self) -> None:
        #: The payloads by job id. They are separate from `_jobs`, so that a job can fail even if its payload cannot be
        #: decoded.
        self._payloads: Table[int, _T] = Table()
        #: The records of all jobs but the dead letters, by job id.
        self._jobs: Table[int, JobRecord] = Table()
        #: The records of the dead letters, by job id.
        self._dead: Table[int, JobRecord] = Table()
        #: The latest tracebacks by job id, oldest first.
        self._tracebacks: Table[int, str] = Table()
        # The next three tables are sorted sets of ``(ready_us, job id)``.
        #: The jobs that are not due yet.
        self._delayed: Table[tuple[int, int], None] = Table()
        #: The jobs that a worker can take.
        self._ready: Table[tuple[int, int], None] = Table()
        #: The jobs that are set aside, because a worker could not decode them.
        self._undecodable: Table[tuple[int, int], None] = Table()
        #: When each suspect became due, by job id, in the order in which they run. All but the first are delayed.
        #: A suspect that is set aside is not here, because it would hold up the others.
        self._suspects: Table[int, int] = Table()
        #: By lease: the id of its job, and the timer that retries the job if the lease ends.
        self._running: Table[int, tuple[int, Timer]] = Table()
        #: The timer for the first delayed job. With a timer for each job, the state would grow whenever a backlog of
        #: jobs fails.
        self._timer: Timer | None = None
        self._last_id = 0

    if not TYPE_CHECKING:

        @classmethod
        @functools.cache
        def __class_getitem__(cls, payload):
            # Create a real subclass with the type of the payload in an annotation, because the codec finds classes
            # there.
            return type(cls.__name__, (cls,), {"__module__": cls.__module__, "__annotations__": {"_payload": payload}})

    @with_traits(Trait.ADDS_WORK)
    @command
    def put(
        self,
        payload: _T,
        *,
        delay: float | timedelta = 0,
        attempts: int = 5,
        backoff: float | timedelta = 1,
        timeout: float | timedelta | None = None,
    ) -> int:
        """Add a job.

        Args:
            payload: Any value that a command can store.
            delay: The time, in seconds or as a timedelta, before a worker can take the job.
            attempts: The number of failed attempts after which the job becomes a dead letter.
            backoff: The time, in seconds or as a timedelta, before the first retry. The delay doubles with each further
                one, up to an hour.
            timeout: The time, in seconds or as a timedelta, after which an attempt has failed, or None for no limit.
                Its worker is not interrupted. Time without a leader does not count. The attempt before the last one
                only fails once its worker has renewed or lost its lease.

        Returns:
            The id of the job.

        Raises:
            ValueError: ``delay``, ``attempts``, ``backoff`` or ``timeout`` is invalid.
        """
        delay = as_seconds(delay)
        backoff = as_seconds(backoff)
        timeout = as_seconds(timeout)
        if type(attempts) is not int or attempts < 1:
            raise ValueError(f"attempts must be a positive integer, not {attempts!r}")
        if type(backoff) not in (int, float) or not 0 <= backoff <= _BACKOFF_MAX:
            raise ValueError(f"backoff must be a number of seconds from 0 to {_BACKOFF_MAX}, not {backoff!r}")
        if timeout is not None and not microseconds("timeout", timeout):
            raise ValueError(f"timeout must be None or a positive number of seconds, not {timeout!r}")
        # Base the id on the revision, because revisions never repeat, not even in a restored or recreated cluster. One
        # transaction can add several jobs, so the id must also exceed the previous one.
        job_id = max(self._last_id + 1, self.revision)
        self._last_id = job_id
        self._payloads[job_id] = payload
        self._jobs[job_id] = JobRecord(attempts, backoff, timeout)
        self._schedule(job_id, delay)
        return job_id

    @instance_or_class_method
    def consume(
        self,
        caller: PeerBase | ClientBase,
        *,
        wait: float | timedelta | None = None,
        stop: threading.Event | asyncio.Event | None = None,
        ttl: float | timedelta = TTL,
        label: str | None = None,
    ) -> Consumer[_T]:
        """Iterate over jobs as a worker: ``jobs.consume(peer)``, or ``JobQueue.consume(client)``.

        Run each job in a ``with job:`` block, which reports its outcome; see `Delivery`. The worker waits for jobs
        without polling, and continues after an outage. Other failures are handled as follows:

        - If the worker dies, is cut off, holds the GIL, or blocks its event loop, the attempt fails after ``ttl``.
        - If the block hangs, the attempt fails after the job's ``timeout``, if it has one. The block keeps running.
        - If the cluster is unavailable, the worker keeps its job. That time does not count toward the ``timeout``.
        - If the worker's code and the data have different versions, as during an upgrade, the job returns to the queue
          without using up an attempt. The worker pauses for a second, and tries again. The pause doubles each time, up
          to 30 seconds.
        - If the worker cannot decode a payload, the job is set aside for other workers, without using up an attempt.

        Every worker, even an idle one, renews a lease four times per ``ttl``, and each renewal is a write to the
        cluster. With the default ``ttl`` of 10 seconds, 1,000 workers make 400 writes per second.

        Args:
            caller: The `Peer` or `Observer` of this queue, or a `Client`. It may be blocking or for asyncio.
            wait: End the loop after this timedelta or number of seconds without a job. With 0, it only runs the jobs
                that are ready.
            stop: End the loop once this event is set: after the current job, or within about two seconds if idle.
            ttl: The time, in seconds or as a timedelta, after which the job of a dead worker counts as failed. A job
                may take longer, unless it holds the GIL or blocks the event loop all that time.
            label: The name of this worker in ``zmqraft jobs list``. Defaults to ``host:pid``.

        Returns:
            An iterable for ``for`` or ``async for``. It raises the errors of ``apply``. The error that has caused an
            outage or a pause is only raised if ``wait`` or ``stop`` ends the loop before that is over.

        Raises:
            TypeError: An instance was combined with a client, or the class with a peer.
        """
        is_class = isinstance(cast(object, self), type)
        if not isinstance(cast(object, caller), CallerBase) or isinstance(caller, ClientBase) != is_class:
            raise TypeError(
                "with a peer, call jobs.consume(peer) on its queue; with a client, JobQueue.consume(client)"
            )
        wait_seconds = math.inf if wait is None else check_wait(wait)
        return Consumer(self, caller, wait_seconds, stop, as_seconds(ttl), label)

    @with_traits(Trait.IGNORES_SHORTAGE)
    @command
    def take(self, lease: int, *, label: str = "", skip_undecodable: bool = False) -> Job[_T]:
        """Start an attempt at the next job. Workers usually call this through `consume`.

        A lease holds one job, and gets the same one until it is `done`. So the call is safe to retry.

        Args:
            lease: The id of the worker's lease. If the lease ends first, the attempt has failed.
            label: The name of the worker, for operators.
            skip_undecodable: Whether to pass over the jobs that a worker has set aside because it cannot decode them.

        Returns:
            The job.

        Raises:
            IndexError: No job is ready. With ``options(wait=...)``, the call waits for one.
            LeaseLostError: The lease has ended.
        """
        job_id = self._claim(lease, label, skip_undecodable)
        return self._describe(job_id, self._jobs[job_id])

    @with_traits(Trait.UNGATED | Trait.IGNORES_SHORTAGE)
    @command
    def done(self, lease: int, job_id: int, error: str | None = None, traceback: str | None = None) -> bool:
        """End an attempt. Workers usually call this through `consume`.

        Args:
            lease: The id of the lease that has taken the job.
            job_id: The id of the job.
            error: Why the attempt has failed, or None to delete the job.
            traceback: Where it has failed.

        Returns:
            False if the lease does not hold the job, in which case nothing changes.
        """
        if lease not in self._running:
            return False
        held_id, _ = self._running[lease]
        if held_id != job_id:
            return False
        job = self._withdraw(job_id)
        self._discard_suspect(job_id)
        self._tracebacks.pop(job_id, None)
        if error is None:
            del self._jobs[job_id], self._payloads[job_id]
            return True
        job.error = str(error)[:_ERROR_LENGTH]
        transaction = source_of(self)
        if isinstance(transaction, Transaction) and transaction.context.usage >= _DETAILS_USAGE_MAX:
            # Space is short, so keep only the type of the exception: "Error" of "module.Error: message".
            summary = job.error.partition(":")[0]
            class_name = summary.rpartition(".")[2]
            error_type = class_name if class_name.isidentifier() else summary
            job.error = error_type[:_ERROR_TYPE_LENGTH]
        elif traceback:
            self._tracebacks[job_id] = str(traceback)[-_TRACEBACK_LENGTH:]
            if len(self._tracebacks) > _TRACEBACK_COUNT:
                del self._tracebacks[next(iter(self._tracebacks))]
        if job.attempts < job.attempts_max:
            doublings = min(job.attempts - 1, 64)
            delay = min(job.backoff * 2**doublings, _BACKOFF_MAX)
            self._schedule(job_id, delay)
        else:
            job.state = "dead"
            job.ready_us = steady_time_us(self)
            self._dead[job_id] = self._jobs.pop(job_id)
        return True

    @query
    def counts(self) -> dict[str, int]:
        """Return the numbers of ``"delayed"``, ``"ready"``, ``"running"`` and ``"dead"`` jobs."""
        ready = len(self._ready) + len(self._undecodable)
        running = len(self._running)
        dead = len(self._dead)
        return {"delayed": len(self._delayed), "ready": ready, "running": running, "dead": dead}

    @query
    def dead_letters(self, *, after: int = 0, limit: int | None = None) -> list[Job[_T]]:
        """Return the jobs that have no attempts left, ordered by id.

        Args:
            after: Skip the jobs up to this id.
            limit: The maximum number of jobs. Through a `Client`, they must fit in one result of 8 MiB.
        """
        dead = islice(self._dead.range(start=after + 1), limit)
        return [self._describe(job_id, job) for job_id, job in dead]

    @with_traits(Trait.IGNORES_SHORTAGE)
    @command
    def retry(self, job_id: int) -> bool:
        """Make a job ready now, with all of its attempts. It may be a dead letter, or be waiting for its next attempt.

        Args:
            job_id: The id of the job.

        Returns:
            False if the job is running or does not exist, in which case nothing changes.
        """
        if not self._is_idle(job_id):
            return False
        job = self._withdraw(job_id)
        self._discard_suspect(job_id)
        job.attempts = 0
        self._schedule(job_id, delay=0)
        return True

    @command
    def cancel(self, job_id: int) -> bool:
        """Delete a job that is delayed, ready or a dead letter, even if its payload cannot be decoded.

        Args:
            job_id: The id of the job.

        Returns:
            False if the job is running or does not exist, in which case nothing changes.
        """
        if not self._is_idle(job_id):
            return False
        self._withdraw(job_id)
        self._discard_suspect(job_id)
        self._tracebacks.pop(job_id, None)
        del self._jobs[job_id], self._payloads[job_id]
        return True

    def migrate(self, convert: Callable[[Any], _T]) -> None:
        """Replace the payload of every job, including running ones and dead letters, in ``upgrade()``.

        Args:
            convert: Takes a payload, and returns the new one, which is stored at once, as in `Table.migrate`.

        Raises:
            ValueError: ``convert`` has returned None for a payload that was not None.
        """
        self._payloads.migrate(lambda _, payload: convert(payload))

    def _is_idle(self, job_id: int) -> bool:
        """Return whether a job exists and is not running."""
        return job_id in self._dead or (job_id in self._jobs and self._jobs[job_id].state != "running")

    def _describe(self, job_id: int, job: JobRecord) -> Job[_T]:
        return Job(job_id, self._payloads[job_id], job.attempts, job.error, self._tracebacks.get(job_id))

    def _withdraw(self, job_id: int) -> JobRecord:
        """Take a job out of its current state, so that it is only in `_jobs` and maybe `_suspects`, with no timer."""
        if job_id in self._dead:
            self._jobs[job_id] = self._dead.pop(job_id)
        job = self._jobs[job_id]
        if job.state == "running":
            _, on_lease_end = self._running.pop(job.lease)
            on_lease_end.cancel()
            if job.timer is not None:
                job.timer.cancel()
            job.started_us = 0
            job.lease = 0
            job.worker = ""
            job.timer = None
        elif job.state == "delayed":
            del self._delayed[job.ready_us, job_id]
            self._reset_timer()
        elif job.state == "ready":
            del self._ready[job.ready_us, job_id]
        elif job.state != "dead":
            del self._undecodable[job.ready_us, job_id]
        return job

    @with_traits(Trait.IGNORES_SHORTAGE)
    @command
    def _claim(self, lease: int, label: str, skip_undecodable: bool) -> int:
        """Like `take`, but return only the id."""
        if lease in self._running:
            held_id, _ = self._running[lease]
            return held_id
        tables = [self._ready] if skip_undecodable else [self._undecodable, self._ready]
        job_id = next(filter(self._may_start, _job_ids(*tables)), None)
        if job_id is None:
            # Do not wait for a table that holds only suspects out of turn. It would wake the worker again and again.
            raise empty_error(*(table for table in tables if not table))
        job = self._withdraw(job_id)
        if _is_suspect(job):
            # A suspect that was set aside returns to the line.
            self._suspects.setdefault(job_id, job.ready_us)
        job.state = "running"
        job.attempts += 1
        job.started_us = steady_time_us(self)
        job.lease = lease
        job.worker = str(label)[:_LABEL_LENGTH]
        error = f"{_WORKER_LOST}: it has died, lost its lease, or left its loop during the job"
        on_lease_end = self.call_on_lease_end(lease, self.done, lease, job_id, error)
        self._running[lease] = (job_id, on_lease_end)
        if job.timeout is not None:
            deadline_us = self._context().uptime_us + microseconds("timeout", job.timeout)
            job.timer = self.call_later(job.timeout, self._time_out, lease, job_id, deadline_us)
        return job_id

    @with_traits(Trait.UNGATED | Trait.IGNORES_SHORTAGE)
    @command
    def _time_out(self, lease: int, job_id: int, deadline_us: int) -> None:
        """Fail an attempt that has exceeded its timeout.

        The deadline is by the *uptime*, which only advances while the cluster has a leader, because no worker can
        report a result during an outage. Timers use the cluster time, so this may run too early, and then sets a new
        timer.
        """
        if lease not in self._running:
            return
        held_id, _ = self._running[lease]
        if held_id != job_id:
            return
        job = self._jobs[job_id]
        if not self._context().is_time_frozen and (delay := self._seconds_until_timeout(job, deadline_us)):
            delay = max(delay, _TIMEOUT_RECHECK_MIN)
            job.timer = self.call_later(delay, self._time_out, lease, job_id, deadline_us)
            return
        error = f"timed out: the worker {job.worker} has exceeded {job.timeout:g} s, and may still be running it"
        self.done(lease, job_id, error)

    def _seconds_until_timeout(self, job: JobRecord, deadline_us: int) -> float:
        """Return 0 if a running job has timed out, or else the time after which to check again."""
        transaction = cast(Transaction, source_of(self))
        remaining_us = deadline_us - transaction.context.uptime_us
        if remaining_us > 0:
            return remaining_us / 1e6
        if job.attempts + 1 != job.attempts_max:
            return 0
        # The job must become a suspect if its worker is dead, but not if it only hangs: a steady rate of hanging jobs
        # would make the line grow without limit. Only a renewal after the deadline shows that the worker is alive.
        lease = read_lease(transaction.space(LEASES), job.lease)
        if lease is None:
            return _RETRY_DELAY  # The timer for the end of the lease is about to fail the attempt.
        renewed_us = lease.expires_us - lease.ttl_us
        if renewed_us >= deadline_us:
            return 0
        return _RENEWAL_RECHECK * lease.ttl_us / 1e6

    def _context(self) -> Context:
        source = source_of(self)
        return source.context if isinstance(source, Transaction) else Context()

    @with_traits(Trait.IGNORES_SHORTAGE)
    @command
    def _advance(
        self, lease: int, job_id: int, error: str | None, traceback: str | None, label: str
    ) -> tuple[bool, Job[_T] | None]:
        """Call `done`, and prefetch the next job in the same transaction, if that is safe.

        Returns:
            The result of `done`, and the next job or None.
        """
        next_id = next(_job_ids(self._ready), None)
        was_held = self.done(lease, job_id, error, traceback)
        if not was_held or next_id is None:
            return was_held, None
        if next_id != next(_job_ids(self._undecodable, self._ready), None):
            return True, None  # `take` may return another job, such as one that is set aside.
        upcoming = self._jobs[next_id]
        # A worker that exits between two jobs may fail to give the prefetched one back. That costs an attempt, so it
        # must not be the job's last one. A job with a timeout is not prefetched either, because its time would start
        # too early.
        if upcoming.attempts + 1 < upcoming.attempts_max and upcoming.timeout is None:
            return True, self.take(lease, label=label)
        return True, None

    @with_traits(Trait.UNGATED | Trait.IGNORES_SHORTAGE)
    @command
    def _give_back(self, lease: int, is_undecodable: bool) -> None:
        """Undo the attempt of a lease, if it has one, because its worker cannot run the job."""
        if lease in self._running:
            job_id, _ = self._running[lease]
            job = self._withdraw(job_id)
            job.attempts -= 1
            if is_undecodable:
                # Put the job behind the other jobs that are set aside, because this worker may be able to decode those.
                last_us, _ = next(reversed(self._undecodable), (0, 0))
                job.state = "undecodable"
                job.ready_us = max(steady_time_us(self), last_us + 1)
                self._undecodable[job.ready_us, job_id] = None
                self._discard_suspect(job_id)
            else:
                job.state = "ready"
                self._ready[job.ready_us, job_id] = None

    def _schedule(self, job_id: int, delay: float) -> None:
        job = self._jobs[job_id]
        delay_us = microseconds("delay", delay)
        job.ready_us = steady_time_us(self) + delay_us
        if delay_us:
            job.state = "delayed"
            self._delayed[job.ready_us, job_id] = None
            self._reset_timer()
        else:
            self._enqueue(job_id)

    def _enqueue(self, job_id: int) -> None:
        """Make a job that is due ready, unless it is a suspect that must wait for another one."""
        job = self._jobs[job_id]
        if _is_suspect(job):
            # A suspect keeps its place in the queue, so that each one does not wait for the whole backlog again.
            job.ready_us = self._suspects.setdefault(job_id, job.ready_us)
        if self._may_start(job_id):
            job.state = "ready"
            self._ready[job.ready_us, job_id] = None
        else:
            self._schedule(job_id, _SUSPECT_DELAY)

    def _may_start(self, job_id: int) -> bool:
        """Return whether a job may start once it is due. A suspect may not while another one has the turn."""
        return self._first_suspect() in (None, job_id) or not _is_suspect(self._jobs[job_id])

    def _first_suspect(self) -> int | None:
        """Return the id of the suspect whose turn it is, or None."""
        return next(iter(self._suspects), None)

    def _discard_suspect(self, job_id: int) -> None:
        """Remove a job from `_suspects` if it is there. If it was its turn, make the next suspect ready."""
        if job_id not in self._suspects:
            return
        del self._suspects[job_id]
        next_id = self._first_suspect()
        if next_id is not None and self._jobs[next_id].state == "delayed":
            self._withdraw(next_id)
            self._enqueue(next_id)

    def _reset_timer(self) -> None:
        """Cancel the timer of the sweep, and set a new one for the first delayed job, if there is any."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        for (ready_us, _), _ in islice(self._delayed.range(), 1):
            delay = (ready_us - steady_time_us(self)) / 1e6
            self._timer = self.call_later(delay, self._zmqraft_sweep)

    @with_traits(Trait.IGNORES_SHORTAGE)
    @command
    def _zmqraft_sweep(self) -> None:
        """Enqueue the jobs in `_delayed` that are due."""
        due = self._delayed.range(stop=(steady_time_us(self) + 1,))
        for (ready_us, job_id), _ in islice(due, _ENQUEUE_COUNT_MAX):
            del self._delayed[ready_us, job_id]
            self._enqueue(job_id)
        self._reset_timer()


def _is_suspect(job: JobRecord) -> bool:
    """Return whether the next attempt of a job that is not running needs its turn among the suspects."""
    # `JobQueue.retry` resets the attempts, but keeps the error.
    has_lost_worker = job.attempts > 0 and (job.error or "").startswith(_WORKER_LOST)
    return has_lost_worker and job.attempts + 1 == job.attempts_max


def _job_ids(*tables: Table[tuple[int, int], None]) -> Iterator[int]:
    """Iterate over the ids in sorted sets of jobs, one table after the other."""
    for table in tables:
        for (_, job_id), _ in table.range():
            yield job_id


class Delivery(Generic[_T]):
    """One attempt at a job, as yielded by `JobQueue.consume`. Run it in a ``with`` or ``async with`` block.

    When the block ends, the job is done. If the block raises an `Exception`, that is logged and suppressed, and the
    attempt has failed. So it is with ``sys.exit()``, except in the main thread, where that ends the program. But if the
    cause is that this code has another version than the data, the job is given back without using up an attempt, and
    the worker pauses. The loop raises RuntimeError if it continues before the block has ended.

    Attributes:
        id: The id of the job, which is the same in every attempt.
        payload: The value that was passed to `JobQueue.put`.
        attempts: The number of attempts so far, including this one.
    """

    def __init__(self, worker: Consumer[_T], job: Job[_T]) -> None:
        self.id = job.id
        self.payload = job.payload
        self.attempts = job.attempts
        self._worker = worker
        self._job = job

    def __repr__(self) -> str:
        return f"job {self.id} (attempt {self.attempts})"

    def __enter__(self) -> Self:
        return self._enter(is_blocking=True)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        return run(self.__aexit__(_type, error, _traceback))

    async def __aenter__(self) -> Self:
        return self._enter(is_blocking=False)

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> bool:
        return await self._worker._end_job(self.id, error)

    def _enter(self, *, is_blocking: bool) -> Self:
        self._worker._channel.check_statement("with", is_blocking=is_blocking)
        if self._worker._current_job is not self._job:
            raise RuntimeError(f"{self!r} has ended; enter it once, inside its loop")
        return self


def _find_mismatch(error: BaseException | None, ancestors: frozenset[int] = frozenset()) -> Exception | None:
    """Return the version mismatch in an exception or its chain of causes, or None.

    An exception group only counts if each of its exceptions has a mismatch. ``ancestors`` holds the ids of the
    exceptions that lead to this one, in case they form a cycle.
    """
    seen = {*ancestors}
    while isinstance(error, Exception) and id(error) not in seen:
        seen.add(id(error))
        if is_version_mismatch(error):
            return error
        if isinstance(error, ExceptionGroup):
            mismatches = [_find_mismatch(each, frozenset(seen)) for each in error.exceptions]
            return None if None in mismatches else mismatches[0]
        error = error.__cause__
    return None


class _SetAsidePass:
    """Decides when one worker tries the jobs that are set aside.

    A job that the worker cannot decode moves behind the other such jobs. So once the worker meets a job for the second
    time, it has tried them all. That ends the *pass*, and the worker skips those jobs for a while.
    """

    def __init__(self) -> None:
        #: The ids of the jobs that the worker could not decode in this pass.
        self.job_ids: set[int] = set()
        #: When the next pass begins.
        self.skips_until = -math.inf
        #: Whether the next call should first try to take a ready job. Ready jobs and jobs that are set aside take
        #: turns, so that a long pass does not delay the ready ones.
        self.prefers_ready = False
        self._wasted_seconds = 0.0

    def record_failure(self, job_id: int, started_at: float, now: float) -> None:
        """Note that the worker has taken a job that it cannot decode."""
        self._wasted_seconds += now - started_at
        if job_id not in self.job_ids and len(self.job_ids) < _PASS_LENGTH_MAX:
            self.job_ids.add(job_id)
            return
        seconds = max(self._wasted_seconds * _SET_ASIDE_FACTOR, _SET_ASIDE_SECONDS_MIN)
        self.skips_until = now + min(seconds, _SET_ASIDE_SECONDS_MAX)
        self.job_ids.clear()
        self._wasted_seconds = 0.0


class _AsyncWorker(AsyncIterator[_T]):
    """Keeps a cancelled read from ending the iteration. That ends a worker's generator, so another one replaces it."""

    def __init__(self, start: Callable[[], AsyncGenerator[_T]]) -> None:
        self._start = start
        self._generator = start()

    async def __anext__(self) -> _T:
        try:
            return await anext(self._generator)
        except BaseException as error:
            if not isinstance(error, Exception):
                self._generator = self._start()
            raise

    async def aclose(self) -> None:
        await self._generator.aclose()


class Consumer(Generic[_T]):
    """The result of `JobQueue.consume`. Each loop over it is one worker, which runs on a copy of this object.

    A worker takes one job at a time under its lease, so the cluster retries the job if the worker dies. To save a round
    trip, a busy worker prefetches: the call that ends one job also takes the next.
    """

    def __init__(
        self,
        queue: Any,
        caller: CallerBase,
        wait: float,
        stop: threading.Event | asyncio.Event | None,
        ttl: float,
        label: str | None,
    ) -> None:
        check_ttl(ttl)
        self._queue = queue
        self._caller = caller
        self._wait = wait
        self._ttl = float(ttl)
        self._label = label or process_label()
        self._is_stopped: Callable[[], bool] = (lambda: False) if stop is None else stop.is_set
        self._channel, self._timeout = channel_of(caller)
        self._lease: LeaseKeeper | None = None
        # The job that was yielded and has not ended.
        self._current_job: Job[_T] | None = None
        # When the previous job ended.
        self._ended_at = -math.inf
        # Whether to prefetch when the current job ends.
        self._prefetches = False
        self._prefetched: Job[_T] | None = None
        # When `wait` ends the loop.
        self._deadline = math.inf
        # The version mismatch for which the last job was given back, or None.
        self._mismatch: Exception | None = None
        # The length of the next pause after a mismatch.
        self._pause_seconds = _RETRY_DELAY
        self._set_aside = _SetAsidePass()
        # The last message of `_log_once`.
        self._logged = ""

    def __iter__(self) -> Iterator[Delivery[_T]]:
        deliveries = copy.copy(self)._deliveries(is_blocking=True)
        try:
            yield from iterate(deliveries.__anext__)
        finally:
            run(deliveries.aclose())

    def __aiter__(self) -> AsyncIterator[Delivery[_T]]:
        return _AsyncWorker(lambda: copy.copy(self)._deliveries(is_blocking=False))

    async def _deliveries(self, *, is_blocking: bool) -> AsyncGenerator[Delivery[_T]]:
        self._channel.check()
        self._channel.check_statement("for", is_blocking=is_blocking)
        self._set_aside = _SetAsidePass()  # The copies of a consumer must not share one.
        try:
            while (job := await self._next_job()) is not None:
                self._current_job = job
                delivery = Delivery(self, job)
                yield delivery
                if self._current_job is job:
                    raise RuntimeError(
                        f"the loop has continued before {delivery!r} has ended, so that attempt has failed. Run "
                        "each job in a `with job:` block, and give each thread or task a loop of its own"
                    )
        finally:
            # Do not test `_prefetched`: a call that has timed out may have taken a job, too.
            may_have_prefetched = self._prefetches and self._current_job is None
            self._current_job = None
            if lease := self._held_lease():
                if may_have_prefetched:
                    with contextlib.suppress(ZmqRaftError):
                        await self._call(self._queue._give_back, is_undecodable=False)
                await lease.release()

    # --- taking a job -------------------------------------------------------------------------------------------------

    async def _next_job(self) -> Job[_T] | None:
        """Wait for a job, through outages and lost leases. Return None to end the loop."""
        if self._mismatch is None:
            self._deadline = self._now() + self._wait
            self._pause_seconds = _RETRY_DELAY
        else:
            await self._pause(self._mismatch)
        deadline = self._deadline
        while not self._is_stopped():
            is_busy = self._now() - self._ended_at < _BUSY_SECONDS
            try:
                await self._ensure_lease()
                job = self._prefetched or await self._take(deadline)
                self._prefetched = None
                if job is not None and self._held_lease():
                    # Do not prefetch in an event loop. After `break`, the event loop closes this worker's generator too
                    # late for the generator to give a prefetched job back.
                    self._prefetches = is_busy and running_loop() is None
                    return job
            except IndexError as error:
                if not awaited_queues(error):
                    raise
                if self._now() >= deadline:
                    break
            except LeaseLostError:
                self._drop_lease()
            except SchemaError as error:
                await self._on_schema_error(error, deadline)
            except _OUTAGES as error:
                self._drop_lease_if_lagging(error)
                await self._back_off(error, deadline)
        return None

    async def _ensure_lease(self) -> None:
        if not self._held_lease():
            # A prefetched job belongs to the lease that was lost.
            self._prefetched = None
            self._lease = await acquire(self._channel, Terms(self._ttl, self._timeout), weakref.ref(self))

    async def _on_schema_error(self, error: SchemaError, deadline: float) -> None:
        """Give back any job of the lease, and wait before the next call, because the leader has refused this code."""
        # A call that has timed out may have given the lease a job.
        with contextlib.suppress(SchemaError, *_OUTAGES):
            await self._call(self._queue._give_back, is_undecodable=False)
        if not self._is_stopped():
            await self._back_off(error, deadline)

    async def _pause(self, mismatch: Exception) -> None:
        """Wait for a while after a job has hit a version mismatch, and leave the jobs to other workers.

        Only running another job shows whether the mismatch is over, so each pause is twice as long as the previous one.
        """
        resume_at = self._now() + self._pause_seconds
        self._pause_seconds = min(2 * self._pause_seconds, _PAUSE_MAX)
        while self._now() < resume_at and not self._is_stopped():
            self._channel.check()
            await self._back_off(mismatch, self._deadline)

    async def _take(self, deadline: float) -> Any:
        """Return the next job, or None if the caller should try again. Raises IndexError if no job became ready."""
        set_aside = self._set_aside
        if set_aside.prefers_ready:
            set_aside.prefers_ready = False
            try:
                return await self._take_or_set_aside(wait=0, skips=True)
            except IndexError as error:
                if not awaited_queues(error):
                    raise
        now = self._now()
        skips = now < set_aside.skips_until
        retake_at = set_aside.skips_until if skips else now + _TAKE_INTERVAL
        wait = max(min(deadline, retake_at) - now, 0)
        return await self._take_or_set_aside(wait=wait, skips=skips)

    async def _take_or_set_aside(self, *, wait: float, skips: bool) -> Any:
        """Return the next job, or None if its payload cannot be delivered. ``skips`` ignores the jobs set aside."""
        try:
            return await self._call_taking(self._queue.take, wait=wait, skip_undecodable=skips)
        except SchemaError:
            raise
        except (CommandError, ResultDecodeError):
            started_at = self._now()
            # The first job could not be delivered, and would block the queue. Another job may be first by now. So claim
            # a job without its payload, and then call `take` again: if that fails, the claimed job is the cause.
            job_id = await self._call_taking(self._queue._claim, skip_undecodable=skips)
        try:
            return await self._call_taking(self._queue.take, skip_undecodable=skips)
        except SchemaError:
            raise
        except (DecodeError, ResultDecodeError) as error:
            if not self._set_aside.job_ids:
                self._log_once(f"job {job_id} is set aside until a worker and the leader can decode it: {error}")
            await self._call(self._queue._give_back, is_undecodable=True)
            self._set_aside.record_failure(job_id, started_at, self._now())
            self._set_aside.prefers_ready = not skips
        except CommandError as error:
            await self._report(job_id, error, prefetches=False)
        return None

    # --- ending a job -------------------------------------------------------------------------------------------------

    async def _end_job(self, job_id: int, error: BaseException | None) -> bool:
        """Handle the end of a ``with job:`` block, and return whether to suppress its exception."""
        if error is not None and self._is_interrupted_by(error):
            assert self._lease is not None
            # Release the lease now. The cleanup in `_deliveries` may run much later, if something still refers to the
            # iterator.
            await self._lease.release(error)
            return False
        self._mismatch = _find_mismatch(error)
        if self._mismatch is None:
            await self._report(job_id, error, prefetches=self._prefetches and not self._is_stopped())
        else:
            self._log_once(f"a worker is paused: {self._mismatch}")
            await self._call_through_outages(self._queue._give_back, is_undecodable=False)
        self._ended_at = self._now()
        self._current_job = None
        return True

    def _is_interrupted_by(self, error: BaseException) -> bool:
        """Return whether an exception interrupts the worker, as KeyboardInterrupt does, instead of failing its job."""
        if isinstance(error, asyncio.CancelledError):
            # This only counts if the worker's own task is being cancelled. The error may instead come from another task
            # that the job has awaited.
            if self._channel.driver.is_blocking:
                return False
            task = asyncio.current_task()
            return task is not None and task.cancelling() > 0
        if isinstance(error, SystemExit):
            # Signal handlers run only in the main thread. Any other thread would end silently, and leave the process
            # running without this worker.
            return threading.current_thread() is threading.main_thread()
        return not isinstance(error, Exception)

    async def _report(self, job_id: int, failure: BaseException | None, *, prefetches: bool) -> None:
        """Tell the cluster the outcome of an attempt, and retry through outages."""
        reason = None
        trace = None
        if failure is not None:
            logger.error("job %d has failed", job_id, exc_info=failure)
            reason = "".join(traceback.format_exception_only(failure)).strip()[:_ERROR_LENGTH]
            # Shorten each part separately, so that a long message cannot push the frames out of the stored traceback.
            trace = "".join(each[: _TRACEBACK_LENGTH // 3] for each in traceback.format_exception(failure))
        was_held = False
        is_reported = False
        if prefetches:
            try:
                was_held, self._prefetched = await self._call_taking(self._queue._advance, job_id, reason, trace)
                is_reported = True
            except (DecodeError, ResultDecodeError):
                # Only the next job can be undecodable, and `_advance` only takes that job if the lease held this one.
                was_held = True
            except (CommandError, LeaseLostError, *_OUTAGES) as error:
                self._drop_lease_if_lagging(error)
        # `done` accepts callers of any version, and decodes no payload. It is harmless even if `_advance` has taken
        # effect after all.
        if not is_reported:
            was_held |= await self._call_through_outages(self._queue.done, job_id, reason, trace)
        if not was_held:
            logger.warning(
                "job %d may run again: its timeout, the worker's ttl or an admin has ended this attempt", job_id
            )

    # --- calls and the lease ------------------------------------------------------------------------------------------

    async def _call(self, method: object, *args: Any, timeout: float = 0, wait: float = 0, **kwargs: Any) -> Any:
        """Run a command of the queue, with the lease as its first argument. A ``timeout`` of 0 means the caller's."""
        assert self._lease is not None
        callee = callee_of(self._caller, method)
        args = (self._lease.id, *args)
        timeout = timeout or self._timeout
        return await self._channel.apply(callee, args, kwargs, timeout, wait=wait, is_stopped=self._is_stopped)

    async def _call_through_outages(self, method: object, *args: Any, **kwargs: Any) -> Any:
        """Like `_call`, for a command that ends an attempt. It is retried until ``wait`` or ``stop`` ends the loop."""
        deadline = self._now() + self._wait
        while True:
            try:
                return await self._call(method, *args, **kwargs)
            except (SchemaError, *_OUTAGES) as error:
                await self._back_off(error, deadline)

    async def _call_taking(self, method: object, *args: Any, **kwargs: Any) -> Any:
        """Like `_call`, for a command that takes a job."""
        # On a peer, a call only returns once the local copy has applied it. So this timeout limits how long a
        # stalled local copy can hold up a job that the worker has taken.
        timeout = min(max(self._timeout, self._ttl), _TAKE_INTERVAL)
        return await self._call(method, *args, timeout=timeout, label=self._label, **kwargs)

    def _held_lease(self) -> LeaseKeeper | None:
        if self._lease is None or self._lease.loss() is not None:
            return None
        return self._lease

    def _drop_lease(self) -> None:
        if self._lease is not None:
            self._lease.stop()

    def _drop_lease_if_lagging(self, error: Exception) -> None:
        # If the local copy lags, the lease may hold a job that cannot start here. The renewals of the lease would
        # still succeed, so stop them. The lease then expires, and another worker gets the job.
        if isinstance(error, RequestTimeoutError) and error.problem == LOCAL_COPY_LAG and self._held_lease():
            self._drop_lease()

    async def _back_off(self, error: Exception, deadline: float) -> None:
        """Log an error, and sleep before the retry. If the deadline has passed or ``stop`` is set, raise the error."""
        if self._now() >= deadline or self._is_stopped():
            raise error
        if isinstance(error, SchemaError) or is_version_mismatch(error):
            self._log_once(f"a worker is paused: {error}")
        else:
            logger.warning("a worker is waiting for the cluster: %s", error)
        # Nothing ever sets this signal, so this is a sleep that works in both blocking and asyncio code.
        await self._channel.driver.new_signal().wait(self._now() + _RETRY_DELAY)

    def _log_once(self, problem: str) -> None:
        if problem != self._logged:
            self._logged = problem
            logger.warning("%s", problem)

    def _now(self) -> float:
        return self._channel.driver.now()
