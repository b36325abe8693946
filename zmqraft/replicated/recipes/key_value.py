"""A replicated key-value store. It uses only the public API, so it is also an example."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from zmqraft.replicated.store.collections import Table
from zmqraft.replicated.store.objects import Replicated, Timer, command, query


class KeyValue(Replicated):
    """A replicated key-value store with compare-and-swap and expiration.

    Keys are strings. A value can be anything that is valid as a command argument, except None. Read the store like a
    dict, and write to it through `Peer.apply`::

        store = KeyValue()
        with Peer(me, PEERS, store, data_dir="data", secret="demo") as peer:
            peer.apply(store.put, "color", "blue")
            print(store["color"])

    Each change has a monotonically increasing revision. For compare-and-swap, pass the revision that you have read, or
    0 to require that the key does not exist.
    """

    def __init__(self) -> None:
        #: The value of each key, its revision, and the timer that deletes it.
        self._items: Table[str, tuple[Any, int, Timer | None]] = Table()

    @query
    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or ``default`` if it does not exist."""
        return self._items.get(key, (default,))[0]

    @query
    def get_with_revision(self, key: str) -> tuple[Any, int]:
        """Return ``(value, revision)`` for a key, or ``(None, 0)`` if it does not exist."""
        return self._items.get(key, (None, 0))[:2]

    @query
    def items(self, prefix: str = "") -> dict[str, Any]:
        """Return a dict of all keys that start with ``prefix``, and their values, in key order."""
        return {key: item[0] for key, item in self._items.prefix(prefix)}

    def __getitem__(self, key: str) -> Any:
        return self._items[key][0]

    def __iter__(self) -> Iterator[str]:
        return iter(self._items)

    def keys(self) -> Iterator[str]:
        """Return an iterator over the keys."""
        return iter(self._items)

    def __contains__(self, key: object) -> bool:
        return key in self._items

    def __len__(self) -> int:
        return len(self._items)

    @command
    def put(self, key: str, value: Any, *, ttl: float | None = None, revision: int | None = None) -> int:
        """Set the value of a key.

        Args:
            key: The key.
            value: The new value.
            ttl: Seconds until the key expires unless it is set again. None means never.
            revision: If given, write only if this is the key's current revision. 0 means that the key must not exist.

        Returns:
            The new revision, or 0 if ``revision`` did not match.

        Raises:
            ValueError: The value is None.
        """
        if value is None:
            raise ValueError(f"a value cannot be None; use delete({key!r})")
        return self.update({key: value}, ttl=ttl, revisions=None if revision is None else {key: revision})

    @command
    def delete(self, key: str, *, revision: int | None = None) -> int:
        """Delete a key.

        Args:
            key: The key.
            revision: If given, delete only if this is the key's current revision.

        Returns:
            The revision of the deletion, or 0 if the key did not exist or ``revision`` did not match.
        """
        if key not in self._items:
            return 0
        return self.update({key: None}, revisions=None if revision is None else {key: revision})

    @command
    def update(
        self, values: dict[str, Any], *, ttl: float | None = None, revisions: Mapping[str, int] | None = None
    ) -> int:
        """Set and delete several keys atomically.

        Args:
            values: The new values by key. None deletes a key.
            ttl: Seconds until the keys expire. None means never.
            revisions: The expected revisions by key. If any of them does not match, nothing is written.

        Returns:
            The new revision, or 0 if a revision did not match.

        Raises:
            TypeError: A key is not a string.
        """
        if revisions and any(self.get_with_revision(key)[1] != revision for key, revision in revisions.items()):
            return 0
        for key, value in values.items():
            if type(key) is not str:
                raise TypeError(f"a key must be a string, not {key!r}")
            if (old := self._items.get(key)) is not None and old[2] is not None:
                old[2].cancel()
            if value is not None:
                timer = None if ttl is None else self.call_later(ttl, self.delete, key)
                self._items[key] = (value, self.revision, timer)
            elif old is not None:
                del self._items[key]
        return self.revision
