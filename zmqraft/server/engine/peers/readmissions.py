"""Stops a member that has returned with data from before its readmission.

A member may start once before its volume is mounted, and be readmitted with an empty directory. If the volume returns
later, the member has forgotten its votes and acknowledgments in between, and could elect a leader that lacks
acknowledged writes.

A member's *readmission point* is the committed entry that it had to copy for its last admission. Its newer data always
has that entry, and its older data never does. The leader and a quorum of the other members, the *witnesses*, store the
point before the member is admitted. Every later election needs the vote of a witness, and a vote carries the voter's
points. So each winner knows the point, and accepts neither a vote nor acknowledgments from older data.

See docs/protocol.md, "Older data", and the model in tests/model/admission.pml.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeGuard

from zmqraft import constants
from zmqraft.core.raft import Raft
from zmqraft.errors import RESYNC_REMEDY, ConfigurationError
from zmqraft.server.engine.peers.identities import Identities, cluster_of, is_peer_connection


class Point(NamedTuple):
    """The position of an entry. Points compare as logs do in an election."""

    term: int
    log_index: int


def point_of(term: int | None, index: int | None) -> Point | None:
    """Return the point in two optional frames of a message, if it has one."""
    return None if term is None or index is None else Point(term, index)


def is_map_of_points(value: object) -> TypeGuard[dict[str, list[int]]]:
    """Return whether a decoded JSON value holds valid points by peer id."""
    return isinstance(value, dict) and all(isinstance(key, str) and _is_point(item) for key, item in value.items())


def _is_point(value: object) -> bool:
    match value:
        case [int(term), int(index)]:
            return 0 <= term <= constants.INTEGER_MAX and 0 <= index <= constants.INTEGER_MAX
    return False


class Readmissions:
    """The readmission points that this peer knows."""

    def __init__(self, raft: Raft, identities: Identities, stored: Mapping[str, Sequence[int]] | None) -> None:
        self._raft = raft
        self._identities = identities
        #: The points by peer id. A change replaces the dict.
        self.points: dict[str, Point] = {}
        self.merge(stored or {})

    def merge(self, points: Mapping[str, Sequence[int]]) -> None:
        """Adopt the points that are later than the known ones."""
        for peer_id, values in points.items():
            point = Point(*map(int, values))
            if point > self.points.get(peer_id, Point(0, 0)):
                self.points = self.points | {peer_id: point}

    def witness(self, identity: bytes, peer_id: str, point: Point) -> None:
        """Adopt the point that a member announces, if it is committed. No later data of that member can lack it."""
        raft = self._raft
        is_committed = point.log_index <= raft.commit_index and point.term <= raft.log.last_term
        if is_committed and peer_id in raft.configuration and self.is_own_cluster(identity):
            self.merge({peer_id: point})

    def is_older(self, peer_id: str, last_entry: Point | None) -> bool:
        """Return whether a log that ends at ``last_entry`` is known to be from before that peer's readmission."""
        return last_entry is not None and last_entry < self.points.get(peer_id, Point(0, 0))

    def check_own(self, sender_id: str, point: Point | None) -> None:
        """Compare this peer's log with the point that another peer has stored for it.

        Raises:
            ConfigurationError: This peer's data is from before its readmission. The host must stop.
        """
        raft = self._raft
        if point is None or not raft.is_admitted:
            return
        if (raft.log.last_term, raft.log.last_index) < point:
            raise ConfigurationError(
                f"the data of {raft.id} is outdated: {sender_id[:100]!r} has seen it rejoin with another data "
                f"directory at entry {point.log_index}, as when a volume is not mounted. This data could lose "
                f"acknowledged writes. Start the peer with its newer data. Or, {RESYNC_REMEDY}"
            )

    def is_own_cluster(self, identity: bytes) -> bool:
        """Return whether a request comes from a zmqraft peer of this cluster. Other points mean nothing here."""
        return is_peer_connection(identity) and cluster_of(identity) == self._identities.cluster_id
