"""Clusters with both zmqraft peers and zmq-raft peers."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, Self

from support.clusters.local_cluster import wait_for
from support.clusters.process_cluster import ProcessCluster
from support.process import Process
from support.zmq_raft.node import NodeProcess
from zmqraft.protocol import LogEntry

#: The kinds of peers: zmqraft and zmq-raft.
PYTHON, NODE = "P", "N"


class MixedCluster(ProcessCluster):
    """A peer for each letter in ``kinds``. Entering ``with`` starts them, unless ``start`` is false.

    If a peer exits by itself, the test fails, at the latest in `stop`.
    """

    def __init__(self, directory: Path, kinds: str, *, start: bool = True, **settings: Any) -> None:
        super().__init__(directory, len(kinds), **settings)
        self.kinds = dict(zip(self.ids, kinds, strict=True))
        self._starts_on_enter = start

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as on_error:
            on_error.push(self)
            if self._starts_on_enter:
                self.start()
            on_error.pop_all()
        return self

    def launch(self, peer_id: str) -> Process:
        if peer_id not in self._configs:
            self.configure(peer_id)
        if self.kinds[peer_id] == NODE:
            return self.adopt(peer_id, NodeProcess("peer.js", self.config_of(peer_id), peer_id))
        return super().launch(peer_id, "--log-level=error")

    def add(self, kind: str, members: Sequence[str]) -> str:
        """Start another peer, which is not a member yet. Return its id."""
        peer_id = str(len(self.kinds) + 1)
        self.kinds[peer_id] = kind
        self.join(peer_id, listed=members)
        return peer_id

    def change_kind(self, peer_id: str) -> None:
        """Stop a peer, and start the other implementation on its data, with the same id and URL."""
        self.stop(peer_id)
        self.kinds[peer_id] = other_kind(self.kinds[peer_id])
        self.start(peer_id)

    def peers(self, ids: Sequence[str]) -> list[tuple[str, str]]:
        """Return ids and URLs, as in a configuration."""
        return [(peer_id, self.urls[peer_id]) for peer_id in ids]

    def of_kind(self, kind: str) -> list[str]:
        return [peer_id for peer_id in self.kinds if self.kinds[peer_id] == kind]

    def kill(self, name: str) -> None:
        self.check_alive()
        super().kill(name)

    def stop(self, *names: str) -> None:
        """Stop peers, by default all, and check that no zmqraft peer has logged an error."""
        self.check_alive()
        if not names and len(self.running) > 1:
            # Stop the leader last, to avoid an election.
            names = tuple(sorted(self.running, key=self.leader_id().__eq__))
        for peer_id in names or list(self.running):
            process = self.running[peer_id]
            super().stop(peer_id)
            # A new peer logs how to add it.
            errors = [line for line in process.log if "zmqraft member add" not in line]
            assert self.kinds[peer_id] == NODE or not errors, process

    def leader_id(self) -> str:
        with self.client() as client:
            leader_id = client.request_config().leader_id
        assert leader_id is not None
        return leader_id

    def elect(self, ids: Collection[str]) -> str:
        """Kill and restart leaders until one of these peers is elected. Return its id.

        A leader that is stopped cleanly could choose its successor.
        """
        leader = self.leader_id()

        def is_elected() -> bool:
            nonlocal leader
            if leader not in ids:
                old_leader = leader
                self.kill(old_leader)
                # Restart the old leader only after the election, which it could otherwise win again.
                leader = self.leader_id()
                self.start(old_leader)
            return leader in ids

        wait_for(is_elected, f"a leader among {', '.join(ids)}")
        return leader

    def wait_caught_up(self) -> int:
        """Commit one more entry, and wait until every running peer has applied it. Return its index."""
        with self.client() as client:
            last = client.request_update(None, b"the last")
        self.wait_applied(last)
        return last

    def logs(self) -> dict[str, list[LogEntry]]:
        """Return the entries of every peer. The peers must be stopped."""
        return {peer_id: self.entries(peer_id) for peer_id in self.ids}


def other_kind(kind: str) -> str:
    return NODE if kind == PYTHON else PYTHON
