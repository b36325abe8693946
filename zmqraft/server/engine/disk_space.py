"""Free disk space across the cluster, which decides whether the leader accepts updates or transfers leadership.

A fast writer can use up the reserve between two periodic checks. So each peer knows its *room*: the bytes of entries
that its disks can take. It checks again after appending a part of that, and the leader keeps only a part of it pending.

A follower with little or no room sends periodic notices to the leader. When the notices stop, the leader assumes that
the follower has space again. Nothing is sent while all peers have plenty.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from zmqraft import constants
from zmqraft._logging import get_logger
from zmqraft.api import LogBase
from zmqraft.config.settings import CompactSettings, DataSettings, Settings
from zmqraft.core.quorum import is_quorum, quorum_value
from zmqraft.core.raft import Raft
from zmqraft.protocol import Protocols
from zmqraft.server.engine.clients.requests import Shortage
from zmqraft.storage import FileLog, FileSystem
from zmqraft.storage.fs.data_directory import directory_of

logger = get_logger(__name__)

#: Interval between periodic disk checks, in seconds. An idle peer does not wake up just for a check.
_CHECK_INTERVAL = 0.1
#: A peer also checks whenever it has appended this fraction of its room.
_CHECK_FRACTION = 0.25
#: A follower sends notices while its room is below this many bytes. With more, a leader needs no lower limits.
_NOTICE_ROOM = 512 << 20
#: Minimum interval between a follower's notices while its room stays the same, in seconds.
_NOTICE_INTERVAL = 0.4
#: The election timeouts for which clients retry while a leader without space looks for a successor.
_HANDOVER_TIMEOUT_COUNT = 4
#: The least seconds for that search. A transfer may need a second attempt, or a state machine may be briefly behind.
_HANDOVER_TIME_MIN = 4.0
#: Lifetime of a notice, in seconds.
_NOTICE_TTL = 1.5
#: Seconds without a response before a peer is treated as unavailable.
_CONTACT_TIMEOUT = 3.0
#: The bytes that each entry takes in the tables of its file: an offset and a checksum.
_ENTRY_OVERHEAD = 8
#: The unused part of those tables, as a fraction of the entries. A file of 32 MiB has up to 512 KiB of tables.
_TABLE_OVERHEAD_RATIO = 0.02
#: The bytes for preallocation, and for old entries that stay because only whole files are deleted.
_FILE_MARGIN = 128 << 20
#: The most free bytes that a peer requires to accept writes.
_RESERVE = 64 << 20
#: A returning follower may hold its own log and the leader's at once. It can delete nothing before it has applied,
#: and under a restarted leader, it can apply nothing before it has stored everything.
_LOG_COUNT = 2
#: Seconds until a peer notices that it should delete old entries.
_COMPACTION_DELAY = 2
#: A log with fewer entries says little about their size, because it may have only checkpoints.
_SAMPLE_COUNT_MIN = 1000

#: What to do about a peer that a full disk has stopped.
FULL_DISK_REMEDY = (
    "Enlarge the disk, or delete unrelated files. A lower data.compact.keepBytes does not help a follower that is "
    "catching up. You can resync such a follower instead, but ONLY while the other members have a leader without it "
    '(docs/recovery.md, "Resyncing a peer").'
)


def disk_size_needed(
    compact: CompactSettings, *, entry_size: float, snapshot_size: int = 0, write_rate: float = 0
) -> int:
    """Return the bytes of disk space that a peer needs (docs/sizing.md, "Retained entries").

    Args:
        compact: Settings with a number in ``keep_bytes``. Without ``discard``, they are those of a state machine.
        entry_size: The average bytes of an entry, with its header.
        snapshot_size: The bytes of a snapshot, with its request ids.
        write_rate: The bytes of new entries per second.
    """
    kept_size = compact.promised_size or 0
    log_size = kept_size + _COMPACTION_DELAY * write_rate
    if not compact.discard:
        log_size += 1.5 * max(kept_size, compact.after_bytes or 0, snapshot_size)
    return _files_size_max(_LOG_COUNT * log_size, entry_size, snapshot_size) + _RESERVE


def _files_size_max(log_size: float, entry_size: float, snapshot_size: int) -> int:
    """Return the most bytes that a peer's files take while it has ``log_size`` bytes of entries."""
    overhead = log_size * (_ENTRY_OVERHEAD / entry_size + _TABLE_OVERHEAD_RATIO)
    return math.ceil(log_size + overhead) + 2 * snapshot_size + _FILE_MARGIN


def written_directories(fs: FileSystem, data: DataSettings) -> list[str]:
    """Return the directories that a peer writes to. A state machine's files belong in the data directory."""
    paths = [data.log_path, data.snapshot_path, data.raft_path]
    if fs.kind(str(data.state_path)) is not None:  # Only a peer that broadcasts has this file.
        paths.append(data.state_path)
    return sorted({fs.absolute(data.directory), *(directory_of(fs, path) for path in paths)})


class _Notice(NamedTuple):
    room: int
    expires_at: float


class DiskMonitor:
    """One peer's view of the free disk space in the cluster. Times are in seconds."""

    def __init__(self, raft: Raft, log: LogBase, settings: Settings, is_zmqraft: Callable[[str], bool | None]) -> None:
        self._raft = raft
        self._log = log
        # Other logs do not know their room.
        self._file_log = log if isinstance(log, FileLog) else None
        if self._file_log is not None:
            disks = self._file_log.disks
            disks.update_size = settings.max_log_entry_data_size
            for directory in written_directories(disks.fs, settings.data):
                with contextlib.suppress(FileNotFoundError):  # With custom storage, a directory may be unused.
                    disks.watch(directory)
        self._is_zmqraft = is_zmqraft
        self._secret = settings.secret
        self._compact = settings.data.compact
        # What the settings needed when the current shortage began, in bytes.
        self._needed_size = 0
        self._grace_period = settings.election_timeout_max
        #: A description of this peer's lack of space, or None if it has enough.
        self.shortage: str | None = None
        #: During a shortage, the bytes that are left for entries that delete data. Otherwise infinity.
        self.spare_size = math.inf
        #: The same for a snapshot, which may be on another disk.
        self.snapshot_spare_size = math.inf
        self._own_room = math.inf
        self._check_at = -math.inf
        # The `FileLog.appended_size` at which the next check is due.
        self._check_size = math.inf
        self._notices: dict[str, _Notice] = {}
        # Since when this peer has had both its current leader and its shortage.
        self._short_since = -math.inf
        # The (leader id, term) at the last `tick`.
        self._leader: tuple[str | None, int] = (None, 0)
        self._notice_at = -math.inf
        # The end of a new leader's grace period, during which its followers' notices may not have arrived.
        self._grace_period_end = -math.inf

    def tick(self, now: float) -> None:
        """Detect a new leader. A follower then sends its notice at once, and the leader starts its grace period."""
        leader = (self._raft.leader_id, self._raft.current_term)
        if leader != self._leader:
            self._leader = leader
            self._notice_at = now
            self._short_since = now
            self._grace_period_end = now + self._grace_period

    @property
    def unchecked_size(self) -> float:
        """The bytes that may be appended before the next `check`. The commit loop appends no more than that."""
        return math.inf if self._file_log is None else self._check_size - self._file_log.appended_size

    def check(self, now: float, snapshot_size: int) -> None:
        """Check the free space, reserving ``snapshot_size`` bytes, unless little has happened since the last check.

        Raises:
            StorageError: The free space cannot be determined.
        """
        self._notices = {peer_id: notice for peer_id, notice in self._notices.items() if now < notice.expires_at}
        if now < self._check_at and self.unchecked_size >= 0:
            return
        self._check_at = now + _CHECK_INTERVAL
        if self.shortage is None:
            self._short_since = now
        self._set_shortage(self._log.shortage(snapshot_size))
        is_short = self.shortage is not None
        self.spare_size = self._log.spare_size() if is_short else math.inf
        self.snapshot_spare_size = self._log.snapshot_spare_size() if is_short else math.inf
        self._update_room(now)

    def _update_room(self, now: float) -> None:
        room = math.inf
        self._check_size = math.inf
        if self.shortage is not None:
            room = 0
        elif self._file_log is not None:
            room = self._file_log.disks.room
            self._check_size = self._file_log.appended_size + _CHECK_FRACTION * room
        if room != self._own_room:
            self._notice_at = now
        self._own_room = room

    def estimate(self, log_size: int) -> dict[str, int]:
        """Return the bytes that the settings need in ``total``, and how many of those must still be ``free``."""
        log = self._log
        count = log.last_index - log.snapshot.index
        entry_size = log_size / count if count >= _SAMPLE_COUNT_MIN else math.inf
        snapshot_size = log.snapshot.size + log.request_index.packed_size
        total = disk_size_needed(self._compact, entry_size=entry_size, snapshot_size=snapshot_size)
        used = _files_size_max(log_size, entry_size, snapshot_size)
        return {"total": total, "free": max(total - used, 0)}

    def _set_shortage(self, shortage: str | None) -> None:
        if shortage is not None and self._compact.promised_size:
            if self.shortage is None:
                log_size = self._log.size_between(self._log.first_index, self._log.last_index)
                self._needed_size = self.estimate(log_size)["total"]
            shortage += (
                f"; data.compact.keepBytes retains at least {self._compact.promised_size} bytes of the log, "
                f"so plan for {self._needed_size >> 20:,} MiB of disk space or more"
            )
        if shortage is not None and self.shortage is None:
            logger.warning("%s: the disk is nearly full, so this peer rejects updates: %s", self._raft.id, shortage)
        elif shortage is None and self.shortage is not None:
            logger.warning("%s: the disk has free space again", self._raft.id)
        self.shortage = shortage

    @property
    def is_low(self) -> bool:
        """Whether any peer is low on space, or was until recently."""
        return self.shortage is not None or bool(self._notices and self._low_peers())

    def next_notice(self, now: float) -> tuple[str, list[bytes]] | None:
        """Return the leader's id and a notice for it, if this follower has little room and a notice is due."""
        leader_id = self._raft.leader_id
        is_follower = leader_id not in (None, self._raft.id)
        if not is_follower or self._own_room >= _NOTICE_ROOM or now < self._notice_at:
            return None
        if self.shortage is None and self._is_zmqraft(str(leader_id)) is False:
            return None
        self._notice_at = now + _NOTICE_INTERVAL
        room = math.ceil(self._own_room)
        frames = Protocols.DISK_NOTICE.encode_request(constants.DISK_NOTICE, self._secret, self._raft.id, room)
        return str(leader_id), frames

    def receive_notice(self, frames: Sequence[bytes], now: float) -> None:
        """Record the room of another peer. Raise RemoteProtocolError if the notice is malformed."""
        _, _, peer_id, room = Protocols.DISK_NOTICE.decode_request(frames)
        if peer_id in self._raft.configuration:
            self._notices[peer_id] = _Notice(room, now + _NOTICE_TTL)

    def room(self, now: float) -> float:
        """Return the room that both this peer and, if it leads, a quorum have."""
        if not self._notices or not self._raft.is_leader:
            return self._own_room
        voters = self._raft.configuration.voters
        peers = self._responsive_peers(now)
        if not is_quorum(peers, voters):
            return self._own_room
        rooms = {peer_id: self._notices[peer_id].room if peer_id in self._notices else math.inf for peer_id in peers}
        return min(self._own_room, quorum_value(rooms, voters))

    def cluster_shortage(self, now: float) -> Shortage | None:
        """Return why the leader must accept no updates, or None if both it and a quorum have enough space."""
        allows_deletes = self.spare_size > 0
        if self.shortage is not None:
            reason = f"the disk of peer {self._raft.id} is nearly full: {self.shortage}"
            return Shortage(reason, allows_deletes, awaits_successor=self._may_find_successor(now))
        if self.room(now) > 0:
            return None
        reason = f"no quorum has free disk space; the disk is nearly full on {', '.join(sorted(self._low_peers()))}"
        return Shortage(reason, allows_deletes)

    def successors(self, now: float) -> set[str]:
        """Return the peers that could take over if this leader is low on space. Empty unless a quorum has space."""
        if self.shortage is None or now < self._grace_period_end:
            return set()
        return self._other_quorum_with_space(now)

    def _may_find_successor(self, now: float) -> bool:
        if now >= self._short_since + max(_HANDOVER_TIMEOUT_COUNT * self._grace_period, _HANDOVER_TIME_MIN):
            return False
        return any(self._is_zmqraft(peer_id) is not False for peer_id in self._other_quorum_with_space(now))

    def _other_quorum_with_space(self, now: float) -> set[str]:
        """Return the other responsive peers that have not reported a shortage, or none unless they are a quorum."""
        peers = self._responsive_peers(now) - self._low_peers() - {self._raft.id}
        return peers if is_quorum(peers, self._raft.configuration.voters) else set()

    def _low_peers(self) -> set[str]:
        """Return the other peers that have recently reported a shortage."""
        return {peer_id for peer_id, notice in self._notices.items() if not notice.room}

    def _responsive_peers(self, now: float) -> set[str]:
        """Return this leader, and the peers that have recently responded or have had no time to."""
        cutoff = -math.inf if now < self._grace_period_end else now - _CONTACT_TIMEOUT
        peers = {peer_id for peer_id, progress in self._raft.progress.items() if progress.last_contact >= cutoff}
        return peers | {self._raft.id}
