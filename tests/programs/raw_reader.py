"""A client that sends as many ReadIndex requests as each line of its input says, and prints how many succeeded."""

import os
import sys

import zmq

url, secret = sys.argv[1:]
dealer = zmq.Context.instance().socket(zmq.DEALER)
dealer.connect(url)
for line in sys.stdin:
    while dealer.poll(0):  # Late replies from the previous attempt.
        dealer.recv_multipart()
    count = 0
    while count < int(line):
        dealer.send_multipart([b"\1", b"zmqraft.read", secret.encode()])
        if not dealer.poll(1000) or not dealer.recv_multipart()[1]:
            break
        count += 1
    os.write(1, b"%d\n" % count)
dealer.close(linger=0)
