"""The queues between the peer's thread and the applier, the executor and the query worker, in both builds."""

from __future__ import annotations

import select
import sysconfig
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from support.builds import BUILDS, COMPILED, PURE, build_module
from support.process import run_program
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


def read_queue(queues: Any, count_max: int = 10, peer: Any = None) -> Any:
    return queues.ReadQueue(1, peer or queues.Wakeup(), (b"q", b"q-refresh"), (count_max, 3000, 100))


def add_read(reads: Any, message_id: bytes, key: bytes = b"key", header: bytes = b"q", body: bytes = b"") -> Any:
    """Add a read with the read number 5 and the index 7."""
    return reads.add((b"client of " + key, message_id, key, header, body), 5, 7, 1.0)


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


@pytest.mark.skipif(not sysconfig.get_config_var("Py_GIL_DISABLED"), reason="needs free-threaded Python")
def test_executor_is_replaced_while_another_thread_wakes_it(tmp_path: Path) -> None:
    done = run_program("replaced_executor", cwd=tmp_path)
    assert done.returncode == 0, done.stderr


def test_releases_reads_only_after_confirmation(queues: Any) -> None:
    reads = read_queue(queues)
    reads.answer_refreshes(b"at ")
    add_read(reads, b"query")
    add_read(reads, b"unanswered")
    add_read(reads, b"refresh", header=b"q-refresh")
    (serial, *request), _ = reads.take()
    assert request == [7, b"key", b"q", b"", 1.0]
    reads.answer(serial, b"reply")
    assert reads.release(4) == []
    assert [frames[1:] for frames in reads.release(5)] == [
        [b"query", b"reply"],
        [b"refresh", b"at \xcf" + (7).to_bytes(8, "big")],
    ]


def test_local_read_waits_for_its_stamp(queues: Any) -> None:
    """A confirmation from before its arrival does not count."""
    reads = read_queue(queues)
    reads.answer_refreshes(b"at ")
    reads.add_local(b"query", b"q", b"", 1.0)
    reads.add_local(b"refresh", b"q-refresh", b"", 1.0)
    assert (reads.has_unstamped, reads.take(), reads.release(100)) == (True, [], [])
    reads.stamp(5, 7)
    assert [request[1:] for request in reads.take()] == [(7, None, b"q", b"", 1.0)]
    assert (reads.has_unstamped, reads.release(4)) == (False, [])
    assert reads.release(5) == [[b"", b"refresh", b"at \xcf" + (7).to_bytes(8, "big")]]


@pytest.mark.parametrize(("count_max", "body"), [(2, b""), (10, bytes(1500))], ids=["count", "size"])
def test_limits_reads_per_key_and_in_total(queues: Any, count_max: int, body: bytes) -> None:
    reads, full = read_queue(queues, count_max), "too many pending calls"
    for key in (b"first", b"second"):
        reasons = [add_read(reads, message_id, key, body=body) for message_id in (b"a", b"a", b"b", b"c")]
        assert reasons == [None, "retransmitted call", None, full]
    assert add_read(reads, b"a", b"third") == full
    reads.add_local(b"local", b"q", b"", 1.0)
    reads.stamp(5, 7)
    assert [request[2] for request in reads.take()] == [b"first", b"first", b"second", b"second", None]


def test_withdraws_every_read_at_the_end_of_the_term(queues: Any) -> None:
    reads = read_queue(queues)
    reads.answer_refreshes(b"at ")
    add_read(reads, b"answered")
    add_read(reads, b"running")
    answered, running = (request[0] for request in reads.take())
    reads.answer(answered, bytes(100))
    add_read(reads, b"refresh", header=b"q-refresh")
    reads.add_local(b"local", b"q", b"", 1.0)
    assert reads.is_full
    assert [route[1] for route in reads.withdraw()] == [b"answered", b"running", b"refresh", b"local"]
    reads.answer(running, b"late")
    assert (reads.take(), reads.release(100), reads.is_full) == ([], [], False)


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


def read_history(queues: Any, random: Random) -> Iterator[object]:
    """Use a small `ReadQueue` as the peer's thread, the worker and local callers would, and yield all results."""
    wakes: set[str] = set()
    reads = read_queue(queues, 3, queues.Wakeup(partial(wakes.add, "peer")))
    reads.worker = queues.Wakeup(partial(wakes.add, "worker"))
    # The builds number the queries differently.
    serials: list[int] = []
    number = 1
    for step in range(300):
        action = random.choice(["add", "add", "add", "local", "stamp", "take", "answer", "answer", "release", "rare"])
        header, body = random.choice((b"q", b"q-refresh")), bytes(random.choice((0, 0, 900)))
        number += random.random() < 0.3
        if action == "add":
            key = random.choice((b"", b"a", b"b"))
            yield reads.add((b"client " + key, b"%d" % random.randrange(6), key, header, body), number, step, step)
        elif action == "local":
            reads.add_local(b"%d" % step, header, body, step)
        elif action == "stamp":
            reads.stamp(number, step)
        elif action == "take":
            queries = reads.take()
            serials += [query[0] for query in queries]
            yield [query[1:] for query in queries]
        elif action == "answer" and serials:
            reads.answer(serials.pop(random.randrange(len(serials))), random.choice((None, b"%d" % step, bytes(70))))
        elif action == "release":
            yield reads.release(number - random.randrange(3))
        elif action == "rare" and random.random() < 0.3:
            yield reads.withdraw() if random.random() < 0.3 else reads.answer_refreshes(b"%d" % step)
        yield action, reads.is_full, reads.has_unstamped, reads.accepts(header[random.randrange(2) :]), {*wakes}
        wakes.clear()


@pytest.mark.quick("apply_history-10-compiled", "command_history-100-compiled")
@pytest.mark.parametrize("build", [COMPILED])
@pytest.mark.parametrize(("history", "runs"), [(apply_history, 10), (command_history, 100), (read_history, 100)])
def test_both_builds_agree(
    build: str, history: Callable[[Any, Random], Iterator[object]], runs: int, seed: int
) -> None:
    for run in range(runs):
        pure, compiled = (history(build_module("queues", each), Random(f"{seed} {run}")) for each in (PURE, build))
        for position, (expected, found) in enumerate(zip(pure, compiled, strict=True)):
            assert found == expected, f"observation {position} of run {run}"
