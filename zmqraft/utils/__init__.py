"""Counterparts of the modules in zmq-raft's ``utils``. See docs/from-zmq-raft.md."""

from zmqraft.utils import fsutil, helpers, id, monitor, tokenfile
from zmqraft.utils.monitor import NO_RESPONSE, PeerResponse, query_peers

__all__ = ["NO_RESPONSE", "PeerResponse", "fsutil", "helpers", "id", "monitor", "query_peers", "tokenfile"]
