"""Restarts a peer with a monitor, while a child of the first peer is still alive."""

import os

from common import CONFIG

from zmqraft import Peer

(hold, release), (started, report) = os.pipe(), os.pipe()
with Peer.from_config(CONFIG, [], id="a"):
    if os.fork() == 0:
        os.close(release)
        os.write(report, b".")
        os.read(hold, 1)
        os._exit(0)
    os.read(started, 1)
with Peer.from_config(CONFIG, [], id="a"):
    pass
