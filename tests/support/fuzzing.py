"""A small, seeded mutation fuzzer.

When it finds a bug, add the input to tests/fuzz/corpus as a regression test.
"""

from __future__ import annotations

import gc
import time
import timeit
import tracemalloc
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random
from typing import TypeVar

from zmqraft.protocol import encode_uint
from zmqraft.protocol.packing import TICKET

__all__ = ["CORPUS", "check_cost", "corpus_of", "fuzz", "mutated", "mutated_frames", "ticket_frames"]

T = TypeVar("T")

CORPUS = Path(__file__).parent.parent / "fuzz" / "corpus"
#: The number of inputs per target, unless a duration is given.
_COUNT = 1500
_INTERESTING = (
    b"",
    b"\0",
    b"\xff",
    b"\xc1",
    b"\xff" * 8,
    b"\0" * 7 + b"\x20",
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\xa4\xff\xfe\xfd\xfc",
    b"\x91" * 2000,
    encode_uint(2**53 - 1),
)
_INTEGERS = (0, 1, 0x7F, 0x80, 0xFF, 0x7FFF, 0xFFFF, 0x7FFFFFFF, 0x80000000, 0xFFFFFFFF)


def mutated(random: Random, content: bytes, others: Sequence[bytes] = ()) -> bytes:
    """Mutate a few bits, bytes and integers, and delete, duplicate or splice in ranges."""
    data = bytearray(content)
    for _ in range(random.choice((1, 1, 1, 2, 3, 8))):
        kind, at = random.randrange(8), random.randrange(len(data) + 1)
        stop = min(at + random.choice((1, 2, 4, 8, 20, 64, 512)), len(data))
        if kind == 0 and at < len(data):
            data[at] ^= 1 << random.randrange(8)
        elif kind == 1 and at < len(data):
            data[at] = random.choice((0, 1, 0x7F, 0x80, 0xFF, random.randrange(256)))
        elif kind == 2:
            size = random.choice((2, 4, 8))
            data[at : at + size] = (random.choice(_INTEGERS) & (1 << 8 * size) - 1).to_bytes(size, "little")
        elif kind == 3:
            del data[at:stop]
        elif kind == 4:
            data[at:at] = data[at:stop]
        elif kind == 5:
            del data[at:]
        elif kind == 6:
            data[at:stop] = bytes(stop - at)
        elif others:
            other = random.choice(others)
            start = random.randrange(len(other) + 1)
            data[at:stop] = other[start : start + stop - at]
    return bytes(data)


def mutated_frames(random: Random, messages: Sequence[Sequence[bytes]]) -> list[bytes]:
    """Return a message with mutated, missing, duplicated or spliced-in frames."""
    frames = list(random.choice(messages))
    for _ in range(random.choice((1, 1, 2, 4))):
        kind, at = random.randrange(6), random.randrange(len(frames) + 1)
        if kind <= 1 and at < len(frames):
            frames[at] = mutated(random, frames[at])
        elif kind == 2 and at < len(frames):
            frames[at] = random.choice(_INTERESTING)
        elif kind == 3:
            del frames[at : at + 1]
        elif kind == 4:
            frames.insert(at, random.choice(random.choice(messages) or [b""]))
        else:
            del frames[at:]
    return frames


def ticket_frames(random: Random, step: int) -> list[bytes]:
    """Return no frame, or a ticket for a client's message number ``step``. Some are out of turn, or invalid."""
    if random.random() < 0.3:
        return []
    recent = max(step - random.randint(1, 8), 0)
    if random.random() < 0.8:
        return [TICKET.pack(1, random.choice((0, recent)), step)]
    numbers = (0, 0, recent, recent, step, 2**32, 2**53 - 1, 2**53, 2**64 - 1)
    client_id = random.choice((0, 1, 1, 2**32 + 1, 2**64 - 1))
    return [TICKET.pack(client_id, random.choice(numbers), random.choice(numbers))]


def fuzz(seed: int, seconds: float | None, draw: Callable[[Random], object], check: Callable[[object], None]) -> int:
    """Generate and check inputs for ``seconds`` of CPU time, or a fixed number of them. Return the count."""
    count = 0
    end = None if seconds is None else time.process_time() + seconds
    while count < _COUNT if end is None else time.process_time() < end:
        random = Random(f"{seed} {count}")
        value = draw(random)
        try:
            check(value)
        except BaseException as error:
            raise AssertionError(f"input {count} of seed {seed}, {value!r:.2000}: {error!r}") from error
        count += 1
    return count


def check_cost(
    call: Callable[[], T], size: int, *, steps_per_byte: int = 1000, memory_per_byte: int = 300, overhead: int = 4096
) -> T:
    """Return the result of a call, and fail if its CPU time or peak memory is out of proportion to its input.

    Time is the CPU time of this thread, in steps of a trivial Python loop (about 20 ns), so the limit adapts to a slow
    or instrumented interpreter. A call that exceeds a limit is repeated, because it may have filled a cache.

    Args:
        call: Must be repeatable, and catch the exceptions that it expects.
        size: The size of the input, in bytes.
        steps_per_byte: The limit of the CPU time.
        memory_per_byte: The limit of the peak of Python's allocations, in bytes.
        overhead: Added to ``size``, for the cost that does not depend on the input.
    """
    steps_max, memory_max = steps_per_byte * (size + overhead), memory_per_byte * (size + overhead)
    result, seconds, memory = _measure(call, is_traced=True)
    if memory > memory_max:
        memory = min(_measure(call, is_traced=True)[2] for _ in range(2))
        assert memory <= memory_max, f"{size} bytes of input took {memory} bytes of memory"
    # Tracing is slow, so the first run can only acquit. No machine takes less than 5 ns for a step.
    if seconds > steps_max * 5e-9:
        for _ in range(3):
            step = timeit.timeit("abs(1)", timer=time.thread_time, number=1_000_000) / 1_000_000
            if (seconds := _measure(call, is_traced=False)[1]) <= steps_max * step:
                return result
        raise AssertionError(f"{size} bytes of input took {seconds:.3f} s of CPU time")
    return result


def _measure(call: Callable[[], T], *, is_traced: bool) -> tuple[T, float, int]:
    """Return the result, CPU seconds and peak memory of a call. A collection would charge it for the whole heap."""
    was_collecting = gc.isenabled()
    gc.disable()
    if is_traced:
        tracemalloc.start()
    try:
        start = time.thread_time()
        result = call()
        return result, time.thread_time() - start, tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
        if was_collecting:
            gc.enable()


def corpus_of(target: str) -> Iterator[bytes]:
    """Yield the inputs that once exposed a bug in a target. Each is a file of hexadecimal digits."""
    for path in sorted(CORPUS.glob(f"{target}-*.hex")):
        yield bytes.fromhex(path.read_text(encoding="ascii").replace("\n", ""))
