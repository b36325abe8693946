"""How a `JobQueue` is stored, so that the status and ``zmqraft jobs`` can read it without the application's code."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any, Final

from zmqraft.replicated.store import timers
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.keys import decode_key, encode_key
from zmqraft.replicated.store.objects import Timer
from zmqraft.replicated.store.records import Store

STATES: Final = ("delayed", "ready", "undecodable", "running", "dead")
#: The number of running jobs that the status examines, oldest first.
_RUNNING_COUNT_MAX: Final = 100


@dataclass
class JobRecord:
    """Everything about a job but its payload and its traceback."""

    __zmqraft_name__ = "zmqraft.JobRecord"

    attempts_max: int
    backoff: float
    timeout: float | None
    #: One of `STATES`.
    state: str = "delayed"
    attempts: int = 0
    #: When the job became ready, is due to, or became a dead letter, by the steady cluster time.
    ready_us: int = 0
    #: Only while it is running: since when, the timer for its timeout, and the lease and the label of its worker.
    started_us: int = 0
    timer: Timer | None = None
    lease: int = 0
    worker: str = ""
    #: Of the last failed attempt.
    error: str | None = None


_CODEC: Final = Codec((), [JobRecord, Timer])


def queue_paths(store: Store) -> list[str]:
    """Return the paths of all job queues, including nested ones."""
    paths = (name.removesuffix("._undecodable") for name in store.spaces if name.endswith("._undecodable"))
    return sorted(path for path in paths if f"{path}._payloads" in store.spaces)


def list_jobs(store: Store, path: str) -> Iterator[tuple[int, JobRecord, bytes, str | None]]:
    """Iterate over the ids, records, encoded payloads and tracebacks of the jobs in a queue, by id."""
    pending = store.space(f"{path}._jobs")
    dead = store.space(f"{path}._dead")
    for key, payload in store.space(f"{path}._payloads").items():
        job = pending.get(key) or dead.get(key) or b""
        traceback = store.space(f"{path}._tracebacks").get(key)
        yield decode_key(key), _CODEC.decode(job), payload, _CODEC.decode(traceback) if traceback else None


def summarize(store: Store, path: str, wall_seconds: float) -> dict[str, Any]:
    """Return the status of a queue, in constant time. It has no application data."""
    now_us = max(wall_seconds * 1e6, store.time_us) + timers.set_back_us(store.spaces)
    pending = store.space(f"{path}._jobs")
    tables = {state: store.space(f"{path}._{state}") for state in STATES}
    counts = {state: table.length for state, table in tables.items()}
    # Since when the oldest job is ready, running, and running without a timeout. With no such job, the age is 0.
    ready_us = now_us
    started_us = now_us
    unlimited_us = now_us
    if counts["ready"]:
        key, _ = next(tables["ready"].items())
        ready_us, _ = decode_key(key)
    for lease in islice(tables["running"].keys(), _RUNNING_COUNT_MAX):
        job_id, _ = _CODEC.decode(tables["running"].get(lease) or b"")
        job = _CODEC.decode(pending.get(encode_key(job_id)) or b"")
        started_us = min(started_us, job.started_us)
        if job.timeout is None:
            unlimited_us = job.started_us
            break
    return {
        "counts": counts,
        "oldestReadySeconds": (now_us - ready_us) / 1e6,
        "oldestRunningSeconds": (now_us - started_us) / 1e6,
        "oldestWithoutTimeoutSeconds": (now_us - unlimited_us) / 1e6,
    }
