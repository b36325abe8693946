"""A replicated key-value store with expiration and watches."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import threading
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import islice, takewhile
from typing import Any, Final, Protocol, overload

from zmqraft.errors import CommandError, RequestError
from zmqraft.replicated.objects import Replicated, command, query

#: How many deleted keys are remembered for watches. A watch that is further behind compares all keys.
_DELETED_MAX: Final = 10_000

#: What a watch has seen: the last revision, and the dict that it was in, which is replaced with the whole state.
_Seen = tuple[int, dict[str, tuple[Any, int]]]


@dataclass(frozen=True, slots=True)
class Change:
    """A change reported by `KeyValue.watch`.

    Attributes:
        key: The key that changed.
        value: The new value, or None if the key was deleted.
        revision: The log index of the change.
    """

    key: str
    value: Any
    revision: int


class _Peer(Protocol):
    """The blocking peer, for `KeyValue.watch` and `KeyValue.keep`."""

    def changes(self, target: Replicated) -> Iterator[int]: ...
    def reading(self) -> AbstractContextManager[None]: ...


class _AsyncPeer(Protocol):
    """The peer for asyncio."""

    def changes(self, target: Replicated) -> AsyncIterator[int]: ...


class KeyValue(Replicated):
    """A replicated key-value store with compare-and-swap, expiration and watches.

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
        #: The value and revision of each key, ordered by revision.
        self._values: dict[str, tuple[Any, int]] = {}
        #: The revision at which each of the last deleted keys was deleted, ordered by revision.
        self._deleted: dict[str, int] = {}
        #: All deletions after this revision are in ``_deleted``.
        self._forgotten = 0
        #: When keys expire.
        self._ends: dict[str, datetime] = {}
        #: The same as a heap, which also contains times that do not apply any more.
        self._heap: list[tuple[datetime, str]] = []

    # --- reading ------------------------------------------------------------------------------------------------------

    @query
    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or ``default`` if it does not exist."""
        return self._values.get(key, (default,))[0]

    @query
    def get_with_revision(self, key: str) -> tuple[Any, int]:
        """Return ``(value, revision)`` for a key, or ``(None, 0)`` if it does not exist."""
        return self._values.get(key, (None, 0))

    @query
    def items(self, prefix: str = "") -> dict[str, Any]:
        """Return a dict of all keys that start with ``prefix``, and their values."""
        return {key: value for key, (value, _) in self._values.items() if key.startswith(prefix)}

    def __getitem__(self, key: str) -> Any:
        return self._values[key][0]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def keys(self) -> Iterator[str]:
        """Return an iterator over the keys."""
        return iter(self._values)

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def __len__(self) -> int:
        return len(self._values)

    # --- changing -----------------------------------------------------------------------------------------------------

    @command
    def put(self, key: str, value: Any, *, ttl: float | None = None, revision: int | None = None) -> int:
        """Set the value of a key.

        Args:
            key: The key.
            value: The new value.
            ttl: Seconds until the key expires unless it is set or renewed again. None means never.
            revision: If given, write only if this is the key's current revision. 0 means that the key must not exist.

        Returns:
            The new revision, or 0 if ``revision`` did not match.

        Raises:
            ValueError: The value is None.
        """
        if value is None:
            raise ValueError(f"a value cannot be None; use delete({key!r})")
        return self._change({key: value}, ttl, {} if revision is None else {key: revision})

    @command
    def delete(self, key: str, *, revision: int | None = None) -> int:
        """Delete a key.

        Args:
            key: The key.
            revision: If given, delete only if this is the key's current revision.

        Returns:
            The revision of the deletion, or 0 if the key did not exist or ``revision`` did not match.
        """
        if key not in self._values:
            return 0
        return self._change({key: None}, None, {} if revision is None else {key: revision})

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
        """
        return self._change(values, ttl, revisions or {})

    def _change(self, values: dict[str, Any], ttl: float | None, revisions: Mapping[str, int]) -> int:
        if any(self.get_with_revision(key)[1] != revision for key, revision in revisions.items()):
            return 0
        end = None if ttl is None else self.now + timedelta(seconds=ttl)
        for key in values:
            if type(key) is not str:
                raise TypeError(f"a key is text, not {key!r}")
        for key, value in values.items():
            # The key moves to the end, because both dicts are ordered by revision.
            was_there = self._values.pop(key, None) is not None
            if value is not None:
                self._deleted.pop(key, None)
                self._values[key] = (value, self.log_index)
            elif was_there:
                self._deleted[key] = self.log_index
        if (excess := len(self._deleted) - _DELETED_MAX) > 0:
            # Not one by one: a dict skips all removed keys to find its first one, so that would take quadratic time.
            for key in [*islice(self._deleted, excess)]:
                self._forgotten = self._deleted.pop(key)
        self._set_end([*values], end)
        return self.log_index

    @command
    def renew(self, key: str, *, ttl: float, revision: int) -> bool:
        """Reset the expiration time of a key. This does not change its revision or notify watches.

        Args:
            key: The key.
            ttl: Seconds from now until the key expires.
            revision: The key's expected revision.

        Returns:
            False if the key does not exist or ``revision`` did not match.
        """
        if key not in self._values or self.get_with_revision(key)[1] != revision:
            return False
        self._set_end([key], self.now + timedelta(seconds=ttl))
        return True

    def _set_end(self, keys: list[str], end: datetime | None) -> None:
        """Let keys expire at a certain time, or never."""
        for key in keys:
            self._ends.pop(key, None)
            if end is not None and key in self._values:
                self._ends[key] = end
                heapq.heappush(self._heap, (end, key))
        # Forget the times that do not apply any more, so that the leader does not write an entry for each.
        while self._heap and self._ends.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        if len(self._heap) > 2 * len(self._ends) + 1000:
            self._heap = sorted((end, key) for key, end in self._ends.items())

    def expires_at(self) -> datetime | None:
        """Return when the next key expires."""
        return self._heap[0][0] if self._heap else None

    def expire(self) -> None:
        """Delete the keys that have expired."""
        now, expired = self.now, dict[str, Any]()
        while self._heap and self._heap[0][0] <= now:
            end, key = heapq.heappop(self._heap)
            if self._ends.get(key) == end:
                expired[key] = None
        self._change(expired, None, {})

    # --- keeping a value ----------------------------------------------------------------------------------------------

    @overload
    def keep(self, peer: _Peer, key: str, value: Any, *, ttl: float = 10.0) -> AbstractContextManager[None]: ...
    @overload
    def keep(
        self, peer: _AsyncPeer, key: str, value: Any, *, ttl: float = 10.0
    ) -> AbstractAsyncContextManager[None]: ...
    def keep(self, peer: Any, key: str, value: Any, *, ttl: float = 10.0) -> Any:
        """Keep a key set for the duration of a block: ``with store.keep(peer, "services/api/1", url):``.

        The key is renewed in the background, and deleted when the block ends. If the process crashes or loses its
        connection, the key expires. It is set again when the connection recovers.

        Args:
            peer: The peer or observer that holds this store.
            key: The key.
            value: The value.
            ttl: Seconds after the last renewal until the key expires.

        Returns:
            A context manager, which is asynchronous if ``peer`` is an asyncio peer.
        """
        return (self._keep_async if hasattr(peer, "__aenter__") else self._keep)(peer, key, value, ttl)

    @contextlib.contextmanager
    def _keep(self, peer: Any, key: str, value: Any, ttl: float) -> Iterator[None]:
        revision = peer.apply(self.put, key, value, ttl=ttl)
        calls = peer.options(timeout=ttl / 3)
        ended = threading.Event()

        def renew() -> None:
            nonlocal revision
            while not ended.wait(ttl / 3):
                with contextlib.suppress(RequestError, CommandError):
                    if not calls.apply(self.renew, key, ttl=ttl, revision=revision):
                        revision = calls.apply(self.put, key, value, ttl=ttl)

        renewing = threading.Thread(target=renew, daemon=True)
        renewing.start()
        try:
            yield
        finally:
            ended.set()
            renewing.join()
            with contextlib.suppress(RequestError, CommandError):
                # Another program may have set the key meanwhile, such as the successor of this one.
                calls.apply(self.delete, key, revision=revision)

    @contextlib.asynccontextmanager
    async def _keep_async(self, peer: Any, key: str, value: Any, ttl: float) -> AsyncIterator[None]:
        revision = await peer.apply(self.put, key, value, ttl=ttl)
        calls = peer.options(timeout=ttl / 3)

        async def renew() -> None:
            nonlocal revision
            while True:
                await asyncio.sleep(ttl / 3)
                with contextlib.suppress(RequestError, CommandError):
                    if not await calls.apply(self.renew, key, ttl=ttl, revision=revision):
                        revision = await calls.apply(self.put, key, value, ttl=ttl)

        renewing = asyncio.create_task(renew())
        try:
            yield
        finally:
            renewing.cancel()
            with contextlib.suppress(RequestError, CommandError):
                await calls.apply(self.delete, key, revision=revision)

    # --- watching -----------------------------------------------------------------------------------------------------

    @overload
    def watch(self, peer: _Peer, prefix: str = "") -> Iterator[Change]: ...
    @overload
    def watch(self, peer: _AsyncPeer, prefix: str = "") -> AsyncIterator[Change]: ...
    def watch(self, peer: Any, prefix: str = "") -> Any:
        """Iterate over the current keys with a prefix, and then over every change to them.

        If a key changes several times while the caller is busy, only the last change is reported.

        Args:
            peer: The peer or observer that holds this store.
            prefix: The key prefix to watch. The default matches all keys.

        Returns:
            An iterator of `~zmqraft.replicated.key_value.Change` objects, which is asynchronous if ``peer`` is an
            asyncio peer.
        """
        return self._watch_async(peer, prefix) if hasattr(peer, "__aenter__") else self._watch(peer, prefix)

    def _watch(self, peer: _Peer, prefix: str) -> Iterator[Change]:
        known: dict[str, int] = {}
        seen = None
        for _ in peer.changes(self):
            with peer.reading():
                changes, seen = self._changes_after(seen, prefix, known)
            yield from changes

    async def _watch_async(self, peer: _AsyncPeer, prefix: str) -> AsyncIterator[Change]:
        known: dict[str, int] = {}
        seen = None
        async for _ in peer.changes(self):
            changes, seen = self._changes_after(seen, prefix, known)
            for change in changes:
                yield change

    def _changes_after(self, seen: _Seen | None, prefix: str, known: dict[str, int]) -> tuple[list[Change], _Seen]:
        """Return the changes after ``seen``, oldest first, and what to pass the next time.

        ``known`` are the keys that the watch has reported, with their revisions. This updates it.
        """
        # If the whole state was replaced, perhaps by that of a recovered cluster, older changes may be new here.
        last = seen[0] if seen is not None and seen[1] is self._values else 0
        changes = [
            Change(key, value, revision)
            for key, (value, revision) in takewhile(lambda each: each[1][1] > last, reversed(self._values.items()))
            if key.startswith(prefix) and known.get(key) != revision
        ]
        if last < self._forgotten or last == 0:
            deleted = {key: self._deleted.get(key, self._forgotten) for key in known if key not in self._values}
        else:
            deleted = dict(takewhile(lambda each: each[1] > last, reversed(self._deleted.items())))
        changes += [Change(key, None, revision) for key, revision in deleted.items() if key in known]
        changes.sort(key=lambda change: change.revision)
        for change in changes:
            if change.value is None:
                del known[change.key]
            else:
                known[change.key] = change.revision
        newest = [next(reversed(self._values.values()), (None, 0))[1], next(reversed(self._deleted.values()), 0)]
        return changes, (max(last, *newest), self._values)
