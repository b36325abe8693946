"""Prints each entry of the API reference with its signature, as recorded in tests/docs/public_api.txt.

Signatures come from zmqraft's own Python source, so they depend on neither the build nor other packages.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import os
import pkgutil
import re
from typing import Any

from .reference import MEMBERS


def is_ours(value: object) -> bool:
    return getattr(value, "__module__", "").startswith("zmqraft")


def definition(value: Any) -> Any:
    """Return the syntax tree of a class or function."""
    return ast.parse(inspect.cleandoc("\n" + inspect.getsource(value))).body[0]


def with_values(source: str, owner: object) -> str:
    """Replace each constant in some source code of ``owner`` with its value, so that a changed default shows."""

    def resolve(match: re.Match[str]) -> str:
        value = pkgutil.resolve_name(f"{owner.__module__}:{match[0]}")
        return repr(value) if isinstance(value, int | float | str | None) else match[0]

    return re.sub(r"\b(constants\.)?[A-Z_]{3,}\b", resolve, source)


def documented_attributes(cls: type) -> list[str]:
    """Return the names in the "Attributes" section of a class's docstring."""
    section = (inspect.getdoc(cls) or "").partition("\nAttributes:\n")[2].partition("\n\n")[0]
    return re.findall(r"^    (\w+):", section, re.MULTILINE)


def function_signature(value: Any) -> str:
    """Return the signature of a function, method, command or property, or "" for anything else."""
    is_property = isinstance(value, property)
    for wrapped in ("fget", "function", "__func__", "__wrapped__"):
        value = getattr(value, wrapped, value)
    if not inspect.isfunction(value) or not is_ours(value):
        return ""
    node = definition(value)
    result = ast.unparse(node.returns)
    if is_property:
        return f": {result}"
    suffix = " [async]" if isinstance(node, ast.AsyncFunctionDef) else ""
    return f"({with_values(ast.unparse(node.args), value)}) -> {result}{suffix}"


def class_signature(cls: type) -> str:
    """Return the fields of a class, or its constructor and attributes, and the bases of an exception."""
    if dataclasses.is_dataclass(cls) or issubclass(cls, tuple):
        nodes = [(base, node) for base in reversed(cls.__mro__) if is_ours(base) for node in definition(base).body]
        fields = [with_values(ast.unparse(node), base) for base, node in nodes if isinstance(node, ast.AnnAssign)]
        return "".join(f"\n    {field}" for field in fields if not field.startswith("_"))
    signature = function_signature(inspect.getattr_static(cls, "__init__"))
    if issubclass(cls, BaseException):
        signature += f" [{', '.join(base.__name__ for base in cls.__bases__)}]"
    return signature + "".join(f"\n    {name}" for name in documented_attributes(cls))


def member_signature(cls: type, name: str) -> str:
    """Return the signature of a member. A command exposes its function only unbound, other descriptors only bound."""
    # A class lacks the attributes of its instances. Sphinx checks that they exist.
    unbound = inspect.getattr_static(cls, name, None)
    return function_signature(unbound) or function_signature(getattr(cls, name, None))


def main() -> None:
    os.environ.update(ZMQRAFT_NO_EXTENSIONS="1", ZMQRAFT_REQUIRE_EXTENSIONS="0")
    for name, members in sorted(MEMBERS.items()):
        value = pkgutil.resolve_name(name)
        print(name + (class_signature(value) if inspect.isclass(value) else function_signature(value)))
        for member in sorted(members):
            print(f"{name}.{member}{member_signature(value, member)}")


if __name__ == "__main__":
    main()
