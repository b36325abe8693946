"""A call waits without a real future, but its task must not notice, in any kind of event loop."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from support.clusters.recording_peer import recording_peer
from support.network.fake_peers import numbers
from zmqraft.errors import CommandError

Apply = Callable[[bytes], Coroutine[Any, Any, bytes | None]]

_DATA: ContextVar[bytes] = ContextVar("data")


@pytest.fixture(scope="module", params=["asyncio", "eager", "uvloop"])
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    loop_factory = pytest.importorskip("uvloop").new_event_loop if request.param == "uvloop" else None
    errors: list[dict[str, Any]] = []
    with asyncio.Runner(loop_factory=loop_factory) as opened:
        loop = opened.get_loop()
        loop.set_exception_handler(lambda _, context: errors.append(context))
        if request.param == "eager":
            loop.set_task_factory(getattr(asyncio, "eager_task_factory", None) or pytest.skip("needs Python 3.12"))
        yield opened
    assert errors == []


@pytest.fixture
def cluster(runner: asyncio.Runner, tmp_path: Path) -> Iterator[Any]:
    manager = recording_peer(tmp_path)
    yield runner.run(manager.__aenter__())
    runner.run(manager.__aexit__(None, None, None))


@pytest.fixture(params=["peer", "client"])
def apply(request: pytest.FixtureRequest, runner: asyncio.Runner, cluster: Any) -> Iterator[Apply]:
    """The method of a caller that has the capacity for 8 calls, all of which must be free in the end."""
    peer, client, _ = cluster
    caller = peer if request.param == "peer" else client
    runner.run(caller.apply(b"first"))
    limit = caller._applies._requester.limit
    limit._count_max = 8
    yield caller.apply
    assert runner.run(caller.apply(b"last")) == b"last"
    assert (limit.count, limit.size) == (0, 0)


def test_tasks_keep_their_context_and_order(runner: asyncio.Runner, apply: Apply, cluster: Any) -> None:
    called = [b"first"]

    async def call(data: bytes, group: asyncio.TaskGroup) -> None:
        _DATA.set(data)
        task = asyncio.current_task()
        called.append(data)
        assert await apply(data) == _DATA.get() == data
        assert asyncio.current_task() is task
        if len(data) < 4:
            group.create_task(call(data + b"+", group))

    async def scenario() -> None:
        async with asyncio.TaskGroup() as group:
            for data in numbers(12):
                group.create_task(call(data, group))

    runner.run(scenario())
    _, _, applied = cluster
    assert applied == called


def test_cancellation_ends_only_its_own_call(runner: asyncio.Runner, apply: Apply) -> None:
    async def call(data: bytes) -> bytes | None:
        task = asyncio.current_task()
        assert task is not None
        if int(data) % 3 == 1:
            task.cancel("enough")
        elif int(data) % 3 == 2:
            task.cancel("enough")
            task.get_loop().call_soon(task.cancel, "again")
        return await apply(data)

    async def scenario() -> None:
        tasks = [asyncio.create_task(call(data)) for data in numbers(12)]
        await asyncio.wait(tasks)
        assert [task.result() for task in tasks if not task.cancelled()] == numbers(12)[::3]
        with pytest.raises(asyncio.CancelledError, match="enough"):
            tasks[1].result()

    runner.run(scenario())


def test_timeout(runner: asyncio.Runner, apply: Apply) -> None:
    async def scenario() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await apply(b"hasty")
        assert await apply(b"patient") == b"patient"

    runner.run(scenario())


def test_failure_cancels_its_task_group(runner: asyncio.Runner, apply: Apply) -> None:
    async def repeat(data: bytes) -> None:
        while True:
            await apply(data)

    async def scenario() -> None:
        async with asyncio.TaskGroup() as group:
            for data in [b"bad", *numbers(12)]:
                group.create_task(repeat(data))

    with pytest.raises(ExceptionGroup) as caught:
        runner.run(scenario())
    assert [*map(type, caught.value.exceptions)] == [CommandError]


def test_task_can_cancel_or_interrupt_the_others_of_its_batch(runner: asyncio.Runner, apply: Apply) -> None:
    async def interrupt() -> None:
        await apply(b"interrupts")
        cancelled.cancel()
        raise SystemExit

    loop = runner.get_loop()
    interrupting = loop.create_task(interrupt())
    cancelled = loop.create_task(apply(b"cancelled"))
    survivor = loop.create_task(apply(b"survives"))
    with pytest.raises(SystemExit):
        loop.run_forever()
    assert loop.run_until_complete(survivor) == b"survives"
    assert cancelled.cancelled()
    assert isinstance(interrupting.exception(), SystemExit)


def test_error_is_freed_without_the_garbage_collector(runner: asyncio.Runner, apply: Apply) -> None:
    async def fail() -> weakref.ref[CommandError]:
        try:
            await apply(b"bad")
        except CommandError as error:
            return weakref.ref(error)
        raise AssertionError("the update has succeeded")

    gc.disable()
    try:
        assert runner.run(fail())() is None
    finally:
        gc.enable()
