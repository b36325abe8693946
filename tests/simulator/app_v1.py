"""The first code version of the simulated application: a bank that journals its transactions. See `app_v2`."""

from __future__ import annotations

from dataclasses import make_dataclass
from typing import Any, Final, NamedTuple
from uuid import UUID

from simulator.runner import current_worker
from zmqraft.replicated.store.collections import Queue, Table
from zmqraft.replicated.store.objects import Replicated, Timer, command, query

ACCOUNTS: Final = "abc"
OPENING_BALANCE: Final = 10
RECENT_COUNT: Final = 3
#: The class of the mutable values that commands change in place. It is not a name in this module, where the later
#: versions would find it beside their own.
VALUE_TYPES: Final[list[Any]] = [make_dataclass("Account", [("balance", int)])]


class Event(NamedTuple):
    """What a transaction has done."""

    kind: str
    #: The number of the call. A timer has that of the call that set it.
    call: int
    details: tuple[Any, ...]
    #: The number of the code, and its `version`.
    code: int
    version: int
    revision: int
    #: The cluster time, in seconds since the epoch.
    time: float
    #: These differ each time that the body of the command runs.
    token: UUID
    wall_seconds: float


class Audit(NamedTuple):
    """The state, as a transaction or a reader sees it."""

    #: The number of events, and the token of the last one.
    length: int
    token: UUID | None
    balances: tuple[int, ...]


class Bank(Replicated):
    """Every command returns the state that it started from, and its event."""

    CODE = 1

    def __init__(self) -> None:
        self.accounts: Any = {name: VALUE_TYPES[0](OPENING_BALANCE) for name in ACCOUNTS}
        self.journal: Queue[Event] = Queue()
        #: The tokens of the last few events, by their number. This is for watches.
        self.recent: Table[int, UUID] = Table()
        self.timer: Timer | None = None

    @query
    def audit(self) -> Audit:
        """Return the state."""
        journal, accounts = self.journal, self.accounts
        length = len(journal)
        return Audit(length, journal[-1].token if length else None, tuple(accounts[key].balance for key in ACCOUNTS))

    def _record(self, kind: str, call: int, *details: Any) -> tuple[Audit, Event]:
        process, before = current_worker.get().process, self.audit()
        stamps = (self.revision, self.now.timestamp(), UUID(int=process.random.getrandbits(128)))
        self.journal.append(
            event := Event(kind, call, details, self.CODE, self.version, *stamps, process.wall_seconds())
        )
        self.recent[before.length + 1] = event.token
        self.recent.pop(before.length + 1 - RECENT_COUNT, None)
        return before, event

    @command
    def transfer(self, call: int, source: str, target: str, amount: int) -> tuple[Audit, Event]:
        """Move money. An overdraft raises ValueError, after the changes."""
        result = self._record("transfer", call, source, target, amount)
        self.accounts[target].balance += amount
        self.accounts[source].balance -= amount
        if self.accounts[source].balance < 0:
            raise ValueError(result[0])
        return result

    @command
    def note(self, call: int) -> tuple[Audit, Event]:
        """Only record the call. Later versions have renamed this command."""
        return self._record("note", call)

    @command
    def set_timer(self, call: int, delay: float, cancels_previous: bool, lease: int = 0) -> tuple[Audit, Event]:
        """Schedule `ring`, after a delay or for the end of a lease."""
        is_cancelled = cancels_previous and self.timer is not None and self.timer.cancel()
        self.timer = (
            self.call_on_lease_end(lease, self.ring, call) if lease else self.call_later(delay, self.ring, call)
        )
        return self._record("set_timer", call, delay, cancels_previous, is_cancelled, lease)

    @command
    def ring(self, call: int) -> None:
        """Record that a timer has fired. Sometimes this fails, so that the timer is retried."""
        if self._record("ring", call)[1].token.int % 8 == 0:
            raise ValueError("not now")

    @command
    def hang(self, call: int) -> None:
        """Never return, so that the command is aborted."""
        self._record("forbidden", call, "an endless command")
        current_worker.get().hangs = True
        # The worker discards this outcome.
        raise TimeoutError

    @command
    def alias(self, call: int) -> None:
        """Store one mutable value in two places, which would be read back as two values."""
        self._record("forbidden", call, "an aliased value")
        self.accounts["a"] = self.accounts["b"]
