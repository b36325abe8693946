"""Helpers of the contracts: checks, and a way to run a contract without pytest."""

from __future__ import annotations

from collections.abc import Callable

from zmqraft.errors import shown


def check(found: object, expected: object, what: str) -> None:
    """Raise AssertionError with both values if ``found`` is not ``expected``."""
    if found != expected:
        raise AssertionError(f"{what}: expected {shown(expected)}, found {shown(found)}")


def check_refused(error: type[Exception], what: str, call: Callable[..., object], *arguments: object) -> None:
    """Raise AssertionError unless the call raises ``error``."""
    try:
        result = call(*arguments)
    except error:
        return
    except Exception as other:
        raise AssertionError(f"{what}: expected {error.__name__}, raised {other!r}") from other
    raise AssertionError(f"{what}: expected {error.__name__}, returned {shown(result)}")


def run_contract(contract: Callable[[], object]) -> list[str]:
    """Run every test of a contract, and return the names of the tests.

    ``contract`` is the derived class. Each test gets a new object. Raises the first failure, which is an AssertionError
    if the tested part breaks the contract.
    """
    names = sorted(name for name in dir(contract) if name.startswith("test_"))
    for name in names:
        getattr(contract(), name)()
    return names
