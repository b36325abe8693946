"""Checks that the calls of the simulated application are strictly serializable.

The journal in the committed log gives the serial order, so no search is needed. Each event is replayed on a model when
it commits. What a caller has seen must be a state of the model from between the start and the end of its call.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any
from uuid import UUID

from simulator.app_v1 import ACCOUNTS, OPENING_BALANCE, RECENT_COUNT, Audit, Event
from simulator.app_v2 import BONUS, UpgradedBank
from simulator.callers import shared_catalog
from simulator.environment import Violation
from zmqraft.constants import RECOVERY_TERM_MARGIN
from zmqraft.errors import ReplicaFailedError
from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.replicated.local_copy import State
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.records import Store
from zmqraft.replicated.store.schema import NO_SCHEMA, read_schema
from zmqraft.replicated.store.view import View


@dataclass(frozen=True)
class _Model:
    """The expected state after an event."""

    event: Event | None = None
    balances: dict[str, int] = field(default_factory=lambda: dict.fromkeys(ACCOUNTS, OPENING_BALANCE))
    transfer_counts: dict[str, int] = field(default_factory=lambda: dict.fromkeys(ACCOUNTS, 0))
    #: When each pending timer is due, by call, and the call that set the latest one.
    timers: dict[int, float] = field(default_factory=dict)
    latest_timer: int = 0
    is_upgraded: bool = False

    def after(self, event: Event) -> _Model:
        """Return the next state. Raises Violation if the event is impossible in this one."""
        if self.event is not None and (event.revision <= self.event.revision or event.time < self.event.time):
            raise Violation("order", f"{event} follows {self.event}")
        if event.kind == "forbidden":
            raise Violation("atomicity", f"{event.details[0]} is committed: {event}")
        is_first = self.event is None and event.kind != "upgrade"
        is_upgraded = self.is_upgraded or (is_first and event.version == UpgradedBank.version)
        if event.kind == "upgrade":
            if is_upgraded:
                raise Violation("upgrade", f"the upgrade commits twice: {event}")
            balances = {name: balance + BONUS for name, balance in self.balances.items()}
            return replace(self, event=event, balances=balances, is_upgraded=True)
        if is_upgraded != (event.code == UpgradedBank.CODE):
            raise Violation("upgrade", f"code runs on the data of another version: {event}")
        balances, counts, timers = dict(self.balances), dict(self.transfer_counts), dict(self.timers)
        if event.kind == "transfer":
            source, target, amount = event.details
            balances[source] -= amount
            balances[target] += amount
            counts[source] += event.code > 1
            if balances[source] < 0:
                raise Violation("atomicity", f"a command that has raised is committed: {event}")
        elif event.kind == "set_timer":
            delay, cancels_previous, is_cancelled, _ = event.details
            if cancels_previous and is_cancelled != (timers.pop(self.latest_timer, None) is not None):
                raise Violation("timer", f"cancel() has the wrong result: {event}")
            timers[event.call] = event.time + delay
        elif event.kind == "ring":
            if (due := timers.pop(event.call, None)) is None:
                raise Violation("timer", f"a timer fires that is not pending: {event}")
            if event.time < due - 1e-5:
                raise Violation("timer", f"a timer fires before {due}: {event}")
        latest_timer = event.call if event.kind == "set_timer" else self.latest_timer
        return _Model(event, balances, counts, timers, latest_timer, is_upgraded)


class ObjectHistory:
    """The committed history. It reads the data with the latest code that has its version.

    After ``key_ttl_min`` seconds, the retry of a call may take effect again.
    """

    def __init__(self, key_ttl_min: float = math.inf) -> None:
        self._key_ttl_min = key_ttl_min
        #: The store after each log index.
        self.stores = [Store({})]
        #: Whether a recovery has discarded committed entries.
        self.is_recovered = False
        self._revision_before_recovery = 0
        # The number of events after each log index, and the model after each number of events.
        self._lengths = [0]
        self._models = [_Model()]
        # By call: the number of events before each of its own.
        self._positions: dict[int, list[int]] = {}
        # By call: the number of attempts that have not definitely failed.
        self._attempts: dict[int, int] = {}
        self._views = [View(shared_catalog(code), lambda: self.stores[-1], lambda: 0.0) for code in (2, 3)]

    @property
    def view(self) -> View:
        """The latest committed state."""
        return self._views[self.version - 1]

    @property
    def _bank(self) -> Any:
        return self.view.instance("Bank")

    @property
    def length(self) -> int:
        """The number of committed events."""
        return len(self._models) - 1

    @property
    def has_timers(self) -> bool:
        """Whether a timer is pending."""
        return bool(self._models[-1].timers)

    @property
    def version(self) -> int:
        """The version of the committed data."""
        return (read_schema(self.stores[-1].spaces, "Bank") or NO_SCHEMA).version

    def recent_at(self, revision: int) -> dict[int, UUID]:
        """Return the contents of ``Bank.recent`` at a revision."""
        events = [model.event for model in self._models if model.event and model.event.revision <= revision]
        return {number: event.token for number, event in [*enumerate(events, 1)][-RECENT_COUNT:]}

    # --- the log ------------------------------------------------------------------------------------------------------

    def commit(self, batch: EntryBatch) -> list[Event]:
        """Check the entries that no peer has applied before, and return their events."""
        events: list[Event] = []
        for offset in range(len(self.stores) - batch.first_index, len(batch)):
            store = before = self.stores[-1]
            if batch.type(offset) == EntryType.STATE:
                try:
                    store = entries.apply(before, batch.term(offset), batch.payload(offset))
                except ReplicaFailedError as error:
                    raise Violation("write set", f"committed entry {len(self.stores)} is invalid: {error}") from None
            if store.term >= RECOVERY_TERM_MARGIN and store.revision <= self._revision_before_recovery:
                raise Violation("order", f"revision {store.revision} is used again after the recovery")
            self.stores.append(store)
            if store.changed_at("Bank") != before.changed_at("Bank"):
                events += self._replay()
            self._lengths.append(self.length)
        return events

    def _replay(self) -> list[Event]:
        events: list[Event] = self._bank.journal[self.length :]
        for event in events:
            if event.kind not in ("ring", "upgrade"):
                positions = self._positions.setdefault(event.call, [])
                if positions:
                    age = event.time - self._models[positions[-1] + 1].event.time
                    if age < self._key_ttl_min - 1e-5 or len(positions) >= self._attempts[event.call]:
                        raise Violation("at most once", f"a call takes effect twice: {event}")
                positions.append(self.length)
                if not self._attempts[event.call]:
                    raise Violation("outcome", f"a call takes effect after it has definitely failed: {event}")
            self._models.append(self._models[-1].after(event))
        model = self._models[-1]
        stored = {name: (each.balance, each.transfer_count) for name, each in self._bank.accounts.items()}
        expected = {name: (model.balances[name], model.transfer_counts[name]) for name in ACCOUNTS}
        if stored != expected or len(self._bank.journal) != self.length:
            raise Violation("state", f"after entry {len(self.stores) - 1}, the accounts are {stored}, not {expected}")
        return events

    def check_local_copy(self, name: str, state: State) -> None:
        """Check that a replica has the committed state of its position."""
        index, store = state.position.log_index, state.store
        expected = self.stores[index] if index < len(self.stores) else None
        if expected is None or (store[1:], store.checksum) != (expected[1:], expected.checksum):
            raise Violation("replica", f"the state of {name} is not the one that was committed at entry {index}")

    def truncate_after(self, index: int) -> None:
        """Forget the entries that a recovery has discarded."""
        self.is_recovered, self._revision_before_recovery = True, self.stores[-1].revision
        del self.stores[index + 1 :], self._lengths[index + 1 :], self._models[self._lengths[-1] + 1 :]
        for positions in self._positions.values():
            positions[:] = [position for position in positions if position < self.length]

    # --- the callers --------------------------------------------------------------------------------------------------

    def on_attempt(self, call: int) -> None:
        """Record the start of a call, or of a retry with its idempotency key."""
        self._attempts[call] = self._attempts.get(call, 0) + 1

    def on_failure(self, call: int, error: Exception) -> None:
        """Record that an attempt has failed with an error that promises that nothing was changed."""
        self._attempts[call] -= 1
        if not self._attempts[call] and self._positions.get(call):
            raise Violation("outcome", f"call {call} has taken effect, but fails with {error!r}")

    def on_result(self, call: int, before: Audit, event: Event) -> None:
        """Check that a result is that of the execution that was committed."""
        position = next((each for each in self._positions.get(call, ()) if self._models[each + 1].event == event), None)
        if position is None:
            raise Violation("outcome", f"call {call} returns {event}, which is not committed")
        self.check_read(f"call {call}", before, position)

    def check_version(self, reader: str, length: int, version: int) -> None:
        """Check that code with a version may see the state after ``length`` events."""
        # A cluster that starts at the latest version has no event that tells so.
        if 0 < length <= self.length and self._models[length].is_upgraded != (version > 1):
            raise Violation("upgrade", f"{reader} has version {version}, and sees event {length} of the other one")

    def check_read(self, reader: str, audit: Audit, length_min: int) -> None:
        """Check that a reader has seen whole, committed transactions, and at least ``length_min`` events."""
        model = self._models[audit.length] if audit.length <= self.length else None
        if model is None or audit[1:] != (model.event and model.event.token, (*model.balances.values(),)):
            raise Violation("dirty read", f"{reader} sees {audit}, which is not committed")
        if audit.length < length_min:
            raise Violation("stale read", f"{reader} sees {audit.length} events instead of at least {length_min}")
