"""Import a counter from a file into a replicated object. The import is idempotent."""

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


def persistent_request_id(path: Path) -> bytes:
    """Return the request ID of this import. It is stored before use, so that a retry after a crash reuses it."""
    id_file = path.with_suffix(".request-id")
    if not id_file.exists():
        id_file.write_text(new_request_id().hex())
    return request_id_from_text(id_file.read_text())


path = Path(sys.argv[1])
counter = Counter()
with Peer("a", {"a": "127.0.0.1:8047"}, counter, data_dir="counter", secret="demo") as peer:
    imported = peer.options(request_id=persistent_request_id(path)).apply(counter.add, int(path.read_text()))
    print(f"{path.stem} was {imported} after the import")
    print(f"and is {peer.apply(counter.add)} after an increment")
