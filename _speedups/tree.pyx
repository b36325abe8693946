# cython: language_level=3
"""An immutable B+tree. See the pure-Python fallback, replicated/store/_tree.py, which builds exactly the same nodes.

A leaf is a bytes object of *packed* items in key order: each key and then its value, each after its size. An inner node
is a tuple ``(keys, children)``, with one more child than keys. An update copies the path to one leaf.

Import it through `zmqraft.replicated.store.tree`.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from cpython.tuple cimport PyTuple_New
from libc.stdint cimport uint64_t
from libc.string cimport memcmp, memcpy

import zlib

cdef extern from "macros.h":
    # These two macros do not check bounds. Items are borrowed, because changing a reference count dirties a cache line.
    PyObject *zr_item(object tuple, Py_ssize_t index)
    void zr_init_item(object tuple, Py_ssize_t index, PyObject *item)
    void PyObject_GC_UnTrack(PyObject *value)

cdef enum:
    # The maximum number of children of an inner node. All three values are the same as in the fallback.
    _FANOUT = 32
    # A leaf of several items is split beyond this many bytes.
    _LEAF_SIZE = 479
    # A size below this is one byte. Any other size is this byte, followed by four bytes in big-endian order.
    _LONG = 255

cdef object crc32 = zlib.crc32


cdef struct _LeafField:
    # A key or a value, borrowed from a bytes object.
    const char *data
    Py_ssize_t size


cdef struct _LeafItem:
    # The offsets of the item's start and end in a leaf. They are equal if `_find` did not find the key. To iterate over
    # a leaf, set `high` to 0, and call `_next` repeatedly.
    Py_ssize_t low
    Py_ssize_t high
    _LeafField key
    _LeafField value


def get(tree, bytes key not None):
    """Return the value of a key, or None if it is missing."""
    cdef _LeafItem item
    cdef tuple keys, children
    while type(tree) is not bytes:
        keys, children = tree
        tree = children[_bisect(keys, key, right=True)]
    if not _find(tree, key, &item):
        return None
    return _copy(item.value)


def put(tree, bytes key not None, bytes value not None):
    """Return a tree in which the key has this value, and the previous value or None."""
    cdef _LeafItem item
    cdef bint appended = True
    root = _put(tree, key, value, &item, &appended)
    if _is_overfull(root):
        root = _split(root, appended)
    return root, _found_value(&item)


def delete(tree, bytes key not None):
    """Return a tree without the key, and the previous value. If the key is missing, return the same tree and None."""
    cdef _LeafItem item
    root = _delete(tree, key, &item)
    if type(root) is not bytes:
        keys, children = root
        if not keys:  # A merge has left the root with a single child, which replaces it.
            root = children[0]
    return root, _found_value(&item)


def items(tree, bytes start=None, bytes stop=None, *, reverse=False):
    """Iterate lazily over the items with ``start <= key < stop``, in key order. None means no bound."""
    cdef _LeafItem item
    cdef bytes leaf
    cdef list found
    cdef bint backward = reverse
    for leaf in _walk(tree, start, stop, backward):
        item.high = 0
        if backward:
            found = []
            while _next(leaf, &item):
                found.append((_copy(item.key), _copy(item.value)))
            yield from reversed(found)
        else:
            while _next(leaf, &item):
                yield _copy(item.key), _copy(item.value)


def leaves(tree, bytes start=None):
    """Iterate lazily over the items with ``start <= key``, in key order, as non-empty chunks of packed items."""
    return _walk(tree, start, stop=None, reverse=False)


def cut(bytes data not None):
    """Divide packed items into full leaves. Return their first keys and the leaves, or raise ValueError."""
    cdef _LeafItem item
    cdef Py_ssize_t leaf_start = 0
    cdef list keys = []
    cdef list nodes = []
    item.high = 0
    while _next(data, &item):
        # An item that does not fit begins the next leaf, unless it is the very first item.
        if item.low and item.high - leaf_start > _LEAF_SIZE:
            nodes.append(data[leaf_start : item.low])
            leaf_start = item.low
        if item.low == leaf_start:
            keys.append(_copy(item.key))
    if data:
        nodes.append(data[leaf_start:])
    return keys, nodes


def summarize(bytes data not None):
    """Return the number of packed items, and the sum of ``crc32(key + value)`` over them."""
    cdef _LeafItem item
    cdef uint64_t count = 0
    cdef uint64_t total = 0
    cdef bytes joined
    item.high = 0
    while _next(data, &item):
        joined = PyBytes_FromStringAndSize(NULL, item.key.size + item.value.size)
        memcpy(PyBytes_AS_STRING(joined), item.key.data, item.key.size)
        memcpy(PyBytes_AS_STRING(joined) + item.key.size, item.value.data, item.value.size)
        total += <uint64_t> crc32(joined)
        count += 1
    return count, total


cdef inline _LeafField _field(bytes data) noexcept:
    return _LeafField(PyBytes_AS_STRING(data), PyBytes_GET_SIZE(data))


cdef inline bytes _copy(_LeafField field):
    return PyBytes_FromStringAndSize(field.data, field.size)


cdef inline bytes _found_value(_LeafItem *item):
    """Return the value of the item that `_find` has set, or None if the key was missing."""
    if item.low == item.high:
        return None
    return _copy(item.value)


cdef inline int _compare(_LeafField left, _LeafField right) noexcept:
    """Return a negative number, 0 or a positive number if ``left`` is less than, equal to or greater than ``right``."""
    cdef int order = memcmp(left.data, right.data, min(left.size, right.size))
    if order != 0:
        return order
    if left.size == right.size:
        return 0
    return -1 if left.size < right.size else 1


cdef inline Py_ssize_t _packed_size(_LeafField field) noexcept:
    return field.size + (1 if field.size < _LONG else 5)


cdef inline char *_pack(char *target, _LeafField field) noexcept:
    """Write a key or value after its size, and return the address after it."""
    cdef int index
    target[0] = <char> min(field.size, <Py_ssize_t> _LONG)
    if field.size >= _LONG:
        for index in range(4):
            target += 1
            target[0] = <char> (field.size >> (24 - 8 * index))
    memcpy(target + 1, field.data, field.size)
    return target + 1 + field.size


cdef inline Py_ssize_t _read(_LeafField leaf, Py_ssize_t offset, _LeafField *field) except -1:
    """Set ``field`` to the key or value at an offset, and return its end."""
    cdef const unsigned char *head = <const unsigned char *> leaf.data + offset
    cdef size_t size = 0
    if offset < leaf.size:
        size = head[0]
    if size == _LONG:
        offset += 5
        if offset <= leaf.size:
            size = <size_t> head[1] << 24 | <size_t> head[2] << 16 | <size_t> head[3] << 8 | head[4]
    else:
        offset += 1
    if offset > leaf.size or size > <size_t> (leaf.size - offset):
        raise ValueError("the last item is incomplete")
    field[0] = _LeafField(leaf.data + offset, size)
    return offset + size


cdef inline bint _next(bytes leaf, _LeafItem *item) except -1:
    """Advance to the item at ``item.high``. Return False at the end of the leaf."""
    cdef _LeafField data = _field(leaf)
    item.low = item.high
    if item.low >= data.size:
        return False
    cdef Py_ssize_t key_end = _read(data, item.low, &item.key)
    item.high = _read(data, key_end, &item.value)
    return True


cdef bint _find(bytes leaf, bytes key, _LeafItem *item) except -1:
    """Set ``item`` to the item with this key, and return True.

    If the key is missing, set both offsets of ``item`` to where the key belongs, and return False.
    """
    cdef int order
    item.high = 0
    while _next(leaf, item):
        order = _compare(item.key, _field(key))
        if order == 0:
            return True
        if order > 0:
            break
    item.high = item.low
    return False


cdef Py_ssize_t _bisect(tuple keys, bytes key, bint right) except -1:
    """Like `bisect.bisect_right` if ``right`` is set, and otherwise like `bisect.bisect_left`."""
    cdef Py_ssize_t low = 0
    cdef Py_ssize_t high = len(keys)
    cdef Py_ssize_t middle
    cdef int order
    while low < high:
        middle = (low + high) >> 1
        order = _compare(_field(<bytes> zr_item(keys, middle)), _field(key))
        if order < 0 or (right and order == 0):
            low = middle + 1
        else:
            high = middle
    return low


cdef inline tuple _untracked(tuple value):
    """Hide a tuple from the garbage collector right away. Nodes cannot be part of a cycle."""
    if len(value):
        PyObject_GC_UnTrack(<PyObject *> value)
    return value


cdef inline tuple _inner(tuple keys, tuple children):
    """Return an inner node."""
    return _untracked((_untracked(keys), _untracked(children)))


cdef tuple _replace(tuple source, Py_ssize_t position, item):
    """Return a copy with another item at a position."""
    cdef Py_ssize_t size = len(source)
    cdef Py_ssize_t index
    cdef tuple result = PyTuple_New(size)
    for index in range(size):
        if index == position:
            zr_init_item(result, index, <PyObject *> item)
        else:
            zr_init_item(result, index, zr_item(source, index))
    return result


cdef inline bint _is_overfull(node) except -1:
    cdef _LeafItem item
    if type(node) is not bytes:
        children = (<tuple> node)[1]
        return len(<tuple> children) > _FANOUT
    if len(<bytes> node) <= _LEAF_SIZE:
        return False
    # A leaf with a single item cannot be split, however large it is.
    item.high = 0
    _next(node, &item)
    return item.high < len(<bytes> node)


cdef inline bint _is_underfull(node) except -1:
    """Return whether a node is less than a quarter full."""
    if type(node) is bytes:
        return len(node) < _LEAF_SIZE >> 2
    children = node[1]
    return len(children) < _FANOUT >> 2


cdef bytes _put_in_leaf(bytes leaf, bytes key, bytes value, _LeafItem *item):
    cdef _LeafField data = _field(leaf)
    _find(leaf, key, item)
    cdef Py_ssize_t rest = data.size - item.high
    cdef Py_ssize_t item_size = _packed_size(_field(key)) + _packed_size(_field(value))
    cdef bytes result = PyBytes_FromStringAndSize(NULL, item.low + item_size + rest)
    cdef char *target = PyBytes_AS_STRING(result)
    memcpy(target, data.data, item.low)
    target = _pack(target + item.low, _field(key))
    target = _pack(target, _field(value))
    memcpy(target, data.data + item.high, rest)
    return result


cdef _put(node, bytes key, bytes value, _LeafItem *item, bint *appended):
    """Return the new node, which may be overfull. Set ``item`` as in `_find`, borrowed from the old tree.

    On entry, ``appended`` says whether the path so far is the right edge of the tree. On return, it says whether the
    key is greater than all other keys.
    """
    cdef tuple keys, children
    if type(node) is bytes:
        child = _put_in_leaf(node, key, value, item)
        appended[0] &= item.low == len(<bytes> node)
        return child
    keys, children = node
    cdef Py_ssize_t index = _bisect(keys, key, right=True)
    appended[0] &= index == len(keys)
    child = _put(children[index], key, value, item, appended)
    if _is_overfull(child):
        return _splice(node, index, index + 1, _split(child, appended[0]))
    return _inner(keys, _replace(children, index, child))


cdef _delete(node, bytes key, _LeafItem *item):
    """Return the new node, which may be underfull. Set ``item`` as in `_find`, borrowed from the old tree."""
    cdef tuple keys, children
    if type(node) is bytes:
        if not _find(node, key, item):
            return node
        return node[: item.low] + node[item.high :]
    keys, children = node
    cdef Py_ssize_t index = _bisect(keys, key, right=True)
    child = _delete(children[index], key, item)
    if item.low == item.high:  # The key is missing.
        return node
    if not _is_underfull(child):
        return _inner(keys, _replace(children, index, child))
    # Merge the child with its left neighbor. The first child has only a right neighbor.
    if index == 0:
        return _splice(node, 0, 2, _merge(child, keys[0], children[1]))
    return _splice(node, index - 1, index + 1, _merge(children[index - 1], keys[index - 1], child))


cdef tuple _split(node, bint appended):
    """Split a node in two, and return a parent of both parts.

    The parts are about equal, unless the newest key was ``appended``. Then the left part stays nearly full, so that
    ascending keys do not leave half-empty nodes behind.
    """
    cdef tuple keys, children
    cdef Py_ssize_t count
    if type(node) is bytes:
        return _split_leaf(node, appended)
    keys, children = node
    if appended:
        count = len(children) - 2
    else:
        count = len(children) // 2
    left = _inner(keys[: count - 1], children[:count])
    right = _inner(keys[count:], children[count:])
    return _inner((keys[count - 1],), (left, right))


cdef inline tuple _split_leaf(bytes leaf, bint appended):
    cdef _LeafItem item
    cdef Py_ssize_t size = len(leaf)
    cdef bint is_past_middle
    # Find the first item of the right part. That is the last item at the latest, and never the first item.
    item.high = 0
    item.key.data = NULL  # The leaf is never empty, but the C compiler cannot know that.
    item.key.size = 0
    while _next(leaf, &item):
        if item.high == size:
            break
        is_past_middle = item.low > 0 and item.low + item.high >= size
        if is_past_middle and not appended:
            break
    return _inner((_copy(item.key),), (leaf[: item.low], leaf[item.low :]))


cdef tuple _merge(left, separator, right):
    """Join two neighbors. Return a parent of the joined node, or of its two halves if it is too large."""
    if type(left) is bytes:
        node = left + right
    else:
        left_keys, left_children = left
        right_keys, right_children = right
        node = _inner(left_keys + (separator,) + right_keys, left_children + right_children)
    if _is_overfull(node):
        return _split(node, appended=False)
    return (), (node,)


cdef tuple _splice(tuple node, Py_ssize_t low, Py_ssize_t high, tuple parent):
    """Return a copy of an inner node in which the children of ``parent`` replace ``children[low:high]``."""
    cdef tuple keys, children
    keys, children = node
    new_keys, new_children = parent
    return _inner(keys[:low] + new_keys + keys[high - 1 :], children[:low] + new_children + children[high:])


cdef bytes _slice(bytes leaf, bytes start, bytes stop):
    """Return the part of a leaf within the bounds."""
    cdef _LeafItem item
    cdef Py_ssize_t low = 0
    if start is not None:
        _find(leaf, start, &item)
        low = item.low
    if stop is None:
        return leaf[low:] if low else leaf
    _find(leaf, stop, &item)
    return leaf[low : item.low]


def _walk(node, bytes start, bytes stop, bint reverse):
    """Yield the non-empty parts of the leaves that are within the bounds."""
    cdef tuple keys
    # A leaf is treated as the only child of an inner node.
    cdef tuple children = (node,)
    # The positions of the first and the last child that can have keys within the bounds.
    cdef Py_ssize_t low = 0
    cdef Py_ssize_t high = 0
    cdef Py_ssize_t index, step
    if type(node) is not bytes:
        keys, children = node
        high = len(keys)
        if start is not None:
            low = _bisect(keys, start, right=True)
        if stop is not None:
            high = _bisect(keys, stop, right=False)
    for step in range(high + 1 - low):
        index = high - step if reverse else low + step
        child = children[index]
        # The children between the first and the last are entirely within the bounds.
        child_start = start if index == low else None
        child_stop = stop if index == high else None
        if type(child) is bytes:
            part = _slice(child, child_start, child_stop)
            if part:
                yield part
        else:
            yield from _walk(child, child_start, child_stop, reverse)
