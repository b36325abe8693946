"""Lets a package import each of its exports on first use, so that a client does not wait for the server's modules."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from typing import Any


def export_lazily(namespace: dict[str, Any], sources: Mapping[str, str]) -> None:
    """Add ``__getattr__`` and ``__dir__`` to the globals of a package.

    Type checkers do not see them, and so still report a misspelled name.

    Args:
        namespace: The globals.
        sources: For each name, ``module:attribute``, or only ``module`` if the name stands for that module.
    """

    def load(name: str) -> Any:
        if name not in sources:
            raise AttributeError(f"module {namespace['__name__']!r} has no attribute {name!r}")
        module_name, _, attribute = sources[name].partition(":")
        module = importlib.import_module(module_name)
        return getattr(module, attribute) if attribute else module

    namespace["__getattr__"] = load
    namespace["__dir__"] = lambda: sorted({*namespace, *sources})


def names_in(module: str, *names: str) -> dict[str, str]:
    """Return the ``sources`` of some names that one module has."""
    return {name: f"{module}:{name}" for name in names}
