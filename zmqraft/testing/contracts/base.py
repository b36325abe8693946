"""Assertion helpers for the contracts, and a runner that does not need pytest."""

from __future__ import annotations

from collections.abc import Callable

from zmqraft.errors import shown


def check(found: object, expected: object, what: str) -> None:
    """Raise AssertionError with both values unless ``found == expected``."""
    if found != expected:
        raise AssertionError(f"{what}: expected {shown(expected)}, found {shown(found)}")


def check_raises(error: type[Exception], what: str, call: Callable[..., object], *arguments: object) -> None:
    """Raise AssertionError unless the call raises ``error``."""
    try:
        result = call(*arguments)
    except error:
        return
    except Exception as other:
        raise AssertionError(f"{what}: expected {error.__name__}, raised {other!r}") from other
    raise AssertionError(f"{what}: expected {error.__name__}, returned {shown(result)}")


def run_contract(contract: Callable[[], object]) -> list[str]:
    """Run every test of a contract without pytest, each on a new instance.

    Args:
        contract: A concrete subclass of `LogContract`, `PersistenceContract` or `SnapshotContract`.

    Returns:
        The names of the tests that ran.

    Raises:
        AssertionError: The implementation violates the contract. The run stops at the first failure.
    """
    names = sorted(name for name in dir(contract) if name.startswith("test_"))
    for name in names:
        getattr(contract(), name)()
    return names
