"""Give the blocking clients the interface of the asyncio clients, so that the same tests run with both.

A test fails if it leaves tasks, threads or descriptors behind.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import stat
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from types import ModuleType
from typing import Any

import zmq

import zmqraft.asyncio
import zmqraft.client
from support.command import WAIT_TIMEOUT_S
from support.process import open_descriptors
from zmqraft.protocol.contexts import ClientContext, start_context

#: Synchronous methods that return a stream or another client.
_STREAMS = {"options", "request_entries"}
#: Other methods that are synchronous in asyncio too.
_SYNCHRONOUS = {"add_urls", "off", "on", "once", "set_urls"}
_END = object()


class Proxy:
    """Wrap a blocking client or stream. Its methods become coroutines that run in threads."""

    def __init__(self, target: Any) -> None:
        self._target = target

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        if name in _SYNCHRONOUS:
            return value
        if name == "batches":
            return lambda: _iterated(value)
        if name in _STREAMS:
            return lambda *args, **kwargs: Proxy(value(*args, **kwargs))
        return _coroutine_of(value) if callable(value) else value

    async def __aenter__(self) -> Proxy:
        await asyncio.to_thread(self._target.__enter__)
        return self

    async def __aexit__(self, *error: Any) -> None:
        await asyncio.to_thread(self._target.__exit__, *error)

    def __aiter__(self) -> Proxy:
        return self

    async def __anext__(self) -> Any:
        item = await asyncio.to_thread(next, self._target, _END)
        if item is _END:
            raise StopAsyncIteration
        return item


async def _iterated(make: Callable[[], Any]) -> AsyncIterator[Any]:
    iterator = make()
    while (item := await asyncio.to_thread(next, iterator, _END)) is not _END:
        yield item


def _coroutine_of(method: Callable[..., Any]) -> Callable[..., Coroutine[Any, Any, Any]]:
    async def call(*args: Any, **kwargs: Any) -> Any:
        result = await asyncio.to_thread(method, *args, **kwargs)
        return asyncio.wrap_future(result) if isinstance(result, Future) else result

    return call


class Clients:
    """The blocking or the asyncio client classes, as in ``clients.ZmqRaftClient(...)``."""

    def __init__(self, kind: str) -> None:
        self._module: ModuleType = zmqraft.client if kind == "blocking" else zmqraft.asyncio
        self._kind = kind

    def __getattr__(self, name: str) -> Callable[..., Any]:
        cls = getattr(self._module, name)
        return (lambda *args, **kwargs: Proxy(cls(*args, **kwargs))) if self._kind == "blocking" else cls

    def run(self, scenario: Coroutine[Any, Any, None], *, count_descriptors: bool = True) -> None:
        """Run a test, and fail if it leaves tasks, threads or descriptors behind."""
        with no_leaks(count_descriptors):
            asyncio.run(_without_leaked_tasks(scenario))


async def until(condition: Callable[[], object]) -> None:
    """Wait until a condition holds. `Clients.run` enforces the timeout."""
    while not condition():
        await asyncio.sleep(0.002)


async def _without_leaked_tasks(scenario: Coroutine[Any, Any, None]) -> None:
    errors: list[dict[str, Any]] = []
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda _, context: errors.append(context))
    # Each waiting call of a blocking client needs a thread.
    loop.set_default_executor(ThreadPoolExecutor(32))
    await asyncio.wait_for(scenario, 1.5 * WAIT_TIMEOUT_S)
    gc.collect()
    # Collected async generators are finalized in tasks of their own.
    for _ in range(3):
        await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}
    assert errors == []


@contextlib.contextmanager
def no_leaks(count_descriptors: bool = True) -> Any:
    """Fail if the block leaks client threads or, optionally, file descriptors."""
    # These open descriptors that stay open. Fake peers use pyzmq's shared context.
    start_context(zmq.Context.instance())
    start_context(ClientContext.instance())
    # A full collection takes longer than most tests, so let the later ones skip the objects that exist by now.
    gc.collect()
    gc.freeze()
    before = _descriptors()
    old_threads = threading.enumerate()
    yield
    gc.collect()
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    # ZeroMQ closes its sockets in the background.
    while (count_descriptors and _descriptors() > before) or _new_client_threads(old_threads):
        assert time.monotonic() < deadline, (before, _descriptors(), _new_client_threads(old_threads))
        time.sleep(0.002)


def _descriptors() -> int:
    """Return the number of open sockets and event descriptors. Files and pipes belong to peers."""
    # The event descriptors of Linux have no file type.
    return sum(stat.S_IFMT(status.st_mode) in (stat.S_IFSOCK, 0) for status in open_descriptors().values())


def _new_client_threads(old_threads: list[threading.Thread]) -> list[str]:
    """Ignore the old threads, so that one test's leak does not fail all later tests."""
    new_threads = [thread for thread in threading.enumerate() if thread not in old_threads]
    return [thread.name for thread in new_threads if thread.name.startswith("ZmqRaft")]
