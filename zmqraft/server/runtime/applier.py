"""Passes committed entries to the state machine, in the peer's thread or in a separate thread.

Batches are applied in order, exactly once, and nothing is applied after a failure. A slow state machine in a separate
thread does not stall the peer: the peer stops submitting while the bounded queue is full.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections.abc import Callable, Iterable
from typing import Any

from zmqraft.api import LogBase, SnapshotBase, StateMachineBase
from zmqraft.errors import PeerFailedError, StorageError, shown
from zmqraft.protocol import EntryBatch, LogEntry
from zmqraft.protocol.request_id import request_id_to_base64
from zmqraft.server.engine.exclusive import ExclusiveStateMachine
from zmqraft.server.engine.status import SECONDS, Histogram
from zmqraft.server.runtime.background_thread import BackgroundThread
from zmqraft.server.runtime.local_updates import LocalUpdates

#: The result of `StateMachineBase.snapshot`: the state at one point in time.
CapturedState = bytes | Iterable[bytes] | None
#: Called with the last applied index and the state at that index, or the exception that the state machine raised.
CaptureHandler = Callable[[int, CapturedState | BaseException], None]

#: Maximum number of batches queued for the state machine.
_QUEUE_MAX = 16
#: Seconds that a closing peer waits for the state machine to finish applying entries.
_CLOSE_TIMEOUT = 30.0

logger = logging.getLogger(__name__)


def restore_state(machine: StateMachineBase, snapshot: SnapshotBase) -> None:
    """Restore a state machine from a snapshot if it is behind the snapshot's index."""
    if machine.last_applied < snapshot.index:
        machine.restore(snapshot)


def restore_at_startup(machine: StateMachineBase, log: LogBase) -> SnapshotBase:
    """Restore a state machine from the newest usable snapshot.

    An exclusive state machine defers compactions to retain history, which it need not replay. The log still has every
    entry after its own snapshot, so nothing depends on the deferred one.

    Returns:
        The deferred snapshot if it was restored, and otherwise that of the log.
    """
    if isinstance(machine, ExclusiveStateMachine):
        try:
            deferred = log.find_snapshot()
            # With the same term, the log has the same entries up to there (Log Matching Property).
            if deferred is not None and log.term_at(deferred.index) == deferred.term and machine.try_restore(deferred):
                return deferred
        except StorageError as error:
            logger.warning("replaying the log, because its newest snapshot is unreadable: %s", error)
    restore_state(machine, log.snapshot)
    return log.snapshot


def explain_failure(error: Exception, first_index: int, last_index: int) -> PeerFailedError:
    """Return the error for a state machine that has raised ``error`` on a range of entries.

    The traceback usually shows which entry the state machine was handling.
    """
    where = f"entry {first_index}" if first_index == last_index else f"the entries {first_index} to {last_index}"
    for frame, _ in reversed([*traceback.walk_tb(error.__traceback__)]):
        entries = [value for value in frame.f_locals.values() if type(value) is LogEntry]
        if entries := [entry for entry in entries if first_index <= entry.index <= last_index]:
            entry = max(entries, key=lambda each: each.index)
            where += "" if first_index == last_index else f", probably on entry {entry.index}"
            where += f" (type {entry.type.name}, request id {request_id_to_base64(entry.request_id)})"
            break
    return PeerFailedError(f"the state machine failed on {where}: {shown(error)}. If this recurs, fix its code")


class Applier:
    """Passes entries to a state machine, in the caller's thread or in a separate applier thread.

    Args:
        state_machine: Applies the entries.
        local_updates: Receives the results, in the applying thread.
        last_index: The last index that is already applied.
        on_applied: Called in the applying thread with the last applied index.
        on_error: Called once, in the applier thread, if the state machine fails there.
        thread_name: The name of the applier thread. If empty, no thread is started, and `submit` and `restore` raise
            the state machine's exceptions.
    """

    def __init__(
        self,
        state_machine: StateMachineBase,
        local_updates: LocalUpdates,
        last_index: int,
        on_applied: Callable[[int], None],
        on_error: Callable[[BaseException], None] = lambda error: None,
        thread_name: str = "",
    ) -> None:
        self._state_machine = state_machine
        self._local_updates = local_updates
        self._last_index = last_index
        self._on_applied = on_applied
        self._on_error = on_error
        self._thread = BackgroundThread(thread_name) if thread_name else None
        self._has_failed = False
        #: The time spent applying each batch.
        self.seconds = Histogram(SECONDS)

    @property
    def has_capacity(self) -> bool:
        """Whether `submit` may be called."""
        return self._thread is None or self._thread.queued_count < _QUEUE_MAX

    def in_applier_thread(self) -> bool:
        """Return whether the caller runs in the thread that `close` joins."""
        return self._thread is not None and self._thread.is_current()

    def submit(self, batch: EntryBatch, term: int, *, inline: bool = False) -> None:
        """Apply a batch. With ``inline``, apply it in the calling thread; the applier thread must then be idle."""
        if inline:
            self._apply(batch, term)
        else:
            self._run(self._apply, batch, term)

    def restore(self, snapshot: SnapshotBase) -> None:
        """Restore the state machine from a snapshot, after all previously submitted batches."""
        self._run(self._restore, snapshot)

    def capture_snapshot(self, on_captured: CaptureHandler) -> None:
        """Request a snapshot between two batches. ``on_captured`` is called in the applying thread."""
        self._run(self._capture_snapshot, on_captured)

    def close(self) -> None:
        """Apply the submitted batches and stop. Idempotent."""
        if self._thread is not None and not self._thread.close(_CLOSE_TIMEOUT):
            logger.error(
                "the state machine did not finish applying entries within %g s; closing anyway", _CLOSE_TIMEOUT
            )

    def _run(self, step: Callable[..., None], *arguments: Any) -> None:
        if self._thread is None:
            step(*arguments)
        else:
            self._thread.submit(lambda: None if self._has_failed else step(*arguments), on_error=self._fail)

    def _fail(self, error: BaseException) -> None:
        self._has_failed = True
        self._on_error(error)

    def _apply(self, batch: EntryBatch, term: int) -> None:
        started_at = time.perf_counter()
        try:
            results = self._state_machine.apply_entries(batch, term)
        except StorageError:
            raise
        except Exception as error:
            raise explain_failure(error, batch.first_index, batch.last_index) from error
        self.seconds.add(time.perf_counter() - started_at)
        if results is not None and len(results) != len(batch):
            raise ValueError(f"the state machine returned {len(results)} results for {len(batch)} entries")
        self._last_index = batch.last_index
        self._local_updates.on_apply(batch, results)
        self._on_applied(batch.last_index)

    def _restore(self, snapshot: SnapshotBase) -> None:
        restore_state(self._state_machine, snapshot)
        self._last_index = snapshot.index
        self._local_updates.on_restore(snapshot.index)
        self._on_applied(snapshot.index)

    def _capture_snapshot(self, on_captured: CaptureHandler) -> None:
        state: CapturedState | BaseException
        try:
            state = self._state_machine.snapshot()
        except Exception as error:
            state = error
        on_captured(self._last_index, state)
