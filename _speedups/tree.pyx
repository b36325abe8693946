# cython: language_level=3
"""An immutable B+tree. See the pure-Python fallback, replicated/store/_tree.py, which builds exactly the same nodes.

Import it through `zmqraft.replicated.store.tree`.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.object cimport PyObject
from cpython.tuple cimport PyTuple_New
from libc.stdint cimport uint64_t
from libc.string cimport memcmp, memcpy

import zlib

cdef extern from *:
    """
    #ifdef Py_LIMITED_API
    #define zr_item PyTuple_GetItem
    #define zr_init_item(tuple, index, item) PyTuple_SetItem(tuple, index, Py_NewRef(item))
    #else
    #define zr_item PyTuple_GET_ITEM
    #define zr_init_item(tuple, index, item) PyTuple_SET_ITEM(tuple, index, Py_NewRef(item))
    #endif
    """
    # Neither checks bounds. Items are borrowed, because changing a reference count dirties a cache line.
    PyObject *zr_item(object tuple, Py_ssize_t index)
    void zr_init_item(object tuple, Py_ssize_t index, PyObject *item)
    void PyObject_GC_UnTrack(PyObject *value)

cdef enum:
    # Same as in the pure-Python fallback.
    _FANOUT = 32
    _LEAF_SIZE = 479
    _LONG = 255

cdef object crc32 = zlib.crc32


cdef struct _LeafField:
    # A key or a value, borrowed from a bytes object.
    const char *data
    Py_ssize_t size


cdef struct _LeafItem:
    # The offsets of its start and its end in a leaf.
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
        tree = children[_bisect(keys, key, True)]
    return _copy(item.value) if _find(tree, key, &item) else None


def put(tree, bytes key not None, bytes value not None):
    """Return a tree in which the key has this value, and the previous value or None."""
    cdef _LeafItem item
    cdef bint appended = True
    root = _put(tree, key, value, &item, &appended)
    return _split(root, appended) if _is_overfull(root) else root, _copy(item.value) if item.low < item.high else None


def delete(tree, bytes key not None):
    """Return a tree without the key, and the previous value. If the key is missing, return the same tree and None."""
    cdef _LeafItem item
    root = _delete(tree, key, &item)
    return root if type(root) is bytes or root[0] else root[1][0], _copy(item.value) if item.low < item.high else None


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
    return _walk(tree, start, None, False)


def cut(bytes data not None):
    """Divide packed items into full leaves. Return their first keys and the leaves, or raise ValueError."""
    cdef _LeafItem item
    cdef Py_ssize_t low = 0
    cdef list keys = [], nodes = []
    item.high = 0
    while _next(data, &item):
        if item.low and item.high - low > _LEAF_SIZE:
            nodes.append(data[low : item.low])
            low = item.low
        if item.low == low:
            keys.append(_copy(item.key))
    if data:
        nodes.append(data[low:])
    return keys, nodes


def summarize(bytes data not None):
    """Return the number of packed items, and the sum of ``crc32(key + value)`` over them."""
    cdef _LeafItem item
    cdef uint64_t count = 0, total = 0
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


cdef inline int _compare(_LeafField left, _LeafField right) noexcept:
    cdef int order = memcmp(left.data, right.data, min(left.size, right.size))
    return order or (left.size > right.size) - (left.size < right.size)


cdef inline Py_ssize_t _packed_size(_LeafField field) noexcept:
    return field.size + (1 if field.size < _LONG else 5)


cdef inline char *_pack(char *target, _LeafField field) noexcept:
    """Write a key or value, and return its end."""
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
    cdef size_t size = head[0] if offset < leaf.size else 0
    offset += 5 if size == _LONG else 1
    if size == _LONG and offset <= leaf.size:
        size = <size_t> head[1] << 24 | <size_t> head[2] << 16 | <size_t> head[3] << 8 | head[4]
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
    item.high = _read(data, _read(data, item.low, &item.key), &item.value)
    return True


cdef bint _find(bytes leaf, bytes key, _LeafItem *item) except -1:
    """Set ``item`` to that of a key, and return True. If it is missing, set both offsets to its place."""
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
    """Like `bisect.bisect_right` or `bisect.bisect_left`."""
    cdef Py_ssize_t low = 0, high = len(keys), middle
    while low < high:
        middle = (low + high) >> 1
        if _compare(_field(<bytes> zr_item(keys, middle)), _field(key)) < <int> right:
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
    return _untracked((_untracked(keys), _untracked(children)))


cdef tuple _replace(tuple source, Py_ssize_t position, item):
    """Return a copy with another item at a position."""
    cdef Py_ssize_t index, size = len(source)
    cdef tuple result = PyTuple_New(size)
    for index in range(size):
        zr_init_item(result, index, <PyObject *> item if index == position else zr_item(source, index))
    return result


cdef inline bint _is_overfull(node) except -1:
    cdef _LeafItem item
    if type(node) is not bytes:
        return len(<tuple> (<tuple> node)[1]) > _FANOUT
    item.high = 0
    return len(<bytes> node) > _LEAF_SIZE and _next(node, &item) and item.high < len(<bytes> node)


cdef inline bint _is_underfull(node) except -1:
    return len(node) < _LEAF_SIZE >> 2 if type(node) is bytes else len(node[1]) < _FANOUT >> 2


cdef bytes _put_in_leaf(bytes leaf, bytes key, bytes value, _LeafItem *item):
    cdef _LeafField data = _field(leaf)
    _find(leaf, key, item)
    cdef Py_ssize_t rest = data.size - item.high
    cdef bytes result = PyBytes_FromStringAndSize(
        NULL, item.low + _packed_size(_field(key)) + _packed_size(_field(value)) + rest
    )
    cdef char *target = PyBytes_AS_STRING(result)
    memcpy(target, data.data, item.low)
    memcpy(_pack(_pack(target + item.low, _field(key)), _field(value)), data.data + item.high, rest)
    return result


cdef _put(node, bytes key, bytes value, _LeafItem *item, bint *appended):
    """Return the new node, which may be overfull. Set ``item`` as in `_find`, borrowed from the old tree.

    ``appended`` is whether the path so far is the right edge of the tree. At the end: whether the key is a new maximum.
    """
    cdef tuple keys, children
    if type(node) is bytes:
        child = _put_in_leaf(node, key, value, item)
        appended[0] &= item.low == len(<bytes> node)
        return child
    keys, children = node
    cdef Py_ssize_t index = _bisect(keys, key, True)
    appended[0] &= index == len(keys)
    child = _put(children[index], key, value, item, appended)
    if _is_overfull(child):
        return _splice(node, index, index + 1, _split(child, appended[0]))
    return _inner(keys, _replace(children, index, child))


cdef _delete(node, bytes key, _LeafItem *item):
    """Return the new node, which may be underfull. Set ``item`` as in `_find`, borrowed from the old tree."""
    cdef tuple keys, children
    if type(node) is bytes:
        return node[: item.low] + node[item.high :] if _find(node, key, item) else node
    keys, children = node
    cdef Py_ssize_t index = _bisect(keys, key, True)
    child = _delete(children[index], key, item)
    if item.low == item.high:
        return node
    if not _is_underfull(child):
        return _inner(keys, _replace(children, index, child))
    if index == 0:
        return _splice(node, 0, 2, _merge(child, keys[0], children[1]))
    return _splice(node, index - 1, index + 1, _merge(children[index - 1], keys[index - 1], child))


cdef tuple _split(node, bint appended):
    cdef _LeafItem item
    cdef tuple keys, children
    cdef Py_ssize_t size, count
    if type(node) is bytes:
        item.high, size = 0, len(node)
        while _next(node, &item):
            if item.high == size or (item.low and not appended and item.low + item.high >= size):
                break
        return _inner((_copy(item.key),), (node[: item.low], node[item.low :]))
    keys, children = node
    count = len(children) - 2 if appended else len(children) // 2
    left, right = _inner(keys[: count - 1], children[:count]), _inner(keys[count:], children[count:])
    return _inner((keys[count - 1],), (left, right))


cdef tuple _merge(left, separator, right):
    node = left + right if type(left) is bytes else _inner(left[0] + (separator,) + right[0], left[1] + right[1])
    return _split(node, False) if _is_overfull(node) else ((), (node,))


cdef tuple _splice(tuple node, Py_ssize_t low, Py_ssize_t high, tuple parent):
    cdef tuple keys, children
    keys, children = node
    return _inner(keys[:low] + parent[0] + keys[high - 1 :], children[:low] + parent[1] + children[high:])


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
    cdef tuple keys, children = (node,)
    cdef Py_ssize_t low = 0, high = 0, index, step
    if type(node) is not bytes:
        keys, children = node
        low = 0 if start is None else _bisect(keys, start, True)
        high = len(keys) if stop is None else _bisect(keys, stop, False)
    for step in range(high + 1 - low):
        index = high - step if reverse else low + step
        child = children[index]
        if type(child) is not bytes:
            yield from _walk(child, start if index == low else None, stop if index == high else None, reverse)
        elif part := _slice(child, start if index == low else None, stop if index == high else None):
            yield part
