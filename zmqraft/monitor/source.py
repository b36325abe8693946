"""A uniform view of the status and health of any kind of peer in this process."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any, Final

import zmqraft.asyncio
from zmqraft.client.session.requests import IdleTimeout
from zmqraft.constants import PEER_STATUS
from zmqraft.errors import ClosedError, NotSupportedError, RequestTimeoutError, ZmqRaftError
from zmqraft.protocol import Protocols
from zmqraft.protocol.url import urls_with_keys
from zmqraft.replicated.node import Link, Node
from zmqraft.replicated.peer import PeerBase
from zmqraft.server.runtime.local_updates import PrivateContext
from zmqraft.server.runtime.peer import ZmqRaft

__all__ = ["AnyPeer", "Source"]

AnyPeer = PeerBase | Node | ZmqRaft | zmqraft.asyncio.ZmqRaft

#: Status timeout, in seconds. Shorter than the default probe and scrape timeouts of Kubernetes and Prometheus.
_TIMEOUT_S: Final = 0.8
#: Stall time of the peer's loop after which the liveness check fails, in seconds.
_STALL_TIMEOUT_S: Final = 10.0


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

    def _parts(self) -> tuple[Node | None, ZmqRaft | Link | None]:
        """Return the node that hosts the replicated objects, and the link to the log. Either may be None."""
        peer = self._get_peer()
        if isinstance(peer, zmqraft.asyncio.ZmqRaft):
            return None, None if peer.state == "closed" else peer.peer
        if isinstance(peer, PeerBase):
            peer = peer._node
        if isinstance(peer, Node):
            return peer, getattr(peer, "raft", None)
        return None, peer

    @property
    def peer_id(self) -> str:
        """The peer's ID, or "" while it is starting."""
        node, link = self._parts()
        return node.replica.id if node is not None else link.id if isinstance(link, ZmqRaft) else ""

    def _local_urls(self) -> dict[str, str]:
        node, link = self._parts()
        if isinstance(link, ZmqRaft):
            return link.settings.local_urls
        return {} if node is None else dict(node.runner.local_urls)

    def connect(self, peer_id: str, url: str) -> zmqraft.asyncio.ZmqRaftPeerClient:
        """Return a client for a member, with this peer's credentials. Must be called in the event loop."""
        node, link = self._parts()
        secret = node.secret if node is not None else link.secret if isinstance(link, ZmqRaft) else b""
        keys = node.runner.keys if node is not None else link.settings.keys if isinstance(link, ZmqRaft) else None
        return zmqraft.asyncio.ZmqRaftPeerClient(
            self._local_urls().get(peer_id, url), secret=secret, keys=keys, context=PrivateContext.instance()
        )

    def members(self) -> dict[str, str]:
        """Return the URLs of the members and of this peer, by ID. Uses cached URLs if the peer is unresponsive."""
        node, link = self._parts()
        try:
            status = self.status()
        except ZmqRaftError:
            return self._members or (dict(node.peers) if node is not None else {})
        if "peers" in status:
            members = {status["id"]: status["url"], **dict(status["peers"])}
            if isinstance(link, ZmqRaft):
                members = link.settings.link_urls(members)
            elif node is not None:
                members = urls_with_keys(members.items(), node.peers)
            self._members = dict(sorted(members.items()))
        elif node is not None:
            self._members = dict(node.peers)
        return self._members

    def status(self) -> dict[str, Any]:
        """Fetch the status. If another process on this host runs the peer, request the status from that process.

        Returns:
            The fields in docs/monitoring.md, "Status".

        Raises:
            RequestTimeoutError: The peer did not respond.
            ClosedError: The peer is not running.
        """
        node, link = self._parts()
        if isinstance(link, ZmqRaft):
            try:
                return link.status().result(_TIMEOUT_S)
            except FutureTimeoutError:
                raise RequestTimeoutError("the peer is unresponsive; its disk may be stalled") from None
        if node is None or link is None:
            raise ClosedError("the peer is not running")
        if node.is_member and (url := (node.peers | self._local_urls()).get(node.replica.id)) is not None:
            with contextlib.closing(node.runner.connect(url, node.secret)) as client:
                frames = client.submit_message(PEER_STATUS, timeout=IdleTimeout(_TIMEOUT_S)).result()
            status: dict[str, Any] = Protocols.PEER_STATUS.decode_response(frames)[0]
            return status
        return {"state": "Observer", "id": node.replica.id, "leaderId": None, "lastApplied": node.replica.index}

    def liveness_error(self) -> str | None:
        """Return why the process should be restarted, or None. Does not depend on a quorum."""
        node, link = self._parts()
        if link is None:
            return None  # still starting, which may take long
        if isinstance(link, ZmqRaft) and link.state in ("closed", "failed"):
            return "the peer has stopped" + ("" if link.error is None else f": {link.error}")
        if node is not None and node.is_closed:
            return "the peer is closed"
        return self._stall_error(link) if isinstance(link, ZmqRaft) else None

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
        """Return why the process is not ready, or None if it has applied everything committed before this call."""
        node, link = self._parts()
        if link is None:
            return "the peer is starting"
        if (reason := self.liveness_error()) is not None:
            return reason
        if node is not None and node.failure is not None:
            return f"the objects cannot be used: {node.failure}"
        if link.leader_id is None:
            return "no leader is known; a quorum may be unavailable"
        if not link.is_admitted:
            return "the peer has started without data, and may not vote yet; see zmqraft doctor"
        try:
            link.read_index(timeout=_TIMEOUT_S).result(_TIMEOUT_S)
        except NotSupportedError:
            pass  # a zmq-raft leader does not support ReadIndex
        except (RequestTimeoutError, FutureTimeoutError):
            return f"the peer has not caught up with the leader, {link.leader_id}, within {_TIMEOUT_S} s"
        except ZmqRaftError as error:
            return str(error)
        if node is not None and not node.started.done():
            return "the objects have not caught up yet"
        return None
