"""Compacts the log (section 7 of the paper): when the settings say so, on request, or with a snapshot from a file.

A compaction has these steps. The peer serves its clients all the time:

1. The state machine returns a view of its state, between two batches, in the thread that applies entries.
2. A background thread writes the view to a snapshot, with the configuration and the request ids at its index.
3. If a consumer still needs entries, the snapshot waits, unless the log has grown too large. If a member may be a peer
   of zmq-raft, the snapshot waits until all request ids up to its index may be forgotten (the
   prune index), even after a restart. Such a peer does not get the ids with the snapshot, and could apply a repeated
   update twice. A forced compaction does not wait.
4. The snapshot is renamed into place in the background, and then the first index of the log moves up.
5. Files that are no longer needed are deleted in the background, if the settings say so.

A snapshot from a file is copied in step 2 instead of a view. There is one compaction at a time. If a snapshot cannot be
written, the peer goes on. Only a failure in step 4 or 5 stops the peer, because then the state of the disk is unknown.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NoReturn, Protocol, TypeVar

from zmqraft.api import LogBase, PeersValue, SnapshotBase, SnapshotContext
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import ClosedError, ConfigurationError, StorageError
from zmqraft.protocol import decode_json
from zmqraft.server.config.settings import Settings
from zmqraft.server.engine.engine import Engine
from zmqraft.server.runtime.applier import ViewHandler
from zmqraft.storage import SnapshotFile

__all__ = ["CompactionHost", "Compactor", "configuration_at", "pieces_of"]

logger = logging.getLogger(__name__)

#: How often to check whether there is something to do, in seconds. The check waits for a turn that happens anyway, but
#: not longer than this time once more.
_CHECK_INTERVAL = 1.0
#: After a snapshot has failed, the next one by settings starts after this many seconds.
_RETRY_DELAY = 60.0
#: A snapshot is written in pieces of this many bytes. After at least the given seconds of work there is a pause: as
#: long as the work took, times the ratio, but not longer than `Limits.snapshot_pause_max`.
_PIECE_SIZE = 1 << 18
_WORK_MIN = 0.0005
_PAUSE_RATIO = 2.0
#: The request ids of this many entries are copied at once, which takes about a millisecond.
_IDS_AT_ONCE = 32768

_Result = TypeVar("_Result")


class CompactionHost(Protocol):
    """What a `Compactor` needs from the peer. All callbacks are called in the peer's thread."""

    def take_view(self, on_view: ViewHandler) -> None:
        """See `Applier.take_view`."""

    def in_background(
        self,
        work: Callable[[], _Result],
        on_done: Callable[[_Result], None],
        on_error: Callable[[BaseException], None],
    ) -> None:
        """Run ``work`` in the background, after earlier work, and then call one of the two callbacks."""

    def compacted(self, index: int) -> None:
        """Note that the log now begins after ``index``."""


class _NotYetError(ValueError):
    """A snapshot cannot be installed yet."""


class _RefusedError(Exception):
    """A job cannot be done, for the reason in ``__cause__``, which was reported."""


@dataclass(slots=True)
class _Job:
    """One compaction, and the futures that wait for it. With ``force``, it does not wait for the prune index."""

    force: bool = False
    #: Use the snapshot file at ``data.compact.install`` instead of the state machine.
    install: bool = False
    futures: list[Future[int]] = field(default_factory=list)
    #: Whether a failure now would leave the disk in an unknown state, so that the peer must stop.
    is_critical: bool = False

    def fail(self, error: BaseException) -> None:
        for future in self.futures:
            future.set_exception(error)
        self.futures.clear()


#: The steps of a job, in the peer's thread. They yield work for the background, or None to get the state machine's last
#: index and its view. They return the index of the snapshot.
_Steps = Generator["Callable[[], Any] | None", Any, int]


class Compactor:
    """Runs the compactions of one peer. Use it in the peer's thread, except `request` and `close`."""

    def __init__(self, settings: Settings, engine: Engine, log: LogBase) -> None:
        """Call this before the engine's first turn."""
        self._id = settings.id
        self._compact = settings.data.compact
        self._dropped_path = settings.data.compact_install_path
        self._engine = engine
        self._log = log
        # The configuration below the first entry of the log.
        index, configuration = engine.raft.configurations.base
        self._base = (configuration, index)
        self._host: CompactionHost
        # A complete snapshot that waits for the prune index.
        self._waiting: SnapshotBase | None = None
        self._searched = False
        # The job under way.
        self._job: _Job | None = None
        self._check_at = -math.inf
        self._retry_at = -math.inf
        # Whether the state machine does not support snapshots.
        self._has_none = False
        # The last log message about the snapshot in the file.
        self._said = ""
        self._lock = threading.Lock()
        self._requests: deque[_Job] = deque()
        self._closed = threading.Event()

    def attach(self, host: CompactionHost) -> None:
        """Set the host. Call this before `tick`."""
        self._host = host

    def snapshot_installed(self) -> None:
        """Note that a leader's snapshot has replaced the log."""
        context = self._log.snapshot.context
        if context.peers is not None:
            self._base = (ClusterConfiguration.from_value(context.peers), context.peers_index)
        else:
            index, configuration = self._engine.raft.configurations.base
            self._base = (configuration, min(index, self._log.snapshot.index))
        if self._waiting is not None and self._waiting.index <= self._log.snapshot.index:
            self._waiting = None

    # --- from any thread ----------------------------------------------------------------------------------------------

    def request(self, *, force: bool, install: bool) -> Future[int]:
        """Request a compaction, with the state machine or, if ``install`` is set, with the dropped snapshot."""
        future: Future[int] = Future()
        future.set_running_or_notify_cancel()
        with self._lock:
            if self._closed.is_set():
                future.set_exception(ClosedError(f"peer {self._id} is closed"))
            else:
                self._requests.append(_Job(force, install, [future]))
        return future

    def close(self) -> None:
        """Abort a snapshot that is being written, and end all futures with ClosedError. May be called twice.

        Another thread may call this only after the peer's thread has ended.
        """
        with self._lock:
            self._closed.set()
            jobs = [*self._requests, *([self._job] if self._job is not None else [])]
            self._requests.clear()
        for job in jobs:
            job.fail(ClosedError(f"peer {self._id} is closed"))

    # --- time ---------------------------------------------------------------------------------------------------------

    def tick(self, now: float) -> float:
        """Begin what is due. Returns when to call this again at the latest, unless there is a request before."""
        if not self._engine.raft.is_admitted:
            return math.inf  # It does not know the members, which belong in a snapshot.
        if self._job is None and (self._requests or now >= self._check_at):
            self._check_at = now + _CHECK_INTERVAL
            self._engine.set_compaction_blocker(self._reason_to_wait())
            self._begin_next(now)
        return math.inf if self._job is not None else self._check_at + _CHECK_INTERVAL

    def _begin_next(self, now: float) -> None:
        waiting = self._waiting
        if not self._searched:
            self._begin(_Job(), self._find)
        elif self._requests:
            with self._lock:
                job = self._requests.popleft()
            self._begin(job, self._install if job.install else self._compact_with_view)
        elif waiting is not None and self._why_wait(waiting.index) is None:
            self._begin(_Job(), partial(self._place, snapshot=waiting))
        elif waiting is None and self._is_due(now):
            self._begin(_Job(), self._compact_with_view)
        elif (remove := self._log.begin_prune(self._compact.keep_files)) is not None:
            self._begin(_Job(is_critical=True), partial(self._prune, remove=remove))
        elif self._compact.watch:
            self._begin(_Job(install=True), self._install)

    def _begin(self, job: _Job, make_steps: Callable[[_Job], _Steps]) -> None:
        self._job = job
        steps = make_steps(job)
        self._go_on(job, steps, partial(next, steps))

    def _go_on(self, job: _Job, steps: _Steps, resume: Callable[[], Callable[[], Any] | None]) -> None:
        """Continue a job until it needs something from another thread, or ends."""
        try:
            work = resume()
        except StopIteration as end:
            self._job = None
            # There may be something else to do.
            self._check_at = -math.inf
            for future in job.futures:
                future.set_result(end.value)
        except _RefusedError as error:
            self._job = None
            job.fail(error.__cause__ or error)
        except BaseException as error:
            if not job.is_critical and not job.futures:
                logger.error("%s: cannot write a snapshot: %s", self._id, error, exc_info=error)
                self._retry_at = self._check_at - _CHECK_INTERVAL + _RETRY_DELAY
            self._job = None
            job.fail(error)
            if job.is_critical:
                raise
        else:
            if work is None:
                self._host.take_view(lambda *view: self._go_on(job, steps, partial(steps.send, view)))
            else:
                self._host.in_background(
                    work,
                    lambda result: self._go_on(job, steps, partial(steps.send, result)),
                    lambda error: self._go_on(job, steps, partial(steps.throw, error)),
                )

    def _refuse(self, job: _Job, error: Exception, level: int = logging.WARNING) -> NoReturn:
        """Give up a job. If nobody waits for it, log the reason, but not twice in a row."""
        if not job.futures and str(error) != self._said:
            self._said = str(error)
            logger.log(level, "%s: %s", self._id, error)
        raise _RefusedError from error

    def _reason_to_wait(self) -> str | None:
        """Return why the log cannot be compacted yet, or None if it can."""
        # The members are asked even if no snapshot waits, so that the answer is known when it is needed.
        self._engine.zmq_raft_members()
        if self._has_none:
            return "the state machine does not take snapshots"
        return None if self._waiting is None else self._why_wait(self._waiting.index)

    def _why_wait(self, index: int) -> str | None:
        """Return why a snapshot up to ``index`` must not replace the entries yet, or None if it may."""
        if index > self._engine.last_applied:
            return f"the state machine must apply the entries up to {index} first"
        if behind := self._consumers_before(index):
            return f"{' and '.join(behind)} must read the entries up to {index} first"
        if index > self._log.prune_index and (foreign := self._engine.zmq_raft_members()):
            names = " and ".join(foreign)
            return f"the request ids up to entry {index} must be forgotten first, because {names} may run zmq-raft"
        return None

    def _consumers_before(self, index: int) -> list[str]:
        """Return the consumers that need entries up to ``index``, or none if the log has grown too large for that."""
        behind = [name for name, at in self._engine.raft.configuration.consumers if at < index]
        if behind and self._log.size_between(self._log.first_index, index) >= self._compact.consumer_bytes_max:
            return []
        return behind

    def _is_due(self, now: float) -> bool:
        compact, log, applied = self._compact, self._log, self._engine.last_applied
        if self._has_none or now < self._retry_at or applied <= log.snapshot.index:
            return False
        if compact.after_entries is not None and applied - log.snapshot.index >= compact.after_entries:
            return True
        return compact.after_bytes is not None and log.size_between(log.first_index, applied) >= compact.after_bytes

    # --- the steps ----------------------------------------------------------------------------------------------------

    def _find(self, job: _Job) -> _Steps:
        """Look for a snapshot from before the restart that has not replaced its entries yet."""
        snapshot = yield self._log.find_snapshot
        self._searched = True
        if snapshot is not None and snapshot.index > self._log.snapshot.index:
            self._waiting = snapshot
        return self._log.snapshot.index

    def _prune(self, job: _Job, remove: Callable[[], None]) -> _Steps:
        yield remove
        return self._log.snapshot.index

    def _compact_with_view(self, job: _Job) -> _Steps:
        if self._waiting is not None and not job.force:
            # If a new snapshot replaced it each time, none would ever be old enough.
            return self._waiting.index
        index, view = yield None
        if isinstance(view, BaseException):
            raise view
        if view is None:
            self._has_none = True
            reason = "the log cannot be compacted: the state machine does not implement snapshot()"
            self._refuse(job, ConfigurationError(reason), logging.ERROR)
        if index <= self._log.snapshot.index:
            return self._log.snapshot.index
        return (yield from self._write(job, index, view))

    def _pack_requests(self, index: int) -> Generator[Callable[[], Any] | None, Any, bytes]:
        """Return the request ids up to ``index``. The peer takes turns in between, because there may be millions."""
        requests, parts, last = self._log.request_index, [], -1
        while last < index:
            first, last = last + 1, min(max(last, requests.prune_index(index)) + _IDS_AT_ONCE, index)
            parts.append(requests.packed(last, -1, first))
            yield lambda: None
        packed: bytes = yield lambda: b"".join(parts)
        return packed

    def _write(self, job: _Job, index: int, view: bytes | Iterable[bytes]) -> _Steps:
        context = yield from self._context_at(index)
        if index <= self._log.snapshot.index:
            # Meanwhile, the leader has installed a later one.
            return self._log.snapshot.index
        write = self._log.begin_snapshot(index, context)
        snapshot = yield lambda: write(pieces_of(view, self._rest()))
        self._waiting = snapshot
        if job.force or (reason := self._why_wait(index)) is None:
            return (yield from self._place(job, snapshot))
        logger.info("%s: the log cannot be compacted yet: %s", self._id, reason)
        return index

    def _place(self, job: _Job, snapshot: SnapshotBase) -> _Steps:
        """Put the snapshot in place of the entries."""
        try:
            place = self._log.begin_compaction(snapshot)
        except ValueError as error:
            self._waiting = None
            self._refuse(job, ValueError(f"the snapshot up to entry {snapshot.index} cannot be used: {error}"))
        for name, at in self._engine.raft.configuration.consumers:
            if at < snapshot.index:
                logger.warning(
                    "%s: deleting the entries %d to %d, which the consumer %s has not read",
                    self._id,
                    max(at + 1, self._log.first_index),
                    snapshot.index,
                    name,
                )
        job.is_critical = True
        yield place
        # Meanwhile, the leader may have installed a later snapshot.
        if snapshot.index > self._log.snapshot.index:
            self._base = configuration_at(snapshot.index, self._log, self._base)
            self._engine.compact(snapshot)
            logger.info("%s: compacted the log up to entry %d", self._id, snapshot.index)
            self._host.compacted(snapshot.index)
        self._waiting = None
        index = self._log.snapshot.index
        if job.install:
            yield self._remove_dropped
        return index

    def _rest(self) -> Callable[[], None]:
        """Return a function for `pieces_of` that pauses, so that others can use the disk and the interpreter.

        It raises ClosedError if the peer stops.
        """
        began, pause_max = time.monotonic(), self._engine.limits.snapshot_pause_max

        def rest() -> None:
            nonlocal began
            worked = time.monotonic() - began
            pause = min(worked * _PAUSE_RATIO, pause_max) if worked >= _WORK_MIN else 0.0
            if self._closed.wait(pause):
                raise ClosedError(f"peer {self._id} is closed")
            if pause:
                began = time.monotonic()

        return rest

    def _context_at(self, index: int) -> Generator[Callable[[], Any] | None, Any, SnapshotContext]:
        at, configuration = self._engine.raft.configurations.base
        if at == 0:
            # A peer that has started without data learns the first members only when it is admitted.
            self._base = (configuration, 0)
        configuration, at = configuration_at(index, self._log, self._base)
        peers: PeersValue | None = configuration.to_value()
        if configuration is self._base[0] and not self._engine.raft.is_configuration_known:
            # The last snapshot came without a configuration, so the next one must not claim to have one.
            peers, at = None, 0
        request_ids = yield from self._pack_requests(index)
        # Ids that were forgotten meanwhile may be missing.
        forgotten_until = self._log.requests_forgotten_until
        return SnapshotContext(peers, at, request_ids, forgotten_until, is_zmqraft=not self._engine.zmq_raft_members())

    # --- a snapshot from a file ---------------------------------------------------------------------------------------

    def _install(self, job: _Job) -> _Steps:
        try:
            found: tuple[int, int, int] = yield partial(SnapshotFile.peek, self._dropped_path)
            index, term, _ = found
            if (index, term) == (self._log.snapshot.index, self._log.snapshot.term):
                # A crash has prevented its removal.
                yield self._remove_dropped
                return index
            self._check_dropped(index, term, force=job.force)
        except (FileNotFoundError, NotADirectoryError):
            self._refuse(job, FileNotFoundError(f"there is no snapshot at {self._dropped_path}"), logging.DEBUG)
        except (OSError, StorageError, ValueError) as error:
            self._refuse(job, error, logging.DEBUG if isinstance(error, _NotYetError) else logging.WARNING)
        return (yield from self._write(job, index, self._dropped_chunks(index)))

    def _dropped_chunks(self, index: int) -> Iterator[bytes]:
        with contextlib.closing(SnapshotFile.open(self._dropped_path)) as dropped:
            if dropped.index != index:
                raise StorageError(f"{self._dropped_path} has changed in the meantime; trying again")
            yield from dropped.chunks(_PIECE_SIZE)

    def _check_dropped(self, index: int, term: int, *, force: bool) -> None:
        """Raise ValueError if the snapshot in the file cannot be installed, or _NotYetError if it must wait."""
        log, where = self._log, f"{self._dropped_path} (index {index})"
        if index <= log.snapshot.index:
            raise ValueError(f"{where} is not newer than the log's snapshot (index {log.snapshot.index})")
        if index > self._engine.last_applied:
            raise _NotYetError(f"{where} must wait until this peer has applied more than {self._engine.last_applied}")
        if (own_term := log.term_at(index)) != term:
            raise ValueError(f"{where} belongs to another log: its last entry has term {term}, here it has {own_term}")
        if not force and (reason := self._why_wait(index)) is not None:
            raise _NotYetError(f"{where} must wait: {reason}")

    def _remove_dropped(self) -> None:
        with contextlib.suppress(OSError):
            self._dropped_path.unlink()


def pieces_of(view: bytes | Iterable[bytes], rest: Callable[[], None] = lambda: None) -> Iterator[bytes]:
    """Split a state machine's snapshot into pieces that are large enough, and not too large, for one write.

    ``view`` is one bytes object or chunks of any size. ``rest`` is called often in between.
    """
    buffer = bytearray()
    for chunk in [view] if isinstance(view, (bytes, bytearray, memoryview)) else view:
        for start in range(0, len(chunk), _PIECE_SIZE):
            part = chunk[start : start + _PIECE_SIZE] if len(chunk) > _PIECE_SIZE else chunk
            if len(buffer) + len(part) > _PIECE_SIZE:
                yield bytes(buffer)
                buffer.clear()
                rest()
            buffer += part
        rest()
    if buffer:
        yield bytes(buffer)


def configuration_at(
    index: int, log: LogBase, base: tuple[ClusterConfiguration, int]
) -> tuple[ClusterConfiguration, int]:
    """Return the last configuration in the log at or below ``index``, and the index of its entry.

    ``index`` must be committed. ``base`` is the configuration below the first entry of the log.
    """
    for at in reversed(log.config_indexes()):
        if at <= index:
            return ClusterConfiguration.from_value(decode_json(log.read(at, at, 0).payload(0))), at
    if base[1] == 0 and (later := log.config_indexes()):
        # A peer that has started without data has only its own list as the base, which may have been edited.
        change, _ = configuration_at(later[0], log, base)
        if change.is_joint or change.consumers:  # Otherwise, `zmqraft recover` may have written it.
            return ClusterConfiguration(change.old or change.peers), 0
    return base
