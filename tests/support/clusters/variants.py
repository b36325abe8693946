"""Clusters of the log layer in each variant, behind one blocking interface, so that a test is written only once."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import zmqraft.asyncio
import zmqraft.client
from support.apps.sqlite_stores import open_log
from support.clusters.local_cluster import SECRET, SteadyCluster, cluster_settings, steady
from support.command import WAIT_TIMEOUT_S
from zmqraft.api import SnapshotBase, StateMachineBase
from zmqraft.cli.keys import create_key
from zmqraft.config.settings import BroadcastSettings, Settings
from zmqraft.constants import RESULT_SIZE_MAX
from zmqraft.errors import CommandError, ConfigurationError
from zmqraft.protocol import LogEntry
from zmqraft.server import ZmqRaft, build_peer


@dataclass(frozen=True)
class Variant:
    """One way to run a cluster. ``is_asyncio`` applies to its peers, state machines and clients."""

    is_asyncio: bool = False
    has_custom_log: bool = False
    has_keys: bool = False
    has_pub: bool = False


#: Any two options occur in all four combinations.
VARIANTS = {
    "blocking": Variant(),
    "blocking-custom-keys-pub": Variant(has_custom_log=True, has_keys=True, has_pub=True),
    "asyncio-keys-pub": Variant(is_asyncio=True, has_keys=True, has_pub=True),
    "asyncio-custom-pub": Variant(is_asyncio=True, has_custom_log=True, has_pub=True),
    "asyncio-custom-keys": Variant(is_asyncio=True, has_custom_log=True, has_keys=True),
}


class _Counts:
    """What both state machines share. They count the first word of each entry. Some words misbehave."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        #: The total count at each time that the peer became the leader.
        self.counts_as_leader: list[int] = []
        #: Runs for the word "hook". `AsyncWords` awaits what it returns, if that is awaitable.
        self.hook: Callable[[], object] = lambda: None
        #: The body of the generator ``snapshot``. It may also yield the result of ``pause``.
        self.chunks: Callable[[], Iterator[Any]] = self.dump
        self.paused = threading.Event()
        self.resumed = threading.Event()

    def dump(self) -> Iterator[bytes]:
        yield json.dumps(self.counts).encode()

    def pause(self) -> Any:
        """Hang until `resumed` is set."""
        self.paused.set()
        self.resumed.wait()

    def _load(self, snapshot: SnapshotBase) -> None:
        self.counts = Counter(json.loads(b"".join(snapshot.chunks())))

    def _record_role(self, role: str) -> None:
        if role == "leader":
            self.counts_as_leader.append(self.counts.total())

    def _count(self, entry: LogEntry) -> bytes:
        word, _, _ = entry.data.partition(b" ")
        self.counts[word.decode()] += 1
        return word

    def _result(self, word: bytes) -> Any:
        match word:
            case b"refused":
                raise CommandError("no such word")
            case b"broken":
                raise ConfigurationError("private")
            case b"exit":
                raise SystemExit(2)
            case b"text":
                return "text"
            case b"huge":
                return bytes(RESULT_SIZE_MAX + 1)
            case b"large":
                return bytes(1 << 20)
            case b"nothing":
                return None
        return b"%d" % self.counts[word.decode()]


class Words(_Counts, StateMachineBase):
    """The blocking state machine."""

    def apply(self, entry: LogEntry) -> Any:
        return self.query(self._count(entry))

    def query(self, data: bytes) -> Any:
        if data == b"hook":
            self.hook()
        return self._result(data)

    def on_role_change(self, role: str, term: int) -> None:
        self._record_role(role)

    def snapshot(self) -> Iterator[bytes | None]:
        with contextlib.closing(self.chunks()) as chunks:
            yield from (chunk for position, chunk in enumerate(chunks) if chunk is not None or position == 0)

    def restore(self, snapshot: SnapshotBase) -> None:
        self._load(snapshot)


class AsyncWords(_Counts, zmqraft.asyncio.StateMachineBase):
    """The asyncio state machine."""

    async def pause(self) -> None:
        await asyncio.to_thread(super().pause)

    async def apply(self, entry: LogEntry) -> Any:
        return await self.query(self._count(entry))

    async def query(self, data: bytes) -> Any:
        if data == b"hook":
            await _called(self.hook)
        return self._result(data)

    async def on_role_change(self, role: str, term: int) -> None:
        self._record_role(role)

    async def snapshot(self) -> AsyncIterator[bytes]:
        with contextlib.closing(self.chunks()) as chunks:
            for chunk in chunks:
                if isinstance(chunk, Awaitable):
                    await chunk
                else:
                    yield chunk

    async def restore(self, snapshot: SnapshotBase) -> None:
        self._load(snapshot)


async def _called(function: Callable[[], Any]) -> Any:
    result = function()
    return await result if inspect.isawaitable(result) else result


class _EventLoop(threading.Thread):
    """An event loop that runs beside the test."""

    def __init__(self) -> None:
        super().__init__(name="event loop", daemon=True)
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(ThreadPoolExecutor(32))
        self.start()

    def run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):
            self._loop.run_forever()

    def submit(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        return asyncio.run_coroutine_threadsafe(_called(partial(function, *args, **kwargs)), self._loop)

    def call(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return self.submit(function, *args, **kwargs).result(2 * WAIT_TIMEOUT_S)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self.join()


class _Blocking:
    """Gives an asyncio peer or client the blocking interface. In the event loop, such as in a hook, it is unchanged."""

    def __init__(self, target: Any, loop: _EventLoop) -> None:
        self._target = target
        self._loop = loop

    def submit(self, data: bytes, **options: Any) -> Future[Any]:
        return self._loop.submit(self._target.apply, data, **{"timeout": None, **options})

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        if not inspect.ismethod(value) or threading.current_thread() is self._loop:
            return value
        return partial(self._loop.call, value)


def begin(peer: Any, method: str, *args: Any) -> Future[Any]:
    """Begin a call of a peer that has no time limit. Unlike a call in a thread, it can be cancelled."""
    if isinstance(peer, _Blocking):
        return peer._loop.submit(getattr(peer._target, method), *args, timeout=None)
    submitters = {
        "compact": partial(peer._submit_compaction, force=False),
        "read_index": partial(peer._submit_read_index, None),
        "wait_applied": peer._host.local_updates.wait_applied,
    }
    return submitters[method](*args)


class Cluster(SteadyCluster):
    """The peers and clients of one test, in one variant."""

    def __init__(self, variant: Variant, directory: Path) -> None:
        super().__init__()
        self.variant = variant
        self._directory = directory
        self._keys = directory / "keys" if variant.has_keys else None
        self._loop = self.enter_context(contextlib.closing(_EventLoop()))
        #: The factory for the state machines. A test may replace it with a subclass.
        self.machine_class: Any = AsyncWords if variant.is_asyncio else Words
        # By peer id. A restart replaces the peer and its state machine.
        self.settings: dict[str, Settings] = {}
        self.machines: dict[str, Any] = {}

    def configure(self, size: int) -> None:
        """Create the settings of peers "1" to ``size``."""
        if self._keys is not None:
            create_key(self._keys / "admin", "admin")
        for settings in cluster_settings(self._directory, size, keys=self._keys):
            self.settings[settings.id] = settings
            if not self.variant.has_pub:
                peers = tuple(replace(peer, pub=None) for peer in settings.peers)
                self.settings[settings.id] = replace(settings, peers=peers, broadcast=BroadcastSettings())

    def start(self, size: int) -> list[Any]:
        """Start a new cluster, and return its peers."""
        self.configure(size)
        return [self.start_peer(peer_id) for peer_id in self.settings]

    def start_peer(self, peer_id: str, **options: Any) -> Any:
        """Start a peer with a new state machine, and return it."""
        machine = self.machine_class()
        build = zmqraft.asyncio.build_peer if self.variant.is_asyncio else build_peer
        storage = {"log": open_log} if self.variant.has_custom_log else {}
        peer = self._open(build, steady(self.settings[peer_id]), state_machine=lambda _: machine, **storage)
        self.callback(machine.resumed.set)
        self.peers[peer_id] = peer
        self.machines[peer_id] = machine
        peer.start(**options)
        return peer

    def leader_first(self) -> list[Any]:
        """Wait until all peers have caught up with a leader, and return them, beginning with that leader."""
        for peer in self.peers.values():
            peer.apply(b"nothing", timeout=WAIT_TIMEOUT_S)
        return sorted(self.peers.values(), key=lambda peer: peer.state != "leader")

    def restart(self, peer: Any) -> Any:
        """Close a peer, and return its successor."""
        peer.close()
        return self.start_peer(peer.id)

    def client(self, class_name: str = "ZmqRaftClient", **options: Any) -> Any:
        """Return a new client or subscriber."""
        cls = getattr(zmqraft.asyncio if self.variant.is_asyncio else zmqraft.client, class_name)
        if self._keys is not None:
            options["keys"] = self._keys / "admin"
        urls = [peer.url for peer in self.settings["1"].peers]
        return self._open(cls, urls, secret=SECRET, timeout=WAIT_TIMEOUT_S, **options)

    def _blocking_peers(self) -> list[ZmqRaft]:
        return [peer.peer if self.variant.is_asyncio else peer for peer in super()._blocking_peers()]

    def _open(self, factory: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self.variant.is_asyncio:
            opened = _Blocking(self._loop.call(factory, *args, **kwargs), self._loop)
        else:
            opened = factory(*args, **kwargs)
        # A test may end without a quorum. A producer has no such option.
        self.callback(lambda: opened.close() if hasattr(opened, "flush") else opened.close(wait=False))
        return opened
