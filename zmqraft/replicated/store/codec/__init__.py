"""Encodes arguments, results, exceptions and records.

A value comes back equal and with the same type, or encoding refuses it. Decoding treats its input as untrusted: it
imports nothing, and runs no constructors or validators. It does not check fields against their annotations.

A value may come from another version of its class. A field that it lacks gets the default that the schema has recorded.
A field that the class lacks travels with the instance, and a `Scope` refuses a transaction that would lose one.

`layout` describes the format, and `packing` has the loops. `kinds` and `shapes` split values into parts, `discovery`
finds the application's classes, and `registry` holds them. `encoded` examines values without their classes.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from types import MappingProxyType
from typing import Any, Final, NoReturn, TypeAlias
from weakref import WeakValueDictionary

from zmqraft.errors import DecodeError, SchemaError, shown
from zmqraft.replicated.store.codec import layout
from zmqraft.replicated.store.codec.discovery import find_classes
from zmqraft.replicated.store.codec.encoded import Census, canonical, parse, render, unexpected_layouts
from zmqraft.replicated.store.codec.exceptions import exception_classes, join_error, split_error
from zmqraft.replicated.store.codec.kinds import RefusedError
from zmqraft.replicated.store.codec.layout import MODEL_STATE, UNKNOWN, Node
from zmqraft.replicated.store.codec.packing import ScopeBase, pack, unpack
from zmqraft.replicated.store.codec.registry import Registry, UnknownFields
from zmqraft.replicated.store.codec.shapes import UNSET, ModelShape, Shape

__all__ = ["Census", "Codec", "Defaults", "Scope", "Versioning", "defaults_for", "inspect", "unknown_fields"]

#: Encoded defaults, by the names of a class and a field. An empty one means that a missing field must not be filled in.
Defaults: TypeAlias = Mapping[str, Mapping[str, bytes]]
#: The names of fields, by the name of their class.
Fields: TypeAlias = Mapping[str, Iterable[str]]

#: The size of each half of `Codec.fingerprint`, in bytes.
DIGEST_SIZE: Final = 16
_NO_DEFAULTS: Final[Defaults] = MappingProxyType({})

#: The unknown fields of the instances that cannot carry them, by id. An entry lives as long as its scope.
_uncarried: WeakValueDictionary[int, UnknownFields] = WeakValueDictionary()


@dataclass(frozen=True, slots=True)
class Versioning:
    """How the running code relates to the stored data, and to the code of a caller."""

    #: The defaults that the schema has recorded.
    defaults: Defaults = field(default_factory=dict)
    #: The fields that upgrades have removed.
    retired: Fields = field(default_factory=dict)
    #: The fields that the caller has, for its classes that cannot carry other ones.
    caller_fields: Fields = field(default_factory=dict)
    #: Whether the schema has a field that this code lacks, or this code has one that is not in ``caller_fields``.
    is_mixed: bool = False
    is_caller_newer: bool = False
    #: In an upgrade, missing required fields are left unset, defaults are written, and unknown fields can be dropped.
    is_upgrade: bool = False
    is_query: bool = False


class Codec:
    """Encodes and decodes the values of some replicated classes. Immutable and thread-safe.

    Args:
        owners: The classes whose annotations and modules are searched for value and exception classes.
        types: More value and exception classes.

    Attributes:
        shapes: The classes with fields, by stored name.
        fields: The field names of each class, and the member names of each enum, whose name has `layout.ENUM_PREFIX`.

    Raises:
        TypeError: One of ``types`` is not supported, or two classes have the same stored name.
    """

    def __init__(self, owners: Iterable[type], types: Iterable[type] = ()) -> None:
        classes = find_classes(owners, types)
        self._registry = registry = Registry(classes)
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
    def _other_layouts(self) -> Any:
        return unexpected_layouts(self.shapes, {shape.header for shape in self.shapes.values()})

    def encode(self, value: object, unknown: dict[int, UnknownFields] | None = None) -> bytes:
        """Encode arguments or a result, in which a mutable value may occur more than once.

        Raises:
            TypeError: The value contains an unsupported type. The message has its path and the remedy.
            ValueError: The value is too large or too deep, or would not come back as it is.
        """
        try:
            return pack(value, self._registry, None, unknown)
        except RefusedError as error:
            raise self._registry.explain(error, value) from None

    def decode(self, data: bytes, defaults: Defaults = _NO_DEFAULTS, *, is_frozen: bool = False) -> Any:
        """Return a private copy of a value. Raises `DecodeError`.

        With ``is_frozen``, the value raises TypeError when it is modified, but its copies are mutable.
        """
        adapt = partial(self._adapt, defaults=defaults) if defaults else self._adapt
        try:
            return unpack(data, self._registry, adapt, is_frozen, None)
        except Exception as error:
            raise _decode_error(error) from error

    def encode_error(self, error: BaseException) -> bytes:
        """Encode an exception, without the attributes that are unsupported or too large. Never raises."""
        return self.encode(split_error(error, self._exceptions, self.encode))

    def decode_error(self, data: bytes) -> Exception:
        """Return an exception of the nearest known class, or a `CommandError` if there is none or it would mislead."""
        try:
            return join_error(self.decode(data), self._exceptions, self.decode)
        except (DecodeError, ValueError) as error:
            return DecodeError(f"the command failed, but its exception cannot be decoded: {error}")

    def fingerprint(self, name: str, arguments: bytes, parameter_defaults: Mapping[str, object]) -> bytes:
        """Return two digests of a call, of which a retry with equal arguments shares at least one after a deploy.

        The first has all fields and parameters, so it survives new and edited defaults. The second omits those that
        have their defaults, so it survives added and removed ones.
        """
        children, usual = parse(arguments).children, {}
        for parameter, default in parameter_defaults.items():
            with suppress(TypeError, ValueError):
                usual[parameter] = self.encode(default)
        given = {key: parse(data) for key, data in usual.items()} | dict(zip(children[::2], children[1::2]))  # noqa: B905
        call = Node(layout.OBJECT, [layout.SEPARATOR.join((name, *given)), *given.values()])
        forms = canonical(call, {}), canonical(call, {**self.defaults, name: usual})
        return b"".join([hashlib.blake2b(form, digest_size=DIGEST_SIZE).digest() for form in forms])

    def scope(self, versioning: Versioning = Versioning()) -> Scope:
        """Return the state for one transaction or query."""
        return Scope(self, versioning)

    def _adapt(
        self, shape: Shape, names: list[str], parts: list[Any], is_frozen: bool, defaults: Defaults = _NO_DEFAULTS
    ) -> Any:
        return self._rebuild(shape, dict(zip(names, parts, strict=True)), defaults, is_frozen=is_frozen)[0]

    def _rebuild(
        self,
        shape: Shape,
        stored: dict[str, Any],
        defaults: Defaults,
        *,
        is_frozen: bool = False,
        may_generate: bool = False,
        is_upgrade: bool = False,
    ) -> tuple[Any, UnknownFields | None, dict[str, bytes]]:
        """Build an instance from the fields of another version of its class. Those that it lacks are still encoded.

        Returns:
            The instance, its unknown fields, and the encoded values of the fields that were filled in.
        """
        state, is_model = stored.pop(MODEL_STATE, None), isinstance(shape, ModelShape)
        unknown = {name: data for name, data in stored.items() if name not in shape.defaults}
        fields = {name: stored[name] for name in shape.names if name in stored}
        decode = partial(self.decode, defaults=defaults)
        if state is not None and not is_model:
            state = decode(state, is_frozen=is_frozen)
        given, extra, private = state or (tuple(stored), None, None)
        if extra:
            # To a model that lacks a field, that is an extra.
            fields |= {name: extra[name] for name in shape.names if name in extra}
            extra = {name: value for name, value in extra.items() if name not in shape.defaults}
        if (extra or private) and not is_model:
            unknown[MODEL_STATE] = self.encode((given, extra, private))
        filled = {}
        for name, default in shape.defaults.items():
            if name in fields:
                continue
            data = defaults.get(shape.name, {}).get(name, self.defaults.get(shape.name, {}).get(name))
            if data is None and default is not None and (may_generate or name not in shape.volatile_names):
                data = self.encode(default.make(fields))
            if data:
                fields[name], filled[name] = decode(data, is_frozen=is_frozen), data
            elif not is_upgrade:
                raise ValueError(_explain_missing(shape, name, data))
        parts = [fields.get(name, UNSET) for name in shape.names]
        if is_model:
            parts.append((tuple(name for name in given if name not in unknown), extra, private))
        value = shape.join_frozen(parts) if is_frozen else shape.join(parts)
        if not unknown:
            return value, None, filled
        carried = UnknownFields(unknown, tuple(name for name in unknown if name in given), decode, is_upgrade)
        if shape.can_carry:
            vars(value)[UNKNOWN] = carried
        return value, carried, filled


def _explain_missing(shape: Shape, name: str, default: bytes | None) -> str:
    if default is not None:
        return f"a {shape.name} comes from older code, which has left out the field {name}"
    if name in shape.volatile_names:
        return (
            f"a {shape.name} has no value for its new field {name} until a leader with this code has stored one, "
            "because each call of its default factory may return another"
        )
    return f"a stored {shape.name} has no field {name}; give it a default, or set it in upgrade()"


class _Mixed:
    """The instances of other versions of their classes that a scope has decoded."""

    def __init__(self) -> None:
        #: Those with unknown fields.
        self.carriers: list[tuple[Shape, Any, UnknownFields]] = []
        #: By class and field: the encoded values that were filled into arguments, because the caller lacks that field.
        self.filled: defaultdict[tuple[Shape, str], set[bytes]] = defaultdict(set)
        self.has_volatile = False


class Scope(ScopeBase):
    """Tracks aliases and the fields of other versions during one transaction or query. Not thread-safe."""

    __slots__ = ()

    def encode_timer(self, arguments: dict[str, Any]) -> bytes:
        """Encode the arguments of a timer. Raises the errors of `Codec.encode`."""
        self._changed.append(arguments)
        return self._codec.encode(arguments, self._unknown)  # type: ignore[no-any-return]

    def encode_result(self, result: object) -> tuple[bytes, Defaults | None]:
        """Encode a result. If it may lack fields that the caller has, also return their defaults."""
        data = self._codec.encode(result, self._unknown)
        carriers = () if self._mixed is None else self._mixed.carriers
        if not (carriers or self._versioning.is_mixed):
            return data, None
        defaults = defaults_for([data], self._versioning.defaults)
        # An instance that was neither read nor stored may be derived from one with unknown fields.
        unknown = self._unknown_values(carriers)
        written = {id(value) for _, value in self._instances(self._changed if unknown else (), unknown)}
        for shape, value in self._new_instances([result], unknown):
            for name in unknown[shape] if id(value) not in written else ():
                if self._field(shape, value, name) is None:
                    defaults[shape.name] = {**defaults.get(shape.name, {}), name: b""}
        return data, defaults

    def finish(self, result: object = None) -> None:
        """Check that the transaction has lost no field that this code or the caller lacks.

        It may delete an instance with such a field, but not while it stores or returns one without that field.

        Raises:
            SchemaError: A field would be lost, as after `dataclasses.replace`.
        """
        if self._mixed is None and not self._versioning.is_mixed and not (self.unread and self._changed):
            return
        filled = {} if self._mixed is None else self._mixed.filled
        for record in self.unread if self._changed else ():
            if filled or self._codec._other_layouts.search(record):
                with suppress(DecodeError):  # Such a record must not block its own repair.
                    self.decode(record)
        if not (lost := self._lost_fields(filled, result)):
            return
        for shape, value in self._new_instances([*self._changed, result], lost):
            for name in lost[shape]:
                if (data := self._field(shape, value, name)) is None or data in filled.get((shape, name), ()):
                    raise _loss(shape, name, "this version of the code" if data is None else "the caller")
        for shape, value in self._instances([result], lost):
            for name in lost[shape].difference(self._versioning.caller_fields.get(shape.name, lost[shape])):
                if not self._is_default(shape, name, self._field(shape, value, name)):
                    raise _loss(shape, name, "the caller")

    @property
    def has_unknown_fields(self) -> bool:
        """Whether an instance with unknown fields was decoded."""
        return self._mixed is not None and bool(self._mixed.carriers)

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
            return True

    def release(self) -> None:
        """Free the values in small steps. Freeing millions at once would hold the GIL for a second."""
        while self._seen:
            self._seen.popitem()
        for values in (self._reads, self._changed, self._unchanged, self._mixed.carriers if self._mixed else []):
            while values:
                del values[-64:]
        self._mixed = None
        self.unread.clear()

    def _lost_fields(self, filled: Mapping[tuple[Shape, str], set[bytes]], result: object) -> dict[Shape, set[str]]:
        """Return the fields that this code or the caller lacks, and of which a value is no longer stored."""
        carriers = () if self._mixed is None else self._mixed.carriers
        lost = self._unknown_values(each for each in carriers if not (each[2].is_kept or each[2].is_dropped))
        lacking = [*filled]
        if self._versioning.is_mixed and result is not None:
            for class_name, names in self._versioning.caller_fields.items():
                if (shape := self._codec.shapes.get(class_name)) is not None:
                    lacking += [(shape, name) for name in shape.stored_names if name not in names]
        shapes = {shape for shape, _ in lacking}
        kept = {id(value) for _, value in self._instances([*self._changed, *self._unchanged] if shapes else (), shapes)}
        for shape, name in lacking:
            for value in self._reads:
                if type(value) is shape.cls and id(value) not in kept:
                    data = self._field(shape, value, name)
                    if not self._is_default(shape, name, data) and data not in filled.get((shape, name), ()):
                        lost.setdefault(shape, set()).add(name)
                        break
        return lost

    def _unknown_values(self, carriers: Iterable[tuple[Shape, Any, UnknownFields]]) -> dict[Shape, set[str]]:
        """Return the unknown fields that have another value than the one that they would get if they were missing."""
        found: dict[Shape, set[str]] = {}
        for shape, _, unknown in carriers:
            for name, data in unknown.fields.items():
                if not self._is_default(shape, name, data):
                    found.setdefault(shape, set()).add(name)
        return found

    def _is_default(self, shape: Shape, name: str, data: bytes | None) -> bool:
        return not data or data == self._versioning.defaults.get(shape.name, {}).get(name)

    def _field(self, shape: Shape, value: Any, name: str) -> bytes | None:
        """Return the encoded value of a field, or None if the instance neither has nor carries it."""
        if name == MODEL_STATE and isinstance(shape, ModelShape):
            attributes = shape.state(value)[1:]
            return self._codec.encode(attributes, self._unknown) if any(attributes) else b""
        if name in shape.defaults:
            with suppress(AttributeError, TypeError, ValueError):
                return self._codec.encode(getattr(value, name), self._unknown)  # type: ignore[no-any-return]
        unknown = vars(value).get(UNKNOWN) if shape.can_carry else self._unknown.get(id(value))
        return None if unknown is None else unknown.fields.get(name)

    def _instances(self, roots: Iterable[object], shapes: Iterable[Shape]) -> Iterator[tuple[Shape, Any]]:
        by_class = {shape.cls: shape for shape in shapes}
        for root in roots if by_class else ():
            for _, value in self._registry.walk(root):
                if (shape := by_class.get(type(value))) is not None:
                    yield shape, value

    def _new_instances(self, roots: Iterable[object], shapes: Iterable[Shape]) -> Iterator[tuple[Shape, Any]]:
        """Yield the instances that do not come from a record."""
        classes = {shape.cls for shape in shapes}
        stored = {id(value) for value in (self._reads if classes else ()) if type(value) in classes}
        return (each for each in self._instances(roots, shapes) if id(each[1]) not in stored)

    def _adapt(self, shape: Shape, names: list[str], parts: list[Any], is_frozen: bool) -> Any:
        versioning, stored = self._versioning, dict(zip(names, parts, strict=True))
        if self._is_argument and (retired := stored.keys() & versioning.retired.get(shape.name, ())):
            raise SchemaError(
                f"an argument has the field {shape.name}.{min(retired)}, which an upgrade has removed; deploy the new "
                "code in the caller, or for a timer, add the field again until it has run"
            )
        may_generate = self._is_argument or not versioning.is_query
        value, unknown, filled = self._codec._rebuild(
            shape, stored, versioning.defaults, may_generate=may_generate, is_upgrade=versioning.is_upgrade
        )
        mixed = self._mixed = self._mixed or _Mixed()
        if unknown is not None:
            mixed.carriers.append((shape, value, unknown))
            if not shape.can_carry:
                self._unknown[id(value)] = _uncarried[id(value)] = unknown
        if not self._is_argument:
            recorded = versioning.defaults.get(shape.name, ())
            mixed.has_volatile |= any(name in shape.volatile_names and name not in recorded for name in filled)
        elif unknown is not None and filled and versioning.is_caller_newer:
            raise SchemaError(
                f"an argument has the field {shape.name}.{min(unknown.fields)} instead of {min(filled)}, so it cannot "
                "be used until the upgrade has committed"
            )
        else:
            if MODEL_STATE in shape.stored_names and MODEL_STATE not in names:
                filled[MODEL_STATE] = self._field(shape, value, MODEL_STATE)
            for name, data in filled.items():
                mixed.filled[shape, name].add(data)
        return value

    def _raise_decode_error(self, error: Exception) -> NoReturn:
        if isinstance(error, SchemaError):
            raise error from None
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
            return scope.encode(scope.decode(old)) == new and not (scope._mixed and scope._mixed.has_volatile)
        except (DecodeError, TypeError, ValueError):
            return False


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
    """Return the stored fields of an instance that its class does not have. In ``upgrade()``, also drop them.

    This is the only way to remove stored fields from an instance. All of them are dropped when the upgrade commits, so
    assign those that you need to other fields. To rename a field::

        for hold in self.seats.values():
            hold.owner = unknown_fields(hold)["user"]

    Args:
        value: An instance that was read from the state, or a copy of one. A NamedTuple or an instance with slots only
            has its unknown fields in the command or query that has read it, and its copies have none.

    Returns:
        A copy of each field's value, by name. A value whose class no longer exists is returned as plain dicts, lists
        and strings.
    """
    unknown = getattr(value, "__dict__", {}).get(UNKNOWN) or _uncarried.get(id(value))
    if unknown is None:
        return {}
    unknown.is_dropped = unknown.is_droppable
    fields = {}
    for name, data in unknown.fields.items():
        try:
            fields[name] = (unknown.decode or Codec([]).decode)(data)
        except DecodeError:
            fields[name] = inspect(data)
    return fields


def inspect(data: bytes) -> Any:
    """Return a JSON-serializable rendering of a value, without using its classes.

    An instance becomes a dict with the key ``__class__``, and a dict with compound keys a list of pairs.

    Raises:
        DecodeError: The data is malformed.
    """
    return render(parse(data))


def _decode_error(error: Exception) -> DecodeError:
    if isinstance(error, DecodeError):
        return DecodeError(str(error))
    reason = str(error)[:500] if type(error) in (ValueError, RefusedError) else shown(error)
    return DecodeError(f"cannot decode a value: {reason}")
