"""The keys, values and log entries of the rows. Their variants show whether a gain holds beyond one input."""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from bench.features.applications import Line

#: The table key for a number. All sort like their numbers.
KEYS: dict[str, Callable[[int], Any]] = {
    "str": lambda number: f"key/{number:08}",
    "non-ascii": lambda number: f"key/größe-鍵-{number:08}",
    "bytes": lambda number: b"\xff" + number.to_bytes(8),
    "int": lambda number: number * 7919,
    "tuple": lambda number: (f"user{number // 100:06}", number % 100),
    "uuid": lambda number: uuid.UUID(int=number << 90 | number),
}
VALUES: dict[str, Callable[[int], Any]] = {
    "str": lambda number: f"{number:v>128}",
    "non-ascii": lambda number: f"Grüße, 世界 🙂 {number:é>48}",
    "bytes": lambda number: number.to_bytes(8) + bytes(range(136, 256)),
    "dict": lambda number: {"id": number, "name": f"{number:v>64}", "tags": ["new", "paid"], "price": 1.5},
    "dataclass": lambda number: Line("sku", number, 1.5),
}
#: What a log entry repeats, for the kinds of `VALUES` that have a counterpart.
_ENTRY_PATTERNS = {"non-ascii": "Grüße, 世界 ".encode(), "bytes": bytes(range(11, 256)), "dict": b'{"id": "a\\b"}'}


@dataclass(frozen=True)
class Inputs:
    """The options that decide what the rows work on."""

    is_large: bool
    scale: float
    entry_size: int
    keys: str
    #: None means strings, but dataclasses in a table.
    values: str | None
    #: The duration of the rows that measure CPU time per second.
    seconds: float

    def count(self, sizes: tuple[int, int]) -> int:
        small, large = sizes
        return math.ceil((large if self.is_large else small) * self.scale)

    def entry(self, size: int | None = None) -> bytes:
        """Return a log entry, which is one line."""
        length = (size or self.entry_size) - 1
        pattern = _ENTRY_PATTERNS.get(self.values or "", b"x")
        return (pattern * (length // len(pattern))).ljust(length, b"x") + b"\n"

    def key(self, number: int) -> str:
        """Return a key of a `KeyValue` store, which takes only strings. It starts with ``key/``."""
        return KEYS["non-ascii" if self.keys == "non-ascii" else "str"](number)

    def value(self, number: int) -> Any:
        return VALUES[self.values or "str"](number)

    def items(self, count: int, prefix: str = "") -> dict[str, Any]:
        """Return the contents of a `KeyValue` store."""
        return {prefix + self.key(number): self.value(number) for number in range(count)}

    def table_items(self, count: int) -> dict[Any, Any]:
        key, value = KEYS[self.keys], VALUES[self.values or "dataclass"]
        return {key(number): value(number) for number in range(count)}
