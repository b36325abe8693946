"""The state machine: accounts, idempotency keys, and an outbox for the read model."""

import hashlib
from collections import Counter, deque

import msgspec
from msgspec.json import decode, encode

from messages import (
    ENTRIES,
    QUERIES,
    Acknowledge,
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


class Receipt(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """A past request. Its command and result are JSON text, so a release that lacks their types can restore it."""

    time: float
    command: str
    result: str


class State(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """A new field must keep its default until a new kind of entry changes it.

    Until then, ``omit_defaults`` keeps it out of snapshots and checksums, so old and new releases agree on both.
    From then on, ``forbid_unknown_fields`` stops an old release, which would drop the field's data.
    The default must be a constant, or a plain, empty list or dict, because msgspec omits no others.
    """

    balances: dict[str, int] = {}
    acknowledged: int = 0  # the number of the last posting that has left the outbox
    outbox: list[Posting] = []
    receipts: dict[str, Receipt] = {}  # of the last KEY_TTL seconds, by key, oldest first

    @property
    def last_number(self) -> int:
        return self.acknowledged + len(self.outbox)


class Ledger(StateMachineBase):
    def __init__(self) -> None:
        self.state = State()
        self.keys: deque[str] = deque()  # finds the oldest receipt quickly

    def apply(self, entry: LogEntry) -> bytes:
        try:
            message = ENTRIES.decode(entry.data)
        except (ValueError, RecursionError) as error:  # any other exception would stop every peer
            raise CommandError(f"malformed entry: {error}") from None
        if isinstance(message, Checksum):
            return hashlib.sha256(self.snapshot()).hexdigest().encode()
        if isinstance(message, Acknowledge):
            self.trim_outbox(message.number)
            return b""
        return self.execute_once(message)

    def trim_outbox(self, number: int) -> None:
        self.check_exists(number)
        if number > self.state.acknowledged:
            del self.state.outbox[: number - self.state.acknowledged]
            self.state.acknowledged = number

    def check_exists(self, number: int) -> None:
        if number > self.state.last_number:
            raise CommandError(f"posting {number} does not exist; was the ledger restored?")

    def execute_once(self, request: Request) -> bytes:
        self.expire_keys(request.time)
        command = encode(request.command).decode()
        if receipt := self.state.receipts.get(request.key):
            return receipt.result.encode() if receipt.command == command else encode(KeyReused())
        result = encode(self.execute(request.command))
        self.state.receipts[request.key] = Receipt(request.time, command, result.decode())
        self.keys.append(request.key)
        return result

    def expire_keys(self, now: float) -> None:
        while self.keys:
            oldest = self.state.receipts[self.keys[0]]
            if now < oldest.time + KEY_TTL:
                return
            del self.state.receipts[self.keys.popleft()]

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
        posting = Posting(self.state.last_number + 1, dict(changes))
        self.state.outbox.append(posting)
        return posting

    def query(self, data: bytes) -> bytes:
        message = QUERIES.decode(data)
        if isinstance(message, GetBalance):
            return encode(self.state.balances.get(message.account, 0))
        return encode(self.postings_after(message.after))

    def postings_after(self, number: int) -> list[Posting]:
        self.check_exists(number)
        start = number - self.state.acknowledged
        if start >= 0:
            return self.state.outbox[start : start + PAGE_SIZE]
        if number == 0:  # a new read model starts with the sum of all postings
            return [Posting(self.state.last_number, self.state.balances)]
        raise CommandError(f"posting {number + 1} has left the outbox; delete the read model to rebuild it")

    def snapshot(self) -> bytes:
        return encode(self.state)

    def restore(self, snapshot: SnapshotBase) -> None:
        self.state = decode(b"".join(snapshot.chunks()), type=State)
        self.keys = deque(self.state.receipts)
