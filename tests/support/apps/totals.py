"""A peer whose state machine adds up numbers, and fails on any other entry: ``totals.py -c CONFIG ID``."""

from __future__ import annotations

import json
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

from zmqraft.api import PeerHandle, SnapshotBase, StateMachineBase
from zmqraft.cli.output import configure_logging
from zmqraft.config.loading import load_settings
from zmqraft.protocol import EntryBatch
from zmqraft.server import build_peer

#: Requests the total and the index of the last entry in it.
MESSAGE = b"total"


class Totals(StateMachineBase):
    """Adds up the numbers in its entries, without validating them."""

    def __init__(self) -> None:
        self.state = [0, 0]

    def start(self, peer: PeerHandle) -> None:
        self.peer = peer

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        for entry in entries:
            total = self.state[0] + (int(entry.data) if entry.is_state else 0)
            self.state = [total, entry.index]

    def snapshot(self) -> bytes:
        return json.dumps(self.state).encode()

    def restore(self, snapshot: SnapshotBase) -> None:
        self.state = json.loads(b"".join(snapshot.chunks()))

    def on_message(self, route: tuple[bytes, bytes], message_type: bytes, frames: Sequence[bytes]) -> None:
        if message_type == MESSAGE:
            self.peer.send(route, [self.snapshot()])


def main() -> int:
    """Run a peer until SIGTERM or until it fails. Return the exit status."""
    configure_logging()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with build_peer(load_settings(Path(sys.argv[2]), id=sys.argv[3]), state_machine=lambda _: Totals()) as peer:
        print(peer.url, flush=True)
        peer.wait_closed()
    return int(peer.error is not None)


if __name__ == "__main__":
    sys.exit(main())
