"""An immutable B+tree from bytes keys to bytes values.

An update copies the path to one leaf and shares all other nodes with the previous version. So a snapshot is just a
reference, and any thread can read any version without locks.

- A leaf is a single bytes object of **packed** items, in key order. An item consists of the size of its key, the key,
  the size of its value, and the value. A size is one byte, or the byte 255 followed by four bytes (big-endian).
  Leaves are packed because an object per key and value has three costs: a large tree would take twice the memory,
  each update would miss the CPU cache at every neighbor, and freeing the tree would hold the GIL for too long.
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
#: A leaf of several items is split when it exceeds this many bytes. Python allocates a larger bytes object with malloc
#: instead of its own allocator, and malloc does not reuse the memory of one thread for other threads.
_LEAF_SIZE: Final = 479
#: The first byte of a size that does not fit in one.
_LONG: Final = 255


def get(tree: Tree, key: bytes) -> bytes | None:
    """Return the value of a key, or None if it is missing."""
    while not isinstance(tree, bytes):
        keys, children = tree
        tree = children[bisect_right(keys, key)]
    _, _, value = _find(tree, key)
    return value


def put(tree: Tree, key: bytes, value: bytes) -> tuple[Tree, bytes | None]:
    """Return a tree in which the key has this value, and the previous value or None."""
    root, old, appended = _put(tree, key, value, rightmost=True)
    if _is_overfull(root):
        root = _split(root, appended)
    return root, old


def delete(tree: Tree, key: bytes) -> tuple[Tree, bytes | None]:
    """Return a tree without the key, and the previous value. If the key is missing, return the same tree and None."""
    root, old = _delete(tree, key)
    if not isinstance(root, bytes):
        keys, children = root
        if not keys:
            root = children[0]
    return root, old


def items(
    tree: Tree, start: bytes | None = None, stop: bytes | None = None, *, reverse: bool = False
) -> Iterator[tuple[bytes, bytes]]:
    """Iterate lazily over the items with ``start <= key < stop``, in key order. None means no bound."""
    for leaf in _walk(tree, start, stop, reverse):
        found = [(key, value) for _, _, key, value in _scan(leaf)]
        yield from reversed(found) if reverse else found


def leaves(tree: Tree, start: bytes | None = None) -> Iterator[bytes]:
    """Iterate lazily over the items with ``start <= key``, in key order, as non-empty chunks of packed items."""
    return _walk(tree, start, stop=None, reverse=False)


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
        # Build the next level: spread the nodes evenly over as few parents as possible.
        parent_count = (len(nodes) + _FANOUT - 1) // _FANOUT
        offsets = [len(nodes) * number // parent_count for number in range(parent_count + 1)]
        bounds = list(pairwise(offsets))
        nodes = [(tuple(keys[low + 1 : high]), tuple(nodes[low:high])) for low, high in bounds]
        keys = [keys[low] for low, _ in bounds]
    return nodes[0] if nodes else EMPTY


def _pack(field: bytes) -> bytes:
    if len(field) < _LONG:
        return len(field).to_bytes() + field
    return _LONG.to_bytes() + len(field).to_bytes(4) + field


def _read(leaf: bytes, offset: int) -> tuple[bytes, int]:
    """Return the key or value at an offset, and its end."""
    size = leaf[offset] if offset < len(leaf) else 0  # If the size is missing, the check below raises.
    if size == _LONG:
        size = int.from_bytes(leaf[offset + 1 : offset + 5])
        offset += 4
    end = offset + 1 + size
    if end > len(leaf):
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
    """Return the start, the end and the value of an item.

    For a missing key, both offsets are the position at which it would be inserted, and the value is None.
    """
    for low, high, other, value in _scan(leaf):
        if other >= key:
            return (low, high, value) if other == key else (low, low, None)
    return len(leaf), len(leaf), None


def _is_overfull(node: Tree) -> bool:
    if isinstance(node, bytes):
        if len(node) <= _LEAF_SIZE:
            return False
        # A leaf with a single item cannot be split, however large it is.
        _, first_item_end, _, _ = next(_scan(node))
        return first_item_end < len(node)
    _, children = node
    return len(children) > _FANOUT


def _is_underfull(node: Tree) -> bool:
    if isinstance(node, bytes):
        return len(node) < _LEAF_SIZE // 4
    _, children = node
    return len(children) < _FANOUT // 4


def _put(node: Tree, key: bytes, value: bytes, rightmost: bool) -> tuple[Tree, bytes | None, bool]:
    """Return the new node, which may be overfull, the previous value, and whether the key was appended.

    A key is appended if it is greater than all others in the tree. ``rightmost`` says whether the node is the last one
    of its level.
    """
    if isinstance(node, bytes):
        low, high, old = _find(node, key)
        leaf = b"".join((node[:low], _pack(key), _pack(value), node[high:]))
        return leaf, old, rightmost and low == len(node)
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
        if old is None:
            return node, None
        return node[:low] + node[high:], old
    keys, children = node
    index = bisect_right(keys, key)
    child, old = _delete(children[index], key)
    if old is None:
        return node, None
    children = (*children[:index], child, *children[index + 1 :])
    if not _is_underfull(child):
        return (keys, children), old
    # Merge the child with its left sibling. The first child has none, so it merges with its right sibling.
    left = max(index - 1, 0)
    merged = _merge(children[left], keys[left], children[left + 1])
    return _splice(node, left, left + 2, merged), old


def _split(node: Tree, appended: bool) -> _Inner:
    """Split an overfull node in two, and return a parent of both parts."""
    # After an append, the left part stays (almost) full, so that ascending keys do not leave half-empty nodes behind.
    if isinstance(node, bytes):
        for low, high, key, _ in _scan(node):
            is_last = high == len(node)
            # Unless the key was appended, cut before the first item whose center is in the second half of the leaf.
            starts_second_half = low > 0 and low + high >= len(node)
            if is_last or (starts_second_half and not appended):
                return (key,), (node[:low], node[low:])
        raise AssertionError("an empty leaf is not overfull")
    keys, children = node
    count = len(children) - 2 if appended else len(children) // 2
    left = (keys[: count - 1], children[:count])
    right = (keys[count:], children[count:])
    return (keys[count - 1],), (left, right)


def _merge(left: Any, separator: bytes, right: Any) -> _Inner:
    """Return a parent of one node with the contents of two siblings, or of two nodes if one would be overfull."""
    node: Tree
    if isinstance(left, bytes):
        node = left + right
    else:
        left_keys, left_children = left
        right_keys, right_children = right
        node = ((*left_keys, separator, *right_keys), left_children + right_children)
    if _is_overfull(node):
        return _split(node, appended=False)
    return (), (node,)


def _splice(node: _Inner, low: int, high: int, parent: _Inner) -> _Inner:
    """Return an inner node in which the children of ``parent`` replace the children from ``low`` up to ``high``."""
    keys, children = node
    new_keys, new_children = parent
    return keys[:low] + new_keys + keys[high - 1 :], children[:low] + new_children + children[high:]


def _walk(node: Tree, start: bytes | None, stop: bytes | None, reverse: bool) -> Iterator[bytes]:
    """Yield the non-empty parts of leaves within the bounds. ``reverse`` does not affect the order within a part."""
    if isinstance(node, bytes):
        low = 0
        high = len(node)
        if start is not None:
            low, _, _ = _find(node, start)
        if stop is not None:
            high, _, _ = _find(node, stop)
        if low < high:
            yield node[low:high]
        return
    keys, children = node
    low = 0 if start is None else bisect_right(keys, start)
    high = len(keys) if stop is None else bisect_left(keys, stop)
    indexes = range(low, high + 1)
    for index in reversed(indexes) if reverse else indexes:
        child_start = start if index == low else None
        child_stop = stop if index == high else None
        yield from _walk(children[index], child_start, child_stop, reverse)
