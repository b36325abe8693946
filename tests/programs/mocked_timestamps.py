"""Print how many hours ahead the entries of a task, a thread and ``submit()`` are under each mock of the clock."""

import asyncio
import time

import freezegun
import time_machine

import zmqraft
import zmqraft.asyncio

STARTED_AT = time.time()
TIMEOUT_S = 50


class Hours(zmqraft.StateMachineBase):
    def apply(self, entry):
        return b"%d" % round((entry.timestamp - STARTED_AT) / 3600)


async def hours_ahead(directory):
    async with zmqraft.asyncio.ZmqRaft.local(Hours, directory) as peer:
        await peer.apply(b"waits for the election", timeout=TIMEOUT_S)
        results = [
            await peer.apply(b"task", timeout=TIMEOUT_S),
            await asyncio.to_thread(peer.peer.apply, b"thread", timeout=TIMEOUT_S),
            await asyncio.wrap_future(peer.peer.submit(b"session", timeout=TIMEOUT_S)),
        ]
    return b" ".join(results).decode()


with freezegun.freeze_time("2024-01-01", ignore=["zmqraft"], real_asyncio=True):
    print("freezegun:", asyncio.run(hours_ahead("frozen")))
with time_machine.travel(STARTED_AT + 3600, tick=False):
    print("time-machine:", asyncio.run(hours_ahead("moved")))
