"""Peers with replicated objects in this process, and a small application for them."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from support.clusters.local_cluster import steady, transfer_leadership, wait_for
from support.command import WAIT_TIMEOUT_S, free_url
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
from zmqraft.protocol.url import with_key
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.server import ZmqRaft
from zmqraft.server.runtime.parts import peer_settings
from zmqraft.testing.elections import start_elections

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
        is_steady: Whether new peers keep their leader as those of a `LocalCluster` do. Otherwise, they have the default
            timeouts. A single member does not need it.
    """

    def __init__(self, directory: Path, ids: str = "abc", *, has_keys: bool = False) -> None:
        super().__init__()
        self.directory = directory
        self.keys = directory / "keys" if has_keys else None
        self.urls = {peer_id: free_url() for peer_id in ids}
        self.peers: dict[str, Peer] = {}
        self.objects: dict[str, Any] = {}
        self.is_steady = len(ids) > 1
        self._steady_peers: list[Peer] = []
        if self.keys is not None:
            self.urls = {each: with_key(url, create_key(self.keys / each, "peer")) for each, url in self.urls.items()}
            for role in ("reader", "writer"):
                create_key(self.keys / role, role)

    def options(self, key: str = "writer") -> dict[str, Any]:
        """Return the arguments that peers, observers and clients have in common."""
        return {"secret": SECRET, "timeout": WAIT_TIMEOUT_S, "keys": self.keys and self.keys / key}

    def peer(self, peer_id: str, objects: Any, cls: Any = Peer, **options: Any) -> Any:
        """Return a peer that is not started."""
        defaults = {"data_dir": self.directory, "limits": ObjectLimits(command_timeout=WAIT_TIMEOUT_S)}
        options = {**defaults, **self.options(peer_id), **options}
        if not self.is_steady:
            return cls(peer_id, self.urls, objects, **options)
        # The constructor takes no election timeouts, so take the path of `from_config`, without a file.
        catalog = catalog_of(objects, options.pop("types", ()))
        limits = options.pop("limits")
        wait = options.pop("wait", True)
        timeout = options.pop("timeout")
        settings = peer_settings(peer_id, self.urls, **{"bind": None, "pub": None, **options})
        peer = cls._from_settings(replace(steady(settings), object_limits=limits), catalog, wait, timeout)
        if not self._steady_peers:
            self.callback(self._steady_peers.clear)  # A test may close the cluster and start it again.
            self.enter_context(start_elections(self._steady_rafts))
        self._steady_peers.append(peer)
        return peer

    def _steady_rafts(self) -> list[Any]:
        return [raft for peer in self._steady_peers if (raft := peer._agent.peer) is not None]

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
        raft = self.peers[peer_id]._agent.peer
        assert isinstance(raft, ZmqRaft)
        return raft

    def elect(self, peer_id: str) -> None:
        """Make a peer the leader."""

        def is_leader() -> bool:
            for raft in map(self.raft, self.peers.keys() - {peer_id}):
                if raft.state == "leader":
                    transfer_leadership(raft, peer_id)
                    wait_for(lambda raft=raft: raft.leader_id is not None, "a leader")
            return self.raft(peer_id).state == "leader"

        wait_for(is_leader, f"{peer_id} to lead")

    def compact(self, peer_id: str) -> None:
        """Replace the log of a peer with a snapshot."""
        self.peers[peer_id].refresh()
        self.raft(peer_id).compact(force=True, timeout=WAIT_TIMEOUT_S)

    def corrupt(self, peer_id: str) -> None:
        """Add the attribute ``stray`` to the `Shop` in one peer's memory. `elect` another one first."""

        def flip() -> None:
            local_copy = self.peers[peer_id]._agent.local_copy
            with local_copy._lock:  # The applier's thread may still be busy.
                store = local_copy.state.store
                spaces = store.spaces | {"Shop": store.space("Shop").write(b"stray", b"\x63")}
                local_copy.state = local_copy.state._replace(store=store._replace(spaces=spaces))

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
