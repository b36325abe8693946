"""Processes, threads and coroutines in virtual time: the `Platform` of replicated objects."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar
from functools import partial
from random import Random
from typing import Any, Final

from simulator.cluster import SimulatedCluster
from simulator.driver import WAKE_UP_SECONDS, SimulatedDriver
from simulator.peer import SimulatedPeer
from zmqraft.replicated.caller.session import CallSession
from zmqraft.replicated.leader.worker import Aborted, Steps, TimedCall
from zmqraft.server.engine.queues import Wakeup

#: The durations of a job, in seconds. The longest one exceeds the executor's time slice.
_JOB_SECONDS: Final = (0.0,) * 12 + (0.0005, 0.002, 0.002, 0.006, 0.006, 0.02, 0.02, 0.06)

#: The worker whose job is running. Commands get their randomness and their clock from it.
current_worker: Final[ContextVar[SimulatedWorker]] = ContextVar("zmqraft.simulator.worker")


class Process:
    """A process on the machine of the peer ``host``, whose clocks and partitions it shares. Implements `Platform`."""

    is_time_frozen = False
    skip_idle_time: Callable[[float], bool] | None = None

    def __init__(self, cluster: SimulatedCluster, host: SimulatedPeer, name: str, random: Random) -> None:
        self.cluster = cluster
        self.host = host
        self.name = name
        self.random = random
        self.wall_seconds = host.wall_seconds
        #: The virtual time until which the process is suspended, as if by SIGSTOP.
        self.paused_until = 0.0
        #: If the process runs the peer: its incarnation. The process pauses and exits with the peer.
        self.incarnation: int | None = None
        self.has_exited = False
        self._tasks: dict[Task, None] = {}

    def now(self) -> float:
        """Return the monotonic time. A call that hangs returns only at the end of time, so its series ends."""
        worker = current_worker.get(None)
        return math.inf if worker is not None and worker.hangs else self.host.now()

    @property
    def is_alive(self) -> bool:
        """Whether the process has not exited."""
        return not self.has_exited and self.incarnation in (None, self.host.incarnation)

    def call_at(self, when: float, step: Callable[[], object]) -> None:
        """Run a step at the monotonic time ``when``, or soon if that is past."""
        self.call_later(self.host.clock.delay(when, self.cluster.now), step)

    def call_later(self, delay: float, step: Callable[[], object]) -> None:
        """Run a step after ``delay`` virtual seconds, unless the process exits first."""
        cluster = self.cluster

        def run() -> None:
            if not self.is_alive:
                return
            paused_until = self.paused_until if self.incarnation is None else self.host.paused_until
            if paused_until > cluster.now:
                cluster.call_at(paused_until, run)
            else:
                step()

        cluster.call_at(cluster.now + delay, run)

    def start_driver(self, session: CallSession) -> SimulatedDriver:
        """See `Platform.start_driver`."""
        return SimulatedDriver(self.cluster, self, self.host.id, session, self.random)

    def start_worker(self, name: str, steps: Steps[None], on_error: Callable[[BaseException], None]) -> SimulatedWorker:
        """Start a worker. An exception from ``steps`` ends the run."""
        return SimulatedWorker(self, steps)

    def spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that only waits for a `SimulatedSignal`. An exception from it ends the run."""
        task = Task(self, coroutine, self._tasks)
        self.call_later(0.0, task.advance)

    async def sleep(self, seconds: float) -> None:
        """Wait for a duration on the process's clock."""
        await SimulatedSignal(self).wait(self.now() + seconds)

    def close(self) -> None:
        """Unwind the coroutines at the end of the run, so that the garbage collector does not resume them."""
        self.has_exited = True
        for task in [*self._tasks]:
            task.cancel()


# --- coroutines -------------------------------------------------------------------------------------------------------


class _Suspend:
    """Suspends a task, and passes ``begin`` a callback that resumes it."""

    def __init__(self, begin: Callable[[Callable[[], None]], object]) -> None:
        self._begin = begin

    def __await__(self) -> Generator[Callable[[Callable[[], None]], object], None, None]:
        yield self._begin


class _Cancelled(BaseException):
    """Cancels a coroutine at the end of the run."""


class Task:
    """A coroutine, which is in ``tasks`` until it finishes."""

    def __init__(self, process: Process, coroutine: Coroutine[Any, Any, None], tasks: dict[Task, None]) -> None:
        self._process = process
        self._coroutine = coroutine
        self._tasks = tasks
        self._pauses = 0
        tasks[self] = None

    def advance(self) -> None:
        """Run the coroutine until it waits."""
        try:
            begin = self._coroutine.send(None)
        except BaseException as end:
            del self._tasks[self]
            if not isinstance(end, StopIteration):
                raise
        else:
            begin(partial(self._resume, self._pauses))

    def _resume(self, pause: int) -> None:
        if pause == self._pauses:
            self._pauses += 1
            self._process.call_later(0.0, self.advance)

    def cancel(self) -> None:
        """Unwind the coroutine, even if its cleanup waits. ``close()`` cannot do that."""
        with contextlib.suppress(_Cancelled, Exception):
            while True:
                self._coroutine.throw(_Cancelled())


class SimulatedSignal:
    """A `Signal` in virtual time."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._is_set = False
        self._resume: Callable[[], None] = lambda: None

    def set(self) -> None:
        """See `Signal.set`."""
        self._is_set = True
        self._resume()

    async def wait(self, deadline: float = math.inf) -> bool:
        """See `Signal.wait`."""

        def begin(resume: Callable[[], None]) -> None:
            self._resume = resume
            if deadline < math.inf:
                self._process.call_at(deadline, resume)

        if not self._is_set:
            await _Suspend(begin)
        is_set, self._is_set = self._is_set, False
        return is_set


# --- threads ----------------------------------------------------------------------------------------------------------


class SimulatedWorker:
    """A `Worker` whose jobs take a random time, so that they interleave with everything else."""

    abandoned_count = 0

    def __init__(self, process: Process, steps: Steps[None]) -> None:
        self.process = process
        #: A job sets this to simulate an endless loop after the changes that it has made.
        self.hangs = False
        self.wakeup = Wakeup(self.wake)
        self._steps = steps
        self._is_stopped = self._is_idle = self._is_woken = False
        # The deadline of the running job.
        self._deadline = math.inf
        # Invalidates the scheduled resumptions.
        self._generation = 0
        self._resume_later(0.0, None)

    def wake(self) -> None:
        """See `Worker.wake`."""
        if self._is_idle:
            self._is_idle = False
            self._resume_later(self.process.random.choice(WAKE_UP_SECONDS), None)
        else:
            self._is_woken = True

    def check(self, now: float) -> float | None:
        """See `Worker.check`."""
        if self._deadline <= now:
            self._deadline = math.inf
            self._resume_later(0.0, Aborted("a simulated job"))
        return None if self._is_stopped else self._deadline

    def stop(self) -> None:
        """See `Worker.stop`. A real thread may be between two jobs, so the generator can take one more step."""
        self._is_stopped = True

    def _resume_later(self, delay: float, outcome: object) -> None:
        self._generation += 1
        self.process.call_later(delay, partial(self._resume, self._generation, outcome))

    def _resume(self, generation: int, outcome: object) -> None:
        process = self.process
        while generation == self._generation:
            self._is_idle, self._deadline = False, math.inf
            step, outcome = self._steps.send(outcome), None
            if self._is_stopped:
                self._generation += 1
            elif isinstance(step, TimedCall):
                self._deadline, self.hangs = process.now() + step.timeout, False
                token = current_worker.set(self)
                outcome = step.function()
                current_worker.reset(token)
                if self.hangs:
                    self._generation += 1
                elif seconds := process.random.choice(_JOB_SECONDS):
                    self._resume_later(seconds, outcome)
            elif self._is_woken:
                self._is_woken = False
            else:
                self._is_idle = True
                self._generation += 1
                if step < math.inf:
                    process.call_at(step, partial(self._resume, self._generation, None))
