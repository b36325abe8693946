"""Passes committed entries to the user's state machine, in the peer's thread or in a separate one.

Batches are applied in order, each once. After a failure, nothing more is applied. A slow state machine in a separate
thread does not hold up the peer, because the queue in between is bounded.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.protocol import EntryBatch
from zmqraft.server.engine.status import SECONDS, Histogram
from zmqraft.server.runtime.background_thread import BackgroundThread
from zmqraft.server.runtime.local_updates import LocalUpdates

#: What `StateMachineBase.snapshot` returns.
View = bytes | Iterable[bytes] | None
#: Called with the index of the last entry applied, and the state machine's view of its state at that index. If the
#: state machine raised an exception, that takes the place of the view.
ViewHandler = Callable[[int, View | BaseException], None]

#: Maximum number of batches queued for a slow state machine.
_QUEUE_MAX = 16
#: How long a peer that is being closed waits for a state machine that is still applying entries, in seconds.
_CLOSE_TIMEOUT = 30.0

logger = logging.getLogger(__name__)


def restore_state(machine: StateMachineBase, snapshot: SnapshotBase) -> None:
    """Restore a state machine from a snapshot if it has applied less than that. Passes on exceptions of `restore`."""
    if machine.last_applied < snapshot.index:
        machine.restore(snapshot)


class Applier:
    """Passes entries to a state machine, in the caller's thread or in one of its own."""

    def __init__(
        self,
        state_machine: StateMachineBase,
        local_updates: LocalUpdates,
        last_index: int,
        on_applied: Callable[[int], None],
        on_error: Callable[[BaseException], None] | None = None,
        thread_name: str = "",
    ) -> None:
        """``last_index`` is the index of the last entry that is already applied. ``local_updates`` gets what the state
        machine returns, and ``on_applied`` the index of the last entry applied, both in the thread that applies.

        With ``thread_name``, that is a separate thread. If the state machine fails there, ``on_error`` is called once,
        in that thread. Otherwise, `submit` and `restore` raise the exception.
        """
        self._state_machine = state_machine
        self._local_updates = local_updates
        self._last_index = last_index
        self._on_applied = on_applied
        self._on_error = on_error
        self._thread = BackgroundThread(thread_name) if thread_name else None
        self._has_failed = False
        #: How long the state machine took for each batch.
        self.seconds = Histogram(SECONDS)

    @property
    def has_capacity(self) -> bool:
        """Whether `submit` may be called."""
        return self._thread is None or self._thread.queued_count < _QUEUE_MAX

    def submit(self, batch: EntryBatch, term: int) -> None:
        """Apply a batch."""
        self._run(self._apply, batch, term)

    def restore(self, snapshot: SnapshotBase) -> None:
        """Restore the state machine from a snapshot, after the batches that were submitted before."""
        self._run(self._restore, snapshot)

    def take_view(self, on_view: ViewHandler) -> None:
        """Ask the state machine for a snapshot between two batches.

        ``on_view`` is called in the thread that applies.
        """
        self._run(self._take_view, on_view)

    def close(self) -> None:
        """Apply what was submitted, then stop. May be called twice."""
        if self._thread is not None and not self._thread.close(_CLOSE_TIMEOUT):
            logger.error(
                "the state machine did not finish applying entries within %g s; closing without it", _CLOSE_TIMEOUT
            )

    def _run(self, step: Callable[..., None], *arguments: Any) -> None:
        if self._thread is None:
            step(*arguments)
        else:
            self._thread.submit(partial(self._run_unless_failed, step, *arguments), on_error=self._fail)

    def _run_unless_failed(self, step: Callable[..., None], *arguments: Any) -> None:
        if not self._has_failed:
            step(*arguments)

    def _fail(self, error: BaseException) -> None:
        self._has_failed = True
        if self._on_error is not None:
            self._on_error(error)

    def _apply(self, batch: EntryBatch, term: int) -> None:
        began = time.perf_counter()
        results = self._state_machine.apply_entries(batch, term)
        self.seconds.add(time.perf_counter() - began)
        if results is not None and len(results) != len(batch):
            raise ValueError(f"the state machine returned {len(results)} results for {len(batch)} entries")
        self._last_index = batch.last_index
        self._local_updates.applied(batch, results)
        self._on_applied(batch.last_index)

    def _restore(self, snapshot: SnapshotBase) -> None:
        restore_state(self._state_machine, snapshot)
        self._last_index = snapshot.index
        self._local_updates.restored(snapshot.index)
        self._on_applied(snapshot.index)

    def _take_view(self, on_view: ViewHandler) -> None:
        view: View | BaseException
        try:
            view = self._state_machine.snapshot()
        except Exception as error:
            view = error
        on_view(self._last_index, view)
