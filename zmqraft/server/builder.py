"""`build_peer` and `Settings`, at the path of zmq-raft's ``server.builder``."""

from zmqraft.server.config.settings import Settings
from zmqraft.server.runtime.builder import build_peer

__all__ = ["Settings", "build_peer"]
