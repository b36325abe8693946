# cython: language_level=3
"""An immutable B+tree. See the pure-Python fallback, replicated/store/_tree.py, which builds exactly the same nodes.

Import it through `zmqraft.replicated.store.tree`.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_GET_SIZE
from cpython.object cimport Py_LT, PyObject, PyObject_RichCompareBool
from cpython.tuple cimport PyTuple_New
from libc.string cimport memcmp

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
    bint PyBytes_CheckExact(PyObject *value)
    void PyObject_GC_UnTrack(PyObject *value)

cdef enum:
    # Same as in the pure-Python fallback.
    _FANOUT = 32
    _FILL_MIN = _FANOUT >> 2

cdef tuple _EMPTY_LEAF = ((), ())


cdef struct _Put:
    # Whether the path so far is the right edge of the tree. At the end: whether the key is a new maximum.
    bint appended
    # The previous value, borrowed from the old tree.
    PyObject *old


def get(tuple tree not None, key):
    """Return the value of a key, or None if it is missing."""
    cdef tuple keys, slots
    cdef Py_ssize_t index
    keys, slots = tree or _EMPTY_LEAF
    while len(keys) != len(slots):
        keys, slots = slots[_bisect(keys, key, True)]
    index = _bisect(keys, key, False)
    return slots[index] if index < len(keys) and keys[index] == key else None


def put(tuple tree not None, key, value):
    """Return a tree in which the key has this value, and the previous value or None. An existing key object is kept."""
    cdef _Put state = _Put(True, <PyObject *> None)
    cdef tuple root = _put(tree or _EMPTY_LEAF, key, value, &state)
    if len(root[1]) > _FANOUT:
        root = _split(root, state.appended)
    return root, <object> state.old


def delete(tuple tree not None, key):
    """Return a tree without the key, and the previous value. If the key is missing, return the same tree and None."""
    cdef PyObject *old = <PyObject *> None
    cdef tuple root = _delete(tree or _EMPTY_LEAF, key, &old)
    keys, slots = root
    if keys:
        return root, <object> old
    return slots[0] if slots else (), <object> old


def items(tuple tree not None, start=None, stop=None, *, reverse=False):
    """Iterate lazily over the items with ``start <= key < stop``, in key order. None means no bound."""
    cdef tuple keys, values
    cdef Py_ssize_t index
    cdef bint backward = reverse
    for keys, values in _walk(tree or _EMPTY_LEAF, start, stop, backward):
        for index in range(len(keys)):
            if backward:
                index = len(keys) - 1 - index
            yield keys[index], values[index]


def leaves(tuple tree not None, start=None):
    """Iterate lazily over the items with ``start <= key``, in key order, as non-empty chunks ``(keys, values)``."""
    return _walk(tree or _EMPTY_LEAF, start, None, False)


cdef inline bint _less(PyObject *left, PyObject *right) except -1:
    cdef Py_ssize_t left_size, right_size
    cdef int order
    if not (PyBytes_CheckExact(left) and PyBytes_CheckExact(right)):
        return PyObject_RichCompareBool(<object> left, <object> right, Py_LT)
    left_size = PyBytes_GET_SIZE(<object> left)
    right_size = PyBytes_GET_SIZE(<object> right)
    order = memcmp(PyBytes_AS_STRING(<object> left), PyBytes_AS_STRING(<object> right), min(left_size, right_size))
    return order < 0 if order else left_size < right_size


cdef Py_ssize_t _bisect(tuple keys, key, bint right) except -1:
    """Like `bisect.bisect_right` or `bisect.bisect_left`."""
    cdef Py_ssize_t low = 0, high = len(keys), middle
    cdef PyObject *other
    while low < high:
        middle = (low + high) >> 1
        other = zr_item(keys, middle)
        if (not _less(<PyObject *> key, other)) if right else _less(other, <PyObject *> key):
            low = middle + 1
        else:
            high = middle
    return low


cdef inline tuple _untracked(tuple value):
    """Hide a tuple from the garbage collector right away. Nodes cannot be part of a cycle."""
    if len(value):
        PyObject_GC_UnTrack(<PyObject *> value)
    return value


cdef inline tuple _node(tuple keys, tuple slots):
    return _untracked((_untracked(keys), _untracked(slots)))


cdef tuple _edit(tuple source, Py_ssize_t low, Py_ssize_t high, PyObject *item):
    """Return ``source[:low] + (item,) + source[high:]``, without the item if it is NULL. Bounds are not checked."""
    cdef Py_ssize_t index, size = len(source), shift = low - high + (item != NULL)
    cdef tuple result = PyTuple_New(size + shift)
    for index in range(low):
        zr_init_item(result, index, zr_item(source, index))
    if item != NULL:
        zr_init_item(result, low, item)
    for index in range(high, size):
        zr_init_item(result, index + shift, zr_item(source, index))
    return result


cdef tuple _put(tuple node, key, value, _Put *state):
    cdef tuple keys, slots, child
    cdef Py_ssize_t index
    keys, slots = node
    cdef bint leaf = len(keys) == len(slots)
    index = _bisect(keys, key, not leaf)
    state.appended &= index == len(keys)
    if leaf:
        if index < len(keys) and keys[index] == key:
            state.old = zr_item(slots, index)
            return _node(keys, _edit(slots, index, index + 1, <PyObject *> value))
        return _node(_edit(keys, index, index, <PyObject *> key), _edit(slots, index, index, <PyObject *> value))
    child = _put(slots[index], key, value, state)
    if len(child[1]) > _FANOUT:
        return _splice(node, index, index + 1, _split(child, state.appended))
    return _node(keys, _edit(slots, index, index + 1, <PyObject *> child))


cdef tuple _delete(tuple node, key, PyObject **old):
    """Return the new node, which may be underfull. Set ``old`` to the previous value, borrowed from the old tree."""
    cdef tuple keys, slots, child
    cdef Py_ssize_t index
    keys, slots = node
    if len(keys) == len(slots):
        index = _bisect(keys, key, False)
        if index == len(keys) or keys[index] != key:
            return node
        old[0] = zr_item(slots, index)
        return _node(_edit(keys, index, index + 1, NULL), _edit(slots, index, index + 1, NULL))
    index = _bisect(keys, key, True)
    child = _delete(slots[index], key, old)
    if old[0] == <PyObject *> None:
        return node
    if len(child[1]) >= _FILL_MIN:
        return _node(keys, _edit(slots, index, index + 1, <PyObject *> child))
    if index == 0:
        return _splice(node, 0, 2, _merge(child, keys[0], slots[1]))
    return _splice(node, index - 1, index + 1, _merge(slots[index - 1], keys[index - 1], child))


cdef tuple _split(tuple node, bint appended):
    cdef tuple keys, slots
    keys, slots = node
    cdef Py_ssize_t inner = len(slots) - len(keys)
    cdef Py_ssize_t cut = len(slots) - 1 - inner if appended else len(slots) // 2
    return _node((keys[cut - inner],), (_node(keys[: cut - inner], slots[:cut]), _node(keys[cut:], slots[cut:])))


cdef tuple _merge(tuple left, separator, tuple right):
    between = () if len(left[0]) == len(left[1]) else (separator,)
    cdef tuple node = _node(left[0] + between + right[0], left[1] + right[1])
    return _split(node, False) if len(node[1]) > _FANOUT else ((), (node,))


cdef tuple _splice(tuple node, Py_ssize_t low, Py_ssize_t high, tuple parent):
    cdef tuple keys, children
    keys, children = node
    return _node(keys[:low] + parent[0] + keys[high - 1 :], children[:low] + parent[1] + children[high:])


def _walk(tuple node, start, stop, bint reverse):
    cdef tuple keys, slots
    cdef Py_ssize_t low, high, index, step
    keys, slots = node
    high = len(keys) if stop is None else _bisect(keys, stop, False)
    low = 0 if start is None else _bisect(keys, start, len(keys) != len(slots))
    if len(keys) == len(slots):
        if low < high:
            yield keys[low:high], slots[low:high]
        return
    for step in range(high + 1 - low):
        index = high - step if reverse else low + step
        yield from _walk(slots[index], start if index == low else None, stop if index == high else None, reverse)
