"""One way to open, use and close each public client and peer class, for `integration/test_process_events.py`."""

from __future__ import annotations

import asyncio
import inspect
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import zmqraft.asyncio
import zmqraft.client
import zmqraft.server
from support.command import WAIT_TIMEOUT_S, free_url
from zmqraft import KeyValue, LogEntry, StateMachineBase
from zmqraft.protocol import Protocols
from zmqraft.server import DataSettings, PeerAddress, Settings

SECRET = b"sekret"
#: These run from their start until they are closed or the process exits, even if nothing refers to them.
PEERS = ["Peer", "Observer", "ZmqRaft"]
CLIENTS = [
    "Client",
    "ZmqRaftClient",
    "ZmqRaftPeerClient",
    "ZmqRaftSubscriber",
    "ZmqRaftPeerSub",
    "ZmqProtocolSocket",
    "ZmqRaftProducer",
]
BLOCKING = PEERS + CLIENTS
ASYNCIO = [f"asyncio.{name}" for name in BLOCKING]


def settings_of(url: str, directory: str | Path) -> Settings:
    return Settings(id="a", peers=(PeerAddress("a", url),), secret=SECRET, data=DataSettings(directory))


class Echo(StateMachineBase):
    def apply(self, entry: LogEntry) -> bytes:
        return entry.data


class Guest:
    """A started instance of a class, as ``subject``. Members form a cluster of their own in ``directory``.

    Args:
        name: The class.
        urls: The URLs of a running `Peer` with a `KeyValue`, and of a running `ZmqRaft`.
        directory: The data directory of a member.
    """

    def __init__(self, name: str, urls: tuple[str, str], directory: str | Path) -> None:
        self.kind, self.store = name.removeprefix("asyncio."), KeyValue()
        self.loop = asyncio.new_event_loop() if name in ASYNCIO else None
        self.subject: Any = None
        if self.loop is None:
            self._open(urls, directory)
        else:
            self.run(self._open_in_loop(urls, directory))

    def _open(self, urls: tuple[str, str], directory: str | Path) -> Any:
        modules = [zmqraft.asyncio] if self.loop else [zmqraft, zmqraft.client, zmqraft.server]
        name = "build_peer" if self.kind == "ZmqRaft" else self.kind
        create = next(getattr(module, name) for module in modules if hasattr(module, name))
        options = {"secret": SECRET, "timeout": WAIT_TIMEOUT_S}
        match self.kind:
            case "ZmqRaft":
                self.subject = create(settings_of(free_url(), directory), state_machine=lambda _: Echo())
            case "Peer":
                self.subject = create("a", {"a": free_url()}, self.store, data_dir=directory, **options)
            case "Observer":
                self.subject = create({"a": urls[0]}, self.store, **options)
            case _:
                self.subject = create([urls[self.kind != "Client"]], **options)
        return self.subject.start() if self.kind in PEERS else None

    async def _open_in_loop(self, urls: tuple[str, str], directory: str | Path) -> None:
        if (starting := self._open(urls, directory)) is not None:
            await starting

    def request(self) -> Any:
        """Begin a request, which is a write if the class can write."""
        match self.kind:
            case "ZmqRaft":
                return getattr(self.subject, "submit", self.subject.apply)(b"data", timeout=WAIT_TIMEOUT_S)
            case "Peer" | "Observer":
                return self.subject.apply(self.store.put, "key", 1)
            case "Client":
                return self.subject.apply(KeyValue.put, "key", 1)
            case "ZmqProtocolSocket":
                return self.subject.request(Protocols.REQUEST_CONFIG)
            case "ZmqRaftProducer" if self.loop is not None:
                return self._produce()
            case "ZmqRaftProducer":
                self.subject.send(b"data")
                return self.subject.flush()
        return self.subject.request_update(b"data")

    async def _produce(self) -> None:
        await self.subject.send(b"data")
        await self.subject.flush()

    def run(self, started: Any) -> Any:
        """Return the outcome of a call. An asyncio call runs in the first event loop."""
        if self.loop is not None and inspect.isawaitable(started):
            return self.loop.run_until_complete(started)
        return started.result(WAIT_TIMEOUT_S) if isinstance(started, Future) else started

    def call(self) -> None:
        self.run(self.request())

    def close(self) -> None:
        if self.loop is not None:
            self.close_loop()
        if self.subject is not None and inspect.iscoroutine(closing := self.subject.close()):
            asyncio.run(closing)

    def close_loop(self) -> None:
        assert self.loop is not None
        if not self.loop.is_closed():
            self.run(self.loop.shutdown_default_executor())
            self.loop.close()
