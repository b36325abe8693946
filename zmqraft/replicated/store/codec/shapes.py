"""Splits instances of dataclasses, NamedTuples, attrs classes and pydantic models into fields, and joins them again.

A `Shape` does this for one class. The values that it stores for an instance are the *parts*: one for each field and,
for a pydantic model, one more for its state. The package docstring explains *unknown* fields, and how instances *carry*
them.

Like `copy.copy`, joining runs no constructor or validator. Neither attrs nor pydantic is ever imported.
"""

from __future__ import annotations

import dataclasses
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any, Final, NamedTuple

from zmqraft.replicated.store.codec.copies import carry
from zmqraft.replicated.store.codec.frozen import copy_as, freeze, guard_class, read_only_class, read_only_vars_class
from zmqraft.replicated.store.codec.kinds import FACTORIES, Kind, RefusedError
from zmqraft.replicated.store.codec.layout import MODEL_STATE, SEPARATOR, UNKNOWN
from zmqraft.replicated.store.codec.wrappers import own_members

#: The attribute in which an attrs class with ``cache_hash=True`` keeps its hash.
_ATTRS_HASH: Final = "_attrs_cached_hash"
#: The attributes that `typing`, attrs and the codec add to an instance. They are not stored as fields.
_NOT_FIELDS: Final = ("__orig_class__", _ATTRS_HASH, UNKNOWN)
#: Stands for a required field that an upgrade has yet to set.
UNSET: Final = object()


class Default(NamedTuple):
    """The default of a field."""

    #: Returns the default value. It takes the values of the other fields by name, because a factory may use them.
    make: Callable[[dict[str, Any]], Any]
    #: The application's default factory, or None if the default is a constant.
    factory: Any = None


def shape_of(cls: type, name: str) -> Shape | None:
    """Return the shape that stores a class under ``name``, or None if the class is not a supported one with fields."""
    if hasattr(cls, "__zmqraft_not_a_value__"):
        return None
    if issubclass(cls, tuple):
        return _TupleShape(cls, name) if hasattr(cls, "_field_defaults") else None
    if hasattr(cls, "__pydantic_fields_set__"):
        return ModelShape(cls, name) if cls.__module__.partition(".")[0] != "pydantic" else None
    if not (dataclasses.is_dataclass(cls) or hasattr(cls, "__attrs_attrs__")):
        return None
    try:
        object.__new__(cls)
    except TypeError:  # The class is abstract, or derives from a built-in type whose content is not in the fields.
        return None
    if dataclasses.is_dataclass(cls):
        is_frozen = cls.__dataclass_params__.frozen  # type: ignore[attr-defined]
        return Shape(cls, name, dict(_dataclass_defaults(cls)), is_mutable=not is_frozen)
    # attrs freezes a class by installing this function as its `__setattr__`.
    is_frozen = cls.__setattr__.__name__ == "_frozen_setattrs"
    return Shape(cls, name, dict(_attrs_defaults(cls)), is_mutable=not is_frozen)


def slots_of(cls: type) -> Iterator[tuple[type, str]]:
    """Yield the slots of a class, each with the base that declares it."""
    for base in cls.__mro__:
        if "__slots__" in vars(base):
            yield from ((base, name) for name, member in vars(base).items() if type(member) is MemberDescriptorType)


class Shape(Kind):
    """The `Kind` of a class with named fields, which may differ between versions of the application.

    Attributes:
        defaults: The default of each field, or None if it is required.
        names: The names of the fields.
        stored_names: The names of the parts: the fields and, for a pydantic model, `MODEL_STATE`. This is a dict
            without values, which serves as an ordered set.
    """

    def __init__(self, cls: type, name: str, defaults: dict[str, Default | None], *, is_mutable: bool) -> None:
        self.name = name
        self.defaults = defaults
        self.names = tuple(defaults)
        self.stored_names = dict.fromkeys(defaults)
        if isinstance(self, ModelShape):
            self.stored_names[MODEL_STATE] = None
        super().__init__(cls, SEPARATOR.join((name, *self.stored_names)), is_mutable=is_mutable)
        # The slots that are not fields. `split` refuses an instance that uses one, because that value would be lost.
        # The slots that attrs and pydantic add do not count: they are caches, or are stored separately.
        self._other_slots = [
            slot
            for base, slot in slots_of(cls)
            if slot not in defaults and "__attrs_attrs__" not in vars(base) and not slot.startswith("__pydantic_")
        ]
        self._expected_names = frozenset((*defaults, *_NOT_FIELDS))
        self._caches_hash = _caches_hash(cls)
        # A dataclass or attrs class keeps its fields in ordinary attributes. NamedTuples and pydantic models do not.
        uses_attributes = type(self) is Shape
        # The fields that have a setter. `split` refuses them, because decoding would run the setter again, on a value
        # that the setter has already converted.
        self._descriptors = [each for each in defaults if uses_attributes and _has_setter(cls, each)]
        has_special_cases = self._other_slots or self._caches_hash or self._descriptors
        if uses_attributes and not has_special_cases:
            # The compiled loops may then access the attributes directly, instead of calling `split` and `join`.
            self.plain_names = self.names
        # An instance carries unknown fields in its `__dict__`. A pydantic dataclass that validates an assignment
        # replaces its whole `__dict__`, so it would lose them.
        has_dict = bool(cls.__dictoffset__)
        replaces_dict = getattr(cls, "__pydantic_config__", {}).get("validate_assignment")
        self.can_carry = has_dict and not replaces_dict
        # To serialize `Base | Sub`, pydantic looks for the exact type of the value. Failing that, it takes the first
        # class that fits, and so omits the fields that `Base` lacks.
        self.keeps_type = is_mutable and has_dict and any(map(_is_model_or_dataclass, cls.__mro__[1:]))

    @cached_property
    def volatile_names(self) -> frozenset[str]:
        """The fields whose default may differ between calls, such as ``uuid4``."""
        return frozenset(name for name, each in self.defaults.items() if each and not _is_constant(each.factory))

    @cached_property
    def frozen_class(self) -> type:
        """The class of read-only instances, unless `keeps_type` is set."""
        if not self.is_mutable:
            return self.cls
        # Replace each `cached_property` with a plain property. Readers share a read-only instance, so they would also
        # share its cached value, which they could modify.
        uncached = {name: property(member.func) for name, member in _cached_properties(self.cls).items()}
        return read_only_class(self.cls, self._thaw, **uncached)

    @cached_property
    def _frozen_vars_class(self) -> type:
        """The class of the ``__dict__`` of a read-only instance. The first use makes `cls` respect that."""
        guard_class(self.cls)
        return read_only_vars_class(_cached_properties(self.cls))

    def split(self, value: Any) -> Sequence[Any]:
        if self._descriptors:
            reason = (
                f"{self.name}.{self._descriptors[0]} has a setter, which would run at every read; use a plain field"
            )
            raise RefusedError(TypeError, value, reason)
        for name in (*getattr(value, "__dict__", ()), *self._other_slots):
            if name not in self._expected_names and hasattr(value, name) and not self._is_cache(name):
                reason = f"{self.name}.{name} is not a field, so it would be lost; declare it as a field"
                raise RefusedError(TypeError, value, reason)
        parts = self._parts(value)
        for name, part in zip(self.names, parts, strict=False):
            if part is UNSET:
                raise RefusedError(ValueError, value, f"{self.name}.{name} is not set; assign it, or give it a default")
        return parts

    def join(self, parts: list[Any]) -> Any:
        return self._build(self.cls, parts)

    def join_frozen(self, parts: list[Any]) -> Any:
        if not self.keeps_type:
            return self._build(self.frozen_class, parts)
        value = self.join(parts)
        object.__setattr__(value, "__dict__", copy_as(self._frozen_vars_class, vars(value)))
        return value

    def _parts(self, value: Any) -> list[Any]:
        """Like `split`, but without its checks, since an upgrade may copy an instance before it sets all fields."""
        return [getattr(value, name, UNSET) for name in self.names]

    def _is_cache(self, name: str) -> bool:
        return isinstance(getattr(self.cls, name, None), cached_property)

    def _check_count(self, parts: list[Any]) -> None:
        if len(parts) != len(self.stored_names):
            raise ValueError(f"malformed {self.name}")

    def _build(self, cls: type, parts: list[Any]) -> Any:
        self._check_count(parts)
        value: Any = object.__new__(cls)
        for name, part in zip(self.names, parts, strict=True):
            if part is not UNSET:
                object.__setattr__(value, name, part)
        if self._caches_hash:
            object.__setattr__(value, _ATTRS_HASH, None)
        return value

    def _thaw(self, value: Any) -> Any:
        """Return a shallow, mutable copy of a read-only instance."""
        thawed = self.join(self._parts(value))
        carry(value, thawed, can_carry=self.can_carry)
        return thawed


class _TupleShape(Shape):
    """A NamedTuple."""

    def __init__(self, cls: Any, name: str) -> None:
        defaults: dict[str, Default | None] = dict.fromkeys(cls._fields)
        defaults |= {key: _constant(each) for key, each in cls._field_defaults.items()}
        super().__init__(cls, name, defaults, is_mutable=False)

    def _build(self, cls: Any, parts: list[Any]) -> Any:
        self._check_count(parts)
        return tuple.__new__(cls, parts)


class ModelShape(Shape):
    """The shape of a pydantic model.

    The parts of a model are the values of its fields, followed by its `state`. To save space, that last part is None if
    all fields were set explicitly, and the model has neither extras nor private attributes.
    """

    def __init__(self, cls: Any, name: str) -> None:
        defaults = {key: _field_default(field, cls.model_config) for key, field in cls.model_fields.items()}
        super().__init__(cls, name, defaults, is_mutable=not cls.model_config.get("frozen"))
        self._allows_extra = cls.model_config.get("extra") == "allow"
        # If a model allows extras and validates assignments, then pydantic treats the `UNKNOWN` entry of its `__dict__`
        # as an extra at the next assignment. So such a model cannot carry unknown fields.
        self.can_carry = not (self._allows_extra and cls.model_config.get("validate_assignment"))

    @property
    def private_names(self) -> dict[str, bool]:
        """The private attributes, and whether each has a constant default."""
        defaults = {name: _model_default(each) for name, each in self.cls.__private_attributes__.items()}
        return {name: each is not None and _is_constant(each.factory) for name, each in defaults.items()}

    def state(self, value: Any) -> tuple[Any, ...]:
        """Return the names of the fields that were set explicitly, the extras, and the private attributes."""
        return tuple(sorted(value.__pydantic_fields_set__)), value.__pydantic_extra__, value.__pydantic_private__

    def _parts(self, value: Any) -> list[Any]:
        is_trivial = (
            value.__pydantic_extra__ is None
            and value.__pydantic_private__ is None
            and value.__pydantic_fields_set__ == self.defaults.keys()
        )
        fields = vars(value)  # getattr would warn about deprecated fields
        return [*(fields.get(name, UNSET) for name in self.names), None if is_trivial else self.state(value)]

    def join_frozen(self, parts: list[Any]) -> Any:
        value = super().join_frozen(parts)
        for name in ("__pydantic_extra__", "__pydantic_private__"):
            if getattr(value, name) is not None:
                object.__setattr__(value, name, freeze(getattr(value, name)))
        return value

    def _build(self, cls: Any, parts: list[Any]) -> Any:
        self._check_count(parts)
        state = parts[-1]
        if state is None:
            state = (self.names, None, None)
        explicit_names, extra, private = state
        for names in (explicit_names, extra or (), private or ()):
            if not isinstance(names, tuple | dict) or not all(type(name) is str for name in names):
                raise ValueError(f"malformed {self.name}")
        value = object.__new__(cls)
        vars(value).update({name: part for name, part in zip(self.names, parts, strict=False) if part is not UNSET})
        object.__setattr__(value, "__pydantic_fields_set__", set(explicit_names))
        if cls.__pydantic_root_model__:
            return value
        # pydantic expects a dict if the class has extras or private attributes, even if none was stored.
        if self._allows_extra or extra is not None:
            extra = {**(extra or {})}
        if cls.__private_attributes__ or private is not None:
            private = {**(private or {})}
            for name, attribute in cls.__private_attributes__.items():
                if name in private:
                    continue
                if default := _model_default(attribute):
                    private[name] = default.make(vars(value))
        object.__setattr__(value, "__pydantic_extra__", extra)
        object.__setattr__(value, "__pydantic_private__", private)
        return value


def _is_model_or_dataclass(cls: type) -> bool:
    """Return whether pydantic serializes a class by its fields. Its own base classes have none."""
    if hasattr(cls, "__pydantic_fields_set__"):
        return cls.__module__.partition(".")[0] != "pydantic"
    return dataclasses.is_dataclass(cls)


def _cached_properties(cls: type) -> dict[str, Any]:
    return dict(inspect.getmembers_static(cls, lambda member: isinstance(member, cached_property)))


def _caches_hash(cls: type) -> bool:
    """Return whether attrs has generated a ``__hash__`` for the class that reads the attribute `_ATTRS_HASH`."""
    code = getattr(cls.__hash__, "__code__", None)
    return _ATTRS_HASH in getattr(code, "co_names", ())


def _has_setter(cls: type, name: str) -> bool:
    member = type(inspect.getattr_static(cls, name, None))
    return member is not MemberDescriptorType and hasattr(member, "__set__")


def _is_constant(factory: Any) -> bool:
    """Return whether a default factory always returns equal values, as `list` and ``lambda: ["en"]`` do."""
    if factory is None or factory in FACTORIES.values():
        return True
    if isinstance(factory, type):
        shape = shape_of(factory, name="")
        return shape is not None and not shape.volatile_names and not _runs_own_code(factory)
    if not isinstance(factory, FunctionType):
        return False
    # A function is constant if it can only use literals: it has no inputs, and defines no function that might.
    code = factory.__code__
    reads_names = code.co_names or code.co_freevars
    has_parameters = code.co_argcount or code.co_kwonlyargcount
    has_inner_code = any(isinstance(each, CodeType) for each in code.co_consts)
    return not (reads_names or has_parameters or has_inner_code)


def _runs_own_code(cls: Any) -> bool:
    """Return whether creating an instance may do more than to assign the defaults."""
    if hasattr(cls, "__pydantic_decorators__"):
        hooks = cls.__pydantic_decorators__
        has_hook = getattr(cls, "__pydantic_post_init__", None) or getattr(cls, "__pydantic_custom_init__", None)
        if has_hook or hooks.model_validators or hooks.field_validators or hooks.root_validators:
            return True
    else:
        init = next(members["__init__"] for members in map(own_members, cls.__mro__) if "__init__" in members)
        if hasattr(init, "__code__") and not init.__code__.co_filename.startswith("<"):
            return True  # The `__init__` is handwritten. A generated one has a file name such as "<string>".
    return any(hasattr(cls, name) for name in ("__post_init__", "__attrs_post_init__", "__attrs_pre_init__"))


def _converted(default: Default | None, convert: Callable[[Any], Any]) -> Default | None:
    """Return a default that passes the value of ``default`` through ``convert``."""
    if default is None:
        return None
    return default._replace(make=lambda fields: convert(default.make(fields)))


def _field_default(field: Any, config: Mapping[str, Any]) -> Default | None:
    """Return the default of a field of a pydantic model or dataclass."""
    is_validated = field.validate_default
    if is_validated is None:
        is_validated = config.get("validate_default")
    if not is_validated:
        return _model_default(field)
    adapter_class = sys.modules["pydantic"].TypeAdapter

    def validate(value: Any) -> Any:
        adapter = adapter_class(field.rebuild_annotation())
        return adapter.validate_python(value)

    return _converted(_model_default(field), validate)


def _constant(value: object) -> Default:
    return Default(lambda _: value)


def _factory(factory: Callable[[], Any]) -> Default:
    return Default(lambda _: factory(), factory)


def _model_default(field: Any) -> Default | None:
    """Return the unvalidated default of a pydantic field or private attribute, or None if it has none."""
    if getattr(field, "default_factory_takes_validated_data", False):
        return Default(field.default_factory, field.default_factory)
    if field.default_factory is not None:
        return _factory(field.default_factory)
    if field.default is sys.modules["pydantic_core"].PydanticUndefined:
        return None
    return _constant(field.default)


def _dataclass_defaults(cls: Any) -> Iterator[tuple[str, Default | None]]:
    model_fields = getattr(cls, "__pydantic_fields__", {})
    for field in dataclasses.fields(cls):
        if field.name in model_fields:
            yield field.name, _field_default(model_fields[field.name], getattr(cls, "__pydantic_config__", {}))
        elif field.default_factory is not dataclasses.MISSING:
            yield field.name, _factory(field.default_factory)
        elif field.default is not dataclasses.MISSING:
            yield field.name, _constant(field.default)
        else:
            yield field.name, None


def _attrs_defaults(cls: Any) -> Iterator[tuple[str, Default | None]]:
    attr = sys.modules["attr"]

    def from_self(factory: Callable[[Any], Any]) -> Default:
        """Return the default for a factory that takes the instance, which has only the fields that are known so far."""

        def make(fields: dict[str, Any]) -> Any:
            partial = object.__new__(cls)
            for name, value in fields.items():
                object.__setattr__(partial, name, value)
            return factory(partial)

        return Default(make, factory)

    for field in cls.__attrs_attrs__:
        default: Default | None
        if isinstance(field.default, attr.Factory):
            wrap = from_self if field.default.takes_self else _factory
            default = wrap(field.default.factory)
        elif field.default is not attr.NOTHING:
            default = _constant(field.default)
        else:
            default = None
        if getattr(field.converter, "takes_self", False) or getattr(field.converter, "takes_field", False):
            default = None  # Only the constructor can call such a converter, so the field counts as required.
        elif field.converter is not None:
            default = _converted(default, getattr(field.converter, "converter", field.converter))
        yield field.name, default
