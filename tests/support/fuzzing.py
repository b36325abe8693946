"""A small, seeded mutation fuzzer.

When it finds a bug, add the input to tests/fuzz/corpus as a regression test.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random

from zmqraft.protocol import encode_uint

__all__ = ["CORPUS", "corpus_of", "fuzz", "mutated", "mutated_frames"]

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


def corpus_of(target: str) -> Iterator[bytes]:
    """Yield the inputs that once exposed a bug in a target. Each is a file of hexadecimal digits."""
    for path in sorted(CORPUS.glob(f"{target}-*.hex")):
        yield bytes.fromhex(path.read_text(encoding="ascii").replace("\n", ""))
