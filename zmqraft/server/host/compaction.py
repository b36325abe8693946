"""Log compaction (Raft paper, §7), triggered by thresholds, by a request, or by an external snapshot file.

The peer keeps serving clients during all steps:

1. The state machine captures its state between two batches.
2. A background thread writes the captured state to a snapshot, with the configuration and the request ids at its index.
   For an external snapshot, it copies the file instead.
3. Unless it is forced, it may become the *waiting snapshot*: it is kept, even across restarts, but does not
   replace its entries yet. Usually, it waits until enough entries follow it (`Retention`). If a member may be a
   zmq-raft peer, it also waits until all request ids up to its index have expired (the *prune index*). Such a peer does
   not receive the ids with a snapshot, and could apply a retried update twice. A leader also waits for the followers
   and clients that are still reading the entries (`LogReaders`).
4. The snapshot is renamed into place in the background, and then the first index of the log advances.
5. Obsolete files are deleted in the background, according to the retention settings.

After a restart, a waiting snapshot is *stale*: other code may have written it, such as a release that was rolled back
since. So when the replay reaches its index, it is written again.

Deleting data frees disk space only through a compaction, so writes must leave room for a snapshot. A peer that is low
on space ignores the state machine's wish to retain entries, and takes a snapshot *early*: as soon as that frees space.

An application's state machine does not report its size, so the size of its last snapshot serves as the estimate. The
next snapshot is due when the log has grown by that size. So snapshots cost about as many disk writes as the log does.

A snapshot can pause its peer. All members have the same log and thresholds, so they would pause together, and no quorum
would be left. So a member whose snapshot is due waits for its *turn*: a log index that no other member uses.

A peer that catches up applies a *backlog* faster than the periodic check notices. A snapshot at its end would keep the
whole backlog until ``keepBytes`` more follow. So with a number in ``keepBytes``, the index of the capture is chosen
before the entries are applied.

One compaction runs at a time. Failing to write a snapshot is not fatal. A failure in step 4 or 5 stops the peer,
because the state of the disk is then unknown.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn, Protocol, TypeVar

from zmqraft._logging import get_logger
from zmqraft.api import LogBase, PeersValue, SnapshotBase, SnapshotContext
from zmqraft.api.snapshot import is_marker
from zmqraft.constants import DISCARD_MARKER, SMALL_INDEX_FILE_SIZE
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import ClosedError, ConfigurationError, StorageError
from zmqraft.protocol import decode_json
from zmqraft.server.engine.engine import Engine
from zmqraft.server.host.retention import LogGrowth, Retention, splits_large_file, why_discard_frees_nothing
from zmqraft.storage import FileLog, SnapshotFile
from zmqraft.storage.log.store_log import StoreLog

logger = get_logger(__name__)

#: Seconds between checks for due work. A check waits for an iteration that runs anyway, but for at most one interval.
_CHECK_INTERVAL = 1.0
#: Seconds before an automatic snapshot is retried after a failure.
_RETRY_DELAY = 60.0
#: Seconds after which an unfinished generator is reported. The log grows meanwhile.
_OVERDUE_DELAY = 300.0
#: The bytes that a snapshot must free to be taken early, while the disk is nearly full.
_GAIN_MIN = 1 << 20
#: Minimum seconds between early snapshots that free less than `_GAIN_MIN`. Only an automatic compaction takes those.
_EARLY_INTERVAL = 10.0
#: The minimum size in bytes that a snapshot is assumed to need, if the state machine does not report its size.
_ESTIMATE_MIN = 1 << 20
#: At this multiple of a threshold, a snapshot no longer waits for its turn. Entries may have become much larger.
_FULLNESS_MAX = 1.5
#: The value of `Compactor._next_check` that asks for a check at the next tick.
_AT_ONCE = -math.inf
#: The size of each write to a snapshot, in bytes.
_CHUNK_SIZE = 1 << 18
#: Minimum seconds of snapshot writing between pauses.
_WORK_MIN = 0.0005
#: Ratio of pause time to writing time. A pause is capped at `Limits.snapshot_pause_max`.
_PAUSE_RATIO = 2.0
#: The number of request ids copied per iteration, which takes about a millisecond.
_IDS_PER_ITERATION = 32768

_RETAINED_ON_FULL_DISK = (
    "data.compact.keepBytes retains its entries, although the disk is nearly full. If the state is in memory, restart "
    "the peer with the same release to free all but keepBytes. Otherwise, zmqraft snapshot frees them, but subscribers "
    "lose them all"
)
_DECLINED = "the state machine has provided no snapshot"
#: The end of the error message about a state machine that provides no snapshot.
NO_SNAPSHOT = 'does not implement snapshot(), or that returned None or yielded nothing; for an empty state, use b""'

#: The result of `StateMachineBase.snapshot`: the state at one point in time.
CapturedState = bytes | Iterable[bytes] | None
_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True)
class ChunkStream:
    """The chunks of a state machine's generator, which has run up to its first ``yield``."""

    first: bytes
    rest: Iterator[bytes]
    #: Ends the generator, so that it releases its transaction or temporary files. It may block.
    close: Callable[[], object]

    def __iter__(self) -> Iterator[bytes]:
        return itertools.chain([self.first], self.rest)


class CompactionHost(Protocol):
    """The services that a `Compactor` requires from its peer. All callbacks run in the peer's thread."""

    def wall_seconds(self) -> float:
        """Return the Unix time."""

    def capture_snapshot(self, on_captured: Callable[[int, CapturedState | Exception], None]) -> None:
        """Call ``on_captured`` with the last applied index and the state at that index.

        If the state machine raises an exception, pass that instead of the state.
        """

    def in_background(
        self,
        work: Callable[[], _Result],
        on_done: Callable[[_Result], None],
        on_error: Callable[[BaseException], None],
    ) -> None:
        """Queue ``work`` for the background thread, and then call one of the callbacks."""

    def on_compacted(self, index: int) -> None:
        """Report that the log now starts after ``index``."""


class CompactedMachine(Protocol):
    """The members of `HostedMachine` that decide when to compact."""

    has_state: bool
    has_snapshots: bool

    def log_fullness(self, wall_seconds: float) -> float:
        """See `HostedMachine.log_fullness`."""

    def snapshot_size(self) -> int:
        """See `HostedMachine.snapshot_size`."""

    def retention_reason(self, index: int, wall_seconds: float) -> str | None:
        """See `HostedMachine.retention_reason`."""


@dataclass(frozen=True, slots=True)
class Blocker:
    """Why the log cannot be compacted now."""

    text: str
    #: Whether an operator must act. A normal wait ends by itself.
    is_failure: bool = False


class _RejectedError(Exception):
    """Ends a job that cannot run. The reason is in ``__cause__``; `Compactor._reject` has logged it if necessary."""


@dataclass(slots=True)
class _Compaction:
    """One compaction and the futures that await it. With ``force``, its snapshot never waits."""

    force: bool = False
    #: Whether to use the snapshot file at ``data.compact.install`` instead of the state machine.
    install: bool = False
    #: Whether to replace the log's snapshot even if no entry was applied since, because it may be damaged or wrong.
    rewrite: bool = False
    futures: list[Future[int]] = field(default_factory=list)
    #: Whether a failure now would leave the disk in an unknown state, so that the peer must stop.
    is_critical: bool = False
    #: The state machine's generator, which must be closed however the job ends.
    stream: ChunkStream | None = None
    is_overdue: bool = False
    #: The index and the state that were captured at `Compactor.capture_index`.
    replayed: tuple[int, CapturedState | Exception] | None = None

    def fail(self, error: BaseException) -> None:
        for future in self.futures:
            future.set_exception(error)
        self.futures.clear()


#: The steps of a job, as a generator that runs in the peer's thread. If it yields a function, that function runs in the
#: background, and the generator receives its result. If it yields None, it receives the last applied index and the
#: captured state. It returns the index of the snapshot.
_Steps = Generator["Callable[[], Any] | None", Any, int]


class Compactor:
    """Runs the compactions of one peer. Create it before the engine's first iteration.

    Only `request` and `close` may be called from other threads. ``waiting`` is a snapshot from before the restart that
    has not replaced its entries yet.
    """

    def __init__(
        self, engine: Engine, host: CompactionHost, machine: CompactedMachine, waiting: SnapshotBase | None
    ) -> None:
        settings = engine.settings
        self._id = settings.id
        self._host = host
        self._machine = machine
        # The size that the state machine reported for the latest snapshot, if this process has written it. Otherwise 0.
        self._saved_size = 0
        # The size that was expected for the latest snapshot when its state was captured.
        self._captured_size = 0 if waiting is None else waiting.size
        compact = settings.data.compact
        self._compact = compact
        self._old_files_max = settings.old_files_max
        is_enabled = settings.request_id_ttl is not None and bool(compact.after_bytes or compact.after_entries)
        # Whether the compactor decides when to compact, by the size of the log. An exclusive state machine, such as
        # that of replicated objects, makes this decision itself.
        self._is_automatic = is_enabled and (machine.has_snapshots or compact.discard) and not engine.is_exclusive
        self._growth = LogGrowth(engine.log)
        self._retention = Retention(engine.log, compact)
        self._external_path = settings.data.compact_install_path
        self._engine = engine
        self._log = engine.log
        self._readers = engine.clients.log_readers
        # The configuration in effect before the first log entry, and its index.
        index, configuration = engine.raft.configurations.base
        self._base = (configuration, index)
        # The waiting snapshot, which is complete, but has not replaced its entries yet.
        self._waiting = waiting
        #: The index at which the host must capture the state, or 0. The state machine's thread may read this.
        self.capture_index = 0
        # The index of the last snapshot known to have no state. That snapshot can be replaced even if it gets damaged.
        self._marker_index = 0
        # The job in progress.
        self._job: _Compaction | None = None
        # When to look for due work. See also `_is_check_requested` and `_job_begun_at`.
        self._next_check = _AT_ONCE
        # No automatic snapshot begins before this time, because the last one has failed.
        self._retry_at = -math.inf
        # Why the last automatic snapshot has failed, until another one succeeds or none is needed.
        self._failure: str | None = None
        #: Whether the compaction keeps failing, or can never run.
        self.is_failing = False
        # When the last automatic snapshot was begun.
        self._begun_at = -math.inf
        # The index at which the snapshot that is due begins, or None if none is due.
        self._turn: int | None = None
        # Whether the state machine has provided no snapshot when it was last asked.
        self._is_declined = False
        # The last rejection that was logged.
        self._last_logged = ""
        # The attempt id and the outcome of the latest ForceSnapshot request.
        self._forced: tuple[bytes, Future[int]] | None = None
        # Reentrant, because a signal handler may make a request.
        self._lock = threading.RLock()
        self._requests: deque[_Compaction] = deque()
        self._closed = threading.Event()
        if compact.promised_size is not None and not self._is_automatic:
            logger.warning("%s: data.compact.keepBytes does not bound the log: %s", self._id, self._why_not_automatic())

    def _why_not_automatic(self) -> str:
        if self._engine.is_exclusive:
            return "replicated objects use objectLimits.historySize instead"
        if self._machine.has_snapshots or self._compact.discard:
            return "automatic compaction is off, because requestIdTtl or data.compact.afterBytes is null"
        if self._machine.has_state:
            return "the state machine does not implement snapshot() and restore()"
        return "a peer without a state machine deletes entries only if data.compact.discard is true"

    def resume_after(self, stored_index: int) -> None:
        """Set `capture_index` for an application's state machine that replays the entries after ``stored_index``."""
        if self._waiting is not None and stored_index < self._waiting.index:
            self.capture_index = self._waiting.index
        if self._is_automatic and self._compact.promised_size and self._log.shortage(self.reserved_size):
            # No further writes can end the wait. Only a replay can capture a state that enough entries already follow.
            index = self._retention.last_to_discard(self._log.last_index)
            if index > max(stored_index, self._log.snapshot.index):
                self.capture_index = index

    def on_replayed(self, index: int, state: CapturedState | Exception) -> None:
        """Write the state at `capture_index` to a snapshot, which replaces any stale one."""
        stream = state if isinstance(state, ChunkStream) else None
        with self._lock:
            self._requests.appendleft(_Compaction(stream=stream, replayed=(index, state)))

    def on_snapshot_installed(self) -> None:
        """Handle the replacement of the log by a leader's snapshot."""
        context = self._log.snapshot.context
        self._saved_size = 0
        self._turn = None
        if context.peers is not None:
            self._base = (ClusterConfiguration.from_value(context.peers), context.peers_index)
        else:
            index, configuration = self._engine.raft.configurations.base
            self._base = (configuration, min(index, self._log.snapshot.index))

    def request(self, *, force: bool, install: bool, rewrite: bool = False) -> Future[int]:
        """Request a compaction from the state machine or, with ``install``, from the external snapshot."""
        future: Future[int] = Future()
        future.set_running_or_notify_cancel()
        with self._lock:
            if self._closed.is_set():
                future.set_exception(ClosedError(f"peer {self._id} is closed"))
            else:
                self._requests.append(_Compaction(force=force, install=install, rewrite=rewrite, futures=[future]))
        return future

    def poll_forced(self, attempt: bytes) -> tuple[int | None, str]:
        """Handle a ForceSnapshot request. A new ``attempt`` begins a snapshot, and a repeated one asks for its outcome.

        Returns:
            The index of the snapshot once it is in place, or None, and the reason for a failure, or "".
        """
        known_attempt, future = self._forced or (None, None)
        if future is None or attempt != known_attempt:
            if future is not None and not future.done():
                return None, "another forced snapshot is in progress; try again later"
            if refusal := self._refusal_to_force():
                return None, refusal
            future = self.request(force=True, install=False, rewrite=True)
            self._forced = (attempt, future)
        if not future.done():
            return None, ""
        if (error := future.exception()) is not None:
            return None, f"{type(error).__name__}: {error}"
        return future.result(), ""

    def _refusal_to_force(self) -> str | None:
        if not (self._machine.has_snapshots or self._compact.discard):
            return (
                "its state machine does not implement snapshot() and restore(); it needs both to start from a snapshot"
            )
        if not self._engine.raft.is_admitted or self._engine.last_applied == 0:
            return "it has not caught up with its cluster yet; see zmqraft doctor"
        if legacy_members := self._engine.zmq_raft_members():
            return (
                f"{' and '.join(legacy_members)} might be running zmq-raft, which could then apply a retried update "
                "twice; start all members with zmqraft, or remove the others"
            )
        return None

    def close(self) -> None:
        """Abort any snapshot in progress, and fail all futures with ClosedError. Idempotent.

        Other threads may call this only after the peer's thread has exited.
        """
        with self._lock:
            self._closed.set()
            jobs = [*self._requests]
            if self._job is not None:
                jobs.append(self._job)
            self._requests.clear()
        self._waiting = None  # Its file is closed when it is garbage-collected.
        for job in jobs:
            self._close_stream(job)
            job.fail(ClosedError(f"peer {self._id} is closed"))

    @property
    def reserved_size(self) -> int:
        """The disk space that writes must leave for the next snapshot, in bytes."""
        in_progress = self._job is not None or self._waiting is not None or self._is_check_requested
        # The snapshot of a compaction in progress occupies some of the reserved space. It is subtracted, so that it
        # does not cause a disk shortage. During a shortage, it is not subtracted, so that it does not end one either.
        occupied = 0
        # But a snapshot that waits for a number in ``keepBytes`` stays until there are further writes.
        is_held = self._is_automatic and self._waiting is not None and bool(self._compact.promised_size)
        if in_progress and (self._has_space or is_held):
            occupied = self._captured_size
            if self._is_automatic and self._job is None and self._waiting is not None:
                # That snapshot may wait for a long time, and then frees only the space of the previous one.
                occupied = min(occupied, self._log.snapshot.size)
        return max(self._expected_size() - occupied, 0)

    def _expected_size(self) -> int:
        """Return the approximate bytes of the next snapshot, or 0 if none is planned."""
        if not self._is_automatic or self._is_declined:
            return self._machine.snapshot_size()
        return max(self._estimated_size(), _ESTIMATE_MIN)

    def _estimated_size(self) -> int:
        """Return the bytes of the next snapshot if the state has kept its size since the last one."""
        latest = self._waiting or self._log.snapshot
        return latest.size + self._log.request_index.packed_size

    def tick(self, now: float) -> float:
        """Start a job if one is due, and return the deadline for the next call. Also call this after `request`."""
        self.plan_backlog(now)
        if not self._engine.raft.is_admitted:
            # A snapshot includes the configuration. A peer that started without data learns that only when it is
            # admitted to the cluster.
            return math.inf
        self._readers.tick(now)
        if self._job is None and self._is_check_due(now):
            self._next_check = now + _CHECK_INTERVAL
            self._report(self._blocker())
            self._begin_next(now)
        if self._job is not None:
            self._report_if_overdue(self._job, now)
            return math.inf
        return self._next_check + _CHECK_INTERVAL

    @property
    def _has_space(self) -> bool:
        """Whether the disk has no shortage."""
        return self._engine.spare_size == math.inf

    @property
    def _is_check_requested(self) -> bool:
        """Whether another job may follow at once, as at the start and after each successful job."""
        return self._next_check == _AT_ONCE

    def _is_check_due(self, now: float) -> bool:
        return bool(self._requests) or now >= self._next_check

    @property
    def _job_begun_at(self) -> float:
        """The time of the check that began the current job. No check runs during a job."""
        return self._next_check - _CHECK_INTERVAL

    def _report_if_overdue(self, job: _Compaction, now: float) -> None:
        if job.stream is None or job.is_overdue or now < self._job_begun_at + _OVERDUE_DELAY:
            return
        job.is_overdue = True
        reason = f"a snapshot is unfinished after {_OVERDUE_DELAY:g} s; if snapshot() hangs, restart this peer"
        logger.warning("%s: %s", self._id, reason)
        self._report(Blocker(reason, is_failure=True))

    def _report(self, blocker: Blocker | None) -> None:
        self._engine.set_compaction_blocker(None if blocker is None else blocker.text)
        self.is_failing = blocker is not None and blocker.is_failure

    def _begin_next(self, now: float) -> None:
        waiting = self._waiting
        if waiting is not None and self._requests and self._ends_retention(self._requests[0]):
            self._retention.release(waiting.index)
        if waiting is not None and self._is_superseded(waiting.index):
            self._begin(_Compaction(), lambda _: self._discard_waiting())
        elif waiting is not None and not self._must_wait(waiting.index):
            self._begin(_Compaction(), partial(self._install_waiting, snapshot=waiting))
        elif self._requests and not self._must_follow_capture(self._requests[0]):
            with self._lock:
                job = self._requests.popleft()
            self._begin(job, self._install if job.install else self._compact_now)
        elif (remove := self._log.begin_prune(self._old_files_max)) is not None:
            # Deleting old files comes before the next snapshot. On a nearly full disk, a snapshot may always be due,
            # so the opposite order would never delete them.
            self._begin(_Compaction(is_critical=True), partial(self._prune, remove=remove))
        elif waiting is None and self._take_due_snapshot(now):
            self._begin(_Compaction(), self._compact_now)
        elif self._compact.watch:
            self._begin(_Compaction(install=True), self._install)

    def _begin(self, job: _Compaction, make_steps: Callable[[_Compaction], _Steps]) -> None:
        self._job = job
        steps = make_steps(job)
        self._resume(job, steps, partial(next, steps))

    def _resume(self, job: _Compaction, steps: _Steps, resume: Callable[[], Callable[[], Any] | None]) -> None:
        """Run a job until it finishes or has to wait for another thread.

        ``resume`` continues the generator ``steps``, with the result or the exception of what it has waited for.
        """
        try:
            work = resume()
        except StopIteration as stop:
            self._end(job)
            # Another job may be due.
            self._next_check = _AT_ONCE
            for future in job.futures:
                future.set_result(stop.value)
        except _RejectedError as error:
            self._end(job)
            job.fail(error.__cause__ or error)
        except BaseException as error:
            if not job.is_critical and not job.futures:
                logger.error("%s: cannot write a snapshot: %s", self._id, error, exc_info=error)
                # The status is public, and the text of an exception may quote the application's data.
                self._failure = f"the last snapshot has failed with {type(error).__name__}; see the log of this peer"
                self._retry_at = self._job_begun_at + _RETRY_DELAY
            self._end(job)
            job.fail(error)
            if job.is_critical:
                raise
        else:
            if work is None:
                self._host.capture_snapshot(lambda *state: self._resume(job, steps, partial(steps.send, state)))
            else:
                self._host.in_background(
                    work,
                    lambda result: self._resume(job, steps, partial(steps.send, result)),
                    lambda error: self._resume(job, steps, partial(steps.throw, error)),
                )

    def _end(self, job: _Compaction) -> None:
        self._job = None
        self._close_stream(job)

    def _close_stream(self, job: _Compaction) -> None:
        """Close the job's generator in the background, after any write that still reads it."""
        if job.stream is not None:
            report = partial(logger.error, "%s: the cleanup of snapshot() has failed: %r", self._id)
            self._host.in_background(job.stream.close, lambda _: None, report)
            job.stream = None

    def _reject(self, job: _Compaction, error: Exception, level: int = logging.WARNING) -> NoReturn:
        """Fail a job. If no future awaits it, log the reason, suppressing consecutive duplicates."""
        if not job.futures and str(error) != self._last_logged:
            self._last_logged = str(error)
            logger.log(level, "%s: %s", self._id, error)
        raise _RejectedError from error

    def _blocker(self) -> Blocker | None:
        """Return why the log cannot be compacted yet, or None if it can."""
        # This call also probes the members for zmq-raft. Make it even if no snapshot is waiting, so that the answer is
        # known by the time it is needed.
        self._engine.zmq_raft_members()
        if self._failure is not None:
            return Blocker(self._failure, is_failure=True)
        if self._waiting is None:
            return self._why_none_begins()
        index = self._waiting.index
        if self.capture_index or self._is_superseded(index):
            return None  # These are normal steps of a compaction.
        if self._is_retained(index):
            return None if self._has_space else Blocker(_RETAINED_ON_FULL_DISK, is_failure=True)
        reason = self._reason_to_wait(index)
        return None if reason is None else Blocker(reason)

    def _why_none_begins(self) -> Blocker | None:
        """Return what would prevent the next automatic snapshot, if anything."""
        compact = self._compact
        if compact.discard and (reason := self._discard_blocker()) is not None:
            size = self._growth.size(self._log.snapshot.index, min(self._engine.last_applied, self._log.last_index))
            return Blocker(reason, is_failure=size > (compact.promised_size or 0))
        has_own_snapshots = self._machine.has_snapshots or self._engine.is_exclusive or compact.discard
        has_external_snapshots = compact.watch or compact.state.path is not None
        if compact.promised_size and not (has_own_snapshots or has_external_snapshots):
            return Blocker(f"data.compact.keepBytes is set, but {self._why_not_automatic()}", is_failure=True)
        if self._is_declined:
            return Blocker(_DECLINED)
        size = self._estimated_size() if compact.discard else self._expected_size()
        if size > 0 and size >= self._engine.spare_size:
            return Blocker(f"a snapshot of about {size:,} bytes does not fit; enlarge the disk", is_failure=True)
        return None

    def _discard_blocker(self) -> str | None:
        """Return why a plain log does not discard entries by itself, or None."""
        refusal = self._refusal_to_discard()
        if refusal is not None or self._has_space:
            return refusal
        return why_discard_frees_nothing(self._log, self._engine.settings, self._engine.last_applied)

    def _refusal_to_discard(self) -> str | None:
        """Return why a plain log must not discard entries, or None."""
        if legacy_members := self._engine.zmq_raft_members():
            return f"no entries are discarded, because {' and '.join(legacy_members)} might be running zmq-raft"
        snapshot = self._waiting or self._log.snapshot
        try:
            if snapshot.index == self._marker_index or is_marker(snapshot):
                self._marker_index = snapshot.index
                return None
        except StorageError as error:
            return f"no entries are discarded, because the snapshot is unreadable: {error}"
        return "no entries are discarded, because the log has the snapshot of a state machine"

    def _is_superseded(self, index: int) -> bool:
        """Return whether a leader's snapshot takes the place of the waiting one at ``index``."""
        return index <= self._log.snapshot.index or self._engine.is_receiving_snapshot

    def _ends_retention(self, job: _Compaction) -> bool:
        """Return whether a job is a request to which the default retention yields."""
        is_plain_request = bool(job.futures) and not (job.force or job.install)
        return is_plain_request and self._compact.promised_size is None

    def _must_follow_capture(self, job: _Compaction) -> bool:
        """Return whether a request must wait for an imminent capture, so that two snapshots do not overlap."""
        return job.replayed is None and self._is_capture_planned and self.capture_index <= self._backlog_end

    def _must_wait(self, index: int) -> bool:
        return self.capture_index != 0 or self._is_retained(index) or self._reason_to_wait(index) is not None

    def _is_retained(self, index: int) -> bool:
        engine = self._engine
        if engine.is_exclusive:
            return False  # See `CompactedMachine.retention_reason`.
        return self._retention.retains(index, engine.last_applied, has_space=self._has_space)

    def _reason_to_wait(self, index: int) -> str | None:
        """Return why compaction up to ``index`` must wait, apart from `Retention`, or None."""
        if index > self._engine.last_applied:
            return f"the state machine must apply the entries up to {index} first"
        if index > self._log.prune_index:
            legacy_members = self._engine.zmq_raft_members()
            if legacy_members:
                names = " and ".join(legacy_members)
                return (
                    f"the request ids up to entry {index} must expire first, because {names} might be running zmq-raft"
                )
        if self._has_space:
            reason = self._machine.retention_reason(index, self._host.wall_seconds())
            if reason is not None:
                return reason
        # Estimate the size of a snapshot that a reader may have to copy. Followers copy the log's current snapshot.
        # Observers copy a recent state, whose size is closer to that of the waiting snapshot.
        size = self._log.snapshot.size
        if self._waiting is not None:
            size = max(size, self._waiting.size)
        return self._readers.retention_reason(index, size, has_space=self._has_space)

    def _take_due_snapshot(self, now: float) -> bool:
        """Return whether an automatic snapshot is due. If so, the caller must begin it."""
        if self._is_capture_planned or self._is_suspended(now):
            return False
        if not self._is_due(now):
            self._failure = None
            return False
        self._begun_at = now
        self._turn = None
        return True

    def _is_due(self, now: float) -> bool:
        """Return whether to take a snapshot without a request."""
        log = self._log
        applied = self._engine.last_applied
        if applied <= log.snapshot.index:
            return False
        if applied > log.last_index:
            return False  # A persistent state machine can be ahead of a log that was repaired.
        if self._compact.discard:
            return self._is_automatic and self._is_discard_due(applied)
        if not self._has_space:
            size = self._expected_size()
            if size > 0:
                return self._is_due_early(now, applied, size)
        fullness = self._log_fullness(applied)
        if fullness < 1:
            self._turn = None
            return False
        if self._failure is not None:
            return True  # Without further writes, another turn would never come.
        if self._turn is None:
            self._turn = self._turn_from(applied)
        return applied >= self._turn or fullness >= _FULLNESS_MAX

    def _is_suspended(self, now: float) -> bool:
        """Return whether no automatic snapshot may begin, however long the log is."""
        is_unsupported = self._is_declined and not self._machine.has_snapshots
        return is_unsupported or now < self._retry_at or self._engine.is_receiving_snapshot

    def _turn_from(self, index: int) -> int:
        """Return this member's turn for a snapshot that is due at ``index``."""
        members = self._engine.raft.configuration.urls
        return next_turn(self._id, members, index, interval=index - self._log.snapshot.index)

    def _due_size(self) -> int:
        """Return the bytes of entries after which the next snapshot is due."""
        # No snapshot begins while another one waits. It must not be overdue by then, or it would skip its turn.
        return max(self._compact.after_bytes or 0, self._estimated_size(), self._compact.promised_size or 0)

    def _is_discard_due(self, applied: int) -> bool:
        """Return whether a plain log has enough entries to discard. That pauses nothing, so it needs no turn."""
        compact = self._compact
        snapshot_index = self._log.snapshot.index
        excess_size = self._growth.size(snapshot_index, applied) - (compact.promised_size or 0)
        if excess_size <= 0 or self._discard_blocker() is not None:
            return False
        if not self._has_space:
            fits = self._estimated_size() < self._engine.spare_size
            return fits and self._retention.last_to_discard(applied) > snapshot_index
        # The disk shrinks by whole files. But a marker has the request ids, which may be larger than a file.
        step_size = max(min(compact.after_bytes or math.inf, SMALL_INDEX_FILE_SIZE), self._estimated_size())
        if excess_size < step_size and compact.after_entries is None:
            return False
        index = self._retention.last_to_discard(applied)
        if splits_large_file(self._log, self._engine.settings, index):
            return False  # That frees nothing, and the disk may fill before the rest of the file can go.
        step_count = max(excess_size / step_size, (index - snapshot_index) / (compact.after_entries or math.inf))
        # A reader that has just begun at the oldest entry gets one more step to pull ahead.
        step_count_min = 2 if self._readers.is_needed(index) else 1
        return index > snapshot_index and step_count >= step_count_min

    def _log_fullness(self, applied: int) -> float:
        """Return the growth of the log as a fraction of the nearest threshold."""
        compact = self._compact
        fullness = self._machine.log_fullness(self._host.wall_seconds())
        if self._is_automatic and compact.after_bytes is not None:
            fullness = max(fullness, self._growth.size(self._log.snapshot.index, applied) / self._due_size())
        if compact.after_entries is not None:
            fullness = max(fullness, (applied - self._log.snapshot.index) / compact.after_entries)
        return fullness

    def _is_due_early(self, now: float, applied: int, size: int) -> bool:
        """Return whether a snapshot of ``size`` bytes fits on a nearly full disk, and would free enough space."""
        gain = self._growth.size(self._log.snapshot.index, applied)
        if self._is_automatic:
            # A small gain is also worth a snapshot now and then. Only whole files are deleted, so even one entry after
            # the last snapshot can keep a large file on the disk.
            is_useful = gain >= _GAIN_MIN or now >= self._begun_at + _EARLY_INTERVAL
        else:
            # If the state has shrunk, replacing the last snapshot frees space, too.
            previous_size = self._saved_size or self._log.snapshot.size
            is_useful = gain + previous_size - size >= _GAIN_MIN
        # A snapshot that does not fit would fill the disk, which stops the peer.
        return is_useful and size < self._engine.spare_size

    # --- backlogs -----------------------------------------------------------------------------------------------------

    def plan_backlog(self, now: float) -> None:
        """Set `capture_index` if a snapshot is due within the committed entries that the host has yet to submit."""
        if self._plans_captures(now) and self._backlog_end > self._engine.submitted_index:
            self._plan_capture()

    def unplanned_limits(self, now: float) -> tuple[float, float]:
        """Return the bytes and the index below which the commit loop may submit entries without `plan_backlog`."""
        if not self._plans_captures(now):
            return math.inf, math.inf
        size = self._submitted_size(self._log.snapshot.index)
        if self._turn is None:
            return self._due_size() - size, math.inf
        return self._due_size() * _FULLNESS_MAX - size, self._turn

    def _plans_captures(self, now: float) -> bool:
        compact = self._compact
        if not compact.promised_size or not compact.after_bytes or compact.discard:
            return False
        return self._is_automatic and not self._is_suspended(now) and not self._is_busy

    def _submitted_size(self, index: int) -> int:
        """Return the bytes of the submitted entries after ``index``."""
        return self._growth.size(index, min(self._engine.submitted_index, self._log.last_index))

    @property
    def _is_busy(self) -> bool:
        """Whether a compaction is requested, planned, running or waiting."""
        return bool(self._requests) or self._is_capture_planned or self._job is not None or self._waiting is not None

    @property
    def _backlog_end(self) -> int:
        return min(self._engine.raft.commit_index, self._engine.raft.synced_index)

    @property
    def _is_capture_planned(self) -> bool:
        return self.capture_index > self._log.snapshot.index

    def _plan_capture(self) -> None:
        first = self._engine.submitted_index + 1
        last = self._backlog_end
        due_size = self._due_size()
        size = self._growth.size(self._log.snapshot.index, last)
        if size < due_size:
            return
        if self._turn is None:
            due_index = self._retention.first_to_reach(due_size, last)
            self._turn = self._turn_from(max(due_index, first))
        index = self._turn
        if size >= due_size * _FULLNESS_MAX:
            index = min(index, self._retention.first_to_reach(due_size * _FULLNESS_MAX, last))
        if index <= last:
            # Of the snapshots that ``keepBytes`` of entries already follow, only the last is worth writing.
            self.capture_index = max(index, first, self._retention.last_to_discard(last))
            self._turn = None

    # --- steps --------------------------------------------------------------------------------------------------------

    def _prune(self, job: _Compaction, remove: Callable[[], None]) -> _Steps:
        yield remove
        return self._log.snapshot.index

    def _discard_waiting(self) -> _Steps:
        """Delete the waiting snapshot, if any, because writes leave no room for a third snapshot."""
        self.capture_index = 0
        if self._waiting is not None:
            discarded = [self._waiting]
            self._waiting = None
            yield self._log.discard_snapshot
            yield discarded.clear  # This closes the file, which is slow.
        return self._log.snapshot.index

    def _compact_now(self, job: _Compaction) -> _Steps:
        if job.replayed is not None:
            index, state = job.replayed
            if index != self.capture_index:
                return index  # A forced or received snapshot has come first.
            yield from self._discard_waiting()
        elif self._compact.discard:
            return (yield from self._discard_entries(job))
        elif self._waiting is not None and not job.force:
            # Keep the waiting snapshot. If each request replaced it, no snapshot might get old enough to be used.
            return self._waiting.index
        else:
            index, state = yield None  # This captures the state; see `_Steps`.
        return (yield from self._compact_from_state(job, index, state))

    def _discard_entries(self, job: _Compaction) -> _Steps:
        """Replace the oldest entries of a plain log with a marker."""
        if (refusal := self._refusal_to_discard()) is not None:
            self._reject(job, ConfigurationError(refusal))
        index = min(self._engine.last_applied, self._log.last_index)
        if not job.force:
            index = self._retention.last_to_discard(index)
        job.force = True  # Nothing is left to wait for.
        return (yield from self._compact_from_state(job, index, DISCARD_MARKER))

    def _compact_from_state(self, job: _Compaction, index: int, state: CapturedState | Exception) -> _Steps:
        if isinstance(state, BaseException):
            raise state
        if isinstance(state, ChunkStream):
            job.stream = state
        self._is_declined = state is None
        if state is None:
            if not job.futures:
                self._failure = _DECLINED
            self._retry_at = self._job_begun_at + _RETRY_DELAY
            reason = f"the log cannot be compacted: the state machine {NO_SNAPSHOT}"
            self._reject(job, ConfigurationError(reason), logging.ERROR)
        if self._is_obsolete(job, index):
            return self._log.snapshot.index
        self._captured_size = self._expected_size()
        reported_size = self._machine.snapshot_size()
        yield from self._discard_waiting()
        if job.rewrite or (self._is_automatic and not job.futures):
            # The state may have outgrown its estimated size. Abort the snapshot then, before it fills the disk.
            state = _limited(state, self._log.spare_size())
        snapshot_index = yield from self._write(job, index, state)
        self._saved_size = reported_size
        if job.rewrite and isinstance(self._log, FileLog):
            # Only an operator's request overrides ``keepFiles``. A scrub alone must not delete retained files.
            self._log.discard_damaged_file()
        return snapshot_index

    def _is_obsolete(self, job: _Compaction, index: int) -> bool:
        """Return whether the log's snapshot makes another one at ``index`` unnecessary."""
        current_index = self._log.snapshot.index
        return index < current_index or (index == current_index and not job.rewrite)

    def _pack_requests(self, index: int) -> Generator[Callable[[], Any] | None, Any, bytes]:
        """Return the request ids up to ``index``. There may be millions, so the copy spans several iterations."""
        requests = self._log.request_index
        parts = []
        last = -1
        while last < index:
            first = last + 1
            # The entries up to the prune index have no ids left, so they do not count toward this iteration's share.
            skipped_until = max(last, requests.prune_index(index))
            last = min(skipped_until + _IDS_PER_ITERATION, index)
            parts.append(requests.packed(last, first_index=first))
            yield lambda: None  # An empty background job lets the peer run an iteration.
        packed: bytes = yield lambda: b"".join(parts)
        return packed

    def _write(self, job: _Compaction, index: int, state: bytes | Iterable[bytes]) -> _Steps:
        """Write a snapshot, and compact the log with it unless that must wait."""
        context = yield from self._context_at(index)
        if self._is_obsolete(job, index):
            # The leader installed a later snapshot in the meantime.
            return self._log.snapshot.index
        write = self._log.begin_snapshot(index, context)
        snapshot = yield lambda: write(rechunk(state, self._make_throttle()))
        self._waiting = snapshot
        self._failure = None
        if job.install or self._ends_retention(job):
            self._retention.release(index)
        if not job.force and self._is_retained(index):
            return index
        reason = None if job.force else self._reason_to_wait(index)
        if reason is None:
            return (yield from self._replace_prefix(job, snapshot))
        logger.info("%s: the log cannot be compacted yet: %s", self._id, reason)
        return index

    def _install_waiting(self, job: _Compaction, snapshot: SnapshotBase) -> _Steps:
        """Replace the log prefix with a snapshot that may have waited for weeks, unless it is damaged by now."""
        is_intact = yield self._verify_waiting
        if not is_intact or self._is_superseded(snapshot.index):
            return (yield from self._discard_waiting())
        return (yield from self._replace_prefix(job, snapshot))

    def _verify_waiting(self) -> bool:
        """Return whether the waiting snapshot still matches its checksums. This runs in the background."""
        if not isinstance(self._log, FileLog | StoreLog):
            return True  # Other logs need not implement `find_snapshot`.
        try:
            found = self._log.find_snapshot()
        except StorageError as error:
            logger.warning("%s: the waiting snapshot is unreadable: %s", self._id, error)
            return False
        if found is not None:
            found.close()
        return found is not None

    def _replace_prefix(self, job: _Compaction, snapshot: SnapshotBase) -> _Steps:
        """Replace the log prefix with the snapshot."""
        try:
            commit = self._log.begin_compaction(snapshot)
        except ValueError as error:
            yield from self._discard_waiting()
            self._reject(job, ValueError(f"the snapshot up to entry {snapshot.index} cannot be used: {error}"))
        job.is_critical = True
        yield commit
        # Hold on to the old snapshot, so that the background thread can drop the last reference to it below.
        replaced = [self._log.snapshot]
        # The leader may have installed a later snapshot in the meantime.
        if snapshot.index >= self._log.snapshot.index:
            self._base = self._configuration_at(snapshot.index)
            self._engine.compact(snapshot)
            logger.info("%s: compacted the log up to entry %d", self._id, snapshot.index)
            self._host.on_compacted(snapshot.index)
        self._waiting = None
        index = self._log.snapshot.index
        # Dropping the last reference closes the file. That is slow, because the kernel then frees the file's blocks.
        yield replaced.clear
        if job.install:
            yield self._remove_external
        return index

    def _make_throttle(self) -> Callable[[], None]:
        """Return a function for `rechunk` that pauses the writer, so that the peer can use the disk and the GIL.

        The function raises ClosedError once the peer closes, which aborts the snapshot.
        """
        started_at = time.monotonic()
        pause_max = self._engine.limits.snapshot_pause_max

        def throttle() -> None:
            nonlocal started_at
            elapsed = time.monotonic() - started_at
            pause = 0.0
            if elapsed >= _WORK_MIN:
                pause = min(elapsed * _PAUSE_RATIO, pause_max)
            if self._closed.wait(pause):
                raise ClosedError(f"peer {self._id} is closed")
            if pause:
                started_at = time.monotonic()

        return throttle

    def _configuration_at(self, index: int) -> tuple[ClusterConfiguration, int]:
        """Like `configuration_at`, but tolerate damage to the latest CONFIG entry, which a snapshot is to replace."""
        try:
            return configuration_at(index, self._log, self._base)
        except StorageError:
            config_index = max((each for each in self._log.config_indexes() if each <= index), default=None)
            for loaded_index, configuration in self._engine.raft.configurations:
                if loaded_index == config_index:
                    return configuration, loaded_index
            raise

    def _context_at(self, index: int) -> Generator[Callable[[], Any] | None, Any, SnapshotContext]:
        """Collect what a snapshot stores besides the state: the configuration and the request ids at ``index``."""
        base_index, base_configuration = self._engine.raft.configurations.base
        if base_index == 0:
            # Refresh the base, because a peer that started without data learns the initial members only on admission.
            self._base = (base_configuration, 0)
        configuration, config_index = self._configuration_at(index)
        peers: PeersValue | None = configuration.to_value()
        configuration_before_log, _ = self._base
        if configuration is configuration_before_log and not self._engine.raft.is_configuration_known:
            # The previous snapshot had no configuration, so the new snapshot must omit it too.
            peers = None
            config_index = 0
        request_ids = yield from self._pack_requests(index)
        # Read this last, to account for ids that were evicted during the copy.
        expired_until = self._log.requests_expired_until
        is_zmqraft = not self._engine.zmq_raft_members()
        is_rewritten = index == self._log.snapshot.index
        return SnapshotContext(peers, config_index, request_ids, expired_until, is_zmqraft, is_rewritten)

    # --- external snapshots -------------------------------------------------------------------------------------------

    def _install(self, job: _Compaction) -> _Steps:
        """Compact the log with the external snapshot file."""
        try:
            header: tuple[int, int, int] = yield partial(SnapshotFile.peek, self._external_path)
            index, term, _ = header
            if (index, term) == (self._log.snapshot.index, self._log.snapshot.term):
                # Already installed: a crash prevented the deletion of the file.
                yield self._remove_external
                return index
            reason_to_wait = self._check_external(index, term, force=job.force)
            if reason_to_wait is not None:
                self._reject(job, ValueError(reason_to_wait), logging.DEBUG)
        except (FileNotFoundError, NotADirectoryError):
            self._reject(job, FileNotFoundError(f"no snapshot found at {self._external_path}"), logging.DEBUG)
        except (OSError, StorageError, ValueError) as error:
            self._reject(job, error)
        yield from self._discard_waiting()
        return (yield from self._write(job, index, self._external_chunks(index)))

    def _external_chunks(self, index: int) -> Iterator[bytes]:
        with contextlib.closing(SnapshotFile.open(self._external_path)) as external:
            if external.index != index:
                raise StorageError(f"{self._external_path} changed during the installation; retrying")
            yield from external.chunks(_CHUNK_SIZE)

    def _check_external(self, index: int, term: int, *, force: bool) -> str | None:
        """Return why the external snapshot must wait, or None. Raise ValueError if it can never be installed."""
        log = self._log
        label = f"{self._external_path} (index {index})"
        if index <= log.snapshot.index:
            raise ValueError(f"{label} is not newer than the log's snapshot (index {log.snapshot.index})")
        if index > self._engine.last_applied:
            return f"{label} must wait until the applied index exceeds {self._engine.last_applied}"
        if (log_term := log.term_at(index)) != term:
            raise ValueError(f"{label} belongs to another log: it has term {term}, but the log has term {log_term}")
        reason = None if force else self._reason_to_wait(index)
        if reason is not None:
            return f"{label} must wait: {reason}"
        return None

    def _remove_external(self) -> None:
        with contextlib.suppress(OSError):
            self._external_path.unlink()


def next_turn(member: str, members: Collection[str], index: int, interval: int) -> int:
    """Return a member's first turn from ``index`` on, for a snapshot that is due after ``interval`` entries.

    The wait is at most a quarter of the interval. Turns are multiples of a power of two, and their remainder by an odd
    number identifies the member. So two members are at least a step apart, even if their intervals differ.
    """
    modulus = len(members) | 1
    step_max = interval // (4 * modulus)
    if member not in members or modulus == 1 or step_max == 0:
        return index
    step = 1 << (step_max.bit_length() - 1)
    rank = sorted(members).index(member)
    multiples = itertools.count(index + -index % step, step)
    return next(turn for turn in multiples if turn % modulus == rank)


def _limited(state: bytes | Iterable[bytes], size_max: float) -> Iterator[bytes]:
    """Yield snapshot data, but raise OSError before it fills the disk, which would stop the peer."""
    chunks = [bytes(state)] if isinstance(state, (bytes, bytearray, memoryview)) else state
    size = 0
    for chunk in chunks:
        size += len(chunk)
        if size > size_max:
            raise OSError(errno.ENOSPC, f"it needs more than the {size_max:,.0f} available bytes; enlarge the disk")
        yield chunk


def rechunk(state: bytes | Iterable[bytes], throttle: Callable[[], None] = lambda: None) -> Iterator[bytes]:
    """Regroup snapshot data into chunks of a suitable size for one write, calling ``throttle`` frequently."""
    buffer = bytearray()
    chunks = [state] if isinstance(state, (bytes, bytearray, memoryview)) else state
    for chunk in chunks:
        for start in range(0, len(chunk), _CHUNK_SIZE):
            part = chunk
            if len(chunk) > _CHUNK_SIZE:
                part = chunk[start : start + _CHUNK_SIZE]
            if len(buffer) + len(part) > _CHUNK_SIZE:
                yield bytes(buffer)
                buffer.clear()
                throttle()
            buffer += part
        throttle()
    if buffer:
        yield bytes(buffer)


def configuration_at(
    index: int, log: LogBase, base: tuple[ClusterConfiguration, int]
) -> tuple[ClusterConfiguration, int]:
    """Return the configuration that is in effect at a committed ``index``, and the index of its entry.

    ``base`` is the same pair for the time before the log's first entry.
    """
    for config_index in reversed(log.config_indexes()):
        if config_index <= index:
            batch = log.read(config_index, config_index, 0)  # One entry is read despite the size limit.
            peers = decode_json(batch.payload(0))
            return ClusterConfiguration.from_value(peers), config_index
    _, base_index = base
    if base_index != 0:
        return base
    # If the peer started without data, the base is only its ``peers`` setting, which may have been edited. The first
    # membership change in the log is a better source, because a joint configuration also lists the old members.
    config_indexes = log.config_indexes()
    if config_indexes:
        change, _ = configuration_at(config_indexes[0], log, base)
        # An entry without old members is no such change; `zmqraft data recover` may have written it.
        if change.old is not None:
            return ClusterConfiguration(change.old), 0
    return base
