"""A replicated key-value store. It uses only the public API, so it is also an example."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from types import MethodType
from typing import Any, Concatenate, Final, Generic, NamedTuple, ParamSpec, TypeVar

from zmqraft.replicated.client import ClientBase
from zmqraft.replicated.peer import PeerBase
from zmqraft.replicated.store.collections import Table
from zmqraft.replicated.store.objects import Replicated, Timer, command, query
from zmqraft.replicated.watch import Change, Watch

_P = ParamSpec("_P")
_R = TypeVar("_R")

#: The number of keys that `KeyValue.delete_prefix` may delete at once, since it delays all other commands.
_DELETE_COUNT_MAX: Final = 10_000


class Item(NamedTuple):
    """A key of a `KeyValue` store."""

    #: The key.
    key: str
    #: Its value.
    value: Any
    #: The revision at which it was last set.
    revision: int


class Page(NamedTuple):
    """The result of `KeyValue.scan`."""

    #: The items, in key order.
    items: list[Item]
    #: The ``start`` of the next page, or None if this is the last one.
    next_key: str | None
    #: The revision at which the page was read. A watch can continue from it.
    revision: int


class _instance_or_class_method(Generic[_P, _R]):  # noqa: N801
    """A method that gets the instance, or the class if it is called on that."""

    def __init__(self, function: Callable[Concatenate[Any, _P], _R]) -> None:
        self._function = function
        self.__doc__ = function.__doc__

    def __get__(self, instance: object, owner: type) -> Callable[_P, _R]:
        return MethodType(self._function, owner if instance is None else instance)


class KeyValue(Replicated):
    """A replicated key-value store with range reads, compare-and-swap, expiring keys and watches.

    Keys are strings. A value can be anything that is valid as a command argument, except None. Read the store like a
    dict, and write to it through `Peer.apply`::

        kv = KeyValue()
        with Peer(me, PEERS, kv, data_dir="data", secret="demo") as peer:
            peer.apply(kv.put, "color", "blue")
            print(kv["color"])

    Each key has the revision at which it was last set. For compare-and-swap, pass the revision that you have read, or 0
    to require that the key does not exist.

    A value that can no longer be decoded still expires, and can be replaced or deleted without passing its revision.
    """

    def __init__(self) -> None:
        #: The value of each key, and its revision.
        self._items: Table[str, tuple[Any, int]] = Table()
        #: The timers that delete keys. They are separate, so that replacing or deleting a value need not decode it.
        self._expiry: Table[str, Timer] = Table()

    # --- reads --------------------------------------------------------------------------------------------------------

    @query
    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or ``default`` if it does not exist."""
        return self._items.get(key, (default,))[0]

    @query
    def get_with_revision(self, key: str) -> tuple[Any, int]:
        """Return ``(value, revision)`` for a key, or ``(None, 0)`` if it does not exist."""
        return self._items.get(key, (None, 0))

    @query
    def items(self, prefix: str = "") -> dict[str, Any]:
        """Return a dict of all keys that start with ``prefix``, and their values, in key order.

        Through a `Client`, it must fit in the limits of one result, such as 100,000 keys. For more, use `scan`.
        """
        return {key: item[0] for key, item in self._items.prefix(prefix)}

    @query
    def scan(self, prefix: str = "", *, start: str = "", stop: str | None = None, limit: int = 1000) -> Page:
        """Return a page of the keys that start with ``prefix`` and satisfy ``start <= key < stop``.

        Args:
            prefix: The start of every key.
            start: The lowest key. For the next page, pass the ``next_key`` of the previous one.
            stop: The key after the last one, or None for no bound.
            limit: The maximum number of items. Through a `Client`, they must fit in the limits of one result.

        Returns:
            The items with their revisions, all from one revision of the store.

        Raises:
            TypeError: The prefix or the start is not a string.
            ValueError: The limit is not positive.
        """
        if not all(isinstance(bound, str) for bound in (prefix, start)):
            raise TypeError(f"prefix and start must be strings, not {type(prefix).__name__} and {type(start).__name__}")
        if limit < 1:
            raise ValueError(f"limit must be positive, not {limit!r}")
        items: list[Item] = []
        for key, (value, revision) in self._items.range(max(prefix, start), stop):
            if not key.startswith(prefix):
                break
            if len(items) == limit:
                return Page(items, key, self.revision)
            items.append(Item(key, value, revision))
        return Page(items, None, self.revision)

    @_instance_or_class_method
    def watch(
        self: Any, caller: PeerBase | ClientBase, prefix: str = "", *, revision: int = 0, timeout: float | None = None
    ) -> Watch[str, Any]:
        """Iterate over the keys that start with a prefix, and then over every change of them.

        Call ``kv.watch(peer, "services/")``, or ``KeyValue.watch(client, "services/")``. See `Peer.watch` for the
        guarantees.

        Args:
            caller: The `Peer` or `Observer` of this store, or a `Client`. It may be blocking or for asyncio.
            prefix: The start of every key.
            revision: Skip the current contents, and resume after this revision.
            timeout: The longest wait for each change in seconds, or None for no limit.

        Returns:
            An iterator for ``for`` or ``async for``. The value of a change is None if the key was deleted, and its
            ``mod_revision`` is the one for compare-and-swap.
        """
        return caller.watch(self, "_items", prefix=prefix, revision=revision, timeout=timeout).map(_unwrap)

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

    # --- writes -------------------------------------------------------------------------------------------------------

    @command
    def put(
        self, key: str, value: Any, *, ttl: float | None = None, lease: int | None = None, revision: int | None = None
    ) -> int:
        """Set the value of a key. This replaces its earlier ``ttl`` or ``lease``.

        Args:
            key: The key.
            value: The new value.
            ttl: Delete the key after this many seconds.
            lease: Delete the key when the lease with this id ends.
            revision: If given, write only if this is the key's current revision. 0 means that the key must not exist.

        Returns:
            The new revision, or 0 if ``revision`` did not match.

        Raises:
            TypeError: The key is not a string.
            ValueError: The value is None, ``ttl`` is not positive, or both ``ttl`` and ``lease`` are given.
            LeaseLostError: The lease has already ended.
        """
        if type(key) is not str:
            raise TypeError(f"a key must be a string, not {key!r}")
        if value is None:
            raise ValueError(f"a value cannot be None; use delete({key!r})")
        if revision is not None and not self._has_revision(key, revision):
            return 0
        expiry = self._expiry
        if (timer := expiry.get(key)) is not None:
            timer.cancel()
        if ttl is not None or lease is not None:
            expiry[key] = self._delete_later(key, ttl, lease)
        elif timer is not None:
            del expiry[key]
        revision = self.revision
        self._items[key] = (value, revision)
        return revision

    @command
    def delete(self, key: str, *, revision: int | None = None) -> int:
        """Delete a key.

        Args:
            key: The key.
            revision: If given, delete only if this is the key's current revision.

        Returns:
            The revision of the deletion, or 0 if the key did not exist or ``revision`` did not match.
        """
        if key not in self._items or (revision is not None and not self._has_revision(key, revision)):
            return 0
        if (timer := self._expiry.get(key)) is not None:
            timer.cancel()
            del self._expiry[key]
        del self._items[key]
        return self.revision

    @command
    def delete_prefix(self, prefix: str, *, limit: int | None = None) -> int:
        """Delete the keys that start with a prefix, atomically. One call can delete up to 10,000 keys.

        Args:
            prefix: The start of every key.
            limit: Delete only this many keys, the lowest ones. For a large prefix, repeat that until it returns 0.

        Returns:
            The number of deleted keys.

        Raises:
            ValueError: More than 10,000 keys would be deleted, so none was.
        """
        count = _DELETE_COUNT_MAX + 1 if limit is None else min(limit, _DELETE_COUNT_MAX + 1)
        keys = [*islice(self._items.keys_with_prefix(prefix), count)]
        if len(keys) > _DELETE_COUNT_MAX:
            raise ValueError(
                f"more than {_DELETE_COUNT_MAX} keys start with {prefix!r}; pass limit=1000, and repeat the call until "
                "it returns 0"
            )
        for key in keys:
            self.delete(key)
        return len(keys)

    @command
    def update(
        self,
        values: dict[str, Any],
        *,
        ttl: float | None = None,
        lease: int | None = None,
        revisions: Mapping[str, int] | None = None,
    ) -> int:
        """Set and delete several keys atomically. The errors are those of `put`.

        Args:
            values: The new values by key. None deletes a key.
            ttl: Delete the keys after this many seconds.
            lease: Delete the keys when the lease with this id ends.
            revisions: The expected revisions by key. If any of them does not match, nothing is written.

        Returns:
            The new revision, or 0 if a revision did not match.
        """
        if revisions and not all(self._has_revision(key, revision) for key, revision in revisions.items()):
            return 0
        for key, value in values.items():
            if value is None:
                self.delete(key)
            else:
                self.put(key, value, ttl=ttl, lease=lease)
        return self.revision

    def _has_revision(self, key: str, revision: int) -> bool:
        return key not in self._items if revision == 0 else self.get_with_revision(key)[1] == revision

    def _delete_later(self, key: str, ttl: float | None, lease: int | None) -> Timer:
        if lease is not None:
            if ttl is not None:
                raise ValueError("pass either ttl or lease, not both")
            return self.call_on_lease_end(lease, self.delete, key)
        if ttl is None or not ttl > 0:
            raise ValueError(f"ttl must be a positive number of seconds, not {ttl!r}")
        return self.call_later(ttl, self.delete, key)


def _unwrap(change: Change[str, Any]) -> Change[str, Any]:
    if change.value is None:
        return change
    value, mod_revision = change.value
    return Change(change.key, value, change.revision, mod_revision)
