"""Repairs corrupt log entries at startup, by fetching them from the other peers.

The peer may have acknowledged a corrupt entry, so it must not vote, lead or acknowledge anything until it has learned
what was committed at that index. It fetches the entries from the leader with RequestEntries (docs/protocol.md,
"RequestEntries"), which zmq-raft leaders also support.

If the committed entry matches the stored checksum, the corrupt entry is rewritten. Otherwise the corrupt entry was
never committed, and the log is truncated there (`zmqraft.storage.recovery.repair`). If the leader has compacted the
entries, its snapshot replaces them.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass, replace
from typing import Any, Final

from zmqraft._logging import get_logger
from zmqraft.api import LogBase, PeersValue, PersistenceBase, SnapshotContext
from zmqraft.client.arguments import ClientOptions
from zmqraft.constants import ENTRY_HEADER_SIZE
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import ClosedError, CorruptionError, OutOfOrderError
from zmqraft.protocol import Protocols
from zmqraft.protocol.entries_flow import SnapshotChunk
from zmqraft.server.config.settings import DataSettings, Settings
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.runtime.local_updates import InternalClient
from zmqraft.storage import OS_FILE_SYSTEM, FileSystem, SnapshotFile, SnapshotWriter
from zmqraft.storage.fs.failure import wrap_os_errors
from zmqraft.storage.recovery.data_files import corruption_detail
from zmqraft.storage.recovery.repair import CorruptEntries, find_corrupt_entries, repair_entries, term_on_disk

logger = get_logger(__name__)

#: Seconds between attempts while the leader has not applied the entries.
_RETRY_DELAY: Final = 0.2
#: Seconds between checks for cancellation.
_CHECK_INTERVAL: Final = 0.1
#: Seconds between progress messages.
_LOG_INTERVAL: Final = 10.0


def open_repaired(
    settings: Settings,
    open_log: Callable[[Settings], LogBase],
    state: PersistenceBase,
    stopped: Callable[[], bool],
) -> LogBase:
    """Open a log, repairing corrupt entries from the other members in ``state``.

    A repair blocks until the other peers have a leader that has committed those entries. Errors from ``open_log``
    propagate.

    Returns:
        The open log.

    Raises:
        CorruptionError: The cluster has no other peer, the corruption is not confined to checksummed entries, or the
            entries cannot be fetched.
        StorageError: A disk operation failed.
        ClosedError: ``stopped`` returned True.
    """
    configuration = settings.peer_urls if state.peers is None else state.peers
    urls = settings.link_urls(ClusterConfiguration.from_value(configuration).urls)
    peer_urls = {peer_id: url for peer_id, url in urls.items() if peer_id != settings.id}
    while True:
        try:
            return open_log(settings)
        except CorruptionError as error:
            with wrap_os_errors(f"repair {error.path}"):
                corrupt = find_corrupt_entries(error)
                if corrupt is None or not peer_urls:
                    raise
                # The error's own remedy is for corruption that cannot be repaired.
                logger.error(
                    "%s: %s: %s; repairing it automatically", settings.id, error.path, corruption_detail(error)
                )
                _Repair(settings, state, peer_urls, corrupt, error).run(stopped)


@dataclass
class _Repair:
    """Repairs one contiguous range of corrupt entries."""

    _settings: Settings
    _state: PersistenceBase
    _urls: Mapping[str, str]
    _corrupt: CorruptEntries
    _error: CorruptionError
    # Set if the leader sends a snapshot instead of the entries.
    _writer: SnapshotWriter | None = None

    def run(self, stopped: Callable[[], bool]) -> None:
        """Fetch and rewrite the entries. Raises ClosedError as soon as ``stopped`` returns True."""
        settings, self._next_index = self._settings, self._corrupt.first
        frame_size_max = max(ClientOptions.frame_size_max, settings.max_log_entry_data_size + ENTRY_HEADER_SIZE)
        next_log = 0.0
        with (
            InternalClient(
                list(self._urls.items()), secret=settings.secret, keys=settings.keys, frame_size_max=frame_size_max
            ) as client,
            ThreadPoolExecutor(1, "zmqraft-repair") as executor,
        ):
            # Entries from another cluster would look like proof that the local entries were never committed.
            client.pin_cluster(self._state.cluster_id)
            # This may be the main thread, which must stay responsive to signals.
            future = executor.submit(self._fetch_all, client)
            while True:
                if time.monotonic() >= next_log:
                    next_log = time.monotonic() + _LOG_INTERVAL
                    logger.error(
                        "%s: fetching entries %d to %d from the other peers; this peer cannot vote or lead until the "
                        "repair is complete",
                        settings.id,
                        self._next_index,
                        self._corrupt.last,
                    )
                if stopped():
                    client.close()
                if wait([future], _CHECK_INTERVAL).done:
                    break
        try:
            future.result()
        except ClosedError:
            raise ClosedError(f"peer {settings.id} was stopped before its log was repaired") from None

    def _fetch_all(self, client: InternalClient) -> None:
        try:
            while not self._try_fetch(client):
                time.sleep(_RETRY_DELAY)
        finally:
            if self._writer is not None:
                self._writer.abort()

    def _try_fetch(self, client: InternalClient) -> bool:
        try:
            return self._fetch(client)
        except OutOfOrderError as error:
            logger.warning("%s: unexpected entries from the leader; retrying: %s", self._settings.id, error)
            return False

    def _fetch(self, client: InternalClient) -> bool:
        """Fetch the entries that the leader has applied. Return whether the repair is complete."""
        peer_id, corrupt = self._settings.id, self._corrupt
        # Fetch the configuration first, because a snapshot must not replace the log without it.
        configuration = client.request(Protocols.REQUEST_CONFIGURATION, True)[4:]
        count = corrupt.last - self._next_index + 1
        with client.request_entries(self._next_index - 1, count=count) as entries:
            for item in entries.batches():
                if isinstance(item, SnapshotChunk):
                    if item.offset == 0 or self._writer is None:
                        self._writer = self._begin_snapshot(client, item, configuration)
                    self._writer.write(item.data)
                    if item.is_last:
                        self._writer.finish().close()
                        logger.warning("%s: replaced the entries with the snapshot up to %d", peer_id, item.index)
                        return True
                elif not repair_entries(corrupt.path, item):
                    # The corrupt entries were never committed, and have been truncated.
                    return True
                else:
                    self._next_index = item.last_index + 1
        if self._next_index <= corrupt.last:
            return False
        logger.warning("%s: restored entries %d to %d of %s", peer_id, corrupt.first, corrupt.last, corrupt.path)
        return True

    def _begin_snapshot(
        self, client: InternalClient, chunk: SnapshotChunk, response: tuple[Any, ...]
    ) -> SnapshotWriter:
        """Start writing the leader's snapshot.

        Args:
            client: A client for the leader.
            chunk: The first chunk.
            response: The leader's configuration, its index, and the commit index.

        Returns:
            The writer for the chunks.

        Raises:
            CorruptionError: The snapshot is not newer than the local snapshot.
            OutOfOrderError: The leader has taken a newer snapshot in the meantime.
        """
        if self._writer is not None:
            self._writer.abort()
        error = self._error
        if chunk.index <= SnapshotFile.peek(self._settings.data.snapshot_path)[0]:
            raise CorruptionError(
                f"{error}; cannot repair it, because the leader's snapshot (index {chunk.index}) is not newer",
                path=error.path,
                offset=error.offset,
                index=error.index,
            )
        logger.warning(
            "%s: the leader has compacted the entries; receiving its snapshot up to entry %d",
            self._settings.id,
            chunk.index,
        )
        peers, peers_index, commit_index = response
        # zmq-raft peers do not send the commit index.
        is_known = commit_index is not None and peers_index <= chunk.index <= commit_index
        configuration = (peers_index, peers) if is_known else None
        requests = None
        if commit_index is not None:
            index, *requests, removed = client.request(Protocols.SNAPSHOT_REQUESTS)
            record = AdmissionRecord.decode(self._state.admission)
            self._state.update_admission(replace(record, removed=sorted({*record.removed, *removed})).encode())
            if index != chunk.index:
                raise OutOfOrderError(f"the request ids belong to another snapshot (index {index})")
        return begin_snapshot(self._settings.data, self._state, chunk.index, chunk.term, configuration, requests)


def begin_snapshot(
    data: DataSettings,
    state: PersistenceBase,
    index: int,
    term: int,
    configuration: tuple[int, PeersValue] | None,
    requests: Sequence[Any] | None,
    *,
    fs: FileSystem = OS_FILE_SYSTEM,
) -> SnapshotWriter:
    """Start replacing the snapshot of a corrupt log with the leader's snapshot.

    ``configuration`` is ``(index, peers)`` at the snapshot's index, and ``requests`` is
    ``(expired_until, packed ids)``, if the leader sent them. Without the request ids, deduplication depends on this
    machine's clock being correct.

    Returns:
        The writer for the snapshot's data.
    """
    context = SnapshotContext.unknown(int(fs.now_seconds()))
    if requests is not None:
        context = SnapshotContext(requests_expired_until=requests[0], request_ids=requests[1])
    peers_index, peers = configuration or (state.peers_index or 0, state.peers)
    # The configuration in the state file is valid if it is not newer than the snapshot and the log matches there.
    is_known = configuration is not None or (
        peers is not None and peers_index <= index and term_on_disk(data.log_path, index, fs=fs) == term
    )
    if is_known:
        context = replace(context, peers=peers, peers_index=peers_index)
    return SnapshotWriter(data.snapshot_path, index, term, context=context, kept_max=data.compact.keep_snapshots, fs=fs)
