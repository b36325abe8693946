"""Both builds of `frames` encode random and malformed values identically, or raise the same error.

`tests/fuzz/test_decoders.py` compares their decoders.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from support.builds import COMPILED, PURE, build_module, module_over
from support.outcomes import outcome
from support.zmq_raft.golden import golden_values, load, protocol_name
from zmqraft.constants import ABSENT
from zmqraft.errors import LocalProtocolError

GOLDEN = load("frames.json")["rpcs"]
OPERATIONS = 30_000
#: The names of the encodings for single values.
SCALARS = ["bool", "bytes", "json", "nuint", "request_id", "string", "uint"]
HOSTILE: list[Any] = [
    *(None, True, False, 0, 1, -1, 127, 128, 255, 256, 65535, 65536, 2**31 - 1, 2**31, 2**32, 2**53 - 1, 2**53),
    *(2**63, 2**64, -(2**31), -(2**31) - 1, -(2**63), 1.0, 1.9, -0.0, 1e300, float("nan"), float("inf")),
    *("", "01", "żółw", "\ud800", b"", b"\x00", b"\xc0", bytes(12), bytes(21), bytes(8), b"\xff" * 8, b"\xff" * 30),
    *(bytearray(b"ab"), memoryview(b"ab"), memoryview(b"abcd")[::2], memoryview(bytes(8)).cast("I")),
    *([], [1], (), (b"",), {}, {"a": 1}, {1: 2}, object, ABSENT, ["\ud800"], [[[]]], b"\xcb\x41\xe0" + bytes(5)),
]


def random_value(random: Random) -> Any:
    kind = random.randrange(5)
    if kind == 0:
        return random.choice(HOSTILE)
    if kind == 1:
        return random.getrandbits(random.randint(0, 54)) * random.choice((1, 1, 1, -1))
    if kind == 2:
        return random.randbytes(random.randint(0, 30))
    if kind == 3:
        return random.randbytes(random.randint(0, 8)).decode("latin-1")
    return [random_value(random) for _ in range(random.randint(0, 3))]


def random_call(random: Random) -> Callable[[Any, Any], Any]:
    """Return an encoder call, as a function of a build's frames and schema modules."""
    name = random.choice([*SCALARS, "entry", "entry", "message", "message", "message"])
    if name == "entry":
        parts = [random.randbytes(12), random.randrange(3), random.getrandbits(53), random.randbytes(5)]
        if random.random() < 0.7:
            parts[random.randrange(4)] = random_value(random)
        return lambda frames, _: frames.encode_entry(*parts)
    if name == "message":
        case = random.choice(GOLDEN)
        values = golden_values(case)
        while random.random() < 0.4:
            at = random.randint(0, len(values))
            values[at : at + random.randrange(2)] = [random_value(random)] * random.randrange(2)
        return lambda _, schema: getattr(
            getattr(schema.Protocols, protocol_name(case["rpc"])), f"encode_{case['dir']}"
        )(*values)
    value = random_value(random)
    return lambda frames, _: getattr(frames, f"encode_{name}")(value)


@pytest.mark.parametrize("build", [COMPILED])
def test_builds_are_equivalent(build: str, seed: int) -> None:
    pure, compiled = (
        (build_module("frames", b), module_over("zmqraft.protocol.schema", "frames", b)) for b in (PURE, build)
    )
    random = Random(seed)
    refused = 0
    for number in range(OPERATIONS):
        call = random_call(random)
        expected = outcome(lambda: call(*pure))  # noqa: B023
        # Compare texts, because NaN in a hostile list does not equal itself.
        assert repr(outcome(lambda: call(*compiled))) == repr(expected), f"operation {number} of seed {seed}"  # noqa: B023
        refused += expected[0] is LocalProtocolError
    # Some operations must fail and some must succeed.
    assert OPERATIONS / 4 < refused < OPERATIONS * 3 / 4
