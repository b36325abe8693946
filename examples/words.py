"""A peer that counts words: `python words.py a`, and likewise with b and c."""

import json
import sys
import threading
from collections import Counter
from collections.abc import Sequence

from zmqraft.api import PeerHandle, SnapshotBase, StateMachineBase
from zmqraft.protocol import EntryBatch
from zmqraft.server import Settings, build_peer

OPTIONS = {
    "secret": "words",
    "peers": [
        {"id": "a", "url": "tcp://127.0.0.1:8047", "pub": "tcp://127.0.0.1:8048"},
        {"id": "b", "url": "tcp://127.0.0.1:8147", "pub": "tcp://127.0.0.1:8148"},
        {"id": "c", "url": "tcp://127.0.0.1:8247", "pub": "tcp://127.0.0.1:8248"},
    ],
    "spares": [{"id": "d", "url": "tcp://127.0.0.1:8347", "pub": "tcp://127.0.0.1:8348"}],
    "data": {"path": "words-data", "appendIdToPath": True, "compact": {"afterEntries": 1000, "keepFiles": 0}},
}


class Words(StateMachineBase):
    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        for entry in entries:
            if entry.is_state:  # the other entries are Raft's own
                self.counts[entry.data.decode(errors="replace")] += 1

    def snapshot(self) -> bytes:
        return json.dumps(self.counts).encode()

    def restore(self, snapshot: SnapshotBase) -> None:
        self.counts = Counter(json.loads(b"".join(snapshot.chunks())))

    def start(self, peer: PeerHandle) -> None:
        self.peer = peer

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        if message_type == b"count":
            self.peer.send(route, [b"%d" % self.counts[word.decode(errors="replace")] for word in frames])


if __name__ == "__main__":
    settings = Settings.from_mapping({**OPTIONS, "id": sys.argv[1]})
    peer, failed = build_peer(settings, state_machine=lambda _: Words()), threading.Event()
    peer.on("error", lambda _: failed.set())
    with peer:
        print("listening at", peer.url, flush=True)
        failed.wait()
    sys.exit(1)
