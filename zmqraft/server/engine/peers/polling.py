"""Polls other peers for their term, log position and configuration, as input for admission and promotion.

A peer without data polls the others to decide when it may vote (`Admission`). A leader polls new peers to decide when
to add them (`Promotion`). A poll consists of RequestConfig and RequestLogInfo, which zmq-raft peers also serve. The two
responses together are the peer's *report*. All peers are polled at the same time, in numbered *rounds*.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field
from typing import Literal, NamedTuple

from zmqraft import constants
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import RemoteProtocolError, shown
from zmqraft.protocol import Protocols
from zmqraft.server.engine.peers.addresses import MemberReport
from zmqraft.server.engine.peers.outbound import LinkAction
from zmqraft.server.engine.peers.readmissions import Point, is_map_of_points

#: The interval between rounds backs off from the minimum to the maximum, in seconds.
_INTERVAL_MIN = 0.05
_INTERVAL_MAX = 0.5
#: Maximum age of a recent report, in seconds.
REPORT_TTL = 2.0
#: The size of the round number at the start of a message id, in bytes.
_ROUND_SIZE = 3
#: The last byte of a message id, which tells the type of the response.
_CONFIG_TAG = b"\xe0"
_LOG_INFO_TAG = b"\xe1"
#: A cluster id has 16 hexadecimal digits, or is empty while it is unknown.
_CLUSTER_ID = re.compile(r"([0-9a-f]{16})?")


def _is_list_of_strings(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(item, str) for item in value)


def _is_map_of_flags(value: object) -> bool:
    return isinstance(value, dict) and all(isinstance(flag, bool) for flag in value.values())


@dataclass(frozen=True, slots=True)
class AdmissionRecord:
    """A peer's persistent admission state, which it also sends in poll responses.

    zmq-raft stores and sends no record. The defaults describe such a peer.
    """

    #: A random id, generated when the peer starts with an empty data directory.
    incarnation: str = ""
    is_admitted: bool = True
    #: The incarnations of the initial members (the peers that were empty at bootstrap), by id.
    founders: dict[str, str] = field(default_factory=dict)
    #: The cluster id, even if it is not permanent yet; see `Identities.is_bound`.
    cluster_id: str = ""
    #: The ids of all peers that were ever removed, sorted. Only an operator can add them again.
    removed: list[str] = field(default_factory=list)
    #: Whether the state machine is exclusive: the only writer of the log. This is fixed once the log has an entry.
    is_exclusive: bool = False
    #: Set after a restore, until a majority has joined.
    restore: Literal["waiting"] | None = None
    #: The first index that a restore or ``data recover --truncate`` has replaced, until a state machine is checked.
    first_lost: int | None = None
    #: Whether each other member last ran zmqraft, as opposed to zmq-raft, by id. Unidentified members are missing.
    runs_zmqraft: dict[str, bool] | None = None
    #: Set from a start without data until the peer is admitted, or has had the whole log as a read replica.
    is_new: bool | None = None
    #: While the peer is new: the keys in its configuration file that the last leader has contradicted, sorted.
    outdated_keys: list[str] | None = None
    #: The readmission point of each peer that has one, by id; see `Readmissions`.
    readmitted: dict[str, Point] | None = None

    def encode(self) -> str:
        """Return the record as JSON."""
        fields = {name: value for name, value in asdict(self).items() if value is not None}
        return json.dumps(fields, separators=(",", ":"))

    @classmethod
    def decode(cls, text: str | None) -> AdmissionRecord:
        """Parse the output of `encode`, or return the defaults for None.

        Raises:
            RemoteProtocolError: The text is not a valid record.
        """
        if text is None:
            return cls()
        try:
            value = json.loads(text)
            # Refuse lone surrogates, for which this raises a ValueError. JSON can escape them, but other messages could
            # not encode them.
            json.dumps(value, ensure_ascii=False).encode()
        except (ValueError, RecursionError):
            value = None
        match value:
            case {
                "incarnation": str(incarnation),
                "is_admitted": bool(is_admitted),
                "founders": dict(founders),
                "cluster_id": str(cluster_id),
                "removed": list(removed),
                "is_exclusive": bool(is_exclusive),
            }:
                restore = value.get("restore")
                lost = value.get("first_lost")
                runs_zmqraft = value.get("runs_zmqraft")
                is_new = value.get("is_new")
                keys = value.get("outdated_keys")
                points = value.get("readmitted", {})
                if (
                    _CLUSTER_ID.fullmatch(cluster_id)
                    and _is_list_of_strings([*founders.values(), *removed])
                    and restore in (None, "waiting")
                    and isinstance(lost, int | None)
                    and (runs_zmqraft is None or _is_map_of_flags(runs_zmqraft))
                    and isinstance(is_new, bool | None)
                    and (keys is None or _is_list_of_strings(keys))
                    and is_map_of_points(points)
                ):
                    required = (incarnation, is_admitted, founders, cluster_id, removed, is_exclusive)
                    readmitted = {peer_id: Point(*map(int, point)) for peer_id, point in points.items()}
                    return cls(*required, restore, lost, runs_zmqraft, is_new, keys, readmitted or None)
        raise RemoteProtocolError(f"invalid admission record: {shown(text)}")


@dataclass(frozen=True, slots=True)
class PollResponse:
    """A peer's report: its combined responses to one poll."""

    round: int
    received_at: float
    is_leader: bool
    #: False for a zmq-raft peer.
    is_zmqraft: bool
    term: int
    commit_index: int
    last_index: int
    configuration: ClusterConfiguration
    #: The log index of the configuration. None from zmq-raft.
    configuration_index: int | None
    record: AdmissionRecord
    #: Whether the cluster id in the record is permanent.
    is_bound: bool
    #: The bytes of log that the peer has downloaded while catching up; see `CatchUp`.
    copied_size: int
    #: Whether that download has reached the end of the leader's log.
    is_caught_up: bool

    @property
    def members(self) -> MemberReport:
        """The part of this report that tells a learner where the members are."""
        cluster_id = self.record.cluster_id if self.is_bound else ""
        position = (self.configuration_index, self.commit_index, self.term)
        return MemberReport(self.configuration, *position, self.is_leader, cluster_id)


class _PartialReport(NamedTuple):
    """The response to the RequestConfig of a poll, until the response to its RequestLogInfo arrives."""

    round: int
    is_leader: bool
    configuration: ClusterConfiguration
    configuration_index: int | None
    is_bound: bool


class Poller:
    """Polls in rounds, and keeps the latest report of each peer. Times are in seconds."""

    def __init__(self, peer_id: str, secret: bytes) -> None:
        is_peer = True  # Asks for the complete configuration, too.
        self._config_request = Protocols.REQUEST_CONFIGURATION.encode_request(constants.REQUEST_CONFIG, secret, is_peer)
        self._poll_fields = (constants.REQUEST_LOG_INFO, secret, peer_id)
        self.reports: dict[str, PollResponse] = {}
        #: The number of the latest round.
        self.round = 0
        #: The time of the next round.
        self.deadline = math.inf
        #: The readmission point that the polls announce, if any.
        self.point: Point | None = None
        self._interval = _INTERVAL_MIN
        self._polled: set[str] = set()
        self._partial: dict[str, _PartialReport] = {}

    def poll_now(self) -> None:
        """Start the next round immediately."""
        self.deadline = -math.inf
        self._interval = _INTERVAL_MIN

    def poll(self, peer_ids: Collection[str], now: float, *, is_leader: bool) -> list[LinkAction]:
        """Return the requests to these peers if a round is due, and discard the state of all other peers."""
        if not self._polled.issuperset(peer_ids):
            self.poll_now()
        for peer_id in self._polled.difference(peer_ids):
            self.reports.pop(peer_id, None)
            self._partial.pop(peer_id, None)
        self._polled = set(peer_ids)
        if not peer_ids:
            self.deadline = math.inf
        if now < self.deadline:
            return []
        self.round += 1
        self.deadline = now + self._interval
        self._interval = min(1.2 * self._interval, _INTERVAL_MAX)
        number = (self.round % 256**_ROUND_SIZE).to_bytes(_ROUND_SIZE, "little")
        # The configuration is requested first, so that the last index in the report includes the configuration's entry.
        config_request = [number + _CONFIG_TAG, *self._config_request]
        poll_frames = Protocols.POLL_WITH_POINT.encode_request(*self._poll_fields, is_leader, *(self.point or ()))
        log_request = [number + _LOG_INFO_TAG, *poll_frames]
        actions = []
        for peer_id in peer_ids:
            actions.append(LinkAction(peer_id, (config_request, None), keep=True))
            actions.append(LinkAction(peer_id, (log_request, None), keep=True))
        return actions

    @staticmethod
    def is_response(message_id: bytes) -> bool:
        """Return whether a message id belongs to a poll."""
        return message_id[_ROUND_SIZE:] in (_CONFIG_TAG, _LOG_INFO_TAG)

    def receive(self, peer_id: str, frames: Sequence[bytes], now: float) -> PollResponse | None:
        """Handle a response to a poll, and return the report that it completes, if any.

        Raises:
            RemoteProtocolError: The response is malformed.
        """
        if peer_id not in self._polled:
            return None
        # The message id holds only the low bytes of the round number.
        low_bytes = int.from_bytes(frames[0][:_ROUND_SIZE], "little")
        rounds_ago = (self.round - low_bytes) % 256**_ROUND_SIZE
        number = self.round - rounds_ago
        if frames[0].endswith(_CONFIG_TAG):
            response = Protocols.REQUEST_CONFIGURATION.decode_response(frames[1:])
            is_leader, _, peers, cluster_id, value, index, _ = response
            try:
                # zmq-raft sends only the plain list of peers.
                configuration = ClusterConfiguration.from_value(value or peers)
            except ValueError as error:
                raise RemoteProtocolError(f"invalid configuration: {error}") from None
            self._partial[peer_id] = _PartialReport(number, is_leader, configuration, index, bool(cluster_id))
            return None
        is_leader, _, term, _, _, commit_index, last_index, _, _, record, copied_size, is_caught_up = (
            Protocols.POLL.decode_response(frames[1:])
        )
        if term > constants.TERM_JUMP_MAX:
            raise RemoteProtocolError(f"the peer is in term {term}, which leaves too few terms for elections")
        partial = self._partial.pop(peer_id, None)
        # The two responses form a report only if they are from the same round, and agree on the peer's role.
        if partial is None or partial.round != number or partial.is_leader != is_leader:
            return None
        self.reports[peer_id] = PollResponse(
            round=number,
            received_at=now,
            is_leader=is_leader,
            is_zmqraft=record is not None,
            term=term,
            commit_index=commit_index,
            last_index=last_index,
            configuration=partial.configuration,
            configuration_index=partial.configuration_index,
            record=AdmissionRecord.decode(record),
            is_bound=partial.is_bound,
            copied_size=copied_size or 0,
            is_caught_up=bool(is_caught_up),
        )
        return self.reports[peer_id]

    def recent(self, now: float) -> dict[str, PollResponse]:
        """Return the reports that are younger than `REPORT_TTL`."""
        return {peer_id: report for peer_id, report in self.reports.items() if now < report.received_at + REPORT_TTL}
