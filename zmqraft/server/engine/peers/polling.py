"""Polls other peers for their term, log position and configuration, as input for admission and promotion.

A poll consists of RequestConfig and RequestLogInfo, which zmq-raft peers also serve.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

from zmqraft import constants
from zmqraft.core.configuration import ClusterConfiguration
from zmqraft.errors import RemoteProtocolError, shown
from zmqraft.protocol import Protocols
from zmqraft.server.engine.peers.outbound import LinkAction

#: The interval between rounds backs off from the minimum to the maximum, in seconds.
_INTERVAL_MIN = 0.05
_INTERVAL_MAX = 0.5
#: Maximum age of a recent report, in seconds.
REPORT_TTL = 2.0
#: A message id is the round number followed by one of these tags.
_ROUND_SIZE = 3
_CONFIG_TAG = b"\xe0"
_LOG_INFO_TAG = b"\xe1"
_CLUSTER_ID = re.compile(r"([0-9a-f]{16})?")


@dataclass(frozen=True, slots=True)
class AdmissionRecord:
    """A peer's persistent admission state, also sent in poll responses. The defaults apply to zmq-raft's data."""

    #: A random id, generated when the peer starts with an empty data directory.
    incarnation: str = ""
    is_admitted: bool = True
    #: The incarnations of the initial members (the peers that were empty at bootstrap), by id.
    founders: dict[str, str] = field(default_factory=dict)
    #: The cluster id, even if it is not binding yet.
    cluster_id: str = ""
    #: The ids of all peers that were ever removed, sorted. Only an operator can add them again.
    removed: list[str] = field(default_factory=list)
    #: Whether the log belongs to an exclusive state machine. It cannot change once the log has an entry.
    is_exclusive: bool = False

    def encode(self) -> str:
        """Return the record as JSON."""
        return json.dumps(asdict(self), separators=(",", ":"))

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
            # JSON can escape lone surrogates, which could not be encoded in any other message.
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
                return cls(incarnation, is_admitted, founders, cluster_id, removed, value.get("is_exclusive") is True)
        raise RemoteProtocolError(f"invalid admission record: {shown(text)}")


@dataclass(frozen=True, slots=True)
class PollResponse:
    """A peer's response to a poll."""

    round: int
    received_at: float
    is_leader: bool
    #: False for a zmq-raft peer.
    is_zmqraft: bool
    term: int
    commit_index: int
    last_index: int
    configuration: ClusterConfiguration
    record: AdmissionRecord
    #: Whether the cluster id in the record is binding.
    is_bound: bool
    #: The bytes of log that a learner has downloaded.
    copied_size: int
    #: Whether a learner has caught up with the leader.
    is_caught_up: bool


class _PartialReport(NamedTuple):
    """The response to the RequestConfig of a poll, until the response to its RequestLogInfo arrives."""

    round: int
    is_leader: bool
    configuration: ClusterConfiguration
    is_bound: bool


class Poller:
    """Polls in rounds, and keeps the latest report of each peer. Times are in seconds."""

    def __init__(self, peer_id: str, secret: bytes) -> None:
        self._config_request = Protocols.REQUEST_CONFIGURATION.encode_request(constants.REQUEST_CONFIG, secret, True)
        self._log_request = Protocols.POLL.encode_request(constants.REQUEST_LOG_INFO, secret, peer_id)
        self.reports: dict[str, PollResponse] = {}
        #: The number of the latest round.
        self.round = 0
        #: The time of the next round.
        self.deadline = math.inf
        self._interval = _INTERVAL_MIN
        self._polled: set[str] = set()
        self._partial: dict[str, _PartialReport] = {}

    def poll_now(self) -> None:
        """Start the next round immediately."""
        self.deadline = -math.inf
        self._interval = _INTERVAL_MIN

    def poll(self, peer_ids: Collection[str], now: float) -> list[LinkAction]:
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
        # In this order, the reported last index includes the configuration's entry.
        requests = [number + _CONFIG_TAG, *self._config_request], [number + _LOG_INFO_TAG, *self._log_request]
        return [LinkAction(peer_id, (request, None), keep=True) for peer_id in peer_ids for request in requests]

    @staticmethod
    def is_response(message_id: bytes) -> bool:
        """Return whether a message id belongs to a poll."""
        return message_id[_ROUND_SIZE:] in (_CONFIG_TAG, _LOG_INFO_TAG)

    def receive(self, peer_id: str, frames: Sequence[bytes], now: float) -> None:
        """Handle a response to a poll.

        Raises:
            RemoteProtocolError: The response is malformed.
        """
        if peer_id not in self._polled:
            return
        # The message id holds only the low bytes of the round number.
        low_bytes = int.from_bytes(frames[0][:_ROUND_SIZE], "little")
        rounds_ago = (self.round - low_bytes) % 256**_ROUND_SIZE
        number = self.round - rounds_ago
        if frames[0].endswith(_CONFIG_TAG):
            is_leader, _, peers, cluster_id, value, *_ = Protocols.REQUEST_CONFIGURATION.decode_response(frames[1:])
            try:
                configuration = ClusterConfiguration.from_value(value or peers)
            except ValueError as error:
                raise RemoteProtocolError(f"invalid configuration: {error}") from None
            self._partial[peer_id] = _PartialReport(number, is_leader, configuration, bool(cluster_id))
            return
        is_leader, _, term, _, _, commit_index, last_index, _, _, record, copied_size, is_caught_up = (
            Protocols.POLL.decode_response(frames[1:])
        )
        if term > constants.TERM_JUMP_MAX:
            raise RemoteProtocolError(f"the peer is in term {term}, which leaves too few terms for elections")
        partial = self._partial.pop(peer_id, None)
        if partial is not None and partial.round == number and partial.is_leader == is_leader:
            self.reports[peer_id] = PollResponse(
                round=number,
                received_at=now,
                is_leader=is_leader,
                is_zmqraft=record is not None,
                term=term,
                commit_index=commit_index,
                last_index=last_index,
                configuration=partial.configuration,
                record=AdmissionRecord.decode(record),
                is_bound=partial.is_bound,
                copied_size=copied_size or 0,
                is_caught_up=bool(is_caught_up),
            )

    def recent(self, now: float) -> dict[str, PollResponse]:
        """Return the reports that are younger than `REPORT_TTL`."""
        return {peer_id: report for peer_id, report in self.reports.items() if now < report.received_at + REPORT_TTL}
