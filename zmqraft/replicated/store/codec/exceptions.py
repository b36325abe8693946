"""Carries the exception of a command to its caller.

`split_error` turns an exception into a tuple, and `join_error` builds an exception from that tuple. Its items are:

1. The name of the class.
2. The *lineage*: the names of that class and its bases, nearest first. A caller that lacks the class uses a base.
3. The message, the arguments, the attributes and the notes, as four items.
4. The details of a pydantic ValidationError, or an empty list.

Each argument and attribute is encoded separately. So if one cannot be encoded or decoded, the others still arrive.
"""

from __future__ import annotations

import builtins
import sys
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple, TypeAlias

from zmqraft import errors
from zmqraft.errors import AccessDeniedError, CommandError, LeaseLostError, ZmqRaftError, shown
from zmqraft.replicated.store.codec.discovery import stored_name
from zmqraft.replicated.store.codec.shapes import slots_of

#: The maximum total size of the arguments and attributes that are kept intact, in bytes.
_VALUES_SIZE_MAX: Final = 64 * 1024
_TEXT_LENGTH_MAX: Final = 4096
#: The maximum number of arguments, of attributes, and of notes.
_COUNT_MAX: Final = 32
#: The maximum number of errors that are kept of a pydantic ValidationError, which calls them *lines*.
_LINES_MAX: Final = 256
#: The maximum length of each part of the location of such an error.
_LOCATION_LENGTH_MAX: Final = 256
#: The caller gets a `CommandError` instead of these. It would mistake most of them for a failure of the call itself,
#: and the others cannot propagate out of a coroutine.
_MISLEADING: Final = (TimeoutError, ConnectionError, StopIteration, StopAsyncIteration, CancelledError, ZmqRaftError)
#: The subclasses of `_MISLEADING` that keep their type, because commands raise them on purpose.
_RAISED_BY_COMMANDS: Final = (CommandError, LeaseLostError, AccessDeniedError)

_Classes: TypeAlias = dict[str, type[Any]]

#: Skips the rest of a step of `split_error`, which may run the application's code, and so raise anything.
_skip_on_error: Final = suppress(BaseException)


class _ClassInfo(NamedTuple):
    """What `split_error` needs of an exception's class. Finding it out takes longer than a simple command."""

    name: str
    #: The class and its bases with their names, nearest first. It is empty if the class is misleading.
    bases: list[tuple[str, type]]
    slots: list[str]


@lru_cache
def _class_info(cls: type) -> _ClassInfo:
    bases = () if _is_misleading(cls) else cls.__mro__[: cls.__mro__.index(BaseException)]
    named_bases = [(_name_of(base), base) for base in bases[:_COUNT_MAX]]
    return _ClassInfo(_name_of(cls)[:_TEXT_LENGTH_MAX], named_bases, [name for _, name in slots_of(cls)])


def exception_classes(found: dict[str, list[type]]) -> _Classes:
    """Return the classes that may be raised in a caller, by name."""
    unambiguous = [cls for cls, *namesakes in found.values() if not namesakes]
    candidates = [*vars(builtins).values(), *vars(errors).values(), *unambiguous]
    return {
        _name_of(cls): cls
        for cls in candidates
        if isinstance(cls, type) and issubclass(cls, Exception) and not _is_misleading(cls)
    }


def _limited(encode: Callable[[Any], bytes]) -> Callable[[Any], bytes | None]:
    """Wrap ``encode`` so that it returns None if a value is unsupported, or takes the total size over the limit."""
    remaining = _VALUES_SIZE_MAX

    def try_encode(value: object) -> bytes | None:
        nonlocal remaining
        try:
            data = encode(value)
        except Exception:
            return None
        if len(data) > remaining:
            return None
        remaining -= len(data)
        return data

    return try_encode


def split_error(error: BaseException, classes: _Classes, encode: Callable[[Any], bytes]) -> tuple[Any, ...]:
    """Return an exception as plain values of bounded size."""
    message = ""
    args = []
    attributes = {}
    notes = []
    details = []
    try_encode = _limited(encode)
    cls: type = type(error)
    info = _class_info(cls)
    with _skip_on_error:
        message = str(error)[:_TEXT_LENGTH_MAX]
    with _skip_on_error:
        # An OSError's file names are not in `args`, but they are among the arguments with which pickle rebuilds it.
        all_args: Any = OSError.__reduce__(error)[1] if isinstance(error, OSError) else error.args
        for arg in all_args[:_COUNT_MAX]:
            data = try_encode(arg)
            if not data:
                # The argument is unsupported or too large, so send it as a short text.
                data = encode(arg[:_TEXT_LENGTH_MAX] if type(arg) is str else shown(arg))
            args.append(data)
    with _skip_on_error:
        first_notes = getattr(error, "__notes__", ())[:_COUNT_MAX]
        notes = [note[:_TEXT_LENGTH_MAX] for note in first_notes if type(note) is str]
    with _skip_on_error:
        slots = {name: getattr(error, name) for name in info.slots if hasattr(error, name)}
        for name, value in list((vars(error) | slots).items())[:_COUNT_MAX]:
            if _is_attribute(name) and (data := try_encode(value)):
                attributes[name] = data
    with _skip_on_error:
        if "pydantic_core" in sys.modules and isinstance(error, sys.modules["pydantic_core"].ValidationError):
            details = _split_validation_error(error, classes, encode)
            if (omitted := error.error_count() - _LINES_MAX) > 0:
                notes.append(f"{omitted} more validation errors were left out")
    # Skip a base whose name belongs to another class. A library's `Error` must not turn into the application's class of
    # that name.
    lineage = [name[:_TEXT_LENGTH_MAX] for name, base in info.bases if classes.get(name, base) is base]
    return info.name, lineage, message, args, attributes, notes, details


def join_error(parts: Any, classes: _Classes, decode: Callable[[bytes], Any]) -> Exception:
    """Build an exception from the untrusted result of `split_error`. Raises ValueError if that is malformed."""
    if type(parts) is not tuple or tuple(map(type, parts)) != (str, list, str, list, dict, list, list):
        raise ValueError("malformed exception")
    name, lineage, message, args, attributes, notes, details = parts
    label = name.removeprefix("builtins.").removeprefix("zmqraft.")

    def rebuild() -> Exception:
        """Prefer the original class, then the nearest base class that works here, and then `CommandError`."""
        with suppress(Exception):
            if details:
                return _join_validation_error(details, message, classes, decode)
        with suppress(Exception):
            if lineage[0] == name:
                return _build(classes[name], [decode(arg) for arg in args], attributes, decode)
        base_names = [each for each in lineage[:_COUNT_MAX] if type(each) is str and each != name]
        for base_name in base_names:
            base = classes.get(base_name)
            if base is None or base in (Exception, CommandError):
                continue
            error = None
            with suppress(Exception):
                error = _build(base, [message], attributes, decode)
            # Prefer the original arguments to the message, but only if the base class makes the same message of them.
            with suppress(Exception):
                exact = _build(base, [decode(arg) for arg in args], attributes, decode)
                if str(exact) == message:
                    error = exact
            if error is not None:
                notes.append(f"the command raised the subclass {label}")
                return error
        return CommandError(f"{label}: {message}" if message else label)

    error = rebuild()
    if notes:
        vars(error)["__notes__"] = [note for note in notes if type(note) is str]
    return error


def _build(cls: type[Any], args: list[Any], attributes: dict[Any, Any], decode: Callable[[bytes], Any]) -> Exception:
    # This skips any `__init__` of the application, whose parameters may differ from `args`.
    base: Any = next(base for base in cls.__mro__ if base.__module__ == "builtins")
    error: Exception = base.__new__(cls, *args)
    if type(error) is not cls:  # OSError picks a subclass by errno
        raise TypeError(cls)
    base.__init__(error, *args)
    for key, data in attributes.items():
        with suppress(Exception):
            if _is_attribute(key):
                object.__setattr__(error, key, decode(data))
    str(error)  # Raises if a custom `__str__` needs an attribute that was left out.
    return error


def _split_validation_error(error: Any, classes: _Classes, encode: Callable[[Any], bytes]) -> list[Any]:
    """Return the title of a pydantic ValidationError, and then its ``errors()``."""
    try_encode = _limited(encode)
    lines = error.errors()[:_LINES_MAX]

    def split(value: object) -> tuple[bool, bytes | None, str]:
        """Return whether a value is an exception, its encoding if it has one, and a text to use instead."""
        is_error = isinstance(value, Exception)
        parts = split_error(value, classes, encode) if isinstance(value, Exception) else value
        return is_error, try_encode(parts), shown(value)

    # Encode all contexts before any input, because the inputs are the largest values and may use up the size limit.
    contexts = []
    for line in lines:
        items = [*line.get("ctx", {}).items()]
        contexts.append({key: split(value) for key, value in items[:_COUNT_MAX]})
    details = [error.title[:_TEXT_LENGTH_MAX]]
    for line, context in zip(lines, contexts, strict=True):
        kind = line["type"][:_TEXT_LENGTH_MAX]
        text = line["msg"][:_TEXT_LENGTH_MAX]
        location = tuple(part[:_LOCATION_LENGTH_MAX] if type(part) is str else part for part in line["loc"])
        is_builtin = "url" in line  # pydantic links to its documentation only for its own types of errors.
        details.append((kind, is_builtin, location, text, split(line["input"]), context))
    return details


def _join_validation_error(
    details: list[Any], message: str, classes: _Classes, decode: Callable[[bytes], Any]
) -> Exception:
    import pydantic_core  # Optional. Without it, the caller gets the base class.

    def join(is_error: bool, data: bytes | None, text: str) -> object:
        with suppress(Exception):
            if data is not None:
                return join_error(decode(data), classes, decode) if is_error else decode(data)
        return text

    title = details[0]
    # This raises unless the title is valid text. pydantic converts it only when the error is shown, and then panics.
    str.encode(title)
    create = pydantic_core.ValidationError.from_exception_data
    lines: list[Any] = []
    for kind, is_builtin, location, text, given, context in details[1 : _LINES_MAX + 1]:
        values = {key: join(*value) for key, value in context.items()}
        line: Any = {"type": kind, "loc": location, "input": join(*given)}
        if values:
            line["ctx"] = values
        # For a built-in type of error, pydantic renders the message again, which may fail or give another text here. In
        # that case, use a custom error with the original text.
        is_same = False
        with suppress(Exception):
            is_same = is_builtin and create("", [line]).errors()[0]["msg"] == text
        if not is_same:
            line = line | {"type": pydantic_core.PydanticCustomError(kind, text, values or None)}
        lines.append(line)
    # If the original message does not show the inputs, then the model hides them, and so must the copy.
    return create(title, lines, hide_input="input_value=" not in message)


def _is_misleading(cls: type) -> bool:
    return issubclass(cls, _MISLEADING) and not issubclass(cls, _RAISED_BY_COMMANDS)


def _name_of(cls: type) -> str:
    return f"builtins.{cls.__name__}" if cls.__module__ == "builtins" else stored_name(cls)


def _is_attribute(name: object) -> bool:
    return type(name) is str and len(name) <= 100 and not name.startswith("__")
