"""The base class of settings sections, and the validators for their fields.

Every error message is a single line that starts with the key path of the setting.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, Field, field, fields
from typing import Any, TypeVar, cast

from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import ConfigurationError

#: Returns the value of a setting, possibly normalized, or raises ConfigurationError.
Check = Callable[[Any], Any]
_Section = TypeVar("_Section", bound="Section")

_VALUE_LENGTH_MAX = 60
#: The longest timer that every clock and poll call supports, about 25 days.
_TIMER_MS_MAX = 2**31 - 1


def setting(default: Any, check: Check, *, optional: bool = False) -> Any:
    """Define a field of a `Section`. It accepts None if ``optional`` is set or the default is None."""
    return field(default=default, metadata={"check": check, "optional": optional or default is None})


def duration(default: float, *, min_ms: int = 1, max_ms: int = _TIMER_MS_MAX, optional: bool = False) -> Any:
    """Define a field in seconds. A configuration file gives it in whole milliseconds, as for zmq-raft."""

    def check(value: object) -> float:
        if type(value) is bool or not isinstance(value, int | float) or not (value > 0 or value == min_ms == 0):
            raise ConfigurationError(f"must be a positive number of seconds, not {_describe(value)}")
        if value > max_ms / 1000:
            raise ConfigurationError(f"must be at most {max_ms / 1000} seconds, not {_describe(value)}")
        return value

    def read(value: object) -> float | None:
        if value is None and optional:
            return None
        milliseconds: int = integer(min_ms, max_ms, " ms")(value)
        return milliseconds / 1000

    return field(default=default, metadata={"check": check, "optional": optional, "read": read, "duration": True})


class Section:
    """Base class of the settings, which are frozen dataclasses.

    A nested section uses its class as the default factory. The ``metadata`` of a field supports these keys:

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
            kind = _section_of(item)
            if kind is not None and not isinstance(value, kind):
                raise self.error(item.name, f"must be {kind.__name__}, not {type(value).__name__}")
            if "check" in item.metadata and not (value is None and item.metadata.get("optional")):
                try:
                    self._set(item.name, item.metadata["check"](value))
                except ConfigurationError as error:
                    if "duration" in item.metadata:
                        # A duration from a file was checked in milliseconds, so this one was given in Python.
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
        """Return the values of a table by field name. ``extra_keys`` are extra keys that the caller handles."""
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
            elif (kind := _section_of(item)) is not None:
                kwargs[item.name] = kind.from_table(checked(cls, item.name, table, values[key]))
        return kwargs


def checked(section: type[Section], name: str, check: Check, value: object) -> Any:
    """Return ``check(value)``. Its ConfigurationError gets the key path of the field ``name``."""
    try:
        return check(value)
    except ConfigurationError as error:
        raise section.error(name, str(error)) from None


def _section_of(item: Field[Any]) -> type[Section] | None:
    kind = item.metadata.get("section", item.default_factory)
    return kind if isinstance(kind, type) and issubclass(kind, Section) else None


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
    """Accept an integer from ``low`` to ``high``."""

    def check(value: object) -> int:
        if not isinstance(value, int) or isinstance(value, bool):
            raise ConfigurationError(f"must be an integer, not {_describe(value)}")
        if not low <= value <= high:
            raise ConfigurationError(f"must be between {low} and {high}{unit}, not {_describe(value)}")
        return value

    return check


def choice(*choices: str) -> Check:
    """Accept one of ``choices``."""

    def check(value: object) -> object:
        if not isinstance(value, str) or value not in choices:
            raise ConfigurationError(f"must be one of {', '.join(choices)}, not {_describe(value)}")
        return value

    return check


def parsed(parse: Callable[[str], str]) -> Check:
    """Accept a string that ``parse`` accepts, and use its normalized form."""
    return lambda value: parse(text(value))


def table(value: object) -> Mapping[str, Any]:
    """Accept a mapping."""
    if not isinstance(value, Mapping):
        raise ConfigurationError(f"must be a table of settings, not {_describe(value)}")
    return value


def _suggestion(key: str, known: Iterable[str]) -> str:
    """Suggest a similar known name, ignoring case and separators, or list all known names."""
    spellings = {_normalize(name): name for name in known}
    close = difflib.get_close_matches(_normalize(key), spellings, n=1)
    if close:
        return f"; did you mean {spellings[close[0]]}?"
    return f"; the valid settings are {', '.join(sorted(known))}"


def _normalize(key: str) -> str:
    return re.sub(r"[-_\s]", "", key).lower()


def _describe(value: object) -> str:
    description = repr(value)
    if len(description) > _VALUE_LENGTH_MAX:
        description = description[: _VALUE_LENGTH_MAX - 3] + "..."
    return f"{description} ({type(value).__name__})"
