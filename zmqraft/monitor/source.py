"""Finds out how a peer in this process is doing, whichever kind of peer it is.

The methods may block for up to a second, so call them in a thread of their own.
"""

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
from zmqraft.errors import ClosedError, NotSupportedError, RequestError, RequestTimeoutError, ZmqRaftError
from zmqraft.protocol import Protocols
from zmqraft.protocol.keys import Keys
from zmqraft.protocol.url import urls_with_keys
from zmqraft.replicated.node import Link, Node
from zmqraft.replicated.peer import PeerBase
from zmqraft.server.runtime.local_updates import PrivateContext
from zmqraft.server.runtime.peer import ZmqRaft

__all__ = ["AnyPeer", "Source"]

AnyPeer = PeerBase | Node | ZmqRaft | zmqraft.asyncio.ZmqRaft

#: How long to wait for an answer, in seconds. Kubernetes and Prometheus wait longer by default.
_PATIENCE: Final = 0.8
#: A peer that takes no turn for so many seconds hangs.
_HANG: Final = 10.0


class Source:
    """Answers questions about one peer."""

    def __init__(self, find: Callable[[], AnyPeer | None]) -> None:
        """``find`` returns the peer, or None while it starts."""
        self._find = find
        self._lock = threading.Lock()
        # The members when the peer last answered.
        self._members: dict[str, str] = {}
        # The last question to the peer's thread, and when it was asked.
        self._question: tuple[ZmqRaft, Future[dict[str, Any]], float] | None = None

    def _parts(self) -> tuple[Node | None, ZmqRaft | Link | None]:
        """Return the replicated objects and the connection to the log, if there are any."""
        peer = self._find()
        if isinstance(peer, zmqraft.asyncio.ZmqRaft):
            return None, None if peer.state == "closed" else peer.peer
        if isinstance(peer, PeerBase):
            peer = peer._node
        if isinstance(peer, Node):
            return peer, getattr(peer, "raft", None)
        return None, peer

    @property
    def peer_id(self) -> str:
        """The id of the peer; empty while it starts."""
        node, link = self._parts()
        return node.replica.id if node is not None else link.id if isinstance(link, ZmqRaft) else ""

    @property
    def secret(self) -> bytes:
        """The secret of the cluster."""
        node, link = self._parts()
        return node.secret if node is not None else link.secret if isinstance(link, ZmqRaft) else b""

    @property
    def keys(self) -> Keys | None:
        """The keys of the peer, if connections are encrypted."""
        node, link = self._parts()
        return node.runner.keys if node is not None else link.settings.keys if isinstance(link, ZmqRaft) else None

    @property
    def local_urls(self) -> dict[str, str]:
        """See `Settings.local_urls`."""
        node, link = self._parts()
        if isinstance(link, ZmqRaft):
            return link.settings.local_urls
        return {} if node is None else dict(node.runner.local_urls)

    def connect(self, peer_id: str, url: str) -> zmqraft.asyncio.ZmqRaftPeerClient:
        """Return a client of a member. Call this in the event loop."""
        return zmqraft.asyncio.ZmqRaftPeerClient(
            self.local_urls.get(peer_id, url), secret=self.secret, keys=self.keys, context=PrivateContext.instance()
        )

    def members(self) -> dict[str, str]:
        """Return the urls of all members by id, and that of this peer even if it is not a member.

        While the peer does not answer, these are the last ones.
        """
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
        """Return the status of the peer; see docs/monitoring.md, "Status".

        If another process is the peer, because this is one of several workers, that one is asked. Raises ZmqRaftError
        if there is no answer.
        """
        node, link = self._parts()
        if isinstance(link, ZmqRaft):
            try:
                return link.status().result(_PATIENCE)
            except FutureTimeoutError:
                raise RequestTimeoutError("the peer takes no turns: perhaps its disk hangs") from None
        if node is None or link is None:
            raise ClosedError("the peer is not running")
        if node.is_member and (url := (node.peers | self.local_urls).get(node.replica.id)) is not None:
            with contextlib.closing(node.runner.connect(url, node.secret)) as client:
                frames = client.submit_message(PEER_STATUS, timeout=IdleTimeout(_PATIENCE)).result()
            status: dict[str, Any] = Protocols.PEER_STATUS.decode_response(frames)[0]
            return status
        return {"state": "Observer", "id": node.replica.id, "leaderId": None, "lastApplied": node.replica.index}

    def why_not_alive(self) -> str | None:
        """Return why the process should be restarted, or None. This needs no majority."""
        node, link = self._parts()
        if link is None:
            return None  # it is still starting, which may take long
        if isinstance(link, ZmqRaft) and link.state in ("closed", "failed"):
            return "the peer has stopped" + ("" if link.error is None else f": {link.error}")
        if node is not None and node.is_closed:
            return "the peer is closed"
        return self._why_hanging(link) if isinstance(link, ZmqRaft) else None

    def _why_hanging(self, raft: ZmqRaft) -> str | None:
        now = time.monotonic()
        with self._lock:
            if self._question is None or self._question[0] is not raft or self._question[1].done():
                self._question = (raft, raft.status(), now)
            seconds = now - self._question[2]
        if seconds < _HANG:
            return None
        return f"the peer has taken no turn for {seconds:.0f} s: perhaps its disk hangs"

    def why_not_ready(self) -> str | None:
        """Return why this program should get no requests yet, or None.

        It should when its state contains everything that was committed when this was called.
        """
        node, link = self._parts()
        if link is None:
            return "the peer is starting"
        if (reason := self.why_not_alive()) is not None:
            return reason
        if node is not None and node.failure is not None:
            return f"the objects cannot be used: {node.failure}"
        if link.leader_id is None:
            return "no leader is known: perhaps fewer than a majority of the members are up"
        if not link.is_admitted:
            return "the peer has started without data, and may not vote yet; see zmqraft doctor"
        try:
            link.read_index(timeout=_PATIENCE).result(_PATIENCE)
        except NotSupportedError:
            pass  # a leader of zmq-raft cannot tell whether this peer has caught up
        except (RequestTimeoutError, FutureTimeoutError):
            return f"the peer has not caught up with the leader, {link.leader_id}, within {_PATIENCE} s"
        except (RequestError, ZmqRaftError) as error:
            return str(error)
        if node is not None and not node.started.done():
            return "the objects have not caught up yet"
        return None
