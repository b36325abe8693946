"""Store each order of relay.py once, even if the log repeats it: `python orders.py orders.db`."""

import sqlite3
import sys

from zmqraft import ZmqRaftSubscriber

database = sqlite3.connect(sys.argv[1])
database.executescript("""
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS orders (data TEXT);
    CREATE TABLE IF NOT EXISTS seen (uuid TEXT PRIMARY KEY);
    CREATE TABLE IF NOT EXISTS position (id INTEGER PRIMARY KEY, last_index INTEGER, last_term INTEGER);
""")
position = database.execute("SELECT last_index, last_term FROM position").fetchone()
last_index, last_term = position or ("oldest", None)

with ZmqRaftSubscriber.from_config("cluster.yaml", last_index=last_index, last_term=last_term) as subscriber:
    for batch in subscriber.batches():
        events = [entry.data for entry in batch if entry.is_state and entry.data.startswith(b"order ")]
        with database:  # the UUIDs, their effects and the position, in one transaction
            for event in events:
                _, uuid, data = event.decode().split(" ", 2)
                is_new = database.execute("INSERT OR IGNORE INTO seen VALUES (?)", (uuid,)).rowcount
                if is_new:
                    database.execute("INSERT INTO orders VALUES (?)", (data,))
            database.execute("REPLACE INTO position VALUES (1, ?, ?)", (batch[-1].index, batch[-1].term))
        print("stored up to index", batch[-1].index, flush=True)
