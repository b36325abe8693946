"""Mutants: patches that inject a known bug while a test runs (tests/faults.md, "Mutants").

Patching code that no longer exists is an error. Otherwise the mutant would appear to have survived the tests.
"""

from __future__ import annotations

import contextlib
import importlib.util
import inspect
import logging
import sys
import tempfile
import textwrap
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any
from unittest import mock

import pytest

from zmqraft.server.host.host import Host

TESTS = Path(__file__).parents[2]

Patch = Callable[[], contextlib.AbstractContextManager[object]]


class MutantError(Exception):
    """The code that a mutant should change does not exist."""


# --- patches --------------------------------------------------------------------------------------------------------


def changed(owner: Any, name: str, old: str, new: str) -> Patch:
    """Replace a substring in the source of a function or method. It must occur exactly once."""

    @contextlib.contextmanager
    def patch() -> Iterator[None]:
        original = inspect.getattr_static(owner, name)
        function = getattr(original, "fget", None) or getattr(original, "__func__", original)
        text = textwrap.dedent(inspect.getsource(function))
        if text.count(old) != 1:
            raise MutantError(f"{owner.__name__}.{name} contains {old!r} {text.count(old)} times")
        scope: dict[str, Any] = {}
        source = "from __future__ import annotations\n" + text.replace(old, new)
        exec(compile(source, f"<mutant of {name}>", "exec"), vars(sys.modules[function.__module__]), scope)
        mutated = getattr(scope[function.__name__], "fget", None) or scope[function.__name__]
        # Change the code of the existing function, since other modules may have imported it by name.
        code, function.__code__ = function.__code__, getattr(mutated, "__func__", mutated).__code__
        try:
            yield
        finally:
            function.__code__ = code

    return patch


def replaced(owner: Any, name: str, make: Callable[[Any], Any]) -> contextlib.AbstractContextManager[object]:
    """Replace an attribute with ``make(original)``."""
    return mock.patch.object(owner, name, make(getattr(owner, name)))


def without(owner: Any, name: str, result: object = None) -> contextlib.AbstractContextManager[object]:
    """Replace a method with one that does nothing."""
    return mock.patch.object(owner, name, return_value=result)


def both(*patches: Patch) -> Patch:
    """Apply several patches at once."""

    @contextlib.contextmanager
    def patch() -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for each in patches:
                stack.enter_context(each())
            yield

    return patch


# --- scenarios ------------------------------------------------------------------------------------------------------


class _CapLog(logging.Handler):
    """The subset of pytest's caplog that the tests use."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)

    def clear(self) -> None:
        self.records.clear()

    @property
    def text(self) -> str:
        return "\n".join(record.getMessage() for record in self.records)

    def set_level(self, level: int) -> None:
        self.setLevel(level)


@dataclass(frozen=True)
class Scenario:
    """A test, as ``file::test`` or ``file::Class::test``, and the values of its parameters."""

    test: str
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def run(self) -> None:
        """Run the test with its fixtures, as pytest would. Raise what the test raises."""
        path, *names = self.test.split("::")
        module = _module(path)
        test: Any = module
        for name in names:
            test = getattr(test, name)
            if isinstance(test, type):
                test = test()
        with contextlib.ExitStack() as stack:
            # The commit loop would bypass the mutated code.
            stack.enter_context(without(Host, "use_commit_loop"))
            cache = dict(self.arguments)
            test(**{name: self._fixture(name, module, cache, stack) for name in inspect.signature(test).parameters})

    def _fixture(self, name: str, module: ModuleType, cache: dict[str, Any], stack: contextlib.ExitStack) -> Any:
        if name not in cache:
            cache[name] = self._create_fixture(name, module, cache, stack)
        return cache[name]

    def _create_fixture(self, name: str, module: ModuleType, cache: dict[str, Any], stack: contextlib.ExitStack) -> Any:
        if name == "tmp_path":
            return Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if name == "monkeypatch":
            return stack.enter_context(pytest.MonkeyPatch.context())
        if name == "caplog":
            log = _CapLog()
            logging.getLogger().addHandler(log)
            stack.callback(logging.getLogger().removeHandler, log)
            return log
        owner = module if hasattr(module, name) else _module(str(Path(self.test).with_name("conftest.py")))
        function = inspect.unwrap(getattr(owner, name))
        return function(
            **{each: self._fixture(each, module, cache, stack) for each in inspect.signature(function).parameters}
        )


def _module(path: str) -> ModuleType:
    name = f"scenarios_of_mutants.{path.replace('/', '.').removesuffix('.py')}"
    if name not in sys.modules:
        spec = importlib.util.spec_from_file_location(name, TESTS / path)
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        spec.loader.exec_module(module)
    return sys.modules[name]


def transcript(name: str) -> tuple[str, Mapping[str, Any]]:
    """Return the scenario that replays a transcript."""
    return "simulation/test_transcripts.py::check_transcript", {"name": name}


class Mutant:
    """A bug, its rows in tests/faults.md, and the tests that catch it, each optionally with its arguments."""

    def __init__(self, name: str, rows: str, patch: Patch, *tests: str | tuple[str, Mapping[str, Any]]) -> None:
        self.name, self.rows, self.patch = name, rows, patch
        self.scenarios = [Scenario(test) if isinstance(test, str) else Scenario(*test) for test in tests]


class RareMutant(Mutant):
    """A mutant that the simulator does not catch in its first few seeds. It usually needs hundreds."""


class UnsimulatedMutant(Mutant):
    """A mutant that no seed can catch, because the simulator does not model or check what it breaks."""
