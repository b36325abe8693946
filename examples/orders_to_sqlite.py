"""Orders from any host go into a database, each of them exactly once, whatever crashes.

Take orders on three hosts with `python orders_to_sqlite.py a` (or b or c), one per line of input. Write them to the
database on any host with `python orders_to_sqlite.py`.
"""

import contextlib
import sqlite3
import sys

from zmqraft import Observer, Peer, Replicated, command

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Orders(Replicated):
    """The orders that are not in the database yet, by number."""

    def __init__(self) -> None:
        self.new: dict[int, str] = {}

    @command
    def add(self, text: str) -> int:
        self.new[self.log_index] = text
        return self.log_index

    @command
    def remove(self, numbers: list[int]) -> None:
        for number in numbers:
            self.new.pop(number, None)


def take_orders(me: str) -> None:
    # Without a deadline, an order waits until two hosts are there to store it.
    with Peer(me, PEERS, orders, data_dir="orders", secret="orders", timeout=None) as peer:
        for line in sys.stdin:
            print("order", peer.apply(orders.add, line.strip()), flush=True)


def write_orders() -> None:
    with (
        Observer(PEERS, orders, secret="orders", timeout=None) as observer,
        contextlib.closing(sqlite3.connect("orders.db")) as database,
    ):
        database.execute("CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, text TEXT)")
        for _ in observer.changes(orders):
            with observer.reading():
                new = dict(orders.new)
            if new:
                with database:  # one transaction
                    # After a crash, orders may come again. The database knows their numbers, and ignores them.
                    database.executemany("INSERT OR IGNORE INTO orders VALUES (?, ?)", new.items())
                observer.apply(orders.remove, [*new])


orders = Orders()
if len(sys.argv) > 1:
    take_orders(sys.argv[1])
else:
    write_orders()
