"""The values that views cache and share between their readers."""

from __future__ import annotations

import heapq
from collections.abc import Callable

import pytest

from support.virtual.executors import Leader
from support.virtual.inline_cluster import InlinePeer
from zmqraft import Replicated, command


class Shelf(Replicated):
    def __init__(self) -> None:
        self.names = ["pen"]


def test_query_does_not_share_its_copies_with_another_cluster() -> None:
    ours = Shelf()
    theirs = Shelf()
    leader = Leader(ours)
    Leader(theirs)
    with leader.view.querying():
        assert ours.names is not theirs.names
        with pytest.raises(TypeError, match="read-only"):
            theirs.names.append("ink")


@pytest.mark.parametrize("change", [heapq.heappop, lambda heap: heapq.heappush(heap, 0)], ids=["pop", "push"])
def test_heapq_outside_a_command_does_not_falsify_later_reads(change: Callable[[list[int]], object]) -> None:
    class Tasks(Replicated):
        def __init__(self) -> None:
            self.heap = [1, 2]

        @command
        def take(self) -> int:
            return heapq.heappop(self.heap)

    peer = InlinePeer(tasks := Tasks())
    change(tasks.heap)
    with pytest.raises(TypeError, match=r"Tasks\.heap was changed outside a command, as by heapq"):
        _ = tasks.heap
    assert tasks.heap == [1, 2]
    assert peer.apply(tasks.take) == 1
    assert tasks.heap == [2]
