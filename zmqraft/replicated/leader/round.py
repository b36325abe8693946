"""`Round`, the transactions that will form the leader's next log entry, and the state that results from them.

That state is *speculative*: it includes transactions that are not committed yet. It consists of *spaces*, which are the
named, immutable collections of records in a `Store`.
"""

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
from zmqraft.replicated.leader.quotas import QuotaLog
from zmqraft.replicated.leader.services import Services
from zmqraft.replicated.store import entries
from zmqraft.replicated.store.codec import Versioning
from zmqraft.replicated.store.kernel import pack_tuple
from zmqraft.replicated.store.records import EMPTY, Space, Store, WriteSet
from zmqraft.replicated.store.schema import (
    Definition,
)
from zmqraft.replicated.store.transaction import Context, Transaction
from zmqraft.server.host.interface import Shortage

#: The caller of timers and migrations.
CLUSTER: Final = Caller(key="", name="", role=KeyRole.PEER)

_ENTRY_ID_SIZE: Final = 8


def state_size(spaces: dict[str, Space]) -> int:
    """Return the bytes that count toward `ObjectLimits.state_size`. Sessions and idempotency keys have other quotas."""
    total: int = sum(map(attrgetter("size"), spaces.values()))
    return total - spaces.get(sessions.SESSIONS, EMPTY).size - spaces.get(sessions.KEYS, EMPTY).size


def describe_largest(spaces: dict[str, Space]) -> str:
    """Name the three tables or objects that use the most of the quota."""
    names = list(spaces.keys() - {sessions.SESSIONS, sessions.KEYS})
    # Sort by descending size, and break ties by name.
    names.sort(key=lambda name: (-spaces[name].size, name))
    return ", ".join(f"{name.lstrip('#')} ({spaces[name].size:,} bytes)" for name in names[:3])


def pack_writes(writes: WriteSet, caller: str = "", name: str = "") -> bytes:
    """Encode the library's own writes as a transaction of the log, with ``caller`` and ``name`` as their source."""
    record: bytes = pack_tuple((writes.revision, caller, name, tuple(writes.writes)))
    return record


class Savepoint(NamedTuple):
    """A point to which a round can be rolled back. The fields are the attributes of `Round` at that point."""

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
        shortage: Callable[[], Shortage | None],
        members: Sequence[str],
    ) -> None:
        #: The ids of the members. Another thread may assign this attribute.
        self.members = members
        #: The state after the previous round.
        self.store = store
        #: The bytes of ``store`` that count toward the quota. The executor updates it after each proposal.
        self.state_size = state_size(store.spaces)
        #: The state after the transactions so far.
        self.spaces = store.spaces
        self.revision = store.revision
        #: The latest readings of the cluster time and the uptime; see `LeaderClock`.
        self.time_us = store.time_us
        self.uptime_us = store.uptime_us
        #: The encoded transactions so far.
        self.records: list[bytes] = []
        #: The bytes in ``records``.
        self.size = 0
        #: The member that should take over the leadership, because it can run a call that this leader's code cannot.
        self.successor: str | None = None
        self._services = services
        self._term = term
        self._clock = clock
        self._shortage = shortage
        # Use a seeded generator, because the system's generator would make a system call and release the GIL per entry.
        self._entry_ids = Random(services.random.getrandbits(128))
        peer_id = services.peer_id
        self._state_quota = QuotaLog(peer_id, "state_size", "commands that make the state grow are refused")
        self._key_quota = QuotaLog(peer_id, "idempotency_size", "keys older than idempotency_ttl_min are evicted")
        self._session_quota = QuotaLog(peer_id, "session_count", "the least recently used sessions are evicted")

    def read_clock(self, now: float) -> bool:
        """Advance the clocks, and return whether the cluster time is known. Once known, it stays known."""
        times = self._clock.read(self.members, now, self._services.wall_seconds())
        if times is None:
            return False
        self.time_us, self.uptime_us = times
        return True

    def space(self, name: str) -> Space:
        """Return a space of the current state, which is empty if it does not exist."""
        return self.spaces.get(name, EMPTY)

    def begin(self, definition: Definition, caller: Caller, versioning: Versioning) -> Transaction:
        """Start a transaction on the current state. It has no effect until it is passed to `add_transaction`."""
        is_admin = caller.role >= KeyRole.ADMIN
        # The used fraction of the quota. Infinity stands for a shortage of disk space, so that `space_error` checks it.
        usage = self.state_size / self._services.limits.state_size
        if self._shortage() is not None:
            usage = math.inf
        context = Context(self.time_us, self.uptime_us, caller.key, caller.name, is_admin, versioning, usage)
        context.is_time_frozen = self._services.is_time_frozen
        return Transaction(definition, self.spaces, context, self.revision + 1)

    def add_transaction(self, writes: WriteSet, record: bytes) -> None:
        """Add a transaction to the round. ``record`` is its encoding for the log."""
        self.advance(writes.spaces, writes.revision, record)

    def advance(self, spaces: dict[str, Space], revision: int, record: bytes) -> None:
        """Continue from the state after some transactions. ``record`` is their concatenated encoding for the log."""
        self.spaces = spaces
        # The library's bookkeeping, such as a session record, has the revision 0, and does not advance the revision.
        if revision:
            self.revision = revision
        if record:
            self.records.append(record)
            self.size += len(record)

    def add_writes(self, writes: WriteSet, caller: str = "", name: str = "") -> None:
        """Add the library's own writes to the round. The log records ``caller`` and ``name`` as their source."""
        if writes.writes:
            self.advance(writes.spaces, writes.revision, pack_writes(writes, caller, name))

    def space_error(self, name: str, transaction: Transaction, usage_max: float) -> DiskFullError | None:
        """Return why the transaction of a command must be discarded for lack of space, or None to keep it.

        ``usage_max`` is the fraction of the quota up to which this command may make the state grow.
        """
        is_exempt = not transaction.writes or self._services.catalog.commands[name].ignores_shortage
        if is_exempt or transaction.context.usage < usage_max:
            return None
        growth = state_size(transaction.spaces) - state_size(self.spaces)
        quota = self._services.limits.state_size
        # While a disk is nearly full, the state must shrink. Even an overwrite of the same size adds to the log.
        shortage = self._shortage() if growth >= 0 else None
        if shortage is not None:
            return DiskFullError(
                f"{name} changed nothing, because only commands that delete data are accepted: {shortage.reason}"
            )
        if growth > 0 and self.state_size >= quota * usage_max:
            error = QuotaExceededError(
                f"{name} changed nothing, because the state uses {self.state_size / quota:.0%} of its quota of "
                f"{quota:,} bytes. The largest parts are {describe_largest(self.spaces)}. Delete data until it is "
                f"below {usage_max:.0%}, or raise ObjectLimits.state_size on all members"
            )
            self._state_quota.on_refusal(error, usage_max)
            return error
        return None

    def make_room_for_key(self, name: str, count_max: int) -> bool:
        """Evict up to ``count_max`` idempotency keys if their quota is full. See `sessions.evict_keys`."""
        limits = self._services.limits
        if sessions.has_room_for_key(self.spaces, limits):
            return True
        writes = WriteSet(self.spaces)
        try:
            has_room = sessions.evict_keys(writes, name, self.time_us, limits, count_max)
        except QuotaExceededError as error:
            self._key_quota.on_refusal(error, usage_max=1.0)
            raise
        window = sessions.key_window(self.space(sessions.KEYS), self.time_us, limits)
        self._key_quota.on_eviction(f"idempotency keys are now kept for {window:.0f} s, and a later retry runs again")
        self.add_writes(writes)
        return has_room

    def log_quotas(self, now: float) -> None:
        """Log the quotas whose level has changed."""
        limits = self._services.limits
        self._state_quota.update(self.state_size / limits.state_size, now)
        self._key_quota.update(self.space(sessions.KEYS).size / limits.idempotency_size, now)
        self._session_quota.update(sessions.session_usage(self.space(sessions.SESSIONS), limits), now)

    def savepoint(self) -> Savepoint:
        """Return the current point of the round, for `roll_back`."""
        return Savepoint(self.spaces, self.revision, [*self.records], self.size)

    def roll_back(self, savepoint: Savepoint) -> None:
        """Discard the transactions that were added since a savepoint."""
        self.spaces, self.revision, self.records, self.size = savepoint

    def seal(self) -> list[bytes]:
        """Encode the round as a log entry, and start the next round. ``store`` becomes the state after that entry.

        Return the entry's payloads. There are several if the entry must be split to fit into the log.
        """
        previous = self.store
        entry_id = self._entry_ids.getrandbits(8 * _ENTRY_ID_SIZE).to_bytes(_ENTRY_ID_SIZE, "little")
        # The id of a cluster's first entry becomes its origin, which identifies the cluster's history.
        origin = previous.origin or entry_id
        store = Store(self.spaces, origin, entry_id, self.revision, self.time_us, self.uptime_us, self._term)
        payloads = entries.encode(self._term, previous.entry_id, store, self.records, self._services.entry_size_max)
        self.store = store
        self.records = []
        self.size = 0
        self.successor = None
        return payloads
