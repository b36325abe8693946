"""How a `JobQueue` is stored, so that the status and ``zmqraft jobs`` can read it without the application's code.

Each table of a queue is a space in the store, whose name is the queue's path and the table's attribute, such as
``App.mails._jobs``. `JobQueue.__init__` describes the tables.
"""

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
#: The tables that `list_jobs` reads. Their keys are job ids.
JOB_TABLES: Final = ("_dead", "_jobs", "_payloads", "_tracebacks")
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
    #: When the job is due (if it is delayed), when it became ready, or when it became a dead letter. Times here are
    #: *steady*: they are the cluster time plus all the microseconds by which it was ever set back.
    ready_us: int = 0
    #: The next four fields are set only while the job is running. They hold its start time, the timer for its timeout,
    #: and the lease and the label of its worker.
    started_us: int = 0
    timer: Timer | None = None
    lease: int = 0
    worker: str = ""
    #: The error of the last failed attempt.
    error: str | None = None


_CODEC: Final = Codec((), [JobRecord, Timer])


def queue_paths(store: Store) -> list[str]:
    """Return the paths of all job queues, including nested ones."""
    # A queue is recognized by two of its tables, since the classes are not available.
    paths = (name.removesuffix("._undecodable") for name in store.spaces if name.endswith("._undecodable"))
    return sorted(path for path in paths if f"{path}._payloads" in store.spaces)


def list_jobs(store: Store, path: str) -> Iterator[tuple[int, JobRecord, bytes, str | None]]:
    """Iterate over the ids, records, encoded payloads and tracebacks of the jobs in a queue, by id."""
    pending = store.space(f"{path}._jobs")
    dead = store.space(f"{path}._dead")
    for key, payload in store.space(f"{path}._payloads").items():
        job_id = decode_key(key)
        # Every job is in one of the two tables. The empty bytes only satisfy the type checker.
        job = _CODEC.decode(pending.get(key) or dead.get(key) or b"")
        encoded_traceback = store.space(f"{path}._tracebacks").get(key)
        traceback = _CODEC.decode(encoded_traceback) if encoded_traceback else None
        yield job_id, job, payload, traceback


def ids_in_state(store: Store, path: str, state: str) -> Iterator[int]:
    """Iterate over the ids of the jobs in one of the `STATES`. This reads only the table of that name."""
    for key, record in store.space(f"{path}._{state}").items():
        if state == "dead":
            job_id = decode_key(key)
        elif state == "running":
            job_id, _timer = _CODEC.decode(record)
        else:
            _ready_us, job_id = decode_key(key)
        yield job_id


def summarize(store: Store, path: str, wall_seconds: float) -> dict[str, Any]:
    """Return the status of a queue, in constant time. The status contains no application data."""
    cluster_time_us = max(wall_seconds * 1e6, store.time_us)
    now_us = cluster_time_us + timers.set_back_us(store.spaces)
    pending = store.space(f"{path}._jobs")
    tables = {state: store.space(f"{path}._{state}") for state in STATES}
    counts = {state: table.length for state, table in tables.items()}
    # The times of three jobs: the oldest ready one, the oldest running one, and the oldest that runs without a timeout.
    # Each defaults to now, so that the age is 0 if there is no such job.
    ready_us = now_us
    started_us = now_us
    unlimited_us = now_us
    if counts["ready"]:
        key, _ = next(tables["ready"].items())
        ready_us, _job_id = decode_key(key)
    for lease in islice(tables["running"].keys(), _RUNNING_COUNT_MAX):
        job_id, _timer = _CODEC.decode(tables["running"].get(lease) or b"")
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
