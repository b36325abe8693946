"""The speculative state of the leader, and the transactions that will form its next log entry."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from operator import attrgetter
from random import Random
from typing import Final, NamedTuple

from zmqraft.errors import (
    DiskFullError,
    QuotaExceededError,
)
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated.leader import sessions
from zmqraft.replicated.leader.clock import LeaderClock
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.codec import Versioning
from zmqraft.replicated.store.kernel import pack_tuple
from zmqraft.replicated.store.records import EMPTY, Space, Store, WriteSet
from zmqraft.replicated.store.schema import (
    Definition,
)
from zmqraft.replicated.store.transaction import Context, Transaction

#: The caller of timers and migrations.
CLUSTER: Final = Caller("", "", KeyRole.PEER)

_ENTRY_ID_SIZE: Final = 8


def state_size(spaces: dict[str, Space]) -> int:
    """Return the bytes that count toward `ObjectLimits.state_size`. Sessions and idempotency keys have other quotas."""
    total: int = sum(map(attrgetter("size"), spaces.values()))
    return total - spaces.get(sessions.SESSIONS, EMPTY).size - spaces.get(sessions.KEYS, EMPTY).size


def describe_largest(spaces: dict[str, Space]) -> str:
    """Name the three tables or objects that use the most of the quota."""
    names = sorted(sorted(spaces.keys() - {sessions.SESSIONS, sessions.KEYS}), key=lambda name: -spaces[name].size)
    return ", ".join(f"{name.lstrip('#')} ({spaces[name].size:,} bytes)" for name in names[:3])


class Savepoint(NamedTuple):
    """A point in a round to which it can be rolled back."""

    spaces: dict[str, Space]
    revision: int
    records: list[bytes]
    size: int


class Round:
    """The executor's current round. `seal` turns it into an entry, and starts the next one.

    ``shortage`` returns why the cluster is low on disk space, or None.
    """

    def __init__(
        self,
        services: Services,
        term: int,
        store: Store,
        clock: LeaderClock,
        shortage: Callable[[], str | None],
        members: Sequence[str],
    ) -> None:
        #: The ids of the members. Another thread may assign it.
        self.members = members
        #: The state after the previous round.
        self.store = store
        #: The bytes of ``store`` that count toward the quota. The executor updates it after each proposal.
        self.state_size = state_size(store.spaces)
        #: The state after the transactions so far.
        self.spaces = store.spaces
        self.revision = store.revision
        #: The latest readings of the clocks.
        self.time_us = store.time_us
        self.uptime_us = store.uptime_us
        #: The encoded transactions so far.
        self.records: list[bytes] = []
        #: The bytes in ``records``.
        self.size = 0
        #: The member that should take over, because it can run a call that this code cannot.
        self.successor: str | None = None
        self._services = services
        self._term = term
        self._clock = clock
        self._shortage = shortage
        # The system's generator would release the GIL for each entry.
        self._entry_ids = Random(services.random.getrandbits(128))

    def read_clock(self, now: float) -> bool:
        """Advance the clocks, and return whether the time is known. Once it is, it stays known."""
        if (times := self._clock.read(self.members, now, self._services.wall_seconds())) is not None:
            self.time_us, self.uptime_us = times
        return times is not None

    def space(self, name: str) -> Space:
        """Return a space of the current state, which is empty if it does not exist."""
        return self.spaces.get(name, EMPTY)

    def begin(self, definition: Definition, caller: Caller, versioning: Versioning) -> Transaction:
        """Start a transaction on the current state. It has no effect until it is passed to `add_transaction`."""
        is_admin = caller.role >= KeyRole.ADMIN
        usage = self.state_size / self._services.limits.state_size
        if self._shortage() is not None:
            usage = math.inf
        context = Context(self.time_us, self.uptime_us, caller.key, caller.name, is_admin, versioning, usage)
        context.is_time_frozen = self._services.is_time_frozen
        return Transaction(definition, self.spaces, context, self.revision + 1)

    def add_transaction(self, writes: WriteSet, record: bytes) -> None:
        """Add a transaction to the round. ``record`` is its encoding for the log."""
        self.spaces = writes.spaces
        # Bookkeeping has no revision of its own.
        if writes.revision:
            self.revision = writes.revision
        if record:
            self.records.append(record)
            self.size += len(record)

    def add_writes(self, writes: WriteSet, caller: str = "", name: str = "") -> None:
        """Add the library's own writes to the round."""
        if writes.writes:
            self.add_transaction(writes, pack_tuple((writes.revision, caller, name, tuple(writes.writes))))

    def space_error(self, name: str, transaction: Transaction, usage_max: float) -> DiskFullError | None:
        """Return why the transaction of a command must be discarded for lack of space, or None to keep it."""
        is_exempt = not transaction.writes or self._services.catalog.commands[name].ignores_shortage
        if is_exempt or transaction.context.usage < usage_max:
            return None
        growth = state_size(transaction.spaces) - state_size(self.spaces)
        quota = self._services.limits.state_size
        # On disk, even an overwrite takes space.
        if growth >= 0 and (shortage := self._shortage()) is not None:
            return DiskFullError(
                f"{name} changed nothing, because only commands that delete data are accepted: {shortage}"
            )
        if growth > 0 and self.state_size >= quota * usage_max:
            return QuotaExceededError(
                f"{name} changed nothing, because the state uses {self.state_size / quota:.0%} of its quota of "
                f"{quota:,} bytes. The largest parts are {describe_largest(self.spaces)}. Delete data until it is "
                f"below {usage_max:.0%}, or raise ObjectLimits.state_size on all members"
            )
        return None

    def savepoint(self) -> Savepoint:
        """Return the current point of the round, for `roll_back`."""
        return Savepoint(self.spaces, self.revision, [*self.records], self.size)

    def roll_back(self, savepoint: Savepoint) -> None:
        """Discard the transactions that were added since a savepoint."""
        self.spaces, self.revision, self.records, self.size = savepoint

    def seal(self) -> list[bytes]:
        """Return the round as the fragments of an entry, and start the next. ``store`` is then the state after it."""
        previous = self.store
        entry_id = self._entry_ids.getrandbits(8 * _ENTRY_ID_SIZE).to_bytes(_ENTRY_ID_SIZE, "little")
        origin = previous.origin or entry_id
        store = Store(self.spaces, origin, entry_id, self.revision, self.time_us, self.uptime_us, self._term)
        payloads = entries.encode(self._term, previous.entry_id, store, self.records, self._services.entry_size_max)
        self.store = store
        self.records = []
        self.size = 0
        self.successor = None
        return payloads
