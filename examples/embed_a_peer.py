"""A peer inside an asyncio application, with a state machine that tracks who is in which room."""

import asyncio

from zmqraft.asyncio import StateMachineBase, ZmqRaft
from zmqraft.protocol import LogEntry

PEERS = {"a": "127.0.0.1:8047"}


class Rooms(StateMachineBase):
    def __init__(self) -> None:
        self.rooms: dict[bytes, bytes] = {}

    async def apply(self, entry: LogEntry) -> bytes | None:
        """Move a person to a room, and return the previous room."""
        person, _, room = entry.data.partition(b":")
        previous = self.rooms.get(person)
        self.rooms[person] = room
        return previous

    async def query(self, data: bytes) -> bytes | None:
        return self.rooms.get(data)


async def main() -> None:
    async with ZmqRaft("a", PEERS, Rooms(), data_dir="rooms-data", secret="rooms") as peer:
        await peer.apply(b"Ada:library")
        print("Ada left", await peer.apply(b"Ada:garden"))
        print("Ada is in", await peer.query(b"Ada"))


asyncio.run(main())
