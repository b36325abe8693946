"""Checks that a request has reached the peer, and the cluster, for which it was meant.

An address proves nothing: DNS records go stale, and machines swap IP addresses. So a peer writes the intended receiver
and its own cluster id into the ZeroMQ routing id of each connection. The receiver sees that id with every message,
however often libzmq has reconnected, and rejects what was meant for somebody else. zmq-raft treats routing ids as
opaque, so it neither minds nor checks them. See docs/protocol.md, "Identities".
"""

from __future__ import annotations

import enum
import hashlib
import logging
from collections import OrderedDict
from dataclasses import dataclass

__all__ = ["Identities", "Rejection", "cluster_of", "is_peer_connection", "routing_id"]

logger = logging.getLogger(__name__)

#: A routing id consists of this prefix, a nonce, a digest of the receiver's id, and the sender's cluster id, if any.
_PREFIX = b"\xffzqr"
NONCE_SIZE = 8
_RECEIVER = slice(12, 20)
_SIZE_MAX = 28
#: What a peer says about itself is ignored if it is longer than this, because anybody can say anything.
_NAMES_SIZE_MAX = 1000
#: At most this many peers are remembered. Those that were silent for longest are forgotten.
_PEERS_MAX = 64
#: A rejection describes a link for this many seconds. A problem that lasts causes another one before then.
_REJECTION_TTL = 2.0


class Rejection(enum.StrEnum):
    """Why a peer has rejected the request of another one."""

    WRONG_PEER = "wrong peer"
    WRONG_CLUSTER = "wrong cluster"
    NOT_ADMITTED = "not admitted"


def _digest(peer_id: str) -> bytes:
    return hashlib.sha256(peer_id.encode()).digest()[: _RECEIVER.stop - _RECEIVER.start]


def routing_id(nonce: bytes, receiver_id: str, cluster_id: str) -> bytes:
    """Return the routing id of a connection to a peer. ``nonce`` has `NONCE_SIZE` bytes and makes it unique."""
    return _PREFIX + nonce + _digest(receiver_id) + bytes.fromhex(cluster_id)


def is_peer_connection(identity: bytes) -> bool:
    """Return whether a routing id belongs to a zmqraft peer, and not to a client or a zmq-raft peer."""
    return identity.startswith(_PREFIX)


def cluster_of(identity: bytes) -> str:
    """Return the cluster id in a routing id, or "" if it has none."""
    return identity[_RECEIVER.stop :].hex() if is_peer_connection(identity) and len(identity) == _SIZE_MAX else ""


@dataclass(slots=True)
class _Peer:
    """What is known about the process that runs as another peer."""

    #: Whether it runs zmqraft. None until it was heard.
    is_zmqraft: bool | None = None
    run_id: bytes = b""
    previous_run_id: bytes = b""
    #: Whether there is a new process that has not responded to a request yet.
    is_new_run: bool = False
    #: Whether it was logged that two processes run as this peer.
    is_copy_reported: bool = False
    #: The last rejection from its address, the id of the peer that sent it, and when.
    rejection: tuple[Rejection, str] | None = None
    rejected_at: float = 0.0


class Identities:
    """Who this peer is, and what the others have said about themselves."""

    def __init__(self, peer_id: str, cluster_id: str | None, run_id: bytes) -> None:
        """``cluster_id`` is the binding one, if any. ``run_id`` is random for each process."""
        self.peer_id = peer_id
        #: Empty while it is unknown, and in a cluster that zmq-raft has founded.
        self.cluster_id = cluster_id or ""
        #: The id is binding once this peer knows of a commit. Until then, founders may disagree about it.
        self.is_bound = cluster_id is not None
        self.run_id = run_id
        self._digest = _digest(peer_id)
        self._peers: OrderedDict[str, _Peer] = OrderedDict()

    @property
    def bound_cluster_id(self) -> str:
        """The cluster id if it is binding, else ""."""
        return self.cluster_id if self.is_bound else ""

    def adopt(self, cluster_id: str) -> None:
        """Take the cluster id that comes with a leader's log, unless this peer's own is binding."""
        if not self.is_bound:
            self.cluster_id = cluster_id

    def check(self, identity: bytes) -> Rejection | None:
        """Return why requests with this routing id must be rejected, or None."""
        if not is_peer_connection(identity):
            return None
        if self.is_bound and cluster_of(identity) not in ("", self.cluster_id):
            return Rejection.WRONG_CLUSTER
        return None if identity[_RECEIVER] == self._digest else Rejection.WRONG_PEER

    def rejected(self, peer_id: str, rejection: Rejection, responder_id: str, now: float) -> None:
        """Note that ``responder_id`` has rejected a request for ``peer_id``, and log it unless that is old news."""
        peer = self._peer(peer_id)
        is_new = peer.rejection != (rejection, responder_id)
        peer.rejection, peer.rejected_at = (rejection, responder_id), now
        if is_new and rejection is Rejection.WRONG_PEER:
            logger.warning(
                "%s: the address of peer %r leads to peer %r. If this lasts, check DNS and the list of peers",
                self.peer_id,
                peer_id,
                responder_id,
            )
        elif is_new and rejection is Rejection.WRONG_CLUSTER:
            logger.warning(
                "%s: the address of peer %r leads to another cluster. Check the address, and both data directories",
                self.peer_id,
                peer_id,
            )

    def rejections(self, now: float) -> dict[str, tuple[Rejection, str]]:
        """Return the current rejections and who sent each, by the id of the intended receiver."""
        return {
            peer_id: peer.rejection
            for peer_id, peer in self._peers.items()
            if peer.rejection is not None and now < peer.rejected_at + _REJECTION_TTL
        }

    def heard(self, peer_id: str, run_id: bytes | None, *, is_answer: bool) -> None:
        """Note the run id in a request or a response of a peer. zmq-raft peers have none."""
        if len(peer_id) + len(run_id or b"") > _NAMES_SIZE_MAX:
            return
        peer = self._peer(peer_id)
        peer.is_zmqraft = run_id is not None
        if run_id:
            self._heard_run(peer_id, peer, run_id, is_answer=is_answer)

    def _peer(self, peer_id: str) -> _Peer:
        peer = self._peers.setdefault(peer_id, _Peer())
        self._peers.move_to_end(peer_id)
        if len(self._peers) > _PEERS_MAX:
            self._peers.popitem(last=False)
        return peer

    def _heard_run(self, peer_id: str, peer: _Peer, run_id: bytes, *, is_answer: bool) -> None:
        """Detect two processes that run as the same peer.

        A restart never brings back an old run id. So if an old one is heard after a newer one, both processes are
        running.
        """
        if run_id == peer.previous_run_id and not peer.is_copy_reported:
            peer.is_copy_reported = True
            logger.error(
                "%s: two running processes say that they are peer %r: one of them has a copy of its data directory. "
                "Stop that one at once: together they can vote twice, and acknowledged updates can be lost",
                self.peer_id,
                peer_id,
            )
        if run_id != peer.run_id:
            peer.is_new_run = bool(peer.run_id)
            peer.previous_run_id, peer.run_id = peer.run_id, run_id
        if is_answer:
            peer.is_new_run = False

    @property
    def copies(self) -> list[str]:
        """The peers of which two processes have been running at the same time."""
        return [peer_id for peer_id, peer in self._peers.items() if peer.is_copy_reported]

    def is_zmqraft(self, peer_id: str) -> bool | None:
        """Return whether a peer ran zmqraft when it was last heard, or None if it was not heard yet."""
        peer = self._peers.get(peer_id)
        return None if peer is None else peer.is_zmqraft

    def is_new_run(self, peer_id: str) -> bool:
        """Return whether a peer seems to have a new process, or a second one. Its answer to a question tells which."""
        peer = self._peers.get(peer_id)
        return peer is not None and peer.is_new_run
