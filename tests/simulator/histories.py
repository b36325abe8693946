"""Linearizability checkers for client histories of a log or a key-value store.

A history is linearizable (Herlihy and Wing) if each operation appears to take effect atomically between its call and
its return. An operation that never returned may take effect at any time after its call, or never.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any


class HistoryError(AssertionError):
    """A history is not linearizable."""


@dataclass(slots=True)
class Operation:
    """One client operation in a history.

    Attributes:
        client: The name of the client.
        request_id: The id of the update, which retries share. Empty for a query.
        command: ``("get", key)``, ``("put", key, value)`` or ``("cas", key, expected, value)``. Empty for an opaque
            update.
        called_at: The call time, in seconds.
        returned_at: The return time in seconds, or infinity if it never returned.
        index: The log index, if known.
        result: The returned value.
        is_forgotten: Whether the operation is known to have taken effect, but its result is not known.
    """

    client: str
    request_id: bytes
    command: tuple[Any, ...]
    called_at: float
    returned_at: float = math.inf
    index: int | None = None
    result: Any = None
    is_forgotten: bool = False

    @property
    def is_done(self) -> bool:
        """Whether the operation has returned."""
        return self.returned_at < math.inf

    @property
    def has_result(self) -> bool:
        """Whether `result` is valid."""
        return self.is_done and not self.is_forgotten

    def finish(self, returned_at: float, index: int | None, result: Any = None) -> None:
        """Set `returned_at`, `index` and `result` when the operation returns."""
        self.returned_at, self.index, self.result = returned_at, index, result


def check_log(history: Iterable[Operation], log: Sequence[bytes | None] | None = None) -> None:
    """Check that a history of updates is consistent with a single log.

    Request ids and indexes must correspond one to one. An update that returned before another was called must have a
    lower index.

    Args:
        history: The operations of all clients.
        log: The request id of each entry from index 1, or None for entries that are not updates. If given, it must
            contain every acknowledged update at its index, no duplicates, and no id missing from the history.

    Raises:
        HistoryError: The history is inconsistent.
    """
    operations = list(history)
    by_index: dict[int, bytes] = {}
    by_id: dict[bytes, int] = {}
    for operation in operations:
        if not operation.is_done:
            continue
        index = operation.index
        if index is None or index < 1:
            raise HistoryError(f"{operation.request_id.hex()} returned without an index: {index}")
        if operation.returned_at < operation.called_at:
            raise HistoryError(f"{operation.request_id.hex()} returned before it was called")
        if by_index.setdefault(index, operation.request_id) != operation.request_id:
            raise HistoryError(f"index {index} has both {by_index[index].hex()} and {operation.request_id.hex()}")
        if by_id.setdefault(operation.request_id, index) != index:
            raise HistoryError(
                f"{operation.request_id.hex()} has two indexes: {by_id[operation.request_id]} and {index}"
            )
    _check_real_time([operation for operation in operations if operation.is_done])
    if log is not None:
        _check_against_log(operations, by_id, log)


def _check_real_time(done: list[Operation]) -> None:
    """Check real-time order. A retried update counts from its first call, since any call may have appended it."""
    first_called: dict[bytes, float] = {}
    for operation in done:
        earliest = first_called.get(operation.request_id, math.inf)
        first_called[operation.request_id] = min(earliest, operation.called_at)
    returned = sorted(done, key=lambda operation: operation.returned_at)
    times = [operation.returned_at for operation in returned]
    highest: list[Operation] = []
    for operation in returned:
        best = highest[-1] if highest else operation
        highest.append(operation if (operation.index or 0) >= (best.index or 0) else best)
    for operation in done:
        before = bisect_left(times, first_called[operation.request_id])
        if before and (highest[before - 1].index or 0) > (operation.index or 0):
            earlier = highest[before - 1]
            raise HistoryError(
                f"{earlier.request_id.hex()} returned index {earlier.index} at {earlier.returned_at}, and "
                f"{operation.request_id.hex()}, called later, got {operation.index}"
            )


def _check_against_log(operations: list[Operation], by_id: dict[bytes, int], log: Sequence[bytes | None]) -> None:
    called = {operation.request_id: operation.called_at for operation in reversed(operations)}
    index_of: dict[bytes, int] = {}
    for index, request_id in enumerate(log, 1):
        if request_id is None:
            continue
        if request_id not in called:
            raise HistoryError(f"{request_id.hex()} is at index {index}, but no client has sent it")
        if index_of.setdefault(request_id, index) != index:
            raise HistoryError(f"{request_id.hex()} is in the log twice, at {index_of[request_id]} and {index}")
    for request_id, index in by_id.items():
        if index_of.get(request_id) != index:
            raise HistoryError(
                f"{request_id.hex()} returned index {index}, but is logged at {index_of.get(request_id)}"
            )


# --- a key-value store ----------------------------------------------------------------------------------------------


def check_key_values(history: Iterable[Operation], *, initial: object = None, steps_max: int = 2_000_000) -> None:
    """Check that a history of get, put and compare-and-swap operations is linearizable.

    Linearizability is compositional (Herlihy and Wing), so each key is checked separately. The search is Wing and
    Gong's, with Lowe's memoization. It tries log order first, for operations that have an index.

    Args:
        history: The operations of all clients.
        initial: The initial value of every key.
        steps_max: The search budget for each key.

    Raises:
        HistoryError: The history is not linearizable, or the budget ran out before that was decided.
    """
    by_key: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        # A get that has no result constrains nothing.
        if operation.has_result or operation.command[0] != "get":
            by_key[operation.command[1]].append(operation)
    for key, operations in sorted(by_key.items()):
        _search(key, sorted(operations, key=lambda operation: operation.called_at), initial, steps_max)


def _outcome(operation: Operation, value: object) -> tuple[bool, object]:
    """Return whether the operation's result is consistent with ``value``, and the value afterwards."""
    kind, _, *arguments = operation.command
    if kind == "get":
        return operation.result == value, value
    if kind == "put":
        # A put returns the previous value or nothing, so its result is not checked.
        return True, arguments[0]
    if kind == "cas":
        matches = value == arguments[0]
        return not operation.has_result or operation.result is matches, arguments[1] if matches else value
    raise HistoryError(f"unknown key-value operation: {operation.command!r}")


def _is_read_only(operation: Operation) -> bool:
    """Return whether an operation is read-only, and so can be linearized as soon as its result matches."""
    return operation.command[0] == "get" or (operation.command[0] == "cas" and operation.result is False)


def _search(key: str, operations: list[Operation], initial: object, steps_max: int) -> None:
    required = sum(1 << position for position, operation in enumerate(operations) if operation.is_done)
    stack: list[tuple[int, object]] = [(0, initial)]
    tried: set[tuple[int, Hashable]] = set()
    steps = 0
    longest = 0
    while stack:
        done, value = stack.pop()
        if done & required == required:
            return
        longest = max(longest, (done & required).bit_count())
        # The next operation must have been called before any other remaining operation returned.
        limit = math.inf
        candidates: list[int] = []
        for position, operation in enumerate(operations):
            if done >> position & 1:
                continue
            if operation.called_at > limit:
                break
            candidates.append(position)
            limit = min(limit, operation.returned_at)
        candidates = [position for position in candidates if operations[position].called_at <= limit]
        for position in candidates:
            if _is_read_only(operations[position]) and _outcome(operations[position], value)[0]:
                candidates = [position]
                break
        for position in sorted(candidates, key=lambda position: -(operations[position].index or 0)):
            operation = operations[position]
            steps += 1
            if steps > steps_max:
                raise HistoryError(f"key {key!r}: not decided within {steps_max} steps")
            fits, after = _outcome(operation, value)
            state = (done | 1 << position, _hashable(after))
            if fits and state not in tried:
                tried.add(state)
                stack.append((done | 1 << position, after))
    raise HistoryError(
        f"key {key!r}: its {len(operations)} operations are not linearizable; at most {longest} of "
        f"{required.bit_count()} completed operations are consistent"
    )


def _hashable(value: object) -> Hashable:
    try:
        hash(value)
    except TypeError:
        return repr(value)
    return value
