"""Connects with too few sockets, and prints the failure. The arguments are the socket limit and a timeout."""

import faulthandler
import sys
import time

import zmq

from zmqraft.protocol.outgoing import OutgoingConnection

faulthandler.dump_traceback_later(float(sys.argv[2]), exit=True)
context = zmq.Context()
context.set(zmq.MAX_SOCKETS, int(sys.argv[1]))
connection = OutgoingConnection(zmq.DEALER, context, "tcp://127.0.0.1:1")
connection.advance(time.monotonic())
print(connection.failure.name)
