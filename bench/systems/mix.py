"""A mix of calls, as an application makes them. Repeating one command would hide the cost of switching methods.

Of ten calls, seven are commands and three are queries. Two commands have an idempotency key, and one raises.
"""

from __future__ import annotations

import contextlib
import itertools
import uuid
from collections.abc import AsyncIterator, Awaitable, Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from bench.harness.cluster import Calls, Workload, serve_workloads
from bench.harness.loadgen import SECRET
from bench.harness.processes import BenchError
from bench.systems.zmqraft import Embedded, Member
from zmqraft import Replicated, Table, command, query
from zmqraft import asyncio as aio

_VISIT_LENGTH = 10
_PRICE = 50


class SeatTakenError(Exception):
    """Another user holds the seat."""


@dataclass
class Ticket:
    user: str
    price: int


class Theater(Replicated):
    def __init__(self) -> None:
        self.tickets: Table[str, Ticket] = Table()
        self.holds = 0

    @command
    def hold(self, seat: str, user: str) -> int:
        if seat in self.tickets:
            raise SeatTakenError(f"{seat} is taken")
        self.tickets[seat] = Ticket(user, _PRICE)
        self.holds += 1
        return _PRICE

    @command
    def discount(self, seat: str, amount: int) -> int:
        ticket = self.tickets[seat]
        ticket.price -= amount
        return ticket.price

    @command
    def release(self, seat: str) -> str:
        return self.tickets.pop(seat).user

    @query
    def ticket(self, seat: str) -> Ticket:
        return self.tickets[seat]

    @query
    def is_free(self, seat: str) -> bool:
        return seat not in self.tickets


#: A call, and its expected result or the class of its exception.
_Step = tuple[Awaitable[object], object]


async def _query(caller: aio.Peer | aio.Client, method: Any, seat: str) -> object:
    """Run a linearizable query."""
    if isinstance(caller, aio.Client):
        return await caller.query(method, seat)
    await caller.refresh()
    return method(seat)


def _visits(caller: aio.Peer | aio.Client, theater: Any) -> Iterator[_Step]:
    """Yield the calls for one seat. Nobody else uses that seat, so every result is known."""
    seat = uuid.uuid4().hex
    for number in itertools.count():
        yield caller.options(idempotency_key=f"{seat}/{number}/hold").apply(theater.hold, seat, "ada"), _PRICE
        yield _query(caller, theater.is_free, seat), False
        yield caller.apply(theater.discount, seat, 5), _PRICE - 5
        yield caller.apply(theater.hold, seat, "bob"), SeatTakenError
        yield caller.apply(theater.release, seat), "ada"
        yield _query(caller, theater.is_free, seat), True
        yield caller.apply(theater.hold, seat, "bob"), _PRICE
        yield caller.options(idempotency_key=f"{seat}/{number}/sale").apply(theater.discount, seat, 9), _PRICE - 9
        yield _query(caller, theater.ticket, seat), Ticket("bob", _PRICE - 9)
        yield caller.apply(theater.release, seat), "bob"


def mixed_calls(caller: aio.Peer | aio.Client, theater: Theater | type[Theater]) -> Calls:
    """Return operations whose ``put`` makes the next call of the mix, and checks its outcome.

    A peer takes its object, and a client the class.
    """

    async def call(_: str) -> None:
        if idle:
            steps = idle.pop()
        else:
            steps = _visits(caller, theater)
            # Concurrent callers would otherwise all call the same method at the same time.
            for step in itertools.islice(steps, next(head_starts)):
                await _check(*step)
        await _check(*next(steps))
        idle.append(steps)

    idle: list[Iterator[_Step]] = []
    head_starts = itertools.cycle(range(_VISIT_LENGTH))
    return Calls(call)


async def _check(call: Awaitable[object], expected: object) -> None:
    try:
        outcome = await call
    except SeatTakenError:
        outcome = SeatTakenError
    if outcome != expected:
        raise BenchError(f"a call of the mix resulted in {outcome!r} instead of {expected!r}")


class MixServer(Embedded):
    """Peers with a `Theater`, for an asyncio client."""

    def __init__(self) -> None:
        super().__init__(_run_peer)

    @contextlib.asynccontextmanager
    async def client(self, server: int) -> AsyncIterator[Calls]:
        async with aio.Client(self.urls, secret=SECRET, timeout=60) as client:
            yield mixed_calls(client, Theater)


class EmbeddedMix(MixServer):
    """Peers with a `Theater`, which run the workloads themselves."""

    def drive(self, server: int, workload: Workload, *arguments: object) -> Any:
        return self.servers[server].request((workload, *arguments))


async def _run_peer(connection: Connection, member: Member) -> None:
    async with member.async_peer(theater := Theater(), timeout=60) as peer:
        await serve_workloads(connection, mixed_calls(peer, theater))
