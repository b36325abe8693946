"""Majority and joint quorums (Raft paper, §6).

``voters`` holds one set of peer ids, or during a membership change two: the old and the new members. These functions
are independent of Raft's state, so tests can compare them with a brute-force oracle.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TypeVar

_Number = TypeVar("_Number", int, float)


def is_quorum(ids: Collection[str], voters: Sequence[frozenset[str]]) -> bool:
    """Return whether ``ids`` contains a majority of each set of voters."""
    for group in voters:
        count = sum(1 for voter in group if voter in ids)
        if 2 * count <= len(group):
            return False
    return True


def quorum_value(values: Mapping[str, _Number], voters: Sequence[frozenset[str]]) -> _Number:
    """Return the highest value that a majority of each set of voters has reached. Missing voters count as 0.

    Applied to match indexes, this is the highest index that is replicated on a quorum.
    """
    # The commit loop copies this in `quorum_value`.
    reached: list[_Number] = []
    for group in voters:
        ascending = sorted([values.get(voter, 0) for voter in group])
        # The voters from this position to the end are the smallest majority.
        reached.append(ascending[(len(group) - 1) // 2])
    return min(reached)
