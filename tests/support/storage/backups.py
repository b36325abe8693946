"""Backup files that come from no cluster."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Sequence
from unittest import mock

import msgpack

from zmqraft.backup import download
from zmqraft.backup import file as backup_file
from zmqraft.protocol import EntryBatch, EntryType, LogEntry, Protocols
from zmqraft.protocol.packing import pack


def sealed(*values: object) -> bytes:
    """Return a file with any values, and a valid checksum."""
    data = b"zmqraft backup %d\n" % backup_file.FORMAT + b"".join(map(msgpack.packb, values))
    return data + hashlib.sha256(data).digest()


def objects_backup(*values: object) -> bytes:
    """Return a backup with snapshot chunks and `packed` entries."""
    return sealed(({}, True, False, b""), (0, 0, 0, b""), *values)


def packed(data: bytes, term: int = 1) -> tuple[bytes, ...]:
    return tuple(pack(EntryBatch.from_entries([LogEntry(1, term, EntryType.STATE, bytes(12), data)])))


@contextlib.contextmanager
def scripted_leader(
    peers: object, last_index: int, items: Sequence[object], snapshot_indexes: Sequence[int], **status: object
) -> Iterator[mock.Mock]:
    """Yield the address of a cluster with objects, which streams ``items``.

    Successive pages of request ids see the ``snapshot_indexes``, and then the last one again. ``status`` overrides the
    leader's status.
    """
    with (
        mock.patch.object(download, "_BackupSubscriber") as subscriber,
        mock.patch.object(download, "ZmqRaftClient") as client,
    ):
        subscriber.return_value.__enter__.return_value.get_batch.side_effect = items
        leader = client.return_value.__enter__.return_value
        leader.read_index.return_value = last_index
        leader.request_log_info.return_value.last_applied = last_index
        leader.request_log_info.return_value.first_index = 1
        leader.request_config.return_value.peers = peers
        pages = (b"request id 1" + (1).to_bytes(8, "little"), b"")
        indexes = iter(snapshot_indexes)
        index = 0

        def respond(protocol: object, first_index: int = 0, **_: object) -> tuple[object, ...]:
            nonlocal index
            if protocol is Protocols.PEER_STATUS:
                return ({"hasObjects": True, **status},)
            index = next(indexes, index)
            return (index, 1000, pages[first_index - 1], None, ())

        leader.request.side_effect = respond
        yield mock.Mock(client_options={})
