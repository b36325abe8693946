"""The thread that starts the elections of test clusters reads the peers' state while they run."""

from __future__ import annotations

from unittest.mock import Mock, PropertyMock, patch

from zmqraft.core.raft import Election, Raft
from zmqraft.testing.elections import _awaits_votes


def test_election_may_end_between_two_reads() -> None:
    peer = Mock(state="candidate")
    peer.engine.raft = Raft.__new__(Raft)
    reads = PropertyMock(side_effect=[Election(is_pre_vote=False, votes={"a"}), None])
    with patch.object(Raft, "election", reads, create=True):
        assert _awaits_votes(peer)
