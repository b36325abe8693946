"""A name of the previous release may stop working only together with its upgrade step in the changelog."""

from __future__ import annotations

import re
from collections.abc import Iterable, Set
from typing import NamedTuple

import pytest

from upgrade.releases import NEW, Release


class Name(NamedTuple):
    """Something that users or other versions rely on."""

    #: What an upgrade step must mention, from the outside in: for example a class, its method, and a parameter.
    words: tuple[str, ...]
    #: Where or how it can be used.
    usage: str = ""

    def __str__(self) -> str:
        return " ".join([*(f"`{word}`" for word in self.words), self.usage]).strip()


def lost(old: Set[Name], new: Set[Name]) -> set[Name]:
    """Return the names that are gone, except for the parts of those."""
    gone = old - new
    gone_words = {name.words for name in gone} - {name.words for name in new}
    return {name for name in gone if not any(name.words[:end] in gone_words for end in range(1, len(name.words)))}


def upgrade_steps(changelog: str) -> set[str]:
    """Return the list items in all sections "Upgrade steps"."""
    sections = re.findall(r"^### Upgrade steps\n(.*?)(?=^#{1,3} |\Z)", changelog, re.MULTILINE | re.DOTALL)
    return {" ".join(item.split()) for section in sections for item in re.split(r"(?m)^- ", section)[1:]}


def is_mentioned(name: Name, step: str) -> bool:
    # Other steps mention names too, which must keep working.
    if not step.startswith("Incompatible:"):
        return False
    code = " | ".join(re.findall(r"`([^`]+)`", step))
    return all(re.search(rf"(?<![\w-]){re.escape(word)}(?![\w-])", code) for word in name.words)


def without_step(broken: Iterable[Name], old: Release) -> list[Name]:
    """Return the names that no upgrade step since the previous release mentions."""
    steps = upgrade_steps(NEW.read("CHANGELOG.md")) - upgrade_steps(old.read("CHANGELOG.md"))
    return sorted(name for name in broken if not any(is_mentioned(name, step) for step in steps))


def require_steps(broken: Iterable[Name], old: Release) -> None:
    if names := without_step(broken, old):
        lines = [
            "This no longer works as in the previous release:",
            *(f"  {name}" for name in names),
            'Undo the change. If users gain from it, add an item under "Upgrade steps" in CHANGELOG.md instead, which '
            'begins with "Incompatible:", '
            "tells them what to do, and has all quoted words of a line above in backticks.",
        ]
        pytest.fail("\n".join(lines), pytrace=False)
