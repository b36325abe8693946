"""An object for ``zmqraft run --object``."""

from zmqraft import Replicated, command


class Tally(Replicated):
    def __init__(self):
        self.total = 0

    @command
    def add(self, amount):
        self.total += amount
        return self.total
