"""Concurrent calls of an asyncio peer's `read_index` share a request, but each keeps its own guarantees."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from support.command import WAIT_TIMEOUT_S
from zmqraft import ClosedError, RequestTimeoutError
from zmqraft.asyncio import StateMachineBase, ZmqRaft
from zmqraft.protocol import LogEntry
from zmqraft.server.host.local_updates import _LocalRead


class Gated(StateMachineBase):
    """Applies an update only once its gate is open."""

    def __init__(self) -> None:
        self.is_applying = asyncio.Event()
        self.gate = asyncio.Event()

    async def apply(self, entry: LogEntry) -> None:
        self.is_applying.set()
        await self.gate.wait()


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The requests for a read index that have started."""
    started: list[Any] = []
    monkeypatch.setattr(_LocalRead, "on_start", lambda request, _: started.append(request))
    return started


@contextlib.asynccontextmanager
async def lagging_peer(directory: Path) -> AsyncIterator[tuple[ZmqRaft, Gated]]:
    """Yield a peer with a committed update that its state machine has not finished, so that all reads wait."""
    machine = Gated()
    async with asyncio.timeout(WAIT_TIMEOUT_S), ZmqRaft.local(lambda: machine, directory) as peer:
        applying = asyncio.create_task(peer.apply(b"1"))
        await machine.is_applying.wait()
        try:
            yield peer, machine
        finally:
            machine.gate.set()
            await asyncio.gather(applying, return_exceptions=True)


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


def test_only_calls_that_precede_a_request_share_it(tmp_path: Path, requests: list[Any]) -> None:
    async def main() -> None:
        async with lagging_peer(tmp_path) as (peer, machine):
            requests.clear()
            early = asyncio.gather(*(peer.read_index(timeout=None) for _ in range(200)))
            await until(lambda: requests)
            late = asyncio.create_task(peer.read_index(timeout=None))
            await until(lambda: len(requests) == 2)
            assert not early.done()
            assert peer._open_client().requester.limit.count <= 1  # Only the update may hold capacity.
            before = peer.last_applied
            machine.gate.set()
            assert min(*await early, await late) > before
            assert len(requests) == 2

    asyncio.run(main())


def test_timeout_and_cancellation_end_only_their_own_call(tmp_path: Path, requests: list[Any]) -> None:
    async def main() -> None:
        async with lagging_peer(tmp_path) as (peer, machine):
            requests.clear()
            queued, sent, patient, hasty = (
                asyncio.create_task(peer.read_index(timeout=timeout)) for timeout in (None, None, None, 0.01)
            )
            await asyncio.sleep(0)
            queued.cancel()
            with pytest.raises(RequestTimeoutError):
                await hasty
            sent.cancel()
            await asyncio.wait([queued, sent])
            assert not patient.done()
            patient.cancel()
            await until(lambda: not any(request.live for request in requests))

            left, remaining = (asyncio.create_task(peer.read_index(timeout=None)) for _ in range(2))
            await until(lambda: requests[-1].live)
            left.cancel()
            before = peer.last_applied
            machine.gate.set()
            assert await remaining > before

    asyncio.run(main())


def test_close_fails_waiting_and_later_calls(tmp_path: Path, requests: list[Any]) -> None:
    async def main() -> None:
        async with lagging_peer(tmp_path) as (peer, _):
            requests.clear()
            reads = asyncio.gather(*(peer.read_index(timeout=None) for _ in range(3)), return_exceptions=True)
            await until(lambda: requests)
            # `close` would wait for the state machine, and opening its gate would complete the reads.
            peer._lifecycle.local_updates.close()
            assert [type(outcome) for outcome in await reads] == [ClosedError] * 3
        with pytest.raises(ClosedError, match="the peer is closed"):
            await peer.read_index()

    asyncio.run(main())
