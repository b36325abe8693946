"""The base class of settings sections, and the validators for their fields.

A *section* is a dataclass that corresponds to a table (a mapping) in a configuration file. Every error message is a
single line that starts with the *key path* of the setting, such as ``data.compact.afterBytes``.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, Field, field, fields
from typing import Any, TypeVar, cast

from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import ConfigurationError

#: A validator. It returns the value of a setting, possibly normalized, or raises ConfigurationError.
Check = Callable[[Any], Any]
_Section = TypeVar("_Section", bound="Section")

#: The maximum number of characters of a value that an error message shows.
_VALUE_LENGTH_MAX = 60
#: The longest timer that every clock and poll call supports, about 25 days.
_TIMER_MS_MAX = 2**31 - 1


def setting(default: Any, check: Check, *, optional: bool = False) -> Any:
    """Define a field of a `Section`. It accepts None if ``optional`` is set or the default is None."""
    return field(default=default, metadata={"check": check, "optional": optional or default is None})


def duration(default: float, *, min_ms: int = 1, max_ms: int = _TIMER_MS_MAX, optional: bool = False) -> Any:
    """Define a field in seconds. A configuration file gives it in whole milliseconds, as for zmq-raft."""

    def is_positive_or_allowed_zero(value: float) -> bool:
        if isinstance(value, bool):
            return False
        if value == 0:
            return min_ms == 0
        return value > 0

    def check(value: object) -> float:
        if not isinstance(value, int | float) or not is_positive_or_allowed_zero(value):
            raise ConfigurationError(f"must be a positive number of seconds, not {_describe(value)}")
        if value > max_ms / 1000:
            raise ConfigurationError(f"must be at most {max_ms / 1000} seconds, not {_describe(value)}")
        return value

    def read(value: object) -> float | None:
        if value is None and optional:
            return None
        check_milliseconds = integer(min_ms, max_ms, unit=" ms")
        milliseconds: int = check_milliseconds(value)
        return milliseconds / 1000

    return field(default=default, metadata={"check": check, "optional": optional, "read": read, "duration": True})


class Section:
    """Base class of the settings, which are frozen dataclasses.

    A field is a nested section if its default factory is a `Section` class. The ``metadata`` of a field supports these
    keys:

    - ``check``: The validator.
    - ``optional``: Whether None is allowed.
    - ``section``: The class of a nested section that has no default.
    - ``read``: Converts the value from a configuration file.
    - ``duration``: The value is in seconds here, and in milliseconds in a file.
    - ``internal``: The field cannot be set in a file.
    """

    #: The key path of the section, with a trailing dot.
    _PREFIX = ""

    def __post_init__(self) -> None:
        for item in fields(cast(Any, self)):
            value = getattr(self, item.name)
            section_class = _section_of(item)
            if section_class is not None and not isinstance(value, section_class):
                raise self.error(item.name, f"must be {section_class.__name__}, not {type(value).__name__}")
            if value is None and item.metadata.get("optional"):
                continue
            if "check" in item.metadata:
                check = item.metadata["check"]
                try:
                    self._set(item.name, check(value))
                except ConfigurationError as error:
                    if "duration" in item.metadata:
                        # `_read` has already rejected any invalid duration from a file. So this value was given in
                        # Python, and the message uses the Python name instead of the key path.
                        raise ConfigurationError(f"{item.name}: {error}") from None
                    raise self.error(item.name, str(error)) from None

    def file_value(self, name: str) -> Any:
        """Return the value of the field ``name`` in the unit of configuration files."""
        value = getattr(self, name)
        item = next(item for item in fields(cast(Any, self)) if item.name == name)
        if value is not None and "duration" in item.metadata:
            return round(value * 1000)
        return value

    def _set(self, name: str, value: object) -> None:
        """Assign to a frozen field during initialization."""
        object.__setattr__(self, name, value)

    @classmethod
    def error(cls, name: str, reason: str) -> ConfigurationError:
        """Return a ConfigurationError with the key path of the field ``name`` and the ``reason``."""
        return ConfigurationError(f"{cls._PREFIX}{camel_case(name)}: {reason}")

    @classmethod
    def from_table(cls: type[_Section], value: object) -> _Section:
        """Create the section from the configuration file table ``value``, or raise ConfigurationError."""
        return cls(**cls._read(table(value)))

    @classmethod
    def _read(cls, values: Mapping[str, Any], *extra_keys: str) -> dict[str, Any]:
        """Convert a table to constructor arguments. ``extra_keys`` are allowed in it, and left to the caller."""
        items = {camel_case(item.name): item for item in fields(cast(Any, cls)) if "internal" not in item.metadata}
        for key in values:
            if key not in items and key not in extra_keys:
                suggestion = _suggestion(str(key), [*items, *extra_keys])
                raise ConfigurationError(f"{cls._PREFIX}{key}: unknown setting{suggestion}")
        kwargs = {}
        for key, item in items.items():
            if key not in values:
                if item.default is MISSING and item.default_factory is MISSING:
                    raise cls.error(item.name, "is missing")
                continue
            kwargs[item.name] = values[key]
            if "read" in item.metadata:
                kwargs[item.name] = checked(cls, item.name, item.metadata["read"], values[key])
            elif (section_class := _section_of(item)) is not None:
                nested_table = checked(cls, item.name, table, values[key])
                kwargs[item.name] = section_class.from_table(nested_table)
        return kwargs


def checked(section: type[Section], name: str, check: Check, value: object) -> Any:
    """Return ``check(value)``. If that raises ConfigurationError, prefix the key path of the field ``name``."""
    try:
        return check(value)
    except ConfigurationError as error:
        raise section.error(name, str(error)) from None


def _section_of(item: Field[Any]) -> type[Section] | None:
    """Return the class of a field that is a nested section, or None for any other field."""
    candidate = item.metadata.get("section", item.default_factory)
    if isinstance(candidate, type) and issubclass(candidate, Section):
        return candidate
    return None


def camel_case(name: str) -> str:
    """Convert the Python name of a setting to its name in configuration files."""
    first, *rest = name.split("_")
    return first + "".join(word.capitalize() for word in rest)


# --- validators -----------------------------------------------------------------------------------------------------


def text(value: object) -> str:
    """Accept a non-empty string."""
    if not isinstance(value, str):
        hint = "; put it in quotes" if isinstance(value, (int, float)) else ""
        raise ConfigurationError(f"must be a string, not {_describe(value)}{hint}")
    if not value:
        raise ConfigurationError("must not be empty")
    if "\0" in value:
        raise ConfigurationError(f"must not contain a null character: {_describe(value)}")
    return value


def flag(value: object) -> bool:
    """Accept true and false."""
    if not isinstance(value, bool):
        raise ConfigurationError(f"must be true or false, not {_describe(value)}")
    return value


def integer(low: int, high: int = INTEGER_MAX, unit: str = "") -> Check:
    """Return a validator that accepts an integer from ``low`` to ``high``."""

    def check(value: object) -> int:
        if not isinstance(value, int) or isinstance(value, bool):
            raise ConfigurationError(f"must be an integer, not {_describe(value)}")
        if not low <= value <= high:
            raise ConfigurationError(f"must be between {low} and {high}{unit}, not {_describe(value)}")
        return value

    return check


def choice(*choices: str) -> Check:
    """Return a validator that accepts one of ``choices``."""

    def check(value: object) -> object:
        if not isinstance(value, str) or value not in choices:
            raise ConfigurationError(f"must be one of {', '.join(choices)}, not {_describe(value)}")
        return value

    return check


def parsed(parse: Callable[[str], str]) -> Check:
    """Return a validator that passes a non-empty string to ``parse``, which checks and normalizes it."""
    return lambda value: parse(text(value))


def table(value: object) -> Mapping[str, Any]:
    """Accept a mapping."""
    if not isinstance(value, Mapping):
        raise ConfigurationError(f"must be a table of settings, not {_describe(value)}")
    return value


def _suggestion(key: str, known: Iterable[str]) -> str:
    """Suggest a similar known name, ignoring case and separators, or list all known names."""
    spellings = {_normalize(name): name for name in known}
    matches = difflib.get_close_matches(_normalize(key), spellings, n=1)
    if matches:
        return f"; did you mean {spellings[matches[0]]}?"
    return f"; the valid settings are {', '.join(sorted(known))}"


def _normalize(key: str) -> str:
    return re.sub(r"[-_\s]", "", key).lower()


def _describe(value: object) -> str:
    description = repr(value)
    if len(description) > _VALUE_LENGTH_MAX:
        description = description[: _VALUE_LENGTH_MAX - 3] + "..."
    return f"{description} ({type(value).__name__})"
