"""The state machine: accounts, idempotency keys, and an outbox of everything that has happened."""

import hashlib
from collections import Counter, deque

import msgspec
from msgspec.json import decode, encode

from messages import (
    ENTRIES,
    QUERIES,
    Checksum,
    Command,
    Deposit,
    GetBalance,
    InsufficientFunds,
    KeyReused,
    Posting,
    Request,
    Result,
    Withdrawal,
)
from zmqraft import CommandError, LogEntry, SnapshotBase, StateMachineBase

# A replay must give the same results, so never change this once the ledger has data.
KEY_TTL = 24 * 3600
PAGE_SIZE = 1000


class State(msgspec.Struct):
    balances: dict[str, int] = {}
    outbox: list[Posting] = []
    # The requests of the last KEY_TTL seconds and their results, by key, oldest first.
    requests: dict[str, tuple[Request, Result]] = {}


class Ledger(StateMachineBase):
    def __init__(self) -> None:
        self.state = State()
        self.keys: deque[str] = deque()  # finds the oldest request quickly

    def apply(self, entry: LogEntry) -> bytes:
        try:
            message = ENTRIES.decode(entry.data)
        except (ValueError, RecursionError) as error:  # any other exception would stop every peer
            raise CommandError(f"malformed entry: {error}") from None
        if isinstance(message, Checksum):
            return hashlib.sha256(self.snapshot()).hexdigest().encode()
        return encode(self.execute_once(message))

    def execute_once(self, request: Request) -> Result:
        self.expire_keys(request.time)
        requests = self.state.requests
        if request.key not in requests:
            requests[request.key] = (request, self.execute(request.command))
            self.keys.append(request.key)
        first, result = requests[request.key]
        return result if first.command == request.command else KeyReused()

    def expire_keys(self, now: float) -> None:
        while self.keys:
            oldest, _ = self.state.requests[self.keys[0]]
            if now < oldest.time + KEY_TTL:
                return
            del self.state.requests[self.keys.popleft()]

    def execute(self, command: Command) -> Result:
        balances = self.state.balances
        changes: Counter[str] = Counter()
        if not isinstance(command, Deposit):
            balance = balances.get(command.source, 0)
            if balance < command.amount:
                return InsufficientFunds(balance)  # a result, because callers handle it
            changes[command.source] -= command.amount
        if not isinstance(command, Withdrawal):
            changes[command.target] += command.amount
        for account, change in changes.items():
            balances[account] = balances.get(account, 0) + change
        posting = Posting(len(self.state.outbox) + 1, dict(changes))
        self.state.outbox.append(posting)
        return posting

    def query(self, data: bytes) -> bytes:
        message = QUERIES.decode(data)
        if isinstance(message, GetBalance):
            return encode(self.state.balances.get(message.account, 0))
        if message.after > len(self.state.outbox):
            raise CommandError(f"posting {message.after} does not exist; was the ledger restored?")
        return encode(self.state.outbox[message.after : message.after + PAGE_SIZE])

    def snapshot(self) -> bytes:
        return encode(self.state)

    def restore(self, snapshot: SnapshotBase) -> None:
        self.state = decode(b"".join(snapshot.chunks()), type=State)
        self.keys = deque(self.state.requests)
