"""Runs the real `JobQueue` workers, and so the real waiting, in simulated applications."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections import Counter
from typing import Any, Final

from simulator.callers import REFUSALS, Application
from simulator.environment import Violation
from simulator.object_history import ObjectHistory
from zmqraft import JobQueue

_WORKERS_MAX: Final = 3


class Workers:
    """The jobs and workers of one run. ``counts`` receives statistics."""

    def __init__(self, history: ObjectHistory, counts: Counter[str]) -> None:
        #: The applications that have a worker.
        self.apps: list[Application] = []
        #: Ends the workers.
        self.stop = threading.Event()
        self._queue: Any = history.view.instance("JobQueue")
        self._counts = counts
        self._numbers = itertools.count(1)
        self._acknowledged: set[int] = set()
        self._finished: set[int] = set()
        self._attempts: set[tuple[int, int]] = set()

    def step(self, app: Application) -> None:
        """Let an application start a worker, or add a job if there are enough workers."""
        if sum(each.process.is_alive for each in self.apps) < _WORKERS_MAX:
            self.start_worker(app)
        else:
            app.spawn(self.put)

    def start_worker(self, app: Application) -> None:
        """Let an application run jobs until it exits."""
        self.apps.append(app)
        app.process.spawn(self._work(app))

    async def put(self, app: Application) -> None:
        """Try to add a job."""
        (caller, queue), number = queue_of(app), next(self._numbers)
        options = {"delay": app.process.random.choice((0, 0, 0.2)), "attempts": 1000, "backoff": 0}
        options["timeout"] = 0.15 if number % 4 == 0 else None
        with contextlib.suppress(*REFUSALS):
            await caller._apply(queue.put, (number,), options)
            self._acknowledged.add(number)

    def is_drained(self) -> bool:
        """Return whether no job is left. Raises Violation if one has disappeared."""
        if self._queue._jobs:
            return False
        if lost := self._acknowledged - self._finished:
            raise Violation("job", f"the jobs {sorted(lost)} are gone, but no worker has finished them")
        return True

    async def _work(self, app: Application) -> None:
        caller, queue = queue_of(app)
        consumer = queue.consume(caller, stop=self.stop, ttl=app.process.random.choice((1.0, 4.0)), label="worker")
        while not self.stop.is_set():
            with contextlib.suppress(*REFUSALS):
                # There is no event loop that would close the generator.
                async with contextlib.aclosing(aiter(consumer)) as jobs:
                    async for job in jobs:
                        await self._run(app, job)
            await app.process.sleep(0.1)

    async def _run(self, app: Application, job: Any) -> None:
        app.note(f"runs {job!r}")
        if (job.payload, job.attempts) in self._attempts:
            raise Violation("job", f"{job!r} is delivered twice")
        self._attempts.add((job.payload, job.attempts))
        async with job:
            await app.process.sleep(app.process.random.choice((0.0, 0.0, 0.2)))
            if app.process.random.random() < 0.15:
                raise ValueError("not now")
            self._finished.add(job.payload)
            self._counts["jobs"] += 1


def queue_of(app: Application) -> tuple[Any, Any]:
    if app.agent is None:
        return app.caller.options(timeout=0.5, object="JobQueue"), JobQueue
    return app.caller.options(timeout=0.5), app.agent.catalog.instances["JobQueue"]
