"""Encodes arguments, results, exceptions and records.

A value comes back equal and with the same type, or encoding refuses it. Decoding treats its input as untrusted: it
imports nothing, and runs none of the application's constructors or validators. It does not check annotations.

Most of this module is for rolling deploys, in which a value may come from another version of its class:

- A field that the value lacks is *filled* with its recorded default: the one in the schema, on which all code agrees.
- A field that the class lacks is *unknown*. It stays encoded, and the instance *carries* it in its ``__dict__``, so
  that it is written back. For an instance that cannot carry it, the `Scope` keeps it.
- A transaction could still lose such a field by replacing the instance. `Scope` detects and refuses that.

Read `layout` first, for the format. `packing` writes and reads it, with `kinds` and `shapes` to split values into
parts. `discovery` finds the application's classes, and `registry` holds them. `frozen` makes values read-only,
`exceptions` carries errors to the caller, and `encoded` examines values without their classes.
"""

from __future__ import annotations

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from types import MappingProxyType
from typing import Any, Final, NoReturn, TypeAlias
from weakref import WeakValueDictionary

from zmqraft.errors import DecodeError, SchemaError, shown
from zmqraft.replicated.store.codec import layout
from zmqraft.replicated.store.codec.discovery import find_classes
from zmqraft.replicated.store.codec.encoded import (
    Census,
    canonical,
    field_value,
    field_values,
    parse,
    render,
    unexpected_layouts,
    without_fields,
)
from zmqraft.replicated.store.codec.exceptions import exception_classes, join_error, split_error
from zmqraft.replicated.store.codec.kinds import RefusedError
from zmqraft.replicated.store.codec.layout import MODEL_STATE, UNKNOWN, Parsed
from zmqraft.replicated.store.codec.packing import ScopeBase, pack, unpack
from zmqraft.replicated.store.codec.registry import Registry, UnknownFields
from zmqraft.replicated.store.codec.shapes import UNSET, ModelShape, Shape

__all__ = ["Census", "Codec", "Defaults", "Scope", "Versioning", "defaults_for", "inspect", "unknown_fields"]

#: Encoded defaults, by the names of a class and a field. An empty one means that a missing field must not be filled in.
Defaults: TypeAlias = Mapping[str, Mapping[str, bytes]]
#: The names of fields, by the name of their class.
Fields: TypeAlias = Mapping[str, Iterable[str]]
_Field: TypeAlias = tuple[Shape, str]

#: The size of each half of `Codec.fingerprint`, in bytes.
DIGEST_SIZE: Final = 16
_NO_DEFAULTS: Final[Defaults] = MappingProxyType({})

#: The unknown fields of the instances that cannot carry them, by id. An entry lives as long as its scope.
_uncarried_by_id: WeakValueDictionary[int, UnknownFields] = WeakValueDictionary()


@dataclass(frozen=True, slots=True)
class Versioning:
    """How the running code relates to the stored data, and to the code of a caller."""

    #: The defaults that the schema has recorded.
    defaults: Defaults = field(default_factory=dict)
    #: The fields that the caller has, for its classes that cannot carry other ones.
    caller_fields: Fields = field(default_factory=dict)
    #: `Schema.required`, by class and field. False means that the stored values are stale, and may be dropped.
    required: Mapping[str, Mapping[str, bool]] = field(default_factory=dict)
    #: Whether the schema has a field that this code lacks, or this code has one that is not in ``caller_fields``.
    is_mixed: bool = False
    #: In an upgrade, missing required fields are left unset, defaults are written, and unknown fields can be dropped.
    is_upgrade: bool = False


class Codec:
    """Encodes and decodes the values of some replicated classes. Immutable and thread-safe.

    Args:
        owners: The classes whose annotations and modules are searched for value and exception classes.
        types: More value and exception classes.

    Attributes:
        registry: How each supported class is stored.
        shapes: The classes with fields, by stored name.
        fields: The field names of each class, and the member names of each enum, whose name has `layout.ENUM_PREFIX`.

    Raises:
        TypeError: One of ``types`` is not supported, or two classes have the same stored name.
    """

    def __init__(self, owners: Iterable[type], types: Iterable[type] = ()) -> None:
        classes = find_classes(owners, types)
        self.registry = registry = Registry(classes)
        self._exceptions = exception_classes(classes)
        self.shapes: Mapping[str, Shape] = registry.shapes
        self.fields: Mapping[str, tuple[str, ...]] = {name: shape.names for name, shape in self.shapes.items()} | {
            enum.header: tuple(enum.cls.__members__) for enum in registry.enums.values()
        }

    @cached_property
    def defaults(self) -> Defaults:
        """The defaults of this code, except for those that are volatile or cannot be stored."""
        defaults: dict[str, dict[str, bytes]] = {}
        for shape in self.shapes.values():
            for name, default in shape.defaults.items():
                if default is not None and name not in shape.volatile_names:
                    with suppress(Exception):
                        defaults[shape.name] = defaults.get(shape.name, {}) | {name: self.encode(default.make({}))}
        return defaults

    @cached_property
    def names(self) -> dict[str, dict[str, bool]]:
        """For each of the application's classes: its fields or members, and whether other code may lack each one."""
        names = {}
        for cls, fields in self.fields.items():
            if not cls.removeprefix(layout.ENUM_PREFIX).startswith("zmqraft."):
                shape = self.shapes.get(cls)
                names[cls] = {name: shape is None or name in self.defaults.get(cls, ()) for name in fields}
                names[cls] |= shape.private_names if isinstance(shape, ModelShape) else {}
        return names

    @cached_property
    def other_layouts(self) -> Any:
        """A pattern that finds encoded instances with other fields than their class has in this code."""
        return unexpected_layouts(self.shapes, {shape.header for shape in self.shapes.values()})

    def encode(self, value: object, unknown: dict[int, UnknownFields] | None = None) -> bytes:
        """Encode arguments or a result, in which a mutable value may occur more than once.

        Raises:
            TypeError: The value contains an unsupported type. The message has its path and the remedy.
            ValueError: The value is too large or too deep, or would not come back as it is.
        """
        try:
            return pack(value, self.registry, None, unknown)
        except RefusedError as error:
            raise self.registry.explain(error, value) from None

    def decode(self, data: bytes, defaults: Defaults = _NO_DEFAULTS, *, is_frozen: bool = False) -> Any:
        """Return a private copy of a value. Raises `DecodeError`.

        With ``is_frozen``, the value raises TypeError when it is modified, but its copies are mutable.
        """
        adapt = partial(self._adapt, defaults=defaults) if defaults else self._adapt
        try:
            return unpack(data, self.registry, adapt, is_frozen, None)
        except Exception as error:
            raise _decode_error(error) from error

    def encode_error(self, error: BaseException, scope: Scope | None = None) -> bytes:
        """Encode an exception, without the attributes that are unsupported or too large. Never raises."""
        defaults: dict[str, dict[str, bytes]] = {}

        def encode(value: object) -> bytes:
            data, needed = (scope or self.scope()).encode_result(value)
            defaults.update({cls: _merge(defaults.get(cls, {}), each) for cls, each in (needed or {}).items()})
            return data

        return self.encode((split_error(error, self._exceptions, encode), defaults))

    def decode_error(self, data: bytes) -> Exception:
        """Return an exception of the original type or a known base class, or else a `CommandError`."""
        try:
            match self.decode(data):
                case (parts, dict(defaults)):
                    return join_error(parts, self._exceptions, partial(self.decode, defaults=defaults))
            raise ValueError("malformed exception")
        except (DecodeError, ValueError) as error:
            return DecodeError(f"the command failed, but its exception cannot be decoded: {error}")

    def fingerprint(self, name: str, arguments: bytes, parameter_defaults: Mapping[str, object]) -> bytes:
        """Return two digests of a call, of which a retry with equal arguments shares at least one after a deploy.

        The first has all fields and parameters, so it still matches if the default of a given value changes. The second
        omits those that have their defaults, so it still matches if an optional field or parameter is added or removed.
        """
        encoded_defaults = {}
        for parameter, default in parameter_defaults.items():
            with suppress(TypeError, ValueError):
                encoded_defaults[parameter] = self.encode(default)
        given = {key: parse(data) for key, data in encoded_defaults.items()} | dict(parse(arguments).pairs())
        call = Parsed(layout.OBJECT, [layout.SEPARATOR.join((name, *given)), *given.values()])
        forms = canonical(call, {}), canonical(call, {**self.defaults, name: encoded_defaults})
        return b"".join([hashlib.blake2b(form, digest_size=DIGEST_SIZE).digest() for form in forms])

    def scope(self, versioning: Versioning = Versioning()) -> Scope:
        """Return the state for one transaction or query."""
        return Scope(self, versioning)

    def _adapt(
        self, shape: Shape, names: list[str], parts: list[Any], is_frozen: bool, defaults: Defaults = _NO_DEFAULTS
    ) -> Any:
        """Build an instance of another version of its class for `unpack`, outside a scope."""
        decode = partial(self.decode, defaults=defaults, is_frozen=is_frozen)
        value, _, _ = self.rebuild(shape, dict(zip(names, parts, strict=True)), defaults, decode, is_frozen=is_frozen)
        return value

    def rebuild(
        self,
        shape: Shape,
        stored: dict[str, Any],
        defaults: Defaults,
        decode: Callable[[bytes], Any],
        *,
        is_frozen: bool = False,
        is_upgrade: bool = False,
    ) -> tuple[Any, UnknownFields | None, dict[str, bytes]]:
        """Build an instance from the ``stored`` fields of another version of its class.

        The unknown fields in ``stored`` are still encoded. ``decode`` decodes the defaults of the missing ones.

        Returns:
            The instance, its unknown fields, and the encoded values of the fields that were filled in.
        """
        state, is_model = stored.pop(MODEL_STATE, None), isinstance(shape, ModelShape)
        unknown = {name: data for name, data in stored.items() if name not in shape.defaults}
        if is_upgrade:
            # An instance that relies on the default of a removed field must be migrated like any other.
            unknown = {
                key: data for key, data in defaults.get(shape.name, {}).items() if key not in shape.defaults
            } | unknown
        fields = {name: stored[name] for name in shape.names if name in stored}
        if state is not None and not is_model:  # The class was a pydantic model when the value was stored.
            state = decode(state)
        given, extra, private = state or (tuple(stored), None, None)
        if type(given) is not tuple:  # The limit on items does not count the characters of a string.
            raise ValueError(f"malformed {shape.name}")
        if extra:
            # A version of the model that lacks a field may have stored it as an extra.
            fields |= {name: extra[name] for name in shape.names if name in extra}
            extra = {name: value for name, value in extra.items() if name not in shape.defaults}
        if (extra or private) and not is_model:
            unknown[MODEL_STATE] = self.encode((given, extra, private))
        filled = {}
        for name, default in shape.defaults.items():
            if name in fields:
                continue
            data = defaults.get(shape.name, {}).get(name, self.defaults.get(shape.name, {}).get(name))
            if default is None and not is_upgrade:
                data = None  # The class may have had a default before an upgrade.
            elif data is None and default is not None and (is_upgrade or name not in shape.volatile_names):
                data = self.encode(default.make(fields))
            if data:
                fields[name], filled[name] = decode(data), data
            elif not is_upgrade:
                raise ValueError(_explain_missing(shape, name, data))
        parts = [fields.get(name, UNSET) for name in shape.names]
        if is_model:
            parts.append((tuple(name for name in given if name not in unknown), extra, private))
        value = shape.join_frozen(parts) if is_frozen else shape.join(parts)
        if not unknown:
            return value, None, filled
        decode = partial(self.decode, defaults=defaults)
        given = {name for name in given if type(name) is str}
        carried = UnknownFields(unknown, tuple(name for name in unknown if name in given), decode, is_upgrade)
        if shape.can_carry:
            vars(value)[UNKNOWN] = carried
        return value, carried, filled


def _merge(first: Mapping[str, bytes], second: Mapping[str, bytes]) -> dict[str, bytes]:
    """Combine two sets of defaults of one class. An empty default, which forbids filling, prevails."""
    return {**first, **second} | {name: b"" for name in first if not first[name]}


def _explain_missing(shape: Shape, name: str, default: bytes | None) -> str:
    if default is not None:
        return f"a {shape.name} comes from older code, which has left out the field {name}"
    return f"a stored {shape.name} has no field {name}; give it a constant default, or set it in upgrade()"


class Scope(ScopeBase):
    """Encodes and decodes the values of one transaction or query. Not thread-safe.

    Because it sees all of them, it can refuse two mistakes that no single value shows: a mutable value that is stored
    in two places, and the loss of a field that another version of the code needs. `ScopeBase` has the attributes.
    """

    __slots__ = ()

    def encode_again(self, value: object) -> bytes:
        """Encode a value whose parts this scope has already encoded."""
        return self._codec.encode(value, self._uncarried)  # type: ignore[no-any-return]

    def encode_timer(self, arguments: dict[str, Any]) -> bytes:
        """Encode the arguments of a timer. Raises the errors of `Codec.encode`."""
        self._changed.append(arguments)
        data = self.encode_again(arguments)
        if not self._filled:
            return data
        # What the caller has left out stays out, so that the timer cannot overwrite that field either.
        omitted = {
            (shape.name, name, _comparable(name, each))
            for (shape, name), values in self._filled.items()
            for each in values
            if self._is_default(shape, name, each)
        }
        return without_fields(parse(data), omitted, self._codec.encode)

    def _defaults_of(self, result: object, data: bytes) -> Defaults | None:
        """Return the defaults of the fields that an encoded result may lack."""
        if not (self._carriers or self._versioning.is_mixed):
            return None
        defaults = defaults_for([data], self._versioning.defaults)
        # An instance that was neither read nor stored may be derived from one with unknown fields. The default could
        # be wrong for it, so an empty one tells the caller not to fill the field.
        unknown = self._unknown_names(lambda _: True)
        written = {id(value) for _, value in self._instances(self._changed if unknown else (), unknown)}
        for shape, value in self._new_instances([result], unknown):
            for name in unknown[shape] if id(value) not in written else ():
                if self._field(shape, value, name) is None:
                    defaults[shape.name] = {**defaults.get(shape.name, {}), name: b""}
        return defaults

    def _check_fields(self, result: object, transaction: Any) -> None:
        """Check that a transaction has lost no field that this code or the caller lacks.

        It may delete an instance with such a field, but not while it stores or returns one without that field. Nor may
        it hand that instance to a caller that cannot carry the field.

        Raises:
            SchemaError: A field would be lost, as after `dataclasses.replace`.
        """
        # Records that were overwritten without being read may have unknown fields, too.
        unread = self.unread if self._changed else []
        if unread and not self._filled:
            unread = [*filter(self._codec.other_layouts.search, unread)]
        if unread and self._may_lack_fields([*self._changed, result]):
            for record in unread:
                with suppress(DecodeError):  # Such a record must not block its own repair.
                    self.decode(record)
        if not self._has_adapted and not self._versioning.is_mixed:
            return  # No overwritten record came from another version.
        unknown = self._unknown_names(lambda fields: not fields.is_dropped)
        # Those that were not written back. Unlike the comparison of records below, this also covers arguments.
        unstored = self._unknown_names(lambda fields: not (fields.is_dropped or fields.is_kept))
        blank = self._blank_fields([*self._changed, result], unknown)
        lost_by_caller = self._fields_lost_by_caller(result)
        if not blank and not lost_by_caller:
            return
        records = transaction.changed_records() if transaction else ()
        before, after = self._stored_values(records, {*blank, *lost_by_caller})
        for (shape, name), culprit in blank.items():
            if name in unstored.get(shape, ()) or before[shape, name] - after[shape, name]:
                raise _loss(shape, name, culprit)
        for shape, name in lost_by_caller:
            if name in unstored.get(shape, ()) or before[shape, name].total() > after[shape, name].total():
                raise _loss(shape, name, "the caller")

    def implied_fields(self, value: object) -> dict[str, Any]:
        """Return the recorded defaults of the fields that the class of a value lacks. Its record may rely on them."""
        shape, defaults = self._registry.by_class.get(type(value)), self._versioning.defaults
        if not isinstance(shape, Shape):
            return {}
        decode = partial(self._codec.decode, defaults=defaults)
        recorded = defaults.get(shape.name, {})
        return {name: decode(recorded[name]) for name in recorded if name not in shape.defaults}

    @property
    def has_unknown_fields(self) -> bool:
        """Whether an instance with unknown fields was decoded."""
        return bool(self._carriers)

    def is_modified(self, value: object, old: bytes) -> bool:
        """Return whether a value differs from its record by more than the keys that reading a defaultdict adds."""

        def without_defaults(data: bytes) -> bytes:
            copy = self._codec.decode(data, self._versioning.defaults)
            for _, each in self._registry.walk(copy):
                if type(each) is defaultdict and each.default_factory is not None:
                    for key in [key for key in each if each[key] == each.default_factory()]:
                        del each[key]
            return self._codec.encode(copy)  # type: ignore[no-any-return]

        try:
            return (new := self.encode(value, old)) is not old and without_defaults(new) != without_defaults(old)
        except (DecodeError, TypeError, ValueError):
            # New fields can take an unmodified value over a limit.
            return not self._has_adapted or bool(value != self._codec.decode(old, self._versioning.defaults))

    def release(self) -> None:
        """Free the values in small steps. Freeing millions at once would hold the GIL for a second."""
        while self._seen:
            self._seen.popitem()
        for values in (self._stored_instances, self._changed, self._carriers):
            while values:
                del values[-64:]
        self._has_adapted = False
        self._filled.clear()
        self.unread.clear()

    def _may_lack_fields(self, roots: list[object]) -> bool:
        """Return whether ``roots`` contain an instance whose class may have other fields in another version."""
        # The sweep of expired keys stores its next `Timer`, and has no time to decode all the values that it deletes.
        shapes = (shape for name, shape in self._codec.shapes.items() if name != "zmqraft.Timer")
        return any(self._instances(roots, shapes))

    def _blank_fields(self, roots: list[object], unknown: dict[Shape, set[str]]) -> dict[_Field, str]:
        """Return the unknown or filled fields that a new instance has no real value for, and whose code lacks each."""
        suspects = {shape: {*names} for shape, names in unknown.items()}
        for shape, name in self._filled:
            suspects.setdefault(shape, set()).add(name)
        blank = {}
        for shape, value in self._new_instances(roots, suspects):
            for name in suspects[shape]:
                if (data := self._field(shape, value, name)) is None or data in self._filled.get((shape, name), ()):
                    blank[shape, name] = "this version of the code" if data is None else "the caller"
        return blank

    def _fields_lost_by_caller(self, result: object) -> set[_Field]:
        """Return the fields that have a value in a result, and that the caller can neither read nor carry."""
        shapes, lost_by_caller = self._codec.shapes, set()
        known = {shapes[name]: names for name, names in self._versioning.caller_fields.items() if name in shapes}
        for shape, value in self._instances(() if result is None else [result], known):
            unknown = self._carried(shape, value)
            for name in {*shape.stored_names, *(unknown.fields if unknown else ())}.difference(known[shape]):
                if not self._is_default(shape, name, self._field(shape, value, name)):
                    lost_by_caller.add((shape, name))
        return lost_by_caller

    def _stored_values(self, records: Iterable[Any], fields: set[_Field]) -> list[defaultdict[_Field, Counter[Any]]]:
        """Count the values of some fields by record and place, in the old and in the new records. Skip defaults."""
        by_name = {(shape.name, name): (shape, name) for shape, name in fields}
        skipped = {(*key, b"") for key in by_name}
        for cls, name in by_name:
            defaults = {self._versioning.defaults.get(cls, {}).get(name), *self._expendable_values(*by_name[cls, name])}
            skipped |= {(cls, name, _comparable(name, data)) for data in defaults if data}
        counts: list[defaultdict[_Field, Counter[Any]]] = [defaultdict(Counter), defaultdict(Counter)]
        for number, versions in enumerate(records):
            for count, data in zip(counts, versions, strict=True):
                for cls, name, value, place in field_values(data and parse(data), by_name):
                    if (cls, name, value) not in skipped:
                        count[by_name[cls, name]][number, place, value] += 1
        return counts

    def _expendable_values(self, shape: Shape, name: str) -> Iterator[bytes]:
        """Yield the values of a field that were filled into arguments, or that an upgrade has dropped."""
        yield from self._filled.get((shape, name), ())
        for other, _, unknown in self._carriers:
            if other is shape and unknown.is_dropped and name in unknown.fields:
                yield unknown.fields[name]

    def _unknown_names(self, is_included: Callable[[UnknownFields], bool]) -> dict[Shape, set[str]]:
        """Return the unknown fields whose loss would matter, because some instance has a value besides the default."""
        found: dict[Shape, set[str]] = {}
        for shape, _, unknown in self._carriers:
            for name, data in unknown.fields.items():
                if is_included(unknown) and not self._is_default(shape, name, data):
                    found.setdefault(shape, set()).add(name)
        return found

    def _is_default(self, shape: Shape, name: str, data: bytes | None) -> bool:
        """Return whether losing this value of a field is harmless: it is absent, stale, or the recorded default."""
        is_stale = not self._versioning.required.get(shape.name, {}).get(name, True)
        return not data or is_stale or data == self._versioning.defaults.get(shape.name, {}).get(name)

    def _field(self, shape: Shape, value: Any, name: str) -> bytes | None:
        """Return the encoded value of a field, or None if the instance neither has nor carries it."""
        if name == MODEL_STATE and isinstance(shape, ModelShape):
            _, extra, private = shape.state(value)
            return self.encode_again(((), extra, private)) if extra or private else b""
        if name in shape.defaults:
            with suppress(AttributeError, TypeError, ValueError):
                return self.encode_again(getattr(value, name))
        return None if (unknown := self._carried(shape, value)) is None else unknown.fields.get(name)

    def _carried(self, shape: Shape, value: Any) -> UnknownFields | None:
        return vars(value).get(UNKNOWN) if shape.can_carry else self._uncarried.get(id(value))

    def _instances(self, roots: Iterable[object], shapes: Iterable[Shape]) -> Iterator[tuple[Shape, Any]]:
        """Yield the instances of some classes, at any depth in ``roots``."""
        by_class = {shape.cls: shape for shape in shapes}
        for root in roots if by_class else ():
            for _, value in self._registry.walk(root):
                if (shape := by_class.get(type(value))) is not None:
                    yield shape, value

    def _new_instances(self, roots: Iterable[object], shapes: Iterable[Shape]) -> Iterator[tuple[Shape, Any]]:
        """Yield the instances that do not come from a record, or have lost the unknown fields that they had there."""
        classes = {shape.cls for shape in shapes}
        stored = {id(value) for value in (self._stored_instances if classes else ()) if type(value) in classes}
        for shape, value, _ in self._carriers if classes else ():
            if self._carried(shape, value) is None:
                stored.discard(id(value))
        return ((shape, value) for shape, value in self._instances(roots, shapes) if id(value) not in stored)

    def _adapt(self, shape: Shape, names: list[str], parts: list[Any], is_frozen: bool) -> Any:
        """Build an instance of another version of its class, and note its unknown and filled fields."""
        versioning, stored = self._versioning, dict(zip(names, parts, strict=True))
        value, unknown, filled = self._codec.rebuild(
            shape, stored, versioning.defaults, self._decode_default, is_upgrade=versioning.is_upgrade
        )
        self._has_adapted = True
        if unknown is not None:
            self._carriers.append((shape, value, unknown))
            if not shape.can_carry:
                self._uncarried[id(value)] = _uncarried_by_id[id(value)] = unknown
        if self._is_argument:
            if MODEL_STATE in shape.stored_names and MODEL_STATE not in names:
                filled[MODEL_STATE] = self._field(shape, value, MODEL_STATE)
            for name, data in filled.items():
                self._filled.setdefault((shape, name), set()).add(data)
        return value

    def _decode_default(self, data: bytes) -> Any:
        return unpack(data, self._registry, self._adapt, False, None if self._is_argument else self._stored_instances)

    def _raise_decode_error(self, error: Exception) -> NoReturn:
        raise _decode_error(error) from error

    def _raise_encode_error(self, error: Exception, value: object) -> NoReturn:
        if isinstance(error, RefusedError):
            raise self._registry.explain(error, value) from None
        raise error

    def _is_equivalent(self, old: bytes, new: bytes) -> bool:
        """Return whether ``new`` is just how this version of the code writes ``old``."""
        if self._versioning.is_upgrade:
            return False
        scope = Scope(self._codec, self._versioning)
        try:
            return scope.encode(scope.decode(old)) == new
        except (DecodeError, TypeError, ValueError):
            return False


def _comparable(name: str, data: bytes) -> bytes:
    return field_value(name, parse(data)) if data else b""


def _loss(shape: Shape, name: str, culprit: str) -> SchemaError:
    lost = "extra or private attributes" if name == MODEL_STATE else f"field {shown(name)}"
    return SchemaError(
        f"this would drop the stored {lost} of a {shape.name}, which {culprit} does not have; update the code, or "
        "modify the instance in a command instead of replacing it. To drop the field, pass the old instance to "
        "unknown_fields() in upgrade()"
    )


def defaults_for(values: list[bytes], defaults: Defaults) -> dict[str, Mapping[str, bytes]]:
    """Return the defaults that may be needed to decode some values."""
    found: dict[str, Mapping[str, bytes]] = {}
    data = b"".join(values) if defaults else b""
    while new := [name for name in defaults if name not in found and name.encode() in data]:
        found |= {name: defaults[name] for name in new}
        data = b"".join([default for name in new for default in defaults[name].values()])
    return found


def unknown_fields(value: object) -> dict[str, Any]:
    """Return the unknown fields that an instance has in its record. If an upgrade has read it, also drop them."""
    unknown = getattr(value, "__dict__", {}).get(UNKNOWN) or _uncarried_by_id.get(id(value))
    if unknown is None:
        return {}
    unknown.is_dropped = unknown.is_droppable
    return {name: (unknown.decode or Codec([]).decode)(data) for name, data in unknown.fields.items()}


def inspect(data: bytes) -> Any:
    """Return a JSON-serializable rendering of a value, without using its classes.

    An instance becomes a dict with the key ``__class__``, and a dict with compound keys a list of pairs.
    Pydantic's secrets are masked.

    Raises:
        DecodeError: The data is malformed.
    """
    return render(parse(data))


def _decode_error(error: Exception) -> DecodeError:
    if isinstance(error, DecodeError):
        return DecodeError(str(error))
    reason = str(error)[:500] if type(error) in (ValueError, RefusedError) else shown(error)
    return DecodeError(f"cannot decode a value: {reason}")
