"""Request ids, as in zmq-raft's ``utils.id``."""

from zmqraft.protocol import new_request_id, request_id_from_text, request_id_seconds, request_id_to_base64

__all__ = ["new_request_id", "request_id_from_text", "request_id_seconds", "request_id_to_base64"]
