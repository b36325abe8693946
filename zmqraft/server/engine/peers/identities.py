"""Verifies that a request reached the intended peer and cluster.

An address proves nothing: DNS records go stale, and machines swap IP addresses. So a peer encodes the intended receiver
and its own cluster id in the ZeroMQ routing id of each connection. The routing id accompanies every message, also after
libzmq reconnects, and the receiver rejects misdirected requests. zmq-raft, the Node.js implementation, treats routing
ids as opaque, so it is compatible but performs no check. See docs/protocol.md, "Identities".

This module also detects two processes that run under the same peer id, by the random *run id* of each process.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

from zmqraft._logging import get_logger
from zmqraft.errors import ConfigurationError, RemoteProtocolError, shown
from zmqraft.protocol.peer_status import STATE_MACHINE_REMEDY, Rejection
from zmqraft.protocol.url import parse_url

logger = get_logger(__name__)

#: A routing id consists of this prefix, a nonce, a digest of the receiver's id, and the sender's cluster id, if any.
_PREFIX = b"\xffzqr"
#: The prefix of a sender whose state machine is *exclusive*, which means that it is the only writer of its log. Such
#: peers cannot share a cluster with other peers. See docs/protocol.md, "Exclusive state machines".
_EXCLUSIVE_PREFIX = b"\xffzqx"
NONCE_SIZE = 8
#: The position of the receiver's digest in a routing id.
_RECEIVER = slice(12, 20)
#: The size of a routing id that includes a cluster id.
_SIZE_MAX = 28
#: Limit on the combined length of a peer id and run id, which are untrusted input.
_NAMES_SIZE_MAX = 1000
#: Capacity of the LRU cache of peers.
_PEERS_MAX = 64
#: Lifetime of a recorded rejection, in seconds. A persistent problem renews it before it expires.
_REJECTION_TTL = 2.0


def _digest(peer_id: str) -> bytes:
    return hashlib.sha256(peer_id.encode()).digest()[: _RECEIVER.stop - _RECEIVER.start]


def routing_id(nonce: bytes, receiver_id: str, cluster_id: str, *, is_exclusive: bool = False) -> bytes:
    """Return the routing id of a connection to a peer. ``nonce`` has `NONCE_SIZE` bytes and makes it unique."""
    prefix = _EXCLUSIVE_PREFIX if is_exclusive else _PREFIX
    return prefix + nonce + _digest(receiver_id) + bytes.fromhex(cluster_id)


def is_peer_connection(identity: bytes) -> bool:
    """Return whether a routing id belongs to a zmqraft peer, as opposed to a client or a zmq-raft peer."""
    return identity.startswith((_PREFIX, _EXCLUSIVE_PREFIX))


def cluster_of(identity: bytes) -> str:
    """Return the cluster id in a routing id, or "" if it has none."""
    if is_peer_connection(identity) and len(identity) == _SIZE_MAX:
        return identity[_RECEIVER.stop :].hex()
    return ""


@dataclass(slots=True)
class _ObservedProcess:
    """Observations about the process that runs under another peer's id."""

    #: Whether the peer runs zmqraft, as opposed to zmq-raft. None until its first message.
    is_zmqraft: bool | None = None
    run_id: bytes = b""
    previous_run_id: bytes = b""
    #: Whether the run id has changed and no response has confirmed the new id yet.
    is_new_run: bool = False
    #: Whether two processes were detected under this id.
    is_duplicate: bool = False
    #: The last rejection from the peer's address, with the id of the actual responder.
    rejection: tuple[Rejection, str] | None = None
    rejected_at: float = 0.0


class Identities:
    """The identity of this peer, and the identities that other peers have reported.

    Args:
        peer_id: The id of this peer.
        cluster_id: The cluster id if it is already binding (permanent, and enforced on requests), or else None.
        run_id: A random value that identifies this process.
        is_exclusive: Whether this peer's state machine is exclusive.
    """

    def __init__(self, peer_id: str, cluster_id: str | None, run_id: bytes, *, is_exclusive: bool = False) -> None:
        self.peer_id = peer_id
        self.is_exclusive = is_exclusive
        #: The id of this peer's cluster. It is empty while it is unknown, and in a cluster that zmq-raft has founded.
        self.cluster_id = cluster_id or ""
        #: Whether the id is *binding*: permanent, and enforced on requests. It becomes binding with the first commit
        #: that this peer sees. Until then, initial members may disagree on it.
        self.is_bound = cluster_id is not None
        self.run_id = run_id
        #: The (id, URL) of the last leader that contacted this peer before this peer was admitted; see `Admission`.
        self.calling_leader: tuple[str, str] | None = None
        #: How often `is_zmqraft` has changed for any peer.
        self.identified_count = 0
        self._digest = _digest(peer_id)
        self._peers: OrderedDict[str, _ObservedProcess] = OrderedDict()

    @property
    def bound_cluster_id(self) -> str:
        """The cluster id if it is binding, else ""."""
        return self.cluster_id if self.is_bound else ""

    def adopt(self, cluster_id: str) -> None:
        """Adopt the cluster id that comes with a leader's log, unless the current id is binding."""
        if not self.is_bound:
            self.cluster_id = cluster_id

    def check(self, identity: bytes) -> Rejection | None:
        """Return the reason to reject requests with this routing id, or None to accept them."""
        if not is_peer_connection(identity):
            return None
        if self.is_bound and cluster_of(identity) not in ("", self.cluster_id):
            return Rejection.WRONG_CLUSTER
        if identity[_RECEIVER] != self._digest:
            return Rejection.WRONG_PEER
        if identity.startswith(_EXCLUSIVE_PREFIX) != self.is_exclusive:
            return Rejection.WRONG_STATE_MACHINE
        return None

    def record_rejection(self, peer_id: str, rejection: Rejection, responder_id: str, now: float) -> None:
        """Record that ``responder_id`` rejected a request meant for ``peer_id``. Repeats are not logged."""
        peer = self._peer(peer_id)
        is_first_report = peer.rejection != (rejection, responder_id)
        peer.rejection = (rejection, responder_id)
        peer.rejected_at = now
        if is_first_report and rejection is Rejection.WRONG_PEER:
            logger.warning(
                "%s: the address of peer %r points to peer %r. If this persists, check DNS and the peer list",
                self.peer_id,
                peer_id,
                responder_id,
            )
        elif is_first_report and rejection is Rejection.WRONG_CLUSTER:
            logger.warning(
                "%s: the address of peer %r points to another cluster. Check the address, and both data directories",
                self.peer_id,
                peer_id,
            )
        elif is_first_report and rejection is Rejection.WRONG_STATE_MACHINE:
            logger.error("%s: %s", self.peer_id, self.explain_mismatch([peer_id]))

    def mismatched_peers(self, now: float) -> list[str]:
        """Return the peers for which `Rejection.WRONG_STATE_MACHINE` was recently recorded."""
        rejections = self.rejections(now).items()
        return sorted(peer_id for peer_id, (reason, _) in rejections if reason is Rejection.WRONG_STATE_MACHINE)

    def explain_mismatch(self, peer_ids: Sequence[str]) -> str:
        """Explain why this peer cannot share a cluster with these `mismatched_peers`, and name the remedy."""
        own = self.peer_id
        others = ", ".join(peer_ids)
        exclusive = own if self.is_exclusive else others
        ordinary = others if self.is_exclusive else own
        return f"replicated objects are served by {exclusive}, but not by {ordinary}. {STATE_MACHINE_REMEDY}"

    def rejections(self, now: float) -> dict[str, tuple[Rejection, str]]:
        """Return each recent rejection as (reason, id of the responder), by the id of the intended receiver."""
        return {
            peer_id: peer.rejection
            for peer_id, peer in self._peers.items()
            if peer.rejection is not None and now < peer.rejected_at + _REJECTION_TTL
        }

    def observe(self, peer_id: str, run_id: bytes | None, *, is_response: bool) -> None:
        """Record the run id from a peer's message: None from zmq-raft, and empty if a zmqraft peer has sent none."""
        if len(peer_id) + len(run_id or b"") > _NAMES_SIZE_MAX:
            return
        peer = self._peer(peer_id)
        is_zmqraft = run_id is not None
        if peer.is_zmqraft != is_zmqraft:
            peer.is_zmqraft = is_zmqraft
            self.identified_count += 1
        if run_id:
            self._observe_run(peer_id, peer, run_id, is_response=is_response)

    def observe_config(self, peer_id: str, cluster_id: str | None) -> None:
        """Record a peer's response to RequestConfig. It has no run id, but only zmqraft sends a cluster id."""
        self.observe(peer_id, None if cluster_id is None else b"", is_response=True)

    def observe_leader(self, peer_id: str, url: str) -> None:
        """Record the URL from a leader's request, or raise RemoteProtocolError if it is invalid."""
        if not peer_id or len(peer_id) + len(url) > _NAMES_SIZE_MAX:
            return
        try:
            self.calling_leader = (peer_id, parse_url(url))
        except ConfigurationError:
            raise RemoteProtocolError(f"the leader's url is invalid: {shown(url)}") from None

    def _peer(self, peer_id: str) -> _ObservedProcess:
        """Return the observations about a peer, creating them if necessary. This may evict the least recent peer."""
        peer = self._peers.setdefault(peer_id, _ObservedProcess())
        self._peers.move_to_end(peer_id)
        if len(self._peers) > _PEERS_MAX:
            self._peers.popitem(last=False)
        return peer

    def _observe_run(self, peer_id: str, peer: _ObservedProcess, run_id: bytes, *, is_response: bool) -> None:
        """Detect two processes that run under the same peer id.

        A restart never reuses a run id. So if an old run id reappears after a newer run id, both processes are running.
        """
        if run_id == peer.previous_run_id and not peer.is_duplicate:
            peer.is_duplicate = True
            logger.error(
                "%s: two processes are running as peer %r, which can lose acknowledged updates. "
                "Immediately stop the process that uses a copy of the data directory",
                self.peer_id,
                peer_id,
            )
        if run_id != peer.run_id:
            peer.is_new_run = bool(peer.run_id)
            peer.previous_run_id = peer.run_id
            peer.run_id = run_id
        if is_response:
            peer.is_new_run = False

    @property
    def duplicate_ids(self) -> list[str]:
        """The ids under which two processes have run concurrently."""
        return [peer_id for peer_id, peer in self._peers.items() if peer.is_duplicate]

    def is_zmqraft(self, peer_id: str) -> bool | None:
        """Return whether a peer's last message came from zmqraft, or None if there was no message yet."""
        peer = self._peers.get(peer_id)
        return None if peer is None else peer.is_zmqraft

    def is_new_run(self, peer_id: str) -> bool:
        """Return whether a peer's run id has changed, and no response has confirmed the new id yet.

        The next response from the peer's address shows whether it has restarted, or runs twice.
        """
        peer = self._peers.get(peer_id)
        return peer is not None and peer.is_new_run
