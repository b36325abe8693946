"""What all sections of the settings have in common: every field has a check, and a section can be read from a table.

Every error is one line that begins with the key path of the setting.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import MISSING, Field, field, fields
from typing import Any, TypeVar, cast

from zmqraft.constants import INTEGER_MAX
from zmqraft.errors import ConfigurationError

#: Returns the value of a setting, perhaps in a canonical form, or raises ConfigurationError with the reason.
Check = Callable[[Any], Any]
_Section = TypeVar("_Section", bound="Section")

_VALUE_LENGTH_MAX = 60


def setting(default: Any, check: Check, *, optional: bool = False) -> Any:
    """Define a field of a `Section`. With ``optional``, or if the default is None, it may be None."""
    return field(default=default, metadata={"check": check, "optional": optional or default is None})


class Section:
    """The base class of the settings, which are frozen dataclasses.

    A field that is a section itself has its class as the default factory. ``metadata`` of a field can have these keys:
    "check", a `Check`; "optional", whether None is allowed; "section", the class of a section without a default;
    "read", which converts the value in a configuration file; and "internal", for fields that a file cannot set.
    """

    #: The key path of the section, with a dot at its end.
    _PREFIX = ""

    def __post_init__(self) -> None:
        for item in fields(cast(Any, self)):
            value, kind = getattr(self, item.name), _section_of(item)
            if kind is not None and not isinstance(value, kind):
                raise self.error(item.name, f"must be {kind.__name__}, not {type(value).__name__}")
            if "check" in item.metadata and not (value is None and item.metadata.get("optional")):
                self._set(item.name, self._try(item.name, item.metadata["check"], value))

    def _set(self, name: str, value: object) -> None:
        """Assign to a field while the object is being created."""
        object.__setattr__(self, name, value)

    @classmethod
    def error(cls, name: str, reason: str) -> ConfigurationError:
        """Return the error for a wrong value of the field ``name``."""
        return ConfigurationError(f"{cls._PREFIX}{camel_case(name)}: {reason}")

    @classmethod
    def _try(cls, name: str, check: Check, value: object) -> Any:
        try:
            return check(value)
        except ConfigurationError as error:
            raise cls.error(name, str(error)) from None

    @classmethod
    def from_table(cls: type[_Section], value: object) -> _Section:
        """Create the section from a table in a configuration file. Raises ConfigurationError."""
        return cls(**cls._read(table(value)))

    @classmethod
    def _read(cls, values: Mapping[str, Any], *others: str) -> dict[str, Any]:
        """Return the values in a table by the names of their fields. ``others`` are keys that the caller reads.

        Unknown keys are errors, so that typos are noticed.
        """
        items = {camel_case(item.name): item for item in fields(cast(Any, cls)) if "internal" not in item.metadata}
        for key in values:
            if key not in items and key not in others:
                suggestion = _suggestion(str(key), [*items, *others])
                raise ConfigurationError(f"{cls._PREFIX}{key}: unknown setting{suggestion}")
        found = {}
        for key, item in items.items():
            if key not in values:
                if item.default is MISSING and item.default_factory is MISSING:
                    raise cls.error(item.name, "is missing")
                continue
            found[item.name] = values[key]
            if "read" in item.metadata:
                found[item.name] = cls._try(item.name, item.metadata["read"], values[key])
            elif (kind := _section_of(item)) is not None:
                found[item.name] = kind.from_table(cls._try(item.name, table, values[key]))
        return found


def _section_of(item: Field[Any]) -> type[Section] | None:
    kind = item.metadata.get("section", item.default_factory)
    return kind if isinstance(kind, type) and issubclass(kind, Section) else None


def camel_case(name: str) -> str:
    """Return the name in configuration files of the setting that is called ``name`` in Python."""
    first, *others = name.split("_")
    return first + "".join(word.capitalize() for word in others)


# --- checks ---------------------------------------------------------------------------------------------------------


def text(value: object) -> str:
    """Accept a string that is not empty."""
    if not isinstance(value, str):
        hint = "; put it in quotes" if isinstance(value, (int, float)) else ""
        raise ConfigurationError(f"must be a string, not {_shown(value)}{hint}")
    if not value:
        raise ConfigurationError("must not be empty")
    if "\0" in value:
        raise ConfigurationError(f"must not contain a null character: {_shown(value)}")
    return value


def flag(value: object) -> bool:
    """Accept true and false."""
    if not isinstance(value, bool):
        raise ConfigurationError(f"must be true or false, not {_shown(value)}")
    return value


def integer(low: int, high: int = INTEGER_MAX) -> Check:
    """Accept an integer from ``low`` to ``high``."""

    def check(value: object) -> int:
        if not isinstance(value, int) or isinstance(value, bool):
            raise ConfigurationError(f"must be an integer, not {_shown(value)}")
        if not low <= value <= high:
            raise ConfigurationError(f"must be between {low} and {high}, not {_shown(value)}")
        return value

    return check


def choice(*choices: str) -> Check:
    """Accept one of these strings."""

    def check(value: object) -> object:
        if not isinstance(value, str) or value not in choices:
            raise ConfigurationError(f"must be one of {', '.join(choices)}, not {_shown(value)}")
        return value

    return check


def parsed(parse: Callable[[str], str]) -> Check:
    """Accept a string that ``parse`` accepts, and use the spelling that it returns."""
    return lambda value: parse(text(value))


def table(value: object) -> Mapping[str, Any]:
    """Accept a mapping."""
    if not isinstance(value, Mapping):
        raise ConfigurationError(f"must be a table of settings, not {_shown(value)}")
    return value


def _suggestion(key: str, known: Iterable[str]) -> str:
    """Return a hint at a known name that is similar, ignoring case and underscores, or else all known names."""
    spellings = {_folded(name): name for name in known}
    close = difflib.get_close_matches(_folded(key), spellings, n=1)
    return f"; did you mean {spellings[close[0]]}?" if close else f"; the settings here are {', '.join(sorted(known))}"


def _folded(key: str) -> str:
    return re.sub(r"[-_\s]", "", key).lower()


def _shown(value: object) -> str:
    shown = repr(value)
    if len(shown) > _VALUE_LENGTH_MAX:
        shown = shown[: _VALUE_LENGTH_MAX - 3] + "..."
    return f"{shown} ({type(value).__name__})"
