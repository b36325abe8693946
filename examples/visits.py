"""Count visits with zmqraft. `visits_pysyncobj.py` is the PySyncObj equivalent."""

import sys
import time

from zmqraft import Peer, Replicated, Table, command

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Visits(Replicated):
    def __init__(self) -> None:
        self.counts: Table[str, int] = Table()

    @command
    def add(self, page: str) -> int:
        self.counts[page] = self.counts.get(page, 0) + 1
        return self.counts[page]


me = sys.argv[1]
visits = Visits()
with Peer(me, PEERS, visits, data_dir="visits", secret="visits") as peer:
    while True:
        print(me, peer.apply(visits.add, "/news"), flush=True)
        time.sleep(1)
