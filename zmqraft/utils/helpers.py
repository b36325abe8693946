"""URL validation and quorums: the parts of zmq-raft's ``utils.helpers`` that the standard library lacks."""

from zmqraft.core.quorum import is_quorum
from zmqraft.protocol.url import parse_url

__all__ = ["is_quorum", "parse_url"]
