"""A uniform view of the status and health of any kind of peer in this process."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any, Final, cast

import zmqraft.asyncio
from zmqraft.client import ZmqRaftPeerClient
from zmqraft.client.session.requests import IdleTimeout
from zmqraft.constants import PEER_STATUS
from zmqraft.errors import ClosedError, NotSupportedError, RequestTimeoutError, ZmqRaftError
from zmqraft.protocol import Protocols
from zmqraft.protocol.url import urls_with_keys
from zmqraft.replicated.hosting import RealPlatform
from zmqraft.replicated.node.node import Node, Phase
from zmqraft.replicated.peer import PeerBase
from zmqraft.server.runtime.local_updates import PrivateContext
from zmqraft.server.runtime.peer import ZmqRaft

__all__ = ["AnyPeer", "Source"]

AnyPeer = PeerBase | Node | ZmqRaft | zmqraft.asyncio.ZmqRaft

#: Status timeout, in seconds. Shorter than the default probe and scrape timeouts of Kubernetes and Prometheus.
_TIMEOUT_S: Final = 0.8
#: Stall time of the peer's loop after which the liveness check fails, in seconds.
_STALL_TIMEOUT_S: Final = 10.0
#: The number of abandoned threads at which the liveness check fails. Only a restart ends them.
_ABANDONED_THREADS_MAX: Final = 8
_NO_LEADER: Final = "no leader is known; a quorum may be unavailable"


class Source:
    """Reports the status and health of one peer. Methods may block for up to a second.

    Args:
        get_peer: Returns the peer, or None while it is starting.
    """

    def __init__(self, get_peer: Callable[[], AnyPeer | None]) -> None:
        self._get_peer = get_peer
        self._lock = threading.Lock()
        # The members in the last status received.
        self._members: dict[str, str] = {}
        # The latest liveness probe of the peer's thread, and its start time.
        self._probe: tuple[ZmqRaft, Future[dict[str, Any]], float] | None = None

    def _parts(self) -> tuple[Node | None, ZmqRaft | None]:
        """Return the node that hosts the replicated objects, and the Raft peer in this process. Either may be None."""
        peer = self._get_peer()
        if isinstance(peer, zmqraft.asyncio.ZmqRaft):
            return None, None if peer.state == "closed" else peer.peer
        if isinstance(peer, PeerBase):
            peer = peer._node
        if isinstance(peer, Node):
            return peer, cast("ZmqRaft | None", peer.peer)
        return None, peer

    @property
    def peer_id(self) -> str:
        """The peer's ID, or "" while it is starting."""
        node, raft = self._parts()
        return node.id if node is not None else raft.id if raft is not None else ""

    def _client_arguments(self, peer_id: str, url: str) -> dict[str, Any]:
        """Return the arguments of a client for a member, with this peer's credentials."""
        node, raft = self._parts()
        arguments: dict[str, Any] = {"urls": url, "context": PrivateContext.instance()}
        if raft is not None:
            url = raft.settings.local_urls.get(peer_id, url)
            arguments |= {"urls": url, "secret": raft.secret, "keys": raft.settings.keys}
        elif node is not None:
            url, keys = node.config.local_urls.get(peer_id, url), cast(RealPlatform, node.platform).options.keys
            arguments |= {"urls": url, "secret": node.config.secret, "keys": keys}
        return arguments

    def connect(self, peer_id: str, url: str) -> zmqraft.asyncio.ZmqRaftPeerClient:
        """Return a client for a member. Must be called in the event loop."""
        return zmqraft.asyncio.ZmqRaftPeerClient(**self._client_arguments(peer_id, url))

    def members(self) -> dict[str, str]:
        """Return the URLs of the members and of this peer, by ID. Uses cached URLs if the peer is unresponsive."""
        node, raft = self._parts()
        try:
            status = self.status()
        except ZmqRaftError:
            return self._members or (dict(node.config.peers) if node is not None else {})
        if "peers" in status:
            members = {status["id"]: status["url"], **dict(status["peers"])}
            if raft is not None:
                members = raft.settings.link_urls(members)
            elif node is not None:
                members = urls_with_keys(members.items(), node.config.peers)
            self._members = dict(sorted(members.items()))
        elif node is not None:
            self._members = dict(node.config.peers)
        return self._members

    def status(self) -> dict[str, Any]:
        """Fetch the status. If another process on this host runs the peer, request the status from that process.

        Returns:
            The fields in docs/monitoring.md, "Status".

        Raises:
            RequestTimeoutError: The peer did not respond.
            ClosedError: The peer is not running.
        """
        node, raft = self._parts()
        if raft is not None:
            try:
                return raft.status().result(_TIMEOUT_S)
            except FutureTimeoutError:
                raise RequestTimeoutError("the peer is unresponsive; its disk may be stalled") from None
        if node is None or node.phase is not Phase.RUNNING:
            raise ClosedError("the peer is not running")
        if node.config.open_peer is not None and (url := node.config.peers.get(node.id)) is not None:
            with ZmqRaftPeerClient(**self._client_arguments(node.id, url)) as client:
                frames = client.submit_message(PEER_STATUS, timeout=IdleTimeout(_TIMEOUT_S)).result()
            status: dict[str, Any] = Protocols.PEER_STATUS.decode_response(frames)[0]
            return status
        index = node.replica.state.position.log_index
        return {"state": "Observer", "id": node.id, "leaderId": None, "lastApplied": index}

    def liveness_error(self) -> str | None:
        """Return why the process should be restarted, or None. Does not depend on a quorum."""
        node, raft = self._parts()
        if raft is not None and raft.state in ("closed", "failed"):
            return "the peer has stopped" + ("" if raft.error is None else _see_log(raft.error))
        if node is not None and node.phase in (Phase.FAILED, Phase.CLOSED):
            return "the peer is closed" if node.phase is Phase.CLOSED else f"the peer has failed{_see_log(node.error)}"
        threads = 0 if node is None or node.member is None else node.member.abandoned_threads
        if threads >= _ABANDONED_THREADS_MAX:
            return f"{threads} threads still run aborted commands or queries; see zmqraft doctor"
        return None if raft is None else self._stall_error(raft)

    def _stall_error(self, raft: ZmqRaft) -> str | None:
        now = time.monotonic()
        with self._lock:
            if self._probe is None or self._probe[0] is not raft or self._probe[1].done():
                self._probe = (raft, raft.status(), now)
            seconds = now - self._probe[2]
        if seconds < _STALL_TIMEOUT_S:
            return None
        return f"the peer has been unresponsive for {seconds:.0f} s; its disk may be stalled"

    def readiness_error(self) -> str | None:
        """Return why the process is not ready, or None if it has caught up with a leader."""
        node, raft = self._parts()
        if raft is None and (node is None or node.phase is Phase.NEW):
            return "the peer is starting"
        if (reason := self.liveness_error()) is not None:
            return reason
        if node is not None and node.replica.failure is not None:
            return "the replica has failed; see zmqraft doctor"
        if node is not None and node.member is not None and node.member.restore_wait is not None:
            return "the restored cluster is waiting for a majority of its peers; see zmqraft doctor"
        if raft is not None and (reason := _raft_readiness_error(raft)) is not None:
            return reason
        if node is not None and not node.is_ready:
            return _NO_LEADER if node.started.done() else "the objects have not caught up yet"
        return None


def _see_log(error: BaseException | None) -> str:
    # Health checks have no authentication, and the message of an exception may quote application data.
    return f" with {type(error).__name__}; see its log"


def _raft_readiness_error(raft: ZmqRaft) -> str | None:
    """Return None if the peer may vote, and has applied everything committed before this call."""
    if raft.leader_id is None:
        return _NO_LEADER
    if not raft.is_admitted:
        return "the peer has started without data, and may not vote yet; see zmqraft doctor"
    try:
        raft.read_index(timeout=_TIMEOUT_S).result(_TIMEOUT_S)
    except NotSupportedError:
        pass  # a zmq-raft leader does not support ReadIndex
    except (RequestTimeoutError, FutureTimeoutError):
        return f"the peer has not caught up with the leader, {raft.leader_id}, within {_TIMEOUT_S} s"
    except ZmqRaftError as error:
        return str(error)
    return None
