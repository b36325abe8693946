"""The API of replicated objects in a simulated process, which has neither threads nor an event loop."""

from __future__ import annotations

import copy
import functools
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, cast

from simulator import app_v1, app_v2
from simulator.cluster import SECRET
from simulator.direct import SimulatedBlockingPath, SimulatedLoopPath
from simulator.runner import Process, SimulatedSignal
from zmqraft import JobQueue
from zmqraft.errors import (
    CommandError,
    DiskFullError,
    ReplicaFailedError,
    RequestTimeoutError,
)
from zmqraft.replicated.agent.agent import Agent
from zmqraft.replicated.agent.hosting import catalog_of
from zmqraft.replicated.caller.call_queue import Call
from zmqraft.replicated.caller.calls import Channel
from zmqraft.replicated.client import ClientBase
from zmqraft.replicated.locks import LockingBase
from zmqraft.replicated.peer import PeerBase
from zmqraft.replicated.store.catalog import Catalog
from zmqraft.replicated.store.codec import Codec
from zmqraft.replicated.store.schema import encode_code

#: The application's classes, by code version.
CODE: Final[dict[int, type[app_v1.Bank]]] = {cls.CODE: cls for cls in (app_v1.Bank, app_v2.Bank, app_v2.UpgradedBank)}
LATEST: Final = max(CODE)
#: The errors which promise that a call has changed nothing, unless they are an `OutcomeUnknownError`.
REFUSALS: Final = (CommandError, DiskFullError, ReplicaFailedError, RequestTimeoutError)


@functools.cache
def shared_catalog(code: int) -> Catalog:
    """Return the catalog of a code version. No peer may adopt its instances."""
    return catalog_of(
        {"Bank": CODE[code](), "JobQueue": JobQueue()}, app_v1.VALUE_TYPES if code == 1 else [app_v2.Account]
    )


def new_catalog(code: int) -> Catalog:
    """Return a catalog with new instances. The rest is shared, because it takes milliseconds to build."""
    catalog = copy.copy(shared_catalog(code))
    catalog.instances = {path: type(instance)() for path, instance in catalog.instances.items()}
    return catalog


class _ChannelDriver:
    """Makes a `ChannelDriver` of a simulated driver."""

    #: The simulator suspends even the callers that would block.
    is_blocking = False
    has_tasks = False

    def __init__(self, process: Process, channel: Channel, *, has_blocking_path: bool) -> None:
        self._process, self._driver, self._session = process, channel.driver, channel.session
        path_type = SimulatedBlockingPath if has_blocking_path else SimulatedLoopPath
        self.direct_path = path_type(process, channel.driver, channel.session)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._driver, name)

    async def send(self, call: Call) -> Any:
        """See `CallThread.send` and `CallDriver.send`."""
        future: Future[Any] = Future()
        call.sink, signal, path = future, self.new_signal(), self.direct_path
        future.add_done_callback(lambda _: signal.set())
        if isinstance(path, SimulatedBlockingPath):
            if isinstance(outcome := await path.run(call), bytes):
                return outcome
            self._driver.call(outcome)
        elif not path.start(call):
            self._driver.call(partial(self._session.submit, call))
        await signal.wait()
        return future.result()

    def new_signal(self) -> SimulatedSignal:
        return SimulatedSignal(self._process)


class _Caller(LockingBase):
    process: Process

    def _add_direct_path(self, is_blocking: bool) -> None:
        self._channel.driver = driver = _ChannelDriver(self.process, self._channel, has_blocking_path=is_blocking)
        self.direct_path = driver.direct_path


class SimulatedObjectPeer(PeerBase, _Caller):
    """Like the blocking `Peer` and `Observer`."""

    def __init__(self, process: Process, agent: Agent) -> None:
        self.process = process
        self._attach(agent, False, None)
        agent.claim_start()
        self._channel.open(cast(Any, process.start_driver(self._channel.session)))
        self._add_direct_path(is_blocking=not self._is_stepwise)


class StepwiseObjectPeer(SimulatedObjectPeer):
    """Like the asyncio versions."""

    _is_stepwise = True


class SimulatedObjectClient(ClientBase, _Caller):
    """Like `Client`."""

    def __init__(self, process: Process, peers: Mapping[str, str]) -> None:
        self.process = process
        self._driver_type = lambda session, _options: cast(Any, process.start_driver(session))
        super().__init__(peers, secret=SECRET)
        self._object, self._channel.random = "Bank", process.random
        self._add_direct_path(is_blocking=process.random.random() < 0.5)

    def _locate(self, owner: type[Any]) -> tuple[str, Codec, bytes]:
        definition = shared_catalog(getattr(owner, "CODE", LATEST)).definitions[self._object]
        return definition.name, definition.codec, encode_code(owner.version, definition.codec)


@dataclass(eq=False)
class Application:
    """A process that runs the application."""

    process: Process
    code: int
    #: The peer or client, and the instance or the class whose commands it calls.
    caller: Any
    bank: Any
    agent: Agent | None
    #: The number of events that local reads must include, or None while they may show a discarded history.
    seen: int | None = 0
    #: The number of operations in flight.
    pending: int = 0

    def spawn(self, operation: Callable[[Application], Awaitable[object]]) -> None:
        """Start an operation, which must end once the cluster is healthy."""

        async def run() -> None:
            await operation(self)
            self.pending -= 1

        self.pending += 1
        self.process.spawn(run())

    def note(self, text: str) -> None:
        """Add an event to the trace."""
        cluster = self.process.cluster
        cluster.trace.note(cluster.now, f"{self.process.name}: {text}")
