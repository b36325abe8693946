"""State machines for ``zmqraft data compact``: one with snapshots, one without, and a name that is not a class."""

import zlib

from zmqraft.api import StateMachineBase


class Lines(StateMachineBase):
    def __init__(self, level=1):
        self.level = level
        self.lines = []

    def apply_entries(self, entries, term):
        self.lines += [entry.data for entry in entries if entry.is_state]

    def snapshot(self):
        return zlib.compress(b"\n".join(self.lines), self.level)

    def restore(self, snapshot):
        self.lines = zlib.decompress(b"".join(snapshot.chunks())).split(b"\n")


class Bare(StateMachineBase):
    def apply_entries(self, entries, term):
        pass


number = 5
