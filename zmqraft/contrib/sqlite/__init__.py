"""A base class for state machines that keep their state in SQLite.

The database is a function of the log. Whatever a peer's batches, restarts, queries and snapshots, its tables are those
that SQLite would give if it ran each entry in its own transaction, on a new connection. What cannot keep that promise
is refused on every peer.

- `machine` is the public class.
- `connection`, `writer` and `readers` guard the connections, and `rules` says which statements they refuse.
- `functions` replaces the SQL functions that depend on the peer.
- `transactions` keeps the entries of one transaction apart.
- `schema` creates the database at index 0, `frozen` refuses edits of that, and `migrations` changes it through the log.
- `snapshots` copies it.
"""

from zmqraft.contrib.sqlite.machine import SqliteMachine

__all__ = ["SqliteMachine"]
