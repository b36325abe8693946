"""Copy the counts of words.py to SQLite. Each run resumes where the last one ended."""

import json
import sqlite3

from zmqraft import SnapshotChunk, ZmqRaftSubscriber

URLS = ["127.0.0.1:8047", "127.0.0.1:8147", "127.0.0.1:8247"]

database = sqlite3.connect("words.db")
database.execute("CREATE TABLE IF NOT EXISTS counts (word TEXT PRIMARY KEY, n INTEGER)")
database.execute("CREATE TABLE IF NOT EXISTS progress AS SELECT 0 AS last_index, 0 AS last_term")
last_index, last_term = database.execute("SELECT last_index, last_term FROM progress").fetchone()

snapshot = bytearray()
with ZmqRaftSubscriber(URLS, secret="words", last_index=last_index, last_term=last_term, snapshots=True) as subscriber:
    for item in subscriber:
        if isinstance(item, SnapshotChunk):
            snapshot[item.offset :] = item.data  # a download can restart at offset 0
            if not item.is_last:
                continue
            database.execute("DELETE FROM counts")
            database.executemany("INSERT INTO counts VALUES (?, ?)", json.loads(snapshot).items())
        elif item.is_state:
            word = item.data.decode(errors="replace")
            database.execute("INSERT INTO counts VALUES (?, 1) ON CONFLICT (word) DO UPDATE SET n = n + 1", [word])
        database.execute("UPDATE progress SET last_index = ?, last_term = ?", [item.index, item.term])
        database.commit()  # the counts and the position, atomically
        print("stored", type(item).__name__, item.index, flush=True)
