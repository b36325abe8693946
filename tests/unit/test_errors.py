"""Exceptions and their messages."""

from __future__ import annotations

import inspect
import pickle
from typing import Any

import pytest

from zmqraft import errors
from zmqraft.errors import shown


@pytest.mark.parametrize(
    "value", [None, 5, "text", b"bytes", [], [1, "x"], (), (1,), (1, 2), {}, {"a": [None], 2: b""}]
)
def test_short_values_are_not_truncated(value: Any) -> None:
    assert shown(value) == repr(value)


def test_formats_only_prefix_of_long_value() -> None:
    class Counted:
        calls = 0

        def __repr__(self) -> str:
            Counted.calls += 1
            return "counted"

    assert len(shown([[Counted()] * 1000] * 1000)) == 100
    assert Counted.calls < 30
    text = shown(b"x" * 10**8)
    assert text.startswith("b'xxx")
    assert "..." in text
    assert len(text) == 100


@pytest.mark.slow
def test_handles_deep_nesting_and_huge_integers() -> None:
    nested: Any = {}
    for _ in range(100_000):
        nested = [nested]
    assert shown(nested) == "[[[[[[[[[[...]]]]]]]]]]"
    assert "int" in shown(10**5000)


def test_quorum_loss_does_not_blame_the_leader() -> None:
    assert "leader" not in repr(errors.QuorumLossError("Error", "1 of 2 members available"))


def test_errors_survive_pickling() -> None:
    """Celery and multiprocessing pickle the exception of a task. A pool hangs if it cannot be unpickled."""
    arguments = {
        errors.ConfigUpdateRefusedError: ("first", "second"),
        errors.QuorumLossError: ("first", "second"),
        errors.EntriesCompactedError: (1, 5, 2),
        errors.ProducerError: ("first", [(None, b"data")]),
    }
    for _, cls in inspect.getmembers(errors, inspect.isclass):
        if issubclass(cls, errors.ZmqRaftError):
            error = cls(*arguments.get(cls, ["first"]))
            error.add_note("a note")
            copy = pickle.loads(pickle.dumps(error))
            assert (type(copy), str(copy), vars(copy)) == (cls, str(error), vars(error))
