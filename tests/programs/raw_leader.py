"""A leader of term 1.

For each number on its input, it sends that many entries, each after the acknowledgment of the previous one. Then it
prints how many were acknowledged.
"""

import os
import sys
import time

import zmq

own_url, follower_url, identity, secret, timeout = sys.argv[1:]
context = zmq.Context()
router, dealer = context.socket(zmq.ROUTER), context.socket(zmq.DEALER)
dealer.routing_id = bytes.fromhex(identity)
router.bind(own_url)
dealer.connect(follower_url)
index = 0
for line in sys.stdin:
    count = 0
    while count < int(line):
        entry = int(time.time()).to_bytes(4, "big") + index.to_bytes(8, "big") + b"\0\1" + bytes(6) + b'["get", 1]'
        message_id, previous = (index + 1).to_bytes(2, "little"), index.to_bytes(2, "little")
        previous_term = b"\1" if index else b"\0"
        header = [message_id, b"+", secret.encode(), b"1", b"\1"]
        dealer.send_multipart([*header, previous, previous_term, previous, entry])
        if not dealer.poll(1000 * float(timeout)) or dealer.recv_multipart() != [message_id, b"\1", b"\1"]:
            break
        index, count = index + 1, count + 1
    os.write(1, b"%d\n" % count)
context.destroy(linger=0)
