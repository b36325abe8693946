"""Keeps the unknown fields of an instance that a command reads, and then replaces with a new one of the same class.

`dataclasses.replace` and its relatives call the constructor, so their result has no unknown fields. Old code that edits
an immutable value would thus reset the fields that newer code has added.

Instances are matched by their place: an attribute or an item, and then the names of fields. Those in a plain container
are not matched, because nothing shows whether the command has read, deleted or reordered them.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from zmqraft.replicated.store.codec.kinds import RefusedError
from zmqraft.replicated.store.codec.registry import UnknownFields
from zmqraft.replicated.store.codec.shapes import Shape

#: The most common types of fields. Skipping them saves a call for each.
_SCALARS: Final = frozenset({str, int, float, bytes, bool, type(None)})


class _Original(NamedTuple):
    """What a replacement inherits from an instance. The command may change the instance itself."""

    shape: Shape
    unknown: UnknownFields | None
    #: The same for the values of its fields, by position, if they have anything to inherit.
    children: dict[int, _Original]


class Replacements:
    """The values with unknown fields that one transaction has read. ``scope`` is its `Scope`."""

    __slots__ = ("_completed", "_originals", "_read", "_rows", "_scope")

    def __init__(self, scope: Any) -> None:
        self._scope = scope
        #: By path, and then by key, which is None for an attribute.
        self._originals: dict[str, dict[bytes | None, _Original]] = {}
        #: The paths of the tables whose items are tuples that begin with the value.
        self._rows: set[str] = set()
        #: The instances that were read, by id. One that is moved to another place inherits nothing there.
        self._read: dict[int, Any] = {}
        #: By the id of an instance: that instance, and the copy that was stored instead.
        self._completed: dict[int, tuple[Any, Any]] = {}

    def note_read(self, path: str, key: bytes | None, value: Any) -> None:
        """Note the value of an attribute or item, before the command can change it."""
        if original := self._original(value):
            self._originals.setdefault(path, {})[key] = original

    def note_row(self, path: str, key: bytes, value: Any) -> None:
        """Like `note_read`, for an item that is stored as a tuple that begins with ``value``."""
        self._rows.add(path)
        self.note_read(path, key, value)

    def forget(self, path: str) -> None:
        """Let the items of a collection inherit nothing, because their keys have changed."""
        self._originals.pop(path, None)

    def release(self, value: Any) -> None:
        """Free a value that `Table.migrate` has read or stored."""
        was_read = self._read.pop(id(value), None) is not None
        was_completed = self._completed.pop(id(value), None) is not None
        if was_read or was_completed:
            for each in self._scope.shape_of(value).values_of(value):
                self.release(each)

    def complete(self, path: str, key: bytes | None, value: Any) -> Any:
        """Return what to store instead of an existing record: ``value``, or a copy with inherited fields."""
        if path not in self._originals or (original := self._originals[path].pop(key, None)) is None:
            return value
        if path in self._rows:
            return self._inherit(value[0], original), *value[1:]
        return self._inherit(value, original)

    def as_stored(self, result: Any) -> Any:
        """Return the result of a command, with the fields that it has inherited, if any."""
        _, stored = self._completed.get(id(result), (None, result))
        return stored

    def _original(self, value: Any) -> _Original | None:
        if (shape := self._scope.shape_of(value)) is None:
            return None
        self._read[id(value)] = value
        children = {}
        for position, each in enumerate(shape.values_of(value)):
            if type(each) not in _SCALARS and (child := self._original(each)):
                children[position] = child
        unknown = self._scope.carried_by(value)
        return _Original(shape, unknown, children) if unknown or children else None

    def _inherit(self, value: Any, original: _Original) -> Any:
        shape = original.shape
        if type(value) is not shape.cls:
            return value
        own = self._scope.carried_by(value)
        unknown = own if own or id(value) in self._read else original.unknown
        if unknown is own and not original.children:
            return value
        try:
            parts = list(shape.split(value))
        except RefusedError:
            return value  # Encoding it raises the error, with the path.
        is_changed = unknown is not own
        for position, child in original.children.items():
            part = self._inherit(parts[position], child)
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
