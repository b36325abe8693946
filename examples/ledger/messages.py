"""The codec: what the ledger's entries, queries and results contain. The log sees only their JSON."""

from typing import Annotated

from msgspec import Meta, Struct
from msgspec.json import Decoder

Amount = Annotated[int, Meta(gt=0, le=1_000_000_000)]  # in cents


class Message(Struct, tag=True, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """Its JSON has the name of the class, so never rename one. A new field needs a default, which the JSON omits.

    The outbox can hold millions of these. With ``gc=False``, garbage collections skip them, and do not pause the peers.
    """


class Deposit(Message, frozen=True):
    target: str
    amount: Amount


class Transfer(Message, frozen=True):
    source: str
    target: str
    amount: Amount


class Withdrawal(Message, frozen=True):
    source: str
    amount: Amount


Command = Deposit | Transfer | Withdrawal


class Request(Message, frozen=True):
    key: str  # the idempotency key
    time: float  # the sender's Unix time, because a state machine must not read a clock
    command: Command


class Acknowledge(Message, frozen=True):
    """The read model has stored the postings up to this number, so the outbox can drop them."""

    number: int


class Checksum(Message, frozen=True):
    """An entry that changes nothing, and returns a checksum of the whole state."""


class Posting(Message, frozen=True):
    """What has happened. It has the same form for every command, so readers survive a deploy that adds one."""

    number: int
    changes: dict[str, int]  # by account


class InsufficientFunds(Message, frozen=True):
    balance: int


class KeyReused(Message, frozen=True):
    """The idempotency key belongs to another command."""


Result = Posting | InsufficientFunds | KeyReused


class GetBalance(Message, frozen=True):
    account: str


class GetPostings(Message, frozen=True):
    after: Annotated[int, Meta(ge=0)]


ENTRIES: Decoder[Request | Acknowledge | Checksum] = Decoder(Request | Acknowledge | Checksum)
RESULTS: Decoder[Result] = Decoder(Result)
QUERIES: Decoder[GetBalance | GetPostings] = Decoder(GetBalance | GetPostings)
