"""A cluster of ``zmqraft run`` processes, clients that write to it, and a check of the logs at the end."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import threading
from collections.abc import Sequence
from concurrent import futures
from pathlib import Path
from typing import Any

from support.command import WAIT_TIMEOUT_S, free_ports, started_command, write_config
from support.local_cluster import wait_for
from support.logs import read_all
from zmqraft.cli.keys import create_key
from zmqraft.client import ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.protocol import LogEntry, new_request_id
from zmqraft.protocol.url import with_key
from zmqraft.storage import FileLog

__all__ = ["PeerProcess", "ProcessCluster", "Writer", "check_entries"]

SECRET = "process cluster"


class PeerProcess:
    """A ``zmqraft run`` process, with its lines on standard error."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self.process = process
        self.said: list[str] = []
        self.is_ready = threading.Event()
        self._readers = [threading.Thread(target=read, daemon=True) for read in (self._read_url, self._read_log)]
        for reader in self._readers:
            reader.start()

    def _read_url(self) -> None:
        assert self.process.stdout is not None
        if self.process.stdout.readline().startswith(b"tcp://"):
            self.is_ready.set()

    def _read_log(self) -> None:
        assert self.process.stderr is not None
        for line in self.process.stderr:
            self.said.append(line.decode())

    def wait_ready(self) -> None:
        wait_for(lambda: self.is_ready.is_set() or self.process.poll() is not None, "the url")
        assert self.is_ready.is_set(), self.said

    def has_said(self, text: str) -> bool:
        return any(text in line for line in self.said)

    def end(self, number: signal.Signals | None) -> int:
        """Send a signal, if any, wait for the end, and return the exit status."""
        if number is not None:
            self.process.send_signal(number)
        status = self.process.wait(WAIT_TIMEOUT_S)
        for reader in self._readers:
            reader.join(WAIT_TIMEOUT_S)
        return status


class ProcessCluster:
    """Peers "1" to ``size`` with their data below ``directory``. `running` has their processes.

    With ``has_keys``, their keys are in `keys`, besides "writer", which `client` uses.
    """

    def __init__(
        self, directory: Path, size: int, stack: contextlib.ExitStack, *, has_keys: bool = False, **settings: Any
    ) -> None:
        self.ids = [str(number) for number in range(1, size + 1)]
        self.ports = dict(zip(self.ids, free_ports(size), strict=True))
        self.urls = {peer_id: f"tcp://127.0.0.1:{port}" for peer_id, port in self.ports.items()}
        self.directory, self.keys = directory, directory / "keys"
        self._client_key = self.keys / "writer" if has_keys else None
        if has_keys:
            create_key(self.keys / "writer", "writer")
            self.urls = {
                peer_id: with_key(url, create_key(self.keys / peer_id, "peer")) for peer_id, url in self.urls.items()
            }
            settings["keys"] = "keys"
        peers = [
            {"id": peer_id, "url": url, "pub": f"tcp://127.0.0.1:{port}"}
            for (peer_id, url), port in zip(self.urls.items(), free_ports(size), strict=True)
        ]
        self.config = write_config(directory, peers, secret=SECRET, **settings)
        self._stack = stack
        self.running: dict[str, PeerProcess] = {}

    def begin(self, *ids: str, prefix: Sequence[str] = ()) -> None:
        """Start peers, by default all, without waiting for them."""
        for peer_id in ids or self.ids:
            process = self._stack.enter_context(started_command("run", "-c", self.config, peer_id, prefix=prefix))
            self.running[peer_id] = PeerProcess(process)

    def join(self, *ids: str) -> None:
        """Start new peers that are not in the configuration file, and wait until they are ready."""
        for peer_id, port in zip(ids, free_ports(len(ids)), strict=True):
            self.ids.append(peer_id)
            self.ports[peer_id] = port
            self.urls[peer_id] = f"tcp://127.0.0.1:{port}"
            self.begin_joining(peer_id)
        for peer_id in ids:
            self.running[peer_id].wait_ready()

    def begin_joining(self, peer_id: str) -> None:
        """Start a peer that is not in the configuration file, without waiting for it."""
        arguments = ("run", "-c", self.config, "-b", self.urls[peer_id], peer_id)
        self.running[peer_id] = PeerProcess(self._stack.enter_context(started_command(*arguments)))

    def start(self, *ids: str, prefix: Sequence[str] = ()) -> None:
        """Start peers, by default all, and wait until they are ready."""
        self.begin(*ids, prefix=prefix)
        for peer_id in ids or self.ids:
            self.running[peer_id].wait_ready()

    def stop(self, *ids: str) -> None:
        """Stop peers, by default all, and check that they end without an error."""
        for peer_id in ids or list(self.running):
            peer = self.running.pop(peer_id)
            assert peer.end(signal.SIGTERM) == 0, peer.said

    def kill(self, peer_id: str) -> None:
        self.running.pop(peer_id).end(signal.SIGKILL)

    def client(self) -> ZmqRaftClient:
        """Return a client that is closed with the cluster."""
        client = ZmqRaftClient(
            list(self.urls.values()), secret=SECRET, keys=self._client_key, timeout=2 * WAIT_TIMEOUT_S
        )
        return self._stack.enter_context(client)

    def peer_client(self, peer_id: str) -> ZmqRaftPeerClient:
        """Return a client of one peer."""
        return ZmqRaftPeerClient(self.urls[peer_id], secret=SECRET, keys=self._client_key)

    def wait_until_all_have(self, last_index: int) -> None:
        """Wait until every peer has applied the entry at this index."""
        for peer_id in self.ids:
            with self.peer_client(peer_id) as client:
                wait_for(
                    lambda: client.request_log_info(timeout=WAIT_TIMEOUT_S).last_applied >= last_index,
                    f"index {last_index} on peer {peer_id}",
                )

    def log(self, peer_id: str) -> FileLog:
        """Open the log of a stopped peer."""
        data = self.directory / "data" / peer_id
        return FileLog.open(data / "log", data / "snap")

    def entries(self, peer_id: str) -> list[LogEntry]:
        """Return all entries of a stopped peer."""
        with contextlib.closing(self.log(peer_id)) as log:
            return read_all(log, 1 << 20)

    def check_logs(self, last_index: int, acknowledged: dict[bytes, int]) -> None:
        """Stop all peers, and check that their logs are equal and have every acknowledged update."""
        self.wait_until_all_have(last_index)
        self.stop()
        logs = [self.entries(peer_id) for peer_id in self.ids]
        for entries in logs:
            check_entries(entries, acknowledged)
        assert all(entries[:last_index] == logs[0][:last_index] for entries in logs)


class Writer(threading.Thread):
    """A client that makes one update after another, and repeats each with the same id until it is acknowledged.

    It can also make several ``together``, which then share a message.

    ``acknowledged`` has the index of each request id. ``error`` is the exception that ended the thread.
    """

    def __init__(self, urls: Sequence[str], number: int = 0, size: int = 100, together: int = 1) -> None:
        super().__init__(name=f"writer {number}", daemon=True)
        self._urls = list(urls)
        self._number = number
        self._size = size
        self._together = together
        self._stopping = threading.Event()
        self.acknowledged: dict[bytes, int] = {}
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            with ZmqRaftClient(self._urls, secret=SECRET) as client:
                while not self._stopping.is_set():
                    data = (b"%d:%d " % (self._number, len(self.acknowledged))).ljust(self._size, b".")
                    ids = [new_request_id() for _ in range(self._together)]
                    updates = [client.submit_update(data, request_id=request_id) for request_id in ids]
                    for request_id, update in zip(ids, updates, strict=True):
                        while not self._stopping.is_set():
                            with contextlib.suppress(futures.TimeoutError):
                                self.acknowledged[request_id] = update.result(0.05)
                                break
        except BaseException as error:
            self.error = error

    def stop(self) -> None:
        """Stop the thread, which gives up its current update. Raise its error, if any."""
        self._stopping.set()
        self.join(WAIT_TIMEOUT_S)
        assert not self.is_alive()
        if self.error is not None:
            raise self.error


def check_entries(entries: Sequence[LogEntry], acknowledged: dict[bytes, int]) -> None:
    """Check that every acknowledged update is in the log at its index, and that no update is there twice."""
    by_id = [(entry.request_id, entry.index) for entry in entries if entry.is_state]
    found = dict(by_id)
    assert len(found) == len(by_id), "an update is in the log twice"
    lost = {index: request_id for request_id, index in acknowledged.items() if found.get(request_id) != index}
    assert not lost, f"acknowledged, but not there: {sorted(lost)}"
