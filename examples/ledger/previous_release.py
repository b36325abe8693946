"""The release before withdrawals, without its queries, for the tests of deploys and rollbacks.

It shares no types or code with the current release, so an incompatible change there fails those tests.
"""

import hashlib
from collections import Counter
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.json import decode, encode

from zmqraft import CommandError, LogEntry, SnapshotBase, StateMachineBase

Amount = Annotated[int, Meta(gt=0, le=1_000_000_000)]
KEY_TTL = 24 * 3600


class Record(Struct, omit_defaults=True, forbid_unknown_fields=True):
    pass


class Deposit(Record, tag=True):
    target: str
    amount: Amount


class Transfer(Record, tag=True):
    source: str
    target: str
    amount: Amount


class Request(Record, tag=True):
    key: str
    time: float
    command: Deposit | Transfer


class Acknowledge(Record, tag=True):
    number: int


class Checksum(Record, tag=True):
    pass


class Posting(Record, tag=True):
    number: int
    changes: dict[str, int]


class Receipt(Record):
    time: float
    command: str
    result: str


class State(Struct, omit_defaults=True, forbid_unknown_fields=True):
    balances: dict[str, int] = {}
    acknowledged: int = 0
    outbox: list[Posting] = []
    receipts: dict[str, Receipt] = {}


class PreviousLedger(StateMachineBase):
    def __init__(self) -> None:
        self.state = State()

    def apply(self, entry: LogEntry) -> bytes:
        try:
            message = decode(entry.data, type=Request | Acknowledge | Checksum)
        except (ValueError, RecursionError) as error:
            raise CommandError(f"malformed entry: {error}") from None
        if isinstance(message, Checksum):
            return hashlib.sha256(self.snapshot()).hexdigest().encode()
        if isinstance(message, Request):
            return self.execute_once(message)
        count = max(message.number - self.state.acknowledged, 0)
        if count > len(self.state.outbox):
            raise CommandError(f"posting {message.number} does not exist")
        del self.state.outbox[:count]
        self.state.acknowledged += count
        return b""

    def execute_once(self, request: Request) -> bytes:
        receipts = self.state.receipts
        for key in list(receipts):
            if request.time < receipts[key].time + KEY_TTL:
                break
            del receipts[key]
        command = encode(request.command).decode()
        if request.key not in receipts:
            receipts[request.key] = Receipt(request.time, command, self.execute(request.command).decode())
        receipt = receipts[request.key]
        return receipt.result.encode() if receipt.command == command else encode({"type": "KeyReused"})

    def execute(self, command: Deposit | Transfer) -> bytes:
        balances = self.state.balances
        changes: Counter[str] = Counter()
        if isinstance(command, Transfer):
            balance = balances.get(command.source, 0)
            if balance < command.amount:
                return encode({"type": "InsufficientFunds", "balance": balance})
            changes[command.source] -= command.amount
        changes[command.target] += command.amount
        for account, change in changes.items():
            balances[account] = balances.get(account, 0) + change
        posting = Posting(self.state.acknowledged + len(self.state.outbox) + 1, dict(changes))
        self.state.outbox.append(posting)
        return encode(posting)

    def snapshot(self) -> bytes:
        return encode(self.state)

    def restore(self, snapshot: SnapshotBase) -> None:
        self.state = decode(b"".join(snapshot.chunks()), type=State)
