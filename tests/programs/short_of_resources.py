"""The process of `test_shortage_is_an_error`. Prints the numbers of free descriptors or threads that kill a process."""

import asyncio
import contextlib
import ctypes
import os
import resource
import sys

from zmqraft import StateMachineBase, ZmqRaft, ZmqRaftClient
from zmqraft.asyncio import ZmqRaftClient as AsyncClient

kind, lacking, url = sys.argv[1:]


class Machine(StateMachineBase):
    def apply(self, entry):
        return None


def leave(count):
    if lacking == "threads":
        limit = len(os.listdir("/proc/self/task")) + count
        resource.setrlimit(resource.RLIMIT_NPROC, (limit, limit))
        user_id = 50_000 + os.getpid() % 10_000  # The limit counts all threads of a user, and exempts root.
        os.setresuid(user_id, user_id, 0)
        ctypes.CDLL(None).setfsuid(0)  # Files stay accessible.
        return
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))
    held = []
    with contextlib.suppress(OSError):
        while True:
            held.append(os.open(os.devnull, os.O_RDONLY))
    for descriptor in held[:count]:
        os.close(descriptor)


async def first_call(count):
    peer = ZmqRaft("a", {"a": url}, Machine, data_dir=str(count), secret="s")
    if kind == "peer":
        peer.start()
    leave(count)
    with contextlib.suppress(Exception):
        match kind:
            case "start":
                peer.start()
            case "peer":
                peer.apply(b"x", timeout=0.05)
            case "client":
                ZmqRaftClient(url, timeout=0.05).apply(b"x")
            case "asyncio":
                await AsyncClient(url, timeout=0.05).apply(b"x")
    os._exit(0)


context_count = 3 if kind == "start" else 1
counts_per_context = 12 if lacking == "descriptors" else 5
for count in range(context_count * counts_per_context):
    if os.fork() == 0:
        asyncio.run(first_call(count))
    _, status = os.wait()
    if status:
        print(count, flush=True)
