"""Keeps a copy of the balances in SQLite: `python read_model.py balances.db`. Each run resumes where the last ended."""

import asyncio
import sqlite3
import sys
from contextlib import closing

from msgspec.json import decode, encode

from messages import Acknowledge, GetPostings, Posting
from zmqraft import CommandError
from zmqraft.asyncio import ZmqRaftClient

SCHEMA = """
CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, balance INTEGER);
CREATE TABLE IF NOT EXISTS progress AS SELECT 0 AS position;
"""
ADVANCE = "UPDATE progress SET position = ? WHERE position = ?"
ADD = "INSERT INTO balances VALUES (?, ?) ON CONFLICT (account) DO UPDATE SET balance = balance + excluded.balance"


def read_position(database: sqlite3.Connection) -> int:
    return int(database.execute("SELECT position FROM progress").fetchone()[0])


async def catch_up(client: ZmqRaftClient, database: sqlite3.Connection) -> None:
    database.executescript(SCHEMA)
    while True:
        position = read_position(database)
        try:
            postings = decode(await client.query(encode(GetPostings(position))) or b"", type=list[Posting])
        except CommandError:
            if read_position(database) == position:
                raise
            continue  # another process has stored and acknowledged these postings
        if not postings:
            return
        with database:  # the position and the balances, in one transaction
            if database.execute(ADVANCE, [postings[-1].number, position]).rowcount:  # unless another process was faster
                database.executemany(ADD, (change for posting in postings for change in posting.changes.items()))
        await client.apply(encode(Acknowledge(read_position(database))))  # only after the commit, so a crash loses none


async def main(path: str) -> None:
    with closing(sqlite3.connect(path)) as database:
        async with ZmqRaftClient.from_env() as client:
            while True:
                await catch_up(client, database)
                await asyncio.sleep(0.2)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
