"""The log entries of replicated objects. See docs/protocol.md, "Objects".

An entry consists of `MAGIC`, a `Header` and its transactions. The header and each transaction are one MessagePack
value. An entry that exceeds the size limit of the log is split into *fragments*, and takes effect with the last one.
A *payload* is the data of one Raft entry: either a whole entry, or a fragment.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

import msgpack

from zmqraft.errors import ReplicaFailedError
from zmqraft.replicated.store import formats
from zmqraft.replicated.store.kernel import checksum_of, pack_tuple
from zmqraft.replicated.store.records import Store, Write, apply_writes

MAGIC: Final = formats.PREFIX + b"e"
#: The first bytes of a fragment. They are followed by one byte with the flags `_FIRST` and `_LAST`.
FRAGMENT_MAGIC: Final = formats.PREFIX + b"f"

_FIRST = 1
_LAST = 2
_FRAGMENT_HEADER_SIZE: Final = len(FRAGMENT_MAGIC) + 1
_HEADER_SIZE_MAX: Final = 128


class Header(NamedTuple):
    """The header of an entry.

    ``term`` and ``previous_id`` identify the state that the entry was computed from. The other fields are those of the
    `Store` after the entry.
    """

    term: int
    previous_id: bytes
    entry_id: bytes
    revision: int
    time_us: int
    uptime_us: int
    checksum: int


class Committed(NamedTuple):
    """A transaction as the log records it."""

    #: The number of the transaction, or 0 for the library's bookkeeping, such as sessions.
    revision: int
    #: The name of the caller's key, if any.
    caller: str
    #: The name of the command, such as ``BoxOffice.hold``.
    name: str
    writes: Sequence[Write]


def encode(term: int, previous_id: bytes, store: Store, transactions: list[bytes], size_max: int) -> list[bytes]:
    """Return the payloads of the entry that leads to ``store``, each with at most ``size_max`` bytes."""
    checksum = checksum_of(store.spaces)
    header = (term, previous_id, store.entry_id, store.revision, store.time_us, store.uptime_us, checksum)
    data = b"".join([MAGIC, pack_tuple(header), *transactions])
    if len(data) <= size_max:
        return [data]
    # The fragments are cut from the end, so the first one has the remainder.
    step = size_max - _FRAGMENT_HEADER_SIZE
    fragments = []
    for end in reversed(range(len(data), 0, -step)):
        start = max(end - step, 0)
        flags = 0
        if start == 0:
            flags |= _FIRST
        if end == len(data):
            flags |= _LAST
        fragments.append(FRAGMENT_MAGIC + bytes([flags]) + data[start:end])
    return fragments


def read_header(data: bytes) -> Header | None:
    """Return the header of an entry, or None for a fragment or a payload of another kind."""
    if not data.startswith(MAGIC):
        return None
    unpacker = msgpack.Unpacker()
    unpacker.feed(data[len(MAGIC) : _HEADER_SIZE_MAX])
    return Header(*unpacker.unpack())


def is_later_fragment(data: bytes) -> bool:
    """Return whether a payload continues the previous one."""
    return data.startswith(FRAGMENT_MAGIC) and not data[len(FRAGMENT_MAGIC)] & _FIRST


def assemble(fragments: tuple[bytes, ...], data: bytes) -> tuple[tuple[bytes, ...], bytes | None]:
    """Add a payload to the pending fragments. Return those that are still pending, and the entry if it is complete."""
    if not data.startswith(FRAGMENT_MAGIC):
        return (), data
    if not is_later_fragment(data):
        fragments = ()
    fragments = (*fragments, data[_FRAGMENT_HEADER_SIZE:])
    if data[len(FRAGMENT_MAGIC)] & _LAST:
        return (), b"".join(fragments)
    return fragments, None


def decode(data: bytes) -> tuple[Header, Iterator[Committed]]:
    """Decode an entry that starts with `MAGIC`. Raises ValueError or TypeError if it is malformed."""
    header, transactions = _unpack(data)
    # `tuple.__new__` is faster than the constructor of a NamedTuple.
    return header, (tuple.__new__(Committed, each) for each in transactions)


def _unpack(data: bytes) -> tuple[Header, Iterator[Any]]:
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=len(data))
    unpacker.feed(memoryview(data)[len(MAGIC) :])
    header = next(unpacker, ())
    if tuple(map(type, header)) != (int, bytes, bytes, int, int, int, int):
        raise ValueError("the entry has an invalid header")
    return Header(*header), unpacker


def apply(store: Store, term: int, data: bytes) -> Store:
    """Return the store after a STATE entry of ``term``.

    Raises:
        ReplicaFailedError: The entry was computed from another state, or has another result than on the leader.
        NotSupportedError: The entry has a format that this version cannot read. The local copy is not damaged in that
            case, so it must not be repaired.
    """
    try:
        fragments, entry = assemble(store.fragments, data)
        if entry is None:
            return store._replace(fragments=fragments)
        if not entry.startswith(MAGIC):
            formats.check(data, "an entry of the log")
            raise ReplicaFailedError("the entry is not a transaction")
        header, transactions = _unpack(entry)
        if (header.term, header.previous_id) != (term, store.entry_id):
            raise ReplicaFailedError("the entry was computed from another state than that of this replica")
        spaces = store.spaces.copy()
        for revision, _, _, writes in transactions:
            apply_writes(spaces, writes, operator.index(revision))  # Raises TypeError unless the revision is an int.
        origin = store.origin or header.entry_id
        after = Store(spaces, origin, header.entry_id, header.revision, header.time_us, header.uptime_us, term)
        checksum = after.checksum
    except (ValueError, TypeError, AttributeError, IndexError, OverflowError, msgpack.UnpackException) as error:
        raise ReplicaFailedError(f"the entry is malformed: {error}") from error
    if checksum != header.checksum:
        raise ReplicaFailedError("the checksum of this replica differs from that of the leader")
    return after
