"""Import the log of another cluster into a replicated object. Each run resumes where the last one ended."""

from itertools import islice

from zmqraft import Peer, Replicated, Table, ZmqRaftSubscriber, command

OLD_PEERS = ["127.0.0.1:8047", "127.0.0.1:8147", "127.0.0.1:8247"]
NEW_PEERS = {"a": "127.0.0.1:8347"}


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
    Peer("a", NEW_PEERS, votes, data_dir="new-votes", secret="new votes") as peer,
    ZmqRaftSubscriber(
        OLD_PEERS,
        secret="votes",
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
