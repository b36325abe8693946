"""Import the log of another cluster into a replicated object. Each run resumes where the last one ended."""

import sys
from itertools import islice

from zmqraft import Peer, Replicated, Table, ZmqRaftSubscriber, command


class Votes(Replicated):
    def __init__(self) -> None:
        self.counts: Table[str, int] = Table()
        self.imported_index = 0
        self.imported_term = 0

    @command
    def import_votes(self, batch: list[tuple[int, int, str]]) -> None:
        """Count votes. The position commits with the counts, so no vote is lost or counted twice."""
        for index, term, name in batch:
            if index > self.imported_index:
                self.counts[name] = self.counts.get(name, 0) + 1
                self.imported_index = index
                self.imported_term = term


votes = Votes()
with (
    Peer.from_env(votes) as peer,
    ZmqRaftSubscriber.from_config(
        sys.argv[1],  # the configuration file of the old cluster
        timeout=30,
        last_index=votes.imported_index,
        last_term=votes.imported_term,
        follow=False,
    ) as entries,
):
    remaining = ((entry.index, entry.term, entry.data.decode()) for entry in entries if entry.is_state)
    while batch := list(islice(remaining, 1000)):
        peer.apply(votes.import_votes, batch)
    print(dict(votes.counts))
