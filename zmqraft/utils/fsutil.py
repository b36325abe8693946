"""Durable file operations: the parts of zmq-raft's ``utils.fsutil`` that the standard library lacks."""

from zmqraft.storage import OS_FILE_SYSTEM
from zmqraft.storage.fs.data_directory import ensure_directory
from zmqraft.storage.fs.rotation import replace_file

__all__ = ["OS_FILE_SYSTEM", "ensure_directory", "replace_file"]
