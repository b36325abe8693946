"""Clusters of processes with peers of zmqraft and zmq-raft.

Peers are numbered from "1" on. Their kinds are P for zmqraft and N for zmq-raft. If a peer of zmq-raft ends by itself,
the test fails, at the latest in `stop`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import signal
import subprocess
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from support.command import PROXIED, WAIT_TIMEOUT_S, free_ports, running_peer, stop
from support.local_cluster import wait_for
from support.logs import read_all
from support.node import NodeProgram
from zmqraft.client import LogInfo, ZmqRaftClient, ZmqRaftPeerClient
from zmqraft.protocol import LogEntry
from zmqraft.server import FileLog

__all__ = ["NODE", "PYTHON", "MixedCluster", "read_log"]

PYTHON, NODE = "P", "N"


@dataclasses.dataclass(frozen=True)
class PeerPlace:
    """The id, kind and urls of a peer. A peer that joins is missing in its own list of peers."""

    id: str
    kind: str
    url: str
    pub: str
    joins: bool = False


class MixedCluster:
    """Run peers with their data below ``directory``, and kill them at the end of ``with``.

    ``kinds`` has one letter for each peer. ``seen_urls`` has the urls by which a peer knows the others, if these are
    not their own but, for example, those of proxies. ``settings`` apply to all peers.
    """

    def __init__(
        self,
        directory: Path,
        modules: Path,
        kinds: str,
        *,
        secret: str = "interop",
        start: bool = True,
        urls: Sequence[str] | None = None,
        seen_urls: Mapping[str, Mapping[str, str]] | None = None,
        **settings: Any,
    ) -> None:
        self.directory = directory
        self.secret = secret
        self._modules = modules
        self._seen_urls = seen_urls or {}
        self._settings = settings
        urls = urls or [f"tcp://127.0.0.1:{port}" for port in free_ports(len(kinds))]
        pubs = [f"tcp://127.0.0.1:{port}" for port in free_ports(len(kinds))]
        self.places = {
            str(number): PeerPlace(str(number), kind, url, pub)
            for number, (kind, url, pub) in enumerate(zip(kinds, urls, pubs, strict=True), 1)
        }
        self._stack = contextlib.ExitStack()
        self._running: dict[str, subprocess.Popen[bytes] | NodeProgram] = {}
        for peer_id in self.places:
            self._write_config(peer_id)
        if start:
            with contextlib.ExitStack() as stack:
                stack.callback(self._stack.close)
                self.start(*self.places)
                stack.pop_all()

    def __enter__(self) -> MixedCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    @property
    def urls(self) -> list[str]:
        return [place.url for place in self.places.values()]

    @property
    def running(self) -> list[str]:
        """Return the ids of the peers that were started and not stopped."""
        return list(self._running)

    def add(self, kind: str, members: Sequence[str]) -> str:
        """Start another peer, which is not a member yet. Return its id."""
        peer_id = str(len(self.places) + 1)
        url, pub = (f"tcp://127.0.0.1:{port}" for port in free_ports(2))
        self.places[peer_id] = PeerPlace(peer_id, kind, url, pub, joins=True)
        self._write_config(peer_id, members)
        self.start(peer_id)
        return peer_id

    def change_kind(self, peer_id: str) -> None:
        """Stop a peer, and start the other implementation on its data, with the same id and url."""
        self.stop(peer_id)
        place = self.places[peer_id]
        self.places[peer_id] = dataclasses.replace(place, kind=NODE if place.kind == PYTHON else PYTHON)
        self.start(peer_id)

    def peers(self, peer_ids: Sequence[str]) -> list[tuple[str, str]]:
        """Return ids and urls, as in a configuration."""
        return [(peer_id, self.places[peer_id].url) for peer_id in peer_ids]

    def of_kind(self, kind: str) -> list[str]:
        return [place.id for place in self.places.values() if place.kind == kind]

    def data(self, peer_id: str) -> Path:
        return self.directory / "data" / peer_id

    def start(self, *peer_ids: str) -> None:
        """Start peers at the same time, and wait until all are ready."""
        with ThreadPoolExecutor(len(peer_ids)) as pool:
            for peer_id, started in [(peer_id, pool.submit(self._start_one, peer_id)) for peer_id in peer_ids]:
                self._running[peer_id] = started.result()

    def _start_one(self, peer_id: str) -> subprocess.Popen[bytes] | NodeProgram:
        config = self._config(peer_id)
        if self.places[peer_id].kind == PYTHON:
            environment = PROXIED if self._seen_urls else None
            return self._stack.enter_context(
                running_peer(config, peer_id, "--log-level=error", environment=environment)
            )
        program = self._stack.enter_context(NodeProgram(self._modules, "peer.js", config, peer_id))
        program.wait_event("ready")
        return program

    def kill(self, *peer_ids: str) -> None:
        for peer_id in peer_ids:
            self.check(peer_id)
            peer = self._running.pop(peer_id)
            if isinstance(peer, NodeProgram):
                peer.kill()
            else:
                peer.send_signal(signal.SIGKILL)
                peer.communicate(timeout=WAIT_TIMEOUT_S)

    def stop(self, *peer_ids: str) -> None:
        """Stop peers cleanly, by default all. Raise AssertionError if one fails or writes to standard error."""
        for peer_id in peer_ids or self._leader_last():
            self.check(peer_id)
            peer = self._running.pop(peer_id)
            if isinstance(peer, NodeProgram):
                peer.close()
            else:
                status, errors = stop(peer, signal.SIGTERM)
                # A new peer says that it waits to be added.
                others = [line for line in errors.splitlines() if b"is not a member of the cluster yet" not in line]
                assert (status, others) == (0, []), f"{peer_id} ended with status {status}: {errors!r}"

    def _leader_last(self) -> list[str]:
        """Return the running peers, the leader last. Stopping them in this order causes no election."""
        if len(self.running) < 2:
            return self.running
        leader = self.leader_id()
        return sorted(self.running, key=lambda peer_id: peer_id == leader)

    def check(self, *peer_ids: str) -> None:
        """Raise AssertionError if one of these peers, by default any, has ended by itself."""
        for peer_id in peer_ids or self.running:
            peer = self._running[peer_id]
            if isinstance(peer, NodeProgram):
                failed = [event for event in peer.events if event["event"] == "failed"]
                assert peer.running, f"peer {peer_id}, zmq-raft, has stopped: {failed} {peer.process.returncode}"
            else:
                assert peer.poll() is None, f"peer {peer_id} has stopped: {peer.communicate()[1].decode()}"

    def node(self, peer_id: str) -> NodeProgram:
        """Return the script that runs a peer of zmq-raft."""
        peer = self._running[peer_id]
        assert isinstance(peer, NodeProgram)
        return peer

    def client(self) -> ZmqRaftClient:
        return ZmqRaftClient(self.urls, secret=self.secret, timeout=WAIT_TIMEOUT_S)

    def leader_id(self) -> str:
        with self.client() as client:
            leader_id = client.request_config().leader_id
        assert leader_id is not None
        return leader_id

    def make_lead(self, peer_ids: Collection[str]) -> str:
        """Kill and restart leaders until one of these peers leads. Return its id.

        A leader that is stopped cleanly could choose its successor.
        """
        leader = self.leader_id()

        def leads() -> bool:
            nonlocal leader
            if leader not in peer_ids:
                loser = leader
                self.kill(loser)
                # Restart the old leader only now. Otherwise it could be elected again.
                leader = self.leader_id()
                self.start(loser)
            return leader in peer_ids

        wait_for(leads, f"a leader among {', '.join(peer_ids)}")
        return leader

    def wait_applied(self, index: int) -> dict[str, LogInfo]:
        """Wait until every running peer has applied an entry. Return their log infos."""
        found: dict[str, LogInfo] = {}
        with contextlib.ExitStack() as stack:
            clients = {
                peer_id: stack.enter_context(ZmqRaftPeerClient(self.places[peer_id].url, secret=self.secret))
                for peer_id in self.running
            }

            def have() -> bool:
                self.check()
                found.update({id: each.request_log_info(timeout=WAIT_TIMEOUT_S) for id, each in clients.items()})
                return all(info.last_applied >= index for info in found.values())

            wait_for(have, f"index {index} on every peer; they have {found}")
        return found

    def wait_caught_up(self) -> int:
        """Commit one more entry, and wait until every running peer has applied it. Return its index."""
        with self.client() as client:
            last = client.request_update(None, b"the last")
        self.wait_applied(last)
        return last

    def logs(self) -> dict[str, list[LogEntry]]:
        """Return the entries in the files of every peer. The peers must be stopped."""
        return {peer_id: read_log(self.data(peer_id)) for peer_id in self.places}

    def _config(self, peer_id: str) -> Path:
        return self.directory / f"{peer_id}.json"

    def _write_config(self, peer_id: str, members: Sequence[str] = ()) -> None:
        """``members`` are the peers that a joining peer knows."""
        seen = self._seen_urls.get(peer_id, {})
        peers = [
            {"id": place.id, "url": seen.get(place.id, place.url), "pub": place.pub}
            for place in self.places.values()
            if not members or place.id in members
        ]
        section = {"secret": self.secret, "peers": peers, "data": {"path": str(self.data(peer_id))}, **self._settings}
        place = self.places[peer_id]
        if place.joins:
            section |= {"router": {"bind": place.url}, "broadcast": {"url": place.pub}}
        self._config(peer_id).write_text(json.dumps({"raft": section}))


def read_log(data: Path) -> list[LogEntry]:
    """Return the entries in the data directory of a stopped peer."""
    with contextlib.closing(FileLog.open(data / "log", data / "snap")) as log:
        return read_all(log, 1 << 20)
