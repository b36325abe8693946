"""Measure how fast a peer that was away catches up, and how much that slows down updates.

    python -m bench catching-up --mib 100 --entries 200000

Three peers run in separate processes. One of them is stopped. The others fill some index files, take an incompressible
snapshot of --mib MiB, and append --entries entries of 128 bytes. Then the stopped peer comes back, while a client keeps
64 updates in flight.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from zmqraft.api import PeerHandle, SnapshotBase, StateMachineBase
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.constants import INDEX_FILE_CAPACITY
from zmqraft.protocol import EntryBatch
from zmqraft.server import DataSettings, PeerAddress, Settings, ZmqRaft, build_peer

URLS = {str(number): f"tcp://127.0.0.1:{18450 + number}" for number in (1, 2, 3)}
CHUNK = os.urandom(1 << 20)
UPDATE = bytes(128)
#: Enough entries that those before the snapshot are no longer in any index file.
COMPACTED = 2 * INDEX_FILE_CAPACITY


class Blob(StateMachineBase):
    """A state machine whose state has this many MiB."""

    def __init__(self, mib: int) -> None:
        self.mib = mib
        self.peer: ZmqRaft | None = None

    def start(self, peer: PeerHandle) -> None:
        assert isinstance(peer, ZmqRaft)
        self.peer = peer

    def apply_entries(self, entries: EntryBatch, term: int) -> None:
        """Ignore the entries. Only the size of the state matters."""

    def snapshot(self) -> Iterator[bytes]:
        return (CHUNK for _ in range(self.mib))

    def restore(self, snapshot: SnapshotBase) -> None:
        for _ in snapshot.chunks(1 << 20):
            pass  # Reading the chunks is the whole restore.


def run_peer(peer_id: str, directory: str, mib: int, ready: Any, compact: Any, compacted: Any, stop: Any) -> None:
    peers = tuple(PeerAddress(*item) for item in URLS.items())
    settings = Settings(id=peer_id, peers=peers, data=DataSettings(Path(directory) / peer_id))
    with build_peer(settings, state_machine=lambda _: Blob(mib)) as peer:
        ready.set()
        while not stop.wait(0.05):
            if compact.is_set() and not compacted.is_set():
                peer.compact(force=True).result()
                compacted.set()


class Peer:
    """A peer in a separate process."""

    def __init__(self, peer_id: str, directory: str, mib: int) -> None:
        spawn = multiprocessing.get_context("spawn")
        self.ready, self.compact, self.compacted, self._stop = (spawn.Event() for _ in range(4))
        arguments = (peer_id, directory, mib, self.ready, self.compact, self.compacted, self._stop)
        self._process = spawn.Process(target=run_peer, args=arguments, daemon=True)
        self._process.start()

    def stop(self) -> None:
        self._stop.set()
        self._process.join()


class Load(threading.Thread):
    """A client with 64 updates in flight."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self._stopping = False
        self.count = 0

    def run(self) -> None:
        def updates() -> Iterator[bytes]:
            while not self._stopping:
                yield UPDATE

        with ZmqRaftClient(list(URLS.values()), timeout=60.0) as client:
            for _ in client.request_updates(updates(), in_flight=64):
                self.count += 1

    def rate(self, seconds: float) -> float:
        before, began = self.count, time.monotonic()
        time.sleep(seconds)
        return (self.count - before) / (time.monotonic() - began)

    def stop(self) -> None:
        self._stopping = True
        self.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=100)
    parser.add_argument("--entries", type=int, default=200_000)
    parser.add_argument("--data", type=Path, help="a directory on the disk that is meant")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=arguments.data) as directory:
        peers = {peer_id: Peer(peer_id, directory, arguments.mib) for peer_id in URLS}
        with ZmqRaftClient(list(URLS.values()), timeout=60.0) as client:
            client.request_update(None, b"ready")
            leader_id = client.request_config().leader_id
            away = next(peer_id for peer_id in URLS if peer_id != leader_id)
            peers[away].stop()
            *_, compacted = client.request_updates((UPDATE for _ in range(COMPACTED)), in_flight=1024)
            for peer_id in URLS:
                if peer_id != away:
                    peers[peer_id].compact.set()
                    peers[peer_id].compacted.wait()
            *_, last = client.request_updates((UPDATE for _ in range(arguments.entries)), in_flight=1024)
        load = Load()
        load.start()
        before = load.rate(5.0)
        peers[away] = Peer(away, directory, arguments.mib)
        peers[away].ready.wait()
        count, began = load.count, time.monotonic()
        with ZmqRaftPeerClient(URLS[away], timeout=60.0) as client:
            while client.request_log_info().first_index <= compacted:
                time.sleep(0.01)
            snapshot_seconds = time.monotonic() - began
            while client.request_log_info().last_applied < last:
                time.sleep(0.01)
        seconds = time.monotonic() - began
        during = (load.count - count) / seconds
        load.stop()
        for peer in peers.values():
            peer.stop()
    print(f"the snapshot: {snapshot_seconds:.2f} s, {arguments.mib / snapshot_seconds:.0f} MiB/s")
    print(f"the entries: {arguments.entries / (seconds - snapshot_seconds):.0f}/s")
    print(f"updates meanwhile: {during:.0f}/s, {during / before:.2f} of {before:.0f}/s before")


if __name__ == "__main__":
    main()
