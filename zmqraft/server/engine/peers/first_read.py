"""Finds an index that covers everything committed before this peer's start, for which stale queries wait.

After a start, the state can be arbitrarily old, and even empty. The commit index in a leader's request does not tell
when that is over: the request may have been queued for minutes, and a probe caps the index at the follower's position.
Only the response to a request of this process is provably recent.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import Final

from zmqraft.constants import READ_INDEX, REQUEST_CONFIG, REQUEST_LOG_INFO
from zmqraft.core.raft import Raft
from zmqraft.protocol import Protocols
from zmqraft.server.engine.peers.identities import Identities
from zmqraft.server.engine.peers.outbound import LinkAction

#: Seconds between retries.
_RETRY_INTERVAL: Final = 0.25
_READ_INDEX_ID: Final = b"first read"
_CONFIG_ID: Final = b"first config"
_LOG_INFO_ID: Final = b"first info"
#: The message ids. They are longer than those of other requests, and the response to any attempt will do.
FIRST_READ_IDS: Final = (_READ_INDEX_ID, _CONFIG_ID, _LOG_INFO_ID)


class FirstRead:
    """Asks the leader for a read index (Raft thesis, §6.4). Times are in seconds.

    zmq-raft has no ReadIndex, so it gets RequestLogInfo instead, which a deposed leader can still answer.
    """

    def __init__(self, raft: Raft, identities: Identities, secret: bytes) -> None:
        self._raft = raft
        self._identities = identities
        self._secret = secret
        self._read_index: int | None = None
        # The last index of a zmq-raft leader. Its commit index would be too low just after an election.
        self._leader_last_index = math.inf
        #: The time of the next retry, or infinity.
        self.deadline = math.inf

    @property
    def index(self) -> int | None:
        """The index, or None until it is known. It is committed, but may be beyond this peer's log."""
        raft = self._raft
        is_established_leader = raft.is_leader and raft.has_committed_in_term
        if is_established_leader or raft.commit_index >= self._leader_last_index:
            return raft.commit_index
        return self._read_index

    def poll(self, linked_ids: Collection[str], now: float) -> list[LinkAction]:
        """Return the requests to the leader, if any are due. Call this until there is an `index`."""
        leader_id = self._raft.known_leader_id
        if leader_id is None or leader_id not in linked_ids:
            self.deadline = math.inf
            return []
        if now < self.deadline < math.inf:
            return []
        self.deadline = now + _RETRY_INTERVAL
        is_zmqraft = self._identities.is_zmqraft(leader_id)
        requests = []
        if is_zmqraft is not False:
            requests.append([_READ_INDEX_ID, READ_INDEX, self._secret])
        if not is_zmqraft:
            # Responses arrive in order, and the first one shows which implementation the leader runs.
            is_peer = True
            identify = Protocols.REQUEST_CONFIGURATION.encode_request(REQUEST_CONFIG, self._secret, is_peer)
            requests.append([_CONFIG_ID, *identify])
            requests.append([_LOG_INFO_ID, REQUEST_LOG_INFO, self._secret])
        return [LinkAction(leader_id, (frames, None), keep=True) for frames in requests]

    def receive(self, peer_id: str, frames: Sequence[bytes]) -> None:
        """Handle a response with one of the `FIRST_READ_IDS`. Raises RemoteProtocolError."""
        if frames[0] == _CONFIG_ID:
            _, _, _, cluster_id, *_ = Protocols.REQUEST_CONFIGURATION.decode_response(frames[1:])
            self._identities.observe_config(peer_id, cluster_id)
        elif frames[0] == _LOG_INFO_ID:
            is_leader, _, _, _, _, _, last_index, *_ = Protocols.REQUEST_LOG_INFO.decode_response(frames[1:])
            if is_leader and self._identities.is_zmqraft(peer_id) is False:
                # The next leader's log may be shorter, so that the earlier index is never committed.
                self._leader_last_index = min(self._leader_last_index, last_index)
        elif self._read_index is None:
            self._read_index, _ = Protocols.READ_INDEX.decode_response(frames[1:])
