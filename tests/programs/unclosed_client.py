"""Submit three updates to the unresponsive URL in the first argument, fork, and exit without closing the client."""

import os
import sys

from zmqraft import ZmqRaftClient
from zmqraft.client.io import endings
from zmqraft.errors import ClosedError

endings.STALL_TIMEOUT_S = 0.1
client = ZmqRaftClient(sys.argv[1])
for _ in range(3):
    client.submit_update(b"event")
if os.fork() == 0:
    with client:
        try:
            client.submit_update(b"event")
        except ClosedError:
            print("the child cannot submit")
    print("the child has left the block")
else:
    os.wait()
