"""The history checkers accept good histories and reject bad ones.

A history has lines like ``client called-returned operation = result``, with ``-`` as the time if the call never
returned. For a log, the operation is a request id, and the result is its index.
"""

from __future__ import annotations

import math
import random

import pytest

from simulator.histories import HistoryError, Operation, check_key_values, check_log


def parse(text: str) -> list[Operation]:
    """Parse lines such as ``a 0-1 put x 1`` and ``b 2-3 get x = 1``, or ``a 0-1 r1 = 5`` for a log."""
    operations = []
    for line in text.strip().splitlines():
        client, times, *words = line.split()
        called, _, returned = times.partition("-")
        result: object = None
        if "=" in words:
            at = words.index("=")
            result = _value(words[at + 1])
            words = words[:at]
        if words[0] in ("get", "put", "cas"):
            command = (words[0], words[1], *map(_value, words[2:]))
            request_id, index = f"{client}{times}".encode(), None
        else:
            command, request_id, index = (), words[0].encode(), result
        operations.append(
            Operation(
                client,
                request_id,
                command,
                float(called),
                float(returned) if returned else math.inf,
                index,  # type: ignore[arg-type]
                result,
            )
        )
    return operations


def _value(word: str) -> object:
    return {"nil": None, "yes": True, "no": False}.get(word, int(word) if word.lstrip("-").isdigit() else word)


#: By fault: a bad history, and a similar good one.
KEY_VALUES = {
    "nil read after write": ("a 0-1 put x 1\nb 2-3 get x = nil", "a 0-1 put x 1\nb 2-3 get x = 1"),
    "read of unwritten value": ("a 0-1 put x 1\nb 2-3 get x = 7", "a 0-1 put x 1\nc 1-2 put x 7\nb 3-4 get x = 7"),
    "a stale read": (
        "a 0-1 put x 1\na 2-3 put x 2\nb 4-5 get x = 1",
        "a 0-1 put x 1\na 2-5 put x 2\nb 4-5 get x = 1",
    ),
    "a read before the write was called": ("b 0-1 get x = 1\na 2-3 put x 1", "b 0-3 get x = 1\na 2-3 put x 1"),
    "new, then old": (
        "a 0-9 put x 1\nb 1-2 get x = 1\nb 3-4 get x = nil",
        "a 0-9 put x 1\nb 1-2 get x = nil\nb 3-4 get x = 1",
    ),
    "new, then old, by two readers": (
        "a 0-9 put x 1\nb 1-2 get x = 1\nc 3-4 get x = nil",
        "a 0-9 put x 1\nb 1-4 get x = 1\nc 3-4 get x = nil",
    ),
    "a lost write": (
        "a 0-1 put x 1\nb 2-3 put x 2\nc 4-5 get x = 2\nc 6-7 get x = 1",
        "a 0-1 put x 1\nb 2-3 put x 2\nc 4-5 get x = 2\na 5-6 put x 1\nc 6-7 get x = 1",
    ),
    "overwritten value reappears": (
        "a 0-1 put x 1\nb 2-3 put x 2\nc 4-5 get x = 1\nc 6-7 get x = 2",
        "a 0-3 put x 1\nb 2-7 put x 2\nc 4-5 get x = 1\nc 6-7 get x = 2",
    ),
    "concurrent writes seen in both orders": (
        "a 0-3 put x 1\nb 0-3 put x 2\nc 4-5 get x = 1\nd 4-5 get x = 2",
        "a 0-3 put x 1\nb 0-5 put x 2\nc 4-5 get x = 1\nd 4-5 get x = 2",
    ),
    "three reads around two writes": (
        "a 0-9 put x 1\nb 0-9 put x 2\nc 1-2 get x = 1\nc 3-4 get x = 2\nc 5-6 get x = 1",
        "a 0-9 put x 1\nb 0-9 put x 2\nc 1-2 get x = 1\nc 3-4 get x = 2\nc 5-6 get x = 2",
    ),
    "a timed-out write that appears and disappears": (
        "a 0- put x 1\nb 1-2 get x = 1\nb 3-4 get x = nil",
        "a 0- put x 1\nb 1-2 get x = nil\nb 3-4 get x = 1",
    ),
    "a timed-out write that is seen before it was called": (
        "b 0-1 get x = 1\na 2- put x 1",
        "b 0-3 get x = 1\na 2- put x 1",
    ),
    "a timed-out write that counts twice": (
        "a 0- put x 1\nb 1-2 get x = 1\nb 3-4 put x 2\nb 5-6 get x = 1",
        "a 0- put x 1\nb 1-2 get x = nil\nb 3-4 put x 2\nb 5-6 get x = 1",
    ),
    "a swap that succeeds despite a mismatch": (
        "a 0-1 put x 1\nb 2-3 cas x 2 3 = yes",
        "a 0-1 put x 1\nb 2-3 cas x 1 3 = yes",
    ),
    "a swap that fails despite a match": (
        "a 0-1 put x 1\nb 2-3 cas x 1 3 = no",
        "a 0-1 put x 1\nb 2-3 cas x 2 3 = no",
    ),
    "a swap that failed and changed something": (
        "a 0-1 put x 1\nb 2-3 cas x 2 3 = no\nc 4-5 get x = 3",
        "a 0-1 put x 1\nb 2-3 cas x 2 3 = no\nc 4-5 get x = 1",
    ),
    "a swap that succeeded and changed nothing": (
        "a 0-1 put x 1\nb 2-3 cas x 1 3 = yes\nc 4-5 get x = 1",
        "a 0-1 put x 1\nb 2-3 cas x 1 3 = yes\nc 4-5 get x = 3",
    ),
    "two swaps of one value": (
        "a 0-1 put x 1\nb 2-5 cas x 1 2 = yes\nc 2-5 cas x 1 3 = yes",
        "a 0-1 put x 1\nb 2-5 cas x 1 2 = yes\nc 2-5 cas x 2 3 = yes",
    ),
    "two concurrent swaps that both fail": (
        "a 0-1 put x 1\nb 2-5 cas x 1 2 = no\nc 2-5 cas x 1 3 = no",
        "a 0-1 put x 1\nb 2-5 cas x 1 2 = yes\nc 2-5 cas x 1 3 = no",
    ),
    "a lock taken twice": (
        "a 0-1 cas x nil 1 = yes\nb 2-3 cas x nil 2 = yes",
        "a 0-1 cas x nil 1 = yes\nb 2-3 cas x nil 2 = no",
    ),
    "a swap that saw the future": (
        "b 0-1 cas x 1 2 = yes\na 2-3 put x 1",
        "b 0-3 cas x 1 2 = yes\na 2-3 put x 1",
    ),
    "a timed-out swap seen without its condition": (
        "a 0-1 put x 1\nb 2- cas x 2 3\nc 4-5 get x = 3",
        "a 0-1 put x 1\nb 2- cas x 1 3\nc 4-5 get x = 3",
    ),
    "one bad key among good ones": (
        "a 0-1 put y 1\nb 2-3 get y = 1\na 4-5 put x 1\nb 6-7 get x = nil",
        "a 0-1 put y 1\nb 2-3 get y = 1\na 4-5 put x 1\nb 6-7 get x = 1",
    ),
    "a read that is two writes stale": (
        "a 0-1 put x 1\na 2-3 put x 2\na 4-5 put x 3\nb 4-6 get x = 1",
        "a 0-1 put x 1\na 2-3 put x 2\na 4-5 put x 3\nb 4-6 get x = 2",
    ),
}

LOGS = {
    "one index for two ids": ("a 0-1 r1 = 1\nb 0-1 r2 = 1", "a 0-1 r1 = 1\nb 0-1 r2 = 2"),
    "two indexes for one id": ("a 0-1 r1 = 1\na 2-3 r1 = 2", "a 0-1 r1 = 1\na 2-3 r1 = 1"),
    "two indexes for one id, by two clients": ("a 0-3 r1 = 1\nb 0-3 r1 = 2", "a 0-3 r1 = 2\nb 0-3 r1 = 2"),
    "no index": ("a 0-1 r1 = 0", "a 0-1 r1 = 1"),
    "later, with a lower index": ("a 0-1 r1 = 5\nb 2-3 r2 = 4", "a 0-2 r1 = 5\nb 2-3 r2 = 4"),
    "real-time order violated across another update": (
        "a 0-1 r1 = 3\nb 0-1 r2 = 9\nc 2-3 r3 = 5",
        "a 0-1 r1 = 3\nb 0-2 r2 = 9\nc 2-3 r3 = 5",
    ),
    "retry with a higher index than a later update": (
        "a 0-1 r1 = 9\nb 2-3 r2 = 4\na 4-5 r1 = 9",
        "a 0-1 r1 = 4\nb 2-3 r2 = 9\na 4-5 r1 = 4",
    ),
    "index regresses after a long time": (
        "a 0-1 r1 = 1\na 2-3 r2 = 2\na 4-5 r3 = 3\nb 6-7 r4 = 2",
        "a 0-1 r1 = 1\na 2-3 r2 = 2\na 4-5 r3 = 3\nb 6-7 r4 = 4",
    ),
    "return before call": ("a 2-1 r1 = 1", "a 1-2 r1 = 1"),
}

#: By fault: a history, a log that contradicts it, and one that does not.
AGAINST_LOGS = {
    "acknowledged update is lost": ("a 0-1 r1 = 1\na 2-3 r2 = 2", "r1", "r1 r2"),
    "different update at index": ("a 0-1 r1 = 1\nb 2- r2", "r2 r1", "r1 r2"),
    "duplicate update": ("a 0-1 r1 = 1", "r1 r1", "r1"),
    "unrequested update": ("a 0-1 r1 = 1", "r1 r2", "r1 -"),
    "update at wrong index": ("a 0-1 r1 = 2", "r1 -", "- r1"),
    "timed-out update is duplicated": ("a 0- r1", "r1 - r1", "- - r1"),
}


def log_of(text: str) -> list[bytes | None]:
    return [None if word == "-" else word.encode() for word in text.split()]


@pytest.mark.parametrize("name", KEY_VALUES)
def test_key_values(name: str) -> None:
    bad, good = map(parse, KEY_VALUES[name])
    check_key_values(good)
    with pytest.raises(HistoryError, match="not linearizable"):
        check_key_values(bad)


@pytest.mark.parametrize("name", LOGS)
def test_logs(name: str) -> None:
    bad, good = map(parse, LOGS[name])
    check_log(good)
    with pytest.raises(HistoryError):
        check_log(bad)


@pytest.mark.parametrize("name", AGAINST_LOGS)
def test_history_against_log(name: str) -> None:
    history, bad, good = AGAINST_LOGS[name]
    check_log(parse(history), log_of(good))
    with pytest.raises(HistoryError):
        check_log(parse(history), log_of(bad))


def test_reports_exhausted_search_budget() -> None:
    """The checker must neither accept such a history nor report it as a violation."""
    pending = [Operation("a", b"", ("put", "x", number), 0.0) for number in range(30)]
    impossible = Operation("b", b"", ("get", "x"), 1.0, 2.0, None, "never written")
    with pytest.raises(HistoryError, match="not decided within 1000 steps"):
        check_key_values([*pending, impossible], steps_max=1000)


def test_search_tries_log_order_first() -> None:
    """Otherwise, a valid history with many concurrent updates would exceed the search budget."""
    puts = [Operation("a", b"", ("put", "x", number), 0.0, 1.0, 30 - number) for number in range(30)]
    check_key_values([*puts, Operation("b", b"", ("get", "x"), 2.0, 3.0, None, 0)], steps_max=1000)


class _Store:
    """A store whose operations take effect at a random time between call and return. It can have a fault."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def history(self, *, count: int, stale: float = 0.0) -> list[Operation]:
        points = []
        for number in range(count):
            called = self.random.uniform(0, count)
            takes_effect = called + self.random.random()
            returned = takes_effect + self.random.random()
            kind = self.random.choice(("get", "put", "cas"))
            key = self.random.choice("xy")
            command: tuple[object, ...] = {
                "get": ("get", key),
                "put": ("put", key, number),
                "cas": ("cas", key, self.random.randrange(count), number),
            }[kind]
            points.append((takes_effect, Operation(str(number), b"", command, called, returned)))
        values: dict[object, list[object]] = {"x": [None], "y": [None]}
        for _, operation in sorted(points, key=lambda point: point[0]):
            kind, key, *rest = operation.command
            versions = values[key]
            value = versions[-1]
            if kind == "get":
                is_stale = self.random.random() < stale and len(versions) > 4
                operation.result = versions[-4] if is_stale else value
            elif kind == "put":
                versions.append(rest[0])
            else:
                operation.result = value == rest[0]
                if operation.result:
                    versions.append(rest[1])
        return [operation for _, operation in points]


@pytest.mark.parametrize("store_seed", range(20))
def test_accepts_correct_store(store_seed: int) -> None:
    check_key_values(_Store(store_seed).history(count=120))


def test_rejects_stale_store() -> None:
    refused = 0
    for store_seed in range(20):
        try:
            check_key_values(_Store(store_seed).history(count=120, stale=0.3))
        except HistoryError:
            refused += 1
    assert refused >= 18
