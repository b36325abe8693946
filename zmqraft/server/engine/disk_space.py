"""Tracks which peers have room on their disks, to decide whether the leader may take updates or should hand over.

A follower without room tells its leader so repeatedly. If the leader hears nothing for a while, the follower has room
again. Nothing is sent while every peer has room.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence

from zmqraft import constants
from zmqraft.api import LogBase
from zmqraft.core.quorum import is_quorum
from zmqraft.core.raft import Raft
from zmqraft.protocol import Protocols
from zmqraft.server.config.settings import Settings

logger = logging.getLogger(__name__)

#: How often a peer checks its disk, in seconds. The check waits for a turn that happens anyway.
_LOOK_INTERVAL = 0.1
#: How often a follower without room tells its leader, and how long such a notice counts, in seconds.
_NOTICE_INTERVAL = 0.5
_NOTICE_LIFETIME = 1.5
#: A leader does not count on a peer that has not answered for this many seconds.
_SILENCE_MAX = 3.0


class DiskMonitor:
    """What one peer knows about the disks of the cluster. Times are in seconds."""

    def __init__(self, raft: Raft, log: LogBase, settings: Settings) -> None:
        self._raft = raft
        self._log = log
        self._secret = settings.secret
        self._patience = settings.election_timeout_max / 1000
        #: Why this peer itself should take no updates.
        self.shortage: str | None = None
        #: When `tick` looks at the disk again.
        self.check_at = -math.inf
        # The other peers that are short of room, and until when that counts.
        self._short_until: dict[str, float] = {}
        self._leader: tuple[str | None, int] = (None, 0)
        self._notice_at = -math.inf
        # A new leader gives its followers time to say that they are short of room, before it decides anything.
        self._decide_at = -math.inf

    def tick(self, now: float) -> None:
        """Check the disk if it is time for that. Raises StorageError."""
        leader = (self._raft.leader_id, self._raft.current_term)
        if leader != self._leader:
            self._leader = leader
            self._notice_at = now
            self._decide_at = now + self._patience
        if now >= self.check_at:
            self.check_at = now + _LOOK_INTERVAL
            self._note_shortage(self._log.shortage())

    def _note_shortage(self, shortage: str | None) -> None:
        if shortage is not None and self.shortage is None:
            logger.warning("%s: the disk is nearly full, so this peer takes no updates: %s", self._raft.id, shortage)
        elif shortage is None and self.shortage is not None:
            logger.warning("%s: the disk has room again", self._raft.id)
        self.shortage = shortage

    @property
    def is_low(self) -> bool:
        """Whether this peer or another one is short of room, or was until just now."""
        return self.shortage is not None or bool(self._short_until)

    def next_notice(self, now: float) -> tuple[str, list[bytes]] | None:
        """Return the leader's id and the notice for it, if this peer is a follower that is short of room."""
        leader_id = self._raft.leader_id
        if self.shortage is None or now < self._notice_at or leader_id in (None, self._raft.id):
            return None
        self._notice_at = now + _NOTICE_INTERVAL
        return str(leader_id), Protocols.DISK_NOTICE.encode_request(constants.DISK_NOTICE, self._secret, self._raft.id)

    def receive_notice(self, frames: Sequence[bytes], now: float) -> None:
        """Note that another peer is short of room. Raises RemoteProtocolError."""
        _, _, peer_id = Protocols.DISK_NOTICE.decode_request(frames)
        if peer_id in self._raft.configuration:
            self._short_until[peer_id] = now + _NOTICE_LIFETIME

    def refusal(self, now: float) -> str | None:
        """Return why a leader must refuse updates if it goes on leading. None if it and a quorum have room."""
        if now < self._decide_at:
            return None
        if self.shortage is not None:
            return f"the disk of peer {self._raft.id} is nearly full: {self.shortage}"
        short = self._short_peers(now)
        if not short or is_quorum(self._peers_with_room(now), self._raft.configuration.voters):
            return None
        return f"too few peers have room on their disks; nearly full are those of {', '.join(sorted(short))}"

    def successors(self, now: float) -> set[str]:
        """Return the peers that could lead instead of a leader that is itself short of room."""
        if self.shortage is None or now < self._decide_at:
            return set()
        peers = self._peers_with_room(now)
        return peers if is_quorum(peers, self._raft.configuration.voters) else set()

    def _short_peers(self, now: float) -> set[str]:
        self._short_until = {peer_id: until for peer_id, until in self._short_until.items() if now < until}
        return set(self._short_until)

    def _peers_with_room(self, now: float) -> set[str]:
        """Return the peers that have room and answer, as far as the leader knows."""
        since = now - _SILENCE_MAX
        peers = {peer_id for peer_id, progress in self._raft.progress.items() if progress.last_contact >= since}
        if self.shortage is None:
            peers.add(self._raft.id)
        return peers - self._short_peers(now)
