"""An event store: streams of events, with optimistic concurrency control. See docs/event-store.md.

zmqraft run -c cluster/cluster.yaml --state-machine event_store:EventStore a
python event_store.py import cluster/cluster.yaml history.jsonl
python event_store.py project cluster/cluster.yaml balances.db
"""

import hashlib
import json
import sqlite3
import sys
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from itertools import islice
from typing import Any, Literal, NamedTuple

from zmqraft import CommandError, LogEntry, ZmqRaftClient
from zmqraft.contrib.sqlite import SqliteMachine
from zmqraft.errors import ResultForgottenError

# A full page of the largest events must fit into a result, which has at most 8 MiB.
EVENT_SIZE_MAX = 64 << 10
PAGE_LENGTH = 100

SCHEMA = """
CREATE TABLE events (
    position INTEGER PRIMARY KEY, term INTEGER, stream TEXT, version INTEGER, data TEXT, UNIQUE (stream, version));
CREATE TABLE outcomes (id TEXT PRIMARY KEY, digest BLOB, status TEXT, version INTEGER) WITHOUT ROWID;
"""
PROJECTION_SCHEMA = """
CREATE TABLE IF NOT EXISTS balances (account TEXT PRIMARY KEY, balance INTEGER);
CREATE TABLE IF NOT EXISTS progress AS SELECT 0 AS position, 0 AS term;
"""
ADD = "INSERT INTO balances VALUES (?, ?) ON CONFLICT (account) DO UPDATE SET balance = balance + excluded.balance"


class Append(NamedTuple):
    id: str  # chosen by the caller, and the same in each retry
    stream: str
    expected_version: int  # the number of events that the stream must have
    events: list[str]


class Outcome(NamedTuple):
    status: Literal["accepted", "conflict", "id reused"]
    version: int  # of the stream, when the append was decided


class Event(NamedTuple):
    position: int  # among the events of all streams, from 1
    term: int  # tells this event from one that has the same position after a restore
    stream: str
    version: int
    data: str


# --- the state machine ------------------------------------------------------------------------------------------------


def are_texts(values: list[Any]) -> bool:
    """JSON can encode lone surrogates, for which SQLite would raise an exception, and so stop every peer."""
    try:
        "".join(values).encode()
    except (TypeError, UnicodeEncodeError):
        return False
    return True


def parse_append(item: object) -> Append:
    match item:
        case [str(id), str(stream), int(version), list(events)] if events and are_texts([id, stream, *events]):
            for event in events:
                # Encoding is slow, and a character takes at most 12 bytes of JSON.
                is_short = len(stream) + len(event) < EVENT_SIZE_MAX // 16
                if not is_short and len(json.dumps([stream, event])) > EVENT_SIZE_MAX:
                    raise CommandError(f"an event of the append {id!r} exceeds {EVENT_SIZE_MAX} bytes of JSON")
            return Append(id, stream, version, events)
    raise CommandError("expected an append: [id, stream, expected version, [event, ...]]")


def parse_array(data: bytes) -> list[object]:
    with suppress(ValueError, RecursionError):
        if isinstance(items := json.loads(data), list):
            return items
    raise CommandError("expected a JSON array")


class EventStore(SqliteMachine):
    schema = SCHEMA

    def apply(self, entry: LogEntry) -> bytes:
        appends = [parse_append(item) for item in parse_array(entry.data)]  # all of them, before any change
        return json.dumps([self.decide(append, entry.term) for append in appends]).encode()

    def decide(self, append: Append, term: int) -> Outcome:
        execute = self.db.execute
        sql = "SELECT coalesce(max(version), 0) FROM events WHERE stream = ?"
        (version,) = execute(sql, [append.stream]).fetchone()
        digest = hashlib.sha256(json.dumps(append).encode()).digest()
        if known := execute("SELECT digest, status, version FROM outcomes WHERE id = ?", [append.id]).fetchone():
            known_digest, *known_outcome = known
            return Outcome(*known_outcome) if known_digest == digest else Outcome("id reused", version)
        if version == append.expected_version:
            for data in append.events:
                version += 1
                execute("INSERT INTO events VALUES (NULL, ?, ?, ?, ?)", [term, append.stream, version, data])
            outcome = Outcome("accepted", version)
        else:
            outcome = Outcome("conflict", version)
        execute("INSERT INTO outcomes VALUES (?, ?, ?, ?)", [append.id, digest, *outcome])
        return outcome

    def query(self, data: bytes) -> bytes:
        execute = self.db.execute
        match parse_array(data):
            case ["stream", str(stream), int(version)]:
                sql = "SELECT * FROM events WHERE stream = ? AND version > ? ORDER BY version LIMIT ?"
                rows = execute(sql, [stream, version, PAGE_LENGTH])
            case ["all", int(position), int(term)]:
                stored_term = execute("SELECT term FROM events WHERE position = ?", [position]).fetchone()
                if position and stored_term != (term,):
                    raise CommandError(f"a restore has discarded event {position}; rebuild the projection")
                sql = "SELECT * FROM events WHERE position > ? ORDER BY position LIMIT ?"
                rows = execute(sql, [position, PAGE_LENGTH])
            case _:
                raise CommandError('expected ["stream", name, version] or ["all", position, term]')
        return json.dumps(rows.fetchall()).encode()


# --- its clients ------------------------------------------------------------------------------------------------------


def append(client: ZmqRaftClient, *appends: Append) -> list[Outcome]:
    """Send appends as one update, and return the outcome of each. Calling this again with them is always safe."""
    while True:
        with suppress(ResultForgottenError):  # the next attempt returns the stored outcomes
            return [Outcome(*row) for row in json.loads(client.apply(json.dumps(appends).encode()) or b"")]


def read_page(client: ZmqRaftClient, *query: str | int) -> list[Event]:
    return [Event(*row) for row in json.loads(client.query(json.dumps(query).encode()) or b"")]


def read_stream(client: ZmqRaftClient, stream: str) -> Iterator[Event]:
    version = 0
    while page := read_page(client, "stream", stream, version):
        yield from page
        version = page[-1].version


def import_appends(client: ZmqRaftClient, appends: Iterable[Append], batch_length: int = 1000) -> None:
    """Send appends in batches. Raise ValueError after a batch in which one was not accepted."""
    remaining = iter(appends)
    while batch := list(islice(remaining, batch_length)):
        for item, outcome in zip(batch, append(client, *batch), strict=True):
            if outcome.status != "accepted":
                raise ValueError(f"the append {item.id!r} was not accepted: {outcome}")


def project(client: ZmqRaftClient, database: sqlite3.Connection) -> None:
    """Bring a table of balances up to date. Each stream is an account, and each event an amount."""
    database.executescript(PROJECTION_SCHEMA)
    while True:
        with database:  # commits the balances and the position together, or neither
            database.execute("BEGIN IMMEDIATE")  # so that two processes cannot both add the same page
            position, term = database.execute("SELECT position, term FROM progress").fetchone()
            page = read_page(client, "all", position, term)
            if not page:
                return
            for event in page:
                database.execute(ADD, [event.stream, int(event.data)])
            database.execute("UPDATE progress SET position = ?, term = ?", [page[-1].position, page[-1].term])


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["import", config, path]:
            with ZmqRaftClient.from_config(config, timeout=60) as client, open(path, "rb") as lines:
                import_appends(client, (Append(**json.loads(line)) for line in lines))
        case ["project", config, path]:
            with ZmqRaftClient.from_config(config, timeout=60) as client, closing(sqlite3.connect(path)) as database:
                project(client, database)
                for account, balance in database.execute("SELECT * FROM balances ORDER BY account"):
                    print(account, balance)
        case _:
            sys.exit(__doc__)
