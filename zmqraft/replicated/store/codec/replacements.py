"""Keeps the unknown fields of an instance that a command reads, and then replaces with a new one of the same class.

`dataclasses.replace` and its relatives call the constructor, so their result has no unknown fields. Old code that edits
an immutable value would thus reset the fields that newer code has added.

Instances are matched by their place: an attribute or an item, and then the names of fields. Those in a plain container
are not matched, because nothing shows whether the command has read, deleted or reordered them. Another
value's data is far worse than a default, so nothing is inherited from an instance that the command stores elsewhere, or
if `Origins` has any doubt.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Any, Final, NamedTuple

from zmqraft.replicated.store.codec.frozen import is_read_only
from zmqraft.replicated.store.codec.kinds import RefusedError
from zmqraft.replicated.store.codec.origins import Origins, Read, distinctive_ids
from zmqraft.replicated.store.codec.shapes import Shape
from zmqraft.replicated.store.objects import running

#: The most common types of fields. Skipping them saves a call for each.
_SCALARS: Final = frozenset({str, int, float, bytes, bool, type(None)})


class _Stored(NamedTuple):
    """What a command stores once it has ended."""

    #: The ids of the `UnknownFields` that it stores with their own instances.
    unknown_ids: set[int]
    #: The classes of which it stores more new instances than it overwrites.
    multiplied: set[Shape]


class Replacements:
    """The values with unknown fields that one transaction has read. ``scope`` is its `Scope`.

    A command may scan a large table, so noting a read must be cheap. Instances are compared only when one is replaced.
    """

    def __init__(self, scope: Any, mixed_classes: tuple[bytes, ...]) -> None:
        self._scope = scope
        self._mixed_classes = mixed_classes
        #: By path, and then by key, which is None for an attribute.
        self._originals: defaultdict[str, dict[bytes | None, Read]] = defaultdict(dict)
        #: The paths of the tables whose items are tuples that begin with the value.
        self._rows: set[str] = set()
        #: The instances that were read. One that is moved to another place inherits nothing there.
        self._origins = Origins()
        #: By class: the path, key and value of the latest read with such an instance.
        self._latest: dict[type, tuple[str, bytes | None, Any]] = {}
        #: The classes of which the command has read an instance before it had replaced the previous one.
        self._mingled: set[type] = set()
        #: By path and key: what had replaced an item when the command read the next one.
        self._turns: dict[tuple[str, bytes | None], Any] = {}
        #: By the id of an instance: that instance, and the copy that was stored instead.
        self._completed: dict[int, tuple[Any, Any]] = {}

    def note_read(self, path: str, key: bytes | None, data: bytes, value: Any) -> None:
        """Note the record and the value of an attribute or item, before the command can change it."""
        if self._is_mixed(data):
            self._note_original(path, key, value)

    def note_read_only(self, path: str, data: bytes, value: Any) -> None:
        """Note a read-only value, which the command may build a new one from."""
        if self._is_mixed(data):
            self._note_origins(path, None, value)

    def _is_mixed(self, data: bytes) -> bool:
        """Return whether a record may have unknown fields. An encoded instance contains the name of its class."""
        return any(map(data.__contains__, self._mixed_classes))

    def _note_original(self, path: str, key: bytes | None, value: Any) -> None:
        self._note_origins(path, key, value)
        if (read := self._origins.reads.get(id(value))) is not None:
            self._originals[path][key] = read

    def _note_origins(self, path: str, key: bytes | None, value: Any) -> None:
        for each, shape, parts in self._instances([value]):
            self._origins.add(each, shape, parts, self._scope.carried_by(each))
            if shape.cls in self._latest and shape.cls not in self._mingled:
                old_path, old_key, old = self._latest[shape.cls]
                transaction: Any = running.source
                new = transaction.touched_items(old_path).get(old_key, old)
                if new is old or old is value or old_path in self._rows:
                    self._mingled.add(shape.cls)
                else:
                    self._turns[old_path, old_key] = new
            self._latest[shape.cls] = (path, key, value)

    def note_row(self, path: str, key: bytes, value: Any) -> None:
        """Like `note_read`, for an item that is stored as a tuple that begins with ``value``."""
        self._rows.add(path)
        if key not in self._originals.get(path, ()):
            self._note_original(path, key, value)

    def forget(self, path: str, key: bytes | None = None) -> None:
        """Let an item inherit nothing, or without a ``key``, an attribute and all its items."""
        if key is None:
            self._originals.pop(path, None)
        else:
            self._originals.get(path, {}).pop(key, None)

    def release(self, value: Any) -> None:
        """Free a value that `Table.migrate` has read or stored."""
        for each, _, _ in self._instances([value]):
            self._origins.discard(each)
            self._completed.pop(id(each), None)

    def complete(self, path: str, key: bytes | None, value: Any) -> Any:
        """Return what to store instead of an existing record: ``value``, or a copy with inherited fields."""
        if path not in self._originals or (original := self._originals[path].get(key)) is None:
            return value
        transaction: Any = running.source
        if transaction.is_migrating:
            self.forget(path, key)  # The command goes on, and the item must not stay in memory.
        if path in self._rows:
            return self._inherit(value[0], original, is_in_turn=False), *value[1:]
        return self._inherit(value, original, is_in_turn=self._turns.pop((path, key), value) is value)

    def as_stored(self, result: Any) -> Any:
        """Return the result of a command, with the fields that it has inherited, if any."""
        _, stored = self._completed.get(id(result), (None, result))
        return stored

    def _instances(self, values: Iterable[Any]) -> Iterator[tuple[Any, Shape, list[Any]]]:
        """Yield the instances in some values, which may have cycles, with their shapes and field values."""
        pending = [*values]
        visited: dict[int, Any] = {}
        while pending:
            value = pending.pop()
            if type(value) in _SCALARS or id(value) in visited:
                continue
            visited[id(value)] = value
            if (shape := self._scope.shape_of(value)) is not None:
                parts = shape.values_of(value)
                yield value, shape, parts
                if not _SCALARS.issuperset(map(type, parts)):
                    pending += parts
            elif isinstance(value, dict):
                pending += (*value, *value.values())
            elif issubclass(type(value), (list, tuple, set, frozenset, deque)):
                pending += value

    def _is_successor(self, value: Any, read: Read, *, is_in_turn: bool) -> bool:
        """Return whether a new instance is, beyond doubt, an edited version of the one that it overwrites."""
        if read.unknown is None or id(value) in self._origins.reads:
            return False
        transaction: Any = running.source
        # `Table.migrate` stores each value before the command ends, and says itself that it converts them in place.
        if not transaction.is_migrating and self._is_kept_elsewhere(read, value):
            return False
        return self._origins.is_origin(read, value, is_in_turn=is_in_turn and read.shape.cls not in self._mingled)

    def _is_kept_elsewhere(self, read: Read, value: Any) -> bool:
        """Return whether the command stores an instance itself, or may store an edited version other than ``value``."""
        if id(read.unknown) in self._stored.unknown_ids:
            return True
        has_own_part = not distinctive_ids(read.parts).isdisjoint(map(id, read.shape.values_of(value)))
        return read.shape in self._stored.multiplied and not has_own_part

    @cached_property
    def _stored(self) -> _Stored:
        transaction: Any = running.source
        reads = self._origins.reads
        stored_ids = set()
        unknown_ids = set()
        surplus = Counter[Shape]()
        for each, shape, _ in self._instances(transaction.values_to_store()):
            stored_ids.add(id(each))
            unknown_ids.add(id(self._scope.carried_by(each)))
            if id(each) not in reads:
                surplus[shape] += 1
        pending: list[Read] = []
        for path, originals in self._originals.items():
            items = transaction.touched_items(path)  # It lacks the deleted ones.
            pending += (read for key, read in originals.items() if key is None or key in items)
        while pending:
            read = pending.pop()
            pending += (reads[id(part)] for part in read.parts if id(part) in reads)
            if id(read.value) not in stored_ids:
                surplus[read.shape] -= 1
        return _Stored(unknown_ids, {*(+surplus)})

    def _inherit(self, value: Any, original: Read, *, is_in_turn: bool) -> Any:
        shape = original.shape
        reads = self._origins.reads
        is_flat = reads.keys().isdisjoint(map(id, original.parts))
        if is_flat and value is original.value:
            return value
        if type(value) is not shape.cls or (shape.keeps_type and is_read_only(value)):
            return value
        own = self._scope.carried_by(value)
        inherits = not own and self._is_successor(value, original, is_in_turn=is_in_turn)
        unknown = original.unknown if inherits else own
        if unknown is own and is_flat:
            return value
        try:
            parts = list(shape.split(value))
        except RefusedError:
            return value  # Encoding it raises the error, with the path.
        is_changed = unknown is not own
        for position, old_part in enumerate(original.parts):
            if (child := reads.get(id(old_part))) is None:
                continue
            part = self._inherit(parts[position], child, is_in_turn=is_in_turn)
            is_changed |= part is not parts[position]
            parts[position] = part
        # The copy must not hide that a mutable value is in two places.
        if not is_changed or (shape.is_mutable and not self._scope.claim(value)):
            return value
        # Leave the instance as it is. It may be a constant of the application, or be stored in other places, too.
        completed = shape.join(parts)
        if unknown is not None:
            self._scope.attach(completed, shape, unknown)
        self._completed[id(value)] = (value, completed)
        return completed
