"""The later code versions of the application in `app_v1`. Members run any mix of the three."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from simulator import app_v1
from simulator.app_v1 import ACCOUNTS, OPENING_BALANCE, Audit, Event
from zmqraft.replicated.store.collections import Table
from zmqraft.replicated.store.objects import command

#: What the upgrade adds to each account.
BONUS: Final = 5


@dataclass
class Account:
    """Has a new field, which the first version must keep when it changes the balance."""

    __zmqraft_name__ = "Account"

    balance: int
    transfer_count: int = 0


class Bank(app_v1.Bank):
    """Changes that need no upgrade: a dict becomes a `Table`, and commands are edited and renamed."""

    CODE = 2
    note = None  # type: ignore[assignment]

    def __init__(self) -> None:
        super().__init__()
        self.accounts: Table[str, Account] = Table({name: Account(OPENING_BALANCE) for name in ACCOUNTS})

    @command
    def transfer(self, call: int, source: str, target: str, amount: int) -> tuple[Audit, Event]:
        """Also count the transfer."""
        self.accounts[source].transfer_count += 1
        return super().transfer(call, source, target, amount)

    @command
    def remark(self, call: int) -> tuple[Audit, Event]:
        """Only record the call."""
        return self._record("note", call)


class UpgradedBank(Bank):
    """Has a new data version."""

    CODE = 3
    version = 2

    def upgrade(self, old_version: int) -> None:
        self._record("upgrade", 0)
        for account in self.accounts.values():
            account.balance += BONUS
