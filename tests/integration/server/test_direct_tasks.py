"""An ``await apply()`` on the leader skips the session, and its task cannot tell. See also test_direct_updates.py."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import zmqraft.asyncio
from support.apps.history import History
from support.command import WAIT_TIMEOUT_S
from support.process import run_program
from zmqraft import ClosedError, CommandError, OutcomeUnknownError
from zmqraft._accel import EXTENSIONS
from zmqraft.errors import LocalProtocolError
from zmqraft.protocol import new_request_id
from zmqraft.server.host import direct_calls
from zmqraft.server.runtime.peer import lifecycle_of

pytestmark = [pytest.mark.quick, pytest.mark.skipif(not EXTENSIONS, reason="the direct path needs the commit loop")]


class Unusual(bytes):
    """Valid data that only the session accepts."""


class Leader:
    def __init__(self, peer: Any, machine: History) -> None:
        self.peer = peer
        self.machine = machine
        self.local = lifecycle_of(peer.peer).local_updates
        peer._open_applies()
        self.lane = peer._direct.lane
        # A slow machine must not look like a stall.
        peer._direct._progress = peer._direct._progress._replace(stall_s=WAIT_TIMEOUT_S)

    @contextlib.contextmanager
    def stalled_peer(self) -> Iterator[None]:
        is_blocked = threading.Event()
        may_continue = threading.Event()

        def block() -> None:
            is_blocked.set()
            may_continue.wait(WAIT_TIMEOUT_S)

        self.peer.peer.call_soon(block)
        assert is_blocked.wait(WAIT_TIMEOUT_S)
        try:
            yield
        finally:
            may_continue.set()

    async def wait_for_commit(self, index: int) -> None:
        while self.peer.commit_index < index:
            await asyncio.sleep(0.001)

    async def wait_for_direct_count(self, count: int) -> None:
        """The applier counts the calls only after it has woken their tasks."""
        while self.local.direct_count != count:
            await asyncio.sleep(0.001)

    def begin(self, data: Any, **options: Any) -> asyncio.Task[bytes | None]:
        return asyncio.create_task(self.peer.apply(data, **{"timeout": WAIT_TIMEOUT_S} | options))


@contextlib.asynccontextmanager
async def leader_in(directory: Path) -> AsyncIterator[Leader]:
    machine = History()
    peer = zmqraft.asyncio.ZmqRaft.local(machine, directory)
    await peer.start(timeout=WAIT_TIMEOUT_S)
    try:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            yield Leader(peer, machine)
    finally:
        machine.may_apply.set()
        await peer.close()


def on_leader(test: Callable[[Leader], Any]) -> Callable[[Path], None]:
    def run(tmp_path: Path) -> None:
        async def main() -> None:
            async with leader_in(tmp_path) as leader:
                await test(leader)

        asyncio.run(main())

    return run


def positions(count: int) -> list[bytes]:
    return [b"%d" % position for position in range(1, count + 1)]


@pytest.fixture(autouse=True)
def _no_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_calls, "_PAUSE_S", 0)
    monkeypatch.setattr(direct_calls, "_LONG_PAUSE_S", 0)


@on_leader
async def test_calls_need_no_session(leader: Leader) -> None:
    updates = [bytes(size) for size in (1, 16, 300_000, 16_384)] * 5 + [b"small"] * 1100
    calls = [
        leader.begin(data, request_id=new_request_id() if at % 7 == 0 else None) for at, data in enumerate(updates)
    ]
    assert await asyncio.gather(*calls) == positions(len(updates))
    with pytest.raises(CommandError) as caught:
        await leader.peer.apply(b"invalid")
    assert caught.value.request_id == bytes.fromhex(str(caught.value))
    assert leader.machine.updates == updates
    await leader.wait_for_direct_count(len(updates) + 1)


@on_leader
async def test_calls_keep_their_order_between_the_lane_and_the_session(leader: Leader) -> None:
    calls = []
    for number in range(60):
        calls.append(leader.begin((Unusual if number % 10 == 3 else bytes)(b"%d" % number)))
        for _ in range(number % 4):
            await asyncio.sleep(0)
    assert await asyncio.gather(*calls) == positions(60)


@on_leader
async def test_lane_opens_while_the_session_is_busy(leader: Leader) -> None:
    leader.machine.may_apply.clear()
    index = leader.peer.commit_index
    with leader.stalled_peer():
        first = leader.begin(Unusual(b"first"))
        while not leader.peer._client.session.has_updates:
            await asyncio.sleep(0)
        second = leader.begin(b"second")
        await asyncio.sleep(0.01)
        assert leader.lane.is_held
    await leader.wait_for_commit(index + 2)  # The hold does not wait for the state machine.
    leader.machine.may_apply.set()
    assert await asyncio.gather(first, second) == positions(2)
    await leader.wait_for_direct_count(1)


@on_leader
async def test_answer_for_an_earlier_hold_does_not_release_the_lane(leader: Leader) -> None:
    direct = leader.peer._direct
    answers: list[Callable[[bool], None]] = []
    direct._progress = direct._progress._replace(ask_log=lambda _, answer: answers.append(answer))
    leader.machine.may_apply.clear()
    calls = []
    for _ in range(2):
        calls.append(leader.begin(Unusual(b"in the session")))
        await asyncio.sleep(0)
        while not leader.peer._client.applies.is_empty:
            await asyncio.sleep(0)
        calls.append(leader.begin(b"held"))
        await asyncio.sleep(0)
    outdated, current = answers
    outdated(True)
    await asyncio.sleep(0.01)
    assert leader.lane.is_held
    current(False)
    while len(answers) < 3:
        await asyncio.sleep(0.001)
    assert leader.lane.is_held
    leader.machine.may_apply.set()
    assert await asyncio.gather(*calls) == positions(4)


@on_leader
async def test_handover_resends_each_run_of_entries_as_one_batch(leader: Leader) -> None:
    """The leader would refuse a batch with another client's entry in between."""
    session = leader.peer._client.session
    while not session.ready or session.request_count:
        await asyncio.sleep(0.001)
    leader.machine.may_apply.clear()
    calls = []
    for _ in range(2):
        index = leader.peer.commit_index
        with leader.stalled_peer():
            calls += [leader.begin(b"update", request_id=each, timeout=None) for each in (new_request_id(), None)]
            calls += [leader.begin(b"update", request_id=new_request_id(), timeout=None) for _ in range(50)]
            await asyncio.sleep(0.01)
        await leader.wait_for_commit(index + 52)
        leader.peer.peer.submit(b"in between")
        await leader.wait_for_commit(index + 53)
    session_count = session._started_count
    leader.peer._direct.make_way()
    assert session._started_count == session_count + 2
    while not all(request.is_accepted for request in session._requests.values()):
        await asyncio.sleep(0.001)
    assert session.request_count == 2
    leader.machine.may_apply.set()
    assert await asyncio.gather(*calls) == positions(52) + positions(105)[53:]


def test_timestamps_follow_a_mocked_clock_as_in_the_session(tmp_path: Path) -> None:
    done = run_program("mocked_timestamps", cwd=tmp_path)
    assert done.stdout.splitlines() == ["freezegun: 0 0 0", "time-machine: 1 1 1"], done.stderr


@on_leader
async def test_calls_beyond_the_limit_wait_in_order(leader: Leader) -> None:
    count = leader.peer._client.requester.options.in_flight_max + 10
    assert await asyncio.gather(*(leader.begin(b"update") for _ in range(count))) == positions(count)
    assert leader.peer._client.requester.limit.count == 0


@on_leader
async def test_invalid_arguments_fail_only_their_own_call(leader: Leader) -> None:
    calls = [leader.begin(b"valid"), leader.begin(b""), leader.begin("text"), leader.begin(b"id", request_id=b"short")]
    result, *errors = await asyncio.gather(*calls, return_exceptions=True)
    assert result == b"1"
    assert [type(error) for error in errors] == [LocalProtocolError] * 3


@on_leader
async def test_call_that_is_cancelled_before_it_is_sent_has_no_effect(leader: Leader) -> None:
    calls = [leader.begin(data) for data in (b"first", b"cancelled", b"last")]
    asyncio.get_running_loop().call_soon(calls[1].cancel, "a reason")
    assert [await calls[0], await calls[2]] == positions(2)
    with pytest.raises(asyncio.CancelledError, match="a reason"):
        await calls[1]
    assert leader.machine.updates == [b"first", b"last"]


@on_leader
async def test_cancellation_takes_one_pass_of_the_loop(leader: Leader) -> None:
    leader.machine.may_apply.clear()
    call = leader.begin(b"update")
    await asyncio.sleep(0)
    call.cancel()
    await asyncio.sleep(0)
    assert call.cancelled()


@on_leader
async def test_timeout_has_the_id_that_makes_a_retry_safe(leader: Leader) -> None:
    while not leader.peer._client.session.ready:  # It connects although no call has needed it.
        await asyncio.sleep(0.001)
    leader.machine.may_apply.clear()
    patient = leader.begin(b"patient", timeout=None)
    with pytest.raises(OutcomeUnknownError) as caught:
        await leader.begin(b"hasty", timeout=0.01)
    assert caught.value.problem is None
    leader.machine.may_apply.set()
    assert [await patient, await leader.peer.apply(b"hasty", request_id=caught.value.request_id)] == positions(2)


@on_leader
async def test_timeout_does_not_make_later_calls_wait_for_the_state_machine(leader: Leader) -> None:
    session = leader.peer._client.session
    while not session.ready or session.request_count:
        await asyncio.sleep(0.001)
    leader.machine.may_apply.clear()
    patient = [leader.begin(b"before")]
    hasty = leader.begin(b"hasty", timeout=0.05)
    patient.append(leader.begin(b"after"))
    with pytest.raises(OutcomeUnknownError):
        await hasty
    while not all(request.is_accepted for request in session._requests.values()):
        await asyncio.sleep(0.001)
    index = leader.peer.commit_index
    patient.append(leader.begin(b"later"))
    await leader.wait_for_commit(index + 1)
    leader.machine.may_apply.set()
    assert await asyncio.gather(*patient) == [b"1", b"3", b"4"]


@on_leader
async def test_close_leaves_the_outcome_open(leader: Leader) -> None:
    leader.machine.may_apply.clear()
    call = leader.begin(b"update")
    await asyncio.sleep(0)
    leader.local.close()
    with pytest.raises(ClosedError, match="may or may not have been committed"):
        await call


@on_leader
async def test_task_keeps_its_context_and_the_lane_keeps_nothing(leader: Leader) -> None:
    class Value:
        pass

    variable: contextvars.ContextVar[Value] = contextvars.ContextVar("variable")

    async def call(value: Value) -> bool:
        variable.set(value)
        await leader.peer.apply(b"update")
        return variable.get() is value

    await leader.peer.apply(b"sets the timer")
    values = [Value() for _ in range(3)]
    references = [*map(weakref.ref, values)]
    assert await asyncio.gather(*map(call, values)) == [True] * 3
    del values
    await leader.peer.apply(b"later")
    gc.collect()
    assert [reference() for reference in references] == [None] * 3
