"""Judges whether a new instance stems from a certain one of those that a command has read."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from itertools import chain, takewhile
from operator import attrgetter
from typing import Any, Final, NamedTuple

from zmqraft.replicated.store.codec.registry import UnknownFields
from zmqraft.replicated.store.codec.shapes import Shape

#: The most instances that a new one is compared with. If more are similar, its origin is in doubt.
_RIVALS_MAX: Final = 64


class Read(NamedTuple):
    """An instance, as it was when the command read it."""

    value: Any
    shape: Shape
    parts: list[Any]
    unknown: UnknownFields | None
    #: Its position in the order of reading.
    number: int


def _traits(shape: Shape, parts: list[Any]) -> frozenset[Any]:
    """Return a key for the class, and one for the value of each field. Unhashable values count by identity."""
    traits: list[Any] = [shape.cls]
    for position, part in enumerate(parts):
        try:
            traits.append((shape.cls, position, hash(part), type(part)))
        except TypeError:
            traits.append((shape.cls, position, id(part)))
    return frozenset(traits)


def _is_shared(part: Any) -> bool:
    """Return whether Python may use one object for all equal values, so that its identity proves nothing."""
    if isinstance(part, int):
        return -5 <= part <= 256 or isinstance(part, Enum)
    if isinstance(part, (str, bytes, tuple, frozenset)) and len(part) <= 1:
        return True
    return part is None or isinstance(part, Enum)


def distinctive_ids(parts: list[Any]) -> set[int]:
    """Return the ids of the values that show where an instance stems from.

    `dataclasses.replace` passes on the very objects in the other fields, and each read has decoded its own.
    """
    return {id(each) for each in parts if not _is_shared(each)}


class _Index:
    """Reads by key, in the order of reading. Most commands never look one up, so the keys are computed only then."""

    def __init__(self, keys_of: Callable[[Read], Iterable[Any]]) -> None:
        self._keys_of = keys_of
        self._groups: defaultdict[Any, list[Read]] = defaultdict(list)
        #: The reads that are in no group yet, by number.
        self.pending: dict[int, Read] = {}

    def group(self, key: Any) -> Sequence[Read]:
        for read in self.pending.values():
            for each in self._keys_of(read):
                self._groups[each].append(read)
        self.pending.clear()
        return self._groups.get(key, ())

    def discard(self, read: Read) -> None:
        if self.pending.pop(read.number, None) is not None:
            return
        for key in self._keys_of(read):
            group = self._groups[key]
            position = bisect_left(group, read.number, key=attrgetter("number"))
            # The command may have changed the hash of a mutable value.
            if position < len(group) and group[position] is read:
                del group[position]
            if not group:
                del self._groups[key]


class Origins:
    """The instances that one transaction has read, indexed by the values of their known fields."""

    def __init__(self) -> None:
        #: By the id of the instance.
        self.reads: dict[int, Read] = {}
        self._count = 0
        self._by_trait = _Index(lambda read: _traits(read.shape, read.parts))
        self._by_part = _Index(lambda read: distinctive_ids(read.parts))

    def add(self, value: Any, shape: Shape, parts: list[Any], unknown: UnknownFields | None) -> None:
        if id(value) in self.reads:
            return
        read = self.reads[id(value)] = Read(value, shape, parts, unknown, self._count)
        self._by_trait.pending[read.number] = read
        self._by_part.pending[read.number] = read
        self._count += 1

    def discard(self, value: Any) -> None:
        if (read := self.reads.pop(id(value), None)) is not None:
            self._by_trait.discard(read)
            self._by_part.discard(read)

    def is_origin(self, read: Read, value: Any, *, is_in_turn: bool) -> bool:
        """Return whether ``value`` fits ``read`` better than any instance with other unknown fields.

        ``is_in_turn`` says that the command has replaced each instance before it read the next. Then ``read`` wins a
        tie, and the later ones do not count.
        """
        shape = read.shape
        parts = shape.values_of(value)
        donors = [each for part in parts for each in self._by_part.group(id(part)) if each.shape is shape]
        if donors and all(each is read for each in donors):
            return True
        traits = _traits(shape, parts)
        is_in_turn = is_in_turn and not donors
        score = len(traits & _traits(shape, read.parts)) + is_in_turn
        # An instance that has as many of the traits cannot be missing from all of these groups.
        groups = sorted(map(self._by_trait.group, traits), key=len)[: len(traits) - score + 1]
        rivals: Iterable[Iterable[Read]] = groups
        if is_in_turn:
            rivals = (takewhile(lambda rival: rival.number < read.number, group) for group in groups)
        for count, rival in enumerate(chain.from_iterable(rivals)):
            differs = (rival.unknown and rival.unknown.fields) != (read.unknown and read.unknown.fields)
            if count >= _RIVALS_MAX or (differs and len(traits & _traits(shape, rival.parts)) >= score):
                return False
        return True
