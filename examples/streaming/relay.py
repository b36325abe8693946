"""Move the rows of an outbox table to the log: `python relay.py shop.db`."""

import sqlite3
import sys
import time

from zmqraft import ZmqRaftProducer

database = sqlite3.connect(sys.argv[1], timeout=60)
database.execute("CREATE TABLE IF NOT EXISTS outbox (id INTEGER PRIMARY KEY, uuid TEXT NOT NULL UNIQUE, data TEXT)")

with ZmqRaftProducer.from_config("cluster.yaml") as producer:
    while True:
        rows = database.execute("SELECT uuid, data FROM outbox ORDER BY id LIMIT 1000").fetchall()
        if not rows:
            time.sleep(0.1)
            continue
        for uuid, data in rows:
            producer.send(f"order {uuid} {data}".encode())
        producer.flush()
        with database:
            database.executemany("DELETE FROM outbox WHERE uuid = ?", [(uuid,) for uuid, _ in rows])
