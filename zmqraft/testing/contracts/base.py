"""Assertion helpers for the contract tests. The argument ``what`` names the checked value in a failure message."""

from __future__ import annotations

from collections.abc import Callable

from zmqraft.errors import shown


def check(found: object, expected: object, what: str) -> None:
    """Raise AssertionError with both values unless ``found == expected``."""
    if found != expected:
        raise AssertionError(f"{what}: expected {shown(expected)}, found {shown(found)}")


def check_true(condition: bool, what: str) -> None:
    """Raise AssertionError unless ``condition`` is True."""
    check(condition, True, what)


def check_raises(error: type[Exception], what: str, call: Callable[..., object], *arguments: object) -> None:
    """Raise AssertionError unless the call raises ``error``."""
    try:
        result = call(*arguments)
    except error:
        return
    except Exception as other:
        raise AssertionError(f"{what}: expected {error.__name__}, raised {other!r}") from other
    raise AssertionError(f"{what}: expected {error.__name__}, returned {shown(result)}")
