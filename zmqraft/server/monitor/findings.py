"""`Finding`, which the checks of ``zmqraft doctor`` yield, and helpers for its texts."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Finding:
    """A problem and its remedy. Comparisons ignore the texts, which may contain numbers that change between probes."""

    #: A stable identifier, for scripts.
    kind: str
    #: The IDs of the affected peers.
    peers: tuple[str, ...]
    message: str = field(compare=False)
    remedy: str = field(compare=False)
    blocks_writes: bool = False
    #: Whether the problem may go away by itself. If so, it is reported only if a second probe has an equal finding.
    transient: bool = False
    #: A value that must be the same in both probes, such as the applied index of a peer that seems to be stuck.
    state: object = None


def sentence(text: str) -> str:
    """Return a text with a capital first letter and a period."""
    return f"{text[:1].upper()}{text[1:]}."


def names(ids: Iterable[str]) -> str:
    """Return "a", "a and b", or "a, b and c"."""
    *most, last = sorted(ids)
    return f"{', '.join(most)} and {last}" if most else last
