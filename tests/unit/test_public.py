"""Every module and public name has a docstring, and every ``__all__`` is right."""

from __future__ import annotations

import ast
import importlib
import importlib.metadata
import inspect
import pkgutil
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import get_origin

import pytest

import zmqraft

#: Importing these modules runs the command.
SCRIPTS = {"zmqraft.__main__", "zmqraft.cli.__main__"}
MODULES = ["zmqraft"] + [
    module.name
    for module in pkgutil.walk_packages(zmqraft.__path__, "zmqraft.")
    if module.name not in SCRIPTS and not module.name.startswith("zmqraft._speedups")
]


def members(cls: type) -> Iterator[tuple[str, object]]:
    """Yield the public methods and properties of a class, including those that it inherits from our classes."""
    own = [base for base in cls.__mro__ if base.__module__.startswith("zmqraft")]
    for name, value in {name: value for base in reversed(own) for name, value in vars(base).items()}.items():
        if not name.startswith("_") and (inspect.isroutine(value) or isinstance(value, (property, classmethod))):
            yield name, value


@pytest.mark.parametrize("name", MODULES)
def test_a_module_and_its_public_names(name: str) -> None:
    """A module has a docstring, and its public names exist, are sorted, and have docstrings."""
    module = importlib.import_module(name)
    source = Path(str(module.__file__)).read_text(encoding="utf-8")
    assert not source.strip() or ast.get_docstring(ast.parse(source)), f"{name} has no docstring"
    if names := list(getattr(module, "__all__", [])):
        assert [missing for missing in names if not hasattr(module, missing)] == []
        assert names == sorted(set(names), key=_isort_key)
    else:
        names = [each for each, value in vars(module).items() if each[0] != "_" and _module_of(value) == name]
    assert without_docstrings(module, names) == []


def _module_of(value: object) -> str | None:
    return getattr(value, "__module__", None)


def without_docstrings(module: ModuleType, names: list[str]) -> list[str]:
    missing = []
    for name in names:
        value = getattr(module, name)
        # Constants and type aliases have comments instead of docstrings.
        if not callable(value) or get_origin(value) is not None:
            continue
        if not inspect.getdoc(value):
            missing.append(name)
        # Packages export classes for users, so their methods need docstrings too.
        if inspect.isclass(value) and hasattr(module, "__path__"):
            missing += [f"{name}.{member}" for member, part in members(value) if not inspect.getdoc(part)]
    return missing


def _isort_key(name: str) -> tuple[int, str]:
    """Sort names as ruff sorts ``__all__``: constants, then classes, then the others."""
    kind = 0 if name.isupper() else 1 if name[:1].isupper() else 2
    return kind, name


def test_the_version_is_that_of_the_distribution() -> None:
    """Only an installed zmqraft has metadata to compare with. A checkout has none."""
    try:
        installed = importlib.metadata.version("zmqraft")
    except importlib.metadata.PackageNotFoundError:
        return
    assert zmqraft.__version__ == installed
