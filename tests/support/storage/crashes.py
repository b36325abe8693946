"""Enumerate the disk states that a crash can leave.

The machine stops at each mutating call. If only the process is killed, all writes survive, plus a prefix of the current
one. If power fails, any subset of the unsynced changes survives: 512-byte sectors, file sizes and directory updates. If
there are too many subsets, a seed selects a sample.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from copy import deepcopy
from itertools import combinations
from random import Random
from typing import Any

from simulator.disk import PowerCut, SimulatedDisk, Unsynced
from support.storage.file_systems import ProbeFileSystem
from zmqraft.storage import FileSystem

#: Up to this many unsynced changes, every subset of them is tried, if the run is long enough.
EXHAUSTIVE_MAX = 12
#: A run with this many states is always long enough.
LONG = 5000
#: Setup, the workload that crashes, a factory for its oracle, and a check of the disk after the crash.
Scenario = tuple[
    Callable[[SimulatedDisk, Any], SimulatedDisk | None],
    Callable[[FileSystem, Any], None],
    Callable[[], Any],
    Callable[[SimulatedDisk, Any], None],
]


class Crashes:
    """Yields about ``states`` disks left by crashes in a workload, each with the oracle at the time of the crash.

    The setup step never crashes.
    """

    def __init__(self, scenario: Scenario, states: int, seed: int) -> None:
        self.prepare, self.workload, self.oracle, _ = scenario
        self.random = Random(seed)
        self.states = states

    def run(self, number: int | None) -> tuple[SimulatedDisk, ProbeFileSystem, Any]:
        """Run the workload, and stop the machine at call ``number``. The disk keeps its unsynced changes."""
        disk, oracle = SimulatedDisk(), self.oracle()
        # Start from the durable state, unless the setup returns its own crashed disk.
        disk = self.prepare(disk, oracle) or disk.crash()
        probe = ProbeFileSystem(disk)
        disk.cut_after = number
        try:
            self.workload(probe, oracle)
        except PowerCut:
            pass
        else:
            assert number is None
        return disk, probe, oracle

    def __iter__(self) -> Iterator[tuple[SimulatedDisk, Any]]:
        points: list[int | None] = [*range(len(self.run(None)[1].events)), None]
        quota = max(self.states // len(points), 4)
        count = 0
        while points and count < self.states:
            drawn = []
            for number in points:
                disk, probe, oracle = self.run(number)
                event = ("",) if number is None else probe.events[number]
                items = disk.unsynced()
                for kept in self.subsets(items, quota):
                    yield disk.crash(kept), deepcopy(oracle)
                    count += 1
                for torn in self.torn(disk, probe, event, quota) if event[0] == "pwrite" else ():
                    yield torn, deepcopy(oracle)
                    count += 1
                if not self.is_exhaustive(items, quota):
                    drawn.append(number)
            # For these calls, another round can draw other subsets.
            points = drawn

    def is_exhaustive(self, items: list[Unsynced], quota: int) -> bool:
        return len(items) <= EXHAUSTIVE_MAX and (2 ** len(items) <= quota or self.states >= LONG)

    def subsets(self, items: list[Unsynced], quota: int) -> Iterator[Collection[Unsynced]]:
        if self.is_exhaustive(items, quota):
            for count in range(len(items) + 1):
                yield from map(frozenset, combinations(items, count))
            return
        yield frozenset()
        yield frozenset(items)
        for _ in range(quota - 2):
            # Lose few changes, many, or about half.
            chance = self.random.choice((0.1, 0.5, 0.9, 0.98))
            yield frozenset(item for item in items if self.random.random() < chance)

    def torn(
        self, disk: SimulatedDisk, probe: ProbeFileSystem, event: tuple[Any, ...], quota: int
    ) -> Iterator[SimulatedDisk]:
        """Yield the disks left by killing the process after a prefix of the current write.

        Linux interrupts a write only between pages. This tries every multiple of 4 bytes, which splits no offset or
        checksum.
        """
        _, _, data, offset = event
        sizes = range(4 - offset % 4, len(data), 4)
        if len(sizes) > quota:
            edge = min(quota // 4, 8)
            sizes = sorted({*sizes[:edge], *sizes[-edge:], *self.random.sample(sizes, quota - 2 * edge)})
        done = 0
        for size in sizes:
            disk.write_late(probe.written_handle, data[done:size], offset + done)
            done = size
            yield disk.crash(frozenset(disk.unsynced()))
