"""Compares two records of the public API, as in tests/docs/public_api.txt, for calls that have stopped working."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from upgrade.upgrade_steps import Name, lost


class Api:
    """The names in a record of the public API. Types, and the values of defaults, are left out.

    Attributes:
        names: What programs may use.
        required: The arguments that programs must pass.
    """

    def __init__(self, record: str) -> None:
        self.names: set[Name] = set()
        self.required: set[Name] = set()
        for entry in re.split(r"\n(?! )", record.strip()):
            self._add(*entry.split("\n    "))

    def broken_by(self, new: Api) -> set[Name]:
        known = {name.words for name in self.names}
        now_required = {name for name in new.required - self.required if name.words[:-1] in known}
        return lost(self.names, new.names) | now_required

    def _add(self, head: str, *attributes: str) -> None:
        qualified, signature = re.fullmatch(r"([\w.]+)(.*)", head).groups()
        # The module ends before the class, or else before the function or constant.
        module, path = re.fullmatch(r"(.+?)\.([A-Z].*|\w+)", qualified).groups()
        words = tuple(path.split("."))
        place = f"in {module}"
        self.names.add(Name(words, place))
        self.names |= {Name((*words, re.match(r"\w+", each)[0]), place) for each in attributes}
        if bases := re.search(r" \[([A-Z][\w, ]+)\]$", signature):
            self.names |= {Name((*words, base), f"as a base class, {place}") for base in bases[1].split(", ")}
        if signature.startswith("("):
            kind = "a coroutine function" if signature.endswith(" [async]") else "a plain function"
            self.names.add(Name(words, f"as {kind}, {place}"))
            arguments = ast.parse(f"def f{signature.rpartition(' -> ')[0]}: ...").body[0].args
            self.names |= {Name((*words, name), f"{usage}, {place}") for name, usage in _parameters(arguments)}
            self.required |= {
                Name((*words, name), f"as an optional argument, {place}") for name in _required(arguments)
            }


def _parameters(arguments: ast.arguments) -> Iterator[tuple[str, str]]:
    """Yield each parameter's name with each way to pass it."""
    for position, each in enumerate([*arguments.posonlyargs, *arguments.args]):
        yield each.arg, f"at position {position}"
    for each in [*arguments.args, *arguments.kwonlyargs]:
        yield each.arg, "as a keyword"
    for each in filter(None, [arguments.vararg, arguments.kwarg]):
        yield each.arg, "for further arguments"


def _required(arguments: ast.arguments) -> Iterator[str]:
    positional = [*arguments.posonlyargs, *arguments.args]
    for each in positional[: len(positional) - len(arguments.defaults)]:
        yield each.arg
    for each, default in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        if default is None:
            yield each.arg
