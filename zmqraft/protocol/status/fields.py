"""`Record`, with which the status is declared, and which validates a received status.

The sender may run another version of zmqraft. So unknown fields are ignored, and a field that is missing or has
another type gets an empty value, instead of making the whole status useless.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from types import NoneType, UnionType
from typing import Any, ClassVar, Final, Self, get_args, get_origin

#: The types of metrics, as Prometheus names them.
GAUGE: Final = "gauge"
COUNTER: Final = "counter"
HISTOGRAM: Final = "histogram"


class Metric:
    """The Prometheus metric of a field.

    Args:
        type: `GAUGE`, `COUNTER` or `HISTOGRAM`.
        name: Its name, without the prefix ``zmqraft_`` and the suffix ``_total``.
        description: Its help text, if the field's description does not fit.
        value: Converts the field's value.
        labels: The names of its own labels. The value is then a dict, whose keys are tuples if there are several.
        bounds: The upper bounds of a histogram's buckets.
    """

    def __init__(
        self,
        type: str,
        name: str,
        description: str = "",
        *,
        value: Callable[[Any], Any] = lambda value: value,
        labels: Sequence[str] = (),
        bounds: Sequence[float] = (),
    ) -> None:
        self.type = type
        self.name = name
        self.description = description
        self.value = value
        self.labels = labels
        self.bounds = bounds


class Field:
    """One field of a `Record`. See `field` for the attributes."""

    #: The type, which the record's class fills in.
    annotation: Any

    def __init__(self, key: str, description: str, metric: Metric | None, label: str, is_optional: bool) -> None:
        self.key = key
        self.description = description
        self.metric = metric
        self.label = label
        self.is_optional = is_optional

    @property
    def record_type(self) -> type[Record] | None:
        """The class of the records in this field, if any."""
        kinds = (self.annotation, *get_args(self.annotation))
        return next((kind for kind in kinds if isinstance(kind, type) and issubclass(kind, Record)), None)


def field(
    key: str, description: str, metric: Metric | None = None, *, label: str = "", is_optional: bool = False
) -> Any:
    """Declare a field.

    Args:
        key: Its name in the JSON.
        description: Its text in the reference, in Markdown.
        metric: Its metric.
        label: For a dict of records with metrics, the name of the label that gets the dict's keys.
        is_optional: Whether some supported peers lack it, so that its absence is no problem.

    Returns:
        A `Field`, which the type checker takes for a value of the annotated type.
    """
    return Field(key, description, metric, label, is_optional)


class Record:
    """A JSON object whose fields are declared as annotated attributes. It is not a dataclass, which is slow to import.

    The annotations must be evaluated, so the module of a subclass cannot use ``from __future__ import annotations``.
    """

    #: The declared fields, by attribute name.
    fields: ClassVar[Mapping[str, Field]]
    #: The names of the attributes that have an empty value in place of a received one.
    absent: set[str]
    #: The JSON paths of the fields, at any depth, that have another type, or that are missing but not optional.
    unreadable: set[str]

    def __init_subclass__(cls) -> None:
        cls.fields = {name: each for name, each in vars(cls).items() if isinstance(each, Field)}
        for name, each in cls.fields.items():
            each.annotation = cls.__annotations__[name]

    @classmethod
    def read(cls, values: Mapping[str, object]) -> Self:
        """Validate a JSON object."""
        record = cls()
        record.absent = set()
        record.unreadable = set()
        for name, each in cls.fields.items():
            nested: set[str] = set()
            value = _convert(each.annotation, values[each.key], nested) if each.key in values else _INVALID
            if value is _INVALID:
                value = _empty(each.annotation)
                record.absent.add(name)
                if each.key in values or not each.is_optional:
                    record.unreadable.add(each.key)
            else:
                record.unreadable.update(f"{each.key}.{path}" for path in nested)
            setattr(record, name, value)
        return record


#: The result of `_convert` for a value of another type.
_INVALID = object()


def _convert(kind: Any, value: object, unreadable: set[str]) -> object:
    """Return a value as the type ``kind``, or `_INVALID`. Add the unreadable fields of its records to the set."""
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is UnionType:  # Only ``X | None`` is supported.
        return None if value is None else _convert(arguments[0], value, unreadable)
    if origin is dict and isinstance(value, dict):
        entries = {key: _convert(arguments[1], item, unreadable) for key, item in value.items()}
        is_valid = _INVALID not in entries.values() and all(isinstance(key, str) for key in entries)
        return entries if is_valid else _INVALID
    if origin is list and isinstance(value, list | tuple):
        items = [_convert(arguments[0], item, unreadable) for item in value]
        return _INVALID if _INVALID in items else items
    if origin is tuple and isinstance(value, list | tuple) and len(value) >= len(arguments):
        # A later version may append items.
        parts = tuple(_convert(each, item, unreadable) for each, item in zip(arguments, value, strict=False))
        return _INVALID if _INVALID in parts else parts
    if origin is None and issubclass(kind, Record) and isinstance(value, dict):
        record = kind.read(value)
        unreadable |= record.unreadable
        return record
    return value if type(value) is kind or (kind is float and type(value) is int) else _INVALID


def _empty(kind: Any) -> object:
    """Return None if a type allows that, and otherwise its empty value, such as 0 or ""."""
    if NoneType in get_args(kind):
        return None
    kind = get_origin(kind) or kind
    return kind.read({}) if issubclass(kind, Record) else kind()
