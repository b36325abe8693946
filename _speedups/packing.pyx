# cython: language_level=3, binding=True, auto_pickle=False
"""The loops that write and read values. zmqraft/replicated/store/codec/layout.py describes the format.

Built-in types, plain dataclasses, enum members, and naive and UTC datetimes are handled here. Everything else goes to
the registry, as in the fallback.
"""

cimport cython
from cpython.bytes cimport PyBytes_AsString, PyBytes_FromStringAndSize
from cpython.long cimport PyLong_AsLongLongAndOverflow, PyLong_FromVoidPtr
from cpython.mem cimport PyMem_Calloc, PyMem_Free, PyMem_Realloc
from cpython.object cimport PyObject_GenericSetAttr
from cpython.unicode cimport PyUnicode_AsUTF8AndSize, PyUnicode_DecodeUTF8
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcmp, memcpy

from datetime import UTC, datetime

# Most of these are copies from layout.py and _packing.py. tests/unit/test_fallbacks.py compares the values.
cdef enum:
    SHORT_STR = 0x80
    NONE = 0xA0
    FALSE_ = 0xA1
    TRUE_ = 0xA2
    FLOAT = 0xA3
    INT = 0xA4
    STR = 0xA5
    BYTES = 0xA6
    LIST = 0xA7
    TUPLE = 0xA8
    SET = 0xA9
    FROZENSET = 0xAA
    DICT = 0xAB
    OBJECT = 0xAC
    DEPTH_MAX = 64
    SIZE_MAX_BYTES = 64 * 1024 * 1024
    ITEMS_MAX = 1000000
    CONTAINERS_MAX = 250000
    KEYS_MAX = 100000
    INT_SIZE_MAX = 128
    # The loops call `Registry.pause` after this many values, because compiled code never releases the GIL by itself.
    PAUSE_INTERVAL = 256
    SMALL_TABLE = 1024
    PROBES_PER_KEY_MAX = 100
    RECENT_COUNT = 64
    SHARD_SIZE = 65536

cdef struct ItemCounter:
    Py_ssize_t items, containers

# The error handler that layout.py registers.
cdef const char *SURROGATES = b"zmqraft.surrogatepass"
cdef str UNKNOWN = "__zmqraft_unknown__"
cdef object new_object = object.__new__
cdef object missing = object()
cdef object utc = UTC
cdef object parse_datetime = datetime.fromisoformat
# A datetime in ISO format. Without microseconds, it ends before the dot.
cdef const char *ISO_PATTERN = b"0000-00-00T00:00:00.000000"


def pack(value, registry, seen, unknown):
    """Encode a value.

    Mutable values are added to ``seen``, and refused if they are already there. ``unknown`` has the `UnknownFields` of
    the instances that cannot carry them, by id.
    """
    return write_value(value, plans_of(registry), registry, seen, unknown)


def unpack(data, registry, adapt, is_frozen):
    """Decode a value.

    ``adapt`` builds those that were stored with other fields than their class has.
    """
    return read_value(as_bytes(data), plans_of(registry), registry, adapt, None, is_frozen)


cdef class ScopeBase:
    """The part of `Scope` that runs for every record. The subclass handles errors and other versions of classes."""

    cdef readonly object _codec, _registry, _versioning
    cdef readonly dict _seen, _uncarried
    cdef readonly list _carriers
    cdef public bint _has_adapted
    cdef _Plans plans

    def __init__(self, codec, versioning):
        self._codec = codec
        self._registry = codec.registry
        self.plans = plans_of(self._registry)
        self._versioning = versioning
        self._seen = {}
        self._uncarried = {}
        self._carriers = []

    def decode(self, data):
        """Decode a record, or the arguments of a call. Raises `DecodeError`."""
        try:
            return read_value(as_bytes(data), self.plans, self._registry, None, self, False)
        except Exception as error:
            self._raise_decode_error(error)

    def encode(self, value, old=None):
        """Return the record for a value, which is ``old`` itself if the value is unchanged.

        Filling in a missing field does not count as a change, except in an upgrade.

        Raises:
            TypeError: As for `Codec.encode`.
            ValueError: Likewise, or a mutable value was already encoded in this scope.
        """
        try:
            new = write_value(value, self.plans, self._registry, self._seen, self._uncarried)
        except Exception as error:
            self._raise_encode_error(error, value)
        if old is not None and (new == old or (self._has_adapted and self._is_equivalent(old, new))):
            return old
        return new

    def encode_result(self, result):
        """Encode a result. If it may lack fields that the caller has, also return their defaults."""
        try:
            data = write_value(result, self.plans, self._registry, None, self._uncarried)
        except Exception as error:
            self._raise_encode_error(error, result)
        is_mixed = self._carriers or self._versioning.is_mixed
        return data, self._defaults_of(data) if is_mixed else None

    def claim(self, container):
        """Count a container as encoded, because its items are stored separately. Return False if it already was."""
        return add_new(self._seen, container)


cdef inline bint add_new(dict seen, value) except -1:
    # The low bits of an address are 0, so whole addresses would collide.
    key = <size_t> <void *> value >> 4
    if len(seen) >= SHARD_SIZE:
        if key in seen:
            return False
        shard = ~<Py_ssize_t> (<size_t> <void *> value >> 22)
        seen = seen.get(shard) or seen.setdefault(shard, {})
    cdef Py_ssize_t count = len(seen)
    seen[key] = value
    return len(seen) != count


@cython.final
@cython.internal
cdef class _Plan:
    """The attributes of a `Kind`, without the cost of looking them up."""

    cdef object kind, cls
    cdef bytes header
    cdef tuple names
    cdef dict members
    cdef bint is_mutable, is_datetime, can_carry
    # Whether reading a field is the same as looking it up in the instance's dict.
    cdef bint is_direct


@cython.final
@cython.internal
cdef class _Plans:
    """The plans for the kinds of a registry."""

    cdef dict by_class, by_header
    # The plans that were last read, by a cheap hash of their header. A hit saves creating and hashing a string.
    cdef list recent


cdef _Plans plans_of(registry):
    cdef _Plans plans = registry.compiled
    cdef _Plan plan
    if plans is None:
        plans = _Plans.__new__(_Plans)
        plans.by_class, plans.by_header, plans.recent = {}, {}, [None] * RECENT_COUNT
        for kinds, target in ((registry.by_class, plans.by_class), (registry.by_header, plans.by_header)):
            for key, kind in kinds.items():
                target[key] = plan = _Plan.__new__(_Plan)
                plan.kind, plan.cls, plan.header = kind, kind.cls, kind.header.encode("utf-8", "surrogatepass")
                plan.names, plan.members = kind.plain_names, dict(kind.members) or None
                plan.is_mutable, plan.is_datetime = kind.is_mutable, kind.cls is datetime
                plan.can_carry = kind.can_carry
                plan.is_direct = plan.names is not None and kind.cls.__getattribute__ is object.__getattribute__
                for base in kind.cls.__mro__:
                    for name in plan.names or ():
                        plan.is_direct &= not hasattr(type(vars(base).get(name)), "__get__")
        registry.compiled = plans
    return plans


cdef inline bytes as_bytes(data):
    return data if type(data) is bytes else bytes(memoryview(data))


cdef bytes write_value(value, _Plans plans, registry, dict seen, dict unknown):
    cdef _Encoder encoder = _Encoder.__new__(_Encoder)
    encoder.plans = plans
    encoder.registry = registry
    encoder.seen = seen
    encoder.unknown = unknown
    encoder.write(value, DEPTH_MAX)
    return encoder.since(0)


cdef read_value(bytes data, _Plans plans, registry, adapt, scope, bint is_frozen):
    """Without ``adapt``, use the method of ``scope``, which is then only looked up if it is needed."""
    cdef _Decoder decoder = _Decoder.__new__(_Decoder)
    decoder.data = <const unsigned char *> PyBytes_AsString(data)
    decoder.size = len(data)
    if decoder.size > SIZE_MAX_BYTES:
        raise too_large()
    decoder.plans = plans
    decoder.registry = registry
    decoder.adapt = adapt
    decoder.scope = scope
    decoder.is_frozen = is_frozen
    value = decoder.read(DEPTH_MAX)
    if decoder.position != decoder.size:
        raise ValueError("the value is followed by other data")
    return value


cdef inline void put_digits(char *text, int end, unsigned int number) noexcept:
    """Overwrite the zeros before ``end``."""
    while number:
        end -= 1
        text[end] = 48 + number % 10
        number //= 10


cdef too_large():
    return ValueError(f"the value is larger than {<int> SIZE_MAX_BYTES} bytes")


cdef too_many(subject, limit, unit):
    return ValueError(f"{subject} has more than {limit} {unit}; split it up, for example into the items of a Table")


cdef inline int charge(ItemCounter *counter, int tag, Py_ssize_t count) except -1:
    """Count a container with ``count`` values."""
    counter.items += count
    counter.containers += 1
    if counter.items > ITEMS_MAX:
        raise too_many("the value", ITEMS_MAX, "items")
    if counter.containers > CONTAINERS_MAX:
        raise too_many("the value", CONTAINERS_MAX, "containers and instances")
    if tag >= SET and count > (2 * KEYS_MAX if tag == DICT else KEYS_MAX):
        raise too_many("a dict or set", KEYS_MAX, "keys")
    return 0


cdef int check_integer(Py_ssize_t size) except -1:
    if size > INT_SIZE_MAX:
        raise ValueError(f"an integer has more than {8 * <int> INT_SIZE_MAX} bits; convert it to bytes")
    return 0


cdef int check_keys(registry, keys, container, bint is_set) except -1:
    """Refuse keys that would take quadratic time to insert in this order."""
    cdef int overflow = 0
    cdef bint is_large = len(keys) > SMALL_TABLE
    if len(keys) < 2:
        return 0
    for key in keys:
        if type(key) is str:
            continue
        if is_large or type(key) is not int:
            break
        PyLong_AsLongLongAndOverflow(key, &overflow)
        if overflow:
            break
    else:
        return 0
    registry.check_keys(container)
    if is_large and is_clustered([hash(key) for key in keys], is_set):
        raise registry.colliding(container)
    return 0


cdef bint is_clustered(list hashes, bint is_set) except -1:
    """Replay CPython's open addressing, as in the fallback. Slots hold inverted hashes, because no hash is -1."""
    cdef size_t total = len(hashes), size = 8, old_size = 0, count = 0, capacity, code, i
    cdef Py_ssize_t budget = PROBES_PER_KEY_MAX * total
    cdef size_t *table = NULL
    cdef size_t *old = NULL
    try:
        while True:
            capacity = (3 * (size - 1) + 4) // 5 if is_set else 2 * size // 3
            PyMem_Free(old)
            old, table = table, <size_t *> PyMem_Calloc(size, sizeof(size_t))
            if table == NULL:
                raise MemoryError
            for i in range(old_size if is_set else 0):
                if old[i] and not place(table, size - 1, ~old[i], is_set, &budget):
                    return True
            for i in range(count if is_set else 0, min(capacity, total)):
                code = <Py_ssize_t> hashes[i]
                if not place(table, size - 1, code, is_set, &budget):
                    return True
            if capacity > total if is_set else size >= 3 * total:
                return False
            count, old_size = capacity, size
            size *= 2
            while is_set and size <= count * (2 if count > 50000 else 4):
                size *= 2
    finally:
        PyMem_Free(old)
        PyMem_Free(table)


cdef inline bint place(size_t *table, size_t mask, size_t code, bint is_set, Py_ssize_t *budget) noexcept:
    cdef size_t slot = code & mask, perturb = code, i
    while True:
        for i in range(slot, slot + (10 if is_set and slot + 9 <= mask else 1)):
            if not table[i]:
                table[i] = ~code
                return True
        budget[0] -= 1
        if budget[0] < 0:
            return False
        perturb >>= 5
        slot = (5 * slot + 1 + perturb) & mask


cdef list plain_parts(value, _Plan plan):
    """Return the attributes of an instance, or None if it may have others than its fields, or lacks one."""
    cdef tuple names = plan.names
    cdef Py_ssize_t i = 0
    attributes = getattr(value, "__dict__", None)
    if attributes is not None and len(attributes) != len(names):
        return None
    cdef list parts = [None] * len(names)
    if plan.is_direct and type(attributes) is dict:
        for name, part in (<dict> attributes).items():
            if name is not names[i]:
                break
            parts[i] = part
            i += 1
    for i in range(i, len(names)):
        part = getattr(value, names[i], missing)
        if part is missing or (attributes is not None and names[i] not in attributes):
            return None
        parts[i] = part
    return parts


@cython.final
@cython.internal
@cython.no_gc
cdef class _Encoder:
    """Writes one value. In its methods, ``depth`` is the number of levels of containers that may still follow."""

    cdef unsigned char *data
    cdef Py_ssize_t size, capacity
    cdef size_t steps
    cdef ItemCounter counter
    cdef object registry
    cdef _Plans plans
    cdef dict seen, unknown

    def __dealloc__(self):
        PyMem_Free(self.data)

    cdef inline unsigned char *extend(self, Py_ssize_t size) except NULL:
        """Return the address of ``size`` new bytes at the end."""
        if size > self.capacity - self.size or self.data == NULL:
            self.grow(size)
        self.size += size
        return self.data + self.size - size

    cdef int grow(self, Py_ssize_t size) except -1:
        if size > SIZE_MAX_BYTES - self.size:
            raise too_large()
        cdef Py_ssize_t capacity = min(2 * (self.size + size) + 254, <Py_ssize_t> SIZE_MAX_BYTES)
        cdef void *grown = PyMem_Realloc(self.data, capacity)
        if grown == NULL:
            raise MemoryError
        self.data = <unsigned char *> grown
        self.capacity = capacity
        return 0

    cdef inline bytes since(self, Py_ssize_t start):
        return PyBytes_FromStringAndSize(<char *> self.data + start, self.size - start)

    cdef inline int byte(self, unsigned char byte) except -1:
        self.extend(1)[0] = byte
        return 0

    cdef inline int append(self, const char *data, Py_ssize_t size) except -1:
        memcpy(self.extend(size), data, size)
        return 0

    cdef int head(self, int tag, Py_ssize_t number) except -1:
        if tag >= LIST:
            charge(&self.counter, tag, number)
        self.byte(tag)
        while number >= 0x80:
            self.byte(number & 0x7F | 0x80)
            number >>= 7
        return self.byte(number)

    cdef int blob(self, int tag, const char *data, Py_ssize_t size) except -1:
        if tag == STR and size < 32:
            self.byte(SHORT_STR + size)
        else:
            self.head(tag, size)
        return self.append(data, size)

    cdef int little_endian(self, uint64_t bits, int size) except -1:
        cdef unsigned char *target = self.extend(size)
        cdef int i
        for i in range(size):
            target[i] = bits >> 8 * i & 0xFF
        return 0

    cdef int text(self, value) except -1:
        cdef Py_ssize_t size = 0
        cdef const char *data
        cdef bytes encoded
        try:
            data = PyUnicode_AsUTF8AndSize(value, &size)
        except UnicodeEncodeError:
            encoded = value.encode("utf-8", "surrogatepass")
            return self.blob(STR, encoded, len(encoded))
        return self.blob(STR, data, size)

    cdef int integer(self, value) except -1:
        cdef int overflow = 0, size = 1
        cdef int64_t number = PyLong_AsLongLongAndOverflow(value, &overflow)
        cdef uint64_t magnitude = ~number if number < 0 else number
        cdef bytes encoded
        if overflow:
            encoded = value.to_bytes((~value if overflow < 0 else value).bit_length() // 8 + 1, "little", signed=True)
            check_integer(len(encoded))
            return self.blob(INT, encoded, len(encoded))
        if 0 <= number < 128:
            return self.byte(number)
        while magnitude >> (8 * size - 1):
            size += 1
        self.head(INT, size)
        return self.little_endian(number, size)

    cdef int write(self, value, int depth) except -1:
        cdef double real
        cdef uint64_t bits = 0
        self.steps += 1
        if self.steps % PAUSE_INTERVAL == 0:
            self.registry.pause()
        if type(value) is str:
            return self.text(value)
        if type(value) is int:
            return self.integer(value)
        if value is None:
            return self.byte(NONE)
        if value is True or value is False:
            return self.byte(TRUE_ if value is True else FALSE_)
        if type(value) is float:
            real = value
            memcpy(&bits, &real, 8)
            self.byte(FLOAT)
            return self.little_endian(bits, 8)
        if type(value) is bytes:
            return self.blob(BYTES, <bytes> value, len(<bytes> value))
        if depth <= 0:
            raise self.registry.too_deep(value)
        if type(value) is dict:
            return self.mapping(<dict> value, depth - 1)
        if type(value) is list:
            self.claim(value)
            # The copy keeps the count right if another thread changes the list.
            return self.sequence(LIST, tuple(<list> value), depth - 1)
        if type(value) is tuple:
            return self.sequence(TUPLE, <tuple> value, depth - 1)
        if type(value) is set:
            self.claim(value)
            return self.sorted_items(SET, value, depth - 1)
        if type(value) is frozenset:
            return self.sorted_items(FROZENSET, value, depth - 1)
        plan = self.plans.by_class.get(type(value))
        if plan is None:
            return self.read_only(value, depth)
        return self.instance(<_Plan> plan, value, value, depth - 1)

    cdef int read_only(self, value, int depth) except -1:
        thawed = self.registry.thaw(value)
        if self.unknown and PyLong_FromVoidPtr(<void *> value) in self.unknown:
            return self.instance(self.plans.by_class[type(thawed)], thawed, value, depth - 1)
        return self.write(thawed, depth)

    cdef int claim(self, value) except -1:
        if self.seen is not None and not add_new(self.seen, value):
            raise self.registry.aliased(value)
        return 0

    cdef int sequence(self, int tag, tuple items, int depth) except -1:
        self.head(tag, len(items))
        for item in items:
            self.write(item, depth)
        return 0

    cdef int mapping(self, dict value, int depth) except -1:
        cdef Py_ssize_t count = len(value)
        cdef bint has_other_keys = False
        self.claim(value)
        self.head(DICT, 2 * count)
        for key, item in value.items():
            has_other_keys |= type(key) is not str
            self.write(key, depth)
            self.write(item, depth)
            count -= 1
        if count:
            raise RuntimeError("dictionary changed during iteration")
        return check_keys(self.registry, value, value, False) if has_other_keys else 0

    cdef int sorted_items(self, int tag, value, int depth) except -1:
        cdef tuple items = tuple(value)
        cdef list encodings = []
        cdef bytes encoded
        self.head(tag, len(items))
        cdef Py_ssize_t position, start = self.size
        for item in items:
            position = self.size
            self.write(item, depth)
            encodings.append(self.since(position))
        if len(items) > SMALL_TABLE:  # otherwise, the order does not matter for the check
            items = tuple([items[index] for index in sorted(range(len(items)), key=encodings.__getitem__)])
            self.registry.pause()
        encodings.sort()
        self.size = start
        for encoded in encodings:
            self.append(encoded, len(encoded))
        return check_keys(self.registry, items, value, True)

    cdef int instance(self, _Plan plan, value, original, int depth) except -1:
        """Write an instance, which is ``original`` or a mutable copy of it."""
        cdef bytes data
        if plan.is_mutable:
            self.claim(value)
        parts = None if plan.names is None else plain_parts(value, plan)
        if plan.can_carry:
            unknown = value.__dict__.get(UNKNOWN) if parts is None else None
        else:
            unknown = self.unknown.get(PyLong_FromVoidPtr(<void *> original)) if self.unknown else None
        if unknown is not None:
            header, parts, encoded = unknown.split(plan.kind, value)
            self.head(OBJECT, 1 + len(parts) + len(encoded))
            self.text(header)
            for part in parts:
                self.write(part, depth)
            for data in encoded:
                self.encoded(data, depth)
            return 0
        if plan.members is not None:
            name = value._name_
            if plan.members.get(name) is value:
                self.header(plan, 1)
                return self.write(name, depth)
        elif plan.is_datetime:
            zone = value.tzinfo
            if zone is None or zone is utc:
                self.header(plan, 4)
                return self.datetime_parts(value, zone is utc)
        if parts is None:
            parts = plan.kind.split(value)
        self.header(plan, len(parts))
        for part in parts:
            self.write(part, depth)
        return 0

    cdef int encoded(self, bytes data, int depth) except -1:
        """Append an encoded value, which counts toward the limits."""
        cdef _Decoder decoder = _Decoder.__new__(_Decoder)
        decoder.data = <const unsigned char *> PyBytes_AsString(data)
        decoder.size = len(data)
        decoder.registry = self.registry
        decoder.counter, decoder.steps = self.counter, self.steps
        decoder.skip(depth)
        self.counter, self.steps = decoder.counter, decoder.steps
        return self.append(data, len(data))

    cdef inline int header(self, _Plan plan, Py_ssize_t count) except -1:
        self.head(OBJECT, 1 + count)
        return self.blob(STR, plan.header, len(plan.header))

    cdef int datetime_parts(self, value, bint is_utc) except -1:
        cdef char[26] text
        cdef unsigned int microsecond = value.microsecond
        memcpy(text, ISO_PATTERN, 26)
        put_digits(text, 4, value.year)
        put_digits(text, 7, value.month)
        put_digits(text, 10, value.day)
        put_digits(text, 13, value.hour)
        put_digits(text, 16, value.minute)
        put_digits(text, 19, value.second)
        put_digits(text, 26, microsecond)
        self.blob(STR, text, 26 if microsecond else 19)
        self.integer(value.fold)
        self.byte(0 if is_utc else NONE)
        return self.byte(NONE)


@cython.final
@cython.internal
@cython.no_gc
cdef class _Decoder:
    """Builds one value from untrusted bytes. `unpack` describes its inputs, and `_Encoder` its ``depth``."""

    cdef const unsigned char *data
    cdef Py_ssize_t size, position
    cdef size_t steps
    cdef ItemCounter counter
    cdef object registry, adapt, scope
    cdef _Plans plans
    cdef bint is_frozen

    cdef inline const unsigned char *take(self, Py_ssize_t size) except NULL:
        if size > self.size - self.position:
            raise ValueError("the value is truncated")
        self.position += size
        return self.data + self.position - size

    cdef inline int head(self, Py_ssize_t *count) except -1:
        """Return a tag, and set the number of bytes or values that follow it."""
        cdef int tag = self.take(1)[0], byte, i
        self.steps += 1
        if self.steps % PAUSE_INTERVAL == 0:
            self.registry.pause()
        count[0] = 0
        if tag < INT:
            if SHORT_STR <= tag < NONE:
                count[0] = tag - SHORT_STR
            return tag
        if tag > OBJECT:
            raise ValueError(f"unknown tag {tag}")
        for i in range(4):
            byte = self.take(1)[0]
            count[0] |= (byte & 0x7F) << 7 * i
            if byte < 0x80:
                if count[0] > self.size - self.position:
                    break
                return tag
        raise ValueError("the value is truncated")

    cdef uint64_t little_endian(self, Py_ssize_t size) except? 1:
        """Read up to eight bytes, and extend the sign."""
        cdef const unsigned char *source = self.take(size)
        cdef uint64_t bits = <uint64_t> -1 if size and source[size - 1] & 0x80 else 0
        while size:
            size -= 1
            bits = bits << 8 | source[size]
        return bits

    cdef scalar(self, int tag, Py_ssize_t size):
        cdef double real = 0
        cdef uint64_t bits
        if tag < SHORT_STR:
            return tag
        if tag < NONE or tag == STR:
            return PyUnicode_DecodeUTF8(<char *> self.take(size), size, SURROGATES)
        if tag == NONE:
            return None
        if tag == FALSE_ or tag == TRUE_:
            return tag == TRUE_
        if tag == FLOAT:
            bits = self.little_endian(8)
            memcpy(&real, &bits, 8)
            return real
        if tag == INT and size <= 8:
            return <int64_t> self.little_endian(size)
        if tag == INT:
            check_integer(size)
        data = PyBytes_FromStringAndSize(<char *> self.take(size), size)
        return data if tag == BYTES else int.from_bytes(data, "little", signed=True)

    cdef int check_container(self, int tag, Py_ssize_t count, int depth) except -1:
        if depth <= 0:
            raise ValueError(f"the value is nested more than {<int> DEPTH_MAX} levels deep")
        if tag == DICT and count & 1:
            raise ValueError("a key has no value")
        if tag == OBJECT and not count:
            raise ValueError("an object has no header")
        return charge(&self.counter, tag, count)

    cdef list items(self, Py_ssize_t count, int depth):
        cdef list items
        cdef Py_ssize_t i
        if count <= 8:
            items = [None] * count
            for i in range(count):
                items[i] = self.read(depth)
            return items
        # The list grows as it is read, because nested containers could each claim the rest of the data.
        items = []
        for i in range(count):
            items.append(self.read(depth))
        return items

    cdef read(self, int depth):
        cdef Py_ssize_t count = 0
        cdef int tag = self.head(&count)
        cdef list keys
        if tag < LIST:
            return self.scalar(tag, count)
        self.check_container(tag, count, depth)
        if tag == OBJECT:
            return self.instance(count - 1, depth - 1)
        if tag == TUPLE:
            return tuple(self.items(count, depth - 1))
        if tag == LIST:
            value = self.items(count, depth - 1)
        elif tag == DICT:
            value = self.mapping(self.items(count, depth - 1))
        else:
            keys = self.items(count, depth - 1)
            check_keys(self.registry, keys, keys, True)
            if tag == FROZENSET:
                return frozenset(keys)
            value = set(keys)
        return self.registry.freeze(value) if self.is_frozen else value

    cdef dict mapping(self, list items):
        cdef Py_ssize_t i
        for i in range(0, len(items), 2):
            if type(items[i]) is not str:
                keys = items[::2]
                check_keys(self.registry, keys, keys, False)
                break
        return {items[i]: items[i + 1] for i in range(0, len(items), 2)}

    cdef instance(self, Py_ssize_t count, int depth):
        cdef list parts
        cdef Py_ssize_t start = self.position, size = 0
        cdef int tag = self.head(&size)
        if not (SHORT_STR <= tag < NONE or tag == STR):
            self.position = start
            self.read(depth)
            raise ValueError("an object has no header")
        cdef const unsigned char *text = self.take(size)
        cdef Py_ssize_t slot = (size + 5 * text[size >> 1] + 11 * text[size - 1]) % RECENT_COUNT if size else 0
        cdef _Plan plan = self.plans.recent[slot]
        if plan is None or len(plan.header) != size or memcmp(<const char *> plan.header, text, size):
            header = PyUnicode_DecodeUTF8(<char *> text, size, SURROGATES)
            plan = self.plans.by_header.get(header)
            if plan is None:
                return self.adapted(header, count, depth)
            self.plans.recent[slot] = plan
        if plan.is_datetime and count == 4 and (value := self.plain_datetime()) is not None:
            return value
        if plan.members is not None and count == 1:
            name = self.read(depth)
            if type(name) is str and (value := plan.members.get(name)) is not None:
                return value
            parts = [name]
        elif plan.names is not None and len(plan.names) == count:
            value = new_object(plan.kind.frozen_class if self.is_frozen else plan.cls)
            for name in plan.names:
                PyObject_GenericSetAttr(value, name, self.read(depth))
            return value
        else:
            parts = self.items(count, depth)
        return plan.kind.join_frozen(parts) if self.is_frozen else plan.kind.join(parts)

    cdef adapted(self, header, Py_ssize_t count, int depth):
        cdef list parts = []
        cdef Py_ssize_t start
        shape, names = self.registry.parse_header(header, count)
        for name in names:
            if name in shape.stored_names:
                parts.append(self.read(depth))
            else:
                start = self.position
                self.skip(depth)
                parts.append(PyBytes_FromStringAndSize(<char *> self.data + start, self.position - start))
        return (self.adapt or self.scope._adapt)(shape, names, parts, self.is_frozen)

    cdef plain_datetime(self):
        """Read the parts of a naive or UTC datetime without a fold. For anything else, read nothing and return None."""
        cdef const unsigned char *data = self.data + self.position
        cdef Py_ssize_t left = self.size - self.position, size = data[0] - SHORT_STR if left else 0, i
        cdef char[27] text
        if size not in (19, 26) or left < size + 4:
            return None
        if data[size + 1] != 0 or data[size + 2] not in (0, NONE) or data[size + 3] != NONE:
            return None
        for i in range(size):
            text[i] = data[1 + i]
            if not (48 <= text[i] <= 57 if ISO_PATTERN[i] == 48 else text[i] == ISO_PATTERN[i]):
                return None
        text[size] = b"Z"
        self.position += size + 4
        return parse_datetime(PyUnicode_DecodeUTF8(text, size + (data[size + 2] == 0), NULL))

    cdef int skip(self, int depth) except -1:
        """Validate a value without building any instance, and return its tag."""
        cdef Py_ssize_t count = 0, i
        cdef int tag = self.head(&count), child
        if tag < LIST:
            self.scalar(tag, count)
            return tag
        self.check_container(tag, count, depth)
        for i in range(count):
            child = self.skip(depth - 1)
            if tag == OBJECT and i == 0 and not (SHORT_STR <= child < NONE or child == STR):
                raise ValueError("an object has no header")
        return tag
