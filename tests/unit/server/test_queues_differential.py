"""The compiled `ApplyQueue` must behave like its fallback. test_queues.py compares the two `CommandQueue` classes."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from random import Random

import pytest

from support.builds import BUILDS, COMPILED, PURE, build_module
from zmqraft.protocol import EntryBatch, EntryType, LogEntry

pytestmark = pytest.mark.skipif(COMPILED not in BUILDS, reason="needs the compiled modules")


def history(build: str, random: Random) -> Iterator[object]:
    """Use a queue at random, and yield all that can be observed."""
    queues = build_module("queues", build)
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


def test_apply_queues_of_both_builds_agree(seed: int) -> None:
    for run in range(10):
        pure, compiled = (history(build, Random(f"{seed} {run}")) for build in (PURE, COMPILED))
        for position, (expected, found) in enumerate(zip(pure, compiled, strict=True)):
            assert found == expected, f"observation {position} of run {run}"
