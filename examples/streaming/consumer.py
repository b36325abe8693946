"""Copy the log to SQLite: `python consumer.py events.db`. Each run resumes where the last one ended."""

import sqlite3
import sys

from zmqraft import ZmqRaftSubscriber

database = sqlite3.connect(sys.argv[1])
database.executescript("""
    PRAGMA journal_mode = WAL;
    CREATE TABLE IF NOT EXISTS events (log_index INTEGER, data BLOB);
    CREATE TABLE IF NOT EXISTS position (id INTEGER PRIMARY KEY, last_index INTEGER, last_term INTEGER);
""")
position = database.execute("SELECT last_index, last_term FROM position").fetchone()
last_index, last_term = position or ("oldest", None)

with ZmqRaftSubscriber.from_config("cluster.yaml", last_index=last_index, last_term=last_term) as subscriber:
    for batch in subscriber.batches():
        events = [(entry.index, entry.data) for entry in batch if entry.is_state]
        with database:  # the events and the position, in one transaction
            database.executemany("INSERT INTO events VALUES (?, ?)", events)
            database.execute("REPLACE INTO position VALUES (1, ?, ?)", (batch[-1].index, batch[-1].term))
        print("stored up to index", batch[-1].index, flush=True)
