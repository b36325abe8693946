"""`LocalCopy`, one process's copy of the committed state. It applies the entries of the log, and verifies each one."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import NamedTuple

from zmqraft._logging import get_logger
from zmqraft.errors import ReplicaFailedError
from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.replicated.messages import Position
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.records import Store

logger = get_logger(__name__)


class State(NamedTuple):
    """A version of the store, and the position of the last log entry that it includes."""

    position: Position = Position()
    store: Store = Store({})


class LocalCopy:
    """A copy of the committed state, to which log entries are applied in order.

    If an entry does not match the state, the copy *fails*: it keeps its last verified state until its owner repairs
    it with a copy of the leader's state. The methods are thread-safe, because several threads take part in a repair.

    ``on_change`` is called after ``state`` or ``failure`` has changed, in the thread that changed it.
    """

    def __init__(self, name: str, on_change: Callable[[], None]) -> None:
        #: The latest verified state.
        self.state = State()
        #: The reason why the local copy has failed, or None. No entry is applied until `replace` clears the failure.
        self.failure: str | None = None
        self.failure_count = 0
        self._name = name
        self._on_change = on_change
        self._lock = threading.Lock()

    def apply(self, batch: EntryBatch, known: Mapping[tuple[int, int], Store] = {}) -> None:
        """Apply the new entries of a batch. Do nothing after a failure, or if earlier entries are missing.

        On the leader, the executor has already computed the store after each of its entries. ``known`` maps
        the term and index of an entry to that store, so that the entry need not be applied again.

        Raises:
            NotSupportedError: An entry has another format. The state is unchanged, and the owner must stop.
        """
        with self._lock:
            position, store = self.state
            term = position.term
            index = position.log_index
            if self.failure is not None:
                return
            has_next_entry = batch.first_index <= index + 1 <= batch.last_index
            if not has_next_entry:
                return
            try:
                for offset in range(index + 1 - batch.first_index, len(batch)):
                    entry_term = batch.term(offset)
                    if batch.type(offset) == EntryType.STATE:
                        computed = known.get((entry_term, index + 1))
                        if computed is not None:
                            store = computed
                        else:
                            store = entries.apply(store, entry_term, batch.payload(offset))
                    term = entry_term
                    index += 1
            except ReplicaFailedError as error:
                self._record_failure(f"cannot apply entry {index + 1}: {error}")
            self.state = State(Position(store.origin, term, index), store)
        self._on_change()

    def replace(self, state: State, *, force: bool) -> None:
        """Install a snapshot and clear any failure. Without ``force``, ignore a snapshot that is older than `state`."""
        with self._lock:
            if not force and state.position.log_index < self.state.position.log_index:
                return
            self.state = state
            self.failure = None
        self._on_change()

    def fail(self, reason: str) -> None:
        """Stop applying entries until the state is replaced."""
        with self._lock:
            self._record_failure(reason)
        self._on_change()

    def _record_failure(self, reason: str) -> None:
        self.failure = reason
        self.failure_count += 1
        logger.error("%s: %s; the objects stay at their last state until the leader's is copied", self._name, reason)
