"""The replicated state: named spaces of encoded records. Nothing here runs application code.

An object is a space with one record per attribute, and a `Table` or `Queue` is a space with one record per item. Spaces
whose names start with ``#`` belong to the library: sessions, timers, leases and schemas.

`Space` and `Store` are immutable, and successive versions share most of their memory. So any thread can read any
version without a lock, a snapshot is a reference, and a rollback drops one.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeAlias
from zlib import crc32

import msgpack

from zmqraft.errors import CorruptionError
from zmqraft.replicated.store import formats, tree
from zmqraft.replicated.store.kernel import NUMBER_SIZE, SPLICE_SIZE_MIN, checksum_of, read_record, write_record

#: The *markers*. If an attribute is a `Table`, a `Queue` or a nested object, its data is in a space of its own, and its
#: record is just one of these. No encoded value starts with 0xc1.
TABLE: Final = b"\xc1table"
QUEUE: Final = b"\xc1queue"
NESTED: Final = b"\xc1object"
MARKERS: Final = (TABLE, QUEUE, NESTED)

#: The first bytes of a snapshot.
SNAPSHOT_MAGIC: Final = formats.PREFIX + b"s"

#: A change to a large record, as ``(head, front, middle, back)``. The new record consists of ``head``, the ``front``
#: bytes that follow the head in the old record, ``middle``, and the last ``back`` bytes of the old record.
Splice: TypeAlias = tuple[bytes, int, bytes, int]
#: One change to the store, in one of these forms:
#:
#: - ``(space, key, data)`` sets a record to bytes, or changes it by a `Splice`. A missing space is created.
#: - ``(space, key, None)`` deletes a record.
#: - ``(space, None, None)`` and ``(space, None, False)`` drop a space.
#: - ``(space, None, True)`` replaces a space with an empty one that keeps the insertion order.
Write: TypeAlias = tuple[str, bytes | None, bytes | Splice | bool | None]

#: A `Splice` always includes this many leading bytes, the *head*. The head contains the length of the value, so it
#: changes with any insertion, even if the bytes after it do not.
_HEAD_SIZE: Final = 32
#: Approximate size of a part of a snapshot, in bytes. It just fits into one write of a `Compactor`.
_PART_SIZE: Final = 255 * 1024
#: A snapshot stores `Space.order` like a separate space, whose name is this prefix and the name of the ordered space.
ORDER: Final = "#order."
_MASK: Final = 2**32 - 1


class Space(NamedTuple):
    """Records, sorted by key."""

    records: tree.Tree = tree.EMPTY
    #: The keys by sequence number, if the space keeps the insertion order.
    order: tree.Tree | None = None
    #: The sequence number that the next new key gets.
    next_number: int = 0
    #: The number of records.
    length: int = 0
    #: The total size of the keys and records, in bytes.
    size: int = 0
    #: The sum of the CRCs of all records, which each write updates in constant time.
    checksum: int = 0
    #: The revision of the last write.
    revision: int = 0

    def get(self, key: bytes) -> bytes | None:
        """Return a record, or None."""
        return read_record(self, key)

    def items(
        self, start: bytes | None = None, stop: bytes | None = None, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the keys and records with ``start <= key < stop``, in key order."""
        items = tree.items(self.records, start, stop, reverse=reverse)
        if self.order is None:
            return items
        return ((key, record[:-NUMBER_SIZE]) for key, record in items)

    def keys(self, *, reverse: bool = False) -> Iterator[bytes]:
        """Iterate over the keys in insertion order, or in key order if the space does not keep that."""
        if self.order is None:
            return map(itemgetter(0), tree.items(self.records, reverse=reverse))
        return map(itemgetter(1), tree.items(self.order, reverse=reverse))

    def write(self, key: bytes, data: bytes | None, revision: int = 0) -> Space:
        """Return the space with a record replaced, or deleted if ``data`` is None."""
        return write_record(self, key, data, revision)


EMPTY: Final = Space()
EMPTY_ORDERED: Final = Space(order=tree.EMPTY)


def apply_writes(spaces: dict[str, Space], writes: Iterable[Write], revision: int) -> None:
    """Replace the spaces that the writes change. Raises ValueError if a splice does not fit its record."""
    for name, key, data in writes:
        if key is None:
            spaces.pop(name, None)
            if data:
                spaces[name] = EMPTY_ORDERED._replace(revision=revision)
            continue
        space = spaces.get(name, EMPTY)
        if type(data) is tuple:
            old = space.get(key) or b""
            head, front, middle, back = data
            # The parts that are copied must not overlap. Otherwise, a tiny splice could double the size of the record.
            if front < 0 or back < 0 or _HEAD_SIZE + front + back > len(old):
                raise ValueError(f"a splice does not fit its record of {len(old)} bytes")
            data = b"".join((head, old[_HEAD_SIZE : _HEAD_SIZE + front], middle, old[len(old) - back :]))
        spaces[name] = write_record(space, key, data, revision)  # type: ignore[arg-type]


def splice(old: bytes | None, new: bytes) -> bytes | Splice:
    """Return ``new``, or a `Splice` if the records are large, so that a small change makes a small entry."""
    if old is None:
        return new
    limit = min(len(old), len(new))
    if limit < SPLICE_SIZE_MIN:
        return new
    view = memoryview(new)

    def differs_after_head(size: int) -> bool:
        return not old.startswith(view[_HEAD_SIZE:][:size], _HEAD_SIZE)

    def differs_at_end(size: int) -> bool:
        return not old.endswith(view[-size:])

    # Search for the first size at which the records differ. The sizes start at 1, so its index is the number of equal
    # bytes. The equal bytes at the end must not overlap those at the front.
    sizes = range(1, limit - _HEAD_SIZE + 1)
    front = bisect_left(sizes, True, key=differs_after_head)
    back = bisect_left(sizes[: len(sizes) - front], True, key=differs_at_end)
    return new[:_HEAD_SIZE], front, new[_HEAD_SIZE + front : len(new) - back], back


def within(name: str, path: str) -> bool:
    """Return whether a space belongs to the object or attribute at ``path``."""
    return name == path or name.startswith(f"{path}.")


class WriteSet:
    """Writes, and the spaces that result from them. The spaces that it starts from stay unchanged."""

    def __init__(self, spaces: dict[str, Space], revision: int = 0) -> None:
        self.spaces = spaces.copy()
        #: The revision of the transaction, or 0 for the library's bookkeeping.
        self.revision = revision
        self.writes: list[Write] = []

    def space(self, name: str) -> Space:
        """Return a space, which is empty if it does not exist."""
        return self.spaces.get(name, EMPTY)

    def put(self, name: str, key: bytes, data: bytes | None) -> None:
        """Write a record, or delete it if ``data`` is None."""
        self.writes.append((name, key, data))
        self.spaces[name] = write_record(self.spaces.get(name, EMPTY), key, data, self.revision)

    def add(self, write: Write) -> None:
        """Add any write."""
        self.writes.append(write)
        apply_writes(self.spaces, (write,), self.revision)

    def drop(self, path: str) -> None:
        """Drop the spaces of an object or attribute."""
        for name in [name for name in self.spaces if within(name, path)]:
            self.add((name, None, None))


class Store(NamedTuple):
    """The state after a log entry."""

    #: The spaces by name. This dict is never modified.
    spaces: dict[str, Space]
    #: The random id of the first entry. It tells apart clusters that were created separately.
    origin: bytes = b""
    #: The random id of the latest entry.
    entry_id: bytes = b""
    #: The number of the latest transaction.
    revision: int = 0
    #: The cluster time, in microseconds since the epoch.
    time_us: int = 0
    #: The total time for which the cluster has had a leader, in microseconds. Leases expire by this clock.
    uptime_us: int = 0
    #: The term of the latest entry.
    term: int = 0
    #: The fragments of an entry that is too large for the log, until the last one is applied.
    fragments: tuple[bytes, ...] = ()

    def space(self, name: str) -> Space:
        """Return a space, which is empty if it does not exist."""
        return self.spaces.get(name, EMPTY)

    @property
    def checksum(self) -> int:
        """A checksum of all records, in constant time per space."""
        return checksum_of(self.spaces)

    @property
    def size(self) -> int:
        """The total size of the keys and records, in bytes."""
        return sum(space.size for space in self.spaces.values())

    def changed_at(self, path: str) -> int:
        """Return the revision of the last write to an object, including its collections and nested objects."""
        return max((space.revision for name, space in self.spaces.items() if within(name, path)), default=0)

    def parts(self, after: tuple[str, bytes] | None = None) -> Iterator[bytes]:
        """Yield a snapshot: a header, and then the records of each space in key order.

        Args:
            after: The `SnapshotLoader.cursor` at which to resume.

        Yields:
            MessagePack values. A snapshot file has `SNAPSHOT_MAGIC` before them.
        """
        packer = msgpack.Packer()
        if after is None:
            # The header has the fields of the store. For each space, it has whether that is ordered, and the fields of
            # the `Space` that follow its two trees.
            spaces = {name: (space.order is not None, *space[2:]) for name, space in self.spaces.items()}
            yield packer.pack((spaces, *self[1:]))
        trees = {name: space.records for name, space in self.spaces.items()}
        trees |= {ORDER + name: space.order for name, space in self.spaces.items() if space.order}
        first_name, last_key = after or ("", b"")
        for name in sorted(name for name in trees if name >= first_name):
            start = last_key + b"\0" if name == first_name else None  # Appending a zero gives the next possible key.
            leaves = tree.leaves(trees[name], start)
            while data := _take_part(leaves):
                yield packer.pack((name, data, crc32(data)))


def _take_part(leaves: Iterator[bytes]) -> bytes:
    """Join the next leaves until they reach `_PART_SIZE`. Return empty bytes if there are no more."""
    taken = []
    size = 0
    for leaf in leaves:
        taken.append(leaf)
        size += len(leaf)
        if size >= _PART_SIZE:
            break
    return b"".join(taken)


def changed_at_in_snapshot(chunks: Iterator[bytes], name: str) -> int:
    """Return the revision of the last write to a space, from the header of a snapshot file.

    If the space does not exist, return the revision of the snapshot, since it may just have been dropped.
    """
    spaces, _, revision = snapshot_header(chunks)
    if name not in spaces:
        return int(revision)
    space_revision = spaces[name][-1]  # `Space.revision` is the last field in the header of a space.
    return int(space_revision)


def snapshot_header(chunks: Iterator[bytes]) -> tuple[dict[str, Any], bytes, int]:
    """Return the headers of the spaces, the entry id and the revision, from the first chunks of a snapshot file."""
    data = b""
    for chunk in chunks:
        data += chunk
        unpacker = msgpack.Unpacker(max_buffer_size=0)
        unpacker.feed(data[len(SNAPSHOT_MAGIC) :])
        try:
            unpacker.read_array_header()
            spaces, _origin, entry_id, revision = (unpacker.unpack() for _ in range(4))
        except msgpack.OutOfData:
            continue
        return spaces, entry_id, revision
    return {}, b"", 0


def skip_value(unpacker: msgpack.Unpacker) -> bool:
    """Skip the next value without allocating it. Return whether it is complete."""
    try:
        unpacker.skip()
    except msgpack.OutOfData:
        return False
    return True


class _LoadedTree:
    """The items of one tree that a `SnapshotLoader` has received."""

    def __init__(self) -> None:
        self.length = 0
        self.checksum = 0
        self._keys: list[bytes] = []
        self._leaves: list[bytes] = []

    def add(self, data: bytes) -> bytes:
        """Add packed items, and return the last key."""
        keys, leaves = tree.cut(data)
        self._keys += keys
        self._leaves += leaves
        length, checksum = tree.summarize(data)
        self.length += length
        self.checksum += checksum
        last_key, _ = next(tree.items(leaves[-1], reverse=True))
        return last_key

    def build(self) -> tree.Tree:
        return tree.build(self._keys, self._leaves)


class SnapshotLoader:
    """Builds a store from the output of `Store.parts`, and verifies its checksums."""

    def __init__(self) -> None:
        #: The space and key of the last record, or None before the header.
        self.cursor: tuple[str, bytes] | None = None
        # Both unpackers get the same bytes. The scanner only skips values, and a part is unpacked once the scanner has
        # found its end. msgpack allocates an array before its items arrive, so unpacking a corrupt length could waste
        # memory. A `max_buffer_size` of 0 selects the highest limit.
        self._scanner = msgpack.Unpacker(max_buffer_size=0)
        self._unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=0, max_array_len=_PART_SIZE)
        self._header: tuple[Any, ...] = ()
        self._trees: defaultdict[str, _LoadedTree] = defaultdict(_LoadedTree)

    def feed(self, data: bytes) -> None:
        """Add the next bytes. Raises CorruptionError."""
        try:
            self._scanner.feed(data)
            self._unpacker.feed(data)
            while skip_value(self._scanner):
                part = self._unpacker.unpack()
                if self.cursor is None:
                    self._header = part
                    self.cursor = ("", b"")
                    continue
                name, data, checksum = part
                if crc32(data) != checksum:
                    raise ValueError(f"a part of {name} does not match its checksum")
                self.cursor = (name, self._trees[name].add(data))
        except (ValueError, TypeError, AttributeError, LookupError, msgpack.UnpackException) as error:
            raise CorruptionError(f"the snapshot of the objects is malformed: {error!r}") from error

    def finish(self) -> Store:
        """Return the store. Raises CorruptionError."""
        try:
            spaces, *fields = self._header
            if [*map(type, fields)] != [bytes, bytes, int, int, int, int, tuple]:
                raise ValueError("invalid header")
            fragments = fields[-1]
            if any(type(fragment) is not bytes for fragment in fragments):
                raise ValueError("invalid header")
            built = {name: self._build(name, *header) for name, header in spaces.items()}
            return Store(built, *fields)
        except (ValueError, TypeError, AttributeError) as error:
            raise CorruptionError(f"the snapshot of the objects is malformed: {error!r}") from error

    def _build(self, name: str, is_ordered: bool, *fields: int) -> Space:
        """Return a space. ``fields`` are the fields of the `Space` that follow its two trees."""
        if [*map(type, (name, *fields))] != [str, int, int, int, int, int]:
            raise ValueError("invalid header of a space")
        next_number = fields[0]
        if not 0 <= next_number < 256**NUMBER_SIZE:
            raise ValueError("invalid header of a space")
        records = self._trees[name]
        order = self._trees[ORDER + name]
        space = Space(records.build(), order.build() if is_ordered else None, *fields)
        if (records.length, records.checksum & _MASK) != (space.length, space.checksum):
            raise CorruptionError(f"the records of {name} in the snapshot do not match their checksum")
        if order.length != (records.length if is_ordered else 0):
            raise CorruptionError(f"the insertion order of {name} in the snapshot is incomplete")
        return space
