"""Runs a command against private copies of the records, and derives its write set.

Records are decoded on first access. At the end, everything that was handed out is encoded again and compared with its
record. So a command is ordinary Python on ordinary values, and nothing has to track its mutations.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from zmqraft.errors import DecodeError, shown
from zmqraft.replicated.store import timers
from zmqraft.replicated.store.collections import Items, Queue, Table, attach, items_of
from zmqraft.replicated.store.keys import decode_key
from zmqraft.replicated.store.objects import Replicated, attributes_of, bind, running
from zmqraft.replicated.store.records import MARKERS, NESTED, QUEUE, TABLE, Space, WriteSet, splice
from zmqraft.replicated.store.schema import Definition, stored_version

_T = TypeVar("_T")

#: The size limit of a record, of the arguments of a call, and of a transaction's writes and result, in bytes.
SIZE_MAX: Final = 8 * 1024 * 1024
COLLECTIONS: Final[dict[bytes, Any]] = {TABLE: Table, QUEUE: Queue}
#: A timer id consists of the revision and a counter with this many bits.
_TIMER_BITS: Final = 24


@dataclass(slots=True)
class Context:
    """The circumstances of a transaction."""

    revision: int = 0
    time_us: int = 0
    uptime_us: int = 0
    #: The caller's public key, the name of that key, and whether it has the admin role. Without keys, all are admins.
    caller_key: str = ""
    caller_name: str = ""
    is_admin: bool = True
    is_upgrade: bool = False


def is_convertible(value: object, marker: bytes | None) -> bool:
    """Return whether a plain value can become the collection that ``marker`` stands for, without a loss."""
    if marker == TABLE:
        return isinstance(value, dict)
    return marker == QUEUE and (isinstance(value, list) or (isinstance(value, deque) and value.maxlen is None))


def decode_at(decode: Callable[[bytes], Any], data: bytes, path: str, key: bytes | None = None) -> Any:
    """Decode a record. A DecodeError names the attribute, and the item if there is a ``key``."""
    try:
        return decode(data)
    except DecodeError as error:
        raise DecodeError(f"cannot read {_label(path, key)}: {error}") from None


def _label(path: str, key: bytes | None) -> str:
    return path if key is None else f"{path}[{shown(decode_key(key))}]"


class Transaction(WriteSet):
    """The `Source` of the drafts of one command. It never changes the spaces that it starts from."""

    __slots__ = ("_collections", "_loaded", "_timer_count", "context", "definition", "drafts", "is_open", "scope")

    def __init__(self, definition: Definition, spaces: dict[str, Space], context: Context) -> None:
        super().__init__(spaces, context.revision)
        self.context = context
        self.scope = definition.codec.scope(is_upgrade=context.is_upgrade)
        #: False once the command has ended or was aborted.
        self.is_open = True
        self.drafts: dict[str, Replicated] = {}
        self.definition = definition
        self._collections: list[Items] = []
        # The sizes of the plain attributes that were decoded, by path and name.
        self._loaded: dict[tuple[str, str], int] = {}
        self._timer_count = 0

    def run(self, function: Callable[[Transaction], _T]) -> _T:
        """Call ``function``, and add its changes to ``writes``. After an exception, discard the transaction."""
        running.source = self
        try:
            result = function(self)
            placed: dict[int, str] = {}
            for path, draft in self.drafts.items():
                for name, value in attributes_of(draft).items():
                    self._write_attribute(path, name, value, placed)
            self.scope.finish()
            return result
        finally:
            running.source, self.is_open = None, False

    def close(self) -> None:
        """End the transaction, even if its command is still running. ``spaces`` and ``writes`` stay valid."""
        # Drafts and collections refer back to it. Such cycles would make the garbage collector run all the time.
        self.is_open, self.drafts, self._collections = False, {}, []

    def draft(self, path: str) -> Replicated:
        """Return the private instance of an object."""
        if (draft := self.drafts.get(path)) is None:
            draft = self.drafts[path] = bind(object.__new__(self.definition.classes[path]), self, path)
        return draft

    def largest_attribute(self) -> tuple[int, str]:
        """Return the size in bytes and the path of the largest plain attribute that was read."""
        # The thread of an aborted command may still be adding to the original.
        return max(((size, ".".join(name)) for name, size in self._loaded.copy().items()), default=(0, ""))

    def largest_scan(self) -> tuple[int, str]:
        """Return the number of touched items and the path of the collection with the most."""
        return max(((len(items.touched), items.path) for items in self._collections), default=(0, ""))

    # --- for drafts and collections -----------------------------------------------------------------------------------

    @property
    def time_us(self) -> int:
        return self.context.time_us

    def version(self, path: str) -> int | None:
        return stored_version(self.spaces, path)

    def names(self, path: str) -> Iterable[str]:
        return map(bytes.decode, self.space(path).keys())

    def reading(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()

    def writable(self, path: str, name: str) -> Transaction:
        if not self.is_open or running.source is not self:
            raise RuntimeError(
                f"{path} belongs to a command that has ended or runs in another thread; do not keep self or its "
                "collections"
            )
        return self

    def load(self, instance: Replicated, path: str, name: str) -> Any:
        self.writable(path, name)
        key, full_path = name.encode(), f"{path}.{name}"
        data = self.space(path).get(key)
        if data is None or (data == NESTED and full_path not in self.definition.classes):
            raise AttributeError(f"{type(instance).__name__!r} object has no attribute {name!r}")
        value: Any
        if data not in MARKERS:
            value = decode_at(self.scope.decode, data, full_path)
            self._loaded[path, name] = len(data)
            if self.context.is_upgrade and is_convertible(value, marker := self.definition.initial_record(path, key)):
                # With unsupported keys, the upgrade has to convert the value itself.
                with contextlib.suppress(TypeError, ValueError):
                    value = COLLECTIONS[marker or b""](value)
        elif data == NESTED:
            value = self.draft(full_path)
        else:
            self._collections.append(items := Items(self.space(full_path), self, full_path))
            value = attach(COLLECTIONS[data], items)
        attributes_of(instance)[name] = value
        return value

    def decode_item(self, path: str, key: bytes, data: bytes) -> Any:
        self.writable(path, "")
        return decode_at(self.scope.decode, data, path, key)

    def delete(self, instance: Replicated, path: str, name: str) -> None:
        key, loaded = name.encode(), attributes_of(instance)
        if self.definition.initial_record(path, key) is not None:
            raise TypeError(f"{path}.{name} cannot be deleted while __init__ assigns it; assign None instead")
        if self.space(path).get(key) is not None:
            self.drop(f"{path}.{name}")
            self.put(path, key, None)
        elif name not in loaded:
            raise AttributeError(f"{type(instance).__name__!r} object has no attribute {name!r}")
        loaded.pop(name, None)

    def add_timer(self, name: str, arguments: dict[str, Any], delay: float, lease: int | None) -> int:
        due_us = self.time_us + timers.microseconds("delay", delay) if lease is None else None
        self._timer_count += 1
        timer_id = (self.revision << _TIMER_BITS) + self._timer_count
        data = self.definition.codec.encode(arguments)
        timers.add_timer(self, timer_id, timers.TimerRecord(name, data, due_us, lease))
        return timer_id

    def cancel_timer(self, timer_id: int) -> bool:
        return timers.remove_timer(self, timer_id) is not None

    # --- the write set ------------------------------------------------------------------------------------------------

    def _encode(self, value: Any, old: bytes | None, path: str, key: bytes | None = None) -> bytes:
        try:
            data = self.scope.encode(value, old)
        except (TypeError, ValueError) as error:
            kind = TypeError if isinstance(error, TypeError) else ValueError
            raise kind(f"cannot store {_label(path, key)}: {error}") from None
        if len(data) > SIZE_MAX:
            raise ValueError(
                f"cannot store {_label(path, key)}: it has {len(data)} bytes, but the limit is {SIZE_MAX}; split it "
                "into the items of a Table or Queue"
            )
        return data

    def _write_attribute(self, path: str, name: str, value: Any, placed: dict[int, str]) -> None:
        key, full_path = name.encode(), f"{path}.{name}"
        old = self.space(path).get(key)
        if hasattr(self.definition.classes[path], name):
            raise TypeError(
                f"{full_path} is also a class attribute, which would hide the stored value; remove it from the class, "
                "and assign it in __init__"
            )
        is_changing_kind = self.context.is_upgrade and self.definition.initial_record(path, key) != old
        if old in COLLECTIONS and is_convertible(value, old) and not is_changing_kind:
            # Code from before the conversion still assigns plain containers.
            if not self.scope.claim(value):
                raise ValueError(f"cannot store {full_path}: its {type(value).__name__} is in two places; use a copy")
            value = COLLECTIONS[old](value)
        marker = TABLE if type(value) is Table else QUEUE if type(value) is Queue else None
        if full_path in self.definition.classes:
            if value is not self.drafts.get(full_path):
                raise TypeError(f"{full_path} is a nested object, which cannot be replaced; call its commands instead")
            marker = NESTED
        if marker != old and old in MARKERS:
            if not self.context.is_upgrade:
                raise TypeError(
                    f"{full_path} is stored as a {old[1:].decode()}, so it cannot become a {type(value).__name__}; "
                    "raise the version, and change it in upgrade()"
                )
            self.drop(full_path)
        if marker is None:
            if (data := self._encode(value, old, full_path)) != old:
                self.add((path, key, splice(old, data)))
            return
        if marker != old:
            self.put(path, key, marker)
        if marker == NESTED:
            return
        # A converted container is a temporary, so the original identifies it.
        original = attributes_of(self.drafts[path])[name]
        if (other := placed.setdefault(id(original), full_path)) != full_path:
            raise ValueError(f"cannot store {full_path}: it is the same {type(value).__name__} as {other}; use a copy")
        if marker != old:
            self.add((full_path, None, marker == TABLE))
        items = items_of(value)
        if marker == old and items.owner is self and items.path == full_path:
            self._write_changes(items)
        else:
            self._write_replacement(full_path, items)

    def _write_changes(self, items: Items) -> None:
        path = items.path
        for key in items.deleted:
            self.put(path, key, None)
        for key, (value, old) in items.touched.items():
            if (data := self._encode(value, old or None, path, key)) != old:
                self.put(path, key, data)

    def _write_replacement(self, path: str, items: Items) -> None:
        """Write the difference between a stored collection and another one, including their order."""
        stored = self.space(path)
        remaining = stored.keys()
        for key in items.keys():  # noqa: SIM118
            old = None
            for stored_key in remaining:
                if stored_key == key:
                    old = stored.get(key)
                    break
                self.put(path, stored_key, None)
            if (data := self._encode(items.get(key), old, path, key)) != old:
                self.put(path, key, data)
        for stored_key in remaining:
            self.put(path, stored_key, None)


def initial_state(definition: Definition, instances: dict[str, Replicated]) -> dict[str, Space]:
    """Encode plain objects, by path. Raises TypeError or ValueError if an attribute cannot be stored."""
    transaction = Transaction(definition, {}, Context())
    transaction.drafts = instances
    transaction.run(lambda _: None)
    return transaction.spaces
