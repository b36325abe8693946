"""An asyncio state machine that can open its database only in `start`."""

from __future__ import annotations

import aiosqlite

from zmqraft import LogEntry, Settings
from zmqraft.api import PeerHandle, SnapshotBase
from zmqraft.asyncio import StateMachineBase


class Account(StateMachineBase):
    last_applied = 0

    def __init__(self, settings: Settings) -> None:
        self.path = settings.data.directory / "account.db"

    async def start(self, peer: PeerHandle) -> None:
        self.db = await aiosqlite.connect(self.path)
        await self.db.execute("CREATE TABLE IF NOT EXISTS account AS SELECT 0 AS balance, 0 AS last_applied")
        [(self.balance, self.last_applied)] = await self.db.execute_fetchall("SELECT * FROM account")

    async def store(self, balance: int, index: int) -> None:
        await self.db.execute("UPDATE account SET balance = ?, last_applied = ?", (balance, index))
        await self.db.commit()
        self.balance = balance
        self.last_applied = index

    async def apply(self, entry: LogEntry) -> bytes:
        await self.store(self.balance + int(entry.data), entry.index)
        return b"%d" % self.balance

    async def snapshot(self) -> bytes:
        return b"%d" % self.balance

    async def restore(self, snapshot: SnapshotBase) -> None:
        await self.store(int(b"".join(snapshot.chunks())), snapshot.index)

    async def close(self) -> None:
        await self.db.close()
