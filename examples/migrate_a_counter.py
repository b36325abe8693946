"""Move a counter from a file into a replicated object, exactly once, however often you run this."""

import sys
from pathlib import Path

from zmqraft import Peer, Replicated, command, new_request_id
from zmqraft.protocol import request_id_from_text


class Counter(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self, amount: int = 1) -> int:
        self.total += amount
        return self.total


def request_id_beside(path: Path) -> bytes:
    """Return the id of this move. It is stored before it is used, so that a run after a crash uses the same id."""
    note = path.with_suffix(".request-id")
    if not note.exists():
        note.write_text(new_request_id().hex())
    return request_id_from_text(note.read_text())


path = Path(sys.argv[1])
counter = Counter()
with Peer("a", {"a": "127.0.0.1:8047"}, counter, data_dir="counter", secret="demo") as peer:
    moved = peer.options(request_id=request_id_beside(path)).apply(counter.add, int(path.read_text()))
    print(f"{path.stem} was {moved} after the move")
    print(f"and is {peer.apply(counter.add)} after one more")
