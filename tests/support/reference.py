"""Reads docs/reference.rst, which defines the public API. `docs/test_site.py` compares the result with Sphinx's."""

from __future__ import annotations

import importlib
import pkgutil
import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs/reference.rst"
#: A directive, its argument, and its indented options.
_DIRECTIVE = re.compile(r"^\.\. (\w+):: (\S+)\n((?: +.+\n)*)", re.MULTILINE)


def exports(module: str) -> list[str]:
    """Return the ``__all__`` of a module, which is empty if it has none."""
    return list(getattr(importlib.import_module(module), "__all__", []))


def _option(options: str, name: str) -> set[str]:
    """Return the names that an option lists."""
    return set(re.findall(r"\w+", options.partition(f":{name}:")[2].partition(":")[0]))


def _members(module: str, options: str) -> set[str]:
    """Return the names that an ``automodule`` directive documents."""
    if ":members:" not in options:
        return set()
    values = vars(importlib.import_module(module))
    own = [name for name, value in values.items() if name[0] != "_" and getattr(value, "__module__", "") == module]
    names = _option(options, "members") or set(exports(module) or own)
    return names - _option(options, "exclude-members")


def _read() -> tuple[set[str], set[str]]:
    modules = set()
    names = set()
    current = ""
    for directive, argument, options in _DIRECTIVE.findall(PAGE.read_text(encoding="utf-8")):
        if directive in ("module", "currentmodule", "automodule"):
            current = argument
            modules.add(current)
            names |= {f"{current}.{name}" for name in _members(current, options)}
        elif "." in argument:
            modules.add(argument.rpartition(".")[0])
            names.add(argument)
        else:
            names.add(f"{current}.{argument}")
    return modules, names


#: The modules that the page covers, and the qualified names that it describes.
MODULES, DOCUMENTED = _read()


def is_public(qualified: str) -> bool:
    """Return whether the page covers a module or a name in it, or the same object under another exported name."""
    if qualified in MODULES | DOCUMENTED:
        return True
    module, _, name = qualified.rpartition(".")
    if module not in MODULES or name not in exports(module):
        return False
    value = pkgutil.resolve_name(qualified)
    return any(value is pkgutil.resolve_name(other) for other in MODULES | DOCUMENTED)
