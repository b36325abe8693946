"""Mends a log with damaged entries before its peer takes part: fetches the entries from the other peers.

The peer may have acknowledged a damaged entry. So it does not vote, lead or acknowledge anything until it knows what
was committed at that index. It learns that from the leader, which has it from a majority, with RequestEntries
(docs/protocol.md, "RequestEntries"); leaders of zmq-raft answer too.

If that is the damaged entry, it is put back. If it is another one, the damaged entry was never committed, and the log
is cut there (`zmqraft.storage.recovery.repair`). If the leader has compacted the entries, its snapshot replaces them.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from typing import Any, Final

from zmqraft.api import LogBase, PersistenceBase, SnapshotContext
from zmqraft.api.persistence import PeersValue
from zmqraft.client.arguments import ClientOptions
from zmqraft.constants import ENTRY_HEADER_SIZE
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import ClosedError, CorruptionError, OutOfOrderError, StorageError
from zmqraft.protocol import Protocols
from zmqraft.protocol.entries_flow import SnapshotChunk
from zmqraft.server.config.settings import DataSettings, Settings
from zmqraft.server.engine.peers.polling import AdmissionRecord
from zmqraft.server.runtime.local_updates import InternalClient
from zmqraft.storage import OS_FILE_SYSTEM, FileSystem, SnapshotFile, SnapshotWriter
from zmqraft.storage.fs.failure import describe
from zmqraft.storage.recovery.repair import CorruptEntries, find_corrupt_entries, repair_entries, term_on_disk

logger = logging.getLogger(__name__)

#: How long to wait if the leader has not applied the entries yet, in seconds.
_PAUSE: Final = 0.2
#: How often to check whether the repair should stop, and how often to log that the log is still damaged, in seconds.
_CHECK_INTERVAL: Final = 0.1
_REMIND: Final = 10.0


def open_repaired(
    settings: Settings,
    open_log: Callable[[Settings], LogBase],
    state: PersistenceBase,
    stopped: Callable[[], bool],
) -> LogBase:
    """Open a log. If entries are damaged, fetch them from the other peers in ``state``, and put them back.

    That takes until the other peers have a leader and have committed these entries, or until ``stopped`` returns true.

    Raises whatever ``open_log`` raises. Raises CorruptionError if there is no other peer, if anything but entries with
    checksums is damaged, or if the entries cannot be fetched. Raises StorageError if the disk fails, and ClosedError if
    stopped.
    """
    configuration = settings.peer_urls if state.peers is None else state.peers
    urls = settings.link_urls(ClusterConfiguration.from_value(configuration).urls)
    others = {peer_id: url for peer_id, url in urls.items() if peer_id != settings.id}
    while True:
        try:
            return open_log(settings)
        except CorruptionError as error:
            try:
                damage = find_corrupt_entries(error)
                if damage is None or not others:
                    raise
                logger.error("%s: %s", settings.id, error)
                _Repair(settings, state, others, damage, error).run(stopped)
            except OSError as problem:
                raise StorageError(f"cannot repair {error.path}: {describe(problem)}") from problem


class _Repair:
    """Repairs one run of damaged entries that keeps the log from opening."""

    def __init__(
        self,
        settings: Settings,
        state: PersistenceBase,
        urls: Mapping[str, str],
        damage: CorruptEntries,
        error: CorruptionError,
    ) -> None:
        self._settings = settings
        self._state = state
        self._urls = urls
        self._damage = damage
        self._error = error
        # Writes the snapshot that arrives instead of the entries.
        self._writer: SnapshotWriter | None = None
        self._next_index = damage.first

    def run(self, stopped: Callable[[], bool]) -> None:
        """Fetch the entries and put them back. Raises ClosedError as soon as ``stopped`` returns true."""
        settings = self._settings
        frame_size_max = max(ClientOptions.frame_size_max, settings.max_log_entry_data_size + ENTRY_HEADER_SIZE)
        remind_at = 0.0
        with (
            InternalClient(
                list(self._urls.items()), secret=settings.secret, keys=settings.keys, frame_size_max=frame_size_max
            ) as client,
            ThreadPoolExecutor(1, "zmqraft-repair") as executor,
        ):
            # The entries of another cluster would look like proof that ours were never committed.
            client.stay_with(self._state.cluster_id)
            # This thread must not wait for long: it may be the one that handles signals.
            fetching = executor.submit(self._fetch_all, client)
            while True:
                if time.monotonic() >= remind_at:
                    remind_at = time.monotonic() + _REMIND
                    logger.error(
                        "%s: fetching entries %d to %d from the other peers; it neither votes nor leads until they are "
                        "restored",
                        settings.id,
                        self._next_index,
                        self._damage.last,
                    )
                if stopped():
                    client.close()
                if wait([fetching], _CHECK_INTERVAL).done:
                    break
        try:
            fetching.result()
        except ClosedError:
            raise ClosedError(f"peer {settings.id} was stopped before its log was repaired") from None

    def _fetch_all(self, client: InternalClient) -> None:
        try:
            while not self._try_fetch(client):
                time.sleep(_PAUSE)
        finally:
            if self._writer is not None:
                self._writer.abort()

    def _try_fetch(self, client: InternalClient) -> bool:
        try:
            return self._fetch(client)
        except OutOfOrderError as error:
            logger.warning("%s: the leader has sent the wrong entries; trying again: %s", self._settings.id, error)
            return False

    def _fetch(self, client: InternalClient) -> bool:
        """Fetch what the leader has applied. Return whether the log is repaired."""
        peer_id, damage = self._settings.id, self._damage
        # The configuration comes first, because a snapshot must not replace the log without its configuration.
        configuration = client.request(Protocols.REQUEST_CONFIGURATION, True)[4:]
        count = damage.last - self._next_index + 1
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
                elif not repair_entries(damage.path, item):
                    # The damaged entries were never committed, and the log ends before them now.
                    return True
                else:
                    self._next_index = item.last_index + 1
        if self._next_index <= damage.last:
            return False
        logger.warning("%s: restored entries %d to %d of %s", peer_id, damage.first, damage.last, damage.path)
        return True

    def _begin_snapshot(self, client: InternalClient, chunk: SnapshotChunk, answer: tuple[Any, ...]) -> SnapshotWriter:
        """Begin to write a snapshot. ``answer`` has a configuration, its index and the commit index of the leader.

        Raises OutOfOrderError if the leader has a newer snapshot by now.
        """
        if self._writer is not None:
            self._writer.abort()
        error, path = self._error, self._settings.data.snapshot_path
        own_index, _, _ = SnapshotFile.peek(path)
        if chunk.index <= own_index:
            raise CorruptionError(
                f"{error}; the leader cannot help, because its snapshot (index {chunk.index}) is not newer",
                path=error.path,
                offset=error.offset,
                index=error.index,
            )
        logger.warning(
            "%s: the leader has compacted the entries; receiving its snapshot up to entry %d",
            self._settings.id,
            chunk.index,
        )
        peers, peers_index, commit_index = answer
        # Peers of zmq-raft do not say this.
        is_known = commit_index is not None and peers_index <= chunk.index <= commit_index
        configuration = (peers_index, peers) if is_known else None
        requests = None
        if commit_index is not None:
            index, *requests, removed = client.request(Protocols.SNAPSHOT_REQUESTS)
            record = AdmissionRecord.decode(self._state.admission)
            self._state.update_admission(replace(record, removed=sorted({*record.removed, *removed})).encode())
            if index != chunk.index:
                raise OutOfOrderError(f"the request ids are those of the snapshot up to entry {index}")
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
    """Begin to replace the snapshot of a log that does not open with that of the leader.

    ``configuration`` is the one at the snapshot's index, with the index of its entry, and ``requests`` is the result of
    `requests_up_to` there, if the leader has sent them. Without the request ids, repeated updates are recognized only
    if the clock of this machine is right.
    """
    context = SnapshotContext.unknown(int(fs.now_seconds()))
    if requests is not None:
        context = SnapshotContext(requests_forgotten_until=requests[0], request_ids=requests[1])
    peers_index, peers = configuration or (state.peers_index or 0, state.peers)
    # If the log has the same entry there, and no configuration after it, the one in the state file is right.
    is_known = configuration is not None or (
        peers is not None and peers_index <= index and term_on_disk(data.log_path, index, fs=fs) == term
    )
    if is_known:
        context = replace(context, peers=peers, peers_index=peers_index)
    return SnapshotWriter(data.snapshot_path, index, term, context=context, kept_max=data.compact.keep_snapshots, fs=fs)
