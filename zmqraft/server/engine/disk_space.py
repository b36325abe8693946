"""Free disk space across the cluster, which decides whether the leader accepts updates or transfers leadership.

A follower that is low on space sends periodic notices to the leader. When the notices stop, the leader assumes that the
follower has space again. Nothing is sent while all peers have enough space.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from zmqraft import constants
from zmqraft._logging import get_logger
from zmqraft.api import LogBase
from zmqraft.config.settings import CompactSettings, Settings
from zmqraft.core.quorum import is_quorum
from zmqraft.core.raft import Raft
from zmqraft.protocol import Protocols

logger = get_logger(__name__)

#: Minimum interval between disk checks, in seconds. An idle peer does not wake up just for a check.
_CHECK_INTERVAL = 0.1
#: Interval between a follower's low-space notices, in seconds.
_NOTICE_INTERVAL = 0.5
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
    '(docs/troubleshooting.md, "Resyncing a peer").'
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


class DiskMonitor:
    """One peer's view of the free disk space in the cluster. Times are in seconds."""

    def __init__(self, raft: Raft, log: LogBase, settings: Settings) -> None:
        self._raft = raft
        self._log = log
        self._secret = settings.secret
        self._compact = settings.data.compact
        # What the settings needed when the current shortage began, in bytes.
        self._needed_size = 0
        self._grace_period = settings.election_timeout_max
        #: A description of this peer's lack of space, or None if it has enough.
        self.shortage: str | None = None
        #: During a shortage, the bytes that are left for writes that free space: deletes and snapshots. Otherwise
        #: infinity.
        self.spare_size = math.inf
        self._check_at = -math.inf
        # For each other peer that is low on space: when its last notice expires.
        self._low_until: dict[str, float] = {}
        # The (leader id, term) at the last `tick`.
        self._leader: tuple[str | None, int] = (None, 0)
        self._notice_at = -math.inf
        # The end of a new leader's grace period, during which it only collects its followers' notices.
        self._grace_period_end = -math.inf

    def tick(self, now: float) -> None:
        """Detect a new leader. A follower then sends its notice at once, and the leader starts its grace period."""
        leader = (self._raft.leader_id, self._raft.current_term)
        if leader != self._leader:
            self._leader = leader
            self._notice_at = now
            self._grace_period_end = now + self._grace_period

    def check(self, now: float, snapshot_size: int) -> None:
        """Check the free space, reserving ``snapshot_size`` bytes, unless the last check was very recent.

        Raises:
            StorageError: The free space cannot be determined.
        """
        self._expire_notices(now)
        if now >= self._check_at:
            self._check_at = now + _CHECK_INTERVAL
            self._set_shortage(self._log.shortage(snapshot_size))
            self.spare_size = math.inf if self.shortage is None else self._log.spare_size()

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
        return self.shortage is not None or bool(self._low_until)

    def next_notice(self, now: float) -> tuple[str, list[bytes]] | None:
        """Return the leader's id and a notice for it, if this follower is low on space and a notice is due."""
        leader_id = self._raft.leader_id
        is_follower = leader_id not in (None, self._raft.id)
        if not is_follower or self.shortage is None or now < self._notice_at:
            return None
        self._notice_at = now + _NOTICE_INTERVAL
        return str(leader_id), Protocols.DISK_NOTICE.encode_request(constants.DISK_NOTICE, self._secret, self._raft.id)

    def receive_notice(self, frames: Sequence[bytes], now: float) -> None:
        """Record that another peer is low on space. Raise RemoteProtocolError if the notice is malformed."""
        _, _, peer_id = Protocols.DISK_NOTICE.decode_request(frames)
        if peer_id in self._raft.configuration:
            self._low_until[peer_id] = now + _NOTICE_TTL

    def rejection_reason(self, now: float) -> str | None:
        """Return why the leader must reject updates, or None if both it and a quorum have enough space."""
        if now < self._grace_period_end:
            return None
        if self.shortage is not None:
            return f"the disk of peer {self._raft.id} is nearly full: {self.shortage}"
        low = self._low_peers(now)
        if not low or is_quorum(self._peers_with_space(now), self._raft.configuration.voters):
            return None
        return f"no quorum has free disk space; the disk is nearly full on {', '.join(sorted(low))}"

    def successors(self, now: float) -> set[str]:
        """Return the peers that could take over if this leader is low on space. Empty unless a quorum has space."""
        if self.shortage is None or now < self._grace_period_end:
            return set()
        peers = self._peers_with_space(now)
        return peers if is_quorum(peers, self._raft.configuration.voters) else set()

    def _expire_notices(self, now: float) -> None:
        self._low_until = {peer_id: expires_at for peer_id, expires_at in self._low_until.items() if now < expires_at}

    def _low_peers(self, now: float) -> set[str]:
        """Return the other peers that have recently reported low space."""
        self._expire_notices(now)
        return set(self._low_until)

    def _peers_with_space(self, now: float) -> set[str]:
        """Return the responsive peers that have not reported low space."""
        cutoff = now - _CONTACT_TIMEOUT
        peers = {peer_id for peer_id, progress in self._raft.progress.items() if progress.last_contact >= cutoff}
        if self.shortage is None:
            peers.add(self._raft.id)
        return peers - self._low_peers(now)
