"""Count visits with PySyncObj. `visits.py` is the zmqraft equivalent."""

import sys
import time

from pysyncobj import SyncObj, SyncObjConf, replicated

PEERS = {"a": "127.0.0.1:8047", "b": "127.0.0.1:8147", "c": "127.0.0.1:8247"}


class Visits(SyncObj):
    def __init__(self, me):
        others = [address for name, address in PEERS.items() if name != me]
        super().__init__(PEERS[me], others, SyncObjConf(journalFile=f"{me}.journal", fullDumpFile=f"{me}.dump"))
        self.counts = {}

    @replicated
    def add(self, page):
        self.counts[page] = self.counts.get(page, 0) + 1
        return self.counts[page]


me = sys.argv[1]
visits = Visits(me)
visits.waitReady()
while True:
    print(me, visits.add("/news", sync=True), flush=True)
    time.sleep(1)
