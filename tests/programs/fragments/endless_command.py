"""An object whose command never ends if ``step`` is 0.

This code runs inside key_value_node.py, which defines the names that are undefined here.
"""

# ruff: noqa: F821
from zmqraft import ObjectLimits, Replicated, command


class Pages(Replicated):
    def __init__(self):
        self.count = 0

    @command
    def split(self, size, step):
        self.count += 1
        while size > 0:
            size -= step
        return self.count


objects.append(pages := Pages())
options["limits"] = ObjectLimits(command_timeout=1)
