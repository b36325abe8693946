"""Write orders from any host to a database exactly once, even if processes crash.

Accept orders on three hosts with `ZMQRAFT_ID=a python orders_to_sqlite.py accept` (or b or c), one per line of input.
Write them to the database on any host with `python orders_to_sqlite.py`.
"""

import contextlib
import sqlite3
import sys
from itertools import islice

from zmqraft import Observer, Peer, Replicated, Table, command


class Orders(Replicated):
    """An outbox of the orders that are not yet in the database, by number."""

    def __init__(self) -> None:
        self.pending: Table[int, str] = Table()

    @command
    def add(self, text: str) -> int:
        self.pending[self.revision] = text
        return self.revision

    @command
    def remove(self, numbers: list[int]) -> None:
        for number in numbers:
            self.pending.pop(number, None)


def accept_orders() -> None:
    # Without a timeout, a call blocks until a quorum is available.
    with Peer.from_env(orders, timeout=None) as peer:
        for line in sys.stdin:
            print("order", peer.apply(orders.add, line.strip()), flush=True)


def write_orders() -> None:
    with (
        Observer.from_env(orders, timeout=None) as observer,
        contextlib.closing(sqlite3.connect("orders.db")) as database,
    ):
        database.execute("CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, text TEXT)")
        for _ in observer.changes(orders):
            while batch := dict(islice(orders.pending.items(), 1000)):
                with database:  # one transaction
                    # Orders may be redelivered after a crash. The primary key deduplicates them.
                    database.executemany("INSERT OR IGNORE INTO orders VALUES (?, ?)", batch.items())
                observer.apply(orders.remove, [*batch])


orders = Orders()
if sys.argv[1:] == ["accept"]:
    accept_orders()
else:
    write_orders()
