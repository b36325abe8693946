"""The result of a check of ``zmqraft doctor``, and help with its wording."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field


@dataclass(frozen=True)
class Finding:
    """A problem and its remedy."""

    #: A stable identifier, for scripts.
    kind: str
    #: The IDs of the affected peers.
    peers: tuple[str, ...]
    message: str = field(compare=False)
    remedy: str = field(compare=False)
    blocks_writes: bool = False
    #: If set, the finding is reported only if a second probe confirms it, with the same ``state``.
    transient: bool = False
    state: object = None


def names(ids: Iterable[str]) -> str:
    """Return "a", "a and b", or "a, b and c"."""
    *most, last = sorted(ids)
    return f"{', '.join(most)} and {last}" if most else last
