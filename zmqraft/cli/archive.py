"""Backup files, which hold the retained history of a cluster. See docs/backup.md, "File format".

``state`` and ``history`` also read the cluster through such a file, so that a slow pager cannot outlast the history.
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
#: Terms, revisions and times beyond this would overflow in a restored cluster. As a time, it is in the year 6536.
_NUMBER_MAX: Final = 2**57
#: What malformed data raises in the code that decodes it.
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
    """The effect of one entry."""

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
        base_index = 0
        index = 0
        last_index = log.read_index(timeout=cluster.timeout)
        members = {peer_id: split_key(url)[0] for peer_id, url in log.request_config(timeout=cluster.timeout).peers}
        start = file.write(_MAGIC + msgpack.packb(members))
        # The end of the usable data. The leader may compact its log, or change, at any point of the download.
        end = start
        snapshot_end = start
        while index < last_index:
            item = log.get_batch(cluster.timeout)
            if not isinstance(item, SnapshotChunk) or item.offset == 0:
                _discard_after(file, end)
            if isinstance(item, SnapshotChunk):
                if item.offset == 0 and not item.data.startswith(SNAPSHOT_MAGIC):
                    formats.check(item.data, "the snapshot of the cluster")
                    raise click.ClickException(_NO_OBJECTS)
                file.write(msgpack.packb(item.data))
                progress.update(task, description="Snapshot", completed=item.offset + len(item.data), total=item.size)
                if item.is_last:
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
    if end == snapshot_end and _is_unfinished_restore(file):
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
    # The first value holds the members.
    chunks = islice(_read_values(file, "the download"), 1, None)
    _, entry_id, _ = snapshot_header(chunks)
    return entry_id == RESTORED


def _discard_after(file: IO[bytes], offset: int) -> None:
    if file.tell() > offset:
        file.seek(offset)
        file.truncate(offset)


def _discard_between(file: IO[bytes], target: int, offset: int) -> None:
    """Move the bytes from ``offset`` on back to ``target``."""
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
    """`replay` a backup file, or else the history of the cluster.

    Decode records inside the context, which raises CorruptionError if they turn out to be malformed.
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
    # After a write error, closing the file fails too.
    with wrap_os_errors(f"write a temporary file in {tempfile.gettempdir()} (TMPDIR)"), contextlib.ExitStack() as stack:
        file = stack.enter_context(tempfile.TemporaryFile())
        download(cluster, file)
        stack.pop_all()
    return file


def read_members(file: IO[bytes], name: str) -> dict[str, str]:
    """Verify a backup, and return the addresses of the members at its time, by id.

    Raises:
        CorruptionError: The file is damaged, or is not a backup.
    """
    return _next_members(_read_values(file, name), name)


def _next_members(values: Iterator[Any], name: str) -> dict[str, str]:
    try:
        return {peer_id: parse_url(url) for peer_id, url in next(values, None).items()}  # type: ignore[union-attr]
    except (AttributeError, ConfigurationError, ValueError, TypeError, msgpack.UnpackException) as error:
        raise CorruptionError(f"{name} is invalid: it does not start with the members of its cluster") from error


def replay(file: IO[bytes], name: str) -> Iterator[ReplayedEntry]:
    """Verify a backup. Then yield a step without transactions for its snapshot, and one for each entry.

    Raises:
        CorruptionError: The file is damaged, or is not a backup.
    """
    values = _read_values(file, name)
    loader = SnapshotLoader()
    _next_members(values, name)
    with _decoding(name):
        value = next(values, None)
        store = Store({})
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
            _, entry = entries.assemble(store.fragments, payload)
            if entry is not None:
                _check_complete(entry[len(entries.MAGIC) :])
            before = store
            store = _checked(entries.apply(store, term, payload))
            if entry is not None:
                yield ReplayedEntry(before, [*entries.decode(entry)[1]], store)
            value = next(values, None)


def _checked(store: Store) -> Store:
    for field in ("term", "revision", "time_us", "uptime_us"):
        value = getattr(store, field)
        if type(value) is not int or not 0 <= value <= _NUMBER_MAX:
            raise ValueError(f"{field} is out of range: {value}")
    return store


def _check_complete(data: bytes) -> None:
    """Raise ValueError if an entry ends within a value. Unpacking would allocate the arrays that it only announces."""
    scanner = msgpack.Unpacker(max_buffer_size=len(data))
    scanner.feed(data)
    while scanner.tell() < len(data):
        if not skip_value(scanner):
            raise ValueError("an entry is incomplete")


def _read_values(file: IO[bytes], name: str) -> Iterator[Any]:
    if not file.seekable():
        raise click.ClickException(f"{name} is a pipe, but a backup is verified before it is used; save it to a file")
    size = file.seek(0, os.SEEK_END) - _DIGEST_SIZE
    file.seek(0)
    if (magic := _ANY_MAGIC.match(file.read(_MAGIC_SIZE_MAX))) is None:
        raise CorruptionError(f"{name} is not a file from zmqraft backup, or its first bytes are damaged")
    # Before the checksum, which another format may compute differently.
    formats.check_number(int(magic[1]), name)
    if _digest(file, size) != file.read():
        raise CorruptionError(f"{name} is damaged or incomplete: its checksum does not match; use another backup")
    unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=0, max_array_len=2, max_map_len=_MEMBER_COUNT_MAX)
    for data in _read(file, magic.end(), size):
        unpacker.feed(data)
        yield from unpacker


def state_before(steps: Iterator[ReplayedEntry], revision: int | None) -> Store:
    """Return the state just before a revision, or the last state."""
    store = next(steps).after
    if revision is not None and revision <= store.revision:
        raise click.ClickException(
            f"revision {revision} is too old: the history starts with {store.revision + 1}; use an older backup"
        )
    for before, transactions, store in steps:
        if revision is not None and revision <= store.revision:
            if gaps.is_skipped(store, revision):
                raise click.ClickException(f"revision {revision} was skipped by a restore or a recovery; is it a typo?")
            spaces = before.spaces.copy()
            last = before.revision
            for each in transactions:
                if each.revision >= revision:
                    break
                apply_writes(spaces, each.writes, each.revision)
                last = each.revision or last
            return store._replace(spaces=spaces, revision=last)
    if revision is not None:
        raise click.ClickException(f"revision {revision} is too new: the history ends with {store.revision}")
    return store
