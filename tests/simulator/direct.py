"""The direct paths of blocking and asyncio callers in virtual time. Only their waits and connections are replaced."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from simulator.driver import WAKE_UP_SECONDS
from simulator.runner import Process, SimulatedSignal
from zmqraft.asyncio.direct import LoopPath
from zmqraft.replicated.caller.call_queue import Call
from zmqraft.replicated.caller.direct import DIRECT_TIMEOUT, BlockingPath
from zmqraft.replicated.caller.session import CallSession
from zmqraft.replicated.messages import Position, Response, decode_response


class SimulatedBlockingPath(BlockingPath):
    def __init__(self, process: Process, driver: Any, session: CallSession) -> None:
        super().__init__(driver, session)
        self._process = process
        self._readable = SimulatedSignal(process)

    def _on_readable(self) -> None:
        self._readable.set()

    async def _exchange(self, call: Call, now: float) -> Response | None:
        frames: list[bytes] = []
        self._readable = readable = SimulatedSignal(self._process)
        self._send(call, now, lambda frame: (frames.append(frame), readable.set()))
        await readable.wait(now + DIRECT_TIMEOUT)
        # The session's thread may run before the caller's does.
        await self._process.sleep(self._process.random.choice(WAKE_UP_SECONDS))
        return decode_response(frames[:1]) if frames else self._receive()

    async def _await_local_copy(self, applied: Callable[[], Position], position: Position) -> bool:
        changed, deadline = SimulatedSignal(self._process), self._process.now() + DIRECT_TIMEOUT
        self._session.wake_caller = changed.set
        while not applied().covers(position) and await changed.wait(deadline):
            pass
        self._session.wake_caller = None
        return applied().covers(position)


class SimulatedLoopPath(LoopPath):
    def __init__(self, process: Process, driver: Any, session: CallSession) -> None:
        driver.loop = _EventLoop(process)
        super().__init__(driver, session)


class _EventLoop:
    def __init__(self, process: Process) -> None:
        self._process, self.time = process, process.now

    def call_at(self, when: float, callback: Callable[..., None], *arguments: object) -> object:
        self._process.call_at(when, partial(callback, *arguments))
        return object()

    def call_soon_threadsafe(self, callback: Callable[..., None], *arguments: object) -> None:
        self.call_at(self.time() + self._process.random.choice(WAKE_UP_SECONDS), callback, *arguments)
