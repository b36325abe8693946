"""The queues between the peer's thread and the applier and the executor, in both builds."""

from __future__ import annotations

import select
from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Any

import pytest

from support.builds import BUILDS, COMPILED, PURE, build_module
from zmqraft.constants import REQUEST_ID_NONE
from zmqraft.protocol import EntryBatch, EntryType, LogEntry


@pytest.fixture(params=BUILDS)
def queues(request: pytest.FixtureRequest) -> Any:
    return build_module("queues", request.param)


def batch(index: int) -> EntryBatch:
    return EntryBatch.from_entries([LogEntry(index, 1, EntryType.STATE, REQUEST_ID_NONE, b"data")])


def add(commands: Any, message_id: bytes, body: bytes = b"") -> str | None:
    reason: str | None = commands.add(b"client", message_id, b"key", b"h", body, 1.0)
    return reason


def test_wakeup_descriptor_is_readable_while_set(queues: Any) -> None:
    wakeup = queues.Wakeup()
    descriptor = wakeup.fileno()
    for _ in range(2):
        assert not select.select([descriptor], [], [], 0)[0]
        wakeup.set()
        wakeup.set()
        assert select.select([descriptor], [], [], 0)[0]
        wakeup.clear()
    wakeup.close()
    wakeup.set()


def test_joins_batches_up_to_a_function_or_the_size_limit(queues: Any) -> None:
    jobs = queues.ApplyQueue(0, queues.Wakeup(), queues.Wakeup())
    for job in (batch(1), batch(2), batch(3), print, batch(4)):
        jobs.put(job)
    taken = [jobs.take(2 * batch(1).size) for _ in range(5)]
    indexes = [[entry.index for entry in job] if isinstance(job, EntryBatch) else job for job in taken]
    assert indexes == [[1, 2], [3], print, [4], None]
    assert jobs.size > 0
    jobs.finish(4)
    assert (jobs.size, jobs.applied_index) == (0, 4)


def test_releases_reply_at_commit(queues: Any) -> None:
    commands = queues.CommandQueue(1, queues.Wakeup(), 10, 10_000)
    assert [add(commands, b"a"), add(commands, b"a")] == [None, "retransmitted call"]
    assert commands.take(0) == [(0, b"key", b"h", b"", 1.0)]
    assert commands.propose(0, [b"entry"], [b"2"], [(0, b"reply")])
    assert commands.release(100) == []
    assert commands.next_proposal() == ([b"entry"], [b"2"])
    commands.accept(7)
    assert commands.release(6) == []
    assert commands.release(7) == [[b"client", b"a", b"reply\xcf" + (7).to_bytes(8, "big")]]
    assert commands.take_indexes() == [7]


def test_next_generation_takes_refused_requests_again(queues: Any) -> None:
    commands = queues.CommandQueue(1, queues.Wakeup(), 10, 10_000)
    for number, message_id in enumerate((b"accepted", b"refused")):
        add(commands, message_id)
        commands.take(0)
        commands.propose(0, [b"entry"], [], [(number, b"reply")])
    commands.accept(7)
    commands.refuse()
    assert commands.next_proposal() is None
    assert not commands.propose(0, [b"entry"], [], [])
    assert commands.take(0) == []
    assert [request[0] for request in commands.take(1)] == [1]
    assert [frames[1] for frames in commands.release(100)] == [b"accepted"]


def apply_history(queues: Any, random: Random) -> Iterator[object]:
    """Use an `ApplyQueue` at random, and yield all that can be observed."""
    wakes: list[str] = []
    queue = queues.ApplyQueue(7, *(queues.Wakeup(partial(wakes.append, name)) for name in ("applier", "peer")))
    index = 8
    for step in range(1000):
        action = random.choice(("entries", "entries", "entries", "function", "take", "take", "take", "finish"))
        if action == "entries":
            entries = [
                LogEntry(each, 1, EntryType.STATE, random.randbytes(12), random.randbytes(random.choice((1, 20, 300))))
                for each in range(index, index + random.randint(1, 4))
            ]
            queue.put(EntryBatch.from_entries(entries))
            index += len(entries)
        elif action == "function":
            queue.put(partial(int, step))
            index += random.choice((0, 100))
        elif action == "take":
            job = queue.take(random.choice((0, 42, 80, 500, 1 << 20)))
            yield [*job] if isinstance(job, EntryBatch) else job and job()
        else:
            queue.finish(step)
        yield action, queue.size, queue.applied_index, [*wakes]
        wakes.clear()


def command_history(queues: Any, random: Random) -> Iterator[object]:
    """Use a small `CommandQueue` as the peer's thread and the executor would, and yield all results."""
    commands = queues.CommandQueue(1, queues.Wakeup(), 5, 1000)
    taken: list[int] = []
    index = 0
    for step in range(300):
        action = random.choice(["add", "add", "take", "propose", "accept", "release", "discard", "refuse"])
        if action == "add":
            yield add(commands, b"%d" % random.randrange(12), bytes(random.randrange(300)))
        elif action == "take":
            yield (requests := commands.take(commands.generation))
            taken += [request[0] for request in requests]
        elif action == "propose":
            count = random.randrange(3)
            replies, taken = [(number, b"%d" % step) for number in taken[:count]], taken[count:]
            yield commands.propose(commands.generation, [b"%d" % step], [], replies)
        elif action == "accept" and (proposal := commands.next_proposal()) is not None:
            commands.accept(index := index + 1)
            yield proposal, commands.take_indexes()
        elif action == "release":
            yield commands.release(index - random.randrange(2))
        elif action == "discard" and taken:
            commands.discard(taken.pop(random.randrange(len(taken))))
        elif action == "refuse" and random.random() < 0.3:
            commands.refuse()
            taken.clear()
            if random.random() < 0.5:
                yield commands.withdraw(keeps_accepted=random.random() < 0.5)


@pytest.mark.parametrize("build", [COMPILED])
@pytest.mark.parametrize(("history", "runs"), [(apply_history, 10), (command_history, 100)])
def test_both_builds_agree(
    build: str, history: Callable[[Any, Random], Iterator[object]], runs: int, seed: int
) -> None:
    for run in range(runs):
        pure, compiled = (history(build_module("queues", each), Random(f"{seed} {run}")) for each in (PURE, build))
        for position, (expected, found) in enumerate(zip(pure, compiled, strict=True)):
            assert found == expected, f"observation {position} of run {run}"
