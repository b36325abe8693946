"""Under elections, cancellations, timeouts, signals, forks and ``close()``, the outcomes of ``apply()`` stay true.

Each result belongs to its caller, nothing is applied twice, the order holds, and no call hangs. Behind a slow state
machine, the lane causes no timeout that the session alone would not. For a longer run, set ZMQRAFT_CALL_SEEDS to a
number of seeds.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import threading
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.command import WAIT_TIMEOUT_S, free_ports
from support.process import program, run_process
from zmqraft import LogEntry, RequestTimeoutError, StateMachineBase
from zmqraft._accel import EXTENSIONS
from zmqraft.client.session.order import UpdateOrder
from zmqraft.protocol import new_request_id
from zmqraft.server.host import direct_calls
from zmqraft.server.runtime.peer import lifecycle_of

SECONDS = 4
SEEDS = range(int(os.environ.get("ZMQRAFT_CALL_SEEDS", "1")))
#: The number of steps by which the slow state machine is behind.
LAG = 2
#: Each of these closes the lane.
FAULTS = ["retry", "timeout", "unusual data", "election"]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("main_thread", ["loop", "calls"])
def test_outcomes_match_the_history(tmp_path: Path, main_thread: str, seed: int) -> None:
    arguments = map(str, [seed, SECONDS, main_thread, *free_ports(3)])
    run = run_process(sys.executable, program("random_calls"), *arguments, cwd=tmp_path, timeout=2 * WAIT_TIMEOUT_S)
    assert run.returncode == 0, run.stderr
    assert "Exception in callback" not in run.stderr
    counts = json.loads(run.stdout)
    assert not counts.get("failed children")
    assert counts["bytes"]
    assert counts["ClosedError"]
    assert bool(counts["direct"]) == EXTENSIONS


class Gated(StateMachineBase):
    """Applies one update for each permit, and returns its position."""

    def __init__(self) -> None:
        self.permits = threading.Semaphore(0)
        self.count = 0

    def apply(self, entry: LogEntry) -> bytes:
        self.permits.acquire()
        self.count += 1
        return b"%d" % self.count


class Unusual(bytes):
    """Valid data that only the session accepts."""


class Backlog:
    """A leader whose state machine stays `LAG` steps behind its log.

    A step ends only when its calls are in the log or have failed. So the speed of the machine does not matter, but a
    call that waits for the backlog before it is sent times out.
    """

    def __init__(self, peer: Any, machine: Gated, seed: int) -> None:
        self.peer = peer
        self.machine = machine
        self.random = random.Random(seed)
        self.calls: list[asyncio.Task[object]] = []
        self._own_ids: dict[bytes, bytes] = {}
        self._updates: list[bytes] = []
        self._step_ends = [0] * LAG
        self._permit_count = 0

    async def step(self, fault: str | None = None) -> None:
        """Make some calls around a fault, lengthen the backlog, and let the state machine do the oldest step."""
        self._begin(self._new_data(), new_request_id())
        await self._wait_for_log()
        self._begin_some()
        await self._inject(fault)
        self._begin_some()
        await self._wait_for_log()
        for _ in range(self.random.randrange(20)):
            self.peer.peer.submit(self._new_data(), timeout=None)
        await self._wait_for_log()
        self._step_ends.append(len(self._updates))
        while self._permit_count < self._step_ends[-1 - LAG]:
            self._permit_count += 1
            self.machine.permits.release()
        while self.machine.count < self._permit_count:
            await asyncio.sleep(0.001)

    async def _inject(self, fault: str | None) -> None:
        if fault == "retry":
            self._begin(*self.random.choice([*self._own_ids.items()]))
        elif fault == "unusual data":
            self._begin(Unusual(self._new_data()))
        elif fault == "timeout":
            await self._wait_for_log()  # An update that has timed out has no order.
            data = self._new_data()
            request_id = new_request_id()
            self._begin(data, request_id, timeout=0.01)
            await self.calls[-1]
            self.peer.peer.submit(data, request_id=request_id, timeout=None)  # It may not have been sent.
            await self._wait_for_log()
        elif fault == "election":
            await self._in_peer_thread(self._campaign)

    def _campaign(self) -> None:
        raft = self.peer.peer.engine.raft
        raft.step_down(time.monotonic(), "a test")
        raft.become_candidate(time.monotonic(), "a test")

    def _new_data(self) -> bytes:
        self._updates.append(b"update %d" % len(self._updates))
        return self._updates[-1]

    def _begin_some(self) -> None:
        for _ in range(self.random.choice([0, 1, 5, 30])):
            self._begin(self._new_data(), new_request_id() if self.random.random() < 0.3 else None)

    def _begin(self, data: bytes, request_id: bytes | None = None, timeout: float = WAIT_TIMEOUT_S) -> None:
        async def call() -> object:
            try:
                return await self.peer.apply(data, request_id=request_id, timeout=timeout)
            except RequestTimeoutError:
                return f"timeout after {timeout} s"

        if request_id is not None:
            self._own_ids[data] = request_id
        self.calls.append(asyncio.create_task(call()))

    @property
    def has_hung(self) -> bool:
        return any(call.done() and call.result() == f"timeout after {WAIT_TIMEOUT_S} s" for call in self.calls)

    async def _wait_for_log(self) -> None:
        while not self.has_hung and not await self._in_peer_thread(self._has_logged_all):
            await asyncio.sleep(0.001)

    def _has_logged_all(self) -> bool:
        log = self.peer.peer.engine.log
        logged = {entry.data for batch in log.batches(log.first_index, log.last_index) for entry in batch}
        return logged.issuperset(self._updates)

    async def _in_peer_thread(self, function: Any) -> Any:
        future: Future[Any] = Future()
        self.peer.peer.call_soon(lambda: future.set_result(function()))
        return await asyncio.wrap_future(future)


async def outcomes_behind_a_backlog(directory: Path, seed: int, *, has_lane: bool) -> list[object]:
    machine = Gated()
    async with zmqraft.asyncio.ZmqRaft.local(machine, directory) as peer, asyncio.timeout(2 * WAIT_TIMEOUT_S):
        peer._open_applies()
        direct: Any = peer._direct
        direct._progress = direct._progress._replace(stall_s=WAIT_TIMEOUT_S)
        if not has_lane:
            direct.lane.end()
        backlog = Backlog(peer, machine, seed)
        try:
            for fault in backlog.random.sample(FAULTS * 3, len(FAULTS) * 3):
                await backlog.step(fault)
                for _ in range(backlog.random.randrange(3 * LAG)):
                    await backlog.step()
            calls = [*backlog.calls]
            # The lane must recover although the backlog remains, so that the session is never idle.
            while has_lane and not backlog.has_hung and not (direct.lane.has_calls and not direct.lane.is_held):
                await backlog.step()
        finally:
            machine.permits.release(100_000)
        await asyncio.gather(*backlog.calls)
        assert bool(lifecycle_of(peer.peer).local_updates.direct_count) == has_lane
        return [call.result() for call in calls]


@pytest.mark.skipif(not EXTENSIONS, reason="the lane needs the commit loop")
@pytest.mark.parametrize("seed", SEEDS)
def test_backlog_causes_the_same_timeouts_as_without_a_lane(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(direct_calls, "_PAUSE_S", 0)
    monkeypatch.setattr(direct_calls, "_LONG_PAUSE_S", 0)
    # After a gap, the session itself waits for results before it sends more. Whether there is a gap depends on speed.
    monkeypatch.setattr(UpdateOrder, "halve_messages", lambda _: None)
    expected = asyncio.run(outcomes_behind_a_backlog(tmp_path / "session", seed, has_lane=False))
    assert [outcome for outcome in expected if not isinstance(outcome, bytes)] == ["timeout after 0.01 s"] * 3
    assert asyncio.run(outcomes_behind_a_backlog(tmp_path / "lane", seed, has_lane=True)) == expected
