"""What a node needs from its surroundings: threads, clocks and connections. The simulator has others, in virtual time.

The code that runs in the background of a node consists of coroutines. Here, each has its own thread, which it blocks
instead of suspending.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, Protocol, TypeVar

from zmqraft.client import ZmqRaftPeerClient
from zmqraft.client.io.driver import Signal
from zmqraft.client.io.io_thread import ThreadSignal
from zmqraft.client.io.waiting import run
from zmqraft.client.session.requests import ClusterInfo
from zmqraft.protocol import new_request_id
from zmqraft.protocol.keys import Keys
from zmqraft.server.runtime.local_updates import InternalClient, PrivateContext

__all__ = ["Connection", "Runner", "Task"]

_T = TypeVar("_T")


class Task(Protocol):
    """A coroutine that runs in the background."""

    def is_alive(self) -> bool: ...
    def join(self) -> None: ...


class Connection(Protocol):
    """A client of the log, for the leader or for one peer."""

    def submit_update(
        self, data: bytes, *, request_id: bytes | None = None, timeout: float | None = None
    ) -> Future[int]: ...
    def submit_read_index(self, *, timeout: float | None = None) -> Future[int]: ...
    def submit_message(
        self, message_type: bytes, *frames: bytes, timeout: float | None = None
    ) -> Future[list[bytes]]: ...
    def submit_config(self, *, timeout: float | None = None) -> Future[ClusterInfo]: ...
    def close(self) -> None: ...


class Runner(ABC):
    """Decides in which thread the objects are used."""

    now = staticmethod(time.monotonic)
    wall_seconds = staticmethod(time.time)
    new_request_id = staticmethod(new_request_id)
    #: The keys of this program, if connections are encrypted.
    keys: Keys | None = None
    #: See `Settings.local_urls`.
    local_urls: Mapping[str, str] = {}

    @abstractmethod
    def run(self, steps: Iterator[None]) -> None:
        """Exhaust an iterator, and return then. Whenever it yields, the program may read the objects."""

    @abstractmethod
    def call_soon(self, function: Callable[[], None]) -> None:
        """Call a function between two steps. From any thread."""

    def after_ready(self, function: Callable[[], None]) -> None:
        """Call a function after the coroutines that are ready, if the program has any. It can then act for all."""
        function()

    def start(self, name: str, coroutine: Coroutine[Any, Any, None]) -> Task:
        """Run a coroutine in the background. It may only await what comes from this runner."""
        thread = threading.Thread(target=run, args=(coroutine,), name=name, daemon=True)
        thread.start()
        return thread

    def new_signal(self) -> Signal:
        """Return a signal for one task."""
        return ThreadSignal(lambda: None)

    async def result(self, future: Future[_T]) -> _T:
        """Wait for a future, and return its result or raise its exception."""
        return future.result()

    def connect(self, url: str, secret: bytes) -> Connection:
        """Return a client of one peer."""
        return ZmqRaftPeerClient(url, secret=secret, keys=self.keys, context=PrivateContext.instance())

    def connect_to_leader(self, peers: Mapping[str, str], secret: bytes) -> Connection:
        """Return a client of a cluster."""
        return InternalClient(peers.items(), self.local_urls, secret=secret, keys=self.keys)
