"""Encodes arguments, results, exceptions and records.

A value comes back equal and with the same type, or encoding refuses it. Decoding treats its input as untrusted: it
imports nothing, and runs no constructors or validators. It does not check fields against their annotations.

`layout` describes the format, and `packing` has the loops. `kinds` and `shapes` split values into parts, `discovery`
finds the application's classes, and `registry` holds them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any, NoReturn
from weakref import WeakValueDictionary

from zmqraft.errors import DecodeError, shown
from zmqraft.replicated.store.codec.discovery import find_classes
from zmqraft.replicated.store.codec.display import render
from zmqraft.replicated.store.codec.exceptions import exception_classes, join_error, split_error
from zmqraft.replicated.store.codec.kinds import RefusedError
from zmqraft.replicated.store.codec.layout import ENUM_PREFIX, MODEL_STATE, OBJECT, SEPARATOR, Cursor, Node
from zmqraft.replicated.store.codec.packing import ScopeBase, pack, unpack
from zmqraft.replicated.store.codec.registry import Registry, UnknownFields
from zmqraft.replicated.store.codec.shapes import UNSET, ModelShape, Shape

__all__ = ["Codec", "Scope", "inspect", "stored_names", "unknown_fields"]

#: By the id of their instance. An entry keeps its instance alive, and lives as long as its scope.
_unknown_fields: WeakValueDictionary[int, UnknownFields] = WeakValueDictionary()


class Codec:
    """Encodes and decodes the values of some replicated classes. Immutable and thread-safe.

    Classes are stored by name, without their module. If several have one name, ``types`` take precedence over
    annotations, and those over module globals. A tie is an error when such a value is encoded or decoded.

    Args:
        owners: The classes whose annotations and modules are searched for value and exception classes.
        types: More value and exception classes.

    Attributes:
        fields: The field names of each class, and the member names of each enum.
        volatile_fields: For each class, the fields whose default factory may return different values.
    """

    def __init__(self, owners: Iterable[type], types: Iterable[type] = ()) -> None:
        classes = find_classes(owners, types)
        self._registry = registry = Registry(classes)
        self._exceptions = exception_classes(classes)
        self.fields: Mapping[str, tuple[str, ...]] = MappingProxyType(
            {name: shape.names for name, shape in registry.shapes.items()}
            | {name: tuple(enum.members) for name, enum in registry.enums.items()}
        )
        self.volatile_fields: Mapping[str, frozenset[str]] = MappingProxyType(
            dict.fromkeys(registry.enums, frozenset[str]())
            | {name: shape.volatile_names for name, shape in registry.shapes.items()}
        )

    def encode(self, value: object) -> bytes:
        """Encode arguments or a result, in which a mutable value may occur more than once.

        Raises:
            TypeError: The value contains an unsupported type. The message has its path and the remedy.
            ValueError: The value is too large or too deep, or would not come back as it is.
        """
        try:
            return pack(value, self._registry, None, None)
        except RefusedError as error:
            raise self._registry.explain(error, value) from None

    def decode(self, data: bytes) -> Any:
        """Return a private, mutable copy of a value, without any unknown fields. Raises `DecodeError`."""
        try:
            return unpack(data, self._registry, self._adapt, False, None)
        except Exception as error:
            raise _decode_error(error) from error

    def decode_frozen(self, data: bytes) -> Any:
        """Return a value that raises TypeError when it is modified. Its copies are mutable. Raises `DecodeError`."""
        try:
            return unpack(data, self._registry, self._adapt, True, None)
        except Exception as error:
            raise _decode_error(error) from error

    def encode_error(self, error: BaseException) -> bytes:
        """Encode an exception, without the attributes that are unsupported or too large. Never raises."""
        return self.encode(split_error(error, self.encode))

    def decode_error(self, data: bytes) -> Exception:
        """Return an exception of the original type, or a `CommandError` if that is unknown or would mislead."""
        try:
            return join_error(self.decode(data), self._exceptions, self.decode)
        except (DecodeError, ValueError) as error:
            return DecodeError(f"the command failed, but its exception cannot be decoded: {error}")

    def scope(self, *, is_upgrade: bool = False) -> Scope:
        """Return the state for one transaction."""
        return Scope(self, is_upgrade)

    def _adapt(self, shape: Shape, names: list[str], parts: list[Any], is_frozen: bool) -> Any:
        return self._build(shape, dict(zip(names, parts, strict=True)), is_frozen=is_frozen)

    def _build(
        self,
        shape: Shape,
        stored: dict[str, Any],
        *,
        is_frozen: bool = False,
        is_upgrade: bool = False,
        keeps_unknown: bool = False,
    ) -> Any:
        """Build an instance from the fields that another version of its class has stored."""
        fields = {name: stored[name] for name in shape.names if name in stored}
        for name, default in shape.defaults.items():
            if name in fields:
                continue
            if default is not None:
                # The round trip makes a private copy, which is read-only if need be.
                fields[name] = unpack(self.encode(default.make(fields)), self._registry, self._adapt, is_frozen, None)
            elif not is_upgrade:
                raise ValueError(
                    f"a stored {shape.name} has no field {name}; give it a default, or set it in upgrade()"
                )
        parts = [fields.get(name, UNSET) for name in shape.names]
        if isinstance(shape, ModelShape):
            given, extra, private = stored.get(MODEL_STATE) or (tuple(stored), None, None)
            dropped = {MODEL_STATE} if keeps_unknown else {MODEL_STATE, *stored.keys() - shape.names}
            parts.append((tuple(name for name in given if name not in dropped), extra, private))
        return shape.join_frozen(parts) if is_frozen else shape.join(parts)


class Scope(ScopeBase):
    """Tracks aliases and unknown fields during one transaction. Not thread-safe.

    In an upgrade, missing required fields are left unset, defaults are written, and an instance that is passed to
    `unknown_fields` loses those fields.
    """

    __slots__ = ()

    def finish(self) -> None:
        """Check that the transaction has not replaced an instance with unknown fields by one without them.

        Deleting such an instance is fine.

        Raises:
            ValueError: Unknown fields would be lost, as after `dataclasses.replace`.
        """
        if not self._unknown:
            return
        lost: dict[type, set[str]] = {}
        for unknown in self._unknown.values():
            if not unknown.is_kept and not unknown.is_dropped:
                lost.setdefault(unknown.shape.cls, set()).update(unknown.fields)
        if not lost:
            return
        # An instance that comes from none of the changed records, such as an argument, may be the replacement.
        records = {old for old, _ in self._changes}
        stored: set[int] = set()
        is_changed = False
        for read in self._reads:
            if type(read) is bytes:
                is_changed = read in records
            elif is_changed:
                stored.add(id(read))
        for _, value in self._registry.walk([value for _, value in self._changes]):
            if value.__class__ in lost and id(value) not in stored:
                kept = self._unknown[id(value)].fields if id(value) in self._unknown else ()
                if names := lost[value.__class__].difference(kept):
                    raise ValueError(
                        f"this would drop the stored field {shown(min(names))} of a {type(value).__name__}, which this "
                        "version of the code does not have; modify the instance in place instead of replacing it, "
                        "update the code, or pass the old instance to unknown_fields() in upgrade() to drop the field"
                    )

    def _adapt(self, shape: Shape, names: list[str], parts: list[Any], is_frozen: bool) -> Any:
        stored = dict(zip(names, parts, strict=True))
        value = self._codec._build(shape, stored, is_upgrade=self._is_upgrade, keeps_unknown=True)
        self._has_adapted = not self._is_upgrade
        self._has_volatile |= not shape.volatile_names <= stored.keys()
        if unknown := {name: stored[name] for name in names if name not in shape.defaults and name != MODEL_STATE}:
            fields = UnknownFields(shape, value, unknown, self.decode, self._is_upgrade)
            self._unknown[id(value)] = _unknown_fields[id(value)] = fields
        return value

    def _raise_decode_error(self, error: Exception) -> NoReturn:
        raise _decode_error(error) from error

    def _raise_encode_error(self, error: Exception, value: object) -> NoReturn:
        if isinstance(error, RefusedError):
            raise self._registry.explain(error, value) from None
        raise error

    def _is_equivalent(self, old: bytes, new: bytes) -> bool:
        """Return whether ``new`` is just how this version of the code writes ``old``."""
        scope = Scope(self._codec, False)
        try:
            return scope.encode(scope.decode(old)) == new and not scope._has_volatile
        except (DecodeError, TypeError, ValueError):
            return False


def unknown_fields(value: object) -> dict[str, Any]:
    """Return the stored fields of an instance that its class no longer has. In ``upgrade()``, also drop them.

    This is the only way to remove stored fields from an instance. All of them are dropped when the upgrade commits, so
    assign those that you need to other fields. To rename a field::

        for hold in self.seats.values():
            hold.owner = unknown_fields(hold)["user"]

    Args:
        value: An instance that the current transaction has read.

    Returns:
        A copy of each field's value, by name. A value whose class no longer exists is returned as plain dicts, lists
        and strings.
    """
    unknown = _unknown_fields.get(id(value))
    if unknown is None:
        return {}
    if unknown.is_droppable:
        unknown.drop()
    fields = {}
    for name, data in unknown.fields.items():
        try:
            fields[name] = unknown.decode(data)
        except DecodeError:
            fields[name] = inspect(data)
    return fields


def inspect(data: bytes) -> Any:
    """Return a JSON-serializable rendering of a value, without using its classes.

    An instance becomes a dict with the key ``__class__``, and a dict with compound keys a list of pairs.

    Raises:
        DecodeError: The data is malformed.
    """
    return render(_parse(data))


def stored_names(data: bytes, class_name: str) -> set[str] | None:
    """Return the fields or enum members that the instances of a class have in a value, or None if it contains none.

    Raises:
        DecodeError: The data is malformed.
    """
    found: list[list[str]] = []
    pending = [_parse(data)]
    while pending:
        if type(node := pending.pop()) is not Node:
            continue
        pending += node.children
        if node.tag == OBJECT:
            name, *names = node.children[0].split(SEPARATOR)
            if name == class_name:
                found.append(names)
            elif name == ENUM_PREFIX + class_name:
                found.append([part for part in node.children[1:] if type(part) is str])
    return {name for names in found for name in names} if found else None


def _parse(data: bytes) -> Any:
    try:
        cursor = Cursor(data)
        node = cursor.parse()
        cursor.finish()
    except ValueError as error:
        raise _decode_error(error) from error
    return node


def _decode_error(error: Exception) -> DecodeError:
    reason = str(error)[:500] if type(error) in (ValueError, RefusedError) else shown(error)
    return DecodeError(f"cannot decode a value: {reason}")
