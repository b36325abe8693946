"""Lets a package import each of its exports on first use, so that a client does not wait for the server's modules."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping
from typing import Any

#: The lazy exports of each package that has been imported.
_EXPORTS: dict[str, Mapping[str, str]] = {}


def export_lazily(namespace: dict[str, Any], sources: Mapping[str, str]) -> None:
    """Add ``__getattr__`` and ``__dir__`` to the globals of a package.

    Type checkers do not see them, and so still report a misspelled name.

    Args:
        namespace: The globals.
        sources: For each name, ``module:attribute``, or only ``module`` if the name stands for that module.
    """
    package = namespace["__name__"]

    def load(name: str) -> Any:
        if name not in sources:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        module_name, _, attribute = sources[name].partition(":")
        module = importlib.import_module(module_name)
        namespace[name] = getattr(module, attribute) if attribute else module
        return namespace[name]

    namespace["__getattr__"] = load
    namespace["__dir__"] = lambda: sorted({*namespace, *sources})
    _EXPORTS[package] = sources


def names_in(module: str, *names: str) -> dict[str, str]:
    """Return the ``sources`` of some names that one module has."""
    return {name: f"{module}:{name}" for name in names}


def finish_imports() -> None:
    """Import the remaining exports of the subpackages in use.

    A deploy may replace the package under a running peer, and a later import would then mix two versions.
    """
    for package, sources in _EXPORTS.copy().items():
        if package != "zmqraft":  # Its exports span all layers, and a peer of a plain log needs only the lower one.
            for name in sources:
                getattr(sys.modules[package], name)
