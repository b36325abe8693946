"""Pure-Python fallback of fast_path.pyx. Import these functions from `zmqraft.server.engine.fast_path`.

The compiled functions shortcut the engine's general code for the common messages. That pays off only when compiled, so
these versions defer everything to the general code.
"""

from __future__ import annotations

from collections.abc import Sequence

from zmqraft.core.raft import Raft
from zmqraft.protocol.log_index import EntryBatch
from zmqraft.server.engine.peers.inbound import InboundRpcs
from zmqraft.server.engine.peers.remote_peer import RemotePeer


def take_append(
    raft: Raft, requests: InboundRpcs, frames: Sequence[bytes], entries: EntryBatch | None, now: float
) -> list[bytes] | None:
    """Handle a heartbeat or the next entries from the leader that this peer already follows.

    Returns the reply, or None, without side effects, for any other message. ``requests`` is the `InboundRpcs`. The
    pure-Python fallback always returns None.
    """
    return None


def take_reply(
    raft: Raft, peers: dict[str, RemotePeer], peer_id: str, frames: Sequence[bytes], now: float
) -> bool | None:
    """Handle a successful append response from a zmqraft follower. ``peers`` maps ids to `RemotePeer` objects.

    Returns the result of `Raft.step_append_reply`, or None, without side effects, for any other message. The
    pure-Python fallback always returns None.
    """
    return None


def has_to_send(raft: Raft, peers: dict[str, RemotePeer], now: float, entries_only: bool) -> bool:
    """Return whether a leader may have messages for its followers now."""
    return True


def deadline_of(raft: Raft, peers: dict[str, RemotePeer], now: float) -> float:
    """Return when `Raft.tick`, `Raft.message_to` or a retransmission is next due, if no message arrives first.

    ``peers`` maps ids to `RemotePeer` objects.
    """
    return min([raft.next_deadline(now), *(min(peer.deadline, peer.snapshot_at) for peer in peers.values())])
