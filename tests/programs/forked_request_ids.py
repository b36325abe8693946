"""Prints request ids from before a fork, from the parent after it, and from the child."""

import os

from zmqraft.protocol.request_id import new_request_id

before = new_request_id(0)
reader, writer = os.pipe()
child = os.fork()
if child == 0:
    os.write(writer, new_request_id(0))
    os._exit(0)
os.waitpid(child, 0)
print(before.hex(), new_request_id(0).hex(), os.read(reader, 12).hex())
