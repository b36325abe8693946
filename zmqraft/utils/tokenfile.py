"""The segments of a file's header, as in zmq-raft's ``utils.tokenfile``."""

from zmqraft.storage.fs.token_file import Segment, encode_segment, read_segments

__all__ = ["Segment", "encode_segment", "read_segments"]
