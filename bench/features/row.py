"""What a row is, and what it measures with."""

from __future__ import annotations

import contextlib
import reprlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from bench.features.inputs import Inputs
from bench.harness.processes import BenchError, Process, total_cpu_time

_F = TypeVar("_F", bound=Callable[..., None])


class Trial:
    """One run of a row, or the preparation of a setup.

    Attributes:
        count: The size of the input.
        operations: What the times are divided by: entries, keys, calls, starts, MiB or seconds. It starts as `count`.
        wall_s: The elapsed time of all `timed` blocks.
        cpu_s: Their CPU time, in the client, its commands and its servers together.
    """

    def __init__(self, inputs: Inputs, count: int, directory: Path) -> None:
        self.inputs = inputs
        self.count = count
        self.directory = directory
        self.operations: float = count
        self.wall_s = 0.0
        self.cpu_s = 0.0

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        cpu_before = total_cpu_time()
        started = time.perf_counter()
        yield
        self.wall_s += time.perf_counter() - started
        self.cpu_s += total_cpu_time() - cpu_before

    def run(self, command: Sequence[object], stdin: bytes = b"", *, is_timed: bool = True) -> bytes:
        """Run a command, and return its output. Both streams are files, so no other process competes with it."""
        source, output = self.directory / "command.in", self.directory / "command.out"
        source.write_bytes(stdin)
        process = Process(command, output)
        try:
            with source.open("rb") as file, self.timed() if is_timed else contextlib.nullcontext():
                process.start(file.fileno())
                process.wait(None)
            return output.read_bytes()
        finally:
            process.kill()
            output.unlink()


class Setup(NamedTuple):
    """What several rows, and all their rounds, work on. A row leaves it fit for the next one."""

    prepare: Callable[[Trial], contextlib.AbstractContextManager[Any]]
    #: Whether it depends on `Trial.count`, so that only rows of the same size can share it.
    is_sized: bool = False
    #: Describes what must be installed first, if anything.
    missing_dependency: Callable[[], str | None] = lambda: None

    def unshared(self) -> Setup:
        """Return a copy that equals no other setup, for a row that would change what other rows measure."""
        return self._replace(prepare=partial(self.prepare))


@dataclass(frozen=True)
class Row:
    """A measurement. The rows whose names start with ``ref.`` are only references, and do not use zmqraft."""

    name: str
    setup: Setup
    #: The small and the large `Trial.count`.
    sizes: tuple[int, int]
    reference: str | None
    #: Takes what the setup yields, and a `Trial`. It raises an exception if its result is wrong.
    function: Callable[[Any, Trial], None]
    #: Whether the row waits for a fixed time, so that only its CPU time counts.
    is_idle: bool
    #: False for the commands that cannot read an instance of an application's class.
    takes_dataclasses: bool

    @property
    def uses_zmqraft(self) -> bool:
        return not self.name.startswith("ref.")


ROWS: dict[str, Row] = {}


def row(
    name: str,
    setup: Setup,
    sizes: int | tuple[int, int],
    reference: str | None = None,
    *,
    is_idle: bool = False,
    takes_dataclasses: bool = True,
) -> Callable[[_F], _F]:
    """Return a decorator that adds a function to `ROWS`. The rows of one setup run in the order of these calls."""

    def register(function: _F) -> _F:
        pair = (sizes, sizes) if isinstance(sizes, int) else sizes
        ROWS[name] = Row(name, setup, pair, reference, function, is_idle, takes_dataclasses)
        return function

    return register


def check(actual: object, expected: object) -> None:
    if actual != expected:
        raise BenchError(f"expected {reprlib.repr(expected)}, got {reprlib.repr(actual)}")


def check_contains(output: bytes, part: bytes) -> None:
    if part not in output:
        raise BenchError(f"expected {part!r} in the output, got {output[:200]!r}")
