"""Backup files, which hold the retained history of a cluster. See docs/protocol.md, "Backups".

A backup consists of a header line, a sequence of MessagePack values, and a checksum. The values describe the cluster
and its snapshot, followed by the chunks of the snapshot, and then the batches of log entries.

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
from dataclasses import astuple
from itertools import dropwhile, islice, takewhile
from typing import IO, Any, Final, NamedTuple

import click
import msgpack
from rich.console import Console
from rich.progress import Progress

from zmqraft.cli.options import ClusterAddress
from zmqraft.client import SnapshotChunk, ZmqRaftClient, ZmqRaftSubscriber
from zmqraft.constants import INTEGER_MAX, TERM_JUMP_MAX, VERSION
from zmqraft.errors import (
    ConfigurationError,
    CorruptionError,
    DecodeError,
    NotSupportedError,
    RemoteProtocolError,
    ReplicaFailedError,
    RequestTimeoutError,
)
from zmqraft.protocol import EntryBatch, Protocols
from zmqraft.protocol.packing import pack, unpack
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
from zmqraft.server.engine.apply_monitor import BEHIND_DELAY
from zmqraft.server.offline.restore import SnapshotHead
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.request_index import RequestIndex

#: The version of the file's layout. The data of replicated objects inside it has a format number of its own.
FORMAT: Final = 12
_MAGIC: Final = b"zmqraft backup %d\n" % FORMAT
#: The first line of a backup of any version.
_ANY_MAGIC: Final = re.compile(rb"zmqraft backup (\d{1,9})\n")
_MAGIC_SIZE_MAX: Final = 32
_DIGEST_SIZE: Final = hashlib.sha256().digest_size
_READ_SIZE: Final = 1024 * 1024
_MEMBER_COUNT_MAX: Final = 256
#: The number of values before the chunks: the cluster and the `SnapshotHead`.
_HEAD_COUNT: Final = 2
#: How long to wait for the status that may explain a timeout.
_EXPLAIN_TIMEOUT_S: Final = 2.0
#: The largest valid term, revision or time. A larger value would overflow in a restored cluster. As a time in
#: microseconds, this limit is in the year 6536.
_NUMBER_MAX: Final = 2**57
#: The latest timestamp of a request id.
_SECONDS_MAX: Final = 2**32 - 1
#: The exceptions that the decoders can raise for malformed data.
_MALFORMED: Final = (
    ArithmeticError,
    AttributeError,
    DecodeError,
    LookupError,
    RecursionError,
    RemoteProtocolError,
    ReplicaFailedError,
    TypeError,
    ValueError,
    msgpack.UnpackException,
)
_NO_OBJECTS: Final = "the cluster has no replicated objects; to read its log, use zmqraft log read"
_UNFINISHED_RESTORE: Final = (
    "the peer that responded has an unfinished restore. To finish it, start the other peers with empty data "
    "directories. To read the old cluster instead, which may have newer writes, stop the restored peers. For "
    "details, run zmqraft status"
)
_STALLED: Final = (
    "timed out because the state machine of {id} is stalled: it has applied {lastApplied} of {commitIndex} committed "
    "entries. If it is restoring a snapshot or replaying its log, raise --timeout. Otherwise find the slow call with "
    "a stack dump (py-spy dump), and restart {id}"
)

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


class Backup:
    """A backup file whose checksum is verified. Its data is streamed, and can be read more than once.

    Raises:
        CorruptionError: The file is damaged, or is not a backup.
        NotSupportedError: The file has another format.
    """

    def __init__(self, file: IO[bytes], name: str) -> None:
        self.name = name
        self._file = file
        self._end = _verify(file, name)
        with _decoding(name):
            (members, has_objects), head = islice(self._values(), _HEAD_COUNT)
            try:
                #: The addresses of the members at the time of the backup, by id.
                self.members: dict[str, str] = {peer_id: parse_url(url) for peer_id, url in members.items()}
            except ConfigurationError as error:
                raise ValueError("the address of a member is malformed") from error
            self.has_objects = has_objects is True
            self.snapshot = _checked_head(SnapshotHead(*head))

    def chunks(self) -> Iterator[bytes]:
        """Yield the data of the snapshot."""
        with _decoding(self.name):
            yield from takewhile(_is_chunk, islice(self._values(), _HEAD_COUNT, None))

    def batches(self) -> Iterator[EntryBatch]:
        """Yield the entries after the snapshot. No batch is empty."""
        last_index = self.snapshot.index
        last_term = self.snapshot.term
        with _decoding(self.name):
            for table, data in dropwhile(_is_chunk, islice(self._values(), _HEAD_COUNT, None)):
                batch = unpack(last_index + 1, table, data)
                for index, term in batch.term_runs():
                    if not last_term <= term <= TERM_JUMP_MAX:
                        raise ValueError(f"entry {index} has term {term}, after term {last_term}")
                    last_term = term
                last_index = batch.last_index
                if len(batch):
                    yield batch

    def _values(self) -> Iterator[Any]:
        # max_buffer_size=0 selects the largest limit. The longest array is the `SnapshotHead`.
        unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=0, max_array_len=4, max_map_len=_MEMBER_COUNT_MAX)
        for data in _read(self._file, len(_MAGIC), self._end):
            unpacker.feed(data)
            yield from unpacker


def _is_chunk(value: object) -> bool:
    return isinstance(value, bytes)


def _checked_head(head: SnapshotHead) -> SnapshotHead:
    """Return the head, or raise ValueError or TypeError if a peer could not start from it."""
    _check_range("the index of the snapshot", head.index, INTEGER_MAX // 2)
    _check_range("the term of the snapshot", head.term, TERM_JUMP_MAX)
    _check_range("the expiry time of request ids", head.requests_expired_until, _SECONDS_MAX)
    if type(head.request_ids) is not bytes:
        raise TypeError("the request ids are not bytes")
    RequestIndex().add_packed(head.request_ids, head.index)
    return head


def _check_range(name: str, value: object, value_max: int) -> None:
    if type(value) is not int or not 0 <= value <= value_max:
        raise ValueError(f"{name} is out of range: {value!r}")


def progress_bar() -> Progress:
    """Return a progress bar that is visible only on a terminal."""
    is_terminal = sys.stderr is not None and sys.stderr.isatty()
    return Progress(console=Console(stderr=True), transient=True, disable=not is_terminal)


class _SnapshotReplacedError(Exception):
    """The leader no longer has the snapshot whose download has just begun."""


def download(cluster: ClusterAddress, file: IO[bytes], *, needs_objects: bool = False) -> None:
    """Write a backup with everything that was committed before this call. The timeout applies to each response."""
    while True:
        with (
            contextlib.suppress(_SnapshotReplacedError),
            ZmqRaftSubscriber(cluster.urls, **cluster.credentials) as log,
            _explaining_timeouts(log, cluster.timeout),
        ):
            last_index = log.read_index(timeout=cluster.timeout)
            has_objects = _leader_status(log, cluster.timeout)["hasObjects"]
            if needs_objects and not has_objects:
                raise click.ClickException(_NO_OBJECTS)
            config = log.request_config(timeout=cluster.timeout)
            members = {peer_id: split_key(url)[0] for peer_id, url in config.peers}
            _discard_after(file, 0)
            file.write(_MAGIC + msgpack.packb((members, has_objects)))
            _write_log(cluster, log, file, last_index)
            break
    file.write(_digest(file, file.tell()))
    file.flush()
    if has_objects:
        _check_objects(Backup(file, "the download"))


@contextlib.contextmanager
def _explaining_timeouts(log: ZmqRaftClient, timeout: float) -> Iterator[None]:
    """Replace a timeout with its cause, if the leader's status shows one."""
    try:
        yield
    except RequestTimeoutError:
        with contextlib.suppress(RequestTimeoutError):
            status = _leader_status(log, min(timeout, _EXPLAIN_TIMEOUT_S))
            if status.get("restoreWaitsFor"):
                raise click.ClickException(_UNFINISHED_RESTORE) from None
            if status.get("applyDelaySeconds", 0.0) >= BEHIND_DELAY:
                raise click.ClickException(_STALLED.format_map(status)) from None
        raise


def _leader_status(log: ZmqRaftClient, timeout: float) -> dict[str, Any]:
    (status,) = log.request(Protocols.PEER_STATUS, timeout=timeout)
    if not isinstance(status, dict) or "hasObjects" not in status:
        raise NotSupportedError("the leader does not report whether it has objects; use its version of zmqraft")
    return status


def _write_log(cluster: ClusterAddress, log: ZmqRaftSubscriber, file: IO[bytes], last_index: int) -> None:
    """Append the snapshot, and the entries up to at least ``last_index``."""
    # The last index that the snapshot covers, and the last index that has been downloaded.
    base_index = 0
    index = 0
    # The usable data is between the file offsets `start` and `end`. Only an incomplete snapshot can follow `end`.
    # That snapshot may never be completed, because the leader can change or compact its log at any time.
    start = file.tell()
    end = start
    with progress_bar() as progress:
        task = progress.add_task("Connecting", total=None)
        while index < last_index:
            item = log.get_batch(cluster.timeout)
            if isinstance(item, EntryBatch):
                _discard_after(file, end)
                if index == 0:
                    file.write(msgpack.packb(astuple(SnapshotHead())))
                file.write(msgpack.packb(pack(item)))
                end = file.tell()
                index = item.last_index
                progress.update(
                    task, description="Entries", completed=index - base_index, total=last_index - base_index
                )
                continue
            if item.offset == 0:
                _discard_after(file, end)
                file.write(msgpack.packb(astuple(_request_head(cluster, item))))
            file.write(msgpack.packb(item.data))
            progress.update(task, description="Snapshot", completed=item.offset + len(item.data), total=item.size)
            if item.is_last:
                # The complete snapshot replaces everything that was downloaded before it.
                _discard_between(file, start, end)
                base_index = item.index
                index = item.index
                end = file.tell()
    if index == 0:
        file.write(msgpack.packb(astuple(SnapshotHead())))


def _request_head(cluster: ClusterAddress, chunk: SnapshotChunk) -> SnapshotHead:
    # On the subscriber's connection, the leader would drop this request if too many chunks are unread.
    with ZmqRaftClient(cluster.urls, **cluster.credentials) as client:
        index, expired_until, request_ids, _ = client.request(Protocols.SNAPSHOT_REQUESTS, timeout=cluster.timeout)
    if index != chunk.index:
        raise _SnapshotReplacedError
    return SnapshotHead(index, chunk.term, expired_until, request_ids)


def _check_objects(backup: Backup) -> None:
    """Refuse a download of replicated objects that has another format, or is from an unfinished restore."""
    formats.check(next(backup.chunks(), b""), "the snapshot of the cluster")
    has_entries = False
    for _, payload in _updates(backup):
        formats.check(payload, "the log of the cluster")
        has_entries = True
    # A restore is finished by the first entry after the restored snapshot.
    if has_entries:
        return
    if not backup.snapshot.index:
        raise click.ClickException("the cluster has not created its objects yet; try again")
    _, entry_id, _ = snapshot_header(backup.chunks())
    if entry_id == RESTORED:
        raise click.ClickException(_UNFINISHED_RESTORE)


def _updates(backup: Backup) -> Iterator[tuple[int, bytes]]:
    """Yield the term and the data of each STATE entry."""
    return ((entry.term, entry.data) for batch in backup.batches() for entry in batch if entry.is_state)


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
        yield replay(Backup(file, name))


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
        download(cluster, file, needs_objects=True)
        stack.pop_all()  # The download has succeeded, so keep the file open.
    return file


def replay(backup: Backup) -> Iterator[ReplayedEntry]:
    """Yield a `ReplayedEntry` for each entry of a backup with replicated objects.

    An additional first step has no transactions. It holds the state of the snapshot, or an empty state.

    Raises:
        CorruptionError: The data is malformed.
    """
    name = backup.name
    if not backup.has_objects:
        raise click.ClickException(f"{name} is intact, but has no replicated objects; to read it, restore it")
    with _decoding(name):
        store = Store({})
        chunks = backup.chunks()
        if (first := next(chunks, None)) is not None:
            formats.check(first, f"the snapshot in {name}")
            loader = SnapshotLoader()
            loader.feed(first.removeprefix(SNAPSHOT_MAGIC))
            for chunk in chunks:
                loader.feed(chunk)
            store = _checked(loader.finish())
        yield ReplayedEntry(store, [], store)
        for term, payload in _updates(backup):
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


def _checked(store: Store) -> Store:
    """Return the store, or raise ValueError if one of its counters is out of range."""
    for field in ("term", "revision", "time_us", "uptime_us"):
        _check_range(field, getattr(store, field), _NUMBER_MAX)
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


def _verify(file: IO[bytes], name: str) -> int:
    """Verify the header line and the checksum of a backup, and return the offset of the checksum."""
    if not file.seekable():
        raise click.ClickException(f"{name} is a pipe, but a backup is verified before it is used; save it to a file")
    size = file.seek(0, os.SEEK_END) - _DIGEST_SIZE
    file.seek(0)
    magic = _ANY_MAGIC.match(file.read(_MAGIC_SIZE_MAX))
    if magic is None:
        raise CorruptionError(f"{name} is not a file from zmqraft backup, or its first bytes are damaged")
    # Check the format before the checksum, because another format may compute its checksum differently.
    if magic[0] != _MAGIC:
        raise NotSupportedError(
            f"{name} has format {int(magic[1])}, but this process (zmqraft {VERSION}) supports only format {FORMAT}. "
            "Nothing was changed. Use the version of zmqraft that has written the backup"
        )
    # Computing the digest leaves the file position at the stored digest.
    digest = _digest(file, size)
    if digest != file.read():
        raise CorruptionError(f"{name} is damaged or incomplete: its checksum does not match; use another backup")
    return size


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
