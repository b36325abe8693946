"""Polls other peers for their term, log and members. Admission and promotion decide by the resulting reports.

A poll consists of RequestConfig and RequestLogInfo, to which zmq-raft peers respond, too.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field

from zmqraft import constants
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import RemoteProtocolError, shown
from zmqraft.protocol import Protocols
from zmqraft.server.engine.peers.outbound import LinkAction

__all__ = ["AdmissionRecord", "Poller", "Report"]

#: The pause between two rounds starts at the minimum and grows to the maximum, in seconds.
_INTERVAL_MIN = 0.05
_INTERVAL_MAX = 0.5
#: A report counts as recent for this many seconds.
RECENT = 2.0
#: A message id is the number of the round, and then one of these marks.
_ROUND_SIZE = 3
_CONFIG_MARK = b"\xe0"
_LOG_INFO_MARK = b"\xe1"
_CLUSTER_ID = re.compile(r"([0-9a-f]{16})?")


@dataclass(frozen=True, slots=True)
class AdmissionRecord:
    """What a peer stores about its admission, and tells those who poll it. The defaults describe zmq-raft's data."""

    #: Random for each empty data directory.
    incarnation: str = ""
    is_admitted: bool = True
    #: The incarnations of the peers that were empty when the cluster was bootstrapped, by id.
    founders: dict[str, str] = field(default_factory=dict)
    #: The cluster id, even if it is not binding yet.
    cluster_id: str = ""
    #: The ids of all peers that were ever removed, sorted. Only an operator can add them again.
    removed: list[str] = field(default_factory=list)

    def encode(self) -> str:
        """Return the record as JSON."""
        return json.dumps(asdict(self), separators=(",", ":"))

    @classmethod
    def decode(cls, text: str | None) -> AdmissionRecord:
        """Return the record that `encode` has turned into ``text``, or the defaults for None.

        Raises:
            RemoteProtocolError: The text is not such a record.
        """
        if text is None:
            return cls()
        try:
            value = json.loads(text)
            # JSON can escape lone surrogates, which no other message could carry.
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
            } if _CLUSTER_ID.fullmatch(cluster_id) and {*map(type, [*founders.values(), *removed])} <= {str}:
                return cls(incarnation, is_admitted, founders, cluster_id, removed)
        raise RemoteProtocolError(f"invalid admission record: {shown(text)}")


@dataclass(frozen=True, slots=True)
class Report:
    """The response of a peer to a poll."""

    round: int
    received_at: float
    is_leader: bool
    term: int
    last_index: int
    configuration: ClusterConfiguration
    record: AdmissionRecord
    #: Whether the cluster id in the record is binding.
    is_bound: bool
    #: For a learner: how many bytes of the log it has copied, and whether it keeps up with the leader.
    copied_size: int
    is_caught_up: bool


class Poller:
    """Polls in rounds, and keeps the latest report of each peer. Times are in seconds."""

    def __init__(self, peer_id: str, secret: bytes) -> None:
        self._config_request = Protocols.REQUEST_CONFIGURATION.encode_request(constants.REQUEST_CONFIG, secret, True)
        self._log_request = Protocols.POLL.encode_request(constants.REQUEST_LOG_INFO, secret, peer_id)
        self.reports: dict[str, Report] = {}
        #: The number of the latest round.
        self.round = 0
        #: When the next round is due.
        self.deadline = math.inf
        self._interval = _INTERVAL_MIN
        self._polled: set[str] = set()
        # The first half of each report: its round, whether the peer leads, its configuration, and `is_bound`.
        self._halves: dict[str, tuple[int, bool, ClusterConfiguration, bool]] = {}

    def hurry(self) -> None:
        """Start the next round at once."""
        self.deadline, self._interval = -math.inf, _INTERVAL_MIN

    def poll(self, peer_ids: Collection[str], now: float) -> list[LinkAction]:
        """Return the requests to these peers if a round is due, and forget all other peers."""
        if not self._polled.issuperset(peer_ids):
            self.hurry()
        for peer_id in self._polled.difference(peer_ids):
            self.reports.pop(peer_id, None)
            self._halves.pop(peer_id, None)
        self._polled = set(peer_ids)
        if not peer_ids:
            self.deadline = math.inf
        if now < self.deadline:
            return []
        self.round += 1
        self.deadline = now + self._interval
        self._interval = min(1.2 * self._interval, _INTERVAL_MAX)
        number = (self.round % 256**_ROUND_SIZE).to_bytes(_ROUND_SIZE, "little")
        # In this order, the last index covers the entry with the configuration.
        requests = [number + _CONFIG_MARK, *self._config_request], [number + _LOG_INFO_MARK, *self._log_request]
        return [LinkAction(peer_id, (request, None), keep=True) for peer_id in peer_ids for request in requests]

    @staticmethod
    def is_response(message_id: bytes) -> bool:
        """Return whether a message id belongs to a poll."""
        return message_id[_ROUND_SIZE:] in (_CONFIG_MARK, _LOG_INFO_MARK)

    def receive(self, peer_id: str, frames: Sequence[bytes], now: float) -> None:
        """Handle a response to a poll.

        Raises:
            RemoteProtocolError: The response is malformed.
        """
        if peer_id not in self._polled:
            return
        number = self.round - (self.round - int.from_bytes(frames[0][:_ROUND_SIZE], "little")) % 256**_ROUND_SIZE
        if frames[0].endswith(_CONFIG_MARK):
            is_leader, _, peers, cluster_id, value, *_ = Protocols.REQUEST_CONFIGURATION.decode_response(frames[1:])
            try:
                configuration = ClusterConfiguration.from_value(value or peers)
            except ValueError as error:
                raise RemoteProtocolError(f"invalid configuration: {error}") from None
            self._halves[peer_id] = (number, is_leader, configuration, bool(cluster_id))
            return
        is_leader, _, term, _, _, _, last_index, _, _, record, copied_size, is_caught_up = (
            Protocols.POLL.decode_response(frames[1:])
        )
        if term > constants.TERM_JUMP_MAX:
            raise RemoteProtocolError(f"the peer is in term {term}, which leaves too few terms for elections")
        half = self._halves.pop(peer_id, None)
        if half is not None and half[:2] == (number, is_leader):
            self.reports[peer_id] = Report(
                round=number,
                received_at=now,
                is_leader=is_leader,
                term=term,
                last_index=last_index,
                configuration=half[2],
                record=AdmissionRecord.decode(record),
                is_bound=half[3],
                copied_size=copied_size or 0,
                is_caught_up=bool(is_caught_up),
            )

    def recent(self, now: float) -> dict[str, Report]:
        """Return the reports of the peers that still respond."""
        return {peer_id: report for peer_id, report in self.reports.items() if now < report.received_at + RECENT}
