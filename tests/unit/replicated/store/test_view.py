"""The views of several clusters in one process."""

from __future__ import annotations

import pytest

from support.virtual.executors import Leader
from zmqraft import Replicated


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
