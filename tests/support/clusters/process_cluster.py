"""A cluster of peer processes, a client that writes to it, and a final check of the logs."""

from __future__ import annotations

import contextlib
import itertools
import json
import threading
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from concurrent import futures
from pathlib import Path
from typing import Any

from support.clusters.local_cluster import wait_for
from support.command import WAIT_TIMEOUT_S, free_url, write_config
from support.network.tcp_proxy import Link, Links
from support.process import PROXIED, ZMQRAFT, Process
from support.storage.logs import read_all
from zmqraft.cli.keys import create_key
from zmqraft.client import LogInfo, ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.protocol import LogEntry, new_request_id
from zmqraft.protocol.url import with_key
from zmqraft.storage import FileLog

SECRET = "process cluster"


class ProcessCluster(contextlib.ExitStack):
    """Peers that run as processes. Leaving ``with`` kills them, and closes their clients.

    To run other kinds of peers, set `command` or override `launch`.

    Args:
        directory: Holds the configuration files, keys and data.
        peers: The URLs by peer id, or the number of peers "1", "2", ... that get free ports and PUB sockets.
        has_keys: Call `create_keys`.
        settings: Settings for all peers, named as in a configuration file.

    Attributes:
        config: The configuration file of all peers, except those passed to `configure`.
        running: The processes that were started and not stopped, by name.
        history: All processes so far, by name.
    """

    #: Runs a peer, given ``-c CONFIG ID``.
    command: Sequence[str] = (*ZMQRAFT, "run")

    def __init__(
        self, directory: Path, peers: int | Mapping[str, str], *, has_keys: bool = False, **settings: Any
    ) -> None:
        super().__init__()
        self.directory, self.keys = directory, directory / "keys"
        self.pubs: dict[str, str] = {}
        if isinstance(peers, int):
            self.pubs = {str(number): free_url() for number in range(1, peers + 1)}
            peers = {peer_id: free_url() for peer_id in self.pubs}
        self.urls = dict(peers)
        self.running: dict[str, Process] = {}
        self.history: dict[str, list[Process]] = defaultdict(list)
        self._initial_ids = self.ids
        self._settings = {"secret": SECRET, **settings}
        self._configs: dict[str, Path] = {}
        self._proxies: dict[tuple[str | None, str], str] = {}
        self._client_key: Path | None = None
        if has_keys:
            self.create_keys()
        self.config = write_config(directory, self._peer_list(self.ids), **self._settings)

    @property
    def ids(self) -> list[str]:
        return list(self.urls)

    @property
    def endpoints(self) -> list[str]:
        return list(self.urls.values())

    @property
    def ports(self) -> dict[str, int]:
        return {peer_id: int(url.partition("?")[0].rpartition(":")[2]) for peer_id, url in self.urls.items()}

    def data(self, peer_id: str) -> Path:
        return self.directory / "data" / peer_id

    # --- configuration ------------------------------------------------------------------------------------------------

    def create_keys(self) -> None:
        """Create a key for each peer, and the key "writer" for the clients."""
        self._client_key = self.keys / "writer"
        create_key(self._client_key, "writer")
        self.urls = {each: with_key(url, create_key(self.keys / each, "peer")) for each, url in self.urls.items()}
        self._settings["keys"] = "keys"

    def insert_proxies(self, links: Links) -> dict[tuple[str, str], Link]:
        """Let each peer reach each other one through a proxy of its own. Return them by source and target."""
        routes = {route: links.open(self.ports[route[1]]) for route in itertools.permutations(self.ids, 2)}
        self._proxies = {route: f"tcp://127.0.0.1:{link.port}" for route, link in routes.items()}
        for peer_id in self.ids:
            self.configure(peer_id)
        return routes

    def url(self, peer_id: str, seen_from: str | None = None) -> str:
        """Return the URL by which ``seen_from`` reaches a peer."""
        return self._proxies.get((seen_from, peer_id), self.urls[peer_id])

    def configure(self, peer_id: str, listed: Sequence[str] = (), **settings: Any) -> None:
        """Give a peer its own configuration file. Its peer list is ``listed``, by default the initial peers."""
        listed = listed or self._initial_ids
        section = {"peers": self._peer_list(listed, peer_id), "data": {"path": str(self.data(peer_id))}}
        if peer_id not in listed:
            section["router"] = {"bind": with_key(self.url(peer_id), "")}
            if peer_id in self.pubs:
                section["broadcast"] = {"url": self.pubs[peer_id]}
        # Replace the file atomically, because the peer may be reading it.
        new = self.directory / f"{peer_id}.new"
        new.write_text(json.dumps({"raft": section | self._settings | settings}))
        self._configs[peer_id] = new.replace(new.with_suffix(".json"))

    def config_of(self, peer_id: str) -> Path:
        return self._configs.get(peer_id, self.config)

    def _peer_list(self, ids: Iterable[str], seen_from: str | None = None) -> list[dict[str, str]]:
        pubs = {peer_id: {"pub": pub} for peer_id, pub in self.pubs.items()}
        return [{"id": each, "url": self.url(each, seen_from), **pubs.get(each, {})} for each in ids]

    # --- processes ----------------------------------------------------------------------------------------------------

    def adopt(self, name: str, process: Process) -> Process:
        """Register a process, which is then killed with the cluster."""
        self.running[name] = self.enter_context(process)
        self.history[name].append(process)
        return process

    def launch(self, peer_id: str, *arguments: str, prefix: Sequence[str] = (), **options: Any) -> Process:
        """Start one peer without waiting for it. ``prefix`` is a wrapper command, such as strace."""
        command = (*prefix, *self.command, "-c", self.config_of(peer_id), *arguments, peer_id)
        if self._proxies:
            options["env"] = PROXIED | options.get("env", {})
        return self.adopt(peer_id, Process(*command, **options))

    def begin(self, *ids: str, **options: Any) -> None:
        """Start peers, by default all, without waiting for them. ``options`` are passed to `launch`."""
        for peer_id in ids or self.ids:
            self.launch(peer_id, **options)

    def start(self, *ids: str, **options: Any) -> None:
        """Start peers, by default all, and wait until they are ready."""
        self.begin(*ids, **options)
        for peer_id in ids or self.ids:
            self.running[peer_id].wait_ready()

    def join(self, *ids: str, listed: Sequence[str] = ()) -> None:
        """Start new peers that are not in their own peer list, and wait until they are ready."""
        for peer_id in ids:
            self.urls[peer_id], self.pubs[peer_id] = free_url(), free_url()
            self.configure(peer_id, listed)
        if ids:
            self.start(*ids)

    def stop(self, *names: str) -> None:
        """Stop processes, by default all, and check that they exit cleanly."""
        for name in names or list(self.running):
            process = self.running.pop(name)
            assert process.stop() == 0, process

    def kill(self, name: str) -> None:
        self.running.pop(name).close()

    def check_alive(self) -> None:
        for process in self.running.values():
            assert process.poll() is None, process

    # --- clients and logs ---------------------------------------------------------------------------------------------

    def client(self) -> ZmqRaftClient:
        """Return a client that is closed with the cluster."""
        client = ZmqRaftClient(self.endpoints, secret=SECRET, keys=self._client_key, timeout=2 * WAIT_TIMEOUT_S)
        self.callback(client.close, wait=False)  # No flush, because a test may end without a quorum.
        return client

    def peer_client(self, peer_id: str) -> ZmqRaftPeerClient:
        return ZmqRaftPeerClient(self.urls[peer_id], secret=SECRET, keys=self._client_key, timeout=WAIT_TIMEOUT_S)

    def wait_applied(self, index: int, *ids: str) -> dict[str, LogInfo]:
        """Wait until peers, by default all running ones, have applied an entry. Return their log infos."""
        infos = {}
        for peer_id in ids or self.running:
            with self.peer_client(peer_id) as client:

                def has_applied(peer_id: str = peer_id) -> bool:
                    self.check_alive()
                    infos[peer_id] = client.request_log_info()
                    return infos[peer_id].last_applied >= index

                wait_for(has_applied, f"index {index} on peer {peer_id}")
        return infos

    def log(self, peer_id: str) -> FileLog:
        """Open the log of a stopped peer."""
        return FileLog.open(self.data(peer_id) / "log", self.data(peer_id) / "snap")

    def entries(self, peer_id: str) -> list[LogEntry]:
        """Return all entries of a stopped peer."""
        return read_log(self.data(peer_id))

    def check_logs(self, last_index: int, acknowledged: dict[bytes, int]) -> None:
        """Stop the running peers, and check that their logs are equal and contain every acknowledged update.

        They may differ after ``last_index``, because a leader can append entries during the shutdown.
        """
        ids = self.wait_applied(last_index)
        self.stop()
        logs = [self.entries(peer_id) for peer_id in ids]
        assert [entry.index for entry in logs[0][:last_index]] == list(range(1, last_index + 1))
        for entries in logs:
            check_entries(entries, acknowledged)
            assert entries[:last_index] == logs[0][:last_index]


def read_log(data: Path) -> list[LogEntry]:
    """Return the entries in the data directory of a stopped peer."""
    with contextlib.closing(FileLog.open(data / "log", data / "snap")) as log:
        return read_all(log, 1 << 20)


class Writer(threading.Thread):
    """A client that sends updates in a loop, and retries each with the same request id until it is acknowledged.

    Args:
        urls: The URLs of the peers.
        number: Distinguishes the data of several writers.
        size: The size of an update in bytes.
        batch: How many updates to submit at once, so that they share a message.

    Attributes:
        acknowledged: The index of each acknowledged update, by request id.
        sent: The data of each update, by request id.
        error: The exception that stopped the thread.
    """

    def __init__(self, urls: Sequence[str], number: int = 0, size: int = 100, batch: int = 1) -> None:
        super().__init__(name=f"writer {number}", daemon=True)
        self._urls = list(urls)
        self._number = number
        self._size = size
        self._batch = batch
        self._stopping = threading.Event()
        self.acknowledged: dict[bytes, int] = {}
        self.sent: dict[bytes, bytes] = {}
        self.error: BaseException | None = None

    def run(self) -> None:
        try:
            with contextlib.ExitStack() as stack:
                client = ZmqRaftClient(self._urls, secret=SECRET)
                stack.callback(client.close, wait=False)
                while not self._stopping.is_set():
                    data = (b"%d:%d " % (self._number, len(self.acknowledged))).ljust(self._size, b".")
                    ids = [new_request_id() for _ in range(self._batch)]
                    self.sent |= dict.fromkeys(ids, data)
                    updates = [client.submit_update(data, request_id=request_id) for request_id in ids]
                    for request_id, update in zip(ids, updates, strict=True):
                        while not self._stopping.is_set():
                            with contextlib.suppress(futures.TimeoutError):
                                self.acknowledged[request_id] = update.result(0.05)
                                break
        except BaseException as error:
            self.error = error

    def stop(self) -> None:
        """Stop the thread, which abandons its current update. Raise its error, if any."""
        self._stopping.set()
        self.join(WAIT_TIMEOUT_S)
        assert not self.is_alive()
        if self.error is not None:
            raise self.error


def check_entries(entries: Sequence[LogEntry], acknowledged: dict[bytes, int]) -> None:
    """Check that every acknowledged update is in the log at its index, and that none occurs twice."""
    by_id = [(entry.request_id, entry.index) for entry in entries if entry.is_state]
    found = dict(by_id)
    assert len(found) == len(by_id), "an update is in the log twice"
    lost = {index: request_id for request_id, index in acknowledged.items() if found.get(request_id) != index}
    assert not lost, f"acknowledged but missing: {sorted(lost)}"
