"""The check that a membership change leaves a quorum available, for the clients and for ``zmqraft member``.

With one of three members down, removing a second one stops the cluster. The change cannot be undone then, because that
takes a quorum, too.

The leader has to reach the quorum, so the check asks the leader whom it hears from. The client's own network and key
then do not matter, and neither does the software of the followers. Only a zmq-raft leader cannot tell, so under that
leader, the client asks each peer itself. It also asks a member whose address or key changes, at its new URL, because
the leader knows only the old one.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final

from zmqraft.client.io.requester import Requester, new_session
from zmqraft.client.session.requests import ClusterInfo, ClusterInfoRequest, StatusRequest
from zmqraft.protocol.status import PeerStatus
from zmqraft.protocol.url import split_key

#: The problem of a peer after a timeout or a failure of the connection.
NO_RESPONSE: Final = "no response"
#: The problem of a peer that takes no part in the cluster until it has repaired corrupt entries.
REPAIRING: Final = "repairing its log"
#: The problem of a member at whose address the peer ``by`` responds.
OTHER_PEER: Final = "its address leads to {by}"
#: The problem of a member at whose address a peer with another cluster id responds.
OTHER_CLUSTER: Final = "belongs to another cluster"
#: The longest wait for a silent member, in seconds.
_SILENCE_MAX_S: Final = 5.0
#: The longest wait for a member that reports a problem, which may just have ended, in seconds.
_RECOVERY_MAX_S: Final = 1.0
_POLL_INTERVAL_S: Final = 0.05


def quorum_error(before: Collection[str], after: Collection[str], problems: Mapping[str, str]) -> str:
    """Return why a change lacks a quorum, or "". ``problems`` maps each id to why it is unavailable, or to ""."""
    # Committing the change takes a quorum of the new members, and a quorum of the old members.
    if error := _shortfall(after, problems):
        return f"after the change, {error}"
    return _shortfall(before, problems)


def _shortfall(ids: Collection[str], problems: Mapping[str, str]) -> str:
    """Return a message if no quorum of these members is available, or ""."""
    unavailable = [f"{peer_id} ({problems[peer_id]})" for peer_id in ids if problems[peer_id]]
    quorum = len(ids) // 2 + 1
    available = len(ids) - len(unavailable)
    if available >= quorum:
        return ""
    return f"{available} of {len(ids)} members available, {quorum} required; unavailable: {', '.join(unavailable)}"


class MemberProbe:
    """Finds out which of the old and new members of one change are available.

    Args:
        requester: Sends requests to the leader.
        wait: Returns the result of one of its futures.
        before: The URLs of the current members, by id.
        after: Those of the new members.
    """

    def __init__(
        self,
        requester: Requester,
        wait: Callable[[Any], Awaitable[Any]],
        before: Mapping[str, str],
        after: Mapping[str, str],
    ) -> None:
        self._requester = requester
        self._driver = requester.driver
        self._wait = wait
        self._before = before
        self._after = after
        self._urls = {**before, **after}
        self._queries: dict[str, _PeerQuery] = {}
        self._connections = contextlib.ExitStack()

    async def problems(self, deadline: float, known: Mapping[str, str], *, wait_min_s: float = 0.0) -> dict[str, str]:
        """Return why each peer is unavailable, by id. "" means that it is available, or that the leader cannot tell.

        Args:
            deadline: The deadline of the requests. Silent peers get at most half of the time until then.
            known: The problems that the caller has determined itself, by id.
            wait_min_s: How long to wait for silent peers even if there is a quorum without them.

        Raises:
            RequestTimeoutError: No leader responded in time.
        """
        wait_max_s = (deadline - self._driver.now()) / 2
        ids = [peer_id for peer_id in self._urls if peer_id not in known]
        observed_term: object = ...
        observed_since = math.inf
        with self._connections:
            while True:
                asked_at = self._driver.now()
                status = await self._leader_status(deadline)
                term = None if status is None else status.current_term
                if term != observed_term:
                    # A new leader reports its election as the last contact with each follower.
                    observed_term = term
                    observed_since = self._driver.now()
                observed_s = asked_at - observed_since
                if status is None:
                    found = {peer_id: self._ask_peer(peer_id, None) for peer_id in ids}
                else:
                    found = {peer_id: self._problem(peer_id, status, observed_s) for peer_id in ids}
                problems = {**found, **known}
                wait_s = wait_min_s
                if quorum_error(self._before, self._after, problems):
                    wait_s = _SILENCE_MAX_S if NO_RESPONSE in found.values() else _RECOVERY_MAX_S
                if max(observed_s, 0) >= min(wait_s, wait_max_s) or not any(found.values()):
                    return problems
                await self._driver.new_signal().wait(self._driver.now() + _POLL_INTERVAL_S)

    async def _leader_status(self, deadline: float) -> PeerStatus | None:
        """Return the leader's status, or None if it runs zmq-raft."""
        secret = self._requester.options.secret_bytes
        info = await self._wait(self._requester.send(ClusterInfoRequest(secret), deadline))
        if info.cluster_id is None:
            return None
        status: PeerStatus | None = await self._wait(self._requester.send(StatusRequest(secret), deadline))
        return status

    def _problem(self, peer_id: str, status: PeerStatus, observed_s: float) -> str:
        """Return the problem of a peer, given the leader's status. A contact counts for ``observed_s`` seconds."""
        follower = status.followers.get(peer_id)
        if follower is not None and follower.has_lost_data:
            return "has lost data, and needs a resync"
        if self._is_moved(peer_id):
            return self._ask_peer(peer_id, status.cluster_id)
        # The leader itself waits for a new peer, and refuses one that stays away.
        if follower is None or peer_id not in self._before or follower.contact_seconds < observed_s:
            return ""
        if rejection := status.rejections.get(peer_id):
            return f"rejects the leader's requests: {rejection.reason}"
        return NO_RESPONSE

    def _is_moved(self, peer_id: str) -> bool:
        """Return whether a member gets another address or key. The leader itself refuses a new URL without a key."""
        url = self._urls[peer_id]
        _, key = split_key(url)
        return bool(key) and url != self._before.get(peer_id, url)

    def _ask_peer(self, peer_id: str, cluster_id: str | None) -> str:
        """Return the problem of a peer, by what it has responded so far. The first call connects."""
        if peer_id not in self._queries:
            self._queries[peer_id] = _PeerQuery(peer_id, self._urls[peer_id], cluster_id, self._requester)
            self._connections.callback(self._queries[peer_id].close)
        return self._queries[peer_id].poll()


class _PeerQuery:
    """Asks one peer whether it runs, without waiting, over a connection like that of the requester ``model``.

    ``cluster_id`` is that of the leader, or None if it runs zmq-raft.
    """

    def __init__(self, peer_id: str, url: str, cluster_id: str | None, model: Requester) -> None:
        self._peer_id = peer_id
        self._cluster_id = cluster_id
        options = dataclasses.replace(model.options, spares=None, idle_timeout=None)
        if cluster_id is None:
            # A cluster with a zmq-raft member has no keys.
            options = dataclasses.replace(options, keys=None)
            url, _ = split_key(url)
        session = new_session(url, options, follows_leader=False)
        self._secret = options.secret_bytes
        self._requester = Requester(session, type(model.driver)(session, options), options, name="a quorum check")
        self._response = self._requester.send(ClusterInfoRequest(self._secret), math.inf)

    def poll(self) -> str:
        """Return the peer's problem so far, or ""."""
        if not self._response.done():
            return NO_RESPONSE
        if error := self._response.exception():
            return str(error)
        match self._response.result():
            case ClusterInfo(cluster_id=str()):
                # Only a zmqraft peer has a cluster id, and a status that says who it is.
                self._response = self._requester.send(StatusRequest(self._secret), math.inf)
                return NO_RESPONSE
            case PeerStatus(id=other_id) if other_id and other_id != self._peer_id:
                return OTHER_PEER.format(by=other_id)
            case PeerStatus(repair=str()):
                return REPAIRING
            case PeerStatus(cluster_id=str(other_id)) if self._cluster_id and other_id != self._cluster_id:
                return OTHER_CLUSTER
            case PeerStatus(admission=admission) if self._cluster_id and admission is not None:
                return f"still {admission.state}"
        return ""

    def close(self) -> None:
        self._response.cancel()
        self._requester.close()
