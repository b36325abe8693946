"""Carries the exception of a command to its caller.

An exception is a tuple of its name, message, arguments, attributes and notes. Each argument and attribute is encoded
separately, so that one that cannot be encoded or decoded does not take the others with it.
"""

from __future__ import annotations

import builtins
from collections.abc import Callable
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any, Final

from zmqraft import errors
from zmqraft.errors import AccessDeniedError, CommandError, LeaseLostError, ZmqRaftError, shown
from zmqraft.replicated.store.codec.discovery import stored_name
from zmqraft.replicated.store.codec.shapes import slots_of

#: The maximum total size of the arguments and attributes that are kept intact, in bytes.
_VALUES_SIZE_MAX: Final = 64 * 1024
_TEXT_LENGTH_MAX: Final = 4096
#: The maximum number of arguments, of attributes, and of notes.
_COUNT_MAX: Final = 32
#: A caller would mistake these for a failure of the call itself, or they cannot leave a coroutine.
_MISLEADING: Final = (TimeoutError, ConnectionError, StopIteration, StopAsyncIteration, CancelledError, ZmqRaftError)
_RAISED_BY_COMMANDS: Final = (CommandError, LeaseLostError, AccessDeniedError)


def exception_classes(found: dict[str, list[type]]) -> dict[str, type[Any]]:
    """Return the classes that may be raised in a caller, by name."""
    candidates = [*vars(builtins).values(), *vars(errors).values(), *(cls for cls, *tied in found.values() if not tied)]
    return {
        _name_of(cls): cls
        for cls in candidates
        if isinstance(cls, type)
        and issubclass(cls, Exception)
        and (issubclass(cls, _RAISED_BY_COMMANDS) or not issubclass(cls, _MISLEADING))
    }


def split_error(error: BaseException, encode: Callable[[Any], bytes]) -> tuple[Any, ...]:
    """Return an exception as plain values of bounded size."""
    message, args, attributes, notes = "", [], {}, []
    budget = _VALUES_SIZE_MAX

    def encoded(value: object) -> bytes | None:
        nonlocal budget
        with suppress(Exception):
            if len(data := encode(value)) <= budget:
                budget -= len(data)
                return data
        return None

    # Any of this may run the user's code.
    with suppress(BaseException):
        message = str(error)[:_TEXT_LENGTH_MAX]
    with suppress(BaseException):
        # The file names of an OSError are not in its `args`.
        for arg in (OSError.__reduce__(error)[1] if isinstance(error, OSError) else error.args)[:_COUNT_MAX]:
            args.append(encoded(arg) or encode(arg[:_TEXT_LENGTH_MAX] if type(arg) is str else shown(arg)))
    with suppress(BaseException):
        notes = [note[:_TEXT_LENGTH_MAX] for note in getattr(error, "__notes__", ())[:_COUNT_MAX] if type(note) is str]
    with suppress(BaseException):
        slots = {name: getattr(error, name) for _, name in slots_of(type(error)) if hasattr(error, name)}
        for name, value in list((vars(error) | slots).items())[:_COUNT_MAX]:
            if _is_attribute(name) and (data := encoded(value)):
                attributes[name] = data
    return _name_of(type(error))[:_TEXT_LENGTH_MAX], message, args, attributes, notes


def join_error(parts: Any, classes: dict[str, type[Any]], decode: Callable[[bytes], Any]) -> Exception:
    """Build an exception from the untrusted result of `split_error`. Raises ValueError if that is malformed."""
    if type(parts) is not tuple or tuple(map(type, parts)) != (str, str, list, dict, list):
        raise ValueError("malformed exception")
    name, message, args, attributes, notes = parts
    error: Exception
    try:
        cls = classes[name]
        values = [decode(arg) for arg in args]
        # This skips any `__init__` of the application, whose parameters may differ from `args`.
        base: Any = next(base for base in cls.__mro__ if base.__module__ == "builtins")
        error = base.__new__(cls, *values)
        if type(error) is not cls:  # OSError picks a subclass by errno
            raise TypeError(name)
        base.__init__(error, *values)
        for key, data in attributes.items():
            with suppress(Exception):
                if _is_attribute(key):
                    object.__setattr__(error, key, decode(data))
        str(error)  # a custom `__str__` may need an attribute that was left out
    except Exception:
        name = name.removeprefix("builtins.").removeprefix("zmqraft.")
        error = CommandError(f"{name}: {message}" if message else name)
    if notes:
        vars(error)["__notes__"] = [note for note in notes if type(note) is str]
    return error


def _name_of(cls: type) -> str:
    return f"builtins.{cls.__name__}" if cls.__module__ == "builtins" else stored_name(cls)


def _is_attribute(name: object) -> bool:
    return type(name) is str and len(name) <= 100 and not name.startswith("__")
