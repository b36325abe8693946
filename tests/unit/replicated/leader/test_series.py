"""The calls of a batch share their bookkeeping, but must behave like single calls, which are the oracle here."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cache
from queue import SimpleQueue
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from support.command import WAIT_TIMEOUT_S
from support.virtual.executors import WRITER, Leader
from zmqraft import Replicated, Table, command, query
from zmqraft.protocol.keys import Caller, KeyRole
from zmqraft.replicated.leader import sessions
from zmqraft.replicated.leader.executor import PendingRequest
from zmqraft.replicated.leader.reads import ReadWorker
from zmqraft.replicated.leader.round import state_size
from zmqraft.replicated.leader.worker import Aborted, Steps, TimedCall
from zmqraft.replicated.messages import DROP, Commands, Invocation, OpenSession
from zmqraft.replicated.store.records import Store

SEEDS = [*range(2), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 24))]


class CallThread(threading.Thread):
    """Runs a `TimedCall`. If that hangs, it is aborted, and the thread continues once it is released."""

    def __init__(self, function: Callable[[], Any]) -> None:
        super().__init__(target=lambda: self.endings.put(function()), daemon=True)
        self.endings: SimpleQueue[Any] = SimpleQueue()
        self._released = threading.Event()
        self.start()

    def hang(self) -> None:
        self.endings.put(Aborted(""))
        assert self._released.wait(WAIT_TIMEOUT_S)

    def finish(self) -> None:
        self._released.set()
        self.join(WAIT_TIMEOUT_S)
        assert not self.is_alive()


def drive(steps: Steps[Any], random: Random) -> Any:
    """Run steps until they end or are idle. An abandoned thread ignores its interrupt, and continues at any time."""
    threads: list[CallThread] = []
    try:
        step = next(steps)
        while isinstance(step, TimedCall):
            threads.append(CallThread(step.function))
            ending = threads[-1].endings.get(timeout=WAIT_TIMEOUT_S)
            for thread in threads[:-1]:
                if random.random() < 0.3:
                    thread.finish()
            step = steps.send(ending)
    except StopIteration as stop:
        return stop.value
    finally:
        for thread in threads:
            thread.finish()


def end_with(fate: str) -> None:
    if fate == "raise":
        raise ValueError("refused")
    if fate == "bug":
        len(None)  # type: ignore[arg-type]
    if fate == "hang":
        thread = threading.current_thread()
        assert isinstance(thread, CallThread)
        thread.hang()


class Shelf(Replicated):
    def __init__(self) -> None:
        self.items: Table[int, list[int]] = Table()
        self.recent = [0]

    @command
    def put(self, item: int, fate: str) -> tuple[int, int]:
        self.items.setdefault(item, []).append(self.revision)
        self.recent = [self.recent[-1], item]
        end_with(fate)
        return self.revision, len(self.items)

    @command
    def remove(self, item: int, fate: str) -> list[int] | None:
        removed = self.items.pop(item, None)
        end_with(fate)
        return removed

    @command
    def put_later(self, item: int, fate: str) -> None:
        self.call_later(60, self.put, item, "return")  # Unlike the other writes, a timer is written at once.
        end_with(fate)

    @query
    def get(self, item: int, fate: str) -> Any:
        end_with(fate)
        return self.items.get(item), self.recent

    @query
    def count(self, item: int, fate: str) -> int:
        end_with(fate)
        return len(self.items)

    @query
    def modify(self, item: int, fate: str) -> None:
        self.items.get(item, self.recent).append(item)
        end_with(fate)


class NewShelf(Shelf):
    version = 2

    def upgrade(self, old_version: int) -> None:
        pass

    @command
    def clear(self, item: int, fate: str) -> None:
        self.items.clear()


class Tally(Replicated):
    """Has the method names of a `Shelf`, but other attributes."""

    def __init__(self) -> None:
        self.total = 0

    @command
    def put(self, item: int, fate: str) -> int:
        self.total += item
        end_with(fate)
        return self.total

    @query
    def get(self, item: int, fate: str) -> int:
        end_with(fate)
        return self.total


def objects(shelf: type[Shelf]) -> dict[str, Any]:
    return {"left": shelf(), "right": Shelf(), "tally": Tally()}


@cache
def caller_with(shelf: type[Shelf]) -> tuple[Leader, dict[str, Any]]:
    """Return a leader that encodes calls with one version of the code, and its objects."""
    return Leader(instances := objects(shelf)), instances


@cache
def first_store(shelf: type[Shelf]) -> Store:
    """Return a state with some items, and with an object that no code has anymore."""
    leader = Leader(instances := objects(shelf) | {"unused": Tally()})
    for item in range(4):
        leader.apply(instances["left"].put, item, "return")
    return leader.store


def random_calls(random: Random, kind: str) -> list[Invocation]:
    """Return ``commands`` or ``queries`` from two versions of the code. Some repeat the method of the previous one."""
    calls: list[Invocation] = []
    while len(calls) < 40:
        caller, instances = caller_with(random.choice([Shelf, NewShelf]))
        targets = getattr(caller.services.catalog, kind)
        name = random.choice([name for name in targets if name.partition(".")[0] in instances])
        root, _, method = name.partition(".")
        definition = targets[name].definition
        for _ in range(random.choice([1, 1, 1, 3])):
            fate = random.choices(["return", "raise", "bug", "hang"], weights=[16, 2, 1, 1])[0]
            if kind == "commands" and random.random() < 0.3:
                # There are few keys and arguments, so a key recurs with the same call, and with others.
                key = f"{random.choice([name, name, 'any'])} {random.randrange(2)}"
                calls.append(caller.invocation(getattr(instances[root], method), 1, fate, key=key))
            else:
                arguments = definition.codec.encode({"item": random.randrange(6), "fate": fate})
                calls.append((name, None, arguments, definition.code))
    other_name = DROP if kind == "commands" else ""  # A query without a name is a refresh.
    calls.insert(random.randrange(len(calls)), (other_name, None, b"unused", b""))
    return calls


def counters(leader: Leader) -> object:
    status = leader.services.invoker.status()
    return status["commands"], status["queryCalls"], sorted(map(str, status["incidents"]))


def run_commands(leader: Leader, batches: list[list[Invocation]], caller: Caller, random: Random) -> dict[str, Any]:
    """Run batches in one round, because the usage of the quota is measured once per round. Return all their effects."""
    _, session_id = leader.request(OpenSession(), caller)
    for number, calls in enumerate(batches, start=1):
        leader.executor.inbox.append(PendingRequest(Commands(session_id, number, None, calls), caller, None, print, 0))
    drive(leader._steps, random)
    spaces = leader.store.spaces
    return {
        "results": [result for _, _, results in leader.proposals[-1].responses for result in results],
        "revision": leader.store.revision,
        "log": leader.transactions(),
        "state": {name: ([*space.items()], space[2:]) for name, space in spaces.items() if name != sessions.SESSIONS},
        "counters": counters(leader),
    }


@pytest.mark.parametrize("seed", SEEDS)
def test_batch_of_commands_equals_single_calls(seed: int) -> None:
    random = Random(seed)
    shelf = random.choice([Shelf, NewShelf])
    store = first_store(shelf)
    usage = [0.01, 0.01, 0.01, 0.85, 0.95, 1.1][seed % 6]
    limits: dict[str, Any] = {"state_size": int(state_size(store.spaces) / usage)}
    if seed % 4 == 1:
        limits["idempotency_size"] = 400
    caller = random.choice([WRITER, WRITER._replace(role=KeyRole.ADMIN)])
    batched, single = (Leader(objects(shelf), store, **limits) for _ in range(2))
    for _ in range(3):
        calls = random_calls(random, "commands")
        expected = run_commands(single, [[call] for call in calls], caller, random)
        assert len(expected["results"]) == len(calls)
        assert run_commands(batched, [calls], caller, random) == expected


def run_queries(leader: Leader, calls: list[Invocation], random: Random) -> list[bytes]:
    worker: Any = object.__new__(ReadWorker)
    worker._leadership = SimpleNamespace(
        services=leader.services, clock=leader.clock, members=["a"], read_time=leader.wall_seconds
    )
    queries = SimpleNamespace(calls=calls)
    state = SimpleNamespace(store=leader.store, position=None)
    return [*drive(worker._run_queries(queries, state), random).value]


@pytest.mark.parametrize("seed", SEEDS)
def test_batch_of_queries_equals_single_calls(seed: int) -> None:
    random = Random(seed)
    shelf = random.choice([Shelf, NewShelf])
    batched, single = (Leader(objects(shelf), first_store(shelf)) for _ in range(2))
    calls = random_calls(random, "queries")
    expected = [result for call in calls for result in run_queries(single, [call], random)]
    assert len(expected) == len(calls)
    assert run_queries(batched, calls, random) == expected
    assert counters(batched) == counters(single)
