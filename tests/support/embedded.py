"""Peers with replicated objects in this process, and a small application for them."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from support.command import WAIT_TIMEOUT_S, free_url
from support.local_cluster import transfer_leadership, wait_for
from zmqraft import (
    Client,
    KeyValue,
    ObjectLimits,
    Observer,
    Peer,
    Replicated,
    RequestTimeoutError,
    Table,
    command,
    query,
)
from zmqraft.cli.keys import create_key
from zmqraft.core.raft import Raft
from zmqraft.protocol.url import with_key
from zmqraft.server import ZmqRaft

SECRET = "sekret"
#: What `Shop.call` runs, by name.
HOOKS: dict[str, Callable[[Shop], Any]] = {}


class TooManyError(Exception):
    pass


@dataclass
class Item:
    name: str
    count: int = 1


class Shop(Replicated):
    def __init__(self) -> None:
        self.total = 0
        self.items: Table[str, Item] = Table()
        self.settings = KeyValue()

    @command
    def add(self, amount: int = 1) -> int:
        self.total += amount
        return self.total

    @command
    def put(self, item: Item) -> Item | None:
        """Return the item that was replaced."""
        old, self.items[item.name] = self.items.get(item.name), item
        if self.add(item.count) > 100:
            raise TooManyError(self.total)
        return old

    @command
    def call(self, hook: str) -> Any:
        return HOOKS[hook](self)

    @query
    def get_total(self, factor: int = 1) -> int:
        return self.total * factor


def timeout_error(caller: Peer | Client, call: Callable[[Any], object], message: str) -> RequestTimeoutError:
    """Return the error of a call that must time out, and whose message says how far it got.

    After a stall, a short timeout expires before the call gets that far, so it doubles until ``message`` matches.
    """
    timeout = 0.2
    while True:
        with pytest.raises(RequestTimeoutError) as raised:
            call(caller.options(timeout=timeout))
        if re.search(message, str(raised.value)):
            return raised.value
        timeout *= 2
        assert timeout < WAIT_TIMEOUT_S / 2, f"{raised.value!r} does not match {message!r}"


class EmbeddedCluster(contextlib.ExitStack):
    """Blocking peers. Leaving ``with`` closes them, and their observers and clients.

    Attributes:
        peers: The latest peer that `start` has created, by id.
        objects: Its objects.
    """

    def __init__(self, directory: Path, ids: str = "abc", *, has_keys: bool = False) -> None:
        super().__init__()
        self.directory = directory
        self.keys = directory / "keys" if has_keys else None
        self.urls = {peer_id: free_url() for peer_id in ids}
        self.peers: dict[str, Peer] = {}
        self.objects: dict[str, Any] = {}
        if self.keys is not None:
            self.urls = {each: with_key(url, create_key(self.keys / each, "peer")) for each, url in self.urls.items()}
            for role in ("reader", "writer"):
                create_key(self.keys / role, role)

    def options(self, key: str = "writer") -> dict[str, Any]:
        """Return the arguments that peers, observers and clients have in common."""
        return {"secret": SECRET, "timeout": WAIT_TIMEOUT_S, "keys": self.keys and self.keys / key}

    def peer(self, peer_id: str, objects: Any, cls: Callable[..., Any] = Peer, **options: Any) -> Any:
        """Return a peer that is not started."""
        defaults = {"data_dir": self.directory, "limits": ObjectLimits(command_timeout=WAIT_TIMEOUT_S)}
        return cls(peer_id, self.urls, objects, **{**defaults, **self.options(peer_id), **options})

    def start(self, create: Callable[[], Any] = Shop, ids: str = "", *, wait: bool = True, **options: Any) -> Any:
        """Start or restart peers, by default all. Return the first one and its objects."""
        ids = ids or "".join(self.urls)
        for peer_id in ids:
            if peer_id in self.peers:
                self.peers[peer_id].close()
            self.objects[peer_id] = create()
            self.peers[peer_id] = self.enter_context(self.peer(peer_id, self.objects[peer_id], wait=False, **options))
        wait_for(lambda: not wait or all(self.peers[each].ready for each in ids), f"the peers {ids}")
        return self[ids[0]]

    def __getitem__(self, peer_id: str) -> tuple[Peer, Any]:
        return self.peers[peer_id], self.objects[peer_id]

    def observer(self, objects: Any, key: str = "writer", **options: Any) -> Observer:
        return self.enter_context(Observer(self.urls, objects, **self.options(key), **options))

    def client(self, key: str = "writer") -> Client:
        return self.enter_context(Client(self.urls, **self.options(key)))

    def raft(self, peer_id: str) -> ZmqRaft:
        raft = self.peers[peer_id]._node.peer
        assert isinstance(raft, ZmqRaft)
        return raft

    def elect(self, peer_id: str) -> None:
        """Make a peer the leader. A stall of several seconds can still cause an election; see `pin_leader`."""

        def is_leader() -> bool:
            for raft in map(self.raft, self.peers.keys() - {peer_id}):
                if raft.state == "leader":
                    transfer_leadership(raft, peer_id)
                    wait_for(lambda raft=raft: raft.leader_id is not None, "a leader")
            return self.raft(peer_id).state == "leader"

        wait_for(is_leader, f"{peer_id} to lead")

    def pin_leader(self, peer_id: str) -> None:
        """Make a peer the leader, and let it win every later election. Leadership transfers still work."""
        leader = self.raft(peer_id).engine.raft

        def restrain(raft: Raft) -> None:
            campaign = raft.become_pre_candidate

            def campaign_if_ahead(now: float, reason: str) -> None:
                # While the commit loop runs, the leader's log looks shorter than it is.
                if leader.is_leader and leader.current_term >= raft.log.last_term:
                    return
                # Until the peer leads, it may lack entries, and then it cannot win.
                if (raft.log.last_term, raft.log.last_index) > (leader.log.last_term, leader.log.last_index):
                    campaign(now, reason)

            raft.become_pre_candidate = campaign_if_ahead  # type: ignore[method-assign]

        for other in self.peers.keys() - {peer_id}:
            restrain(self.raft(other).engine.raft)
        self.elect(peer_id)

    def compact(self, peer_id: str) -> None:
        """Replace the log of a peer with a snapshot."""
        self.peers[peer_id].refresh()
        self.raft(peer_id).compact(force=True).result(WAIT_TIMEOUT_S)

    def corrupt(self, peer_id: str) -> None:
        """Add the attribute ``stray`` to the `Shop` in one peer's memory. Call `pin_leader` for another one first."""

        def flip() -> None:
            replica = self.peers[peer_id]._node.replica
            with replica._lock:  # The applier's thread may still be busy.
                store = replica.state.store
                spaces = store.spaces | {"Shop": store.space("Shop").write(b"stray", b"\x63")}
                replica.state = replica.state._replace(store=store._replace(spaces=spaces))

        self.peers[peer_id].refresh()
        with self.stalled(peer_id):
            flip()

    @contextlib.contextmanager
    def stalled(self, peer_id: str) -> Iterator[None]:
        """Block the Raft thread of a peer, as a hanging disk would."""
        is_stalled, may_continue = threading.Event(), threading.Event()
        self.raft(peer_id).call_soon(lambda: is_stalled.set() or may_continue.wait())
        try:
            assert is_stalled.wait(WAIT_TIMEOUT_S)
            yield
        finally:
            may_continue.set()
