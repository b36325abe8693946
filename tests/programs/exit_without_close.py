"""Opens every client and peer class, closes nothing, and calls them in ``__del__``. The arguments are two URLs."""

import os
import sys

from support.clusters.guests import ASYNCIO, BLOCKING, Guest


class Late:
    def __init__(self, name):
        self.name, self.guest = name, Guest(name, tuple(sys.argv[1:]), name)
        self.guest.call()

    def __del__(self, write=os.write, is_finalizing=sys.is_finalizing):
        if self.guest.loop is None and is_finalizing():
            try:
                self.guest.call()
            except Exception as error:
                write(1, f"{self.name}: {error}\n".encode())
            self.guest.close()


# Unlike globals, which the frames of daemon threads can keep alive, this is certain to be collected.
sys.last_value = [Late(name) for name in BLOCKING + ASYNCIO]
