"""Capture the result or exception of a call, for comparing builds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zmqraft.errors import ProtocolError

#: The errors that invalid arguments may cause.
EXPECTED_ERRORS = (ProtocolError, TypeError, ValueError, IndexError)


def outcome(call: Callable[[], Any]) -> tuple[Any, ...]:
    """Return the result with its types, since True == 1 == 1.0, or the exception with its text."""
    try:
        result = call()
    except EXPECTED_ERRORS as error:
        # Python's own TypeError messages differ between the builds.
        return type(error), "" if type(error) is TypeError else str(error)
    return typed(result)


def typed(value: Any) -> tuple[Any, ...]:
    """Return a value that equals another only if the types are equal too. An EntryBatch is compared by its content."""
    if isinstance(value, (list, tuple)):
        return type(value), [typed(item) for item in value]
    if isinstance(value, memoryview):
        return memoryview, bytes(value), value.readonly
    if type(value).__name__ == "EntryBatch":
        return "EntryBatch", value.first_index, bytes(value.data), value.ends
    if isinstance(value, dict):
        return dict, [(typed(key), typed(item)) for key, item in value.items()]
    return type(value), value
