"""Judges whether a new instance stems from a certain one of those that a command has read."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from enum import Enum
from itertools import chain, takewhile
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
    traits: frozenset[Any]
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


class Origins:
    """The instances that one transaction has read, indexed by the values of their known fields."""

    __slots__ = ("_by_part", "_by_trait", "_count", "reads")

    def __init__(self) -> None:
        #: By the id of the instance.
        self.reads: dict[int, Read] = {}
        self._count = 0
        #: The ids of the instances, by trait, and by the class and the id of the value of a field.
        self._by_trait: defaultdict[Any, dict[int, None]] = defaultdict(dict)
        self._by_part: defaultdict[Any, dict[int, None]] = defaultdict(dict)

    def add(self, value: Any, shape: Shape, unknown: UnknownFields | None) -> None:
        if id(value) in self.reads:
            return
        parts = shape.values_of(value)
        read = self.reads[id(value)] = Read(value, shape, parts, unknown, _traits(shape, parts), self._count)
        self._count += 1
        for index, key in self._entries(read):
            index[key][id(value)] = None

    def discard(self, value: Any) -> None:
        if (read := self.reads.pop(id(value), None)) is not None:
            for index, key in self._entries(read):
                index[key].pop(id(value), None)
                if not index[key]:
                    del index[key]

    def is_origin(self, read: Read, value: Any, *, is_in_turn: bool) -> bool:
        """Return whether ``value`` fits ``read`` better than any instance with other unknown fields.

        ``is_in_turn`` says that the command has replaced each instance before it read the next. Then ``read`` wins a
        tie, and the later ones do not count.
        """
        shape = read.shape
        parts = shape.values_of(value)
        # `dataclasses.replace` passes on the very objects in the other fields, and each read has decoded its own.
        donors = [self._by_part[key] for part in parts if (key := (shape.cls, id(part))) in self._by_part]
        if donors and all(len(each) == 1 and id(read.value) in each for each in donors):
            return True
        traits = _traits(shape, parts)
        is_in_turn = is_in_turn and not donors
        score = len(traits & read.traits) + is_in_turn
        # An instance that has as many of the traits cannot be missing from all of these groups.
        groups = sorted((self._by_trait.get(each, {}) for each in traits), key=len)[: len(traits) - score + 1]
        rivals: Iterable[Iterable[Read]] = (map(self.reads.__getitem__, group) for group in groups)
        if is_in_turn:
            rivals = (takewhile(lambda rival: rival.number < read.number, group) for group in rivals)
        for count, rival in enumerate(chain.from_iterable(rivals)):
            differs = (rival.unknown and rival.unknown.fields) != (read.unknown and read.unknown.fields)
            if count >= _RIVALS_MAX or (differs and len(traits & rival.traits) >= score):
                return False
        return True

    def _entries(self, read: Read) -> list[tuple[Any, Any]]:
        entries: list[tuple[Any, Any]] = [(self._by_trait, each) for each in read.traits]
        return entries + [(self._by_part, (read.shape.cls, id(each))) for each in read.parts if not _is_shared(each)]
