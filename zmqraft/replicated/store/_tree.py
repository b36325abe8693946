"""An immutable B+tree from bytes or int keys to bytes values.

An update copies the path to one leaf and shares all other nodes with the previous version. So a snapshot is just a
reference, and any thread can read any version without locks.

Nodes are plain tuples, because the garbage collector stops tracking tuples that contain nothing it tracks. Instances of
a class would lengthen every full collection in the application.

- A leaf is ``(keys, values)``, of equal length, and not empty.
- An inner node is ``(keys, children)``, with one more child than keys, and at least two. ``keys[i]`` is greater than
  all keys in ``children[i]``, and less than or equal to all keys in ``children[i + 1]``.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final, TypeAlias

_Node: TypeAlias = tuple[tuple[Any, ...], tuple[Any, ...]]
#: The root node, or `EMPTY`. The keys of one tree are either all bytes or all ints.
Tree: TypeAlias = _Node | tuple[()]

#: The tree without items, and the only one that is false in a boolean context.
EMPTY: Final[Tree] = ()
_EMPTY_LEAF: Final[_Node] = ((), ())

#: The maximum number of values or children in a node. Random puts are as fast as with 16, and nodes take less memory.
_FANOUT: Final = 32
#: A deletion that leaves fewer than this in a node merges it with a sibling.
_FILL_MIN: Final = _FANOUT // 4


def get(tree: Tree, key: bytes | int) -> bytes | None:
    """Return the value of a key, or None if it is missing."""
    keys, slots = tree or _EMPTY_LEAF
    while len(keys) != len(slots):
        keys, slots = slots[bisect_right(keys, key)]
    index = bisect_left(keys, key)
    return slots[index] if index < len(keys) and keys[index] == key else None


def put(tree: Tree, key: bytes | int, value: bytes) -> tuple[Tree, bytes | None]:
    """Return a tree in which the key has this value, and the previous value or None. An existing key object is kept."""
    root, old, appended = _put(tree or _EMPTY_LEAF, key, value, True)
    if len(root[1]) > _FANOUT:
        root = _split(root, appended)
    return root, old


def delete(tree: Tree, key: bytes | int) -> tuple[Tree, bytes | None]:
    """Return a tree without the key, and the previous value. If the key is missing, return the same tree and None."""
    root, old = _delete(tree or _EMPTY_LEAF, key)
    keys, slots = root
    if keys:
        return root, old
    return slots[0] if slots else EMPTY, old


def items(
    tree: Tree, start: bytes | int | None = None, stop: bytes | int | None = None, *, reverse: bool = False
) -> Iterator[tuple[Any, bytes]]:
    """Iterate lazily over the items with ``start <= key < stop``, in key order. None means no bound."""
    for keys, values in _walk(tree or _EMPTY_LEAF, start, stop, reverse):
        yield from zip(keys[::-1], values[::-1], strict=True) if reverse else zip(keys, values, strict=True)


def leaves(tree: Tree, start: bytes | int | None = None) -> Iterator[tuple[tuple[Any, ...], tuple[bytes, ...]]]:
    """Iterate lazily over the items with ``start <= key``, in key order, as non-empty chunks ``(keys, values)``."""
    return _walk(tree or _EMPTY_LEAF, start, None, False)


def build(keys: Sequence[Any], values: Sequence[bytes]) -> Tree:
    """Return a tree of these items, in linear time. The keys must be strictly ascending, which is not checked.

    Raises:
        ValueError: The numbers of keys and values differ.
    """
    if len(keys) != len(values):
        raise ValueError(f"cannot build a tree from {len(keys)} keys and {len(values)} values")
    if not keys:
        return EMPTY
    chunks = _chunks(len(keys))
    nodes: list[_Node] = [(tuple(keys[low:high]), tuple(values[low:high])) for low, high in chunks]
    while len(nodes) > 1:
        keys = [keys[low] for low, _ in chunks]
        chunks = _chunks(len(nodes))
        nodes = [(tuple(keys[low + 1 : high]), tuple(nodes[low:high])) for low, high in chunks]
    return nodes[0]


def _chunks(size: int) -> list[tuple[int, int]]:
    """Divide ``range(size)`` evenly among as few nodes as possible, and return their bounds."""
    count = -(-size // _FANOUT)
    return list(pairwise(size * number // count for number in range(count + 1)))


def _put(node: _Node, key: bytes | int, value: bytes, rightmost: bool) -> tuple[_Node, bytes | None, bool]:
    """Return the new node, which may be overfull, the previous value, and whether the key is a new maximum."""
    keys, slots = node
    copy = list(slots)
    if len(keys) == len(slots):
        index = bisect_left(keys, key)
        if index < len(keys) and keys[index] == key:
            copy[index] = value
            return (keys, tuple(copy)), slots[index], False
        copy.insert(index, value)
        return ((*keys[:index], key, *keys[index:]), tuple(copy)), None, rightmost and index == len(keys)
    index = bisect_right(keys, key)
    child, old, appended = _put(slots[index], key, value, rightmost and index == len(keys))
    if len(child[1]) > _FANOUT:
        return _splice(node, index, index + 1, _split(child, appended)), old, appended
    copy[index] = child
    return (keys, tuple(copy)), old, appended


def _delete(node: _Node, key: bytes | int) -> tuple[_Node, bytes | None]:
    """Return the new node, which may be underfull, and the previous value."""
    keys, slots = node
    if len(keys) == len(slots):
        index = bisect_left(keys, key)
        if index == len(keys) or keys[index] != key:
            return node, None
        return (keys[:index] + keys[index + 1 :], slots[:index] + slots[index + 1 :]), slots[index]
    index = bisect_right(keys, key)
    child, old = _delete(slots[index], key)
    if old is None:
        return node, None
    copy = list(slots)
    copy[index] = child
    if len(child[1]) >= _FILL_MIN:
        return (keys, tuple(copy)), old
    index = max(index - 1, 0)
    return _splice(node, index, index + 2, _merge(copy[index], keys[index], copy[index + 1])), old


def _split(node: _Node, appended: bool) -> _Node:
    """Return a parent of the two parts of an overfull node. After an append, the left part stays (almost) full."""
    keys, slots = node
    if len(keys) == len(slots):
        cut = len(slots) - 1 if appended else len(slots) // 2
        return (keys[cut],), ((keys[:cut], slots[:cut]), (keys[cut:], slots[cut:]))
    cut = len(slots) - 2 if appended else len(slots) // 2
    return (keys[cut - 1],), ((keys[: cut - 1], slots[:cut]), (keys[cut:], slots[cut:]))


def _merge(left: _Node, separator: bytes | int, right: _Node) -> _Node:
    """Return a parent of one node with the contents of two siblings, or of two nodes if one would be overfull."""
    between = () if len(left[0]) == len(left[1]) else (separator,)
    node = (left[0] + between + right[0], left[1] + right[1])
    return _split(node, False) if len(node[1]) > _FANOUT else ((), (node,))


def _splice(node: _Node, low: int, high: int, parent: _Node) -> _Node:
    """Return an inner node in which the children of ``parent`` replace the children from ``low`` up to ``high``."""
    keys, children = node
    return keys[:low] + parent[0] + keys[high - 1 :], children[:low] + parent[1] + children[high:]


def _walk(node: _Node, start: bytes | int | None, stop: bytes | int | None, reverse: bool) -> Iterator[_Node]:
    """Yield the non-empty parts of leaves within the bounds. ``reverse`` does not affect the order within a part."""
    keys, slots = node
    high = len(keys) if stop is None else bisect_left(keys, stop)
    if len(keys) == len(slots):
        low = 0 if start is None else bisect_left(keys, start)
        if low < high:
            yield keys[low:high], slots[low:high]
        return
    low = 0 if start is None else bisect_right(keys, start)
    for index in range(high, low - 1, -1) if reverse else range(low, high + 1):
        yield from _walk(slots[index], start if index == low else None, stop if index == high else None, reverse)
