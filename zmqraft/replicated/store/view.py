"""Read-only access to a committed state, for local reads and queries."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any, Final, NoReturn

from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.collections import Queue, Table, attach, items_of
from zmqraft.replicated.store.kernel import Items
from zmqraft.replicated.store.objects import Replicated, attributes_of, bind, running
from zmqraft.replicated.store.records import EMPTY, MARKERS, NESTED, Space, Store
from zmqraft.replicated.store.schema import Definition, stored_version
from zmqraft.replicated.store.transaction import COLLECTIONS, decode_at, is_convertible


class _Pin:
    """Keeps a view at one store for the current thread or task. Tasks that inherit the pin lose it when it ends."""

    __slots__ = ("_token", "outer", "store", "view")

    def __init__(self, view: View) -> None:
        self.view: View | None = view

    def __enter__(self) -> None:
        assert self.view is not None
        self.store, self.outer = self.view.current(), _pin.get()
        self._token = _pin.set(self)

    def __exit__(self, *_: object) -> None:
        self.view = None
        _pin.reset(self._token)


_pin: Final[ContextVar[_Pin | None]] = ContextVar("zmqraft.pin", default=None)


class View:
    """The `Source` of read-only instances. ``latest`` returns the store that they show."""

    def __init__(self, catalog: Catalog, latest: Callable[[], Store], wall_seconds: Callable[[], float]) -> None:
        self._latest = latest
        self._definitions = catalog.definitions
        self._wall_seconds = wall_seconds
        self._instances: dict[str, Replicated] = {}

    def adopt(self, catalog: Catalog) -> None:
        """Turn the application's own instances into views."""
        for path, instance in catalog.instances.items():
            self._instances[path] = bind(instance, self, path)
            for name, value in attributes_of(instance).items():
                if isinstance(value, (Table, Queue)):
                    # The application may have kept a reference, through which changes would be lost.
                    items_of(value).owner, items_of(value).path = self, f"{path}.{name}"
            attributes_of(instance).clear()

    def instance(self, path: str) -> Replicated:
        """Return the read-only instance of an object."""
        if path not in self._instances:
            self._instances[path] = bind(object.__new__(self._definition(path).classes[path]), self, path)
        return self._instances[path]

    def pinned(self) -> Store | None:
        """Return the store of the enclosing `reading` block, if any."""
        pin = _pin.get()
        while pin is not None and pin.view is not self:
            pin = pin.outer
        return None if pin is None else pin.store

    def current(self) -> Store:
        """Return the store that the caller reads. Raises RuntimeError in a command, which must read its draft."""
        if running.source is not None and running.source is not self:
            raise RuntimeError(
                "a command or query can only access replicated state through self; to use two objects together, make "
                "them attributes of a third"
            )
        return self.pinned() or self._latest()

    def _definition(self, path: str) -> Definition:
        return self._definitions[path.partition(".")[0]]

    def _is_outdated(self, path: str) -> bool:
        """Return whether the data of an object has a higher version than this code."""
        version = self.version(path)
        return version is not None and version > self._definition(path).classes[path].version

    # --- for instances and collections --------------------------------------------------------------------------------

    @property
    def time_us(self) -> int:
        # An idle cluster writes no entries, so the stored time alone would stand still.
        return max(self.current().time_us, int(self._wall_seconds() * 1e6))

    @property
    def revision(self) -> int:
        return self.current().revision

    def version(self, path: str) -> int | None:
        return stored_version(self.current().spaces, path)

    def names(self, path: str) -> Iterable[str]:
        definition = self._definition(path)
        initial = EMPTY if self._is_outdated(path) else definition.initial.get(path, EMPTY)
        records = dict(initial.items()) | dict(self.current().space(path).items())
        names = {key.decode(): data for key, data in records.items()}
        return [name for name, data in names.items() if data != NESTED or f"{path}.{name}" in definition.classes]

    def reading(self) -> contextlib.AbstractContextManager[None]:
        return _Pin(self)

    def writable(self, path: str, name: str) -> NoReturn:
        self.current()
        if name.endswith("()"):
            raise RuntimeError(f"{path}.{name} cannot be called outside a command; use peer.apply()")
        label = f"{path}.{name}" if name else path
        raise RuntimeError(f"{label} is read-only outside a command; change it in a @command, with peer.apply()")

    def load(self, instance: Replicated, path: str, name: str) -> Any:
        definition, key = self._definition(path), name.encode()
        spaces: dict[str, Space] = self.current().spaces
        space, cached = spaces.get(path), definition.decoded.get((path, name))
        # Reading a record copies it, so first check whether any attribute has changed.
        if cached is not None and space is not None and cached[0] is space:
            return cached[2]
        if (data := (space or EMPTY).get(key)) is None:
            # The leader has not stored this attribute yet, perhaps because it runs older code.
            spaces, space, data = definition.initial, None, definition.initial_record(path, key)
            if data is not None and self._is_outdated(path):
                raise AttributeError(
                    f"{path}.{name} does not exist in version {self.version(path)} of the data; deploy the new code"
                )
        if cached is not None and cached[1] == data:
            definition.decoded[path, name] = (space, *cached[1:])
            return cached[2]
        full_path = f"{path}.{name}"
        if data is None or (data == NESTED and full_path not in definition.classes):
            raise AttributeError(f"{type(instance).__name__!r} object has no attribute {name!r}")
        if data == NESTED:
            return self.instance(full_path)
        if data in MARKERS:
            return attach(COLLECTIONS[data], Items(spaces.get(full_path, EMPTY), self, full_path, is_private=False))
        value = decode_at(definition.codec.decode_frozen, data, full_path)
        if is_convertible(value, marker := definition.initial_record(path, key)):
            # This code expects a collection, but the leader has not converted the attribute yet.
            with contextlib.suppress(TypeError, ValueError):
                value = COLLECTIONS[marker or b""](value)
                items_of(value).owner, items_of(value).path = self, full_path
        definition.decoded[path, name] = (space, data, value)
        return value

    def decode_item(self, path: str, key: bytes, data: bytes) -> Any:
        return decode_at(self._definition(path).codec.decode_frozen, data, path, key)


class FixedView(View):
    """A view of one store, for a batch of queries. It loads each attribute only once."""

    def __init__(self, catalog: Catalog, store: Store, wall_seconds: Callable[[], float]) -> None:
        super().__init__(catalog, lambda: store, wall_seconds)
        self._loaded: dict[tuple[str, str], Any] = {}

    def load(self, instance: Replicated, path: str, name: str) -> Any:
        if (value := self._loaded.get((path, name))) is None:
            value = self._loaded[path, name] = super().load(instance, path, name)
        return value
