"""Reads docs/reference/, which defines the public API. `docs/test_site.py` compares the result with Sphinx's."""

from __future__ import annotations

import importlib
import pkgutil
import re
from pathlib import Path

PAGES = sorted((Path(__file__).parents[3] / "docs/reference").glob("*.rst"))
#: A directive, its argument, and its indented options. "()" after a class hides its internal constructor.
_DIRECTIVE = re.compile(r"^\.\. (\w+):: (\S+?)(?:\(\))?\n((?: +.+\n)*)", re.MULTILINE)


def exports(module: str) -> list[str]:
    """Return the ``__all__`` of a module, which is empty if it has none."""
    return list(getattr(importlib.import_module(module), "__all__", []))


def _read() -> tuple[set[str], dict[str, list[str]]]:
    modules = set()
    members = {}
    current = ""
    text = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    for directive, argument, options in _DIRECTIVE.findall(text):
        if directive in ("module", "currentmodule", "automodule"):
            current = argument
            modules.add(current)
        elif directive != "click":
            name = argument if "." in argument else f"{current}.{argument}"
            modules.add(name.rpartition(".")[0])
            members[name] = re.findall(r"\w+", options.partition(":members:")[2].partition(":")[0])
    return modules, members


#: The modules that the reference covers, and the listed members of each qualified name that it describes.
MODULES, MEMBERS = _read()
DOCUMENTED = set(MEMBERS)
ENTRIES = DOCUMENTED | {f"{name}.{member}" for name, members in MEMBERS.items() for member in members}


def is_public(qualified: str) -> bool:
    """Return whether the reference covers a module or a name, or the same object under another exported name."""
    if qualified in MODULES | DOCUMENTED:
        return True
    module, _, name = qualified.rpartition(".")
    if module not in MODULES or name not in exports(module):
        return False
    value = pkgutil.resolve_name(qualified)
    return any(value is pkgutil.resolve_name(other) for other in MODULES | DOCUMENTED)
