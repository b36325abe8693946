"""What happens in short turns (docs/design.md, "Follow one update"). The pure twin of fast_path.pyx.

Each function does the same as the general code of the engine, with fewer steps, and leaves everything unusual to it.
That saves time only in compiled code, so this twin leaves everything. Import this module through
`zmqraft.server.engine.fast_path`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from zmqraft.protocol.log_index import EntryBatch

if TYPE_CHECKING:
    from zmqraft.core.raft import Raft
    from zmqraft.server.engine.peers.inbound import InboundRpcs
    from zmqraft.server.engine.peers.remote_peer import RemotePeer


def take_append(
    raft: Raft, requests: InboundRpcs, frames: Sequence[bytes], entries: EntryBatch | None, now: float
) -> list[bytes] | None:
    """Handle the next entries, or a heartbeat, of the leader that a follower already follows.

    Return the reply, or None if the message is anything else; then nothing has changed. ``requests`` is a InboundRpcs.
    Only the compiled twin takes any.
    """
    return None


def take_reply(
    raft: Raft, peers: dict[str, RemotePeer], peer_id: str, frames: Sequence[bytes], now: float
) -> bool | None:
    """Handle a plain acknowledgment of one of our own followers. ``peers`` are the RemotePeers by id.

    Return the result of `Raft.step_append_reply`, or None if the message is anything else; then nothing has changed.
    Only the compiled twin takes any.
    """
    return None


def has_to_send(raft: Raft, peers: dict[str, RemotePeer], now: float, entries_only: bool) -> bool:
    """Return whether a leader may have to send anything to its followers now."""
    return True


def deadline_of(raft: Raft, peers: dict[str, RemotePeer], now: float) -> float:
    """Return when to call `Raft.tick` and `Raft.message_to` again, or repeat a request, if no message arrives before.

    ``peers`` are the RemotePeers by id.
    """
    return min([raft.next_deadline(now), *(min(peer.deadline, peer.snapshot_at) for peer in peers.values())])
