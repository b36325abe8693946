"""An immutable B+tree from bytes keys to bytes values.

An update copies the path to one leaf and shares all other nodes with the previous version. So a snapshot is just a
reference, and any thread can read any version without locks.

- A leaf is a bytes object of **packed** items, in key order: each key and then its value, each after its size. A size
  is one byte, or 255 and four bytes (big-endian). With an object per key and value, a large tree would take twice the
  memory, each update would miss the CPU cache at every neighbor, and freeing it would hold the GIL for too long.
- An inner node is ``(keys, children)``, with one more child than keys, and at least two. ``keys[i]`` is greater than
  all keys in ``children[i]``, and less than or equal to all keys in ``children[i + 1]``. It consists of plain tuples,
  because the garbage collector stops tracking tuples that contain nothing it tracks.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final, TypeAlias
from zlib import crc32

_Inner: TypeAlias = tuple[tuple[bytes, ...], tuple[Any, ...]]
#: The root node.
Tree: TypeAlias = _Inner | bytes

#: The tree without items, and the only one that is false in a boolean context.
EMPTY: Final[Tree] = b""

#: The maximum number of children of an inner node.
_FANOUT: Final = 32
#: A leaf of several items is split beyond this many bytes. Larger objects come from malloc instead of Python's own
#: allocator, and memory that malloc has given to one thread is not reused by the others.
_LEAF_SIZE: Final = 479
#: The first byte of a size that does not fit in one.
_LONG: Final = 255


def get(tree: Tree, key: bytes) -> bytes | None:
    """Return the value of a key, or None if it is missing."""
    while not isinstance(tree, bytes):
        tree = tree[1][bisect_right(tree[0], key)]
    return _find(tree, key)[2]


def put(tree: Tree, key: bytes, value: bytes) -> tuple[Tree, bytes | None]:
    """Return a tree in which the key has this value, and the previous value or None."""
    root, old, appended = _put(tree, key, value, True)
    return _split(root, appended) if _is_overfull(root) else root, old


def delete(tree: Tree, key: bytes) -> tuple[Tree, bytes | None]:
    """Return a tree without the key, and the previous value. If the key is missing, return the same tree and None."""
    root, old = _delete(tree, key)
    return root if isinstance(root, bytes) or root[0] else root[1][0], old


def items(
    tree: Tree, start: bytes | None = None, stop: bytes | None = None, *, reverse: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate lazily over the items with ``start <= key < stop``, in key order. None means no bound."""
    for leaf in _walk(tree, start, stop, reverse):
        found = [(key, value) for _, _, key, value in _scan(leaf)]
        yield from reversed(found) if reverse else found


def leaves(tree: Tree, start: bytes | None = None) -> Iterator[bytes]:
    """Iterate lazily over the items with ``start <= key``, in key order, as non-empty chunks of packed items."""
    return _walk(tree, start, None, False)


def cut(data: bytes) -> tuple[list[bytes], list[bytes]]:
    """Divide packed items into full leaves. Return their first keys and the leaves, or raise ValueError."""
    keys: list[bytes] = []
    offsets: list[int] = []
    for low, high, key, _ in _scan(data):
        if not offsets or high - offsets[-1] > _LEAF_SIZE:
            keys.append(key)
            offsets.append(low)
    return keys, [data[low:high] for low, high in pairwise([*offsets, len(data)])]


def summarize(data: bytes) -> tuple[int, int]:
    """Return the number of packed items, and the sum of ``crc32(key + value)`` over them."""
    checksums = [crc32(key + value) for _, _, key, value in _scan(data)]
    return len(checksums), sum(checksums)


def build(keys: Sequence[bytes], nodes: Sequence[Tree]) -> Tree:
    """Return a tree of the results of `cut`. The keys must be strictly ascending, which is not checked."""
    while len(nodes) > 1:
        count = -(-len(nodes) // _FANOUT)
        bounds = list(pairwise(len(nodes) * number // count for number in range(count + 1)))
        nodes = [(tuple(keys[low + 1 : high]), tuple(nodes[low:high])) for low, high in bounds]
        keys = [keys[low] for low, _ in bounds]
    return nodes[0] if nodes else EMPTY


def _pack(field: bytes) -> bytes:
    return (len(field).to_bytes() if len(field) < _LONG else _LONG.to_bytes() + len(field).to_bytes(4)) + field


def _read(leaf: bytes, offset: int) -> tuple[bytes, int]:
    """Return the key or value at an offset, and its end."""
    size = leaf[offset] if offset < len(leaf) else 0
    if size == _LONG:
        size = int.from_bytes(leaf[offset + 1 : offset + 5])
        offset += 4
    if (end := offset + 1 + size) > len(leaf):
        raise ValueError("the last item is incomplete")
    return leaf[offset + 1 : end], end


def _scan(leaf: bytes) -> Iterator[tuple[int, int, bytes, bytes]]:
    """Yield the start, the end, the key and the value of each item."""
    low = 0
    while low < len(leaf):
        key, middle = _read(leaf, low)
        value, high = _read(leaf, middle)
        yield low, high, key, value
        low = high


def _find(leaf: bytes, key: bytes) -> tuple[int, int, bytes | None]:
    """Return the start, the end and the value of an item. If it is missing, return its place twice, and None."""
    for low, high, other, value in _scan(leaf):
        if other >= key:
            return (low, high, value) if other == key else (low, low, None)
    return len(leaf), len(leaf), None


def _is_overfull(node: Tree) -> bool:
    if isinstance(node, bytes):
        return len(node) > _LEAF_SIZE and next(_scan(node))[1] < len(node)
    return len(node[1]) > _FANOUT


def _is_underfull(node: Tree) -> bool:
    return len(node) < _LEAF_SIZE // 4 if isinstance(node, bytes) else len(node[1]) < _FANOUT // 4


def _put(node: Tree, key: bytes, value: bytes, rightmost: bool) -> tuple[Tree, bytes | None, bool]:
    """Return the new node, which may be overfull, the previous value, and whether the key is a new maximum."""
    if isinstance(node, bytes):
        low, high, old = _find(node, key)
        return b"".join((node[:low], _pack(key), _pack(value), node[high:])), old, rightmost and low == len(node)
    keys, children = node
    index = bisect_right(keys, key)
    child, old, appended = _put(children[index], key, value, rightmost and index == len(keys))
    if _is_overfull(child):
        return _splice(node, index, index + 1, _split(child, appended)), old, appended
    return (keys, (*children[:index], child, *children[index + 1 :])), old, appended


def _delete(node: Tree, key: bytes) -> tuple[Tree, bytes | None]:
    """Return the new node, which may be underfull, and the previous value."""
    if isinstance(node, bytes):
        low, high, old = _find(node, key)
        return node if old is None else node[:low] + node[high:], old
    keys, children = node
    index = bisect_right(keys, key)
    child, old = _delete(children[index], key)
    if old is None:
        return node, None
    children = (*children[:index], child, *children[index + 1 :])
    if not _is_underfull(child):
        return (keys, children), old
    index = max(index - 1, 0)
    return _splice(node, index, index + 2, _merge(children[index], keys[index], children[index + 1])), old


def _split(node: Tree, appended: bool) -> _Inner:
    """Return a parent of the two parts of an overfull node. After an append, the left part stays (almost) full."""
    if isinstance(node, bytes):
        # Cut before the first item that is mostly beyond the middle, or else before the last one.
        for low, high, key, _ in _scan(node):
            if high == len(node) or (low and not appended and low + high >= len(node)):
                return (key,), (node[:low], node[low:])
        raise AssertionError("an empty leaf is not overfull")
    keys, children = node
    count = len(children) - 2 if appended else len(children) // 2
    return (keys[count - 1],), ((keys[: count - 1], children[:count]), (keys[count:], children[count:]))


def _merge(left: Any, separator: bytes, right: Any) -> _Inner:
    """Return a parent of one node with the contents of two siblings, or of two nodes if one would be overfull."""
    node = left + right if isinstance(left, bytes) else ((*left[0], separator, *right[0]), left[1] + right[1])
    return _split(node, False) if _is_overfull(node) else ((), (node,))


def _splice(node: _Inner, low: int, high: int, parent: _Inner) -> _Inner:
    """Return an inner node in which the children of ``parent`` replace the children from ``low`` up to ``high``."""
    keys, children = node
    return keys[:low] + parent[0] + keys[high - 1 :], children[:low] + parent[1] + children[high:]


def _walk(node: Tree, start: bytes | None, stop: bytes | None, reverse: bool) -> Iterator[bytes]:
    """Yield the non-empty parts of leaves within the bounds. ``reverse`` does not affect the order within a part."""
    if isinstance(node, bytes):
        low = 0 if start is None else _find(node, start)[0]
        high = len(node) if stop is None else _find(node, stop)[0]
        if low < high:
            yield node[low:high]
        return
    keys, children = node
    low = 0 if start is None else bisect_right(keys, start)
    high = len(keys) if stop is None else bisect_left(keys, stop)
    for index in range(high, low - 1, -1) if reverse else range(low, high + 1):
        yield from _walk(children[index], start if index == low else None, stop if index == high else None, reverse)
