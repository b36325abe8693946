"""Backup files, which hold the retained history of a cluster. See docs/backup.md, "File format".

A backup consists of a header line, a sequence of MessagePack values, and a checksum. The values are the members, the
chunks of the snapshot, and then the log entries.

Commands such as ``state`` and ``history`` also read a running cluster by downloading a temporary backup first. If they
streamed the log instead, the cluster could compact it while a pager holds up their output.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import sys
import tempfile
from collections.abc import Iterator
from itertools import islice
from typing import IO, Any, Final, NamedTuple

import click
import msgpack
from rich.console import Console
from rich.progress import Progress

from zmqraft.cli.options import ClusterAddress
from zmqraft.client import SnapshotChunk, ZmqRaftSubscriber
from zmqraft.errors import ConfigurationError, CorruptionError, DecodeError, ReplicaFailedError
from zmqraft.protocol import EntryBatch, EntryType
from zmqraft.protocol.url import parse_url, split_key
from zmqraft.replicated.node.restore import RESTORED
from zmqraft.replicated.store import entries, formats, gaps
from zmqraft.replicated.store.records import (
    SNAPSHOT_MAGIC,
    SnapshotLoader,
    Store,
    apply_writes,
    skip_value,
    snapshot_header,
)
from zmqraft.storage.fs.failure import wrap_os_errors

_MAGIC: Final = b"zmqraft backup %d\n" % formats.FORMAT
#: The first line of a backup of any version.
_ANY_MAGIC: Final = re.compile(rb"zmqraft backup (\d{1,9})\n")
_MAGIC_SIZE_MAX: Final = 32
_DIGEST_SIZE: Final = hashlib.sha256().digest_size
_READ_SIZE: Final = 1024 * 1024
_MEMBER_COUNT_MAX: Final = 256
#: The largest valid term, revision or time. A larger value would overflow in a restored cluster. As a time in
#: microseconds, this limit is in the year 6536.
_NUMBER_MAX: Final = 2**57
#: The exceptions that the decoders can raise for malformed data.
_MALFORMED: Final = (
    ArithmeticError,
    AttributeError,
    DecodeError,
    LookupError,
    RecursionError,
    ReplicaFailedError,
    TypeError,
    ValueError,
    msgpack.UnpackException,
)
_NO_OBJECTS: Final = "the cluster has no replicated objects; to read its log, use zmqraft log read"

before_option = click.option(
    "--before", type=click.IntRange(min=1), metavar="REVISION", help="Use the state just before this revision."
)
backup_option = click.option(
    "--backup", type=click.Path(exists=True, dir_okay=False), metavar="FILE", help="Read a backup, not the cluster."
)


class ReplayedEntry(NamedTuple):
    """A *step* of a replay: the transactions in one log entry, and the states before and after that entry."""

    before: Store
    transactions: list[entries.Committed]
    after: Store


def download(cluster: ClusterAddress, file: IO[bytes]) -> None:
    """Write a backup with everything that was committed before this call. The timeout applies to each response."""
    is_terminal = sys.stderr is not None and sys.stderr.isatty()
    with (
        ZmqRaftSubscriber(cluster.urls, **cluster.credentials) as log,
        Progress(console=Console(stderr=True), transient=True, disable=not is_terminal) as progress,
    ):
        task = progress.add_task("Connecting", total=None)
        # The last index that the snapshot covers, and the last index that has been downloaded.
        base_index = 0
        index = 0
        last_index = log.read_index(timeout=cluster.timeout)
        config = log.request_config(timeout=cluster.timeout)
        members = {peer_id: split_key(url)[0] for peer_id, url in config.peers}
        start = file.write(_MAGIC + msgpack.packb(members))
        # The usable data is between the file offsets `start` and `end`. Only an incomplete snapshot can follow `end`.
        # That snapshot may never be completed, because the leader can change or compact its log at any time.
        end = start
        snapshot_end = start
        while index < last_index:
            item = log.get_batch(cluster.timeout)
            continues_snapshot = isinstance(item, SnapshotChunk) and item.offset != 0
            if not continues_snapshot:
                _discard_after(file, end)
            if isinstance(item, SnapshotChunk):
                if item.offset == 0 and not item.data.startswith(SNAPSHOT_MAGIC):
                    # If the data has another format of zmqraft, `formats.check` raises a more specific error.
                    formats.check(item.data, "the snapshot of the cluster")
                    raise click.ClickException(_NO_OBJECTS)
                file.write(msgpack.packb(item.data))
                progress.update(task, description="Snapshot", completed=item.offset + len(item.data), total=item.size)
                if item.is_last:
                    # The complete snapshot replaces everything that was downloaded before it.
                    _discard_between(file, start, end)
                    base_index = item.index
                    index = item.index
                    end = file.tell()
                    snapshot_end = end
                continue
            _write_entries(file, item)
            index = item.last_index
            end = file.tell()
            progress.update(task, description="Entries", completed=index - base_index, total=last_index - base_index)
    if end == start:
        raise click.ClickException(_NO_OBJECTS)
    file.write(_digest(file, end))
    file.flush()
    # A restore is finished by the first entry after the restored snapshot.
    has_entries = end != snapshot_end
    if not has_entries and _is_unfinished_restore(file):
        raise click.ClickException(
            "the peer that responded has an unfinished restore. To finish it, start the other peers with empty data "
            "directories. To read the old cluster instead, which may have newer writes, stop the restored peers. For "
            "details, run zmqraft status"
        )


def _write_entries(file: IO[bytes], batch: EntryBatch) -> None:
    for offset in range(len(batch)):
        if batch.type(offset) != EntryType.STATE:
            continue
        payload = batch.payload(offset)
        if not payload.startswith((entries.MAGIC, entries.FRAGMENT_MAGIC)):
            formats.check(payload, "the log of the cluster")
            raise click.ClickException(_NO_OBJECTS)
        file.write(msgpack.packb((batch.term(offset), payload)))


def _is_unfinished_restore(file: IO[bytes]) -> bool:
    """Return whether the snapshot in a download is the one that ``zmqraft restore`` has written."""
    # Skip the first value, which holds the members.
    chunks = islice(_read_values(file, "the download"), 1, None)
    _, entry_id, _ = snapshot_header(chunks)
    return entry_id == RESTORED


def _discard_after(file: IO[bytes], offset: int) -> None:
    if file.tell() > offset:
        file.seek(offset)
        file.truncate(offset)


def _discard_between(file: IO[bytes], target: int, offset: int) -> None:
    """Remove the bytes from ``target`` up to ``offset``, by moving the rest of the file back to ``target``."""
    if target < offset:
        for data in _read(file, offset, file.tell()):
            file.seek(target)
            target += file.write(data)
        file.truncate(target)


def _read(file: IO[bytes], start: int, stop: int) -> Iterator[bytes]:
    for offset in range(start, stop, _READ_SIZE):
        file.seek(offset)
        yield file.read(min(_READ_SIZE, stop - offset))


def _digest(file: IO[bytes], size: int) -> bytes:
    digest = hashlib.sha256()
    for data in _read(file, 0, size):
        digest.update(data)
    return digest.digest()


@contextlib.contextmanager
def open_history(cluster: ClusterAddress, backup: str | None) -> Iterator[Iterator[ReplayedEntry]]:
    """Open a backup file, or download the history of the cluster if ``backup`` is None, and `replay` it.

    Decode the records inside the ``with`` block, which converts errors from malformed data into CorruptionError.
    """
    name = backup or "the history of the cluster"
    file = _download_temporary(cluster) if backup is None else open(backup, "rb")  # noqa: SIM115
    with file, _decoding(name):
        yield replay(file, name)


@contextlib.contextmanager
def _decoding(name: str) -> Iterator[None]:
    try:
        yield
    except _MALFORMED as error:
        raise CorruptionError(f"{name} is invalid: {error!s:.500}") from error


def _download_temporary(cluster: ClusterAddress) -> IO[bytes]:
    # After a write error, closing the file fails too. So `wrap_os_errors` must enclose the stack that closes the file.
    with wrap_os_errors(f"write a temporary file in {tempfile.gettempdir()} (TMPDIR)"), contextlib.ExitStack() as stack:
        file = stack.enter_context(tempfile.TemporaryFile())
        download(cluster, file)
        stack.pop_all()  # The download has succeeded, so keep the file open.
    return file


def read_members(file: IO[bytes], name: str) -> dict[str, str]:
    """Verify a backup, and return the addresses of the members at the time of the backup, by id.

    Raises:
        CorruptionError: The file is damaged, or is not a backup.
    """
    return _next_members(_read_values(file, name), name)


def _next_members(values: Iterator[Any], name: str) -> dict[str, str]:
    try:
        # If the value is missing or is not a map, `items` raises AttributeError.
        members: Any = next(values, None)
        return {peer_id: parse_url(url) for peer_id, url in members.items()}
    except (AttributeError, ConfigurationError, ValueError, TypeError, msgpack.UnpackException) as error:
        raise CorruptionError(f"{name} is invalid: it does not start with the members of its cluster") from error


def replay(file: IO[bytes], name: str) -> Iterator[ReplayedEntry]:
    """Verify a backup, and yield a `ReplayedEntry` for each of its entries.

    An additional first step has no transactions. It holds the state of the snapshot, or an empty state.

    Raises:
        CorruptionError: The file is damaged, or is not a backup.
    """
    values = _read_values(file, name)
    loader = SnapshotLoader()
    _next_members(values, name)  # Validates and skips the members.
    with _decoding(name):
        value = next(values, None)
        store = Store({})
        # The chunks of the snapshot are bytes, and the entries that follow are (term, payload) pairs.
        if isinstance(value, bytes):
            formats.check(value, f"the snapshot in {name}")
            loader.feed(value.removeprefix(SNAPSHOT_MAGIC))
            while isinstance(value := next(values, None), bytes):
                loader.feed(value)
            store = _checked(loader.finish())
        yield ReplayedEntry(store, [], store)
        while value is not None:
            term, payload = value
            formats.check(payload, f"an entry in {name}")
            # A large entry is split into fragments. `entry` is None until the last fragment has been read.
            _, entry = entries.assemble(store.fragments, payload)
            if entry is not None:
                _check_complete(entry[len(entries.MAGIC) :])
            before = store
            store = _checked(entries.apply(store, term, payload))
            if entry is not None:
                _, transactions = entries.decode(entry)
                yield ReplayedEntry(before, list(transactions), store)
            value = next(values, None)


def _checked(store: Store) -> Store:
    """Return the store, or raise ValueError if one of its counters is out of range."""
    for field in ("term", "revision", "time_us", "uptime_us"):
        value = getattr(store, field)
        if type(value) is not int or not 0 <= value <= _NUMBER_MAX:
            raise ValueError(f"{field} is out of range: {value}")
    return store


def _check_complete(data: bytes) -> None:
    """Raise ValueError if an entry ends in the middle of a MessagePack value."""
    # Check this before unpacking. The unpacker allocates an array as soon as it reads the array's length, so a short,
    # malformed entry could exhaust the memory.
    scanner = msgpack.Unpacker(max_buffer_size=len(data))
    scanner.feed(data)
    while scanner.tell() < len(data):
        if not skip_value(scanner):
            raise ValueError("an entry is incomplete")


def _read_values(file: IO[bytes], name: str) -> Iterator[Any]:
    """Verify the header line and the checksum of a backup, and then yield its MessagePack values."""
    if not file.seekable():
        raise click.ClickException(f"{name} is a pipe, but a backup is verified before it is used; save it to a file")
    size = file.seek(0, os.SEEK_END) - _DIGEST_SIZE
    file.seek(0)
    magic = _ANY_MAGIC.match(file.read(_MAGIC_SIZE_MAX))
    if magic is None:
        raise CorruptionError(f"{name} is not a file from zmqraft backup, or its first bytes are damaged")
    # Check the format before the checksum, because another format may compute its checksum differently.
    formats.check_number(int(magic[1]), name)
    # Computing the digest leaves the file position at the stored digest.
    digest = _digest(file, size)
    if digest != file.read():
        raise CorruptionError(f"{name} is damaged or incomplete: its checksum does not match; use another backup")
    # max_buffer_size=0 selects the largest limit. The only arrays are the (term, payload) pairs.
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=0, max_array_len=2, max_map_len=_MEMBER_COUNT_MAX)
    for data in _read(file, magic.end(), size):
        unpacker.feed(data)
        yield from unpacker


def state_before(steps: Iterator[ReplayedEntry], revision: int | None) -> Store:
    """Return the state just before a revision, or the latest state if ``revision`` is None."""
    store = next(steps).after
    if revision is not None and revision <= store.revision:
        raise click.ClickException(
            f"revision {revision} is too old: the history starts with {store.revision + 1}; use an older backup"
        )
    for before, transactions, store in steps:
        if revision is not None and revision <= store.revision:
            if gaps.is_skipped(store, revision):
                raise click.ClickException(f"revision {revision} was skipped by a restore or a recovery; is it a typo?")
            # This entry contains the revision. Apply only the transactions that precede it.
            # A *space* is a named map of encoded records; see `zmqraft.replicated.store.records`.
            spaces = before.spaces.copy()
            last = before.revision
            for each in transactions:
                if each.revision >= revision:
                    break
                apply_writes(spaces, each.writes, each.revision)
                if each.revision != 0:  # The library's bookkeeping has no revision.
                    last = each.revision
            return store._replace(spaces=spaces, revision=last)
    if revision is not None:
        raise click.ClickException(f"revision {revision} is too new: the history ends with {store.revision}")
    return store
