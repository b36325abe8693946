"""Counterparts of the modules in zmq-raft's ``utils``. See docs/zmq-raft-names.md."""

from typing import TYPE_CHECKING

from zmqraft._lazy import export_lazily
from zmqraft.utils import helpers, id, monitor
from zmqraft.utils.monitor import NO_RESPONSE, PeerResponse, query_peers

if TYPE_CHECKING:
    from zmqraft.utils import fsutil, tokenfile

__all__ = ["NO_RESPONSE", "PeerResponse", "fsutil", "helpers", "id", "monitor", "query_peers", "tokenfile"]

# These import the storage, which client commands do not need.
export_lazily(globals(), {"fsutil": "zmqraft.utils.fsutil", "tokenfile": "zmqraft.utils.tokenfile"})
